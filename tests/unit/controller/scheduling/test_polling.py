"""Tests the shared poll of an idle controller."""

import asyncio
import math
import time

import pytest

from controller.scheduling.polling import POLL_INTERVAL_S, until_next_poll_s, wait_for_poll
from tests.support.clock import Clock


async def test_polls_that_start_at_different_times_are_due_together(clock: Clock) -> None:
    async def poll(start_s: float) -> float:
        await clock.advance(seconds=start_s)
        assert not await wait_for_poll(asyncio.Event())
        return time.monotonic()

    await clock.advance(seconds=until_next_poll_s())
    due_s = time.monotonic() + POLL_INTERVAL_S
    assert await asyncio.gather(poll(0), poll(3.3), poll(9)) == pytest.approx([due_s] * 3, abs=1e-6)


async def test_timer_that_fires_early_does_not_repeat_the_poll(clock: Clock) -> None:
    await clock.advance(seconds=until_next_poll_s() - 0.001)
    assert until_next_poll_s() == pytest.approx(POLL_INTERVAL_S + 0.001)


@pytest.mark.parametrize(("notify_s", "timeout_s", "expected"), [(2, math.inf, True), (5, 2, False)])
async def test_notification_or_deadline_ends_the_wait(
    clock: Clock, notify_s: float, timeout_s: float, expected: bool
) -> None:
    await clock.advance(seconds=until_next_poll_s())
    notified, start_s = asyncio.Event(), time.monotonic()
    asyncio.get_running_loop().call_later(notify_s, notified.set)
    assert await wait_for_poll(notified, timeout_s) is expected
    assert time.monotonic() - start_s == pytest.approx(2)
    assert not notified.is_set()
