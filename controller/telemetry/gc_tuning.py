"""Tunes the garbage collector's thresholds. No other module may set them.

A collection blocks the event loop for about 0.5 ms per thousand objects, and finds little garbage because events and
twins have no reference cycles. Normally, collections are kept small and frequent to minimise latency. During bulk
ingestion, that would waste a sixth of the CPU time on short-lived objects, so collections become less frequent and take
a few milliseconds each.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from contextlib import contextmanager

#: Arguments for `gc.set_threshold` during normal operation. A full collection takes seconds, so it is deferred for
#: hours. With Python's default of (700, 10, 10), batch writes spend a fifth of their time in collections that free
#: nothing. Stream objects are three times slower to scan than others, at about 0.3 ms for 200.
NORMAL_THRESHOLDS = (200, 1, 100_000)

#: Thresholds during bulk ingestion.
BULK_THRESHOLDS = (10_000, 1, 100_000)

#: A commit of at least this size switches to the bulk thresholds.
BULK_COMMIT_BYTES = 64 * 1024

#: How long the bulk thresholds stay in effect after a large commit.
BULK_DURATION_S = 1.0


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
        self._restore_timer = asyncio.get_running_loop().call_later(
            BULK_DURATION_S, self._restore_thresholds
        )

    def _restore_thresholds(self) -> None:
        self._restore_timer = None
        gc.set_threshold(*self._saved_thresholds)


#: A singleton, because the thresholds are process-wide and a process can run several replicas in succession.
GC_TUNER = GcTuner()
