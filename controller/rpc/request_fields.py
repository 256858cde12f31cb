"""Checks and normalises the fields of every request before a handler sees them, by their types and names."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any, Final, NamedTuple

import grpc
from google.api.field_behavior_pb2 import OUTPUT_ONLY, field_behavior
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from controller.errors.exceptions import ServiceError
from federation.errors import InvalidField
from federation.events.invalid_values import is_valid_duration, is_valid_timestamp

#: The proto package that clients call. Agents and controllers negotiate their capabilities instead.
_CLIENT_PACKAGE = "souverix.v1"

_TIMESTAMP = "google.protobuf.Timestamp"
_DURATION = "google.protobuf.Duration"

#: Fields that hold the id of a domain or a node, by collection. They also accept names in that collection.
_REFERENCES: Final = {
    "domains/": ("domain", "for_domain", "from_domain", "to_domain", "parent", "durable_at"),
    "nodes/": ("node", "nodes", "from_node", "to_node"),
}
_COLLECTION_OF: Final = {field: name for name, fields in _REFERENCES.items() for field in fields}


def check_known(request: Message) -> None:
    """Raises `ServiceError` if a client's request has fields that this controller does not know.

    Ignoring them could turn a dry run into a change, or a query of the past into one of the present. Unknown fields of
    a resource in the request are data: they are stored and passed on.
    """
    unknown = UnknownFieldSet(request)
    if unknown and request.DESCRIPTOR.file.package == _CLIENT_PACKAGE:
        numbers = ", ".join(str(unknown[index].field_number) for index in range(len(unknown)))
        raise ServiceError(
            grpc.StatusCode.UNIMPLEMENTED,
            "FIELDS_UNKNOWN",
            f"{request.DESCRIPTOR.name} has fields that this controller does not know (numbers: {numbers}): it is of "
            "an earlier release than the caller; nothing was done",
        )


def check_times(message: Message, path: str = "") -> None:
    """Raises `InvalidWrite` if a message holds a Timestamp or Duration out of range, at any depth.

    Protobuf carries any number of seconds, but its own conversions fail on values out of range.
    """
    kinds = _timed_fields(message.DESCRIPTOR)
    for field, value in message.ListFields() if kinds else ():
        kind = kinds.get(field.name)
        if kind is None:
            continue
        name = f"{path}{field.name}"
        for each in value if field.is_repeated else (value,):
            if kind == _TIMESTAMP:
                if not is_valid_timestamp(each):
                    raise InvalidField(name, "is not a time between the years 1 and 9999")
            elif kind == _DURATION:
                if not is_valid_duration(each):
                    raise InvalidField(name, "is not a duration of at most 10,000 years")
            else:
                check_times(each, f"{name}.")


@cache
def _timed_fields(kind: Descriptor) -> dict[str, str]:
    """Returns the fields of a type that are times or may contain some, with the names of their types."""
    return {
        field.name: field.message_type.full_name
        for field in kind.fields
        if field.message_type is not None and _holds_times(field.message_type)
    }


def _holds_times(kind: Descriptor) -> bool:
    """Tells whether messages of a type are times or may contain some, other than in maps."""
    seen, pending = {kind.full_name}, [kind]
    while pending:
        descriptor = pending.pop()
        if descriptor.full_name in (_TIMESTAMP, _DURATION):
            return True
        for field in () if descriptor.GetOptions().map_entry else descriptor.fields:
            inner = field.message_type
            if inner is not None and inner.full_name not in seen:
                seen.add(inner.full_name)
                pending.append(inner)
    return False


class _EnumField(NamedTuple):
    """A field that is an enum, or holds messages with enums."""

    name: str
    is_repeated: bool
    #: Where it is in the request, such as "node.spec.kind".
    path: str
    #: The names of the enum's values, by number.
    values: Mapping[int, str]
    #: The fields of the messages. Empty for an enum.
    below: tuple[_EnumField, ...]


def check_enums(request: Message) -> None:
    """Raises `InvalidWrite` if a write gives an enum a number that this controller does not know.

    Protobuf carries any number. Output-only fields are not checked: other controllers may know more values.
    """
    _check_enums(request, _enum_fields(request.DESCRIPTOR))


def _check_enums(message: Message, fields: tuple[_EnumField, ...]) -> None:
    for name, is_repeated, path, values, below in fields:
        if below:
            if is_repeated:
                for each in getattr(message, name):
                    _check_enums(each, below)
            elif message.HasField(name):
                _check_enums(getattr(message, name), below)
            continue
        value = getattr(message, name)
        for number in value if is_repeated else (value,):
            if number not in values:
                known = ", ".join(f"{known} ({value_name})" for known, value_name in values.items())
                raise InvalidField(path, f"is {number}, but must be one of {known}")


@cache
def _enum_fields(kind: Descriptor, prefix: str = "") -> tuple[_EnumField, ...]:
    """Returns the fields of a type that are or hold enums, except maps and output-only fields."""
    enum_fields = []
    for field in kind.fields:
        path, inner = f"{prefix}{field.name}", field.message_type
        options: Any = field.GetOptions().Extensions
        if OUTPUT_ONLY in options[field_behavior]:
            continue
        values: dict[int, str] = {}
        below: tuple[_EnumField, ...] = ()
        if field.enum_type is not None:
            values = {value.number: value.name for value in field.enum_type.values}
        elif inner is not None and not inner.GetOptions().map_entry:
            # Google's types have no enums of ours, and some contain themselves.
            below = (
                () if inner.file.package == "google.protobuf" else _enum_fields(inner, f"{path}.")
            )
        if values or below:
            enum_fields.append(_EnumField(field.name, field.is_repeated, path, values, below))
    return tuple(enum_fields)


def names_to_ids(message: Any, *, nested: bool = True) -> None:
    """Replaces resource names by plain ids ("domains/a1" by "a1") in fields that hold ids, also in the messages that a
    request holds. So clients can send back what a reply returned.
    """
    for name, collection, is_repeated in _id_fields(message.DESCRIPTOR):
        value = getattr(message, name)
        if is_repeated:
            value[:] = [each.removeprefix(collection) for each in value]
        elif value.startswith(collection):
            setattr(message, name, value.removeprefix(collection))
    for name, is_repeated in _messages_with_ids(message.DESCRIPTOR) if nested else ():
        if is_repeated or message.HasField(name):
            value = getattr(message, name)
            for each in value if is_repeated else (value,):
                names_to_ids(each, nested=False)


@cache
def _id_fields(kind: Descriptor) -> tuple[tuple[str, str, bool], ...]:
    """Returns the fields of a type that hold ids: name, collection, and whether the field is repeated."""
    return tuple(
        (field.name, _COLLECTION_OF[field.name], field.is_repeated)
        for field in kind.fields
        if field.name in _COLLECTION_OF and field.type == FieldDescriptor.TYPE_STRING
    )


@cache
def _messages_with_ids(kind: Descriptor) -> tuple[tuple[str, bool], ...]:
    """Returns the fields of a type that hold messages with ids: name, and whether the field is repeated."""
    return tuple(
        (field.name, field.is_repeated)
        for field in kind.fields
        if field.message_type is not None
        and not field.message_type.GetOptions().map_entry
        and _id_fields(field.message_type)
    )
