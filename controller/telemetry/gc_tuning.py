"""Tunes the garbage collector's thresholds. No other module may set them.

A collection blocks the event loop for about 0.5 ms per thousand objects, and finds little garbage because events and
twins have no reference cycles. Normally, collections are kept small and frequent to minimise latency. During bulk
ingestion, that would waste a sixth of the CPU time on short-lived objects, so collections become less frequent and take
a few milliseconds each.

A full collection cannot be interrupted, and takes seconds with 10,000 agents. It therefore runs only as a safety net
against leaks. Long-lived objects, such as agent sessions, must leave no reference cycles behind.
"""

import asyncio
import gc
import logging
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

_log = logging.getLogger(__name__)

#: The largest possible threshold, which turns off automatic full collections.
_NEVER = 2**31 - 1

#: Arguments for `gc.set_threshold` during normal operation. With Python's default of (700, 10, 10), batch writes spend
#: a fifth of their time in collections that free nothing. Stream objects are three times slower to scan than others, at
#: about 0.3 ms for 200.
NORMAL_THRESHOLDS = (200, 1, _NEVER)

#: Thresholds during bulk ingestion.
BULK_THRESHOLDS = (10_000, 1, _NEVER)

#: A commit of at least this size switches to the bulk thresholds.
BULK_COMMIT_BYTES = 64 * 1024

#: How long the bulk thresholds stay in effect after a large commit.
BULK_DURATION_S = 1.0

#: Interval between heap measurements. The first is the baseline, so all agents should have connected by then.
HEAP_CHECK_INTERVAL_S = 3600.0

#: A full collection runs when the heap has grown by this factor.
HEAP_GROWTH_FACTOR = 2


@contextmanager
def freeze_after_imports() -> Iterator[None]:
    """Disables collection during the block, then exempts all existing objects from it. Use this around imports."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def set_normal_thresholds() -> None:
    """Sets the normal thresholds. Call this at process startup."""
    gc.set_threshold(*NORMAL_THRESHOLDS)


async def collect_on_heap_growth() -> None:
    """Runs a full collection whenever the heap has grown by `HEAP_GROWTH_FACTOR`, until cancelled."""
    await asyncio.sleep(HEAP_CHECK_INTERVAL_S)
    baseline_blocks = sys.getallocatedblocks()
    while True:
        await asyncio.sleep(HEAP_CHECK_INTERVAL_S)
        if sys.getallocatedblocks() >= HEAP_GROWTH_FACTOR * baseline_blocks:
            start_s = time.monotonic()
            freed_objects = gc.collect()
            baseline_blocks = sys.getallocatedblocks()
            _log.info(
                "ran a full garbage collection",
                extra={"freed_objects": freed_objects, "seconds": round(time.monotonic() - start_s, 3)},
            )


class GcTuner:
    """Adapts the thresholds of the process to the size of its commits."""

    def __init__(self) -> None:
        self._saved_thresholds = gc.get_threshold()
        self._restore_timer: asyncio.TimerHandle | None = None

    def record_commit(self, size_bytes: int) -> None:
        """Switches to the bulk thresholds temporarily if the commit is large."""
        if size_bytes < BULK_COMMIT_BYTES:
            return
        if self._restore_timer is None:
            self._saved_thresholds = gc.get_threshold()
            gc.set_threshold(*BULK_THRESHOLDS)
        else:
            self._restore_timer.cancel()
        self._restore_timer = asyncio.get_running_loop().call_later(BULK_DURATION_S, self._restore_thresholds)

    def _restore_thresholds(self) -> None:
        self._restore_timer = None
        gc.set_threshold(*self._saved_thresholds)


#: A singleton, because the thresholds are process-wide and a process can run several replicas in succession.
GC_TUNER = GcTuner()
