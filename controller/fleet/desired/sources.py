"""Finds which declaration decides each key of a merged configuration."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from google.protobuf.struct_pb2 import Struct

from controller.fleet.desired.effective import Contribution
from controller.fleet.documents import Keys, is_within


def contributions_by_key(contributions: Sequence[Contribution]) -> dict[Keys, Contribution]:
    """Returns the contribution that sets or removes each value of a document. Other fields have no keys."""
    tree: dict[str, Any] = {}
    for contribution in contributions:
        if not contribution.merges:
            tree.clear()
        if isinstance(contribution.value, Struct):
            _note(tree, contribution.value, contribution)
    return dict(_flat(tree, ()))


def deciding(contributions: Sequence[Contribution], keys: Keys = ()) -> dict[Keys, Contribution]:
    """Returns the contributions that decide a field's values under `keys`, by the key path that each one decides.

    If the field has no value there, the result is the last contribution that replaces the whole field, if any.
    """
    found = {
        path: contribution
        for path, contribution in contributions_by_key(contributions).items()
        if is_within(path, keys) or is_within(keys, path)
    }
    whole = [contribution for contribution in contributions if not (contribution.merges and keys)]
    return found or ({keys: whole[-1]} if whole else {})


def _note(tree: dict[str, Any], document: Struct, contribution: Contribution) -> None:
    for key, value in document.fields.items():
        has_keys = isinstance(tree.get(key), dict)
        if value.struct_value.fields:
            if not has_keys:
                tree[key] = {}
            _note(tree[key], value.struct_value, contribution)
        elif not (has_keys and value.HasField("struct_value")):
            tree[key] = contribution


def _flat(tree: dict[str, Any], above: Keys) -> Iterator[tuple[Keys, Any]]:
    for key, inner in tree.items():
        if isinstance(inner, dict):
            yield from _flat(inner, (*above, key))
        else:
            yield (*above, key), inner
