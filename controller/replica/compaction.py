"""Keeps the store within its size budget by moving old commits to the archive. Runs on every replica.

Each replica archives the commits that it has applied, but only the leader trims the store. The leader retains commits
that its own read model has not persisted, or that another replica has not archived. The second condition is waived
above a size limit, so that a permanently failed replica cannot fill the store. Sync peers never delay trimming, because
they can be served from the archive.
"""

import asyncio
import logging
import time

from controller.errors.exceptions import JournalClosed
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.archive.segment import SEGMENT_BYTES, SEGMENT_COMMITS
from controller.eventlog.errors import Fenced, HeadMoved, LogError
from controller.eventlog.port import Leadership
from controller.replica.replica import Replica
from controller.replica.retrying_commits import are_reports_paused
from controller.scheduling.polling import until_next_poll_s
from controller.scheduling.time_slices import TimeSlicer

_log = logging.getLogger(__name__)

#: Interval between log size checks while the log grows or work is pending. One second of writes is at most a tenth of
#: the smallest budget in use.
INTERVAL_S = 2.0

#: Delay before retrying after a failure, such as a full disk or an etcd outage.
RETRY_S = 15.0

#: A store that exceeds its budget is trimmed to this fraction of it. Each round triggers a compaction and a
#: defragmentation, so infrequent rounds are cheaper. The remaining commits let standbys follow the log without reading
#: the archive.
TRIM_TARGET_FRACTION = 0.5

#: Commits are retained for lagging replicas until the store reaches this multiple of its budget. After that, those
#: replicas must copy the segment files instead.
MAX_RETAINED_BUDGETS = 4

#: Those commits may use only this fraction of etcd's quota. The rest is needed for the unarchived backlog, and for
#: trimmed commits that etcd has not compacted yet.
MAX_RETAINED_QUOTA_FRACTION = 0.25

#: Archiving and trimming are no longer throttled once the unarchived backlog exceeds this multiple of the budget.
MAX_BACKLOG_BUDGETS = 0.25


class LogCompactor:
    """A background task that archives and trims one replica's log."""

    def __init__(self, replica: Replica, log: ArchivedLog, budget_bytes: int) -> None:
        self._replica = replica
        self._log = log
        self._budget_bytes = budget_bytes
        self._max_backlog_bytes = MAX_BACKLOG_BUDGETS * budget_bytes
        self._time_slices = TimeSlicer()
        #: Value of `applied_bytes` up to which all full segments are archived.
        self._archived_bytes = -SEGMENT_BYTES
        self._published_to = -1
        self._lagging_replicas: frozenset[str] = frozenset()
        #: Initially true, because a previous process may have trimmed the store without reclaiming the space.
        self._needs_reclaim = True

    async def run(self) -> None:
        """Compacts the log periodically until cancelled."""
        await self._replica.wait_until_replayed()
        while True:
            delay_s, start_offset = INTERVAL_S, self._replica.state.next_offset
            try:
                await self.run_once()
                if self._replica.state.next_offset == start_offset and self._is_settled():
                    with self._replica.changes.subscribe() as commits:
                        if await commits.next(until_next_poll_s()) is None:
                            continue
            except (Fenced, HeadMoved, JournalClosed) as error:
                _log.info("compaction aborted: leadership lost", extra={"reason": str(error)})
            except (LogError, OSError) as error:
                _log.error("failed to compact the event log", extra={"error": str(error)})
                delay_s = RETRY_S
            await asyncio.sleep(delay_s)

    def _is_settled(self) -> bool:
        """Returns whether no trim is pending, and no writer is waiting for the log to have free space again."""
        storage = self._log.last_storage
        is_full = storage is not None and are_reports_paused(storage)
        size_bytes = sum(segment.commit_bytes for segment in self._log.untrimmed_segments())
        return not (is_full or self._needs_reclaim or size_bytes > self._budget_bytes)

    async def run_once(self) -> None:
        """Runs one archive and trim pass. After an error, the next pass resumes where this one stopped."""
        try:
            await self._archive()
            if self._replica.is_leader:
                await self._trim()
        finally:
            await self._log.measure_storage()

    async def _archive(self) -> None:
        replica, log = self._replica, self._log
        applied_bytes, end_offset = replica.applied_bytes, replica.state.next_offset
        if applied_bytes - self._archived_bytes >= SEGMENT_BYTES or end_offset - log.archived_to >= SEGMENT_COMMITS:
            started_s = time.monotonic()
            # Leave newer commits to the next pass. Under sustained load, this pass would never reach the trim.
            while log.archived_to < end_offset and (segment := await log.archive_next()):
                self._archived_bytes += segment.commit_bytes
                await self._throttle(started_s)
                started_s = time.monotonic()
            self._archived_bytes = applied_bytes
        if log.archived_to != self._published_to:
            await log.publish_archived_offset(replica.config.controller.replica)
            self._published_to = log.archived_to

    async def _trim(self) -> None:
        log = self._log
        leadership = Leadership(self._replica.journal().fencing_token)
        segments = log.untrimmed_segments()
        size_bytes = sum(segment.commit_bytes for segment in segments)
        trimmed_bytes = 0
        if size_bytes > self._budget_bytes:
            safe_offset = await self._safe_offset(size_bytes)
            for segment in segments:
                if size_bytes <= TRIM_TARGET_FRACTION * self._budget_bytes or segment.end > safe_offset:
                    break
                started_s = time.monotonic()
                await log.trim(leadership, segment)
                self._needs_reclaim = True
                size_bytes -= segment.commit_bytes
                trimmed_bytes += segment.commit_bytes
                await self._throttle(started_s)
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

    async def _throttle(self, started_s: float) -> None:
        """Pauses after a step that began at monotonic time `started_s`, unless writes are outpacing compaction."""
        if self._replica.applied_bytes - self._archived_bytes <= self._max_backlog_bytes:
            await self._time_slices.pause(time.monotonic() - started_s)

    def _get_max_retained_bytes(self) -> float:
        """Returns the size of the archived commits in the store above which lagging replicas are not waited for."""
        storage = self._log.last_storage
        reported_bytes = storage.store.quota_bytes if storage and storage.store else None
        quota_bytes = reported_bytes or self._replica.config.log.assumed_quota_gib * 1024**3
        return min(MAX_RETAINED_BUDGETS * self._budget_bytes, MAX_RETAINED_QUOTA_FRACTION * quota_bytes)

    async def _safe_offset(self, size_bytes: int) -> int:
        """Returns the offset up to which the store can be trimmed."""
        own_replica = self._replica.config.controller.replica
        safe_offset = min(self._replica.store.durable_to, self._log.archived_to)
        archived_offsets = await self._log.store.archived_offsets()
        lagging_offsets = {
            replica: offset
            for replica, offset in archived_offsets.items()
            if replica != own_replica and offset < safe_offset
        }
        if size_bytes <= self._get_max_retained_bytes():
            return min([safe_offset, *lagging_offsets.values()])
        if lagging_offsets.keys() - self._lagging_replicas:
            _log.warning(
                "compacting commits that some replicas have not archived yet",
                extra={"replicas": sorted(lagging_offsets)},
            )
        self._lagging_replicas = frozenset(lagging_offsets)
        return safe_offset
