"""Limits the share of event loop time that background work may use.

Background work slows down while the loop is busy with RPCs and commits, so that it does not delay callers. Load is
measured during pauses, as the thread's CPU time and the RPC arrival rate. The rate detects a client that sends many
cheap requests in sequence.

Work that has a backlog would never catch up with such a small share, and uses `BacklogSlicer` instead.
"""

import asyncio
import time
from collections.abc import Callable

#: Fraction of time available to background work while the loop is not busy.
IDLE_SHARE = 0.2

#: Fraction of time available while the loop is busy. Enough for about 300 nodes per second.
BUSY_SHARE = 0.03

#: Maximum pause after a slice. Without it, a slice that blocked on disk for two seconds would cause a one-minute pause.
MAX_PAUSE_S = 5.0

#: CPU utilisation above which the loop is considered busy, because new RPCs start to queue.
BUSY_LOAD = 0.6

#: RPC rate above which the loop is considered busy, because a client is then always waiting even if CPU usage is low.
BUSY_CALLS_PER_S = 20.0

#: Minimum and maximum time for which work with a backlog runs without a pause.
MIN_TURN_S = 0.004
MAX_TURN_S = 0.05

#: The event loop iterations, and the time for its own threads, that gRPC is given to accept the next RPC.
ACCEPT_ITERATIONS = 12
ACCEPT_S = 0.002

#: After this long, bulk work continues even if RPCs keep arriving.
MAX_PRIORITY_S = 0.25


class RpcCounter:
    """Counts the RPCs that this process receives, across all of its event loops."""

    def __init__(self) -> None:
        self.count = 0


#: Incremented by the gRPC servers.
RPC_COUNTER = RpcCounter()


class TimeSlicer:
    """Paces one kind of background work."""

    def __init__(self, rpc_counter: RpcCounter = RPC_COUNTER) -> None:
        self._rpc_counter = rpc_counter
        self._time_fraction = IDLE_SHARE

    async def pause(self, spent_s: float) -> None:
        """Pauses after a slice that took `spent_s`, long enough to keep the work within its share of time."""
        start_s, start_cpu_s, start_rpc_count = time.monotonic(), time.thread_time(), self._rpc_counter.count
        await asyncio.sleep(min(spent_s * (1 / self._time_fraction - 1), MAX_PAUSE_S))
        elapsed_s, cpu_s = time.monotonic() - start_s, time.thread_time() - start_cpu_s
        new_rpc_count = self._rpc_counter.count - start_rpc_count
        is_busy = cpu_s > BUSY_LOAD * elapsed_s or new_rpc_count > BUSY_CALLS_PER_S * elapsed_s
        self._time_fraction = BUSY_SHARE if is_busy else IDLE_SHARE


class BacklogSlicer:
    """Gives about half of the event loop's time to work that has a backlog.

    Each turn lasts as long as the preceding pause really did. For example, if applying a large commit extends a pause
    to 40 ms, the work then runs for 40 ms. With turns of a fixed length, large commits would starve it.
    """

    def __init__(self) -> None:
        self._remaining_s = 0.0

    async def pause(self, spent_s: float) -> None:
        """Pauses after a slice that took `spent_s`, if that slice has used up the current turn."""
        self._remaining_s -= spent_s
        if self._remaining_s <= 0:
            start_s = time.monotonic()
            await asyncio.sleep(MIN_TURN_S)
            self._remaining_s = min(time.monotonic() - start_s, MAX_TURN_S)


class RpcPriority:
    """Holds back bulk work during a burst of RPCs, if `has_backlog` returns true.

    gRPC accepts one RPC at a time, and needs several event loop iterations for each. If every iteration also ran a
    slice of bulk work, the dozen RPCs of a console page would take seconds. Bulk work is held back for at most half
    of the time.
    """

    def __init__(self, has_backlog: Callable[[], bool], rpc_counter: RpcCounter = RPC_COUNTER) -> None:
        self._has_backlog = has_backlog
        self._rpc_counter = rpc_counter
        self._seen_count = rpc_counter.count
        self._next_hold_s = 0.0
        #: Signals the end of the current hold. None if there is no hold.
        self._released: asyncio.Event | None = None

    async def wait(self) -> None:
        """Waits until the current burst of RPCs, if any, has been accepted."""
        if self._released is not None:
            await self._released.wait()
        elif time.monotonic() >= self._next_hold_s and self._poll_rpcs() and self._has_backlog():
            await self._hold()

    async def _hold(self) -> None:
        start_s = time.monotonic()
        self._released = released = asyncio.Event()
        try:
            while True:
                await asyncio.sleep(ACCEPT_S)
                for _ in range(ACCEPT_ITERATIONS):
                    await asyncio.sleep(0)
                if time.monotonic() - start_s >= MAX_PRIORITY_S or not self._poll_rpcs():
                    return
        finally:
            now_s = time.monotonic()
            self._released, self._next_hold_s = None, now_s + (now_s - start_s)
            released.set()

    def _poll_rpcs(self) -> bool:
        """Returns whether an RPC has arrived since the last call."""
        previous_count, self._seen_count = self._seen_count, self._rpc_counter.count
        return self._seen_count != previous_count
