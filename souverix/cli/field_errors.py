"""Readable errors for documents that do not match a protobuf schema.

Protobuf's own errors are deeply nested and refer to Python types.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.json_format import ParseError
from google.protobuf.message_factory import GetMessageClass

from souverix.protojson import parse_message

#: The exceptions that `ParseDict` raises for an invalid document.
PARSE_ERRORS: Final = (ParseError, ValueError, TypeError)

_WELL_KNOWN_TYPES: Final = {
    "google.protobuf.Duration": "a duration in seconds, such as 600s",
    "google.protobuf.Timestamp": "a timestamp, such as 2030-01-31T12:00:00Z",
    "google.protobuf.Struct": "a mapping of JSON values",
}
_SCALAR_TYPES: Final = {
    FieldDescriptor.TYPE_STRING: 'a string; quote numbers, as in "1.10"',
    FieldDescriptor.TYPE_BOOL: "true or false",
    FieldDescriptor.TYPE_INT32: "a 32-bit integer",
    FieldDescriptor.TYPE_UINT32: "a non-negative 32-bit integer",
    FieldDescriptor.TYPE_INT64: "a 64-bit integer",
    FieldDescriptor.TYPE_UINT64: "a non-negative 64-bit integer",
    FieldDescriptor.TYPE_DOUBLE: "a number",
}


class FieldError(NamedTuple):
    """An unknown or mistyped field."""

    #: The field's path as the document spells it, such as "spec.tags[1]".
    path: str
    message: str


def field_errors(document: Any, message: Descriptor, path: str = "") -> Iterator[FieldError]:
    """Yields an error for each unknown or mistyped field. `path` is the field path of a nested document."""
    if message.file.package == "google.protobuf":
        return
    fields = {field.json_name: field for field in message.fields}
    if not isinstance(document, dict):
        yield FieldError(path, f"{path or 'the document'} must be a mapping; valid fields: {', '.join(fields)}")
        return
    for key, value in document.items():
        field_path = f"{path}.{key}" if path else key
        field = fields.get(key) or message.fields_by_name.get(key)
        if field is None:
            yield FieldError(field_path, f"unknown field {field_path}; valid fields: {', '.join(fields)}")
        elif not _is_valid_value(field, value):
            yield from _explain_invalid_field(field, value, field_path)


def iter_empty_sequences(document: Any, message: Descriptor, prefix: str = "") -> Iterator[str]:
    """Yields the path of each `[]` or `""` that `ParseDict` has accepted in place of a singular message."""
    if message.file.package == "google.protobuf" or not isinstance(document, dict):
        return
    for field in message.fields:
        if field.message_type is None or field.is_repeated:
            continue
        for key in document.keys() & {field.name, field.json_name}:
            if document[key] in ([], "") and field.message_type.file.package != "google.protobuf":
                yield prefix + key
            yield from iter_empty_sequences(document[key], field.message_type, f"{prefix}{key}.")


def _is_valid_value(field: FieldDescriptor, value: Any) -> bool:
    message = cast("Descriptor", field.containing_type)
    try:
        parse_message({field.name: value}, GetMessageClass(message)())
    except PARSE_ERRORS:
        return False
    return True


def _explain_invalid_field(field: FieldDescriptor, value: Any, path: str) -> Iterator[FieldError]:
    is_map = field.message_type is not None and field.message_type.GetOptions().map_entry
    if not field.is_repeated:
        yield from _explain_invalid_value(field, value, path)
    elif not isinstance(value, dict if is_map else list):
        yield FieldError(path, f"{path} must be a {'mapping' if is_map else 'list'}")
    elif isinstance(value, dict) and field.message_type is not None:
        value_field = field.message_type.fields_by_name["value"]
        for key, item in value.items():
            if not _is_valid_value(field, {key: item}):
                yield from _explain_invalid_value(value_field, item, f"{path}.{key}")
    else:
        for index, item in enumerate(value):
            if not _is_valid_value(field, [item]):
                yield from _explain_invalid_value(field, item, f"{path}[{index}]")


def _explain_invalid_value(field: FieldDescriptor, value: Any, path: str) -> Iterator[FieldError]:
    if field.enum_type is not None:
        yield FieldError(path, f"{path} must be one of {', '.join(member.name for member in field.enum_type.values)}")
    elif field.type in _SCALAR_TYPES:
        yield FieldError(path, f"{path} must be {_SCALAR_TYPES[field.type]}")
    elif field.message_type is not None:
        if expected_format := _WELL_KNOWN_TYPES.get(field.message_type.full_name):
            yield FieldError(path, f"{path} must be {expected_format}")
        else:
            yield from field_errors(value, field.message_type, path)
