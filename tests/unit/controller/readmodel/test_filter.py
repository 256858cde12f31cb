"""Tests that filters on columns match a naive interpreter on full twins."""

import functools
import re
from datetime import datetime
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.twin.component_views import find_primary_component
from controller.readmodel.changes import Changes
from controller.readmodel.column_types import FieldType
from controller.readmodel.fields import BY_NAME, FIELDS
from controller.readmodel.filter import compile_filter
from controller.readmodel.filter_syntax import Comparison, Conjunction, Disjunction, Expression, Negation, parse_filter
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.snapshot import ALL_ROWS, Snapshot
from federation.errors import InvalidWrite
from souverix.cli.selectors import parse_selector
from souverix.formatting import enum_name
from souverix.v1 import node_pb2
from souverix.version_order import read_version
from tests.support.examples import examples
from tests.unit.controller.readmodel.fleets import RandomFleet, twins

CUT_OFF = "edge-a2"


@functools.cache
def fleet() -> tuple[Snapshot, dict[str, node_pb2.Node]]:
    """A fleet as columns and as twins, with one unreachable domain."""
    fleet = RandomFleet(seed=7, nodes=40)
    for _ in range(500):
        fleet.step()
    fleet.add_hardware()
    now_ms = fleet.controller.now_ms + 1000
    live = LiveColumns(fleet.state, Changes(), lambda: now_ms)
    live.start()
    while live.refresh_slice(1000):
        pass
    unknown = {CUT_OFF: now_ms - 5000}
    return Snapshot(live.columns, now_ms, unknown), twins(fleet.state, now_ms, unknown)


def by_columns(text: str) -> set[str]:
    at, _ = fleet()
    found = compile_filter(text)(at, ALL_ROWS) & at.columns.column("present")
    return {at.columns.ids.get_id(int(row)) for row in np.flatnonzero(found)}


def by_rows(text: str) -> set[str]:
    """Evaluates row by row, as a watch does."""
    at, _ = fleet()
    wanted = compile_filter(text)
    return {at.columns.ids.get_id(row) for row in at.columns.rows() if wanted(at, np.array([row]))[0]}


def by_interpreter(text: str) -> set[str]:
    at, nodes = fleet()
    return {node_id for node_id, node in nodes.items() if holds(parse_filter(text), node, at.now_ms)}


# The interpreter.


def holds(expression: Expression, node: node_pb2.Node, now_ms: int) -> bool:
    match expression:
        case Comparison():
            return compares(expression, node)
        case Negation(of):
            return not holds(of, node, now_ms)
        case Conjunction(parts):
            return all(holds(part, node, now_ms) for part in parts)
        case Disjunction(parts):
            return any(holds(part, node, now_ms) for part in parts)


def value_of(path: str, node: node_pb2.Node) -> Any:
    """The value at a path of the twin; None for a message that is not set."""
    if path == "conflicted":
        return bool(node.conflicted_aspects)
    if path == "pending_updates":
        backlog = node.connectivity.sync_debt.backlog
        return backlog.version_updates + backlog.config_updates + backlog.policy_updates
    reported, declared = node.actual_state.components, node.desired_state.components
    viewed = find_primary_component(node.spec.component_type, node.actual_state, declared)
    if path == "actual_state.components.name":
        return [component.name for component in reported]
    if path == "actual_state.components.config_hash":
        return next((component.config_hash for component in reported if component.name == viewed), "")
    if path == "desired_state.components.target_version":
        return declared[viewed].target_version if viewed in declared else ""
    if path == "unknown":
        return node.connectivity.HasField("unreachable_since_time")
    runtime = node.actual_state.runtime
    if path == "actual_state.runtime.battery_pct" and not runtime.HasField("battery_pct"):
        return 100
    value: Any = node
    for name in path.split("."):
        field = value.DESCRIPTOR.fields_by_name[name]
        is_message = field.message_type is not None and not field.is_repeated
        # The fields of an unset message have their default values, but an unset time or duration has no value.
        is_time = is_message and field.message_type.full_name.startswith("google.protobuf.")
        if is_time and not value.HasField(name):
            return None
        value = getattr(value, name)
    if field.enum_type is not None and node.HasField("last_known_time"):
        numbers = {enum_name(field.enum_type, number): number for number in field.enum_type.values_by_number}
        if enum_name(field.enum_type, value) in ("OK", "IN_SPEC", "COMPLIANT"):
            return numbers["UNKNOWN"]
    return value


def compares(given_: Comparison, node: node_pb2.Node) -> bool:
    name = ".".join(given_.path)
    if name.startswith("labels."):
        return compares_label(given_, name.removeprefix("labels."), node)
    field = BY_NAME[name]
    held, sign, text = value_of(field.path, node), given_.operator, given_.value
    if sign == "":
        return bool(held)
    if sign == "!=":
        return not compares(Comparison(given_.path, "=", text, given_.quoted, 0, 0), node)
    if field.column == "trust" and (text == "*" or not node.trust.HasField("trust_score")):
        return node.trust.HasField("trust_score")
    has_score = node.drift.compliance.HasField("score")
    if field.column == "compliance_score" and (text == "*" or not has_score):
        return has_score
    if sign == ":" and text == "*" and "battery" in name:
        return node.actual_state.runtime.HasField("battery_pct")
    if sign == ":" and text == "*":
        return held is not None and (bool(held) or field.type in (FieldType.TIME, FieldType.DURATION))
    match field.type:
        case FieldType.TAGS | FieldType.LABELS:
            return any(like(text, tag) for tag in held)
        case FieldType.ENUM:
            names = [v.name for v in field.descriptor.enum_type.values if v.name.endswith("_" + text) or v.name == text]
            return ordered(sign, held, field.descriptor.enum_type.values_by_name[names[0]].number)
        case FieldType.NUMBER:
            return ordered(sign, held, float(text))
        case FieldType.FLAG:
            return held is (text == "true")
        case FieldType.VERSION:
            return compares_version(sign, held, text)
        case FieldType.TIME:
            return held is not None and ordered(
                sign, held.ToMilliseconds(), datetime.fromisoformat(text).timestamp() * 1000
            )
        case FieldType.DURATION:
            return held is not None and ordered(
                sign, held.ToMilliseconds(), round(float(text.removesuffix("s")) * 1000)
            )
        case _:
            return like(text, held) if sign in "=:" else ordered(sign, held, text)


def compares_label(given_: Comparison, key: str, node: node_pb2.Node) -> bool:
    labels = dict(node.spec.labels)
    if given_.operator == "!=":
        return not (key in labels and like(given_.value, labels[key]))
    if key not in labels:
        return False
    if given_.operator in "=:":
        return given_.value == "*" or like(given_.value, labels[key])
    return ordered(given_.operator, labels[key], given_.value)


def compares_version(sign: str, held: str, text: str) -> bool:
    if "*" in text and sign in "=:":
        return like(text, held) or like(text, held.removeprefix("souverix-rempart-"))
    one, other = read_version(held), read_version(text)
    if one is None or other is None:
        return sign in "=:" and held == text
    if one.component and other.component and one.component != other.component:
        return False
    return ordered(sign, one.precedence, other.precedence)


def like(pattern: str, text: str) -> bool:
    return re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), text) is not None


def ordered(sign: str, one: Any, other: Any) -> bool:
    return bool(
        {
            "=": one == other,
            ":": one == other,
            "<": one < other,
            "<=": one <= other,
            ">": one > other,
            ">=": one >= other,
        }[sign]
    )


# Random filters.

#: Fields whose value the twin does not show as such.
NOT_SHOWN = (
    "supply_chain.components.name",
    "drift_kinds",
    "search",
    "urgency",
    "governing_policy",
    "policy_names",
    "connectivity.sync_debt.backlog.pending_rollouts",
    "waits.reason",
)
SIGNS = ("=", "!=", "<", "<=", ">", ">=", ":")
EQUALITIES = ("=", "!=", ":")


def comparisons() -> st.SearchStrategy[str]:
    found = []
    for field in FIELDS:
        if field.path not in NOT_SHOWN:
            names = st.sampled_from([field.path, *field.names])
            found.append(st.builds(lambda n, rest: f"{n}{rest}", names, _rest(field.type, field)))
    labels = st.sampled_from(
        ["labels:site", "labels:*", "labels:none", "labels.site:*", "labels.site=s1", "labels.site!=s1",
         "labels.site>s1", "labels.none!=x", "labels.site=s*"]
    )  # fmt: skip
    return st.one_of(*found, labels)


def _rest(kind: FieldType, field: Any) -> st.SearchStrategy[str]:
    """A comparator and a value that fit a kind."""

    def of(signs: tuple[str, ...], values: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
        return st.builds(lambda sign, value: f" {sign} {value}", st.sampled_from(signs), values)

    _, nodes = fleet()
    match kind:
        case FieldType.LABELS:
            return st.just(":site")
        case FieldType.HASHED:
            serials = st.sampled_from(["S-1", "S-2", "none", '""'])
            return st.one_of(of(EQUALITIES, serials), st.just(":*"))
        case FieldType.TAGS:
            return of((":",), st.sampled_from(["lab", "gateway", "none", "*", "*a*", '"west"']))
        case FieldType.FLAG:
            return st.one_of(st.just(""), of(EQUALITIES, st.sampled_from(["true", "false"])))
        case FieldType.ENUM:
            names = [value.name for value in field.descriptor.enum_type.values]
            prefix = names[0].removesuffix("UNSPECIFIED")
            values = st.sampled_from(names + [name.removeprefix(prefix) for name in names])
            return st.one_of(of(SIGNS, values), st.just(":*"))
        case FieldType.NUMBER:
            return st.one_of(of(SIGNS, st.sampled_from(["0", "0.25", "1", "2.5", "5", "-1"])), st.just(":*"))
        case FieldType.TIME:
            held = [value_of(field.path, node) for node in nodes.values()]
            times = [moment.ToJsonString() for moment in held if moment is not None] or ["2026-01-01T00:00:00Z"]
            return st.one_of(of(SIGNS, st.sampled_from(times)), st.just(":*"))
        case FieldType.DURATION:
            held = [value_of(field.path, node) for node in nodes.values()]
            ages = [f"{entry.ToMilliseconds() / 1000}s" for entry in held if entry is not None]
            return st.one_of(of(SIGNS, st.sampled_from([*ages, "0s"])), st.just(":*"))
        case FieldType.VERSION:
            versions = ["1.4.6", "1.4.7", "1.5", "v1.5.0-rc.1", "souverix-rempart-1.4.7", "other-1.4.7", "v2"]
            patterns = of(EQUALITIES, st.sampled_from(["1.4.*", "*7", "main", '""']))
            return st.one_of(of(SIGNS, st.sampled_from(versions)), patterns, st.just(":*"))
        case FieldType.ID:
            ids = st.sampled_from(["n001", "n01*", "*7", "*0*1*", "n*3", "a", "zzzzzzzzzzzzzzzzzzzzzzzzzzz"])
            return st.one_of(of(EQUALITIES, ids), of(SIGNS, st.sampled_from(["n010", "n0105", "a", "z"])))
        case _:
            texts = st.sampled_from(["north", '"south east"', "*th*", "edge-a1", CUT_OFF, "base", "LIVE_OK", '""'])
            return st.one_of(of(SIGNS, texts), st.just(":*"))


@functools.cache
def filters() -> st.SearchStrategy[str]:
    return st.recursive(
        comparisons(),
        lambda inner: st.one_of(
            st.builds("{} AND {}".format, inner, inner),
            st.builds("{} {}".format, inner, inner),
            st.builds("({}) OR ({})".format, inner, inner),
            st.builds("NOT ({})".format, inner),
            st.builds("-({})".format, inner),
        ),
        max_leaves=6,
    )


@examples(percent=400)
@given(st.data())
def test_columns_and_twins_agree(data: st.DataObject) -> None:
    text = data.draw(filters())
    assert by_columns(text) == by_interpreter(text), text


@examples(percent=60)
@given(st.data())
def test_single_row_evaluation_matches_bulk_evaluation(data: st.DataObject) -> None:
    text = data.draw(filters())
    assert by_rows(text) == by_columns(text), text


@pytest.mark.parametrize(
    "name",
    [
        *("compliance", "compliance_score", "violations", "policies"),
        *("sync_debt", "pending_updates", "version_updates", "config_updates", "policy_updates"),
        *("firmware", "model", "reported_model", "origin"),
    ],
)
def test_filtering_by_any_twin_value_finds_the_matching_twins(name: str) -> None:
    field, (_, nodes) = BY_NAME[name], fleet()
    values = [v for node in nodes.values() if (v := value_of(field.path, node)) is not None]
    if field.type is FieldType.ENUM:
        values = [field.descriptor.enum_type.values_by_number[value].name for value in values]
    elif field.type is FieldType.DURATION:
        values = [value.ToJsonString() for value in values]
    elif field.type is FieldType.TAGS:
        values = [word for value in values for word in value]
    assert len(set(values)) > 1
    for text in {f'{name}:"{value}"' for value in values} | {f"{name}:*"}:
        assert by_columns(text) == by_interpreter(text), text


def test_every_field_distinguishes_nodes() -> None:
    at, _ = fleet()
    everything = set(by_columns(""))
    for field in FIELDS:
        if field.type not in (FieldType.FLAG, FieldType.LABELS, FieldType.ENUM_SET):
            assert by_columns(f"{field.path}:*") <= everything
    assert at.columns.values["governing_policy"].existing_code("base")
    assert by_columns("policy = base") < everything


@pytest.mark.parametrize(
    ("text", "equal"),
    [
        ('search:"ITE=S1"', "labels.site = s1*"),
        ("search:LAB", "tags:lab"),
        ("search:7", "id = *7*"),
        ("urgency = 5", "health = FAILED AND phase != RETIRED"),
        ("urgency >= 4", "health = FAILED OR mode = DISCONNECTED OR mode = AUTONOMOUS AND phase != RETIRED"),
    ],
)
def test_search_and_urgency_are_derived_from_other_fields(text: str, equal: str) -> None:
    assert set() < by_columns(text) == by_interpreter(equal) < by_columns("")


# Invalid filters.


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        ("colour = red", "position 1: unknown field 'colour'; valid fields are "),
        ("a=1", "valid fields are attestation, attested_until, battery, compliance, "),
        ("mode = GREEN", "position 8: expected one of UNSPECIFIED, LIVE, DELAYED, "),
        ("score > much", "position 9: expected a number after >, got 'much'"),
        ("create_time > yesterday", "position 15: expected a timestamp such as 2026-02-27T03:45:00Z"),
        ("create_time > 2026-02-30T00:00:00Z", "expected a time"),
        ("stale_by > soon", "expected a duration such as 90s"),
        ("stale_by > 99999999999999999999d", "expected a duration of less"),
        ("unconfirmed = maybe", "expected true or false"),
        (
            "unconfirmed > true",
            "position 1: operator > is not supported for unconfirmed, which is a boolean (supported: =, !=, :)",
        ),
        ("tags = lab", "operator = is not supported for tags, which is a set of strings (supported: :); use tags:lab"),
        ('tags != "a b"', 'use NOT tags:"a b"'),
        ("health = healthy", "use health = OK"),
        ("labels = site", "operator = is not supported for labels, which is a map of labels (supported: :)"),
        ("version < newest", "expected a version such as 1.4.7"),
        ("mode", 'position 5: expected =, !=, <, <=, >, >= or ":" after mode'),
        ("spec.colour = 1", "unknown field"),
    ],
)
def test_errors_report_the_position_and_expected_input(text: str, expected_text: str) -> None:
    with pytest.raises(InvalidWrite) as exc_info:
        compile_filter(text)
    assert expected_text in str(exc_info.value)


@pytest.mark.parametrize(
    "text", ["site=s1", "site!=s1", "site in (s1,s2)", "site notin (s1,s3)", "site", "!site", "site!=,!a.b/c,site"]
)
def test_a_label_selector_selects_the_same_as_its_filter(text: str) -> None:
    selector = parse_selector(text)
    _, nodes = fleet()
    selected = {node.id for node in nodes.values() if selector.matches(node.spec.labels)}
    assert 0 < len(selected) < len(nodes)
    assert by_columns(selector.as_filter()) == selected
