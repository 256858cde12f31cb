import random
from typing import Any

import pytest
from google.protobuf.struct_pb2 import Struct
from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.configuration_drift import (
    ComparisonRules,
    FieldDifference,
    compare_fields,
    flatten_document,
    format_path,
    leaf_to_value,
    merge_drift_rules,
    value_to_leaf,
)
from souverix.v1 import drift_pb2

LOW = drift_pb2.DRIFT_SEVERITY_LOW
MEDIUM = drift_pb2.DRIFT_SEVERITY_MEDIUM
CRITICAL = drift_pb2.DRIFT_SEVERITY_CRITICAL

text = st.text(st.characters(exclude_categories=["Cs"]), max_size=4)
scalars = st.none() | st.booleans() | st.floats(allow_nan=False) | st.integers(-9, 9) | text
values = st.recursive(
    scalars, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(text, inner, max_size=3), max_leaves=8
)
documents = st.dictionaries(text, values, max_size=4)


def struct(document: dict[str, Any]) -> Struct:
    made = Struct()
    made.update(document)
    return made


def differences(desired: dict[str, Any], actual: dict[str, Any], **rules: Any) -> list[FieldDifference]:
    joined = merge_drift_rules([(_rules(**rules), False)])
    return compare_fields(flatten_document(struct(desired)), flatten_document(struct(actual)), joined)


def _rules(defaults: dict[str, Any] | None = None, **others: Any) -> drift_pb2.DriftRules:
    rules = drift_pb2.DriftRules(**others)
    if defaults is not None:
        rules.defaults.update(defaults)
    return rules


@pytest.mark.parametrize(
    ("desired", "actual"),
    [
        ({"cps": 2000}, {"cps": 2000.0}),
        ({"cps": 2000}, {"cps": "2000"}),
        ({"cps": "2e3"}, {"cps": 2000}),
        ({"zero": 0}, {"zero": -0.0}),
        ({"on": True}, {"on": "true"}),
        ({"on": "false"}, {"on": False}),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        ({"a": None}, {}),
        ({}, {"a": {"b": None}}),
        ({"a": {}}, {}),
        ({"l": [{"x": 1, "y": None}]}, {"l": [{"x": "1"}]}),
        ({"l": [1, "2", True]}, {"l": ["1", 2, "true"]}),
    ],
)
def test_equivalent_encodings_do_not_drift(desired: dict[str, Any], actual: dict[str, Any]) -> None:
    assert differences(desired, actual) == []
    assert differences(actual, desired) == []


@pytest.mark.parametrize(
    ("desired", "actual", "fields"),
    [
        ({"stir": {"mode": "hard"}}, {"stir": {"mode": "soft"}}, ["stir.mode"]),
        ({"a": 1}, {"a": True}, ["a"]),
        ({"a": 0}, {"a": False}, ["a"]),
        ({"a": "1.0"}, {"a": "1"}, ["a"]),
        ({"a": "TRUE"}, {"a": True}, ["a"]),
        ({"a": 1}, {}, ["a"]),
        ({}, {"a": 1}, ["a"]),
        ({"a": []}, {}, ["a"]),
        ({"a": ""}, {}, ["a"]),
        ({"l": [1, 2]}, {"l": [2, 1]}, ["l"]),
        ({"l": [1]}, {"l": [1, 1]}, ["l"]),
        ({"a": 1}, {"a": {"b": 1}}, ["a", "a.b"]),
        ({"a.b": 1}, {"a": {"b": 1}}, ["a.b", '"a.b"']),
        ({"b": 1, "a": 1}, {"b": 2, "a": 2}, ["a", "b"]),
    ],
)
def test_semantic_differences_drift(desired: dict[str, Any], actual: dict[str, Any], fields: list[str]) -> None:
    assert sorted(d.field for d in differences(desired, actual)) == sorted(fields)
    assert sorted(d.field for d in differences(actual, desired)) == sorted(fields)


def test_missing_and_changed_values_are_more_severe_than_extra_ones() -> None:
    found = differences({"missing": 1, "other": 1}, {"other": 2, "extra": 3})
    assert {d.field: (d.desired, d.actual, d.severity) for d in found} == {
        "missing": (1.0, None, MEDIUM),
        "other": (1.0, 2.0, MEDIUM),
        "extra": (None, 3.0, LOW),
    }


def test_explicit_default_equals_an_absent_field() -> None:
    defaults = {"log": {"level": "info"}}
    assert differences({"log": {"level": "info"}}, {}, defaults=defaults) == []
    assert differences({}, {"log": {"level": "info"}}, defaults=defaults) == []
    assert differences({"log": {"level": None}}, {"log": {"level": "info"}}, defaults=defaults) == []
    (found,) = differences({"log": {"level": "debug"}}, {}, defaults=defaults)
    assert (found.desired, found.actual) == ("debug", "info")
    assert differences({}, {}, defaults=defaults) == []


def test_unordered_lists_are_compared_as_multisets() -> None:
    rules = {"unordered_fields": ["dns"]}
    assert differences({"dns": ["a", 1, True]}, {"dns": ["1", "true", "a"]}, **rules) == []
    assert differences({"dns": ["a", "a"]}, {"dns": ["a", "b"]}, **rules) != []
    assert differences({"ntp": ["a", "b"]}, {"ntp": ["b", "a"]}, **rules) != []


def test_longest_matching_path_determines_severity() -> None:
    rules = {"severities": {"stir": LOW, "stir.mode": CRITICAL}}
    found = differences({"stir": {"mode": 1, "url": 1}, "x": 1}, {}, **rules)
    assert {d.field: d.severity for d in found} == {"stir.mode": CRITICAL, "stir.url": LOW, "x": MEDIUM}


def test_nearer_rule_wins_unless_an_upstream_rule_is_enforced() -> None:
    far = _rules({"a": 1, "b": 1}, severities={"a": LOW, "b": LOW}, unordered_fields=["l"])
    near = _rules({"a": 2}, severities={"a": CRITICAL}, unordered_fields=["m"])
    open_rules = merge_drift_rules([(far, False), (near, False)])
    assert open_rules.defaults == {("a",): 2.0, ("b",): 1.0}
    assert open_rules.severities == {"a": CRITICAL, "b": LOW}
    assert open_rules.unordered == {"l", "m"}
    held = merge_drift_rules([(far, True), (near, False)])
    assert held.defaults == {("a",): 1.0, ("b",): 1.0}
    assert held.severities == {"a": LOW, "b": LOW}


def shuffled(value: Any, rng: random.Random) -> Any:
    """Returns the value with reordered keys, and with other representations of absent fields."""
    if isinstance(value, dict):
        items = [(key, shuffled(item, rng)) for key, item in value.items() if item is not None]
        rng.shuffle(items)
        return dict(items)
    if isinstance(value, list):
        return [shuffled(item, rng) for item in value]
    if isinstance(value, int) and not isinstance(value, bool):
        return rng.choice([value, float(value), str(value)])
    if isinstance(value, bool):
        return rng.choice([value, str(value).lower()])
    return value


@given(documents)
def test_equal_documents_never_drift(document: dict[str, Any]) -> None:
    assert differences(document, document) == []


@given(documents, st.integers())
def test_normalization_never_introduces_drift(document: dict[str, Any], seed: int) -> None:
    assert differences(document, shuffled(document, random.Random(seed))) == []


@given(documents, documents, documents)
def test_defaults_never_introduce_drift(
    document: dict[str, Any], other: dict[str, Any], defaults: dict[str, Any]
) -> None:
    assert differences(document, document, defaults=defaults) == []
    bare = {d.field for d in differences(document, other)}
    assert {d.field for d in differences(document, other, defaults=defaults)} <= bare


@given(documents, documents)
def test_differing_fields_are_symmetric(one: dict[str, Any], other: dict[str, Any]) -> None:
    there = [(d.field, d.desired, d.actual) for d in differences(one, other)]
    back = [(d.field, d.actual, d.desired) for d in differences(other, one)]
    assert there == back


@given(documents)
def test_all_declared_fields_are_missing_from_an_empty_document(document: dict[str, Any]) -> None:
    fields = flatten_document(struct(document))
    assert [d.path for d in differences(document, {})] == sorted(fields)


@given(values)
def test_value_round_trips_through_a_leaf(value: Any) -> None:
    document = struct({"v": value})
    leaf = value_to_leaf(document.fields["v"])
    again = leaf_to_value(leaf)
    if again is None:
        assert leaf is None
    else:
        assert compare_fields({("v",): leaf}, {("v",): value_to_leaf(again)}, ComparisonRules()) == []


@given(st.lists(text, min_size=1, max_size=3), st.lists(text, min_size=1, max_size=3))
def test_distinct_paths_have_distinct_strings(one: list[str], other: list[str]) -> None:
    assert (format_path(tuple(one)) == format_path(tuple(other))) == (one == other)
