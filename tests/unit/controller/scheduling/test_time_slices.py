import asyncio
import time
from collections.abc import Callable

import pytest

from controller.scheduling.time_slices import (
    ACCEPT_S,
    BUSY_LOAD,
    BUSY_SHARE,
    IDLE_SHARE,
    MAX_PAUSE_S,
    MAX_PRIORITY_S,
    MAX_TURN_S,
    MIN_TURN_S,
    BacklogSlicer,
    RpcCounter,
    RpcPriority,
    TimeSlicer,
)

#: The unpatched function, for tests that yield to other tasks.
sleep = asyncio.sleep


class Loop:
    """A loop whose other work takes a part of every pause."""

    def __init__(self) -> None:
        self.load = 0.0
        self.pauses: list[float] = []
        self.on_sleep: Callable[[float], None] = lambda pause_s: None
        self._now_s = 0.0
        self._cpu_s = 5.0

    async def sleep(self, pause_s: float) -> None:
        self.pauses.append(pause_s)
        self._now_s += pause_s
        self._cpu_s += self.load * pause_s
        self.on_sleep(pause_s)

    def block(self, duration_s: float) -> None:
        self._now_s += duration_s

    def now(self) -> float:
        return self._now_s

    def cpu(self) -> float:
        return self._cpu_s


@pytest.fixture
def loop(monkeypatch: pytest.MonkeyPatch) -> Loop:
    loop = Loop()
    monkeypatch.setattr(asyncio, "sleep", loop.sleep)
    monkeypatch.setattr(time, "monotonic", loop.now)
    monkeypatch.setattr(time, "thread_time", loop.cpu)
    return loop


IDLE_PAUSE_S = 0.004 * (1 / IDLE_SHARE - 1)
BUSY_PAUSE_S = 0.004 * (1 / BUSY_SHARE - 1)


async def test_stalled_slice_does_not_pause_work_for_long(loop: Loop) -> None:
    await TimeSlicer(RpcCounter()).pause(30.0)
    assert loop.pauses == [MAX_PAUSE_S]


async def test_slices_stay_within_their_share_on_an_idle_loop(loop: Loop) -> None:
    pace = TimeSlicer()
    loop.load = BUSY_LOAD - 0.01
    for _ in range(2):
        await pace.pause(0.004)
    assert loop.pauses == pytest.approx([IDLE_PAUSE_S, IDLE_PAUSE_S])


async def test_work_yields_only_while_the_loop_is_busy(loop: Loop) -> None:
    pace = TimeSlicer()
    loop.load = BUSY_LOAD + 0.01
    await pace.pause(0.004)
    loop.load = 0.0
    await pace.pause(0.004)
    await pace.pause(0.004)
    assert loop.pauses == pytest.approx([IDLE_PAUSE_S, BUSY_PAUSE_S, IDLE_PAUSE_S])


async def test_work_yields_to_a_series_of_short_calls(loop: Loop) -> None:
    calls = RpcCounter()
    pace = TimeSlicer(calls)
    calls.count += 1
    await pace.pause(0.004)
    loop.on_sleep = lambda pause_s: setattr(calls, "count", calls.count + 1)
    await pace.pause(0.004)
    loop.on_sleep = lambda pause_s: None
    await pace.pause(0.004)
    await pace.pause(0.004)
    assert loop.pauses == pytest.approx([IDLE_PAUSE_S, IDLE_PAUSE_S, BUSY_PAUSE_S, IDLE_PAUSE_S])


@pytest.mark.parametrize(("blocked_s", "turn_s"), [(0, MIN_TURN_S), (0.03, MIN_TURN_S + 0.03), (2, MAX_TURN_S)])
async def test_backlog_gets_as_much_time_as_other_work_took(loop: Loop, blocked_s: float, turn_s: float) -> None:
    loop.on_sleep = lambda _: loop.block(blocked_s)
    slicer = BacklogSlicer()
    for _ in range(10_000):
        await slicer.pause(0.0001)
    assert 1 / len(loop.pauses) == pytest.approx(turn_s, rel=0.06)


@pytest.mark.parametrize(("has_backlog", "rpc_count", "held_s"), [(True, 1, ACCEPT_S), (True, 0, 0), (False, 1, 0)])
async def test_bulk_work_waits_only_for_a_new_rpc_during_a_backlog(
    loop: Loop, has_backlog: bool, rpc_count: int, held_s: float
) -> None:
    calls = RpcCounter()
    priority = RpcPriority(lambda: has_backlog, calls)
    calls.count += rpc_count
    for _ in range(2):
        await priority.wait()
        loop.block(1)
    assert sum(loop.pauses) == held_s


async def test_continuous_rpcs_leave_half_of_the_time_to_bulk_work(loop: Loop) -> None:
    calls = RpcCounter()
    priority = RpcPriority(lambda: True, calls)
    loop.on_sleep = lambda _: setattr(calls, "count", calls.count + 1)
    calls.count += 1
    for _ in range(5000):
        await priority.wait()
        loop.block(0.001)
    assert sum(loop.pauses) == pytest.approx(5, abs=MAX_PRIORITY_S)


async def test_cancelled_hold_releases_other_bulk_work() -> None:
    calls = RpcCounter()
    priority = RpcPriority(lambda: True, calls)
    calls.count += 1
    first, second = (asyncio.create_task(priority.wait()) for _ in range(2))
    await sleep(0)
    assert not second.done()
    first.cancel()
    await second
