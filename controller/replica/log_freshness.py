"""Tracks how current a replica's copy of its controller's log is.

A replica that cannot reach its log continues to answer from what it has read. The leader is always current while it
holds the lease, because nobody else can write. Every replica regularly asks the log for its end. Once the replica has
read up to that end, it holds everything written before it asked.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable

from controller.eventlog.errors import LogError
from controller.eventlog.port import Head
from controller.readmodel.changes import Changes
from federation.state.state import FederationState

_log = logging.getLogger(__name__)

#: Interval in seconds between two requests for the log's end. The answers of a standby are at most about this old.
POLL_INTERVAL_S = 1.0

#: Age in seconds after which a replica's copy counts as stale. A cluster that elects an etcd leader, or replaces a
#: member, recovers sooner.
STALE_AFTER_S = 10.0


class ReplicaStale(Exception):
    """The log is out of reach, and answers from this replica may be old."""


class LogFreshness:
    """How current one replica is."""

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
        self._scopes: set[asyncio.Timeout] = set()

    @property
    def age_s(self) -> float:
        """Seconds since this replica was last known to hold the whole log."""
        return 0.0 if self._is_leader() else time.monotonic() - self._in_sync_s

    @property
    def is_stale(self) -> bool:
        """Whether the copy is so old that answers must say so."""
        return self.age_s > STALE_AFTER_S

    async def confirm(self) -> None:
        """Returns once this replica holds everything that was in the log at the time of the call. Raises `LogError`."""
        requested_s = time.monotonic()
        head = await self._read_head()
        progressed = asyncio.Event()
        with self._changes.listen(lambda _: progressed.set()):
            while self._state.next_offset < head.next_offset:
                progressed.clear()
                await progressed.wait()
        self._in_sync_s = max(self._in_sync_s, requested_s)

    async def run(self) -> None:
        """Asks the log for its end regularly, until cancelled."""
        was_stale = False
        while True:
            with contextlib.suppress(LogError, TimeoutError):
                async with asyncio.timeout(STALE_AFTER_S):
                    await self.confirm()
            if self.is_stale != was_stale:
                was_stale = self.is_stale
                if was_stale:
                    _log.warning(
                        "event log unreachable; serving stale reads",
                        extra={"age_s": int(self.age_s)},
                    )
                    self._end_scopes()
                else:
                    _log.info("event log reachable again")
            await asyncio.sleep(POLL_INTERVAL_S)

    @contextlib.asynccontextmanager
    async def unless_stale(self) -> AsyncIterator[None]:
        """Raises `ReplicaStale` in the block if the replica's copy becomes stale meanwhile."""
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

    def _end_scopes(self) -> None:
        now_s = asyncio.get_running_loop().time()
        for scope in self._scopes:
            scope.reschedule(now_s)
