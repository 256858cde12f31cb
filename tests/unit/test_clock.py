"""The virtual clock stops while work is running, advances when all tasks are idle, and fires timers in order."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest

from controller.scheduling.steady_clock import boot_clock_ms, utc_now, wall_clock_ms
from tests.support.clock import Clock, virtual_clock

DAY_S = 86_400


def readings_s() -> list[float]:
    loop_s = asyncio.get_running_loop().time()
    return [loop_s, time.monotonic(), boot_clock_ms() / 1e3, wall_clock_ms() / 1e3, utc_now().timestamp()]


async def test_all_clocks_advance_together(clock: Clock) -> None:
    before = readings_s()
    await clock.advance(seconds=DAY_S)
    assert readings_s() == pytest.approx([moment + DAY_S for moment in before], abs=0.002, rel=0)


async def test_no_time_passes_while_a_thread_works(clock: Clock) -> None:
    before = readings_s()
    async with asyncio.timeout(0.001):
        await asyncio.to_thread(threading.Event().wait, 0.02)
    assert readings_s() == before


async def test_idle_waits_for_threads_and_not_for_timers(clock: Clock) -> None:
    working = asyncio.create_task(asyncio.to_thread(threading.Event().wait, 0.02))
    timer = asyncio.create_task(clock.advance(seconds=1))
    await clock.idle()
    assert (working.done(), timer.done()) == (True, False)
    await timer


@pytest.mark.parametrize("runs_in_real_time", [False, True])
async def test_work_started_by_a_timer_finishes_before_the_next_timer_fires(runs_in_real_time: bool) -> None:
    done = list[int]()

    async def daily() -> None:
        while True:
            await asyncio.sleep(DAY_S)
            await asyncio.to_thread(done.append, len(done))

    with virtual_clock(asyncio.get_running_loop(), runs_in_real_time=runs_in_real_time) as clock:
        task = asyncio.create_task(daily())
        await clock.advance(seconds=3.5 * DAY_S)
    assert done == [0, 1, 2]
    task.cancel()


async def test_a_thread_never_wins_a_race_against_a_task(clock: Clock) -> None:
    with ThreadPoolExecutor() as threads:
        result = asyncio.get_running_loop().run_in_executor(threads, str, "finished")
    for _ in range(10):
        await asyncio.sleep(0)
    assert not result.done()
    assert await result == "finished"


async def test_datetime_follows_the_clock(clock: Clock) -> None:
    before = datetime.now(UTC)
    await clock.advance(seconds=DAY_S)
    assert round((datetime.now(UTC) - before).total_seconds()) == DAY_S


async def test_time_passes_while_a_thread_waits_for_the_loop(clock: Clock) -> None:
    assert await asyncio.to_thread(clock.run, asyncio.sleep(DAY_S, "tomorrow")) == "tomorrow"


async def test_wall_clock_skew_does_not_affect_other_clocks(clock: Clock) -> None:
    before = readings_s()
    clock.set_wall_clock(ahead_s=DAY_S)
    moved = [round(now - then) for now, then in zip(readings_s(), before, strict=True)]
    assert moved == [0, 0, 0, DAY_S, DAY_S]


def test_a_thread_that_outlives_the_clock_still_delivers_its_result() -> None:
    release = threading.Event()
    with asyncio.Runner() as runner:
        with virtual_clock(runner.get_loop()):
            result = runner.get_loop().run_in_executor(None, release.wait)
        release.set()
        runner.run(runner.get_loop().shutdown_default_executor())
        assert result.result() is True


@pytest.mark.usefixtures("clock")
async def test_a_fast_thread_does_not_overtake_a_slow_one() -> None:
    finished: list[float] = []

    async def work(real_duration_s: float) -> None:
        await asyncio.to_thread(threading.Event().wait, real_duration_s)
        finished.append(real_duration_s)

    await asyncio.gather(work(0.02), work(0))

    assert finished == [0.02, 0]
