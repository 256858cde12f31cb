"""Sets the garbage collector's thresholds. Nothing else in the process may set them.

The event loop stands still during a collection: half a millisecond for each thousand objects. Events and twins are
tuples and bytes without cycles, so there is little to find. In normal service, collections are frequent and small, so
that no caller waits long. While events arrive by the thousand, this would take a sixth of the time, because each
collection visits objects that are about to be dropped anyway. Collections are then rarer, and take some milliseconds.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from contextlib import contextmanager

#: Arguments of `gc.set_threshold`: allocations before a collection of the youngest generation, then collections before
#: one of the next older generation. A full collection takes seconds, so it is put off for hours. With the interpreter's
#: default (700, 10, 10), a fifth of the time of batch writes went into collections that found nothing. The objects of
#: streams take three times as long as others: two hundred take a third of a millisecond.
IN_SERVICE = (200, 1, 100_000)

#: The same while events arrive by the thousand.
IN_BULK = (10_000, 1, 100_000)

#: A commit of at least this size, in bytes, holds many events.
BULK_COMMIT_BYTES = 64 * 1024

#: After such a commit, the next one is expected within this many seconds.
BULK_LASTS_S = 1.0


@contextmanager
def loading() -> Iterator[None]:
    """Pauses collections while modules are loaded. What exists then is never visited again: it stays until the end."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def begin() -> None:
    """Sets the thresholds at the start of the process."""
    gc.set_threshold(*IN_SERVICE)


class GcTuner:
    """Adapts the thresholds of the process to the size of its commits."""

    def __init__(self) -> None:
        self._saved_thresholds = gc.get_threshold()
        self._end: asyncio.TimerHandle | None = None

    def committed(self, size_bytes: int) -> None:
        """Notes the size of a commit, in bytes."""
        if size_bytes < BULK_COMMIT_BYTES:
            return
        if self._end is None:
            self._saved_thresholds = gc.get_threshold()
            gc.set_threshold(*IN_BULK)
        else:
            self._end.cancel()
        self._end = asyncio.get_running_loop().call_later(BULK_LASTS_S, self._restore_thresholds)

    def _restore_thresholds(self) -> None:
        self._end = None
        gc.set_threshold(*self._saved_thresholds)


#: One instance for the process, like the thresholds: several replicas can run in one process, one after the other.
GC_TUNER = GcTuner()
