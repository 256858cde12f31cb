"""Tests retention and failure handling of scheduled backups."""

import asyncio
import stat
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from controller.config.sections import BackupSection
from controller.content.blobs import BlobStore
from controller.features.backup import schedule
from controller.features.backup.builder import BackupBuilder, BackupSources
from controller.features.backup.schedule import BackupSchedule
from controller.scheduling.tasks import cancel_and_wait
from souverix.formats.backup.keys import new_key
from souverix.payloads.files import PayloadStore
from tests.support.clock import Clock
from tests.unit.controller.replica.compacting_replica import CompactingReplica, leader
from tools.lab.waiting import until

__all__ = ["leader"]


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The backup directory. Every restore drill succeeds."""

    async def trial(*_: str, stdin: bytes) -> bytes:
        return b""

    monkeypatch.setattr(schedule, "run_module", trial)
    monkeypatch.setattr(schedule, "RESERVED_BYTES", 0)
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


def earlier(directory: Path, year: int) -> Path:
    """Creates a backup that is dated in the given year."""
    path = directory / f"zone-control-r1-{year}0101T000000Z.tar"
    path.touch()
    return path


def backups(directory: Path) -> list[Path]:
    return [*directory.glob("*.tar"), *directory.glob("*.tar.age")]


async def attempt(at: CompactingReplica, directory: Path, new_backup: Callable[[], BackupBuilder] | None = None) -> str:
    """Runs a schedule that keeps one backup, until its first attempt has ended. Returns the problem, if any."""
    replica = at.replica
    replica.config = replace(replica.config, backup=BackupSection(str(directory), keep=1))
    stores = BlobStore(directory.parent / "values"), PayloadStore(directory.parent / "payloads", 0)
    new_backup = new_backup or (lambda: BackupBuilder(BackupSources(replica, *stores, None)))
    scheduled = BackupSchedule(replica, new_backup)
    task = asyncio.create_task(scheduled.run())

    def has_ended() -> bool:
        signal = scheduled.status
        is_new = signal is not None and (signal.newest_s or 0) > 1e9
        return task.done() or is_new or (signal is not None and bool(signal.problem))

    await until(has_ended, "the end of an attempt")
    assert not task.done(), task.exception()
    await cancel_and_wait(task)
    assert scheduled.status is not None
    return scheduled.status.problem


async def test_only_its_owner_can_read_a_backup(leader: CompactingReplica, directory: Path) -> None:
    assert not await attempt(leader, directory)
    [file] = backups(directory)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600


async def test_future_dated_backup_does_not_displace_new_ones(leader: CompactingReplica, directory: Path) -> None:
    misdated = earlier(directory, 2999)
    assert not await attempt(leader, directory)
    [file] = backups(directory)
    assert file != misdated


async def test_lowering_retention_frees_space_before_the_next_backup(
    leader: CompactingReplica, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schedule, "RESERVED_BYTES", 1 << 62)
    *_, newest = (earlier(directory, year) for year in (1991, 1992, 1993))
    assert "lower backup.keep" in await attempt(leader, directory)
    assert backups(directory) == [newest]


async def test_backup_failure_never_stops_the_controller(leader: CompactingReplica, directory: Path) -> None:
    def fail() -> BackupBuilder:
        raise ValueError("unforeseen")

    assert "unforeseen" in await attempt(leader, directory, fail)


async def test_new_keys_are_backed_up_long_before_the_next_backup_is_due(
    leader: CompactingReplica, directory: Path, clock: Clock
) -> None:
    replica = leader.replica
    settings = BackupSection(str(directory), encrypt_to=new_key()[1])
    replica.config = replace(replica.config, backup=settings)
    stores = BlobStore(directory.parent / "values"), PayloadStore(directory.parent / "payloads", 0)
    scheduled = BackupSchedule(replica, lambda: BackupBuilder(BackupSources(replica, *stores, None)))
    task = asyncio.create_task(scheduled.run())
    try:
        await until(lambda: scheduled.status and scheduled.status.newest_s, "the first backup")
        await clock.advance(seconds=2 * schedule.CHANGE_DELAY_S)
        assert len(backups(directory)) == 1
        await replica.keys.share(replica.journal(), {"entry": b"1"})
        await clock.advance(seconds=schedule.CHANGE_DELAY_S)
        await until(lambda: len(backups(directory)) == 2, "another backup")
    finally:
        await cancel_and_wait(task)
