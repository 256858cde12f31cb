"""Finds the configuration values that no template reads.

A program can get such a value only from `config.json`, so a change must reload or restart it although no rendered file
changes. For example, with the template `{{ values.db.host }}`, a rotated `db.password` is unread. With
`{{ values.prefix[labels.site] }}`, all of `prefix` is read, so another site's prefix restarts nothing.
"""

import hashlib
import json
from collections.abc import Collection, Iterator
from typing import Any, Final

from jinja2 import nodes

#: The keys that lead from `values` to one of its fields.
ValuePath = tuple[str, ...]

MAP_METHODS: Final = ("get", "items", "keys", "values")
"""The methods that a template can call on a map."""


def find_value_paths(node: nodes.Node) -> Iterator[ValuePath]:
    """Yields the paths that a template can read. Each path includes the fields below it."""
    if (path := _get_constant_path(node)) is None:
        children = node.iter_child_nodes()
    else:
        yield path
        # The default in `values.get("port", values.fallback)` reads a value too.
        children = node.iter_child_nodes(exclude=("node",))
    for child in children:
        yield from find_value_paths(child)


def _get_constant_path(node: nodes.Node) -> ValuePath | None:
    """Returns the path that an expression such as `values.db["host"]` selects, or None for other expressions."""
    match node:
        case nodes.Name(name="values"):
            return ()
        case nodes.Getattr(node=parent, attr=key) if key not in MAP_METHODS:
            pass
        case nodes.Getitem(node=parent, arg=nodes.Const(value=str(key))):
            pass
        case nodes.Call(node=nodes.Getattr(node=parent, attr="get"), args=[nodes.Const(value=str(key)), *_]):
            pass
        case _:
            return None
    path = _get_constant_path(parent)
    return None if path is None else (*path, key)


def hash_unread_values(values: dict[str, Any], read_paths: Collection[ValuePath]) -> str:
    """Returns a digest of the values outside `read_paths`, or "" if there are none. It covers plaintext secrets."""
    unread = sorted(_iter_unread(values, (), read_paths))
    return hashlib.sha256(json.dumps(unread, sort_keys=True).encode()).hexdigest() if unread else ""


def _iter_unread(value: Any, path: ValuePath, read_paths: Collection[ValuePath]) -> Iterator[tuple[ValuePath, Any]]:
    """Yields the unread leaves of `value`. `read_paths` are relative to `value`, and `path` leads to it."""
    if () in read_paths:
        return
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _iter_unread(item, (*path, key), [read[1:] for read in read_paths if read[0] == key])
    elif not read_paths:
        yield path, value
