"""Enforces history retention by pruning expired events from the archive.

Every replica prunes its own archive. Replicas that share an archive directory coordinate through a file lock.

Invariant: an event is removed only if a later event in the same pruning job supersedes it, so pruning never changes the
current state. Domains under a retention hold are never pruned.

A job prunes 16 adjacent segments and merges the remaining events into segments of the next level, which are later
pruned together with their own neighbours. This resembles tiered compaction in an LSM tree, and rewrites each event only
a few times. The pruning rules themselves are specific to Souverix (`federation/storage/retention.py`).

Example: a node reports a new value in each of 256 expired segments. Sixteen jobs each keep only the last value in their
range. If each job's output fits in one segment, one more job then reduces those 16 values to one.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING

from controller.config.history import DomainHistorySection, HistoryRetention, HistorySection
from controller.config.sections import ConfigError
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.archive.directory import PruningProgress
from controller.eventlog.archive.segment import Segment
from controller.eventlog.child_process import run_module
from controller.eventlog.errors import LogError
from controller.replica.pruning_worker import PruningJob, RetentionCutoff
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import PacedClock, boot_clock_ms
from controller.scheduling.tasks import acquire_in_thread
from federation.state.state import FederationState
from federation.storage.retention import can_prune_stream
from souverix.internal.v1 import event_pb2

if TYPE_CHECKING:
    from controller.eventlog.archive.copies import SegmentCopies

_log = logging.getLogger(__name__)

#: Interval between retention passes. History is retained for days, so a delay of a few minutes does not matter.
INTERVAL_S = 300.0

#: Number of segments that are pruned together (about 64 MiB of commits).
SEGMENTS_PER_JOB = 16

#: Maximum number of times that a segment is pruned before all its events have expired. A segment at this level can
#: cover 4,096 original segments.
MAX_EARLY_PRUNING_LEVEL = 3

#: Above this fraction of the disk limit, history is pruned sooner than configured.
DISK_PRESSURE_FRACTION = 0.8

#: Under disk pressure, the retention periods for (reports, other state) are scaled by these factors in turn.
_RETENTION_STEPS = ((1 / 4, 1), (1 / 16, 1), (0, 1), (0, 1 / 4), (0, 1 / 16), (0, 0))

_DAY_MS = 86_400_000


def get_effective_retention(history: HistorySection, state: FederationState, domain: str) -> HistoryRetention:
    """Returns the effective retention settings for a domain."""
    return history.resolve_retention(state.authority.get_path(domain) or (domain,))


class ArchivePruner:
    """A background task that prunes expired events from one replica's archive."""

    def __init__(self, replica: Replica, log: ArchivedLog, history: HistorySection) -> None:
        """Raises `ConfigError` if the `history.copies` destination is unusable."""
        self._replica = replica
        self._log = log
        self._history = history
        self._copies = _open_copies(history.copies) if history.copies else None
        #: Segments that were already pruned with zero retention, so pruning them again would free no space.
        self._fully_pruned: set[Segment] = set()
        self._clock: PacedClock | None = None

    async def run(self) -> None:
        """Prunes the archive periodically until cancelled."""
        await self._replica.wait_until_replayed()
        while True:
            try:
                await self.run_once(self._replica.steady_clock.now_ms(), boot_clock_ms())
            except (LogError, OSError) as error:
                _log.error("failed to prune expired events", extra={"error": str(error)})
            await asyncio.sleep(INTERVAL_S)

    async def run_once(self, now_ms: int, boot_ms: int) -> None:
        """Runs one retention pass, unless another replica is already pruning the same archive.

        `now_ms` is Unix time, and `boot_ms` is the time since boot. Raises `OSError` and `LogError`.
        """
        for section in self._unknown_domains():
            _log.log(
                logging.ERROR if section.hold else logging.WARNING,
                "unknown domain in history.domains; if the entry sets a retention hold, pruning is "
                "suspended for all domains",
                extra={"configured_domain": section.domain, "hold": section.hold},
            )
        await self._log.delete_temporary_files()
        if not self._log.segments:
            return
        expiry_time_ms = await self._get_expiry_time_ms(now_ms, boot_ms)
        lock = await acquire_in_thread(self._log.directory.try_lock)
        with lock or nullcontext():
            # Another replica may have pruned events that are under a hold on this replica. Keep the replaced files in
            # that case, because they contain the only copy.
            await self._log.delete_replaced_segments(only=() if self._history.has_hold else None)
            if lock is not None:
                await self.copy_all()
                await self._prune_released_holds(expiry_time_ms)
                while await self.prune_next(expiry_time_ms):
                    pass
                # Use the wall clock, because the rate-limited clock may lag too far behind to free any space.
                await self.relieve_disk_pressure(now_ms)

    async def _get_expiry_time_ms(self, now_ms: int, boot_ms: int) -> int:
        """Returns the time used for expiry decisions.

        This clock starts at the time of an archived commit and advances at a limited rate, so that a wrong system clock
        cannot expire all history at once.
        """
        if self._clock is None:
            segments = self._log.trimmed_segments() or self._log.segments[:1]
            self._clock = PacedClock(await self._last_commit_ms(segments[-1]), boot_ms)
        return self._clock.advance(now_ms, boot_ms)

    async def copy_all(self) -> None:
        """Copies all unpruned segments to the `history.copies` destination. Raises `OSError` and `LogError`."""
        if self._copies is None:
            return
        copied_count = 0
        for segment in list(self._log.segments):
            copied_count += not segment.level and await self._copies.add(self._log.directory, segment)
        if copied_count:
            _log.info("copied archive segments", extra={"files": copied_count, "to": self._copies.location})

    async def prune_next(self, now_ms: int) -> bool:
        """Prunes the next group of segments that have expired at the Unix time `now_ms`.

        Returns False if there is no such group. Raises `OSError` and `LogError`.
        """
        cutoffs = self._cutoffs(now_ms)
        cutoff_times_ms = [
            cutoff_ms for cutoff in cutoffs.values() for cutoff_ms in (cutoff.reports_ms, cutoff.state_ms)
        ]
        segments = self._log.trimmed_segments()
        for group in _find_candidate_groups(segments):
            if await self._last_commit_ms(group[-1]) < max(cutoff_times_ms, default=0):
                await self._prune(group, cutoffs)
                return True
        finished_to = (await self._load_progress()).finished_to
        group = [segment for segment in segments if segment.end > finished_to][:SEGMENTS_PER_JOB]
        # These segments will not be pruned again, so wait until all of their events have expired.
        if len(group) < SEGMENTS_PER_JOB or await self._last_commit_ms(group[-1]) >= min(cutoff_times_ms, default=0):
            return False
        await self._prune(group, cutoffs)
        await self._save_progress(replace(await self._load_progress(), finished_to=group[-1].end))
        return True

    async def _prune_released_holds(self, now_ms: int) -> None:
        """Prunes the events that earlier passes kept because of a retention hold that has since been released."""
        cutoffs, held_domains = self._cutoffs(now_ms), (await self._load_progress()).held
        if cutoffs.keys().isdisjoint(held_domains):
            return
        segments = self._log.trimmed_segments()
        for start_index in range(0, len(segments), SEGMENTS_PER_JOB):
            group = segments[start_index : start_index + SEGMENTS_PER_JOB]
            if any(segment.level for segment in group):
                await self._prune(group, cutoffs)
        # Reset `finished_to`, because the released domain may have a longer retention period than the others.
        await self._save_progress(PruningProgress(held=[domain for domain in held_domains if domain not in cutoffs]))

    async def _load_progress(self) -> PruningProgress:
        return await asyncio.to_thread(PruningProgress.read, self._log.directory.path, self._replica.log_nonce)

    async def _save_progress(self, progress: PruningProgress) -> None:
        await asyncio.to_thread(progress.write, self._log.directory.path, self._replica.log_nonce)

    async def relieve_disk_pressure(self, now_ms: int) -> None:
        """Prunes with progressively shorter retention periods until the log is no longer near its disk limit.

        Raises `OSError` and `LogError`.
        """
        if not self._cutoffs(now_ms):
            return
        for reports_factor, state_factor in _RETENTION_STEPS:
            segments = self._log.trimmed_segments()
            for start_index in range(0, len(segments), SEGMENTS_PER_JOB):
                if (await self._log.measure_storage()).used_fraction < DISK_PRESSURE_FRACTION:
                    return
                group = segments[start_index : start_index + SEGMENTS_PER_JOB]
                if not self._fully_pruned.issuperset(group):
                    cutoffs = self._cutoffs(now_ms, reports_factor, state_factor)
                    await self._prune(group, cutoffs)
        end_offset = segments[-1].end if segments else 0
        self._fully_pruned = {segment for segment in self._log.segments if segment.end <= end_offset}

    def _cutoffs(self, now_ms: int, reports_factor: float = 1, state_factor: float = 1) -> dict[str, RetentionCutoff]:
        """Returns the cutoffs for each domain without a hold, scaling the retention periods by the given factors."""
        if any(section.hold for section in self._unknown_domains()):
            return {}  # The unknown name may be a typo for any domain, so prune nothing.
        state = self._replica.state
        return {
            domain: RetentionCutoff(
                now_ms - int(retention.reports_days * reports_factor * _DAY_MS),
                now_ms - int(retention.state_days * state_factor * _DAY_MS),
            )
            for domain in {stream.domain for stream in state.streams}
            if not (retention := get_effective_retention(self._history, state, domain)).hold
        }

    def _unknown_domains(self) -> list[DomainHistorySection]:
        """Returns the `history.domains` entries that refer to unknown domains."""
        authority = self._replica.state.authority
        return [section for section in self._history.domains if authority.get_path(section.domain) is None]

    async def _last_commit_ms(self, segment: Segment) -> int:
        """Returns the Unix time of a segment's last commit, in milliseconds."""
        [(_, commit)] = await self._log.read(segment.end - 1, 1)
        return event_pb2.Commit.FromString(commit).time_ms

    async def _prune(self, segments: Sequence[Segment], cutoffs: dict[str, RetentionCutoff]) -> None:
        """Removes expired events from the segments in a worker process, then deletes the original files."""
        await self.copy_all()  # Segments may have been archived since the last copy.
        state, directory = self._replica.state, self._log.directory
        own_domain = self._replica.config.controller.domain
        progress = await self._load_progress()
        newly_held_domains = {stream.domain for stream in state.streams}.difference(cutoffs, progress.held)
        if newly_held_domains:
            await self._save_progress(replace(progress, held=[*progress.held, *newly_held_domains]))
        job = PruningJob(
            str(directory.path),
            [directory.segment_path(segment).name for segment in segments],
            [
                (stream.domain, *stream.origin, int(stream.lane))
                for stream in state.streams
                if stream.domain in cutoffs and can_prune_stream(state, own_domain, stream)
            ],
            cutoffs,
        )
        removed_count = int(await run_module("controller.replica.pruning_worker", stdin=job.to_json()))
        await self._log.delete_replaced_segments(only=segments)
        _log.info(
            "pruned expired events",
            extra={"removed": removed_count, "first": segments[0].first, "end": segments[-1].end},
        )


def _open_copies(location: str) -> SegmentCopies:
    try:
        from controller.eventlog.archive.copies import SegmentCopies  # Optional dependency.

        return SegmentCopies(location)
    except ImportError as error:
        raise ConfigError(
            f"history.copies requires {error.name}, which is not installed; run pip install '.[archive]'"
        ) from error
    except (ValueError, OSError) as error:
        raise ConfigError(f"history.copies {location!r} cannot be used: {error}") from error


def _find_candidate_groups(segments: Sequence[Segment]) -> list[Sequence[Segment]]:
    """Returns, for each level, the first group of adjacent segments that is large enough for a pruning job."""
    by_level: dict[int, Sequence[Segment]] = {}
    start_index = 0
    for index, segment in enumerate(segments):
        if segment.level != segments[start_index].level:
            start_index = index
        is_full = index - start_index + 1 == SEGMENTS_PER_JOB
        if is_full:
            if segment.level < MAX_EARLY_PRUNING_LEVEL:
                by_level.setdefault(segment.level, segments[start_index : index + 1])
            start_index = index + 1
    return list(by_level.values())
