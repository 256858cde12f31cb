"""Tests that cached totals of domain groups stay equal to the sums of their domains."""

import random
from collections import Counter
from typing import Any

import numpy as np
import pytest

from controller.fleet.twin.component_views import to_component_versions
from controller.readmodel.node_summary import NodeSummary
from controller.readmodel.totals import DISTRIBUTIONS, MAX_GROUPS, MIN_GROUP_SIZE, NodeSums, Totals
from tests.support.examples import seeds

DOMAINS = range(1, 13)
GROUPS = ([*DOMAINS], [2, 3, 5, 7, 11], [4, 6, 8, 9], [1, 2, 3])
VERSIONS = ("", "1.4.7", "1.5.0")


def node(rng: random.Random, domain: int) -> NodeSummary:
    return NodeSummary(
        domain=str(domain),
        mode=rng.randrange(8),
        release=(to_component_versions({"app": rng.choice(VERSIONS)}, "app"), (), ""),
        drift_score=rng.choice((0.0, 0.5, 2.0)),
        lifecycle_state=rng.choice(("ACTIVE", "RETIRED")),
        governing_policy=rng.choice(VERSIONS),
    )


def comparable_totals(sums: NodeSums) -> Any:
    return sums.nodes, sums.counts_by("mode"), {n: sums.distributions[n] for n in DISTRIBUTIONS}


def added_up(totals: Totals, group: list[int]) -> Any:
    """Computes a group's totals by adding up its domains."""
    alone = [totals.aggregate([domain]) for domain in group]
    return (
        sum(totals.nodes for totals in alone),
        [sum(counts) for counts in zip(*(totals.counts_by("mode") for totals in alone), strict=True)],
        {n: sum((totals.distributions[n] for totals in alone), Counter()) for n in DISTRIBUTIONS},
    )


@seeds(2, thorough=5)
def test_group_equals_the_sum_of_its_domains_after_every_change(seed: int) -> None:
    rng, totals = random.Random(seed), Totals()
    held: list[tuple[int, NodeSummary]] = []
    for step in range(400):
        if held and rng.random() < 0.4:
            domain, gone = held.pop(rng.randrange(len(held)))
            totals.count(domain, gone, -1)
        elif step % 20 == 19:
            count_many(totals, held, rng)
        else:
            domain = rng.choice(DOMAINS)
            held.append((domain, node(rng, domain)))
            totals.count(*held[-1], 1)
        group = rng.choice(GROUPS)
        assert comparable_totals(totals.aggregate(group)) == added_up(totals, group)


def count_many(totals: Totals, held: list[tuple[int, NodeSummary]], rng: random.Random) -> None:
    """Makes many nodes run another version and drift, as a new policy would."""
    changed = [
        summary._replace(drift_score=1.0, governing_policy="1.6.0") if rng.random() < 0.5 else summary
        for _, summary in held
    ]
    domains = np.array([domain for domain, _ in held], np.int32)
    spelled = {"governing_policy": (*VERSIONS, "1.6.0")}
    for by, nodes in ((-1, [summary for _, summary in held]), (1, changed)):
        values = {
            "drift_score": np.array([node.drift_score for node in nodes]),
            "governing_policy": np.array([spelled["governing_policy"].index(node.governing_policy) for node in nodes]),
        }
        totals.count_many(domains, values, spelled, by, count_nodes=False)
    held[:] = [(domain, summary) for (domain, _), summary in zip(held, changed, strict=True)]


def test_groups_from_a_different_tree_are_dropped() -> None:
    totals = Totals()
    group = list(DOMAINS)
    totals.count(2, NodeSummary("2", governing_policy="1.4.7"), 1)
    assert totals.aggregate(group).distributions["governing_policy"] == {"1.4.7": 1}
    totals.clear_groups()
    totals.count(2, NodeSummary("2", governing_policy="1.5.0"), 1)
    assert totals.aggregate(group).distributions["governing_policy"] == {"1.4.7": 1, "1.5.0": 1}


def test_evicted_groups_are_recomputed_on_demand() -> None:
    totals = Totals()
    first = list(range(MIN_GROUP_SIZE))
    totals.count(MAX_GROUPS + 100, NodeSummary("far"), 1)
    totals.count(1, NodeSummary("1", governing_policy="1.4.7"), 1)
    held = totals.aggregate(first).distributions
    for number in range(MAX_GROUPS):
        totals.aggregate([1, 2, *range(10 + number, 10 + number + MIN_GROUP_SIZE)])
    totals.count(1, NodeSummary("1", governing_policy="1.5.0"), 1)
    assert held["governing_policy"] == {"1.4.7": 1}
    assert totals.aggregate(first).distributions["governing_policy"] == {"1.4.7": 1, "1.5.0": 1}


def test_numeric_aggregation_does_not_cache_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.readmodel.totals.MAX_GROUPS", 1)
    totals = Totals()
    held = totals.aggregate([1, 2, 3, 4]).distributions
    totals.count(3, NodeSummary("3", mode=2), 1)
    found = totals.aggregate_numeric(list(DOMAINS))
    assert (found.nodes, found.counts_by("mode")[2]) == (1, 1)
    assert totals.aggregate([1, 2, 3, 4]).distributions is held
