"""Applies the rules in `souverix.typed_values` to the tags, labels, versions and filters that a client writes.

Release 0.1.0 accepted values that the rules reject, and its controllers can still replicate them. Such a value must not
block other edits, a rollback or a conflict resolution. A value is therefore rejected only if the request supplies it
and the record does not have it yet.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from controller.fleet.state_view import StateView, exists
from controller.readmodel.filter_checks import check_filter_values
from controller.rpc.admission.change import RecordChange
from federation.errors import InvalidField, InvalidWrite
from federation.events.aspects import DESIRED_STATE, JOIN_TOKEN
from federation.events.identifiers import Key
from souverix.typed_values import LABEL_KEY, LABEL_VALUE, TAG, VERSION


class _InvalidValue(NamedTuple):
    """A value that breaks a rule. It compares equal wherever it is in a record."""

    text: str
    problem: str


def check_new_values(change: RecordChange) -> None:
    """Raises `InvalidField` if the request adds an invalid value to the record."""
    if change.new is None or not (invalid_values := dict(_iter_invalid_values(change.new))):
        return
    requested = _find_requested_values(change)
    supplied_values = {value: path for value, path in invalid_values.items() if value in requested}
    _reject_unless_stored(supplied_values, change.old, change.key.aspect)


def check_previewed_values(state_view: StateView, key: Key, value: Any) -> None:
    """Raises the error that `check_new_values` would raise for a request that sets a record to `value`."""
    if invalid_values := dict(_iter_invalid_values(value)):
        stored = state_view.winner(key) if exists(state_view, key.domain, key.subject) else None
        _reject_unless_stored(invalid_values, stored and stored.body(), key.aspect)


def _reject_unless_stored(invalid_values: Mapping[_InvalidValue, str], stored_record: Any, aspect: str) -> None:
    stored = {} if stored_record is None else dict(_iter_invalid_values(stored_record))
    for value, path in invalid_values.items():
        if value not in stored:
            raise InvalidField(_PREFIXES.get(aspect, "spec.") + path, f"is invalid: {value.problem}")


def _find_requested_values(change: RecordChange) -> set[_InvalidValue]:
    """Returns the invalid values in the request, which is read once for all items of a batch."""
    values: set[_InvalidValue]
    request, values = change.computed.get(_InvalidValue, (None, set()))
    if request is not change.request:
        values = {value for value, _ in _iter_invalid_values(change.request)}
        change.computed[_InvalidValue] = change.request, values
    return values


def _find_filter_problem(text: str) -> str:
    try:
        check_filter_values(text)
    except InvalidWrite as error:
        return str(error)
    return ""


#: The path of a record in its request, if that is not "spec".
_PREFIXES: Final[dict[str, str]] = {DESIRED_STATE: "desired_state.", JOIN_TOKEN: ""}

#: The checks for single strings, by field name. All fields named `tags` and `labels` are checked as well.
_STRING_CHECKS: Final[dict[str, Callable[[str], str]]] = {
    "souverix.v1.ArtifactSpec.version": VERSION.find_problem,
    "souverix.v1.ComponentSpec.target_version": VERSION.find_problem,
    "souverix.v1.JobSpec.node_filter": _find_filter_problem,
    "souverix.v1.RolloutStrategy.condition": _find_filter_problem,
    "souverix.v1.RolloutWave.node_filter": _find_filter_problem,
}


def _iter_invalid_values(message: Any, prefix: str = "") -> Iterator[tuple[_InvalidValue, str]]:
    """Yields the invalid values in a message, at any depth, with their paths."""
    for field, value in message.ListFields():
        path, message_type = prefix + field.name, field.message_type
        strings: list[tuple[str, str, Callable[[str], str]]] = []
        if find_problem := _STRING_CHECKS.get(field.full_name):
            strings = [(path, value, find_problem)]
        elif field.name == "tags" and message_type is None:
            strings = [(f"{path}[{index}]", tag, TAG.find_problem) for index, tag in enumerate(value)]
        elif field.name == "labels" and field.is_repeated:
            strings = [(path, key, LABEL_KEY.find_problem) for key in sorted(value)]
            strings += [(path, value[key], LABEL_VALUE.find_problem) for key in sorted(value)]
        elif message_type is not None and message_type.file.package != "google.protobuf":
            for element_path, element in _iter_messages(field, value, path):
                yield from _iter_invalid_values(element, f"{element_path}.")
        for string_path, text, find_problem in strings:
            if problem := find_problem(text):
                yield _InvalidValue(text, problem), string_path


def _iter_messages(field: Any, value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if not field.is_repeated:
        yield path, value
    elif not field.message_type.GetOptions().map_entry:
        yield from ((f"{path}[{index}]", element) for index, element in enumerate(value))
    elif field.message_type.fields_by_name["value"].message_type is not None:
        yield from ((f"{path}.{key}", value[key]) for key in sorted(value))
