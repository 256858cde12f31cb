"""The store's part of the log stays within its budget, and whoever still needs it holds it, within bounds."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from controller.eventlog.archive.directory import ArchiveDirectory
from controller.replica import compaction
from federation.events.aspects import POLICY
from federation.events.identifiers import Key
from tests.unit.controller.replica.compacting import (
    BUDGET_BYTES,
    SEGMENT_BYTES,
    Compacting,
    master,
    small_segments,
)
from tools.lab.waiting import DEADLINE_S, until

__all__ = ["master", "small_segments"]


async def test_a_small_log_is_left_alone(master: Compacting) -> None:
    await master.write(3)
    await master.compaction.run_once()
    assert master.log.segments == []
    storage = master.replica.log_storage
    assert storage is not None
    assert (storage.start, storage.archived_to, storage.archive_bytes) == (0, 0, 0)


async def test_within_the_budget_commits_are_archived_and_kept(master: Compacting) -> None:
    await master.write(20)
    await master.stored()
    await master.compaction.run_once()
    assert 2 * SEGMENT_BYTES < master.kept_bytes() <= BUDGET_BYTES
    assert master.log.start == 0


async def test_beyond_the_budget_the_older_half_leaves_the_store(master: Compacting) -> None:
    await master.write(120)
    await master.stored()
    before = (await master.log.store.space()).file_bytes
    await master.compaction.run_once()

    assert 0 < master.kept_bytes() <= BUDGET_BYTES * compaction.TRIM_TARGET_SHARE
    assert master.log.start > 60
    storage = master.replica.log_storage
    assert storage is not None
    assert storage.start == master.log.start
    assert storage.archived_to == master.log.archived_to > master.log.start
    assert storage.archived_commit_bytes > storage.archive_bytes > 0
    assert storage.store.file_bytes < before / 2
    assert await master.all_offsets() == list(range(master.replica.state.next_offset))
    commits = await master.replica.read_commits(3, 1)
    assert commits[0].offset == 3


async def test_what_the_read_model_does_not_have_yet_stays(
    master: Compacting, monkeypatch: pytest.MonkeyPatch
) -> None:
    await master.write(120)
    await master.stored()
    monkeypatch.setattr(type(master.replica.store), "durable_to", 30)
    await master.compaction.run_once()
    assert 0 < master.log.start <= 30


async def test_a_replica_that_is_behind_holds_the_log_up_to_a_bound(
    master: Compacting, caplog: pytest.LogCaptureFixture
) -> None:
    await master.write(50)
    await master.stored()
    await master.stored_log.note_archived("r2", 10)
    await master.compaction.run_once()
    assert master.log.start <= 10
    held = master.log.start

    await master.write(compaction.MAX_RETAINED_BUDGETS * 50)
    await master.stored()
    await master.compaction.run_once()
    assert master.log.start > held + 100
    assert "compacting past replicas that have not archived the log" in caplog.text


async def test_a_standby_archives_for_itself_and_never_trims(
    master: Compacting, tmp_path: Path
) -> None:
    standby = Compacting(tmp_path, "r2")
    try:
        await asyncio.wait_for(standby.replica.replayed(), DEADLINE_S)
        await master.write(120)
        end = master.replica.state.next_offset
        await until(lambda: standby.replica.state.next_offset == end, "the standby's following")
        await standby.compaction.run_once()
        assert standby.log.start == 0
        assert await master.log.store.archived() == {"r2": standby.log.archived_to}
        await master.stored()
        await master.compaction.run_once()
        assert master.log.start > 60
        assert await standby.all_offsets() == list(range(end))
    finally:
        await standby.stop()


async def test_compaction_goes_on_after_a_failure(
    master: Compacting, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await master.write(120)
    await master.stored()
    write, failed = ArchiveDirectory.write, 0

    def failing(*arguments: object) -> None:
        nonlocal failed
        failed += 1
        if failed < 3:
            raise OSError(28, "No space left on device")
        write(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(ArchiveDirectory, "write", failing)
    running = asyncio.create_task(master.compaction.run())
    try:
        await until(lambda: master.log.start > 60, "compaction")
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
    assert "failed to compact the event log" in caplog.text
    assert await master.all_offsets() == list(range(master.replica.state.next_offset))


async def test_a_restart_without_the_read_model_replays_the_archive(
    master: Compacting, tmp_path: Path
) -> None:
    await master.write(120)
    await master.stored()
    await master.compaction.run_once()
    assert master.log.start > 0
    end = master.replica.state.next_offset
    await master.stop()
    for suffix in ("", "-wal", "-shm"):
        (tmp_path / "r1" / f"store.sqlite{suffix}").unlink(missing_ok=True)
    again = Compacting(tmp_path, "r1")
    try:
        await asyncio.wait_for(again.replica.replayed(), DEADLINE_S)
        assert again.replica.state.next_offset >= end
        assert again.replica.state.winner(Key("zone", "policies/p", POLICY)) is not None
    finally:
        await again.stop()
