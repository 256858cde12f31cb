"""Finds and preserves the parts of a protobuf message that a newer release has added.

Protobuf keeps unknown fields in binary messages, but hides them from the code, omits them from JSON, and moves them to
the end when it serializes. Code that acts on a message, converts it to JSON or hashes it must account for that.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import islice
from operator import itemgetter
from typing import Any

from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

_MAX_LISTED_PATHS = 5
_MAX_PATH_CHARS = 120

_VARINT, _LENGTH_DELIMITED = 0, 2
_FIXED_BYTES_BY_WIRE_TYPE = {1: 8, 5: 4}


def has_unknown_fields(message: Message) -> bool:
    """Returns whether a message has unknown fields at any depth. Runs in native code, so it suits large messages."""
    known_part = type(message)()
    known_part.CopyFrom(message)
    known_part.DiscardUnknownFields()
    return known_part.ByteSize() != message.ByteSize()


def has_unknown_spec_values(reply: Message) -> bool:
    """Returns whether the spec of any resource in a response has an unknown enum value, such as a newer role.

    Protobuf has no native search for such values, and searching every status in Python would slow down large lists.
    """
    return any(
        any(iter_unknown(resource.spec, skip=lambda nested: not _can_contain_enums(nested)))
        for field, content in reply.ListFields()
        if field.message_type and (spec := field.message_type.fields_by_name.get("spec")) and _can_contain_enums(spec)
        for resource in (content if field.is_repeated else (content,))
    )


@cache
def _can_contain_enums(field: Any) -> bool:
    return any(map(_can_contain_enums, field.message_type.fields)) if can_gain_fields(field) else bool(field.enum_type)


def iter_unknown(
    message: Message, *, enums: bool = True, skip: Callable[[Any], bool] = lambda field: False, prefix: str = ""
) -> Iterator[str]:
    """Yields the path of each unknown field, such as "spec.#12", and unknown enum value, such as "spec.role=9".

    Args:
        message: The message to search, at any depth.
        enums: Whether to include enum values.
        skip: Selects the descriptors of fields that are not searched.
        prefix: The start of every path.
    """
    unknown_fields = UnknownFieldSet(message)
    for number in sorted({unknown_fields[index].field_number for index in range(len(unknown_fields))}):
        yield f"{prefix}#{number}"
    for field, content in message.ListFields():
        if skip(field):
            continue
        for name, value_field, value in _iter_values(field, content):
            if can_gain_fields(value_field):
                yield from iter_unknown(value, enums=enums, skip=skip, prefix=f"{prefix}{name}.")
            elif enums and value_field.enum_type and value not in value_field.enum_type.values_by_number:
                yield f"{prefix}{name}={value}"


def format_paths(paths: Iterable[str]) -> str:
    """Joins the first few results of `iter_unknown` for an error message. Returns "" if there are none."""
    return ", ".join(path[-_MAX_PATH_CHARS:] for path in islice(paths, _MAX_LISTED_PATHS))


def can_contain_unknown_fields(descriptor: Any, path: str) -> bool:
    """Returns whether the field at a field mask path holds messages to which a newer release can add fields."""
    name, _, subpath = path.partition(".")
    field = descriptor.fields_by_name[name]
    if _is_map(field):
        subpath = "value"
    return can_contain_unknown_fields(field.message_type, subpath) if subpath else can_gain_fields(field)


def _iter_values(field: Any, content: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yields the name, the field descriptor and the value of a singular field, or of each list or map element."""
    if _is_map(field):
        value_field = get_element_field(field)
        yield from ((f"{field.name}.{key}", value_field, content[key]) for key in sorted(content))
    elif field.is_repeated:
        yield from ((f"{field.name}[{index}]", field, value) for index, value in enumerate(content))
    else:
        yield field.name, field, content


def _is_map(field: Any) -> bool:
    return bool(field.message_type and field.message_type.GetOptions().map_entry)


def get_element_field(field: Any) -> Any:
    """Returns the field that describes a map's values, or `field` itself if it is not a map."""
    return field.message_type.fields_by_name["value"] if _is_map(field) else field


def can_gain_fields(field: Any) -> bool:
    """Returns False for scalars and for protobuf's well-known types, which never change and can be recursive."""
    return field.message_type is not None and field.message_type.file.package != "google.protobuf"


def serialize_canonical(message: Message) -> bytes:
    """Serializes a message in field number order, with the same result whichever of its fields this build knows.

    For example, a build that does not know field 2 would otherwise turn fields 1, 2, 3 into 1, 3, 2. The content of an
    unknown field is opaque, and is copied. Control events store their values in this form, so for a value that was read
    from such an event, the result is the stored bytes.
    """
    data = message.SerializeToString(deterministic=True)
    return _sort_fields(data, message.DESCRIPTOR) if has_unknown_fields(message) else data


def _sort_fields(data: bytes, descriptor: Any) -> bytes:
    """Orders a serialized message's fields by number, at any depth. Elements of one field keep their order."""
    fields, end = [], 0
    while (start := end) < len(data):
        tag, value_start = _read_varint(data, start)
        number, wire_type = divmod(tag, 8)
        if wire_type == _VARINT:
            _, end = _read_varint(data, value_start)
        elif wire_type == _LENGTH_DELIMITED:
            size_bytes, value_start = _read_varint(data, value_start)
            end = value_start + size_bytes
        elif wire_type in _FIXED_BYTES_BY_WIRE_TYPE:
            end = value_start + _FIXED_BYTES_BY_WIRE_TYPE[wire_type]
        else:
            return data  # No release writes groups, so there is no order to restore.
        value, field = data[value_start:end], descriptor.fields_by_number.get(number)
        if wire_type == _LENGTH_DELIMITED and field and can_gain_fields(field):
            value = _sort_fields(value, field.message_type)
        fields.append((number, data[start:value_start] + value))
    return b"".join(encoded_field for _, encoded_field in sorted(fields, key=itemgetter(0)))


def _read_varint(data: bytes, position: int) -> tuple[int, int]:
    """Returns the varint at `position`, and the position after it."""
    value = shift = 0
    while data[position] & 0x80:
        value |= (data[position] & 0x7F) << shift
        position, shift = position + 1, shift + 7
    return value | data[position] << shift, position + 1
