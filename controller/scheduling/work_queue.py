"""The queue of a reconciler, as Kubernetes controllers have it: each key waits in it once, for now or for later.

A key that fails is retried, at growing intervals. Failures are logged and counted here, for all reconcilers.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import filterfalse
from typing import Generic, TypeVar

from controller.scheduling.deadline_queue import DeadlineQueue
from controller.scheduling.time_slices import TimeSlices
from souverix.telemetry.port import Instrument

K = TypeVar("K")

#: Longest work without a pause, in seconds. It is too short to delay a call noticeably.
SLICE_S = 0.0005

#: The pause after a slice follows from its duration, up to this one, in seconds. A single slow key must not
#: hold up the others for a second.
MAX_COUNTED_S = 0.005

#: Seconds before the first repetition. The time doubles with each further one, up to the limit.
RETRY_S = 0.5
MAX_RETRY_S = 5.0

#: A waiting scan gets one turn after this many due keys, so that an overloaded queue does not starve it.
KEYS_PER_SCAN_TURN = 8

#: Returns keys of which some may need work. None: not this one, go on.
Scan = Callable[[], Iterable[K | None]]

_log = logging.getLogger(__name__)


class WorkQueue(Generic[K]):
    """The keys that one reconciler must process. `errors` counts its failures."""

    def __init__(self, reconciler: str, errors: Instrument) -> None:
        self._reconciler = reconciler
        self._errors = errors
        #: The keys that are due, and their order. An OrderedDict would take twice the memory, for a million nodes.
        self._ready: set[K] = set()
        self._order: deque[K] = deque()
        self._delayed: DeadlineQueue[K] = DeadlineQueue()
        self._scans: OrderedDict[Scan[K], None] = OrderedDict()
        self._scanned: Iterator[K | None] | None = None
        self._scan_waited_turns = 0
        #: The keys that are repeated: how often already, and the last error.
        self._retries: dict[K, tuple[int, str]] = {}
        #: The error that was logged last, while it persists.
        self._last_logged = ""
        self._wake = asyncio.Event()
        self._time_slices = TimeSlices()
        self._spent_s = 0.0

    # Adding keys.

    def add(self, key: K, after_s: float = 0.0) -> None:
        """Adds a key, to be processed now or in some seconds. A key that is to be processed now stays so."""
        if after_s <= 0:
            self._delayed.drop(key)
            self._make_ready(key)
            self._wake.set()
        elif key not in self._ready:
            self._delayed.put(key, time.monotonic() + after_s)
            self._wake.set()

    def add_all(self, keys: Iterable[K]) -> None:
        """Adds keys, to be processed now. Those that wait for this already cost nearly nothing."""
        for key in filterfalse(self._ready.__contains__, keys):
            self.add(key)

    def scan(self, scan: Scan[K]) -> None:
        """Has many keys processed at a lower priority than due keys. A scan waits once; one that runs is run again."""
        self._scans[scan] = None
        self._wake.set()

    def wake(self) -> None:
        """Ends the next `wait` after its pause, for work that is kept elsewhere."""
        self._wake.set()

    def clear(self) -> None:
        """Removes all keys."""
        for collection in (self._ready, self._order, self._delayed, self._scans, self._retries):
            collection.clear()
        self._scanned = None

    # Processing keys.

    @property
    def has_due(self) -> bool:
        """Whether keys other than those of scans are due."""
        next_s = self._delayed.next_at()
        return bool(self._ready) or (next_s is not None and next_s <= time.monotonic())

    @property
    def has_backlog(self) -> bool:
        """Whether keys or scans wait for their turn. The passing of time alone does not change this."""
        return bool(self._ready or self._scans) or self._scanned is not None

    @property
    def is_idle(self) -> bool:
        """Whether there is nothing to process now."""
        return not (self.has_backlog or self.has_due)

    def due(self, slice_s: float = SLICE_S) -> Iterator[K]:
        """Removes and yields the keys to process, for one slice of time. Use `attempt` and `done` for each."""
        began_s = time.monotonic()
        self._spent_s = 0.0
        while self._spent_s < slice_s and not self.is_idle:
            key = self._take()
            if key is not None:
                yield key
            self._spent_s = time.monotonic() - began_s

    @contextlib.contextmanager
    def attempt(self, key: K) -> Iterator[None]:
        """Processes a key. If it raises an exception, this ends the block, and the key is requeued."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 what is wrong with one key must not hold up all others
            self.failed(key, error)

    def done(self, key: K, after_s: float | None = None) -> None:
        """Ends the processing of a key. It is requeued in `after_s` seconds, or once it is added again."""
        if self._retries.pop(key, None) is not None:
            self._last_logged = ""
        if after_s is not None:
            self.add(key, after_s)

    def retry(self, key: K, error: str = "") -> None:
        """Has a key requeued, each time later than the last, until `done` is called."""
        attempts, _ = self._retries.get(key, (0, ""))
        self._retries[key] = (attempts + 1, error)
        self.add(key, min(MAX_RETRY_S, RETRY_S * 2 ** min(attempts, 10)))

    def failed(self, key: K, error: Exception) -> None:
        """Counts and logs a failure, and has the key requeued."""
        _, before = self._retries.get(key, (0, ""))
        self.retry(key, self._log_failure(str(key), error, before))

    async def wait(self, pause_s: float = 0.0, timeout_s: float | None = None) -> None:
        """Waits for `pause_s`, in which keys can gather, and then until one is due, but for at most `timeout_s`.

        If there is more to process already, only pauses so long that this work keeps to its share of the time.
        """
        if not self.is_idle:
            await self._time_slices.rest(min(self._spent_s, MAX_COUNTED_S))
            return
        self._wake.clear()
        await asyncio.sleep(pause_s)
        next_s = self._delayed.next_at()
        if next_s is not None:
            left_s = max(0.0, next_s - time.monotonic())
            timeout_s = left_s if timeout_s is None else min(left_s, timeout_s)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._wake.wait()

    def _make_ready(self, key: K) -> None:
        if key not in self._ready:
            self._ready.add(key)
            self._order.append(key)

    def _take(self) -> K | None:
        """Removes and returns the next key, or None if a scan passes one over."""
        while (due_key := self._delayed.take(time.monotonic())) is not None:
            self._make_ready(due_key)
        has_scan = bool(self._scans) or self._scanned is not None
        if self._ready and (not has_scan or self._scan_waited_turns < KEYS_PER_SCAN_TURN):
            self._scan_waited_turns += has_scan
            self._ready.remove(first := self._order.popleft())
            return first
        self._scan_waited_turns = 0
        if self._scanned is None:
            self._scanned = iter(self._scans.popitem(last=False)[0]())
        try:
            for key in self._scanned:
                return key
        except Exception as error:  # noqa: BLE001 see `attempt`
            self._log_failure("scan", error)
        self._scanned = None
        return None

    def _log_failure(self, key: str, error: Exception, before: str = "") -> str:
        """Counts a failure, and logs it unless it persists. Returns its text."""
        self._errors(1, self._reconciler)
        text = f"{type(error).__name__}: {error}"
        if text not in (before, self._last_logged):
            self._last_logged = text
            fields = {"reconciler": self._reconciler, "key": key, "error": str(error)}
            # The errors of this program explain themselves. Those of Python are faults, whose place is needed.
            is_fault = type(error).__module__ == "builtins"
            _log.warning("reconcile failed", extra=fields, exc_info=error if is_fault else None)
        return text
