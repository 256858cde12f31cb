"""Documents merge as JSON merge patches do."""

from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.struct_pb2 import Struct
from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.desired.effective import Contribution
from controller.fleet.desired.sources import contributions_by_key
from controller.fleet.documents import changed_paths, get_value, is_within, leaf_paths, merge
from souverix.protojson import parse_message
from souverix.v1 import node_pb2

Document = dict[str, Any]


def documents(*values: Any) -> st.SearchStrategy[Document]:
    keys = st.sampled_from("abc")
    inner = st.recursive(st.sampled_from(values), lambda v: st.dictionaries(keys, v), max_leaves=6)
    return st.dictionaries(keys, inner)


PATCHES, WITHOUT_NULLS = documents(None, 1, "x", [None]), documents(1, "x", [None])


def struct(document: Document) -> Struct:
    return parse_message(document, Struct())


def merge_patch(document: Document, patch: Document) -> Document:
    result = struct(document)
    merge(result, struct(patch))
    return MessageToDict(result)


def model(value: Any, patch: Any) -> Any:
    if not isinstance(patch, dict):
        return patch
    old = value if isinstance(value, dict) else {}
    kept = {key: item for key, item in old.items() if key not in patch}
    return kept | {key: model(old.get(key), e) for key, e in patch.items() if e is not None}


@pytest.mark.parametrize(
    ("document", "patch", "result"),
    [  # The test cases of RFC 7386 in which both are objects.
        ({"a": "b"}, {"a": "c"}, {"a": "c"}),
        ({"a": "b"}, {"b": "c"}, {"a": "b", "b": "c"}),
        ({"a": "b"}, {"a": None}, {}),
        ({"a": "b", "b": "c"}, {"a": None}, {"b": "c"}),
        ({"a": ["b"]}, {"a": "c"}, {"a": "c"}),
        ({"a": "c"}, {"a": ["b"]}, {"a": ["b"]}),
        ({"a": {"b": "c"}}, {"a": {"b": "d", "c": None}}, {"a": {"b": "d"}}),
        ({"a": [{"b": "c"}]}, {"a": [1]}, {"a": [1]}),
        ({"e": None}, {"a": 1}, {"e": None, "a": 1}),
        ({}, {"a": {"bb": {"ccc": None}}}, {"a": {"bb": {}}}),
    ],
)
def test_rfc_examples(document: Document, patch: Document, result: Document) -> None:
    assert merge_patch(document, patch) == result


@given(PATCHES, PATCHES)
def test_patch_matches_a_model_and_is_idempotent(document: Document, patch: Document) -> None:
    assert merge_patch(document, patch) == model(document, patch) == merge_patch(model(document, patch), patch)


@given(WITHOUT_NULLS, PATCHES)
def test_changes_list_exactly_the_differing_values(document: Document, patch: Document) -> None:
    old, new = struct(document), struct(merge_patch(document, patch))
    changed = [*changed_paths(old, new), *changed_paths(new, old)]
    assert all(get_value(old, keys) != get_value(new, keys) for keys in changed)
    for keys in (*leaf_paths(old), *leaf_paths(new)):
        is_named = any(is_within(keys, changed_keys) or is_within(changed_keys, keys) for changed_keys in changed)
        assert is_named == (get_value(old, keys) != get_value(new, keys))


@given(st.lists(st.tuples(WITHOUT_NULLS, st.booleans()), min_size=1, max_size=4))
def test_each_value_comes_from_its_deciding_step(declared: list[tuple[Document, bool]]) -> None:
    steps = [Contribution("", node_pb2.DesiredState(), struct(document), merges) for document, merges in declared]
    result: Document = {}
    for document, merges in declared:
        result = model(result, document) if merges else document
    by_key = contributions_by_key(steps)
    assert set(by_key) == set(leaf_paths(struct(result)))
    for keys, step in by_key.items():
        assert get_value(step.value, keys) == get_value(struct(result), keys)
