"""Wakes tasks in batches, so that their writes share one commit and its cost."""

import asyncio
import math
import time

from controller.scheduling.token_bucket import TokenBucket


class Pacer:
    """Groups work into batches and releases one batch per `interval_s` on average.

    After an idle period, up to `burst` batches are released without delay. A batch with `batch_size` items is also
    released immediately, so the pacer adds latency but never limits throughput.
    """

    def __init__(self, interval_s: float, burst: int, batch_size: int) -> None:
        self._batch_limiter = TokenBucket(1 / interval_s, burst, time.monotonic())
        self._batch_size = batch_size
        self._waiters: list[asyncio.Event] = []
        self._timer: asyncio.Handle | None = None
        #: When the timer fires. Tracked separately because uvloop's handle for an immediate callback has no due time.
        self._due_s = 0.0

    def add(self, wake_event: asyncio.Event, max_delay_s: float = math.inf) -> None:
        """Adds an item to the next batch. `wake_event` is set when the batch is released, within `max_delay_s`."""
        self._waiters.append(wake_event)
        is_full = len(self._waiters) >= self._batch_size
        delay_s = 0.0 if is_full else min(max_delay_s, self._batch_limiter.wait_s(time.monotonic()))
        loop = asyncio.get_running_loop()
        due_s = loop.time() + delay_s
        if self._timer is not None:
            if self._due_s <= due_s:
                return
            self._timer.cancel()
        self._timer, self._due_s = loop.call_at(due_s, self._start_batch), due_s

    def _start_batch(self) -> None:
        self._batch_limiter.take(time.monotonic())
        waiting, self._waiters, self._timer = self._waiters, [], None
        for wake_event in waiting:
            wake_event.set()
