"""Tests that a three-way merge preserves every change or reports the overlap."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from souverix.three_way_merge import Document, Path, merge_documents

KEYS = st.sampled_from("abc")
VALUES = st.recursive(
    st.sampled_from([None, True, 1, "x", [1], [True]]), lambda inner: st.dictionaries(KEYS, inner), max_leaves=4
)
DOCUMENTS = st.dictionaries(KEYS, VALUES)


def leaves(value: Any, path: Path = ()) -> dict[Path, str]:
    if not isinstance(value, dict):
        return {path: json.dumps(value)}
    return {p: leaf for key in value for p, leaf in leaves(value[key], (*path, key)).items()}


@given(DOCUMENTS, DOCUMENTS, DOCUMENTS)
def test_merge_applies_exactly_the_nonoverlapping_changes(base: Document, ours: Document, theirs: Document) -> None:
    old, our, their = map(leaves, (base, ours, theirs))
    document, overlaps = merge_documents(base, ours, theirs)
    merged = leaves(document)

    assert merge_documents(base, theirs, ours).overlaps == overlaps
    for path in {*old, *our, *their, *merged}:
        if not any(path[: len(overlap)] == overlap for overlap in overlaps):
            changes = {our.get(path), their.get(path)} - {old.get(path)}
            assert {merged.get(path)} == (changes or {old.get(path)})


@given(DOCUMENTS, DOCUMENTS, st.sets(KEYS))
def test_an_edit_split_between_two_sides_is_reassembled(base: Document, edited: Document, our_keys: set[str]) -> None:
    def side(keys: set[str]) -> Document:
        kept = {key: base[key] for key in base.keys() - keys}
        return {"config": kept | {key: edited[key] for key in edited.keys() & keys}}

    merge = merge_documents({"config": base}, side(our_keys), side(set("abc") - our_keys))
    assert merge == ({"config": edited}, [])


@pytest.mark.parametrize(
    ("base", "ours", "theirs"),
    [
        ({"a": 0}, {"a": 1}, {"a": True}),
        ({"a": 0}, {}, {"a": None}),
        ({"a": [1]}, {"a": [1, 2]}, {"a": [0, 1]}),
        ({"a": {"b": 1}}, {}, {"a": {"b": 1, "c": 2}}),
    ],
)
def test_overlaps_are_reported(base: Document, ours: Document, theirs: Document) -> None:
    merge = merge_documents({"config": base}, {"config": ours}, {"config": theirs})
    assert merge.overlaps == [("config", "a")]
