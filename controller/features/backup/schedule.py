"""Makes backups of a replica on a schedule. Each one is restored on trial at once, by a process of its own.

A backup gets its final name only after that. So every file with such a name could be restored once, and the names in
the directory are all that a start has to know. One that failed the trial is kept under another name until a later one
succeeds: perhaps only the room for the trial was missing.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import aclosing, suppress
from datetime import UTC, datetime
from pathlib import Path

from controller.eventlog.child_process import ChildFailed, run_module
from controller.eventlog.disk import MIB, space_at
from controller.eventlog.errors import LogError
from controller.features.backup.making import BackupMaker
from controller.fleet.attention.signals import BackupSignal
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import utc_now
from controller.scheduling.tasks import open_in_thread
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from souverix.formats.backup.keys import key_file
from souverix.formats.backup.layout import ENCRYPTED, PLAIN, TIME_FORMAT, file_name
from souverix.trust.durable_files import sync_directory
from souverix.trust.errors import TrustError
from souverix.trust.keys import EncryptionKey

#: Longest pause after a failure, in seconds. A large log is not copied again and again meanwhile.
RETRY_S = 900.0

#: Seconds from a change of keys to the backup that has them. A rotation changes them several times.
KEYS_SETTLE_S = 60.0

#: Space that backups leave free: the disk may be that of the event log.
RESERVED_BYTES = 1024**3

#: Added to the name of a backup that was not restored on trial yet.
UNTESTED = ".untested"

_log = logging.getLogger(__name__)


class BackupFailed(Exception):
    """There is no room for a backup, or it could not be restored on trial."""


class BackupSchedule:
    """The scheduled backups of one replica. Call `run` to run it."""

    def __init__(self, replica: Replica, new_backup: Callable[[], BackupMaker]) -> None:
        self._replica = replica
        self._new_backup = new_backup
        self._settings = replica.config.backup
        self._directory = Path(self._settings.directory)
        identity = replica.config.controller
        self._prefix = f"{identity.id}-{identity.replica}-"
        #: Matches no backup of another replica, whatever its id is.
        self._name_pattern = f"{self._prefix}????????T??????Z.tar*"
        self._scratch = self._directory / f".{self._prefix}scratch"
        #: None until the directory has been read.
        self.status: BackupSignal | None = None

    def signals(self) -> list[BackupSignal]:
        """Returns the status for the attention queue, once it is known."""
        return [] if self.status is None else [self.status]

    def gauges(self) -> Iterator[GaugeValue]:
        """Yields the age of the newest backup, if there is one."""
        if self.status is not None and self.status.newest_s is not None:
            yield catalogue.BACKUP_AGE, time.time() - self.status.newest_s

    async def run(self) -> None:
        """Makes backups until cancelled. After a start, it continues with the schedule that the files show."""
        await self._replica.replayed()
        interval_s = self._settings.interval_h * 3600
        problem, pause_s = "", 0.0
        while True:
            newest_s = await asyncio.to_thread(self._newest)
            self.status = BackupSignal(newest_s, interval_s, problem)
            due_s = newest_s + interval_s - time.time() if newest_s is not None else 0.0
            await asyncio.sleep(pause_s)
            await self._wait_until_due(due_s - pause_s, newest_s)
            try:
                await self._make()
                problem, pause_s = "", 0.0
            except (BackupFailed, LogError, TrustError, OSError) as error:
                problem, pause_s = str(error), min(interval_s, RETRY_S)
                _log.error("scheduled backup failed", extra={"error": problem})
            except Exception as error:  # noqa: BLE001 no backup may end the controller
                problem, pause_s = repr(error), min(interval_s, RETRY_S)
                _log.exception("scheduled backup failed", extra={"error": problem})

    async def _wait_until_due(self, due_s: float, newest_s: float | None) -> None:
        """Waits for `due_s` seconds, or until the controller has keys that the newest backup lacks."""
        keys = self._replica.keys
        if due_s <= 0 or not self._settings.encrypt_to:
            await asyncio.sleep(max(0.0, due_s))
        else:
            # They may have changed before the start. Names of backups have whole seconds.
            if (
                newest_s is not None
                and newest_s + 1 < keys.store.shared.version / 1000 <= time.time()
            ):
                keys.changed.set()
            with suppress(TimeoutError):
                async with asyncio.timeout(due_s):
                    await keys.changed.wait()
                    await asyncio.sleep(KEYS_SETTLE_S)
        keys.changed.clear()

    async def _make(self) -> None:
        """Makes a backup, restores it on trial, and deletes old ones."""
        began_s = time.monotonic()
        await asyncio.to_thread(self._clear_scratch)
        try:
            backup = self._new_backup()
            manifest = await backup.begin()
            await asyncio.to_thread(self._delete_oldest)  # `backup.kept` may be lower than it was.
            self._check_disk_space(manifest.estimated_bytes)
            path = self._directory / file_name(manifest)
            await self._write(backup, self._scratch / path.name)
            untested = await asyncio.to_thread(self._put_untested, path.name)
            await self._restore_on_trial(untested, backup.key)
            size_bytes = await asyncio.to_thread(self._put_tested, untested, path)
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

    def _put_untested(self, name: str) -> Path:
        """Moves a complete backup out of the scratch directory, instead of earlier ones that failed their trial."""
        for earlier in self._directory.glob(self._name_pattern + UNTESTED):
            earlier.unlink()
        return (self._scratch / name).rename(self._directory / f"{name}{UNTESTED}")

    def _put_tested(self, untested: Path, path: Path) -> int:
        """Gives a backup its name, and deletes the oldest ones. Returns its size in bytes."""
        untested.rename(path)
        self._delete_oldest()
        sync_directory(self._directory)
        return path.stat().st_size

    def _delete_oldest(self) -> None:
        """Deletes all but the backups to keep. Those with a time in the future go first: their clock was wrong."""
        now = self._prefix + utc_now().strftime(TIME_FORMAT)
        tested = sorted(self._tested(), key=lambda path: path.name.partition(".")[0] <= now)
        for old in tested[: -self._settings.kept]:
            old.unlink()

    def _check_disk_space(self, size_bytes: int) -> None:
        """Checks that the disk has room for a backup, and for its restore. Raises `BackupFailed`, `OSError`."""
        needed_bytes, free_bytes = (
            2 * size_bytes + RESERVED_BYTES,
            space_at(self._directory).free_bytes,
        )
        if free_bytes < needed_bytes:
            raise BackupFailed(
                f"{self._directory} has {free_bytes // MIB} MiB free, and {needed_bytes // MIB} are needed for a "
                "backup and its restore on trial: make room, or lower backup.kept"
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
        secret = key_file(key) if key is not None else b""
        try:
            await run_module("controller.main", *arguments, stdin=secret)
        except ChildFailed as error:
            raise BackupFailed(f"{path} cannot be restored: {error}") from error

    def _tested(self) -> list[Path]:
        """Returns the backups that were restored on trial, the oldest first."""
        paths = self._directory.glob(self._name_pattern)
        return sorted(path for path in paths if path.name.endswith((PLAIN, ENCRYPTED)))

    def _newest(self) -> float | None:
        """Returns when the newest of them was begun, in seconds since the epoch. Ignores times in the future."""
        now_s = time.time()
        for path in reversed(self._tested()):
            with suppress(ValueError):
                begun = datetime.strptime(
                    path.name[len(self._prefix) :].partition(".")[0], TIME_FORMAT
                )
                begun_s = begun.replace(tzinfo=UTC).timestamp()
                if begun_s <= now_s:
                    return begun_s
        return None
