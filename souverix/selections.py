"""Finds blank selections in requests and files.

A selection, such as a node filter, narrows what a write affects. An unset variable in a script or template makes it
blank, which must be an error instead of meaning "everything". The schema marks these fields with `(selection) = true`.
"""

from collections.abc import Iterator
from functools import cache
from typing import Any

from google.api.field_behavior_pb2 import OUTPUT_ONLY, field_behavior
from google.protobuf.descriptor import Descriptor, FieldDescriptor

from souverix.v1.options_pb2 import selection


def is_selection(field: Any) -> bool:
    """Returns whether a field descriptor is marked as a selection."""
    return bool(field.GetOptions().Extensions[selection])


def iter_blank_fields(message: Any, prefix: str = "") -> Iterator[str]:
    """Yields the path of each selection in a message that is present but blank, such as "spec.tags[1]"."""
    for field in _find_fields(message.DESCRIPTOR):
        if field.is_repeated or message.HasField(field.name):
            for path, value in _iter_elements(field, getattr(message, field.name), prefix + field.name):
                if field.message_type is not None:
                    yield from iter_blank_fields(value, f"{path}.")
                elif not value.strip():
                    yield path


def iter_blank_keys(document: Any, message_type: Descriptor, prefix: str = "") -> Iterator[str]:
    """Like `iter_blank_fields`, for a message's valid JSON form. This includes nulls, which parsing would drop."""
    for field in _find_fields(message_type) if document else ():
        for key in document.keys() & {field.name, field.json_name}:
            if document[key] is None:
                yield from [prefix + key] if field.message_type is None else ()
                continue
            for path, value in _iter_elements(field, document[key], prefix + key):
                if field.message_type is not None:
                    yield from iter_blank_keys(value, field.message_type, f"{path}.")
                elif not value.strip():
                    yield path


def _iter_elements(field: FieldDescriptor, value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if field.is_repeated:
        yield from ((f"{path}[{index}]", element) for index, element in enumerate(value))
    else:
        yield path, value


@cache
def _find_fields(message_type: Descriptor) -> tuple[FieldDescriptor, ...]:
    """Returns the input fields that are selections, or contain some. Maps and well-known types contain none."""

    def is_relevant(field: Any) -> bool:
        nested_type = field.message_type
        if OUTPUT_ONLY in field.GetOptions().Extensions[field_behavior]:
            return False
        if nested_type is None:
            return is_selection(field)
        is_own_type = nested_type.file.package != "google.protobuf" and not nested_type.GetOptions().map_entry
        return is_own_type and nested_type is not message_type and bool(_find_fields(nested_type))

    return tuple(filter(is_relevant, message_type.fields))
