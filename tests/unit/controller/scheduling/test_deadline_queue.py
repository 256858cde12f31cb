"""Tests that the deadline queue is ordered, has one entry per key, and stays bounded under churn."""

import random

from controller.scheduling.deadline_queue import MAX_STALE_ENTRIES, DeadlineQueue


def pop_all_due(turns: DeadlineQueue[str], now_s: float) -> list[str]:
    found = []
    while (node := turns.pop_due(now_s)) is not None:
        found.append(node)
    return found


def test_due_keys_are_returned_in_order() -> None:
    turns = DeadlineQueue[str]()
    for node, at_s in (("c", 3.0), ("a", 1.0), ("b", 2.0)):
        turns.put(node, at_s)
    assert turns.next_deadline() == 1.0
    assert pop_all_due(turns, 0.5) == []
    assert pop_all_due(turns, 2.0) == ["a", "b"]
    assert "b" not in turns
    assert "c" in turns
    assert turns.next_deadline() == 3.0


def test_latest_deadline_wins_and_removed_keys_are_not_returned() -> None:
    turns = DeadlineQueue[str]()
    turns.put("sooner", 9.0)
    turns.put("sooner", 1.0)
    turns.put("later", 1.0)
    turns.put("later", 5.0)
    turns.put("gone", 2.0)
    turns.drop("gone")
    turns.drop("never-here")
    assert pop_all_due(turns, 4.0) == ["sooner"]
    assert pop_all_due(turns, 10.0) == ["later"]
    assert turns.next_deadline() is None


def test_churn_leaves_a_bounded_number_of_stale_entries() -> None:
    turns, rng, nodes = DeadlineQueue[str](), random.Random(7), [f"n{number}" for number in range(50)]
    far_s = 1e9
    for _ in range(20 * MAX_STALE_ENTRIES):
        node = rng.choice(nodes)
        turns.put(node, far_s + rng.random())
        if rng.random() < 0.9:
            turns.drop(node)
        assert turns.heap_size <= 2 * len(nodes) + MAX_STALE_ENTRIES + 1
    left = {node for node in nodes if node in turns}
    assert set(pop_all_due(turns, 2 * far_s)) == left


def test_clear_removes_all_keys() -> None:
    turns = DeadlineQueue[str]()
    turns.put("n1", 1.0)
    turns.clear()
    assert "n1" not in turns
    assert turns.next_deadline() is None
    assert turns.pop_due(2.0) is None


def test_keys_of_different_types_may_have_the_same_deadline() -> None:
    queue = DeadlineQueue[str | tuple[str, str]]()
    queue.put("nodes/n1", 1.0)
    queue.put(("global", "policies/p1"), 1.0)
    assert [queue.pop_due(1.0), queue.pop_due(1.0)] == ["nodes/n1", ("global", "policies/p1")]
