"""Schedules the polls of an idle controller, so that they share one wake-up of the event loop.

A task waits for a notification or a deadline wherever the cause of a change is known. It polls only for changes that
nothing announces, such as a replaced file, a step of the wall clock, or an etcd watch that has silently stopped.
"""

import asyncio
import contextlib
import math
import time

#: Interval between polls for changes that nothing announces.
POLL_INTERVAL_S = 10.0

#: A timer can fire this much too early, because the event loop rounds its clock.
_TIMER_RESOLUTION_S = 0.002


def until_next_poll_s(interval_s: float | None = None) -> float:
    """Returns the seconds until the monotonic clock reaches the next multiple of an interval.

    The default interval is `POLL_INTERVAL_S`. Polls with the same interval, or a multiple of it, are due together.
    """
    interval_s = interval_s or POLL_INTERVAL_S
    return interval_s - (time.monotonic() + _TIMER_RESOLUTION_S) % interval_s + _TIMER_RESOLUTION_S


async def wait_for_poll(notified: asyncio.Event, timeout_s: float = math.inf) -> bool:
    """Waits until `notified` is set, the next poll is due, or `timeout_s` has passed.

    Returns whether the event was set, and clears it.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(min(timeout_s, until_next_poll_s())):
            await notified.wait()
    was_notified = notified.is_set()
    notified.clear()
    return was_notified
