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

#: Seconds over which the load is measured before a job starts.
LOAD_WINDOW_S = 0.02

#: Longest delay of a job, in seconds. So ten jobs a second start even if the loop is busy for minutes.
LONGEST_WAIT_S = 0.1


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


class JobLimiter:
    """Limits how many jobs run at once; first come, first served. While the loop is busy, they start one by one."""

    def __init__(self, max_concurrent: int) -> None:
        self._slots = asyncio.Semaphore(max_concurrent)
        self._queue = asyncio.Lock()
        self._sampled_s, self._sampled_cpu_s = time.monotonic(), time.thread_time()
        self._busy = False

    async def __aenter__(self) -> None:
        await self._slots.acquire()
        try:
            async with self._queue:
                await self._wait_until_idle()
        except asyncio.CancelledError:
            self._slots.release()
            raise

    async def __aexit__(self, *_: object) -> None:
        self._slots.release()

    async def _wait_until_idle(self) -> None:
        end_s = time.monotonic() + LONGEST_WAIT_S
        # asyncio has no event for an idle loop, so this polls.
        while self._is_busy() and time.monotonic() < end_s:  # noqa: ASYNC110
            await asyncio.sleep(LOAD_WINDOW_S)

    def _is_busy(self) -> bool:
        now_s, cpu_s = time.monotonic(), time.thread_time()
        passed_s = now_s - self._sampled_s
        if passed_s >= LOAD_WINDOW_S:
            self._busy = cpu_s - self._sampled_cpu_s > BUSY_LOAD * passed_s
            self._sampled_s, self._sampled_cpu_s = now_s, cpu_s
        return self._busy
