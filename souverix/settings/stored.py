"""Reads JSON records that a program has stored for itself, possibly in a newer release that was then rolled back.

An unknown setting is a user's typo, but an unknown field in a stored record is expected. A release may add only fields
that its predecessor can safely ignore, unless it also increments the format version of the directory.
"""

from dataclasses import is_dataclass
from typing import Any

from souverix.settings.declaration import from_table, get_field_types, split_annotation


def select_known_fields(kind: type, table: Any) -> dict[str, Any]:
    """Returns the fields of a JSON object that a dataclass or named tuple declares, at any depth.

    Raises `ValueError` if `table` is not an object.
    """
    if not isinstance(table, dict):
        raise ValueError("the record is not a JSON object")
    return {name: _prune(hint, table[name]) for name, hint in get_field_types(kind).items() if name in table}


def from_stored_table[T](kind: type[T], table: Any, prefix: str = "") -> T:
    """Like `from_table`, but ignores unknown fields. Raises `ValueError`."""
    return from_table(kind, select_known_fields(kind, table), prefix)


def _prune(type_hint: Any, value: Any) -> Any:
    kind, item_types, _ = split_annotation(type_hint)
    if isinstance(kind, type) and is_dataclass(kind) and isinstance(value, dict):
        return select_known_fields(kind, value)
    if kind is tuple and isinstance(value, list):
        return [_prune(item_types[0], item) for item in value]
    if kind is dict and isinstance(value, dict):
        return {key: _prune(item_types[1], item) for key, item in value.items()}
    return value
