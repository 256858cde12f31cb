"""Tests deduplication, delays, low-priority scans and retries in the work queue."""

import asyncio
import itertools
import logging
import math
import time
from collections.abc import Iterator
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.scheduling.work_queue import KEYS_PER_SCAN_TURN, MAX_RETRY_S, RETRY_S, WorkQueue


class ReconcilerCounts:
    """Counts by reconciler."""

    def __init__(self) -> None:
        self.counts: dict[str, float] = {}

    def __call__(self, value: float, /, *attributes: str) -> None:
        [reconciler] = attributes
        self.counts[reconciler] = self.counts.get(reconciler, 0) + value


class Clock:
    """A manual clock."""

    def __init__(self) -> None:
        self.now_s = 1000.0

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def still_clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(time, "monotonic", clock)
    return clock


@pytest.fixture
def errors() -> ReconcilerCounts:
    return ReconcilerCounts()


@pytest.fixture
def queue(errors: ReconcilerCounts) -> WorkQueue[str]:
    return WorkQueue("tested", errors)


def drain_due_keys(queue: WorkQueue[str]) -> list[str]:
    """Returns all due keys, and marks them as successfully processed."""
    found = []
    for key in queue.pop_due(math.inf):
        found.append(key)
        queue.done(key)
    return found


def fail(queue: WorkQueue[str], key: str, text: str) -> None:
    with queue.attempt(key):
        raise OSError(text)


def test_key_added_repeatedly_is_processed_once(queue: WorkQueue[str]) -> None:
    for key in ("a", "b", "a"):
        queue.add(key)
    assert drain_due_keys(queue) == ["a", "b"]
    assert queue.is_idle


def test_delayed_key_is_processed_when_due_or_when_added_again(queue: WorkQueue[str], still_clock: Clock) -> None:
    queue.add("later", 10.0)
    queue.add("touched", 10.0)
    queue.add("touched")
    queue.add("touched", 10.0)
    assert drain_due_keys(queue) == ["touched"]
    assert queue.is_idle
    still_clock.now_s += 10.0
    assert drain_due_keys(queue) == ["later"]


def test_scan_keys_have_lowest_priority_and_a_scan_requested_mid_scan_reruns(queue: WorkQueue[str]) -> None:
    def scan() -> Iterator[str | None]:
        yield "first"
        yield None
        yield "second"

    queue.scan(scan)
    queue.scan(scan)
    queue.add("touched")
    found = []
    for key in queue.pop_due(math.inf):
        found.append(key)
        if key == "first" and len(found) == 2:
            queue.scan(scan)
            queue.add("urgent")
    assert found == ["touched", "first", "urgent", "second", "first", "second"]


def test_a_slice_of_work_is_bounded(queue: WorkQueue[str], still_clock: Clock) -> None:
    for number in range(10):
        queue.add(str(number))
    found = []
    for key in queue.pop_due(0.75):
        still_clock.now_s += 0.25
        found.append(key)
    assert found == ["0", "1", "2"]
    assert queue.has_due


def test_failure_is_retried_with_capped_backoff(
    queue: WorkQueue[str], still_clock: Clock, errors: ReconcilerCounts
) -> None:
    pauses = []
    for _ in range(1100):
        fail(queue, "a", "full")
        failed_s = still_clock.now_s
        while not queue.has_due:
            still_clock.now_s += RETRY_S / 2
        pauses.append(still_clock.now_s - failed_s)
        assert next(queue.pop_due()) == "a"
    assert pauses[:4] == [RETRY_S, 2 * RETRY_S, 4 * RETRY_S, 8 * RETRY_S]
    assert max(pauses) == MAX_RETRY_S
    assert errors.counts == {"tested": 1100}
    queue.done("a")
    fail(queue, "a", "full")
    still_clock.now_s += RETRY_S
    assert queue.has_due


def test_persistent_error_is_reported_once(queue: WorkQueue[str], caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(3):
        for key in ("a", "b"):
            fail(queue, key, "disk is full")
    assert [vars(record)["key"] for record in caplog.records] == ["a"]
    fail(queue, "a", "disk is gone")
    queue.done("a")
    fail(queue, "a", "disk is gone")
    assert len(caplog.records) == 3
    assert {record.levelno for record in caplog.records} == {logging.WARNING}


def test_failed_scan_stops_without_affecting_other_keys(queue: WorkQueue[str], errors: ReconcilerCounts) -> None:
    def broken() -> Iterator[str]:
        yield "a"
        raise LookupError("gone")

    queue.scan(broken)
    queue.scan(lambda: ["b"])
    assert drain_due_keys(queue) == ["a", "b"]
    assert errors.counts == {"tested": 1}


async def test_adding_a_key_ends_the_wait(queue: WorkQueue[str]) -> None:
    async with asyncio.timeout(60):
        queue.add("soon", 0.01)
        await queue.wait()
        assert drain_due_keys(queue) == ["soon"]
        asyncio.get_running_loop().call_later(0.01, queue.add, "touched")
        await queue.wait(pause_s=0.05)
        assert drain_due_keys(queue) == ["touched"]


def test_keys_that_are_always_due_do_not_starve_a_scan() -> None:
    """Old rollouts that were polled constantly once kept a new one from starting."""
    busy: WorkQueue[str] = WorkQueue("test", lambda *_: None)
    busy.add("old")
    busy.scan(lambda: ["new"])
    processed = []
    for key in itertools.islice(busy.pop_due(slice_s=math.inf), 100):
        processed.append(key)
        busy.add("old")
    assert "new" in processed


KEYS = "abcdef"


@given(
    load=st.lists(st.tuples(st.sampled_from(KEYS), st.integers(0, 5)), min_size=1), fails=st.sets(st.sampled_from(KEYS))
)
def test_overloaded_queue_serves_every_key_within_a_bounded_time(load: list[tuple[str, int]], fails: set[str]) -> None:
    """Every second, the whole load and a scan are added again, but only one key is processed."""
    queue: WorkQueue[str] = WorkQueue("test", lambda *_: None)
    scanned_keys, clock = ["x", "y", "z"], Clock()
    scan_round_s = (len(scanned_keys) + 1) * (KEYS_PER_SCAN_TURN + 1)
    deadlines_s: dict[str, float] = {}
    with patch.object(time, "monotonic", clock):
        for _ in range(3 * scan_round_s):
            queue.scan(scanned_keys.copy)
            for key in scanned_keys:
                deadlines_s.setdefault(key, clock.now_s + scan_round_s)
            for key, after_s in load:
                queue.add(key, after_s)
                deadline_s = clock.now_s + after_s + len(KEYS) + 1
                deadlines_s[key] = min(deadlines_s.get(key, math.inf), deadline_s)
            key = next(queue.pop_due())
            deadlines_s.pop(key)
            (queue.retry if key in fails else queue.done)(key)
            assert clock.now_s <= min(deadlines_s.values())
            clock.now_s += 1
