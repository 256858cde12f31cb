"""Builds requests from command options and sends them.

Options are matched to fields by name, with `__` for nesting: `constraints__min_battery_pct` sets
`constraints.min_battery_pct`. Options without a matching field are ignored.
"""

import hashlib
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import reduce
from typing import Any

import click

from souverix.cli.documents import collect_assignments, split_assignment
from souverix.cli.session import Session
from souverix.client.client import Unary
from souverix.client.errors import ETAG_MISMATCH, ApiError, BadInput
from souverix.formatting import enum_name
from souverix.manual_changes import is_field_conflict
from souverix.settings.options import Decorator, combined, option

#: Retry limit and interval for a read-modify-write. The delay lets a concurrent change replicate to an upstream
#: controller that serves the read.
MAX_ATTEMPTS = 5
ATTEMPT_INTERVAL_S = 0.2

#: The options that may differ between a write and its retry.
_RETRY_OPTIONS = ("request_id", "validate_only", "durable_at", "yes")


def send[Reply](session: Session, request: Unary[Reply], option_values: Mapping[str, Any]) -> Reply:
    """Copies option values into a request, sends the request, and returns the reply. Raises BadInput or ApiError."""
    apply_options(request, option_values)
    return session.connection.call(request)


def retry_on_etag_mismatch[Reply](write: Callable[[], Reply]) -> Reply:
    """Calls `write`, a read-modify-write operation, and retries it on an etag mismatch. Raises ApiError."""
    for _ in range(MAX_ATTEMPTS - 1):
        try:
            return write()
        except ApiError as error:
            if error.reason != ETAG_MISMATCH:
                raise
        time.sleep(ATTEMPT_INTERVAL_S)
    return write()


def with_fingerprint(option_values: Mapping[str, Any], *inputs: object) -> dict[str, Any]:
    """Adds a `request_fingerprint` to the options of a read-modify-write, so that a rerun is recognized as a retry.

    `inputs` are the resource name and all other user input that is not in `option_values`. Each must have a stable
    `repr`. A write with secrets gets no fingerprint, because its stored digest could confirm a guessed secret.
    """
    if option_values.get("secrets"):
        return dict(option_values)
    content = sorted(item for item in option_values.items() if item[0] not in _RETRY_OPTIONS)
    fingerprint = hashlib.sha256(repr((inputs, content)).encode()).hexdigest()
    return {**option_values, "request_fingerprint": fingerprint}


def with_named_fields(option_values: Mapping[str, Any], current: Any, paths: Iterable[str]) -> Mapping[str, Any]:
    """Adds `named_fields` to the options of a read-modify-write, so that it closes only the conflicts at `paths`.

    The list is sent only if the `current` resource has contested fields, because a controller of release 0.1.0 rejects
    it. If a conflict opens after the read, the etag makes the write fail.
    """
    if not any(map(is_field_conflict, current.apply_status.manual_changes)):
        return option_values
    return {**option_values, "named_fields": list(paths)}


def apply_options(message: Any, option_values: Mapping[str, Any]) -> list[str]:
    """Copies option values into the matching message fields and returns their paths. Raises BadInput.

    Enums are specified by name and map entries as KEY=VALUE. Unset options, whose value is None or (), are skipped.
    """
    paths = []
    for name, value in option_values.items():
        *parents, field_name = name.split("__")
        container = message
        for parent in parents:
            container = getattr(container, parent, None)
        field = container.DESCRIPTOR.fields_by_name.get(field_name) if container is not None else None
        if field is None or value is None or value == ():
            continue
        if field.enum_type is not None:
            words = [value] if isinstance(value, str) else value
            value = [_parse_enum(field.enum_type, word) for word in words]
            value = value if field.is_repeated else value[0]
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            container.ClearField(field_name)
            getattr(container, field_name).update(collect_assignments(map(split_assignment, value)))
        elif field.is_repeated:
            container.ClearField(field_name)
            getattr(container, field_name).extend(value)
        elif field.message_type is not None:
            getattr(container, field_name).CopyFrom(value)
        else:
            setattr(container, field_name, value)
        paths.append(".".join((*parents, field_name)))
    return paths


def find_option_field(spec: Any, parameter: click.Parameter) -> tuple[str, Any] | None:
    """Returns the path and descriptor of the spec field that corresponds to an option, or None if there is none."""
    *parents, field_name = path = str(parameter.name).split("__")
    parent = reduce(lambda message, name: getattr(message, name, None), parents, spec)
    if parent is not None and (field := parent.DESCRIPTOR.fields_by_name.get(field_name)):
        return ".".join(path), field
    return None


def unset_option(spec: Any, spec_options: Sequence[Decorator]) -> Decorator:
    """Returns the --unset option, which takes option names and passes their field paths to the command."""
    parameters = combined(*spec_options)(click.Command(None)).params
    paths = {
        parameter.opts[-1][2:]: field[0] for parameter in parameters if (field := find_option_field(spec, parameter))
    }
    if hasattr(spec, "strategy"):
        paths["strategy"] = "strategy"
    return option(
        "--unset OPTION",
        f"Clear a field, specified by its option name, such as {next(iter(paths), 'tag')}. Repeatable.",
        multiple=True,
        type=click.Choice(sorted(paths)),
        callback=lambda context, _, names: [paths[name] for name in dict.fromkeys(names)],
    )


def unset(spec: Any, paths: Sequence[str], set_paths: Sequence[str]) -> Sequence[str]:
    """Clears spec fields and returns their paths. Raises `BadInput` if a path is also in `set_paths`."""
    for path in paths:
        if path in set_paths:
            raise BadInput(f"cannot both set and unset {path}", "remove one of the two options")
        *parents, field_name = path.split(".")
        reduce(getattr, parents, spec).ClearField(field_name)
    return paths


def _parse_enum(enum: Any, word: str) -> int:
    name = word.upper().replace("-", "_")
    return next(int(number) for number in enum.values_by_number if enum_name(enum, number) == name)
