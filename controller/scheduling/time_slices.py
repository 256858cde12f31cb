"""Limits how much of the event loop background work takes.

While the loop is busy with calls and commits, background work slows down, so that callers do not wait for it. Two signs
show that the loop is busy: the CPU time of its thread, and the number of calls that arrive during a pause. The second
one shows a client that sends one small call after the other.
"""

from __future__ import annotations

import asyncio
import time

#: Share of the time for background work while the loop is not busy.
SHARE = 0.2

#: The same while the loop is busy: enough for about three hundred nodes a second.
BUSY_SHARE = 0.03

#: Longest pause after a slice, in seconds. A slice that waited two seconds for a disk would otherwise stop its work for
#: a minute.
LONGEST_REST_S = 5.0

#: The loop is busy if its thread used more than this share of the time. Above it, new calls begin to wait.
BUSY_LOAD = 0.6

#: Above this many calls a second, a client is always waiting for an answer, although each call takes little CPU time.
BUSY_CALLS_PER_S = 20.0


class Calls:
    """Counts the calls to this process. All event loops of the process share it."""

    def __init__(self) -> None:
        self.count = 0


#: Incremented by the gRPC servers.
CALLS = Calls()


class TimeSlices:
    """Paces one kind of background work."""

    def __init__(self, calls: Calls = CALLS) -> None:
        self._calls = calls
        self._share = SHARE

    async def rest(self, spent_s: float) -> None:
        """Pauses after a slice of work that took `spent_s`, so that the work keeps to its share of the time."""
        began_s, began_cpu_s, began_calls = time.monotonic(), time.thread_time(), self._calls.count
        await asyncio.sleep(min(spent_s * (1 / self._share - 1), LONGEST_REST_S))
        passed_s, cpu_s = time.monotonic() - began_s, time.thread_time() - began_cpu_s
        new_calls = self._calls.count - began_calls
        busy = cpu_s > BUSY_LOAD * passed_s or new_calls > BUSY_CALLS_PER_S * passed_s
        self._share = BUSY_SHARE if busy else SHARE
