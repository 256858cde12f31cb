"""Tests grouping and resolution of attention items, independent of update order and repetition."""

import random
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.features.attention import queue as queue_module
from controller.features.attention.checks.connectivity import NODE_AUTONOMOUS, NODE_DISCONNECTED
from controller.features.attention.checks.drift import NODE_DRIFT
from controller.features.attention.checks.health import NODE_UNHEALTHY
from controller.features.attention.conditions import AttentionKind, Cause, Condition, item_id
from controller.features.attention.probes.links import NODE_SYNC_DEBT
from controller.features.attention.queue import AttentionQueue, QueueItem
from controller.fleet.attention.rules import Severity

DOMAIN = "edge-a1"
KINDS = (NODE_DRIFT, NODE_DISCONNECTED, NODE_UNHEALTHY)


def condition(
    node: int, since_ms: int = 10, kind: AttentionKind = NODE_DRIFT, severity: Severity = Severity.LOW
) -> Condition:
    return Condition(
        kind, DOMAIN, f"nodes/n{node:03}", severity, since_ms, f"words of {node}", "souverixctl x", nodes=1
    )


def put(queue: AttentionQueue, *conditions: Condition) -> None:
    for condition in conditions:
        queue.put(condition.subject, [condition])
    queue.refresh()


def sorted_items(queue: AttentionQueue) -> list[QueueItem]:
    return sorted(queue.items(), key=lambda item: item.id)


def a_queue(*conditions: Condition, group_threshold: int = 3) -> AttentionQueue:
    return AttentionQueue(lambda subject: [c for c in conditions if c.subject == subject], group_threshold)


def test_condition_has_an_item_until_it_is_resolved() -> None:
    queue = a_queue()
    put(queue, condition(1))
    (item,) = sorted_items(queue)
    assert item.id == item_id(Cause(NODE_DRIFT, DOMAIN, "nodes/n001"))
    assert (item.message, item.since_ms, item.nodes) == ("words of 1", 10, 1)
    assert queue.is_active(condition(1).cause)
    queue.put("nodes/n001", [])
    queue.refresh()
    assert sorted_items(queue) == []
    assert queue.ended_after(0) == {item.id: DOMAIN}
    assert not queue.is_active(condition(1).cause)


def test_only_a_different_condition_changes_the_item() -> None:
    queue = a_queue()
    put(queue, condition(1))
    before = queue.revision
    put(queue, condition(1))
    assert queue.revision == before
    put(queue, condition(1, severity=Severity.HIGH))
    (item,) = sorted_items(queue)
    assert queue.item_revision(item.id) > before


def test_group_has_the_earliest_start_and_highest_severity_of_its_members() -> None:
    queue = a_queue()
    put(queue, *(condition(n, 100 - n) for n in range(8)))
    put(queue, condition(8, 500, severity=Severity.CRITICAL))
    (group,) = sorted_items(queue)
    assert (group.subject, group.nodes, group.severity) == (f"domains/{DOMAIN}", 9, Severity.CRITICAL)
    assert group.since_ms == 93
    assert group.examples == tuple(f"nodes/n{n:03}" for n in (7, 6, 5, 4, 3))
    assert "9 nodes in edge-a1 have drifted" in group.message
    assert queue.is_active(condition(4).cause)


def test_group_stays_correct_as_members_are_added_and_removed() -> None:
    queue = a_queue()
    for _ in range(60):
        put(queue, *(condition(n, 100 + n) for n in range(6)))
        put(queue, condition(0, 50))
        (group,) = sorted_items(queue)
        assert (group.since_ms, group.examples[0]) == (50, "nodes/n000")
    queue.put("nodes/n000", [])
    queue.refresh()
    (group,) = sorted_items(queue)
    assert (group.since_ms, group.nodes) == (101, 5)


def test_shrinking_group_splits_into_individual_items() -> None:
    conditions = [condition(n, 10 + n) for n in range(5)]
    queue = a_queue(*conditions)
    put(queue, *conditions)
    assert len(sorted_items(queue)) == 1
    for node in (0, 1):
        queue.put(f"nodes/n{node:03}", [])
    queue.refresh()
    assert sorted(item.message for item in sorted_items(queue)) == ["words of 2", "words of 3", "words of 4"]


def test_conditions_that_cannot_be_recomputed_retain_their_messages() -> None:
    links = [
        Condition(NODE_SYNC_DEBT, DOMAIN, f"nodes/n{n}", Severity.LOW, n, f"debt {n}", "souverixctl x")
        for n in range(5)
    ]
    queue = a_queue()
    queue.put("links", links)
    queue.refresh()
    queue.put("links", links[:2])
    queue.refresh()
    assert sorted(item.message for item in sorted_items(queue)) == ["debt 0", "debt 1"]


def test_condition_without_a_recorded_start_keeps_its_first_seen_time() -> None:
    queue = a_queue()
    put(queue, condition(1, 10, NODE_UNHEALTHY))
    put(queue, condition(1, 900, NODE_UNHEALTHY))
    assert [item.since_ms for item in queue.items()] == [10]
    put(queue, condition(2, 10, NODE_DISCONNECTED), condition(2, 900, NODE_DISCONNECTED))
    assert [i.since_ms for i in queue.items() if i.kind is NODE_DISCONNECTED] == [900]


def test_item_moves_with_its_node() -> None:
    queue = a_queue()
    put(queue, condition(1))
    moved = Condition(NODE_DRIFT, "edge-a2", "nodes/n001", Severity.LOW, 10, "words", "souverixctl x")
    put(queue, moved)
    assert [item.domain for item in queue.items()] == ["edge-a2"]


def test_history_of_resolved_items_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_module, "MAX_ENDED_ITEMS", 2)
    queue = a_queue()
    for node in range(4):
        put(queue, condition(node))
        queue.put(f"nodes/n{node:03}", [])
        queue.refresh()
    assert len(queue.ended_after(0)) == 2
    assert 0 < queue.compacted_revision < queue.revision


steps = st.lists(
    st.tuples(st.integers(0, 7), st.sampled_from([None, *KINDS]), st.integers(0, 50), st.sampled_from(Severity)),
    max_size=60,
)


@given(steps, st.randoms(use_true_random=False))
def test_items_depend_only_on_the_latest_conditions_from_each_source(
    history: list[tuple[int, AttentionKind | None, int, Severity]], chance: random.Random
) -> None:
    """Incremental updates and a rebuild in any order give the same items, except for times that are not recorded."""
    last: dict[str, list[Condition]] = {}
    conditions: dict[str, list[Condition]] = {}
    live = AttentionQueue(lambda subject: conditions.get(subject, []), 3)
    for node, kind, since_ms, severity in history:
        subject = f"nodes/n{node:03}"
        found = [condition(node, since_ms, kind, severity)] if kind is not None else []
        conditions[subject] = last[subject] = found
        live.put(subject, found)
        if chance.random() < 0.5:
            live.refresh()
    live.refresh()
    rebuilt = AttentionQueue(lambda subject: conditions.get(subject, []), 3)
    order = list(last)
    chance.shuffle(order)
    for subject in order:
        rebuilt.put(subject, last[subject])
    rebuilt.refresh()

    def dated(queue: AttentionQueue) -> list[QueueItem]:
        return [item for item in sorted_items(queue) if item.kind.has_start_time]

    assert dated(live) == dated(rebuilt)
    undated = [NODE_UNHEALTHY, NODE_DRIFT]
    assert [(i.id, i.nodes) for i in sorted_items(live) if i.kind in undated] == [
        (i.id, i.nodes) for i in sorted_items(rebuilt) if i.kind in undated
    ]


def away(node: int, relay: int | None = None, kind: AttentionKind = NODE_AUTONOMOUS) -> Condition:
    return replace(condition(node, kind=kind), relay="" if relay is None else f"nodes/n{relay:03}")


def queue_of(current: dict[str, Condition], group_threshold: int) -> AttentionQueue:
    return AttentionQueue(lambda source: [current[source]], group_threshold)


def test_offline_relay_has_one_item_until_it_reconnects() -> None:
    relay, stays_away, returns, direct = away(0, kind=NODE_DISCONNECTED), away(1, 0), away(2, 0), away(3)
    current = {condition.subject: condition for condition in (stays_away, relay, returns, direct)}
    queue = queue_of(current, 20)
    put(queue, *current.values())
    items = {item.subject: item for item in queue.items()}
    assert set(items) == {relay.subject, direct.subject}
    assert items[relay.subject].nodes == 3
    assert "2 nodes behind this relay" in items[relay.subject].message
    assert queue.is_active(returns.cause)
    for back in (relay, returns):
        queue.put(back.subject, [])
    queue.refresh()
    assert {item.subject for item in queue.items()} == {stays_away.subject, direct.subject}


@given(
    st.lists(
        st.tuples(
            st.integers(0, 5),
            st.none() | st.integers(0, 2),
            st.sampled_from([None, NODE_AUTONOMOUS, NODE_DISCONNECTED]),
        ),
        max_size=30,
    ),
    st.integers(1, 4),
)
def test_each_offline_node_is_counted_once_regardless_of_history(
    steps: list[tuple[int, int | None, AttentionKind | None]], group_threshold: int
) -> None:
    current: dict[str, Condition] = {}
    queue = queue_of(current, group_threshold)
    for node, relay, kind in steps:
        subject = condition(node).subject
        current.pop(subject, None)
        if kind is not None:
            current[subject] = away(node, relay, kind)
        queue.put(subject, [current[subject]] if kind else [])
        queue.refresh()
        assert sum(item.nodes for item in queue.items()) == len(current)
    fresh = queue_of(current, group_threshold)
    put(fresh, *current.values())
    assert set(queue.items()) == set(fresh.items())


@pytest.mark.parametrize("group_threshold", [1, 20])
def test_relay_item_has_the_severity_of_the_nodes_behind_it(group_threshold: int) -> None:
    urgent = replace(away(1, 0), severity=Severity.HIGH)
    current = {condition.subject: condition for condition in (away(0), urgent, away(2, 0), away(3))}
    queue = queue_of(current, group_threshold)
    put(queue, *current.values())
    assert [item.severity for item in queue.items() if item.nodes > 1] == [Severity.HIGH]
    put(queue, away(1, 0))
    assert {item.severity for item in queue.items()} == {Severity.LOW}


@pytest.mark.parametrize("group_threshold", [1, 20])
def test_a_filter_finds_its_nodes_in_a_group_and_behind_a_relay(group_threshold: int) -> None:
    current = {condition.subject: condition for condition in (away(0), away(1, 0), away(2, 0), away(3))}
    queue = queue_of(current, group_threshold)
    put(queue, *current.values())
    nodes = {away(number).subject for number in (1, 3, 9)}
    assert sum(queue.count_covered_nodes(item, nodes) for item in queue.items()) == 2
