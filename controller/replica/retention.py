"""Keeps the history in this replica's archive as long as configured. Every replica runs this task for its own archive.
Replicas that share one take turns.

Several segments are shortened together, because an event can only go if the one that replaced it is among them. What is
left is shortened again later, together with its neighbours. So each event is rewritten a few times at most, and of a
value that changes all the time only a few old versions are left.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING

from controller.config.history import DomainHistorySection, HistoryRetention, HistorySection
from controller.config.sections import ConfigError
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.archive.progress import PruningProgress
from controller.eventlog.archive.segment import Segment
from controller.eventlog.child_process import run_module
from controller.eventlog.errors import LogError
from controller.replica.replica import Replica
from controller.replica.shortening import Cutoff, Job
from controller.scheduling.steady_clock import PacedClock, boot_clock_ms
from federation.state.state import FederationState
from federation.storage.retention import can_compact
from souverix.internal.v1 import event_pb2

if TYPE_CHECKING:
    from controller.eventlog.archive.copies import SegmentCopies

_log = logging.getLogger(__name__)

#: Interval in seconds between two searches for old segments. History is kept for days, so a few minutes do not matter.
INTERVAL_S = 300.0

#: Number of segments that are shortened together, some 64 MiB of commits.
SEGMENTS_PER_JOB = 16

#: Maximum number of times a segment is shortened before all its events are old. By then, it has been merged with 4,096
#: others.
EARLY_LEVELS = 3

#: Share of the log's limit from which on less history is kept than configured.
DISK_PRESSURE_SHARE = 0.8

#: Shares of the configured times that are tried in turn when space is tight: for reports, and for everything else.
_RETENTION_STEPS = ((1 / 4, 1), (1 / 16, 1), (0, 1), (0, 1 / 4), (0, 1 / 16), (0, 0))

_DAY_MS = 86_400_000


def history_of(history: HistorySection, state: FederationState, domain: str) -> HistoryRetention:
    """Returns the settings that are in force for a domain."""
    return history.of(state.authority.path_of(domain) or (domain,))


class Retention:
    """Removes old events from one replica's archive. Call `run` to run it."""

    def __init__(self, replica: Replica, log: ArchivedLog, history: HistorySection) -> None:
        """Raises `ConfigError` if nothing can be copied to the configured place."""
        self._replica = replica
        self._log = log
        self._history = history
        self._copies = _copies(history.copies) if history.copies else None
        #: Segments whose whole history was removed to free space. Shortening them again would gain nothing.
        self._without_history: set[Segment] = set()
        self._clock: PacedClock | None = None

    async def run(self) -> None:
        """Shortens the archive regularly, until cancelled."""
        await self._replica.replayed()
        while True:
            try:
                await self.run_once(self._replica.steady_clock.now_ms(), boot_clock_ms())
            except (LogError, OSError) as error:
                _log.error("failed to remove old events", extra={"error": str(error)})
            await asyncio.sleep(INTERVAL_S)

    async def run_once(self, now_ms: int, boot_ms: int) -> None:
        """Runs one pass, unless another replica with the same archive is running one.

        `now_ms` counts from the epoch, `boot_ms` from the start of the machine. Raises `OSError` and `LogError`.
        """
        for each in self._unknown_domains():
            _log.log(
                logging.ERROR if each.hold else logging.WARNING,
                "unknown domain in history.domains; a hold on it stops all removal of history",
                extra={"named": each.domain, "hold": each.hold},
            )
        await self._log.delete_temporary_files()
        if not self._log.segments:
            return
        paced_ms = await self._paced_ms(now_ms, boot_ms)
        lock = await asyncio.to_thread(self._log.directory.lock)
        with lock or nullcontext():
            # Another replica may have removed events that are on hold here. Then only the replaced files have them.
            await self._log.drop_replaced(only=() if self._history.has_hold else None)
            if lock is not None:
                await self.copy_all()
                await self._remove_released(paced_ms)
                while await self.shorten_next(paced_ms):
                    pass
                # The paced clock may lag so far that no space could be freed.
                await self.make_room(now_ms)

    async def _paced_ms(self, now_ms: int, boot_ms: int) -> int:
        """Returns the time by which history ages. It starts from the archive, since the wall clock may be wrong."""
        if self._clock is None:
            segments = self._log.only_archived() or self._log.segments[:1]
            self._clock = PacedClock(await self._last_ms(segments[-1]), boot_ms)
        return self._clock.follow(now_ms, boot_ms)

    async def copy_all(self) -> None:
        """Copies all segments that still have all their events. Raises `OSError` and `LogError`."""
        if self._copies is None:
            return
        copied = 0
        for segment in list(self._log.segments):
            copied += not segment.level and await self._copies.add(self._log.directory, segment)
        if copied:
            _log.info("copied the archive", extra={"files": copied, "to": self._copies.location})

    async def shorten_next(self, now_ms: int) -> bool:
        """Shortens the next segments that are old enough at a time in milliseconds since the epoch.

        Returns False if there are none. Raises `OSError` and `LogError`.
        """
        cutoffs = self._cutoffs(now_ms)
        times_ms = [ms for each in cutoffs.values() for ms in (each.reports_ms, each.state_ms)]
        segments = self._log.only_archived()
        for parts in _candidates(segments):
            if await self._last_ms(parts[-1]) < max(times_ms, default=0):
                await self._shorten(parts, cutoffs)
                return True
        finished_to = (await self._progress()).finished_to
        parts = [each for each in segments if each.end > finished_to][:SEGMENTS_PER_JOB]
        # Events that are too young in this last pass would stay forever.
        if len(parts) < SEGMENTS_PER_JOB or await self._last_ms(parts[-1]) >= min(
            times_ms, default=0
        ):
            return False
        await self._shorten(parts, cutoffs)
        await self._save_progress(replace(await self._progress(), finished_to=parts[-1].end))
        return True

    async def _remove_released(self, now_ms: int) -> None:
        """Shortens all shortened segments again, if they have old events of a domain whose hold was lifted."""
        cutoffs, on_hold = self._cutoffs(now_ms), (await self._progress()).held
        if cutoffs.keys().isdisjoint(on_hold):
            return
        segments = self._log.only_archived()
        for first in range(0, len(segments), SEGMENTS_PER_JOB):
            parts = segments[first : first + SEGMENTS_PER_JOB]
            if any(part.level for part in parts):
                await self._shorten(parts, cutoffs)
        # Nothing counts as finished: the domain may keep its history for longer than the others.
        await self._save_progress(
            PruningProgress(held=[each for each in on_hold if each not in cutoffs])
        )

    async def _progress(self) -> PruningProgress:
        return await asyncio.to_thread(
            PruningProgress.read, self._log.directory.path, self._replica.log_nonce
        )

    async def _save_progress(self, progress: PruningProgress) -> None:
        await asyncio.to_thread(progress.write, self._log.directory.path, self._replica.log_nonce)

    async def make_room(self, now_ms: int) -> None:
        """Shortens the retention step by step while the log is near its disk limit.

        Raises `OSError` and `LogError`.
        """
        if not self._cutoffs(now_ms):
            return
        for share_of_reports, share_of_state in _RETENTION_STEPS:
            segments = self._log.only_archived()
            for first in range(0, len(segments), SEGMENTS_PER_JOB):
                if (await self._log.storage()).used_share < DISK_PRESSURE_SHARE:
                    return
                parts = segments[first : first + SEGMENTS_PER_JOB]
                if not self._without_history.issuperset(parts):
                    cutoffs = self._cutoffs(now_ms, share_of_reports, share_of_state)
                    await self._shorten(parts, cutoffs)
        end = segments[-1].end if segments else 0
        self._without_history = {each for each in self._log.segments if each.end <= end}

    def _cutoffs(
        self, now_ms: int, share_of_reports: float = 1, share_of_state: float = 1
    ) -> dict[str, Cutoff]:
        """Returns the cutoffs by domain, without those on hold. The shares are of the configured times."""
        if any(each.hold for each in self._unknown_domains()):
            return {}  # Any domain may be the one that was meant.
        state = self._replica.state
        return {
            domain: Cutoff(
                now_ms - int(retention.reports_days * share_of_reports * _DAY_MS),
                now_ms - int(retention.state_days * share_of_state * _DAY_MS),
            )
            for domain in {stream.domain for stream in state.streams}
            if not (retention := history_of(self._history, state, domain)).hold
        }

    def _unknown_domains(self) -> list[DomainHistorySection]:
        """Returns the settings for domains that are not known here."""
        authority = self._replica.state.authority
        return [each for each in self._history.domains if authority.path_of(each.domain) is None]

    async def _last_ms(self, segment: Segment) -> int:
        """Returns when the last commit of a segment was made, in milliseconds since the epoch."""
        [(_, commit)] = await self._log.read(segment.end - 1, 1)
        return event_pb2.Commit.FromString(commit).time_ms

    async def _shorten(self, parts: Sequence[Segment], cutoffs: dict[str, Cutoff]) -> None:
        await self.copy_all()  # Segments may have been archived since the last copy.
        state, directory = self._replica.state, self._log.directory
        own_domain = self._replica.config.controller.domain
        progress = await self._progress()
        on_hold = {stream.domain for stream in state.streams}.difference(cutoffs, progress.held)
        if on_hold:
            await self._save_progress(replace(progress, held=[*progress.held, *on_hold]))
        job = Job(
            str(directory.path),
            [directory.file_of(part).name for part in parts],
            [
                (stream.domain, *stream.origin, int(stream.lane))
                for stream in state.streams
                if stream.domain in cutoffs and can_compact(state, own_domain, stream)
            ],
            cutoffs,
        )
        removed = int(await run_module("controller.replica.shortening", stdin=job.to_json()))
        await self._log.drop_replaced(only=parts)
        _log.info(
            "removed old events",
            extra={"removed": removed, "first": parts[0].first, "end": parts[-1].end},
        )


def _copies(location: str) -> SegmentCopies:
    try:
        from controller.eventlog.archive.copies import SegmentCopies  # its dependency is optional

        return SegmentCopies(location)
    except ImportError as error:
        raise ConfigError(
            f"history.copies is set, and {error.name} is not installed: run pip install '.[archive]'"
        ) from error
    except (ValueError, OSError) as error:
        raise ConfigError(f"history.copies {location!r} cannot be used: {error}") from error


def _candidates(segments: Sequence[Segment]) -> list[Sequence[Segment]]:
    """Returns, for each level, the first run of adjacent segments that can be shortened together."""
    by_level: dict[int, Sequence[Segment]] = {}
    begin = 0
    for index, segment in enumerate(segments):
        if segment.level != segments[begin].level:
            begin = index
        is_full = index - begin + 1 == SEGMENTS_PER_JOB
        if is_full:
            if segment.level < EARLY_LEVELS:
                by_level.setdefault(segment.level, segments[begin : index + 1])
            begin = index + 1
    return list(by_level.values())
