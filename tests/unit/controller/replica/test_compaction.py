"""Tests that compaction keeps the log store within its budget, and how far lagging readers can delay it."""

import asyncio
from pathlib import Path
from unittest.mock import patch

import pytest

from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.archive.directory import ArchiveDirectory
from controller.eventlog.port import StoreUsage
from controller.replica import compaction
from controller.scheduling.time_slices import TimeSlicer
from federation.events.aspects import POLICY
from federation.events.identifiers import Key
from tests.unit.controller.replica.compacting_replica import (
    BUDGET_BYTES,
    SEGMENT_BYTES,
    CompactingReplica,
    leader,
    small_segments,
)
from tools.lab.waiting import DEADLINE_S, until

__all__ = ["leader", "small_segments"]


async def test_small_log_is_not_compacted(leader: CompactingReplica) -> None:
    await leader.write(3)
    await leader.compaction.run_once()
    assert leader.log.segments == []
    storage = leader.replica.log_storage
    assert storage is not None
    assert (storage.start, storage.archived_to, storage.archive_bytes) == (0, 0, 0)


async def test_within_the_budget_commits_are_archived_and_kept(leader: CompactingReplica) -> None:
    await leader.write(20)
    await leader.stored()
    await leader.compaction.run_once()
    assert 2 * SEGMENT_BYTES < leader.kept_bytes() <= BUDGET_BYTES
    assert leader.log.start == 0


async def test_older_half_is_trimmed_when_over_budget(leader: CompactingReplica) -> None:
    await leader.write(120)
    await leader.stored()
    before = (await leader.log.store.space()).file_bytes
    await leader.compaction.run_once()

    assert 0 < leader.kept_bytes() <= BUDGET_BYTES * compaction.TRIM_TARGET_FRACTION
    assert leader.log.start > 60
    storage = leader.replica.log_storage
    assert storage is not None
    assert storage.start == leader.log.start
    assert storage.archived_to == leader.log.archived_to > leader.log.start
    assert storage.archived_commit_bytes > storage.archive_bytes > 0
    assert storage.store is not None
    assert storage.store.file_bytes < before / 2
    assert await leader.all_offsets() == list(range(leader.replica.state.next_offset))
    commits = await leader.replica.read_commits(3, 1)
    assert commits[0].offset == 3


async def test_commits_missing_from_the_read_model_are_retained(
    leader: CompactingReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    await leader.write(120)
    await leader.stored()
    monkeypatch.setattr(type(leader.replica.store), "durable_to", 30)
    await leader.compaction.run_once()
    assert 0 < leader.log.start <= 30


async def test_lagging_replica_delays_trimming_up_to_a_limit(
    leader: CompactingReplica, caplog: pytest.LogCaptureFixture
) -> None:
    await leader.write(50)
    await leader.stored()
    await leader.stored_log.publish_archived_offset("r2", 10)
    await leader.compaction.run_once()
    assert leader.log.start <= 10
    held = leader.log.start

    await leader.write(compaction.MAX_RETAINED_BUDGETS * 50)
    await leader.stored()
    await leader.compaction.run_once()
    assert leader.log.start > held + 100
    assert "compacting commits that some replicas have not archived yet" in caplog.text


async def test_lagging_replica_cannot_fill_the_quota(leader: CompactingReplica) -> None:
    await leader.write(80)
    await leader.stored()
    await leader.stored_log.publish_archived_offset("r2", 10)
    usage = StoreUsage(0, 0, quota_bytes=8 * BUDGET_BYTES)  # The ratio of the default settings.
    with patch.object(leader.stored_log, "space", return_value=usage):
        await leader.log.measure_storage()

    await leader.compaction.run_once()

    assert leader.kept_bytes() <= BUDGET_BYTES


async def test_store_stays_near_its_budget_while_writes_outpace_compaction(
    leader: CompactingReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    state, commits_per_budget = leader.replica.state, BUDGET_BYTES // 2048

    async def write_two_segments(*_: object) -> None:
        await leader.write(commits_per_budget // 2)
        await leader.stored()
        assert state.next_offset - leader.log.start < 3 * commits_per_budget

    monkeypatch.setattr(TimeSlicer, "pause", write_two_segments)
    while state.next_offset < 6 * commits_per_budget:
        await write_two_segments()
        await leader.compaction.run_once()


async def test_fetching_the_archive_does_not_scan_the_directory_for_each_segment(
    leader: CompactingReplica, tmp_path: Path
) -> None:
    async def fetch(offset: int) -> bytes | None:
        fetched_offsets.append(offset)
        found = await leader.log.read_segment_file(offset)
        return found[1] if found else None

    await leader.write(120)
    await leader.stored()
    await leader.compaction.run_once()
    segments, fetched_offsets = leader.log.trimmed_segments(), list[int]()
    directory = ArchiveDirectory(tmp_path / "copy")
    directory.add(leader.log.directory.read_file(segments[1]))
    copy = ArchivedLog(leader.stored_log, directory)
    copy.set_segment_fetcher(fetch)
    await copy.open(leader.replica.log_nonce)

    with patch.object(directory, "segments", wraps=directory.segments) as scan:
        await copy.fetch_back_to(0)

    assert copy.segments == segments
    assert len(fetched_offsets) == len(segments) - 1 > 10
    assert scan.call_count == 2


async def test_a_standby_archives_for_itself_and_never_trims(leader: CompactingReplica, tmp_path: Path) -> None:
    standby = CompactingReplica(tmp_path, "r2")
    try:
        await asyncio.wait_for(standby.replica.wait_until_replayed(), DEADLINE_S)
        await leader.write(120)
        end = leader.replica.state.next_offset
        await until(lambda: standby.replica.state.next_offset == end, "the standby's following")
        await standby.compaction.run_once()
        assert standby.log.start == 0
        assert await leader.log.store.archived_offsets() == {"r2": standby.log.archived_to}
        await leader.stored()
        await leader.compaction.run_once()
        assert leader.log.start > 60
        assert await standby.all_offsets() == list(range(end))
    finally:
        await standby.stop()


async def test_the_leader_keeps_commits_for_a_standby_that_has_no_segment_yet(
    leader: CompactingReplica, tmp_path: Path
) -> None:
    standby = CompactingReplica(tmp_path, "r2")
    try:
        await standby.replica.wait_until_replayed()
        await standby.compaction.run_once()
        await leader.write(50)
        await leader.stored()

        await leader.compaction.run_once()

        assert leader.kept_bytes() > BUDGET_BYTES
        assert leader.log.start == 0
    finally:
        await standby.stop()


async def test_compaction_continues_after_a_failure(
    leader: CompactingReplica, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await leader.write(120)
    await leader.stored()
    write, failed = ArchiveDirectory.write, 0

    def failing(*arguments: object) -> None:
        nonlocal failed
        failed += 1
        if failed < 3:
            raise OSError(28, "No space left on device")
        write(*arguments)

    monkeypatch.setattr(ArchiveDirectory, "write", failing)
    running = asyncio.create_task(leader.compaction.run())
    try:
        await until(lambda: leader.log.start > 60, "compaction")
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
    assert "failed to compact the event log" in caplog.text
    assert await leader.all_offsets() == list(range(leader.replica.state.next_offset))


async def test_a_restart_without_the_read_model_replays_the_archive(leader: CompactingReplica, tmp_path: Path) -> None:
    await leader.write(120)
    await leader.stored()
    await leader.compaction.run_once()
    assert leader.log.start > 0
    end = leader.replica.state.next_offset
    await leader.stop()
    for suffix in ("", "-wal", "-shm"):
        (tmp_path / "r1" / f"store.sqlite{suffix}").unlink(missing_ok=True)
    again = CompactingReplica(tmp_path, "r1")
    try:
        await asyncio.wait_for(again.replica.wait_until_replayed(), DEADLINE_S)
        assert again.replica.state.next_offset >= end
        assert again.replica.state.winner(Key("zone", "policies/p", POLICY)) is not None
    finally:
        await again.stop()
