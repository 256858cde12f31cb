"""Normalizes references to domains and nodes, which may be given as IDs or as full resource names."""

from functools import cache
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor

#: Fields that contain a domain or node ID, by collection prefix. They also accept full resource names.
_ID_FIELDS: Final = {
    "domains/": ("domain", "for_domain", "from_domain", "to_domain", "parent", "durable_at"),
    "nodes/": ("node", "nodes", "from_node", "to_node"),
}
_COLLECTION_BY_FIELD: Final = {field: name for name, fields in _ID_FIELDS.items() for field in fields}


def names_to_ids(message: Any, *, nested: bool = True) -> None:
    """Converts resource names to plain IDs ("domains/a1" to "a1") in a message and its direct submessages.

    This lets clients pass a name from a response in a field that expects an ID.
    """
    for name, collection, is_repeated in _id_fields(message.DESCRIPTOR):
        value = getattr(message, name)
        if is_repeated:
            value[:] = [element.removeprefix(collection) for element in value]
        elif value.startswith(collection):
            setattr(message, name, value.removeprefix(collection))
    for name, is_repeated in _messages_with_ids(message.DESCRIPTOR) if nested else ():
        if is_repeated or message.HasField(name):
            value = getattr(message, name)
            for element in value if is_repeated else (value,):
                names_to_ids(element, nested=False)


@cache
def _id_fields(message_type: Descriptor) -> tuple[tuple[str, str, bool], ...]:
    """Returns (name, collection prefix, is repeated) for every ID field of a message type."""
    return tuple(
        (field.name, _COLLECTION_BY_FIELD[field.name], field.is_repeated)
        for field in message_type.fields
        if field.name in _COLLECTION_BY_FIELD and field.type == FieldDescriptor.TYPE_STRING
    )


@cache
def _messages_with_ids(message_type: Descriptor) -> tuple[tuple[str, bool], ...]:
    """Returns (name, is repeated) for every submessage field that contains ID fields."""
    return tuple(
        (field.name, field.is_repeated)
        for field in message_type.fields
        if field.message_type is not None
        and not field.message_type.GetOptions().map_entry
        and _id_fields(field.message_type)
    )
