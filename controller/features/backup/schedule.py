"""Creates scheduled backups, and verifies each with a test restore in a separate process.

A backup gets its final file name only after the test restore succeeds. The file names are therefore the only state
needed to resume the schedule after a restart. A backup that fails the test keeps an ".untested" suffix until the next
backup replaces it, because the test may only have run out of disk space.

Membership and key changes trigger extra backups (`changes.py`). These form a separate series, so they never evict a
scheduled backup or shift the schedule.
"""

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
from controller.features.backup.builder import BackupBuilder
from controller.features.backup.changes import UnsavedChanges
from controller.fleet.attention.signals import BackupSignal
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import utc_now
from controller.scheduling.tasks import open_in_thread
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from souverix.files import sync_directory
from souverix.formats.backup.keys import format_key_file
from souverix.formats.backup.layout import ENCRYPTED_SUFFIX, PLAIN_SUFFIX, TIME_FORMAT, file_name, file_name_pattern
from souverix.trust.errors import TrustError
from souverix.trust.keys import EncryptionKey

#: Maximum delay before retrying a failed backup, in seconds. Long enough to avoid constantly copying a large log.
RETRY_S = 900.0

#: Delay from the first unsaved change to its backup. Later changes share that backup, and do not postpone it.
CHANGE_DELAY_S = 60.0

#: Number of change-triggered backups to retain.
CHANGE_BACKUPS_KEPT = 2

#: Cooldown before a change-triggered backup, as a multiple of the previous backup's duration (capped at `RETRY_S`).
#: Without it, a steady stream of revocations would keep a large controller backing up continuously.
COOLDOWN_FACTOR = 4

#: Disk space that backups must leave free, because the event log may share the disk.
RESERVED_BYTES = 1024**3

#: File name suffix for a backup that has not passed its test restore.
UNTESTED_SUFFIX = ".untested"

_log = logging.getLogger(__name__)


class BackupFailed(Exception):
    """There is not enough disk space for a backup, or its test restore failed."""


@dataclass(slots=True)
class _BackupSeries:
    """The backups that share a trigger and a retention limit."""

    #: Appended to the timestamp in file names.
    tag: str
    retention_count: int
    #: Free space required to create a backup, as a multiple of its size.
    space_factor: int
    #: Earliest next attempt, in monotonic seconds.
    not_before_s: float = -math.inf
    #: The error from the last attempt, or empty if it succeeded.
    problem: str = ""


class BackupSchedule:
    """Creates, tests and prunes a replica's automatic backups."""

    def __init__(self, replica: Replica, new_backup: Callable[[], BackupBuilder]) -> None:
        self._replica = replica
        self._new_backup = new_backup
        self._settings = replica.config.backup
        self._directory = Path(self._settings.directory)
        identity = replica.config.controller
        self._prefix = f"{identity.id}-{identity.replica}-"
        self._interval_s = self._settings.interval_h * 3600
        # The test restore doubles the space needed. A change-triggered backup must also leave space for a scheduled
        # backup.
        self._scheduled_series = _BackupSeries("", self._settings.keep, space_factor=2)
        self._on_change = _BackupSeries("-change", CHANGE_BACKUPS_KEPT, space_factor=3)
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
        """Creates backups until cancelled, resuming the schedule from the existing backup files."""
        await self._replica.wait_until_replayed()
        with self._changes.track():
            all_series = (self._scheduled_series, self._on_change)
            times_s = [await asyncio.to_thread(self._get_latest_backup_time_s, series) for series in all_series]
            await self._changes.load(max(time_s or 0.0 for time_s in times_s))
            while True:
                newest_s = await asyncio.to_thread(self._get_latest_backup_time_s, self._scheduled_series)
                problem = self._scheduled_series.problem or self._on_change.problem
                self.status = BackupSignal(newest_s, self._interval_s, problem)
                await self._attempt(await self._wait_until_due(newest_s))

    async def _wait_until_due(self, last_backup_s: float | None) -> _BackupSeries:
        """Waits until a backup is due and returns its series. `last_backup_s` is the last scheduled backup time."""
        wait_s = last_backup_s + self._interval_s - time.time() if last_backup_s is not None else 0.0
        scheduled_s = max(time.monotonic() + wait_s, self._scheduled_series.not_before_s)
        with suppress(TimeoutError):
            async with asyncio.timeout(scheduled_s - time.monotonic()):
                changed_s = await self._changes.wait_for_change()
                due_s = max(changed_s + CHANGE_DELAY_S, self._on_change.not_before_s)
                await asyncio.sleep(due_s - time.monotonic())
                if time.monotonic() < scheduled_s:
                    return self._on_change
        return self._scheduled_series

    async def _attempt(self, series: _BackupSeries) -> None:
        """Creates a backup, and records the outcome."""
        start_s = time.monotonic()
        try:
            with self._changes.saving():
                await self._create_backup(series)
        except (BackupFailed, LogError, TrustError, OSError) as error:
            series.problem = str(error)
            _log.error("scheduled backup failed", extra={"error": series.problem})
        except Exception as error:  # noqa: BLE001 must not crash the controller
            series.problem = repr(error)
            _log.exception("scheduled backup failed", extra={"error": series.problem})
        else:
            series.problem = self._on_change.problem = ""
            cooldown_s = min(COOLDOWN_FACTOR * (time.monotonic() - start_s), RETRY_S)
            self._on_change.not_before_s = time.monotonic() + cooldown_s
            return
        retry_s = time.monotonic() + min(self._interval_s, RETRY_S)
        series.not_before_s = self._on_change.not_before_s = retry_s

    async def _create_backup(self, series: _BackupSeries) -> None:
        """Creates a backup, runs its test restore, and prunes old backups."""
        start_s = time.monotonic()
        await asyncio.to_thread(self._clear_scratch)
        try:
            backup = self._new_backup()
            manifest = await backup.prepare()
            # Prune first, in case `backup.keep` has been lowered.
            await asyncio.to_thread(self._delete_oldest, series)
            self._check_disk_space(series.space_factor * manifest.estimated_bytes)
            path = self._directory / file_name(manifest, series.tag)
            await self._write(backup, self._scratch / path.name)
            untested_path = await asyncio.to_thread(self._put_untested, series, path.name)
            await self._run_test_restore(untested_path, backup.key)
            size_bytes = await asyncio.to_thread(self._put_tested, series, untested_path, path)
        finally:
            await asyncio.to_thread(shutil.rmtree, self._scratch, ignore_errors=True)
        _log.info(
            "backup created and verified by a test restore",
            extra={"path": str(path), "bytes": size_bytes, "seconds": round(time.monotonic() - start_s, 1)},
        )

    def _clear_scratch(self) -> None:
        """Creates an empty scratch directory, removing any files left behind by a crash."""
        shutil.rmtree(self._scratch, ignore_errors=True)
        self._scratch.mkdir(parents=True, mode=0o700)

    def _put_untested(self, series: _BackupSeries, name: str) -> Path:
        """Moves a finished backup out of the scratch directory, replacing earlier untested backups."""
        for old_path in self._list_files(series, UNTESTED_SUFFIX):
            old_path.unlink()
        return (self._scratch / name).rename(self._directory / f"{name}{UNTESTED_SUFFIX}")

    def _put_tested(self, series: _BackupSeries, untested_path: Path, path: Path) -> int:
        """Gives a tested backup its final name and prunes old backups. Returns the backup's size in bytes."""
        untested_path.rename(path)
        self._delete_oldest(series)
        if series is self._scheduled_series:
            for superseded_path in self._list_files(self._on_change):
                superseded_path.unlink()
        sync_directory(self._directory)
        return path.stat().st_size

    def _delete_oldest(self, series: _BackupSeries) -> None:
        """Deletes backups beyond the retention limit, starting with any that a wrong clock dated in the future."""
        current_stem = self._prefix + utc_now().strftime(TIME_FORMAT) + series.tag
        backups = sorted(self._list_tested(series), key=lambda path: path.name.partition(".")[0] <= current_stem)
        for old_path in backups[: -series.retention_count]:
            old_path.unlink()

    def _check_disk_space(self, size_bytes: int) -> None:
        """Raises `BackupFailed` unless `size_bytes` plus the reserve are free, or `OSError` if the check fails."""
        needed_bytes, free_bytes = size_bytes + RESERVED_BYTES, get_disk_space(self._directory).free_bytes
        if free_bytes < needed_bytes:
            raise BackupFailed(
                f"{self._directory} has {free_bytes // MIB} MiB free, but a backup and its test "
                f"restore need {needed_bytes // MIB} MiB; free up disk space or lower backup.keep"
            )

    async def _write(self, backup: BackupBuilder, path: Path) -> None:
        await asyncio.to_thread(path.touch, 0o600)
        with await open_in_thread(path, "wb") as file:
            async with aclosing(backup.chunks()) as chunks:
                async for chunk in chunks:
                    await asyncio.to_thread(file.write, chunk)
            file.flush()
            await asyncio.to_thread(os.fsync, file.fileno())

    async def _run_test_restore(self, path: Path, key: EncryptionKey | None) -> None:
        """Runs `souverix-controller restore-drill` in a subprocess, passing the backup's single-use key on stdin."""
        arguments = ["restore-drill", str(path), "--in", str(self._scratch)]
        if key is not None:
            arguments += ["--key-file", "-"]
        secret = format_key_file(key) if key is not None else b""
        try:
            await run_module("controller.main", *arguments, stdin=secret)
        except ChildFailed as error:
            raise BackupFailed(f"{path} cannot be restored: {error}") from error

    def _list_files(self, series: _BackupSeries, suffix: str = "") -> list[Path]:
        """Lists this replica's backup files in a series."""
        identity = self._replica.config.controller
        pattern = f"{file_name_pattern(identity.id, identity.replica)}{series.tag}.tar*{suffix}"
        return list(self._directory.glob(pattern))

    def _list_tested(self, series: _BackupSeries) -> list[Path]:
        """Lists the backups that passed their test restore, oldest first."""
        paths = self._list_files(series)
        return sorted(path for path in paths if path.name.endswith((PLAIN_SUFFIX, ENCRYPTED_SUFFIX)))

    def _get_latest_backup_time_s(self, series: _BackupSeries) -> float | None:
        """Returns the start time of the latest tested backup in Unix seconds, ignoring future-dated files."""
        now_s = utc_now().timestamp()
        for path in reversed(self._list_tested(series)):
            with suppress(ValueError):
                start_time = datetime.strptime(
                    path.name[len(self._prefix) :].partition(".")[0], TIME_FORMAT + series.tag
                )
                start_s = start_time.replace(tzinfo=UTC).timestamp()
                if start_s <= now_s:
                    return start_s
        return None
