"""Computes a field-level diff of two records for the audit log, with long values truncated and secrets redacted."""

import hashlib
import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from itertools import takewhile, zip_longest
from operator import eq
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import MessageToDict

from souverix.formatting import enum_name
from souverix.trust.secret_values import PREFIX

#: (field path, old value, new value). An empty string means that the field is unset or has its default value.
Change = tuple[str, str, str]
_Compare = Callable[[str, Any, Any], Iterator[Change]]

HIDDEN: Final = "(hidden)"

#: Maximum length of a value or path. Long enough for digests and addresses.
MAX_VALUE_CHARS: Final = 200

#: Number of characters shown before the first difference in a truncated value.
_LEAD_CHARS: Final = 40

_SECRET: Final = re.compile(rf"{PREFIX}[\w./:=-]*")
_SECRET_FIELDS: Final = frozenset({"secret_hash", "ciphertext"})

#: For these message types, only the listed fields are compared. The other fields are bookkeeping, or duplicate the
#: audit entry's principal, time and reason.
_AUDITED_FIELDS: Final = {
    "Existence": "exists",
    "Placement": "domain",
    "LifecycleState": "phase state exit_condition expire_time completed_steps requires_attestation wipe_not_confirmed",
    "NodeAttestation": "state",
    "AgentKey": "key_id certificate",
    "ReconnectIncident": "kind resolve_time",
    "CommandRecord": "action nodes expire_time override_constraints",
    "DomainMove": "parent successor phase open_writers",
    "RolloutDecisionLog": "approval stops resumes retries",
    "RolloutApproval": "approver strategy",
    "RolloutStop": "abort reason domain revision",
    "DomainRolloutRecord": "state released_waves",
    "JoinTokenRecord": "spec revoked use_count",
}


def changes_between(path: str, old: Any, new: Any) -> Iterator[Change]:
    """Yields the differences between two messages of the same type, prefixing each field path with `path`.

    Either message may be None.
    """
    old_fields = dict(old.ListFields()) if old is not None else {}
    new_fields = dict(new.ListFields()) if new is not None else {}
    for field in old_fields | new_fields:
        old_value, new_value = old_fields.get(field), new_fields.get(field)
        if (old_value is None or new_value is None or old_value != new_value) and (compare := _get_comparator(field)):
            yield from compare(f"{path}.{field.name}", old_value, new_value)


def truncate_value(text: str, limit: int = MAX_VALUE_CHARS, start: int = 0) -> str:
    """Truncates `text` to `limit` characters starting at `start`, and marks how many were omitted at each end."""
    if len(text) <= limit:
        return text
    trailing_chars = len(text) - start - limit
    head = f"({start} characters omitted)..." if start else ""
    return (
        head + text[start : start + limit] + (f"...({trailing_chars} characters omitted)" if trailing_chars > 0 else "")
    )


@cache
def _get_comparator(field: Any) -> _Compare | None:
    """Returns the function that compares values of `field`, or None if the field is not audited."""
    if field.name not in _AUDITED_FIELDS.get(field.containing_type.name, field.name).split():
        return None
    kind = field.message_type
    if kind is None:
        return partial(_diff_scalar_lists if field.is_repeated else _diff_scalars, _get_formatter(field))
    if kind.GetOptions().map_entry:
        return partial(_diff_maps, _get_comparator(kind.fields_by_name["value"]))
    compare = _WELL_KNOWN.get(kind.full_name, _diff_messages)
    return partial(_diff_message_lists, compare) if field.is_repeated else compare


def _get_formatter(field: Any) -> Callable[[Any], str]:
    if field.name in _SECRET_FIELDS:
        return lambda value: HIDDEN
    if field.enum_type is not None:
        return partial(enum_name, field.enum_type)
    if field.type == FieldDescriptor.TYPE_BYTES:
        return lambda value: f"({len(value)} bytes, sha256 {hashlib.sha256(value).hexdigest()[:16]})"
    return json.dumps if field.type == FieldDescriptor.TYPE_BOOL else str


def _diff_scalars(format_value: Callable[[Any], str], path: str, old: Any, new: Any) -> Iterator[Change]:
    old_text = "" if old is None else format_value(old) or '""'
    new_text = "" if new is None else format_value(new) or '""'
    if PREFIX in old_text or PREFIX in new_text:
        old_text, new_text = _SECRET.sub(HIDDEN, old_text), _SECRET.sub(HIDDEN, new_text)
    if len(path) + len(old_text) + len(new_text) > MAX_VALUE_CHARS:
        common_prefix_length = sum(takewhile(bool, map(eq, old_text, new_text, strict=False)))
        start = max(0, common_prefix_length - _LEAD_CHARS)
        path, old_text, new_text = (
            truncate_value(path),
            truncate_value(old_text, start=start),
            truncate_value(new_text, start=start),
        )
    yield path, old_text, new_text


def _diff_scalar_lists(format_value: Callable[[Any], str], path: str, old: Any, new: Any) -> Iterator[Change]:
    """Compares two lists of scalars. For long lists, yields the added and removed items, which truncation
    could hide.
    """
    old_items, new_items = (values and list(map(format_value, values)) for values in (old, new))
    if max(len(", ".join(values or ())) for values in (old_items, new_items)) > MAX_VALUE_CHARS:
        added, removed = Counter(new_items) - Counter(old_items), Counter(old_items) - Counter(new_items)
        for line in _wrap_items(added.elements()):
            yield from _diff_scalars(str, path, None, line)
        for line in _wrap_items(removed.elements()):
            yield from _diff_scalars(str, path, line, None)
        if added or removed:
            return
    yield from _diff_scalars(", ".join, path, old_items, new_items)


def _wrap_items(items: Iterable[str]) -> list[str]:
    lines: list[str] = []
    for item in items:
        if lines and len(joined_line := f"{lines[-1]}, {item}") <= MAX_VALUE_CHARS:
            lines[-1] = joined_line
        else:
            lines.append(item)
    return lines


def _diff_messages(path: str, old: Any, new: Any) -> Iterator[Change]:
    if any(message is not None and message.ByteSize() for message in (old, new)):
        return changes_between(path, old, new)
    # The presence of an empty message can be meaningful. For example, it selects a command's action.
    return _diff_scalars(lambda _: "{}", path, old, new)


def _diff_maps(compare: Any, path: str, old: Any, new: Any) -> Iterator[Change]:
    old, new = old or {}, new or {}
    for key in sorted({*old, *new}):
        old_value, new_value = old.get(key), new.get(key)
        if old_value is None or new_value is None or old_value != new_value:
            yield from compare(f"{path}.{json.dumps(key) if '.' in str(key) else key}", old_value, new_value)


def _diff_message_lists(compare: _Compare, path: str, old: Any, new: Any) -> Iterator[Change]:
    old, new = list(old or ()), list(new or ())
    while old and new and old[-1] == new[-1]:  # A common suffix has only shifted position.
        del old[-1], new[-1]
    for index, (old_item, new_item) in enumerate(zip_longest(old, new)):
        if old_item is None or new_item is None or old_item != new_item:
            yield from compare(f"{path}[{index}]", old_item, new_item)


def _diff_structs(path: str, old: Any, new: Any) -> Iterator[Change]:
    if not (old or new):
        return _diff_scalars(_format_json, path, old, new)
    return _diff_maps(_diff_json_values, path, old and old.fields, new and new.fields)


def _diff_json_values(path: str, old: Any, new: Any) -> Iterator[Change]:
    if (old is None or old.HasField("struct_value")) and (new is None or new.HasField("struct_value")):
        return _diff_structs(path, old and old.struct_value, new and new.struct_value)
    return _diff_scalars(_format_json, path, old, new)


_encode = json.JSONEncoder(ensure_ascii=False, sort_keys=True).encode


def _format_json(value: Any) -> str:
    return _encode(MessageToDict(value)).removesuffix(".0")


_diff_times = partial(_diff_scalars, lambda value: value.ToJsonString())
_WELL_KNOWN: Final[dict[str, _Compare]] = {
    "google.protobuf.Struct": _diff_structs,
    "google.protobuf.Value": _diff_json_values,
    "google.protobuf.Timestamp": _diff_times,
    "google.protobuf.Duration": _diff_times,
}
