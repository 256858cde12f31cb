"""Generic validation of request fields, based on their types and names."""

from collections.abc import Mapping
from functools import cache
from typing import Any, NamedTuple

import grpc
from google.api.field_behavior_pb2 import OUTPUT_ONLY, field_behavior
from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message

from controller.errors.exceptions import ServiceError
from federation.errors import InvalidField
from federation.events.invalid_values import is_valid_duration, is_valid_timestamp
from souverix.selections import iter_blank_fields
from souverix.unknown_fields import format_paths, has_unknown_fields, iter_unknown
from souverix.v1.trust_pb2 import InstalledTrust

#: Unknown fields are rejected only in this client-facing package. Agents and controllers negotiate capabilities
#: instead.
_CLIENT_PACKAGE = "souverix.v1"

_TIMESTAMP = "google.protobuf.Timestamp"
_DURATION = "google.protobuf.Duration"


def reject_unknown_fields(request: Message) -> None:
    """Raises `ServiceError` if a client request has unknown fields, at any depth.

    Ignoring them could turn a dry run into a real change, or store a restriction that is neither validated nor
    enforced.
    """
    if request.DESCRIPTOR.file.package != _CLIENT_PACKAGE or not has_unknown_fields(request):
        return
    if paths := format_paths(iter_unknown(request, enums=False, skip=_is_status)):
        raise ServiceError(
            grpc.StatusCode.UNIMPLEMENTED,
            "FIELDS_UNKNOWN",
            f"{request.DESCRIPTOR.name} has fields from a newer release ({paths}), which this controller does not "
            "support; the request was not executed",
        )


@cache
def _is_status(field: Any) -> bool:
    """Returns whether a field only describes a state, which a newer agent or controller may have reported."""
    return (
        OUTPUT_ONLY in field.GetOptions().Extensions[field_behavior] or field.message_type is InstalledTrust.DESCRIPTOR
    )


def check_times(message: Message, path: str = "") -> None:
    """Raises `InvalidWrite` if a message contains an out-of-range Timestamp or Duration at any depth.

    The wire format allows any number of seconds, but protobuf's conversion methods fail on such values.
    """
    field_types = _time_fields(message.DESCRIPTOR)
    for field, value in message.ListFields() if field_types else ():
        type_name = field_types.get(field.name)
        if type_name is None:
            continue
        name = f"{path}{field.name}"
        for element in value if field.is_repeated else (value,):
            if type_name == _TIMESTAMP:
                if not is_valid_timestamp(element):
                    raise InvalidField(name, "must be a time between the years 1 and 9999")
            elif type_name == _DURATION:
                if not is_valid_duration(element):
                    raise InvalidField(name, "must be a valid duration of at most 10,000 years")
            else:
                check_times(element, f"{name}.")


@cache
def _time_fields(message_type: Descriptor) -> dict[str, str]:
    """Maps each field that is or may contain a Timestamp or Duration to its type name."""
    return {
        field.name: field.message_type.full_name
        for field in message_type.fields
        if field.message_type is not None and _contains_time_fields(field.message_type)
    }


def _contains_time_fields(message_type: Descriptor) -> bool:
    """Returns whether a message type is or may contain a Timestamp or Duration, ignoring maps."""
    seen, pending = {message_type.full_name}, [message_type]
    while pending:
        descriptor = pending.pop()
        if descriptor.full_name in (_TIMESTAMP, _DURATION):
            return True
        for field in () if descriptor.GetOptions().map_entry else descriptor.fields:
            field_type = field.message_type
            if field_type is not None and field_type.full_name not in seen:
                seen.add(field_type.full_name)
                pending.append(field_type)
    return False


class _EnumField(NamedTuple):
    """An enum field, or a message field that contains enums."""

    name: str
    is_repeated: bool
    #: The field's path in the request, such as "node.spec.kind".
    path: str
    #: The names of the enum's values, by number.
    values: Mapping[int, str]
    #: The nested fields of a message field. Empty for an enum field.
    subfields: tuple[_EnumField, ...]


def check_enums(request: Message) -> None:
    """Raises `InvalidWrite` if a request contains an unknown enum value, which protobuf itself allows.

    Output-only fields are not checked, because they may contain values from a newer controller.
    """
    _check_enums(request, _enum_fields(request.DESCRIPTOR))


def _check_enums(message: Message, fields: tuple[_EnumField, ...]) -> None:
    for name, is_repeated, path, values, subfields in fields:
        if subfields:
            if is_repeated:
                for element in getattr(message, name):
                    _check_enums(element, subfields)
            elif message.HasField(name):
                _check_enums(getattr(message, name), subfields)
            continue
        value = getattr(message, name)
        for number in value if is_repeated else (value,):
            if number not in values:
                known = ", ".join(f"{known} ({value_name})" for known, value_name in values.items())
                raise InvalidField(path, f"is {number}, but must be one of {known}")


@cache
def _enum_fields(message_type: Descriptor, prefix: str = "") -> tuple[_EnumField, ...]:
    """Returns the fields that are or contain enums, excluding maps and output-only fields."""
    enum_fields = []
    for field in message_type.fields:
        path, field_type = f"{prefix}{field.name}", field.message_type
        options: Any = field.GetOptions().Extensions
        if OUTPUT_ONLY in options[field_behavior]:
            continue
        values: dict[int, str] = {}
        subfields: tuple[_EnumField, ...] = ()
        if field.enum_type is not None:
            values = {value.number: value.name for value in field.enum_type.values}
        elif field_type is not None and not field_type.GetOptions().map_entry:
            # Skip the well-known types. They contain no Souverix enums, and some are recursive.
            subfields = () if field_type.file.package == "google.protobuf" else _enum_fields(field_type, f"{path}.")
        if values or subfields:
            enum_fields.append(_EnumField(field.name, field.is_repeated, path, values, subfields))
    return tuple(enum_fields)


def check_selections(request: Message) -> None:
    """Raises `InvalidWrite` if a selection, such as a node filter, is present but blank."""
    for path in iter_blank_fields(request):
        raise InvalidField(path, "is blank; specify a value, or omit the field")
