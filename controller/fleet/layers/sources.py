"""Tells which declaration decides each key of a merged configuration."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Protocol, TypeVar

from google.protobuf.struct_pb2 import Struct

from controller.fleet.layers.documents import Keys, is_within


class _Step(Protocol):
    @property
    def value(self) -> Any: ...
    @property
    def merges(self) -> bool: ...


#: What one declaration does to one field.
S = TypeVar("S", bound=_Step)


def steps_by_key(steps: Sequence[S]) -> dict[Keys, S]:
    """Returns the step that decides each value of a document, or has removed it. Other fields have no keys."""
    tree: dict[str, Any] = {}
    for step in steps:
        if not step.merges:
            tree.clear()
        if isinstance(step.value, Struct):
            _note(tree, step.value, step)
    return dict(_flat(tree, ()))


def deciding(steps: Sequence[S], keys: Keys = ()) -> dict[Keys, S]:
    """Returns the steps that decide what a field has under some keys, by the keys that each decides.

    If it has nothing there, that is the last step that replaces. The result is empty if there is none.
    """
    found = {
        path: step
        for path, step in steps_by_key(steps).items()
        if is_within(path, keys) or is_within(keys, path)
    }
    whole = [step for step in steps if not (step.merges and keys)]
    return found or ({keys: whole[-1]} if whole else {})


def _note(tree: dict[str, Any], document: Struct, step: _Step) -> None:
    for key, value in document.fields.items():
        has_keys = isinstance(tree.get(key), dict)
        if value.struct_value.fields:
            if not has_keys:
                tree[key] = {}
            _note(tree[key], value.struct_value, step)
        elif not (has_keys and value.HasField("struct_value")):
            tree[key] = step


def _flat(tree: dict[str, Any], above: Keys) -> Iterator[tuple[Keys, Any]]:
    for key, inner in tree.items():
        if isinstance(inner, dict):
            yield from _flat(inner, (*above, key))
        else:
            yield (*above, key), inner
