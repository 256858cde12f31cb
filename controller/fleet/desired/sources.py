"""Traces each key of a merged configuration back to the declaration that sets it."""

from collections.abc import Iterator, Sequence
from typing import Any

from google.protobuf.struct_pb2 import Struct

from controller.fleet.desired.effective import Contribution
from controller.fleet.documents import Keys, is_within


def contributions_by_key(contributions: Sequence[Contribution]) -> dict[Keys, Contribution]:
    """Maps each key path in a merged document to the contribution that sets or removes it. Empty for non-document
    fields.
    """
    tree: dict[str, Any] = {}
    for contribution in contributions:
        if not contribution.is_patch:
            tree.clear()
        if isinstance(contribution.value, Struct):
            _record_contribution(tree, contribution.value, contribution)
    return dict(_flatten(tree, ()))


def find_winning_contributions(contributions: Sequence[Contribution], keys: Keys = ()) -> dict[Keys, Contribution]:
    """Returns the winning contribution for each key path under `keys`.

    If the field has no value under `keys`, returns the last contribution that replaces the whole field, if any.
    """
    matches = {
        path: contribution
        for path, contribution in contributions_by_key(contributions).items()
        if is_within(path, keys) or is_within(keys, path)
    }
    replacements = [contribution for contribution in contributions if not (contribution.is_patch and keys)]
    return matches or ({keys: replacements[-1]} if replacements else {})


def _record_contribution(tree: dict[str, Any], document: Struct, contribution: Contribution) -> None:
    for key, value in document.fields.items():
        has_keys = isinstance(tree.get(key), dict)
        if value.struct_value.fields:
            if not has_keys:
                tree[key] = {}
            _record_contribution(tree[key], value.struct_value, contribution)
        elif not (has_keys and value.HasField("struct_value")):
            tree[key] = contribution


def _flatten(tree: dict[str, Any], prefix: Keys) -> Iterator[tuple[Keys, Any]]:
    for key, child in tree.items():
        if isinstance(child, dict):
            yield from _flatten(child, (*prefix, key))
        else:
            yield (*prefix, key), child
