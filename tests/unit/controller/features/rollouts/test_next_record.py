"""A root and its zones exchange slots, counts and failures through their records."""

from dataclasses import replace
from typing import Any

import pytest

from controller.features.rollouts.counts import Counts
from controller.features.rollouts.next_record import (
    NextRecord,
    RolloutTreeView,
    mark_unreachable,
    next_record,
    read_tree_view,
)
from controller.features.rollouts.nodes import LocalNodeSummary
from controller.features.rollouts.rollout import Rollout
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from souverix.internal.v1.records_pb2 import DomainRolloutRecord, RolloutAccount
from souverix.v1.rollout_pb2 import RolloutStrategy
from tests.support.fakes.memory_controller import ROOT, root_controller

NO_NODES = LocalNodeSummary([Counts()])


def waiting_summary(count: int) -> LocalNodeSummary:
    return LocalNodeSummary([Counts(ready=count)], demand=count, has_changes=True)


def failed_summary(*nodes: str) -> LocalNodeSummary:
    return LocalNodeSummary([Counts(failed=len(nodes))], failed=nodes)


class Tree:
    """The records of the domain "top" and its zones."""

    def __init__(self, **strategy: Any) -> None:
        self.rollout = Rollout(DomainRollout("top", "top", "policies/p"), RolloutStrategy(**strategy), "1", "1")
        self.root, self.zones = DomainRolloutRecord(), dict[str, DomainRolloutRecord]()

    def lead(
        self, own: LocalNodeSummary = NO_NODES, unreachable: tuple[str, ...] = (), holder: str = "top/1"
    ) -> NextRecord:
        for zone in unreachable:
            mark_unreachable(self.zones[zone], self.rollout)
        around = RolloutTreeView(children=list(self.zones.values()), unreachable=unreachable)
        result = next_record(self.root, holder, self.rollout, around, own)
        self.root = result.record
        return result

    def report(self, zone: str, own: LocalNodeSummary, incarnation: int = 1) -> NextRecord:
        rollout = replace(self.rollout, domain_rollout=self.rollout.domain_rollout._replace(domain=zone))
        before = self.zones.get(zone, DomainRolloutRecord())
        result = next_record(before, f"{zone}/{incarnation}", rollout, RolloutTreeView(self.root, self.root), own)
        self.zones[zone] = result.record
        return result


def test_reduced_budget_also_applies_in_zones() -> None:
    tree, slots = Tree(), []
    for turn in range(20):
        tree.rollout.strategy.max_unavailable = 10 if turn < 10 else 1
        tree.lead()
        slots.append(tree.report("a", waiting_summary(100)).slots)
    assert (slots[9], slots[-1]) == (10, 1)


def test_a_zone_cannot_return_the_slots_of_its_sibling() -> None:
    root = root_controller()
    rollout = Rollout(DomainRollout(ROOT, ROOT, "policies/p"), RolloutStrategy(max_unavailable=2), "1", "1")
    for zone in "ab":
        root.declare(zone, ROOT)
    forged = DomainRolloutRecord(holder="b/1", upstream={"top/1": RolloutAccount(granted=2, returned=2)})
    root.submit(lambda p: p.write(*rollout.domain_rollout.key_in("a"), forged, principal="controller:a"))
    before = DomainRolloutRecord(holder="top/1", downstream={"b/1": RolloutAccount(granted=2)})
    around = read_tree_view(root.state, rollout, ["b"])
    assert next_record(before, "top/1", rollout, around, waiting_summary(5)).slots == 0


def test_disconnected_zone_keeps_its_slots_across_revisions_and_is_reported() -> None:
    tree = Tree(max_unavailable=2)
    tree.report("a", waiting_summary(5))
    tree.lead()
    tree.rollout = replace(tree.rollout, revision="2", target="2", epoch="2/0")
    assert tree.lead(waiting_summary(1), unreachable=("a",)).slots == 0
    assert "reserved by a disconnected or replaced controller of a; raise maxUnavailable" in tree.root.reason
    tree.rollout.strategy.max_unavailable = 4
    assert tree.lead(waiting_summary(2), unreachable=("a",)).slots == 2


def test_the_slots_of_a_restored_zone_are_free_only_after_a_resume() -> None:
    tree = Tree(max_unavailable=1)
    tree.report("a", waiting_summary(1))

    def slots_after_restore() -> int:
        for _ in range(3):
            tree.lead()
            slots = tree.report("a", waiting_summary(1), incarnation=2).slots
        return slots

    assert slots_after_restore() == 0
    tree.rollout = replace(tree.rollout, epoch="1/1")
    assert slots_after_restore() == 1


@pytest.mark.parametrize("is_finished", [False, True])
def test_a_new_owner_pauses_only_an_unfinished_rollout(is_finished: bool) -> None:
    tree = Tree()
    tree.rollout = replace(tree.rollout, is_stable=is_finished)
    tree.lead()
    assert (tree.lead(holder="top/2").stop is None) == is_finished


def test_only_a_new_failure_stops_a_rollout_even_if_the_count_is_unchanged() -> None:
    tree = Tree()
    history = (["n1"], ["n1"], ["n2"], ["n2", "n3"], ["n3"])
    assert [bool(tree.lead(failed_summary(*entry)).stop) for entry in history] == [True, False, True, True, False]


def test_the_lowest_domain_that_sees_too_many_failures_stops_the_rollout() -> None:
    tree = Tree(max_failures=1, on_failure="abort")
    assert not any(tree.report(zone, failed_summary(zone)).stop for zone in "ab")
    assert (stop := tree.lead().stop) is not None
    assert stop.abort
    assert tree.report("a", failed_summary("a", "a2")).stop
    assert not tree.lead().stop
