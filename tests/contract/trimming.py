"""Conformance tests for trimming old commits, run against every log backend."""

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing

import pytest

from controller.eventlog.errors import Fenced, HeadMoved, Trimmed
from controller.eventlog.port import EMPTY_HASH, MAX_COMMIT_BYTES, Head, Leadership, StoredLog
from tests.contract.log_steps import NONCE, PATIENCE_S, TTL_S, NewLog, OpenLog, append_all, follow_until

POLL_S = 0.02
COMMITS = [f"commit {number}".encode() for number in range(10)]
NUMBERED = list(enumerate(COMMITS))


async def place(log: StoredLog, offset: int) -> Head:
    return Head(offset, await log.hash_before(offset), NONCE)


async def written(log: StoredLog) -> Leadership:
    lease = await log.campaign("a", TTL_S)
    await append_all(log, lease.leadership, await log.head(), COMMITS)
    return lease.leadership


async def in_use(log: StoredLog) -> int:
    space = await log.space()
    return space.file_bytes - space.free_bytes


async def until_in_use(log: StoredLog, fits: Callable[[int], bool]) -> int:
    """Waits for the expected disk usage, because a store may report a stale size."""
    deadline_s = time.monotonic() + PATIENCE_S
    while not fits(used_bytes := await in_use(log)):
        assert time.monotonic() < deadline_s, f"{used_bytes} bytes are in use"
        # etcd counts deleted data as free only after another write.
        await log.publish_archived_offset("r1", 0)
        await asyncio.sleep(POLL_S)
    return used_bytes


class TrimmingContract:
    async def test_an_untrimmed_log_starts_at_its_first_commit(self, open_log: OpenLog) -> None:
        log = await open_log()
        assert await log.start() == Head(0, EMPTY_HASH, NONCE)
        await written(log)
        assert await log.start() == Head(0, EMPTY_HASH, NONCE)

    async def test_trimmed_log_rejects_only_reads_before_its_start(self, open_log: OpenLog) -> None:
        log = await open_log()
        leadership = await written(log)
        start = await place(log, 4)
        head = await log.head()
        await log.trim(leadership, await log.start(), start)

        assert await log.start() == start
        assert await log.head() == head
        assert await log.read(4, MAX_COMMIT_BYTES) == NUMBERED[4:]
        assert await log.hash_before(4) == start.hash
        assert await log.read(10, MAX_COMMIT_BYTES) == []
        for offset in (0, 3):
            with pytest.raises(Trimmed) as exc_info:
                await log.read(offset, MAX_COMMIT_BYTES)
            assert exc_info.value.start_offset == 4
            with pytest.raises(Trimmed):
                await log.hash_before(offset)
            with pytest.raises(Trimmed):
                async with aclosing(log.follow(offset)) as tail:
                    await anext(tail)

    async def test_fully_trimmed_log_accepts_appends(self, open_log: OpenLog) -> None:
        log, standby = await open_log(), await open_log()
        leadership = await written(log)
        head = await log.head()
        await log.trim(leadership, await log.start(), head)

        with pytest.raises(Trimmed):
            await standby.read(0, MAX_COMMIT_BYTES)
        assert await standby.read(10, MAX_COMMIT_BYTES) == []
        assert await standby.hash_before(10) == head.hash
        await log.append(leadership, head, b"on")
        assert await standby.read(10, MAX_COMMIT_BYTES) == [(10, b"on")]
        reopened = await open_log()
        assert await reopened.start() == head
        assert (await reopened.head()).next_offset == 11

    async def test_trimming_does_not_affect_a_caught_up_follower(self, open_log: OpenLog) -> None:
        log, standby = await open_log(), await open_log()
        leadership = await written(log)
        async with asyncio.timeout(PATIENCE_S), aclosing(standby.follow(8)) as tail:
            assert await anext(tail) == NUMBERED[8:]
            following = asyncio.ensure_future(anext(tail))
            await log.trim(leadership, await log.start(), await log.head())
            await log.reclaim()
            await log.append(leadership, await log.head(), b"on")
            assert await following == [(10, b"on")]

    async def test_repeated_trim_returns_the_current_start(self, open_log: OpenLog) -> None:
        log = await open_log()
        leadership = await written(log)
        first, start = await log.start(), await place(log, 4)
        await log.trim(leadership, first, start)
        await log.trim(leadership, first, start)
        assert await log.start() == start
        with pytest.raises(HeadMoved):
            await log.trim(leadership, first, await place(log, 6))
        await log.trim(leadership, start, await place(log, 6))
        assert await log.read(6, MAX_COMMIT_BYTES) == NUMBERED[6:]

    async def test_only_the_leader_trims(self, open_log: OpenLog) -> None:
        paused, successor = await open_log(), await open_log()
        lease = await paused.campaign("old", TTL_S)
        await append_all(paused, lease.leadership, await paused.head(), COMMITS)
        await lease.release()
        await successor.campaign("new", TTL_S)
        with pytest.raises(Fenced):
            await paused.trim(lease.leadership, await paused.start(), await place(paused, 4))
        assert await successor.read(0, MAX_COMMIT_BYTES) == NUMBERED

    async def test_space_is_reclaimed_without_losing_retained_commits(self, open_log: OpenLog) -> None:
        log = await open_log()
        lease = await log.campaign("a", TTL_S)
        large = [bytes([number]) * MAX_COMMIT_BYTES for number in range(8)]
        await append_all(log, lease.leadership, await log.head(), [*large, b"small"])
        full = await until_in_use(log, lambda used: used >= 8 * MAX_COMMIT_BYTES)
        await log.trim(lease.leadership, await log.start(), await place(log, 8))
        await log.reclaim()
        await until_in_use(log, lambda used: used <= full - 7 * MAX_COMMIT_BYTES)
        assert await log.read(8, MAX_COMMIT_BYTES) == [(8, b"small")]
        async with asyncio.timeout(PATIENCE_S):
            assert await follow_until(log, 8, 9) == [(8, b"small")]

    async def test_replicas_share_their_archive_progress(self, open_log: OpenLog) -> None:
        log, standby = await open_log(), await open_log()
        assert await log.archived_offsets() == {}
        await log.publish_archived_offset("r1", 4)
        await standby.publish_archived_offset("r2", 2)
        await log.publish_archived_offset("r1", 7)
        assert await standby.archived_offsets() == {"r1": 7, "r2": 2}

    async def test_log_can_start_at_the_end_of_an_archive(self, new_log: NewLog) -> None:
        head = Head(10, bytes(range(32)), NONCE)
        log = new_log()
        assert await log.create(head) == await log.head() == await log.start() == head
        assert await log.read(10, MAX_COMMIT_BYTES) == []
        assert await log.hash_before(10) == head.hash
        with pytest.raises(Trimmed):
            await log.read(9, MAX_COMMIT_BYTES)
        lease = await log.campaign("a", TTL_S)
        appended = await log.append(lease.leadership, head, b"on")
        assert await log.read(10, MAX_COMMIT_BYTES) == [(10, b"on")]
        # A log that exists is not changed.
        other = new_log()
        assert await other.create(Head(3, head.hash, NONCE)) == appended
        assert await other.start() == head
