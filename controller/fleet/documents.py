"""Merges configuration documents as JSON merge patches (RFC 7386). Lists are replaced, not merged."""

from collections.abc import Iterator

from google.protobuf.struct_pb2 import NULL_VALUE, Struct, Value

#: The path from a document's root to a value. The empty path is the whole document.
Keys = tuple[str, ...]

_NULL = Value(null_value=NULL_VALUE)


def merge(document: Struct, patch: Struct) -> None:
    """Applies a merge patch to `document` in place."""
    for key, value in patch.fields.items():
        if value.HasField("struct_value"):
            nested_document = document.fields[key].struct_value
            nested_document.SetInParent()
            merge(nested_document, value.struct_value)
        elif not value.HasField("null_value"):
            document.fields[key].CopyFrom(value)
        elif key in document.fields:
            del document.fields[key]


def leaf_paths(document: Struct, prefix: Keys = ()) -> Iterator[Keys]:
    """Yields the path of every leaf value, including nulls and empty objects."""
    for key, value in document.fields.items():
        if value.struct_value.fields:
            yield from leaf_paths(value.struct_value, (*prefix, key))
        else:
            yield *prefix, key


def changed_paths(old: Struct, new: Struct, prefix: Keys = ()) -> Iterator[Keys]:
    """Yields the shortest paths at which `new` adds or changes a value."""
    for key, value in new.fields.items():
        old_value = old.fields.get(key)
        if old_value is not None and all(side.HasField("struct_value") for side in (old_value, value)):
            yield from changed_paths(old_value.struct_value, value.struct_value, (*prefix, key))
        elif old_value is None or old_value != value:
            yield *prefix, key


def get_value(document: Struct, keys: Keys) -> Value:
    """Returns the value at a path, or a null value if the path does not exist."""
    reached, value = _descend(document, keys)
    return value if value is not None and reached == keys else _NULL


def is_within(keys: Keys, prefix: Keys) -> bool:
    """Returns whether the path `keys` equals `prefix` or is nested inside it."""
    return keys[: len(prefix)] == prefix


def _descend(document: Struct, keys: Keys) -> tuple[Keys, Value | None]:
    """Follows `keys` until it reaches a missing or non-object value. Returns the path followed and the value there, if
    any.
    """
    value = None
    for depth, key in enumerate(keys, 1):
        value = document.fields.get(key)
        if value is None or not value.HasField("struct_value"):
            return keys[:depth], value
        document = value.struct_value
    return keys, value
