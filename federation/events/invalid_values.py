"""Removes values that protobuf carries, but that nobody can compute with or show.

These are times and durations out of range, NaN and infinities, enum numbers without a meaning, and documents that
nest too deeply. One of them in one event would break every list that contains it. Nodes and other controllers can write
them, and the bytes of an event never change. So they are removed whenever the value of an event is read.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

#: Range of a Timestamp: the years 1 to 9999.
MIN_SECONDS, MAX_SECONDS = -62_135_596_800, 253_402_300_799

#: Range of a Duration, positive or negative: 10,000 years.
MAX_DURATION_SECONDS: Final = 315_576_000_000

MAX_NANOS: Final = 999_999_999

#: Highest number of an enum. Later releases may add numbers, but read models keep each in a byte.
MAX_ENUM: Final = 255

#: Enums that describe a node and decide no right. A number that this release does not know reads as "not known".
_DESCRIBING_ENUMS: Final = frozenset(
    {"RuntimeHealth", "UpdateState", "EventSeverity", "ConnectivityMode", "IncidentKind"}
)

#: Most levels of a document. Configurations have 16. Protobuf parses 32, less those of the messages around it.
MAX_LEVELS: Final = 24

#: The wire type of a group, which proto3 does not have.
_START_GROUP: Final = 3

#: Removes what is invalid from one field of a message. Returns whether there was something.
_Remover = Callable[[Any], bool]


def remove_invalid(message: Any) -> bool:
    """Clears the fields of a message that have invalid values, at any depth. Returns whether there were any.

    In a document, such a value becomes null. Unknown fields are kept, unless some of them are malformed.
    """
    found = _from_known_fields(message)
    known = type(message)()
    known.CopyFrom(message)
    known.DiscardUnknownFields()
    if known.ByteSize() != message.ByteSize() and _has_malformed_fields(message):
        message.DiscardUnknownFields()
        return True
    return found


def _has_malformed_fields(message: Any) -> bool:
    """Returns whether a message has unknown fields that no later release can have written.

    These are groups, and data that does not fit its known field. Both can nest, so that the message could be parsed
    on its own, but not as part of a response.
    """
    numbers, unknown = message.DESCRIPTOR.fields_by_number, UnknownFieldSet(message)
    fields = (unknown[index] for index in range(len(unknown)))
    if any(each.wire_type == _START_GROUP or each.field_number in numbers for each in fields):
        return True
    for field, value in message.ListFields():
        children = value if field.is_repeated else (value,)
        for child in value.values() if isinstance(value, Mapping) else children:
            if isinstance(child, Message) and _has_malformed_fields(child):
                return True
    return False


def _from_known_fields(message: Any) -> bool:
    found = False
    for remove in _removers(message.DESCRIPTOR):
        found |= remove(message)
    return found


def is_valid_timestamp(time: Any) -> bool:
    """Tells whether a Timestamp is valid."""
    return bool(MIN_SECONDS <= time.seconds <= MAX_SECONDS and 0 <= time.nanos <= MAX_NANOS)


def is_valid_duration(duration: Any) -> bool:
    """Tells whether a Duration is valid: both parts in range and of the same sign."""
    seconds, nanos = duration.seconds, duration.nanos
    return bool(
        abs(seconds) <= MAX_DURATION_SECONDS and abs(nanos) <= MAX_NANOS and seconds * nanos >= 0
    )


#: By type: tells whether a value is valid as a whole.
_CHECKS: Final[dict[str, Callable[[Any], bool]]] = {
    "google.protobuf.Timestamp": is_valid_timestamp,
    "google.protobuf.Duration": is_valid_duration,
}


@functools.cache
def _removers(kind: Descriptor) -> tuple[_Remover, ...]:
    if kind.full_name == "google.protobuf.Struct":
        return (lambda struct: sum(_from_value(each, 1) for each in struct.fields.values()) > 0,)
    if kind.full_name == "google.protobuf.Value":
        return (lambda value: _from_value(value, 0),)
    return tuple(filter(None, map(remover_of, kind.fields)))


def remover_of(field: FieldDescriptor) -> _Remover | None:
    """Returns what `remove_invalid` does for one field of a message, or None if all its values are valid."""
    name, inner, is_valid = field.name, field.message_type, _check_of(field)
    if is_valid is not None:
        return functools.partial(_from_list if field.is_repeated else _from_field, name, is_valid)
    if inner is None:
        return None
    if inner.GetOptions().map_entry:
        values = inner.fields_by_name["value"].message_type
        if values is None or not _removers(values):
            return None
        return lambda message: sum(map(_from_known_fields, getattr(message, name).values())) > 0
    if not _removers(inner):
        return None
    if field.is_repeated:
        return lambda message: sum(map(_from_known_fields, getattr(message, name))) > 0
    return lambda message: message.HasField(name) and _from_known_fields(getattr(message, name))


def _check_of(field: FieldDescriptor) -> Callable[[Any], bool] | None:
    if field.message_type is not None:
        return _CHECKS.get(field.message_type.full_name)
    if field.enum_type is not None:
        known = frozenset(field.enum_type.values_by_number)
        return (
            known if field.enum_type.name in _DESCRIBING_ENUMS else range(MAX_ENUM + 1)
        ).__contains__
    if field.type not in (FieldDescriptor.TYPE_DOUBLE, FieldDescriptor.TYPE_FLOAT):
        return None
    # Operators may give a measured value an infinite limit.
    is_limit = field.full_name.startswith("souverix.v1.ValueLimit.")
    return (lambda limit: not math.isnan(limit)) if is_limit else math.isfinite


def _from_field(name: str, is_valid: Callable[[Any], bool], message: Any) -> bool:
    if is_valid(getattr(message, name)):
        return False
    message.ClearField(name)
    return True


def _from_list(name: str, is_valid: Callable[[Any], bool], message: Any) -> bool:
    values = getattr(message, name)
    invalid = [at for at, value in enumerate(values) if not is_valid(value)]
    for at in reversed(invalid):
        del values[at]
    return bool(invalid)


def _from_value(value: Any, level: int) -> bool:
    kind = value.WhichOneof("kind")
    if kind == "number_value":
        if math.isfinite(value.number_value):
            return False
    elif kind not in ("struct_value", "list_value"):
        return False
    elif level < MAX_LEVELS:
        is_list = kind == "list_value"
        below = value.list_value.values if is_list else value.struct_value.fields.values()
        return sum(_from_value(each, level + 1) for each in below) > 0
    value.null_value = 0
    return True
