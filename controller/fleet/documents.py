"""Merges configuration documents by key, as JSON merge patches (RFC 7386). A list is one value."""

from __future__ import annotations

from collections.abc import Iterator

from google.protobuf.struct_pb2 import NULL_VALUE, Struct, Value

#: The keys from a document's root to a value. Empty: the whole document.
Keys = tuple[str, ...]

_NULL = Value(null_value=NULL_VALUE)


def merge(document: Struct, patch: Struct) -> None:
    """Applies a patch to a document."""
    for key, value in patch.fields.items():
        if value.HasField("struct_value"):
            inner = document.fields[key].struct_value
            inner.SetInParent()
            merge(inner, value.struct_value)
        elif not value.HasField("null_value"):
            document.fields[key].CopyFrom(value)
        elif key in document.fields:
            del document.fields[key]


def leaves(document: Struct, above: Keys = ()) -> Iterator[Keys]:
    """Yields the keys of all values that are no objects, nulls included, and of objects without keys."""
    for key, value in document.fields.items():
        if value.struct_value.fields:
            yield from leaves(value.struct_value, (*above, key))
        else:
            yield *above, key


def changes(old: Struct, new: Struct, above: Keys = ()) -> Iterator[Keys]:
    """Yields the topmost keys that `new` adds, or gives another value."""
    for key, value in new.fields.items():
        before = old.fields.get(key)
        if before is not None and all(each.HasField("struct_value") for each in (before, value)):
            yield from changes(before.struct_value, value.struct_value, (*above, key))
        elif before is None or before != value:
            yield *above, key


def value_at(document: Struct, keys: Keys) -> Value:
    """Returns the value under some keys; null if there is none."""
    reached, value = _descend(document, keys)
    return value if value is not None and reached == keys else _NULL


def is_within(keys: Keys, outer: Keys) -> bool:
    """Tells whether some keys are `outer`, or lead to a value inside of it."""
    return keys[: len(outer)] == outer


def _descend(document: Struct, keys: Keys) -> tuple[Keys, Value | None]:
    """Follows keys as far as there are objects. Returns those followed, and their value if there is one."""
    value = None
    for depth, key in enumerate(keys, 1):
        value = document.fields.get(key)
        if value is None or not value.HasField("struct_value"):
            return keys[:depth], value
        document = value.struct_value
    return keys, value
