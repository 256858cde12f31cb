"""A storm of returns: nobody comes early, everyone comes, and the rate stays what it is."""

from __future__ import annotations

import heapq
import random

from controller.nodelink.admission import (
    BURST_S,
    DUE_RATE_FACTOR,
    JITTER_S,
    MAX_WAIT_S,
    RESERVATION_TTL_S,
    ReconnectLimiter,
    SlotSchedule,
)


def storm(
    nodes: int, per_s: float, late: float = 0.2, deaf_s: tuple[float, float] = (0.0, 0.0)
) -> dict[str, float]:
    """When each of many nodes is let in that all ask at once; each comes back when told, up to a fifth late. From one
    time to another nobody is heard: who asks meanwhile is heard after it.
    """
    chance = random.Random(1)
    schedule = SlotSchedule(per_s, nodes, chance.random)
    asking = [(chance.random(), f"n{number}") for number in range(nodes)]
    heapq.heapify(asking)
    admitted: dict[str, float] = {}
    while asking:
        now_s, node = heapq.heappop(asking)
        if deaf_s[0] < now_s < deaf_s[1]:
            heapq.heappush(asking, (deaf_s[1], node))
            continue
        wait_s = schedule.reserve(node, now_s)
        if wait_s == 0:
            admitted[node] = now_s
        else:
            heapq.heappush(asking, (now_s + wait_s * (1 + late * chance.random()), node))
    assert schedule.reserved == 0
    return admitted


def test_everyone_comes_in_and_the_peak_is_no_more_than_thrice_the_mean() -> None:
    admitted = storm(10_000, 100.0)
    assert len(admitted) == 10_000
    seconds = [0] * (int(max(admitted.values())) + 1)
    for at_s in admitted.values():
        seconds[int(at_s)] += 1
    mean = len(admitted) / len(seconds)
    assert max(seconds) <= 3 * mean
    assert max(seconds) <= 100.0 * (1 + BURST_S)


def test_those_whose_times_passed_unheard_do_not_come_in_all_at_once() -> None:
    admitted = storm(10_000, 40.0, deaf_s=(1.0, 9.0))
    seconds = [0] * (int(max(admitted.values())) + 1)
    for at_s in admitted.values():
        seconds[int(at_s)] += 1
    assert len(admitted) == 10_000
    assert max(seconds) <= 40.0 * (DUE_RATE_FACTOR + BURST_S)


def test_the_wait_is_bounded_by_the_place_in_the_line() -> None:
    nodes, per_s = 2_000, 50.0
    admitted = storm(nodes, per_s)
    assert max(admitted.values()) <= (nodes / per_s + JITTER_S + 1) * 1.2 + 1


def test_few_come_in_at_once() -> None:
    schedule = SlotSchedule(100.0, 10, lambda: 0.5)
    assert [schedule.reserve(f"n{number}", 5.0) for number in range(50)] == [0.0] * 50
    assert schedule.reserve("n50", 5.0) == 0.0
    assert schedule.reserve("n51", 5.0) > 0


def test_who_comes_early_is_told_the_rest_and_keeps_its_place() -> None:
    schedule = SlotSchedule(1.0, 10, lambda: 0.0)
    assert schedule.reserve("n0", 0.0) == 0.0
    while schedule.reserve("first", 0.0) == 0.0:
        pass
    wait_s = schedule.reserve("first", 0.0)
    schedule.reserve("second", 0.0)
    assert schedule.reserve("first", 0.25) == wait_s - 0.25
    assert schedule.reserve("first", wait_s) == 0.0


def test_a_place_that_is_missed_for_long_is_given_up_and_one_missed_a_little_is_not() -> None:
    schedule = SlotSchedule(1.0, 10, lambda: 0.0)
    for number in range(5):
        schedule.reserve(f"n{number}", 0.0)
    kept = schedule.reserved
    assert kept > 0
    assert schedule.reserve("n4", RESERVATION_TTL_S) == 0.0
    schedule.reserve("other", 1000.0)
    assert schedule.reserved == 0


def test_places_beyond_the_bound_are_named_and_not_kept() -> None:
    schedule = SlotSchedule(0.001, 1, lambda: 0.0)
    waits = [schedule.reserve(f"n{number}", 0.0) for number in range(4)]
    assert schedule.reserved == 1
    assert waits[-1] == MAX_WAIT_S


def test_nodes_without_a_backlog_do_not_wait_for_those_with_one() -> None:
    reconnect_limiter = ReconnectLimiter(1.0, 100.0, 100, lambda: 0.0)
    for number in range(20):
        reconnect_limiter.reserve(f"b{number}", is_behind=True, now_s=0.0)
    assert reconnect_limiter.deferred > 10
    assert reconnect_limiter.reserve("level", is_behind=False, now_s=0.0) == 0.0
