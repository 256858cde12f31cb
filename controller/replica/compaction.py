"""Keeps the store's part of the log small. Every replica runs this task.

Each replica archives the commits that it has applied. Only the leader trims the store. It keeps commits that its own
read model, or the archive of another replica, still needs. For other replicas this has a limit, so that a replica that
is gone for good cannot fill the store. Peers do not delay trimming: they are served from the archive.
"""

from __future__ import annotations

import asyncio
import logging
import time

from controller.errors.exceptions import JournalClosed
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.archive.segment import SEGMENT_BYTES, SEGMENT_COMMITS
from controller.eventlog.errors import Fenced, HeadMoved, LogError
from controller.eventlog.port import Leadership
from controller.replica.replica import Replica
from controller.scheduling.time_slices import TimeSlices

_log = logging.getLogger(__name__)

#: Interval in seconds between two checks of the log's size. The writes of one second are at most a tenth of the
#: smallest budget in use.
INTERVAL_S = 2.0

#: Pause in seconds after a failure, such as a full disk or an unavailable etcd.
RETRY_S = 15.0

#: Share of the budget to which the store is trimmed once it exceeds the budget. Trimming less often costs less, because
#: each time the history is compacted and the file rewritten. Replicas can follow the remaining commits without reading
#: files.
TRIM_TARGET_SHARE = 0.5

#: Maximum size of the store, in budgets, up to which commits are kept for replicas that have not archived them. Beyond
#: it, these replicas need copies of the archive files.
MAX_RETAINED_BUDGETS = 4

#: Size of the commits not yet archived, in budgets, above which archiving no longer pauses for other work.
MAX_BACKLOG_BUDGETS = 1


class Compaction:
    """The compaction of one replica's log. Call `run` to run it."""

    def __init__(self, replica: Replica, log: ArchivedLog, budget_bytes: int) -> None:
        self._replica = replica
        self._log = log
        self._budget_bytes = budget_bytes
        self._max_backlog_bytes = MAX_BACKLOG_BUDGETS * budget_bytes
        self._time_slices = TimeSlices()
        #: Value of `applied_bytes` up to which all full segments are archived.
        self._archived_bytes = -SEGMENT_BYTES
        self._published_to = -1
        self._lagging_replicas: frozenset[str] = frozenset()
        #: Trimmed space may not have been returned to the system yet, for example by an earlier process.
        self._needs_reclaim = True

    async def run(self) -> None:
        """Compacts the log regularly, until cancelled."""
        await self._replica.replayed()
        while True:
            pause_s = INTERVAL_S
            try:
                await self.run_once()
            except (Fenced, HeadMoved, JournalClosed) as error:
                _log.info("compaction aborted: leadership lost", extra={"reason": str(error)})
            except (LogError, OSError) as error:
                _log.error("failed to compact the event log", extra={"error": str(error)})
                pause_s = RETRY_S
            await asyncio.sleep(pause_s)

    async def run_once(self) -> None:
        """Archives and trims what is due now. After an error, the next call continues from there."""
        try:
            await self._archive()
            if self._replica.is_leader:
                await self._trim()
        finally:
            await self._log.storage()

    async def _archive(self) -> None:
        replica, log = self._replica, self._log
        applied_bytes = replica.applied_bytes
        if (
            applied_bytes - self._archived_bytes >= SEGMENT_BYTES
            or replica.state.next_offset - log.archived_to >= SEGMENT_COMMITS
        ):
            began_s = time.monotonic()
            while (segment := await log.archive_next()) is not None:
                self._archived_bytes += segment.commit_bytes
                if replica.applied_bytes - self._archived_bytes <= self._max_backlog_bytes:
                    await self._time_slices.rest(time.monotonic() - began_s)
                began_s = time.monotonic()
            self._archived_bytes = applied_bytes
        if log.archived_to != self._published_to:
            await log.note_archived(replica.config.controller.replica)
            self._published_to = log.archived_to

    async def _trim(self) -> None:
        log = self._log
        leadership = Leadership(self._replica.journal().fencing_token)
        segments = log.in_both()
        size_bytes = sum(segment.commit_bytes for segment in segments)
        trimmed_bytes = 0
        if size_bytes > self._budget_bytes:
            safe_offset = await self._safe_offset(size_bytes)
            for segment in segments:
                if (
                    size_bytes <= TRIM_TARGET_SHARE * self._budget_bytes
                    or segment.end > safe_offset
                ):
                    break
                began_s = time.monotonic()
                await log.trim(leadership, segment)
                self._needs_reclaim = True
                size_bytes -= segment.commit_bytes
                trimmed_bytes += segment.commit_bytes
                await self._time_slices.rest(time.monotonic() - began_s)
        if self._needs_reclaim:
            reclaimed = await log.store.reclaim()
            self._needs_reclaim = False
            if trimmed_bytes or reclaimed.freed_bytes:
                _log.info(
                    "compacted the event log",
                    extra={
                        "start": log.start,
                        "moved_bytes": trimmed_bytes,
                        "freed_bytes": reclaimed.freed_bytes,
                        "stalled_s": round(reclaimed.stalled_s, 3),
                    },
                )

    async def _safe_offset(self, size_bytes: int) -> int:
        """Returns the offset before which the store's copy is no longer needed."""
        own_replica = self._replica.config.controller.replica
        safe_offset = min(self._replica.store.durable_to, self._log.archived_to)
        others = await self._log.store.archived()
        behind = {
            replica: offset
            for replica, offset in others.items()
            if replica != own_replica and offset < safe_offset
        }
        if size_bytes <= MAX_RETAINED_BUDGETS * self._budget_bytes:
            return min([safe_offset, *behind.values()])
        if behind.keys() - self._lagging_replicas:
            _log.warning(
                "compacting past replicas that have not archived the log",
                extra={"replicas": sorted(behind)},
            )
        self._lagging_replicas = frozenset(behind)
        return safe_offset
