"""A deduplicating work queue with delays, like the workqueue of a Kubernetes controller.

Failed keys are retried with exponential backoff. The queue also logs and counts failures for every reconciler.

An overloaded queue slows down for all keys alike: due keys are served in FIFO order, adding a key again never postpones
it, and scans get a fixed share of the turns.
"""

import asyncio
import contextlib
import logging
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import filterfalse

from controller.scheduling.deadline_queue import DeadlineQueue
from controller.scheduling.time_slices import TimeSlicer
from souverix.telemetry.port import Instrument

#: Maximum time to work without pausing. Short enough not to delay RPCs noticeably.
SLICE_S = 0.0005

#: Cap on the slice duration from which the next pause is computed, so that one slow key cannot stall the others.
MAX_COUNTED_S = 0.005

#: Initial and maximum retry delay. The delay doubles after every attempt.
RETRY_S = 0.5
MAX_RETRY_S = 5.0

#: A waiting scan gets one turn after this many due keys, so that an overloaded queue does not starve it.
KEYS_PER_SCAN_TURN = 8

#: Maximum number of delayed keys that become ready per turn. A whole fleet can share one deadline, such as the start of
#: a maintenance window.
MAX_PROMOTIONS_PER_TURN = 256

#: A function that enumerates keys that may need work. It can yield None for a skipped key, to let the queue pause.
type KeyScan[K] = Callable[[], Iterable[K | None]]

_log = logging.getLogger(__name__)


class WorkQueue[K]:
    """One reconciler's work queue. `errors` is the metric that counts its failures."""

    def __init__(self, reconciler: str, error_counter: Instrument) -> None:
        self._reconciler = reconciler
        self._errors = error_counter
        #: The due keys and their order. With a million nodes, an OrderedDict would use twice as much memory.
        self._ready_keys: set[K] = set()
        self._order: deque[K] = deque()
        self._delayed_keys: DeadlineQueue[K] = DeadlineQueue()
        self._scans: OrderedDict[KeyScan[K], None] = OrderedDict()
        self._active_scan: Iterator[K | None] | None = None
        self._scan_waited_turns = 0
        #: The attempt count and last error of every key that is being retried.
        self._retries: dict[K, tuple[int, str]] = {}
        #: The most recently logged error, used to suppress duplicates.
        self._last_logged = ""
        self._wake_event = asyncio.Event()
        self._time_slices = TimeSlicer()
        self._spent_s = 0.0

    # Adding keys.

    def add(self, key: K, after_s: float = 0.0) -> None:
        """Queues a key for processing after `after_s` seconds. A key that is already queued is never postponed."""
        if after_s <= 0:
            self._delayed_keys.drop(key)
            self._make_ready(key)
            self._wake_event.set()
        elif key not in self._ready_keys:
            self._delayed_keys.put_earliest(key, time.monotonic() + after_s)
            self._wake_event.set()

    def add_all(self, keys: Iterable[K]) -> None:
        """Queues keys for immediate processing. Keys that are already due are skipped cheaply."""
        for key in filterfalse(self._ready_keys.__contains__, keys):
            self.add(key)

    def scan(self, scan: KeyScan[K]) -> None:
        """Queues a scan, whose keys have a lower priority than due keys.

        A scan that is already queued is not added again. A scan that is currently running will run once more.
        """
        self._scans[scan] = None
        self._wake_event.set()

    def wake(self) -> None:
        """Wakes up `wait`. Use this when work arrives that is tracked outside this queue."""
        self._wake_event.set()

    def clear(self) -> None:
        """Removes all keys."""
        for collection in (self._ready_keys, self._order, self._delayed_keys, self._scans, self._retries):
            collection.clear()
        self._active_scan = None

    # Processing keys.

    @property
    def has_due(self) -> bool:
        """Whether any key is due, not counting scans."""
        next_s = self._delayed_keys.next_deadline()
        return bool(self._ready_keys) or (next_s is not None and next_s <= time.monotonic())

    @property
    def has_backlog(self) -> bool:
        """Whether any keys or scans are ready. Ignores delayed keys, so the result does not depend on the time."""
        return bool(self._ready_keys or self._scans) or self._active_scan is not None

    @property
    def is_idle(self) -> bool:
        """Whether there is nothing to process now."""
        return not (self.has_backlog or self.has_due)

    def pop_due(self, slice_s: float = SLICE_S) -> Iterator[K]:
        """Dequeues and yields keys for one time slice. Process every key inside `attempt`, then call `done`."""
        start_s = time.monotonic()
        self._spent_s = 0.0
        while self._spent_s < slice_s and not self.is_idle:
            key = self._dequeue()
            if key is not None:
                yield key
            self._spent_s = time.monotonic() - start_s

    @contextlib.contextmanager
    def attempt(self, key: K) -> Iterator[None]:
        """Wraps the processing of a key. An exception in the block is logged and suppressed, and the key is retried."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 one failing key must not block the others
            self.record_failure(key, error)

    def done(self, key: K, after_s: float | None = None) -> None:
        """Marks a key as processed and resets its backoff. If `after_s` is set, requeues the key with that delay."""
        if self._retries.pop(key, None) is not None:
            self._last_logged = ""
        if after_s is not None:
            self._delayed_keys.drop(key)
            self.add(key, after_s)

    def retry(self, key: K, error: str = "") -> None:
        """Requeues a key with exponential backoff, which `done` resets."""
        attempts, _ = self._retries.get(key, (0, ""))
        self._retries[key] = (attempts + 1, error)
        self.add(key, min(MAX_RETRY_S, RETRY_S * 2 ** min(attempts, 10)))

    def record_failure(self, key: K, error: Exception) -> None:
        """Counts and logs a failure, and requeues the key with backoff."""
        _, previous_error = self._retries.get(key, (0, ""))
        self.retry(key, self._log_failure(str(key), error, previous_error))

    async def wait(self, pause_s: float = 0.0, timeout_s: float | None = None) -> None:
        """Sleeps for `pause_s` to let keys accumulate, then waits up to `timeout_s` for a key to become due.

        If work is already pending, only pauses long enough to stay within the background time share.
        """
        if not self.is_idle:
            await self._time_slices.pause(min(self._spent_s, MAX_COUNTED_S))
            return
        self._wake_event.clear()
        await asyncio.sleep(pause_s)
        next_s = self._delayed_keys.next_deadline()
        if next_s is not None:
            remaining_s = max(0.0, next_s - time.monotonic())
            timeout_s = remaining_s if timeout_s is None else min(remaining_s, timeout_s)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._wake_event.wait()

    def _make_ready(self, key: K) -> None:
        if key not in self._ready_keys:
            self._ready_keys.add(key)
            self._order.append(key)

    def _dequeue(self) -> K | None:
        """Dequeues the next key. Returns None if the scan skipped a key or finished."""
        for _ in range(MAX_PROMOTIONS_PER_TURN):
            if (due_key := self._delayed_keys.pop_due(time.monotonic())) is None:
                break
            self._make_ready(due_key)
        has_scan = bool(self._scans) or self._active_scan is not None
        if self._ready_keys and (not has_scan or self._scan_waited_turns < KEYS_PER_SCAN_TURN):
            self._scan_waited_turns += has_scan
            self._ready_keys.remove(first := self._order.popleft())
            return first
        self._scan_waited_turns = 0
        if self._active_scan is None:
            self._active_scan = iter(self._scans.popitem(last=False)[0]())
        try:
            for key in self._active_scan:
                return key
        except Exception as error:  # noqa: BLE001 see `attempt`
            self._log_failure("scan", error)
        self._active_scan = None
        return None

    def _log_failure(self, key: str, error: Exception, previous_error: str = "") -> str:
        """Counts a failure, logs it unless it repeats the previous error, and returns the error text."""
        self._errors(1, self._reconciler)
        text = f"{type(error).__name__}: {error}"
        if text not in (previous_error, self._last_logged):
            self._last_logged = text
            log_fields = {"reconciler": self._reconciler, "key": key, "error": str(error)}
            # Souverix exceptions are self-explanatory. Built-in exceptions indicate a bug and need a traceback.
            is_bug = type(error).__module__ == "builtins"
            _log.warning("reconcile failed", extra=log_fields, exc_info=error if is_bug else None)
        return text
