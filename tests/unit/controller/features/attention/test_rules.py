"""Tests attention item scoring: individual factors, the documented examples and domain weights."""

import pytest

from controller.features.attention.catalogue import KINDS, find_declarations
from controller.features.attention.checks.conflicts import AUTHORITY_MISMATCH
from controller.features.attention.checks.connectivity import NODE_DISCONNECTED
from controller.features.attention.checks.drift import NODE_DRIFT
from controller.features.attention.conditions import AttentionKind, Cause, item_id
from controller.features.attention.scores import Score, compute_score
from controller.fleet.attention.rules import KIND_NAMES, AttentionWeights, Severity

HOUR_S = 3600.0
PATH = ("global", "region-a", "edge-zone-a1")


def score(
    kind: AttentionKind = NODE_DRIFT,
    severity: Severity = Severity.LOW,
    age_s: float = 0.0,
    nodes: int = 1,
    extent: float = 1.0,
    weights: AttentionWeights | None = None,
) -> Score:
    return compute_score(weights or AttentionWeights(), kind, severity, age_s, nodes, extent, PATH)


def test_every_api_kind_is_declared_exactly_once() -> None:
    assert sorted(kind.number for kind in find_declarations(AttentionKind)) == sorted(KIND_NAMES)


def test_every_kind_has_a_weight_and_can_describe_a_group() -> None:
    for kind in KINDS.values():
        assert kind.weight > 0
        assert not kind.group_title or kind.group_title.format(count=21, domain="edge-a1").startswith("21 ")
        assert "{" not in kind.group_next_step.format(domain="edge-a1")


def test_item_id_is_stable_because_marks_reference_it() -> None:
    assert item_id(Cause(NODE_DRIFT, "edge-a1", "nodes/n1")) == "5d666bfeffd380fc"


def test_documented_examples_have_the_documented_scores() -> None:
    many = score(NODE_DISCONNECTED, Severity.HIGH, 6 * HOUR_S, 412)
    one = score(NODE_DRIFT, Severity.MEDIUM, HOUR_S, 1, 2.0)
    masters = score(AUTHORITY_MISMATCH, Severity.CRITICAL, 0.0, 0)
    assert many.value == pytest.approx(452, abs=0.5)
    assert one.value == pytest.approx(32.5, abs=0.1)
    assert masters.value == pytest.approx(300)
    doubled = AttentionWeights(domains={"edge-zone-a1": 2.0})
    twice = score(NODE_DISCONNECTED, Severity.HIGH, 6 * HOUR_S, 412, weights=doubled)
    assert twice.value == pytest.approx(2 * many.value)


def test_age_raises_the_score_up_to_a_cap_and_a_future_start_does_not_lower_it() -> None:
    assert score(age_s=0).age == 1.0
    assert score(age_s=4 * HOUR_S).age == 2.0
    assert score(age_s=1e9).age == 3.0
    assert score(age_s=-HOUR_S).age == 1.0


def test_nodes_and_extent_raise_the_score_slowly() -> None:
    assert [score(nodes=n).nodes for n in (0, 1, 10, 1000)] == [1.0, 1.0, 2.0, 4.0]
    assert [score(extent=x).extent for x in (0.1, 1.0, 100.0)] == [1.0, 1.0, 3.0]


def test_nearest_domain_weight_takes_precedence() -> None:
    weights = AttentionWeights(domains={"global": 3.0, "region-a": 2.0})
    assert score(weights=weights).domain == 2.0
    assert score(weights=AttentionWeights(domains={"edge-zone-b1": 9.0})).domain == 1.0
