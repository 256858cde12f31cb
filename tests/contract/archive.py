"""Archiving is transparent to log readers on every backend, even if the process crashes at any step."""

import asyncio
import itertools
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from controller.eventlog.archive import archived_log, segment
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.archive.directory import ArchiveDirectory
from controller.eventlog.archive.segment import Segment
from controller.eventlog.errors import Fenced, LogCorrupt
from controller.eventlog.last_seen_head import Continuity, LastSeenHead, check_continuity
from controller.eventlog.port import MAX_COMMIT_BYTES, CommitAt, Head, LeadershipLease, hash_after
from controller.eventlog.sqlite_log import SqliteLog
from tests.contract.log_steps import NONCE, PATIENCE_S, TTL_S, OpenLog, append_all, follow_until, read_all

COMMITS = [f"commit {number} ".encode() * (1 + number % 7) for number in range(25)]
NUMBERED = list(enumerate(COMMITS))
SEGMENT_COMMITS = 4


async def open_archived_log(open_log: OpenLog, directory: Path) -> ArchivedLog:
    log = ArchivedLog(await open_log(), ArchiveDirectory(directory))
    await log.open(NONCE)
    return log


async def archive_all(log: ArchivedLog) -> list[Segment]:
    segments = []
    while (made_now := await log.archive_next()) is not None:
        segments.append(made_now)
    return segments


async def create_filled_log(log: ArchivedLog) -> tuple[LeadershipLease, Head]:
    lease = await log.campaign("a", TTL_S)
    head = await append_all(log, lease.leadership, await log.head(), COMMITS)
    return lease, head


async def trim_to(log: ArchivedLog, lease: LeadershipLease, offset: int) -> None:
    for untrimmed in log.untrimmed_segments():
        if untrimmed.end <= offset:
            await log.trim(lease.leadership, untrimmed)


async def assert_all_readable(log: ArchivedLog, commits: list[CommitAt] = NUMBERED) -> None:
    """Asserts that every read method returns the same commits as before archiving."""
    assert await read_all(log, MAX_COMMIT_BYTES) == commits
    assert await read_all(log, 1) == commits
    running = bytes(32)
    for offset, commit in commits:
        assert await log.hash_before(offset) == running
        assert (await log.read(offset, 1))[0] == (offset, commit)
        running = hash_after(running, commit)
    assert await log.hash_before(len(commits)) == running
    async with asyncio.timeout(PATIENCE_S):
        for first in (0, 7, len(commits) - 1):
            assert await follow_until(log, first, len(commits)) == commits[first:]


@asynccontextmanager
async def _another_store(tmp_path: Path) -> AsyncIterator[SqliteLog]:
    """Yields a second store, always SQLite, that stands in for a diverged history."""
    log = SqliteLog(tmp_path / "set-back.db", "set back")
    try:
        yield log
    finally:
        await log.close()


class ArchiveContract:
    @pytest.fixture(autouse=True)
    def small_segments(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(archived_log, "SEGMENT_COMMITS", SEGMENT_COMMITS)
        monkeypatch.setattr(archived_log, "REFRESH_INTERVAL_S", 0.0)

    async def test_reads_are_identical_for_every_trim_point(self, open_log: OpenLog, tmp_path: Path) -> None:
        log = await open_archived_log(open_log, tmp_path)
        lease, _ = await create_filled_log(log)
        assert [(s.first, s.end) for s in await archive_all(log)] == [
            (0, 4), (4, 8), (8, 12), (12, 16), (16, 20), (20, 24),
        ]  # fmt: skip
        for offset in (0, 4, 12, 24):
            await trim_to(log, lease, offset)
            assert log.start == offset
            await assert_all_readable(log)
        await log.append(lease.leadership, await log.head(), b"on")
        await assert_all_readable(log, [*NUMBERED, (25, b"on")])

    async def test_all_commits_are_readable_after_a_crash_at_any_step(self, open_log: OpenLog, tmp_path: Path) -> None:
        """After each step, a new process starts with only the store and the disk."""
        log = await open_archived_log(open_log, tmp_path)
        lease, _ = await create_filled_log(log)
        for step in itertools.cycle(("archive", "trim")):
            if step == "archive" and await log.archive_next() is None:
                break
            if step == "trim" and log.untrimmed_segments():
                await log.trim(lease.leadership, log.untrimmed_segments()[0])
            after = await open_archived_log(open_log, tmp_path)
            assert after.start == log.start
            assert after.archived_to == log.archived_to
            await assert_all_readable(after)
        assert log.start == log.archived_to == 24

    async def test_partially_written_segment_is_ignored(self, open_log: OpenLog, tmp_path: Path) -> None:
        log = await open_archived_log(open_log, tmp_path)
        lease, _ = await create_filled_log(log)
        first = await log.archive_next()
        assert first is not None
        file = log.directory.segment_path(first)
        (tmp_path / "half.segment.1.2.new").write_bytes(file.read_bytes()[:40])
        (tmp_path / "short.segment").write_bytes(b"SVX")
        file.write_bytes(file.read_bytes()[:-9])

        after = await open_archived_log(open_log, tmp_path)
        with pytest.raises(LogCorrupt, match="copy it from"):
            await after.trim(lease.leadership, after.untrimmed_segments()[0])
        await assert_all_readable(after)
        file.unlink()
        again = await open_archived_log(open_log, tmp_path)
        assert (await again.archive_next()) == first
        await again.trim(lease.leadership, first)
        await assert_all_readable(again)

    async def test_fenced_leader_cannot_compact_the_log(self, open_log: OpenLog, tmp_path: Path) -> None:
        log = await open_archived_log(open_log, tmp_path)
        lease, _ = await create_filled_log(log)
        await archive_all(log)
        await lease.release()
        successor = await open_archived_log(open_log, tmp_path)
        await successor.campaign("b", TTL_S)
        with pytest.raises(Fenced):
            await log.trim(lease.leadership, log.untrimmed_segments()[0])
        assert (await open_archived_log(open_log, tmp_path)).start == 0
        await assert_all_readable(log)

    async def test_replicas_with_separate_archives_read_the_same_commits(
        self, open_log: OpenLog, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        leader, standby = [await open_archived_log(open_log, tmp_path / name) for name in ("r1", "r2")]
        lease, _ = await create_filled_log(leader)
        await archive_all(leader)
        # The standby has different segment boundaries, as after downtime or with another release.
        monkeypatch.setattr(archived_log, "SEGMENT_COMMITS", 5)
        await archive_all(standby)
        await trim_to(leader, lease, 12)
        await assert_all_readable(standby)
        assert [s.first for s in standby.untrimmed_segments()] == [10, 15, 20]
        await lease.release()
        next_lease = await standby.campaign("b", TTL_S)
        await trim_to(standby, next_lease, 25)
        assert standby.start == 25
        await assert_all_readable(standby)
        # The former leader has commit 24 neither in the store nor in its archive.
        with pytest.raises(LogCorrupt, match="commit 24 is missing from the archive"):
            await read_all(leader, MAX_COMMIT_BYTES)

    async def test_missing_archive_is_reported_and_reads_resume_once_it_is_copied(
        self, open_log: OpenLog, tmp_path: Path
    ) -> None:
        leader = await open_archived_log(open_log, tmp_path / "r1")
        lease, _ = await create_filled_log(leader)
        await archive_all(leader)
        await trim_to(leader, lease, 16)
        late = await open_archived_log(open_log, tmp_path / "r2")
        assert await late.read(16, MAX_COMMIT_BYTES) == NUMBERED[16:]
        with pytest.raises(LogCorrupt, match=r"copy the missing \*.segment files"):
            await late.read(0, 1)
        shutil.copytree(tmp_path / "r1", tmp_path / "r2")
        await assert_all_readable(late)

    async def test_segments_from_a_diverged_history_are_not_read(self, open_log: OpenLog, tmp_path: Path) -> None:
        """The log was rolled back to before these segments, and then diverged."""
        lost = await open_archived_log(open_log, tmp_path / "lost")
        lease, _ = await create_filled_log(lost)
        await archive_all(lost)
        first = (await lost.read(0, MAX_COMMIT_BYTES))[:8]
        others = [*first, *((n, f"other {n}".encode()) for n in range(8, 30))]

        shutil.copytree(tmp_path / "lost", tmp_path / "now")
        async with _another_store(tmp_path) as store, _another_store(tmp_path) as same_store:
            now = ArchivedLog(store, ArchiveDirectory(tmp_path / "now"))
            await now.open(NONCE)
            lease = await now.campaign("b", TTL_S)
            await append_all(now, lease.leadership, await now.head(), [c for _, c in others])
            again = ArchivedLog(same_store, now.directory)
            await again.open(NONCE)
            assert again.archived_to == 8
            await archive_all(again)
            await trim_to(again, lease, 28)
            assert again.start == 28
            await assert_all_readable(again, others)

    async def test_continuity_is_verified_for_archived_offsets(self, open_log: OpenLog, tmp_path: Path) -> None:
        log = await open_archived_log(open_log, tmp_path)
        lease, _ = await create_filled_log(log)
        seen = Head(6, await log.hash_before(6), NONCE)
        await archive_all(log)
        await trim_to(log, lease, 20)
        assert await check_continuity(LastSeenHead(log.identity, seen), log) is Continuity.SAME
        other = Head(6, hash_after(seen.hash, b"other"), NONCE)
        assert await check_continuity(LastSeenHead(log.identity, other), log) is Continuity.REWOUND

    async def test_maximum_size_commits_are_archived(self, open_log: OpenLog, tmp_path: Path) -> None:
        log = await open_archived_log(open_log, tmp_path)
        lease = await log.campaign("a", TTL_S)
        large = [bytes([number]) * MAX_COMMIT_BYTES for number in range(9)]
        await append_all(log, lease.leadership, await log.head(), large)
        segments = await archive_all(log)
        assert all(s.commit_bytes <= segment.SEGMENT_BYTES + MAX_COMMIT_BYTES for s in segments)
        await trim_to(log, lease, 8)
        await assert_all_readable(log, list(enumerate(large)))
