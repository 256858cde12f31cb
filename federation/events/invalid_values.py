"""Removes values that protobuf can encode but that cannot be processed or displayed.

These are out-of-range timestamps and durations, NaN and infinities, undefined enum values, and documents that are
nested too deeply. A single such value would break every list response that includes it. Nodes and other controllers can
write these values, and events are immutable, so the values are removed each time an event body is read.
"""

import functools
import math
import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from souverix.unknown_fields import has_unknown_fields

#: Range of a Timestamp: the years 1 to 9999.
MIN_SECONDS, MAX_SECONDS = -62_135_596_800, 253_402_300_799

#: Range of a Duration, positive or negative: 10,000 years.
MAX_DURATION_SECONDS: Final = 315_576_000_000

MAX_NANOS: Final = 999_999_999

#: Maximum enum value. Later releases may add values, but read models store each enum in one byte.
MAX_ENUM: Final = 255

#: Informational enums that describe a node and do not affect permissions. Unknown values are cleared.
_INFORMATIONAL_ENUMS: Final = frozenset(
    {"RuntimeHealth", "UpdateState", "EventSeverity", "ConnectivityMode", "IncidentKind"}
)

#: Maximum nesting depth of a document. Configurations allow 16 levels. Protobuf can parse 32, minus the depth of the
#: enclosing messages.
MAX_DOCUMENT_DEPTH: Final = 24

#: The wire type for groups, which proto3 does not support.
_START_GROUP: Final = 3

#: In a serialized `Struct`, these match every NaN or infinity, and the start of every non-empty object or list. They
#: can also match other data, which only costs time.
_NON_FINITE_NUMBER: Final = re.compile(rb"\x11.{6}[\xf0-\xff][\x7f\xff]", re.DOTALL)
_CONTAINER_START: Final = re.compile(rb"[\x2a\x32](?=[\x80-\xff]{0,4}[\x00-\x7f]\x0a)")

#: Removes invalid values from one field of a message, and returns whether it removed any.
_Sanitizer = Callable[[Any], bool]


def remove_invalid(message: Any) -> bool:
    """Recursively clears the fields that have invalid values, and returns whether the message changed.

    Inside a `Struct`, an invalid value becomes null. Unknown fields are preserved unless any of them is malformed.
    """
    is_modified = _sanitize_known_fields(message)
    if has_unknown_fields(message) and _has_malformed_fields(message):
        message.DiscardUnknownFields()
        return True
    return is_modified


def _has_malformed_fields(message: Any) -> bool:
    """Returns whether a message has unknown fields that could not have come from a later release.

    These are groups, and data whose wire type does not match the declared field. Both can be nested so deeply that the
    message parses on its own but not inside a response.
    """
    declared_fields, unknown_fields = message.DESCRIPTOR.fields_by_number, UnknownFieldSet(message)
    fields = (unknown_fields[index] for index in range(len(unknown_fields)))
    if any(
        unknown_field.wire_type == _START_GROUP or unknown_field.field_number in declared_fields
        for unknown_field in fields
    ):
        return True
    for field, value in message.ListFields():
        children = value if field.is_repeated else (value,)
        for child in value.values() if isinstance(value, Mapping) else children:
            if isinstance(child, Message) and _has_malformed_fields(child):
                return True
    return False


def _sanitize_known_fields(message: Any) -> bool:
    is_modified = False
    for sanitizer in _build_sanitizers(message.DESCRIPTOR):
        is_modified |= sanitizer(message)
    return is_modified


def is_valid_timestamp(time: Any) -> bool:
    """Returns whether a Timestamp is within the valid range."""
    return bool(MIN_SECONDS <= time.seconds <= MAX_SECONDS and 0 <= time.nanos <= MAX_NANOS)


def is_valid_duration(duration: Any) -> bool:
    """Returns whether a Duration's seconds and nanos are in range and have the same sign."""
    seconds, nanos = duration.seconds, duration.nanos
    return bool(abs(seconds) <= MAX_DURATION_SECONDS and abs(nanos) <= MAX_NANOS and seconds * nanos >= 0)


#: Validators for the message types that are checked as a whole, by type name.
_VALIDATORS: Final[dict[str, Callable[[Any], bool]]] = {
    "google.protobuf.Timestamp": is_valid_timestamp,
    "google.protobuf.Duration": is_valid_duration,
}


@functools.cache
def _build_sanitizers(descriptor: Descriptor) -> tuple[_Sanitizer, ...]:
    if descriptor.full_name == "google.protobuf.Struct":
        return (_sanitize_struct,)
    if descriptor.full_name == "google.protobuf.Value":
        return (lambda value: _sanitize_value(value, 0),)
    return tuple(filter(None, map(build_field_sanitizer, descriptor.fields)))


def build_field_sanitizer(field: FieldDescriptor) -> _Sanitizer | None:
    """Returns a function that removes invalid values from `field`, or None if the field cannot have any."""
    name, message_type, is_valid = field.name, field.message_type, _build_field_validator(field)
    if is_valid is not None and field.has_presence:
        # Most timestamps are unset, and reading an unset message is slow.
        return lambda message: message.HasField(name) and _sanitize_field(name, is_valid, message)
    if is_valid is not None:
        return functools.partial(_sanitize_list if field.is_repeated else _sanitize_field, name, is_valid)
    if message_type is None:
        return None
    if message_type.GetOptions().map_entry:
        value_type = message_type.fields_by_name["value"].message_type
        if value_type is None or not _build_sanitizers(value_type):
            return None
        return lambda message: sum(map(_sanitize_known_fields, getattr(message, name).values())) > 0
    if not _build_sanitizers(message_type):
        return None
    if field.is_repeated:
        return lambda message: sum(map(_sanitize_known_fields, getattr(message, name))) > 0
    return lambda message: message.HasField(name) and _sanitize_known_fields(getattr(message, name))


def _build_field_validator(field: FieldDescriptor) -> Callable[[Any], bool] | None:
    if field.message_type is not None:
        return _VALIDATORS.get(field.message_type.full_name)
    if field.enum_type is not None:
        defined_values = frozenset(field.enum_type.values_by_number)
        return (defined_values if field.enum_type.name in _INFORMATIONAL_ENUMS else range(MAX_ENUM + 1)).__contains__
    if field.type not in (FieldDescriptor.TYPE_DOUBLE, FieldDescriptor.TYPE_FLOAT):
        return None
    # Operators may set an infinite limit on a measurement.
    is_limit = field.full_name.startswith("souverix.v1.ValueLimit.")
    return (lambda limit: not math.isnan(limit)) if is_limit else math.isfinite


def _sanitize_field(name: str, is_valid: Callable[[Any], bool], message: Any) -> bool:
    if is_valid(getattr(message, name)):
        return False
    message.ClearField(name)
    return True


def _sanitize_list(name: str, is_valid: Callable[[Any], bool], message: Any) -> bool:
    values = getattr(message, name)
    invalid_indexes = [index for index, value in enumerate(values) if not is_valid(value)]
    for index in reversed(invalid_indexes):
        del values[index]
    return bool(invalid_indexes)


def _sanitize_struct(struct: Any) -> bool:
    # Searching the serialized document is much faster than visiting its values.
    data = struct.SerializeToString()
    max_depth = len(_CONTAINER_START.findall(data)) + 1  # The innermost container may be empty.
    if max_depth < MAX_DOCUMENT_DEPTH and not _NON_FINITE_NUMBER.search(data):
        return False
    return sum(_sanitize_value(value, 1) for value in struct.fields.values()) > 0


def _sanitize_value(value: Any, depth: int) -> bool:
    kind = value.WhichOneof("kind")
    if kind == "number_value":
        if math.isfinite(value.number_value):
            return False
    elif kind not in ("struct_value", "list_value"):
        return False
    elif depth < MAX_DOCUMENT_DEPTH:
        is_list = kind == "list_value"
        children = value.list_value.values if is_list else value.struct_value.fields.values()
        return sum(_sanitize_value(child, depth + 1) for child in children) > 0
    value.null_value = 0
    return True
