"""Formats any protobuf message as indented lines for `describe`.

Formatting is driven by the message descriptor, so new fields appear automatically.
"""

from collections.abc import Iterator
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.duration_pb2 import Duration
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from google.protobuf.struct_pb2 import ListValue, Struct, Value
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli.output.json_yaml import write_yaml
from souverix.cli.output.output import escape_unprintable
from souverix.cli.output.times import duration_seconds, format_time_with_age
from souverix.formatting import enum_name, format_duration, normalize_numbers

INDENT = "  "


def describe(message: Message, depth: int = 0) -> Iterator[str]:
    """Yields "label: value" lines, indenting nested messages and omitting empty ones.

    Timestamps are shown both as an age and as an exact time.
    """
    indent = INDENT * depth
    for field, value in message.ListFields():
        label = field.name.replace("_", " ")
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            yield f"{indent}{label}:"
            entry = field.message_type.fields_by_name["value"]
            for key in sorted(value):
                yield from _field_lines(escape_unprintable(str(key)), entry, value[key], depth + 1)
        elif field.is_repeated:
            yield from _repeated_lines(label, field, value, depth)
        else:
            yield from _field_lines(label, field, value, depth)


def format_scalar(field: FieldDescriptor, value: Any) -> str | None:
    """Formats a value on one line. Returns None for nested messages, which need several lines."""
    if isinstance(value, Timestamp):
        return format_time_with_age(value)
    if isinstance(value, Duration):
        return format_duration(duration_seconds(value))
    if field.type == FieldDescriptor.TYPE_MESSAGE:
        return None
    if field.enum_type is not None:
        return enum_name(field.enum_type, value) or "unknown"
    if field.type == FieldDescriptor.TYPE_BYTES:
        return value.hex() if len(value) <= 32 else f"{len(value)} bytes"
    if field.type == FieldDescriptor.TYPE_BOOL:
        return "yes" if value else "no"
    return escape_unprintable(str(value))


def format_scalars(field: FieldDescriptor, values: Any) -> str | None:
    """Formats a repeated field on one line, or returns None for nested messages.

    Authority term numbers are joined with dots, as in "1.3.2".
    """
    texts = [format_scalar(field, value) for value in values]
    separator = "." if field.name in {"term", "term_path", "since"} else ", "
    return None if None in texts else separator.join(map(str, texts))


def _repeated_lines(label: str, field: FieldDescriptor, values: Any, depth: int) -> Iterator[str]:
    indent = INDENT * depth
    text = format_scalars(field, values)
    yield f"{indent}{label}:{'' if text is None else f' {text}'}"
    if text is not None:
        return
    for value in values:
        lines = list(format_message(value, depth + 2))
        yield f"{indent}{INDENT}- {lines[0].lstrip() if lines else '(empty)'}"
        yield from lines[1:]


def _field_lines(label: str, field: FieldDescriptor, value: Any, depth: int) -> Iterator[str]:
    text = format_scalar(field, value)
    lines = list(format_message(value, depth + 1)) if text is None else []
    if text is not None or lines:
        yield f"{INDENT * depth}{label}:{'' if text is None else f' {text}'}"
        yield from lines
    elif field.containing_oneof and len(field.containing_oneof.fields) > 1:
        # An empty message still shows which alternative of a oneof is set.
        yield f"{INDENT * depth}{label}"


def format_message(value: Message, depth: int) -> Iterator[str]:
    """Yields a message's lines, indented by `depth` levels. JSON values are formatted as YAML."""
    if isinstance(value, (Struct, Value, ListValue)):
        for line in write_yaml(normalize_numbers(MessageToDict(value))).splitlines():
            yield f"{INDENT * depth}{escape_unprintable(line)}"
    else:
        yield from describe(value, depth)
