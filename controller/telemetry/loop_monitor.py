"""Measures event loop lag, and logs stalls that endanger the leader's lease.

A thread schedules a callback on the loop and times it. Unlike a task, the thread can see which code the loop is running
while the stall lasts.
"""

import asyncio
import logging
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice

_log = logging.getLogger(__name__)

#: Interval between probes. A stall is underestimated by at most this much.
PROBE_INTERVAL_S = 0.2

#: A delay of more than this fraction of the lease TTL is logged as a stall.
STALL_LEASE_FRACTION = 0.1

#: How long a delay counts towards the metric. It covers a scrape interval, so that no stall falls between two scrapes.
WINDOW_S = 60.0

#: Number of stack frames in the log line.
MAX_FRAMES = 8


class LoopMonitor:
    """Monitors the event loop of a process."""

    def __init__(self) -> None:
        #: The longest delay in the last `WINDOW_S`, or None if the loop is not being monitored.
        self.max_lag_s: float | None = None
        #: The time and length of each delay in the window that is longer than all later delays.
        self._peaks: deque[tuple[float, float]] = deque()

    @contextmanager
    def watch(self, lease_ttl_s: float) -> Iterator[None]:
        """Monitors the running event loop until the block exits."""
        stopped = threading.Event()
        stall_s = STALL_LEASE_FRACTION * lease_ttl_s
        loop, loop_thread = asyncio.get_running_loop(), threading.get_ident()

        def run() -> None:
            try:
                self._probe(loop, loop_thread, stall_s, stopped)
            except Exception:
                self.max_lag_s = None
                raise

        threading.Thread(target=run, name="loop-monitor", daemon=True).start()
        try:
            yield
        finally:
            stopped.set()

    def record(self, now_s: float, lag_s: float) -> None:
        """Records a delay that ended at the monotonic time `now_s`."""
        peaks = self._peaks
        while peaks and peaks[-1][1] <= lag_s:
            peaks.pop()
        peaks.append((now_s, lag_s))
        while peaks[0][0] < now_s - WINDOW_S:
            peaks.popleft()
        self.max_lag_s = peaks[0][1]

    def _probe(
        self, loop: asyncio.AbstractEventLoop, loop_thread: int, stall_s: float, stopped: threading.Event
    ) -> None:
        answered = threading.Event()
        while True:
            # Measure from the due time, because code that holds the GIL delays this thread too.
            due_s, start_cpu_s = time.monotonic() + PROBE_INTERVAL_S, time.process_time()
            if stopped.wait(PROBE_INTERVAL_S):
                return
            answered.clear()
            try:
                loop.call_soon_threadsafe(answered.set)
            except RuntimeError:  # The loop has just been closed.
                return
            stack = [] if answered.wait(stall_s) else _sample_stack(loop_thread)
            answered.wait()
            now_s = time.monotonic()
            self.record(now_s, lag_s := max(0.0, now_s - due_s))
            if lag_s > stall_s:
                cpu_s = time.process_time() - start_cpu_s
                fields = {"lag_s": round(lag_s, 3), "cpu_s": round(cpu_s, 3), "stack": stack}
                _log.warning("event loop stalled", extra=fields)


def _sample_stack(thread: int) -> list[str]:
    """Returns the functions that a thread is running, innermost first."""
    frames = traceback.walk_stack(sys._current_frames()[thread])
    return [
        f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}:{line}"
        for frame, line in islice(frames, MAX_FRAMES)
    ]


#: A singleton, because a process can run several replicas in succession on one event loop.
LOOP_MONITOR = LoopMonitor()
