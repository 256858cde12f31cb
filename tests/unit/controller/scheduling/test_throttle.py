"""Tests when the throttle lets a background pass start."""

import asyncio
import time

import pytest

from controller.scheduling.throttle import BURST_PASSES, INTERVAL_S, Throttle
from tests.support.clock import Clock


async def measure_waits_s(throttle: Throttle, count: int) -> list[float]:
    waits_s = []
    for _ in range(count):
        start_s = time.monotonic()
        await throttle.wait()
        waits_s.append(time.monotonic() - start_s)
    return waits_s


async def test_a_burst_starts_at_once_after_every_pause_and_later_passes_are_spaced(clock: Clock) -> None:
    throttle = Throttle()
    for _ in range(2):
        waits_s = await measure_waits_s(throttle, BURST_PASSES + 3)
        assert waits_s == pytest.approx([0] * BURST_PASSES + [INTERVAL_S] * 3, abs=0.005)
        await clock.advance(seconds=60)


async def test_skip_ends_one_wait_and_does_not_lengthen_the_next(clock: Clock) -> None:
    throttle = Throttle()
    await measure_waits_s(throttle, BURST_PASSES)
    waiting = asyncio.create_task(throttle.wait())
    await clock.idle()
    assert not waiting.done()

    throttle.skip()
    await clock.idle()
    assert waiting.done()

    throttle.skip()
    assert await measure_waits_s(throttle, 2) == pytest.approx([0, INTERVAL_S], abs=0.005)
