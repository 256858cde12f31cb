"""Tracks how far a replica's state may lag behind the event log.

A replica that cannot reach the log keeps serving reads from its last known state. The leader is always up to date while
it holds the lease, because it is the only writer. Every replica polls the log head. Once it has applied the log up to
that head, it is up to date as of the start of the poll. An idle leader polls rarely, because its lease renewals prove
the same.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable

from google.protobuf.timestamp_pb2 import Timestamp

from controller.eventlog.errors import LogError
from controller.eventlog.port import Head, LeadershipLease
from controller.fleet.state_view import timestamp
from controller.readmodel.changes import Changes
from controller.scheduling.polling import wait_for_poll
from controller.scheduling.steady_clock import wall_clock_ms
from federation.state.state import FederationState

_log = logging.getLogger(__name__)

#: Interval between polls of the log head, except on an idle leader. This roughly bounds the staleness of a healthy
#: standby.
POLL_INTERVAL_S = 1.0

#: Age at which a replica's state is considered stale. An etcd leader election or member replacement takes less time.
STALE_AFTER_S = 10.0

#: How long after a watch's bookmark the leader does not count as idle, so that the next bookmark has a recent time.
WATCHED_FOR_S = 30.0

#: Number of polls that are remembered, to tell how far behind a watch is. They cover at least two hours.
MAX_REMEMBERED_POLLS = 7200


class ReplicaStale(Exception):
    """The event log is unreachable, so this replica's state may be stale."""


class LogFreshness:
    """Tracks the staleness of one replica's state."""

    def __init__(
        self,
        read_head: Callable[[], Awaitable[Head]],
        state: FederationState,
        changes: Changes,
        is_leader: Callable[[], bool],
    ) -> None:
        self._read_head = read_head
        self._state = state
        self._changes = changes
        self._is_leader = is_leader
        self._in_sync_s = time.monotonic()
        self._lease: LeadershipLease | None = None
        self._watched_until_s = 0.0
        self._wake_event = asyncio.Event()
        self._scopes: set[asyncio.Timeout] = set()
        #: Pairs of (Unix time in ms, offset), oldest first. All commits made before the time precede the offset.
        self._polls: deque[tuple[int, int]] = deque(maxlen=MAX_REMEMBERED_POLLS)

    @property
    def age_s(self) -> float:
        """Seconds since this replica was last known to be up to date."""
        return 0.0 if self._is_leader() else self._unconfirmed_s

    @property
    def _unconfirmed_s(self) -> float:
        """Seconds since the last completed poll or renewal of the leader's lease."""
        unpolled_s = time.monotonic() - self._in_sync_s
        return unpolled_s if self._lease is None else min(unpolled_s, self._lease.age_s)

    @property
    def fresh_for_s(self) -> float:
        """Seconds for which this replica cannot become stale, even if it loses the log and its lease now."""
        return max(0.0, STALE_AFTER_S - self._unconfirmed_s)

    @property
    def is_stale(self) -> bool:
        """Whether responses must be marked as stale."""
        return self.age_s > STALE_AFTER_S

    def on_leadership_started(self, lease: LeadershipLease) -> None:
        """Records that this replica has applied the whole log, and is its only writer while `lease` is valid."""
        self._lease = lease

    def on_leadership_ended(self) -> None:
        """Resumes the polls of a standby."""
        self._in_sync_s, self._lease = time.monotonic() - self._unconfirmed_s, None
        self._wake_event.set()

    def find_as_of_time(self, next_offset: int) -> Timestamp | None:
        """Returns the latest time at which the log had no commit at or after `next_offset`, or None if unknown."""
        self._watched_until_s = time.monotonic() + WATCHED_FOR_S
        self._wake_event.set()
        for time_ms, offset in reversed(self._polls):
            if offset <= next_offset:
                return timestamp(time_ms)
        return None

    async def wait_until_current(self) -> None:
        """Waits until this replica has applied every commit that existed at the time of the call. Raises `LogError`."""
        requested_s = time.monotonic()
        head = await self._read_head()
        progressed = asyncio.Event()
        with self._changes.listen(lambda _: progressed.set()):
            while self._state.next_offset < head.next_offset:
                progressed.clear()
                await progressed.wait()
        self._in_sync_s = max(self._in_sync_s, requested_s)

    async def run(self) -> None:
        """Polls the log head until cancelled."""
        was_stale = False
        while True:
            polled_offset = self._state.next_offset
            with contextlib.suppress(LogError, TimeoutError):
                # A read that hangs must not delay the report that this replica has become stale.
                async with asyncio.timeout(STALE_AFTER_S if was_stale else self.fresh_for_s + POLL_INTERVAL_S):
                    requested_ms = wall_clock_ms()
                    await self.wait_until_current()
                    self._polls.append((requested_ms, self._state.next_offset))
            if self.is_stale != was_stale:
                was_stale = self.is_stale
                if was_stale:
                    _log.warning("event log unreachable; serving stale reads", extra={"age_s": int(self.age_s)})
                    self._expire_scopes()
                else:
                    _log.info("event log reachable again")
            is_idle = self._state.next_offset == polled_offset and time.monotonic() > self._watched_until_s
            if not (is_idle and self._is_leader()) or await self._wait_while_idle():
                await asyncio.sleep(POLL_INTERVAL_S)

    async def _wait_while_idle(self) -> bool:
        """Waits for the next idle poll or the loss of leadership. Returns True if a commit or bookmark came first."""
        with self._changes.listen(lambda _: self._wake_event.set()):
            # A former leader must poll at once, because its last poll and lease renewal can both be almost stale.
            return await wait_for_poll(self._wake_event) and self._is_leader()

    @contextlib.asynccontextmanager
    async def abort_if_stale(self) -> AsyncIterator[None]:
        """Interrupts the block with `ReplicaStale` if the replica becomes stale while it runs."""
        try:
            async with asyncio.timeout(None) as scope:
                self._scopes.add(scope)
                yield
        except TimeoutError as error:
            if not scope.expired():
                raise
            raise ReplicaStale from error
        finally:
            self._scopes.discard(scope)

    def _expire_scopes(self) -> None:
        now_s = asyncio.get_running_loop().time()
        for scope in self._scopes:
            scope.reschedule(now_s)
