"""Finds the parts of an event that not every release understands.

A *feature* is an event type, field or enum value that was added after the first release. The schema declares the
feature level of each. A feature that this build's schema lacks is *unknown*: a later release has added it.

etcd annotates its schema in the same way, to compute the oldest version that can read its write-ahead log.
"""

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor import Descriptor, EnumValueDescriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from federation.events.codec import UNKNOWN_ASPECTS, Write
from federation.events.identifiers import Aspect
from souverix.internal.v1 import event_pb2
from souverix.unknown_fields import can_gain_fields, get_element_field, has_unknown_fields
from souverix.v1 import options_pb2

#: The level of the first release, and of everything that declares no level.
FIRST_LEVEL: Final = 1

#: The aspects that stand in for the event types of later releases.
PLACEHOLDER_ASPECTS: Final = frozenset(UNKNOWN_ASPECTS.values())


class Feature(NamedTuple):
    """One use of a feature."""

    #: For example, "Role.ROLE_APPROVER" or "field 19 of PolicySpec".
    name: str
    #: None if the feature is unknown.
    level: int | None
    #: Distinguishes the values of a field or an event. It can contain secrets, and must not be displayed.
    value: str = ""


class _FieldLevels(NamedTuple):
    level: int
    #: The level of each value of an enum field. Empty for other fields.
    values: Mapping[int, int]


def get_declared_level(element: FieldDescriptor | EnumValueDescriptor) -> int:
    """Returns the feature level that the schema declares for a field or an enum value."""
    options: Any = element.GetOptions().Extensions
    option = options_pb2.feature_level if isinstance(element, FieldDescriptor) else options_pb2.value_feature_level
    return options[option] or FIRST_LEVEL


@cache
def get_aspect_level(aspect: Aspect) -> int:
    """Returns the feature level of a declared event type."""
    fields: Any = event_pb2.Event.DESCRIPTOR.fields_by_name
    return get_declared_level(fields[aspect])


def list_event_features(write: Write) -> list[Feature]:
    """Returns the features that an event's type and body use."""
    if write.aspect in PLACEHOLDER_ASPECTS:
        return [Feature("an unknown event type", None)]
    body = write.unchecked_body()
    features = list_features(body)
    if (level := get_aspect_level(write.aspect)) > FIRST_LEVEL:
        features.append(Feature(f"the event type {write.aspect}", level, f"{write.subject} {body}"))
    return features


def list_features(message: Message) -> list[Feature]:
    """Returns the features that a message uses at any depth."""
    features = list(_iter_known_field_features(message))
    if has_unknown_fields(message):
        features += _iter_unknown_fields(message)
    return features


def is_understood(message: Message) -> bool:
    """Returns whether this build knows all fields and enum values of a message."""
    return all(feature.level for feature in list_features(message))


def _iter_known_field_features(message: Any) -> Iterator[Feature]:
    levels_by_field = _find_relevant_fields(message.DESCRIPTOR)
    for field, value in message.ListFields() if levels_by_field else ():
        if (levels := levels_by_field.get(field)) is None:
            continue
        if levels.level > FIRST_LEVEL:
            yield Feature(f"{message.DESCRIPTOR.name}.{field.name}", levels.level, str(value))
        for element in _get_elements(field, value):
            if isinstance(element, Message):
                yield from _iter_known_field_features(element)
            elif levels.values and (level := levels.values.get(element)) != FIRST_LEVEL:
                enum = get_element_field(field).enum_type
                if level is None:
                    yield Feature(f"value {element} of {enum.name}", None)
                else:
                    yield Feature(f"{enum.name}.{enum.values_by_number[element].name}", level)


def _iter_unknown_fields(message: Any) -> Iterator[Feature]:
    unknown = UnknownFieldSet(message)
    for entry in (unknown[index] for index in range(len(unknown))):
        yield Feature(f"field {entry.field_number} of {message.DESCRIPTOR.name}", None, str(entry.data))
    for field, value in message.ListFields():
        if can_gain_fields(get_element_field(field)):
            for element in _get_elements(field, value):
                yield from _iter_unknown_fields(element)


@cache
def _find_relevant_fields(message_type: Descriptor) -> dict[FieldDescriptor, _FieldLevels]:
    """Returns the fields that declare a level, are enums, or contain such fields. No other field needs a visit."""
    fields = {}
    for field in message_type.fields:
        element, level = get_element_field(field), get_declared_level(field)
        values = element.enum_type.values if element.enum_type else ()
        is_container = can_gain_fields(element) and _find_relevant_fields(element.message_type)
        if level > FIRST_LEVEL or values or is_container:
            fields[field] = _FieldLevels(level, {value.number: get_declared_level(value) for value in values})
    return fields


def _get_elements(field: FieldDescriptor, value: Any) -> Any:
    if not field.is_repeated:
        return (value,)
    return value.values() if isinstance(value, Mapping) else value
