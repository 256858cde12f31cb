"""Makes backups of a replica on a schedule. Each one is restored on trial at once, by a process of its own.

A backup gets its final name only after that. So every file with such a name could be restored once, and the names in
the directory are all that a start has to know. One that failed the trial is kept under another name until a later one
succeeds: perhaps only the room for the trial was missing.

Some changes trigger an extra backup (`changes.py`). These form a series of their own, so they never evict a scheduled
backup or shift the schedule.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from controller.eventlog.child_process import ChildFailed, run_module
from controller.eventlog.disk import MIB, get_disk_space
from controller.eventlog.errors import LogError
from controller.features.backup.changes import UnsavedChanges
from controller.features.backup.making import BackupMaker
from controller.fleet.attention.signals import BackupSignal
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import utc_now
from controller.scheduling.tasks import open_in_thread
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from souverix.formats.backup.keys import format_key_file
from souverix.formats.backup.layout import ENCRYPTED_SUFFIX, PLAIN_SUFFIX, TIME_FORMAT, file_name
from souverix.trust.durable_files import sync_directory
from souverix.trust.errors import TrustError
from souverix.trust.keys import EncryptionKey

#: Longest pause after a failure, in seconds. A large log is not copied again and again meanwhile.
RETRY_S = 900.0

#: Delay from the first unsaved change to its backup. Later changes share that backup, and do not postpone it.
CHANGE_DELAY_S = 60.0

#: Number of change backups that are kept.
CHANGE_BACKUPS_KEPT = 2

#: After any backup, a change backup waits this many times as long as it took, up to `RETRY_S`. Otherwise a steady
#: stream of revocations would keep a large controller copying its data all the time.
REST_FACTOR = 4

#: Space that backups leave free: the disk may be that of the event log.
RESERVED_BYTES = 1024**3

#: Added to the name of a backup that was not restored on trial yet.
UNTESTED = ".untested"

_log = logging.getLogger(__name__)


class BackupFailed(Exception):
    """There is no room for a backup, or it could not be restored on trial."""


@dataclass(slots=True)
class _Series:
    """The backups that share a trigger and a retention limit."""

    #: Follows the time in their file names.
    tag: str
    kept: int
    #: Free space that one needs, in multiples of its size.
    space_factor: int
    #: Earliest next attempt, in monotonic seconds.
    not_before_s: float = -math.inf
    #: Why the last attempt failed. Empty: it succeeded.
    problem: str = ""


class BackupSchedule:
    """The automatic backups of one replica. Call `run` to run it."""

    def __init__(self, replica: Replica, new_backup: Callable[[], BackupMaker]) -> None:
        self._replica = replica
        self._new_backup = new_backup
        self._settings = replica.config.backup
        self._directory = Path(self._settings.directory)
        identity = replica.config.controller
        self._prefix = f"{identity.id}-{identity.replica}-"
        self._interval_s = self._settings.interval_h * 3600
        # A test restore needs as much space again. A change backup must also leave space for a scheduled one.
        self._scheduled = _Series("", self._settings.keep, space_factor=2)
        self._on_change = _Series("-change", CHANGE_BACKUPS_KEPT, space_factor=3)
        self._changes = UnsavedChanges(replica)
        self._scratch = self._directory / f".{self._prefix}scratch"
        #: None until the directory has been read.
        self.status: BackupSignal | None = None

    def signals(self) -> list[BackupSignal]:
        """Returns the status for the attention queue, once it is known."""
        return [] if self.status is None else [self.status]

    def gauges(self) -> Iterator[GaugeValue]:
        """Yields the age of the newest scheduled backup, if there is one."""
        if self.status is not None and self.status.newest_s is not None:
            yield catalogue.BACKUP_AGE, time.time() - self.status.newest_s

    async def run(self) -> None:
        """Makes backups until cancelled. After a start, it continues with the schedule that the files show."""
        await self._replica.replayed()
        with self._changes.following():
            all_series = (self._scheduled, self._on_change)
            times_s = [await asyncio.to_thread(self._newest, each) for each in all_series]
            await self._changes.load(max(time_s or 0.0 for time_s in times_s))
            while True:
                newest_s = await asyncio.to_thread(self._newest, self._scheduled)
                problem = self._scheduled.problem or self._on_change.problem
                self.status = BackupSignal(newest_s, self._interval_s, problem)
                await self._attempt(await self._wait_until_due(newest_s))

    async def _wait_until_due(self, newest_s: float | None) -> _Series:
        """Waits for the next backup, and returns its series. `newest_s` is the time of the newest scheduled one."""
        wait_s = newest_s + self._interval_s - time.time() if newest_s is not None else 0.0
        scheduled_s = max(time.monotonic() + wait_s, self._scheduled.not_before_s)
        with suppress(TimeoutError):
            async with asyncio.timeout(scheduled_s - time.monotonic()):
                changed_s = await self._changes.oldest()
                due_s = max(changed_s + CHANGE_DELAY_S, self._on_change.not_before_s)
                await asyncio.sleep(due_s - time.monotonic())
                if time.monotonic() < scheduled_s:
                    return self._on_change
        return self._scheduled

    async def _attempt(self, series: _Series) -> None:
        """Creates a backup, and records the outcome."""
        began_s = time.monotonic()
        try:
            with self._changes.saving():
                await self._make(series)
        except (BackupFailed, LogError, TrustError, OSError) as error:
            series.problem = str(error)
            _log.error("scheduled backup failed", extra={"error": series.problem})
        except Exception as error:  # noqa: BLE001 no backup may end the controller
            series.problem = repr(error)
            _log.exception("scheduled backup failed", extra={"error": series.problem})
        else:
            series.problem = self._on_change.problem = ""
            rest_s = min(REST_FACTOR * (time.monotonic() - began_s), RETRY_S)
            self._on_change.not_before_s = time.monotonic() + rest_s
            return
        retry_s = time.monotonic() + min(self._interval_s, RETRY_S)
        series.not_before_s = self._on_change.not_before_s = retry_s

    async def _make(self, series: _Series) -> None:
        """Makes a backup, restores it on trial, and deletes old ones."""
        began_s = time.monotonic()
        await asyncio.to_thread(self._clear_scratch)
        try:
            backup = self._new_backup()
            manifest = await backup.begin()
            # `backup.keep` may be lower than it was.
            await asyncio.to_thread(self._delete_oldest, series)
            self._check_disk_space(series.space_factor * manifest.estimated_bytes)
            path = self._directory / file_name(manifest, series.tag)
            await self._write(backup, self._scratch / path.name)
            untested = await asyncio.to_thread(self._put_untested, series, path.name)
            await self._restore_on_trial(untested, backup.key)
            size_bytes = await asyncio.to_thread(self._put_tested, series, untested, path)
        finally:
            await asyncio.to_thread(shutil.rmtree, self._scratch, ignore_errors=True)
        _log.info(
            "backup created and verified by a test restore",
            extra={
                "path": str(path),
                "bytes": size_bytes,
                "seconds": round(time.monotonic() - began_s, 1),
            },
        )

    def _clear_scratch(self) -> None:
        """Makes an empty directory for what is not complete. A process that was killed may have left one."""
        shutil.rmtree(self._scratch, ignore_errors=True)
        self._scratch.mkdir(parents=True, mode=0o700)

    def _put_untested(self, series: _Series, name: str) -> Path:
        """Moves a complete backup out of the scratch directory, instead of earlier ones that failed their trial."""
        for earlier in self._files(series, UNTESTED):
            earlier.unlink()
        return (self._scratch / name).rename(self._directory / f"{name}{UNTESTED}")

    def _put_tested(self, series: _Series, untested: Path, path: Path) -> int:
        """Gives a backup its name, and deletes the oldest ones. Returns its size in bytes."""
        untested.rename(path)
        self._delete_oldest(series)
        if series is self._scheduled:
            for superseded in self._files(self._on_change):
                superseded.unlink()
        sync_directory(self._directory)
        return path.stat().st_size

    def _delete_oldest(self, series: _Series) -> None:
        """Deletes all but the backups to keep. Those with a time in the future go first: their clock was wrong."""
        now = self._prefix + utc_now().strftime(TIME_FORMAT) + series.tag
        tested = sorted(self._tested(series), key=lambda path: path.name.partition(".")[0] <= now)
        for old in tested[: -series.kept]:
            old.unlink()

    def _check_disk_space(self, size_bytes: int) -> None:
        """Checks that the disk has `size_bytes` free, beyond the reserve. Raises `BackupFailed`, `OSError`."""
        needed_bytes, free_bytes = (
            size_bytes + RESERVED_BYTES,
            get_disk_space(self._directory).free_bytes,
        )
        if free_bytes < needed_bytes:
            raise BackupFailed(
                f"{self._directory} has {free_bytes // MIB} MiB free, and {needed_bytes // MIB} are needed for a "
                "backup and its restore on trial: make room, or lower backup.keep"
            )

    async def _write(self, backup: BackupMaker, path: Path) -> None:
        await asyncio.to_thread(path.touch, 0o600)
        with await open_in_thread(path, "wb") as file:
            async with aclosing(backup.pieces()) as pieces:
                async for piece in pieces:
                    await asyncio.to_thread(file.write, piece)
            file.flush()
            await asyncio.to_thread(os.fsync, file.fileno())

    async def _restore_on_trial(self, path: Path, key: EncryptionKey | None) -> None:
        """Runs `souverix-controller restore-drill`. It opens the backup with the backup's own key."""
        arguments = ["restore-drill", str(path), "--in", str(self._scratch)]
        if key is not None:
            arguments += ["--key-file", "-"]
        secret = format_key_file(key) if key is not None else b""
        try:
            await run_module("controller.main", *arguments, stdin=secret)
        except ChildFailed as error:
            raise BackupFailed(f"{path} cannot be restored: {error}") from error

    def _files(self, series: _Series, suffix: str = "") -> list[Path]:
        """Returns the files of a series. The pattern matches no backup of another replica, whatever its id is."""
        pattern = f"{self._prefix}????????T??????Z{series.tag}.tar*{suffix}"
        return list(self._directory.glob(pattern))

    def _tested(self, series: _Series) -> list[Path]:
        """Returns the backups that were restored on trial, the oldest first."""
        paths = self._files(series)
        return sorted(
            path for path in paths if path.name.endswith((PLAIN_SUFFIX, ENCRYPTED_SUFFIX))
        )

    def _newest(self, series: _Series) -> float | None:
        """Returns when the newest of them was begun, in seconds since the epoch. Ignores times in the future."""
        now_s = utc_now().timestamp()
        for path in reversed(self._tested(series)):
            with suppress(ValueError):
                begun = datetime.strptime(
                    path.name[len(self._prefix) :].partition(".")[0], TIME_FORMAT + series.tag
                )
                begun_s = begun.replace(tzinfo=UTC).timestamp()
                if begun_s <= now_s:
                    return begun_s
        return None
