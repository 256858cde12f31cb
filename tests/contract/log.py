"""Conformance tests that run against every log backend."""

import asyncio
import hashlib

import pytest

from controller.eventlog.errors import CommitTooLarge, Fenced, HeadMoved
from controller.eventlog.last_seen_head import Continuity, LastSeenHead, check_continuity
from controller.eventlog.port import EMPTY_HASH, MAX_COMMIT_BYTES, Head, Leadership, hash_after
from tests.contract.log_steps import NONCE, PATIENCE_S, TTL_S, NewLog, OpenLog, append_all, follow_until, read_all


class LogContract:
    async def test_new_log_is_empty_and_has_the_given_nonce(self, open_log: OpenLog) -> None:
        log = await open_log()
        assert await log.head() == Head(0, EMPTY_HASH, NONCE)
        assert await log.read(0, MAX_COMMIT_BYTES) == []
        assert log.identity

    async def test_existence_check_does_not_create_a_log(self, new_log: NewLog) -> None:
        log = new_log()
        assert [await log.exists(), await log.exists()] == [False, False]
        await log.open(NONCE)
        assert await new_log().exists()

    async def test_log_is_unchanged_after_reopening(self, open_log: OpenLog) -> None:
        first = await open_log()
        lease = await first.campaign("a", TTL_S)
        head = await append_all(first, lease.leadership, await first.head(), [b"one", b"two"])
        identity = first.identity
        await lease.release()
        await first.close()

        second = await open_log()
        assert await second.open(bytes(16)) == head
        assert second.identity == identity
        assert await read_all(second, MAX_COMMIT_BYTES) == [(0, b"one"), (1, b"two")]

    async def test_offsets_are_contiguous_and_commits_form_a_sha256_chain(self, open_log: OpenLog) -> None:
        log = await open_log()
        lease = await log.campaign("a", TTL_S)
        commits = [f"commit {number}".encode() for number in range(5)]
        head = await append_all(log, lease.leadership, await log.head(), commits)

        expected = bytes(32)
        for offset, commit in enumerate(commits):
            assert await log.hash_before(offset) == expected
            expected = hashlib.sha256(expected + commit).digest()
        assert head == Head(5, expected, NONCE)
        assert await log.hash_before(5) == expected
        assert await log.head() == head
        assert await read_all(log, MAX_COMMIT_BYTES) == list(enumerate(commits))

    async def test_there_is_no_hash_beyond_the_end(self, open_log: OpenLog) -> None:
        log = await open_log()
        with pytest.raises(IndexError):
            await log.hash_before(1)

    async def test_former_leader_is_fenced(self, open_log: OpenLog) -> None:
        paused, successor = await open_log(), await open_log()
        old = await paused.campaign("old", TTL_S)
        head = await paused.append(old.leadership, await paused.head(), b"by the old leader")
        await old.release()
        new = await successor.campaign("new", TTL_S)
        assert new.leadership.token > old.leadership.token

        with pytest.raises(Fenced):
            await paused.append(old.leadership, head, b"too late")
        head = await successor.append(new.leadership, head, b"by the new leader")
        with pytest.raises(Fenced):
            await paused.append(old.leadership, head, b"far too late")
        assert [commit for _, commit in await read_all(successor, MAX_COMMIT_BYTES)] == [
            b"by the old leader",
            b"by the new leader",
        ]

    async def test_append_fails_without_a_leader(self, open_log: OpenLog) -> None:
        log = await open_log()
        lease = await log.campaign("a", TTL_S)
        token = lease.leadership.token
        with pytest.raises(Fenced):
            await log.append(Leadership(token + 1), await log.head(), b"from nowhere")
        assert (await log.head()).next_offset == 0

    async def test_append_with_a_mismatched_head_is_rejected(self, open_log: OpenLog) -> None:
        log = await open_log()
        lease = await log.campaign("a", TTL_S)
        empty = await log.head()
        head = await log.append(lease.leadership, empty, b"one")

        with pytest.raises(HeadMoved):
            await log.append(lease.leadership, empty, b"another one")
        forked = Head(head.next_offset, hash_after(empty.hash, b"another one"), head.nonce)
        with pytest.raises(HeadMoved):
            await log.append(lease.leadership, forked, b"two")
        assert await log.head() == head

    async def test_repeated_append_detects_the_existing_commit(self, open_log: OpenLog) -> None:
        log = await open_log()
        lease = await log.campaign("a", TTL_S)
        empty = await log.head()
        head = await log.append(lease.leadership, empty, b"one")
        await log.append(lease.leadership, head, b"two")

        assert await log.append(lease.leadership, empty, b"one") == head
        assert await read_all(log, MAX_COMMIT_BYTES) == [(0, b"one"), (1, b"two")]

    async def test_commit_size_limit_is_enforced(self, open_log: OpenLog) -> None:
        log = await open_log()
        lease = await log.campaign("a", TTL_S)
        largest = bytes(MAX_COMMIT_BYTES)
        head = await log.append(lease.leadership, await log.head(), largest)
        with pytest.raises(CommitTooLarge, match="commit is too large"):
            await log.append(lease.leadership, head, largest + b"!")
        assert await log.read(0, MAX_COMMIT_BYTES) == [(0, largest)]
        assert await log.head() == head

    async def test_reads_are_bounded_but_never_empty_before_the_end(self, open_log: OpenLog) -> None:
        log = await open_log()
        lease = await log.campaign("a", TTL_S)
        commits = [bytes([number]) * 1000 for number in range(40)]
        await append_all(log, lease.leadership, await log.head(), commits)

        page = await log.read(3, 10_000)
        assert 1 <= len(page) <= 10
        assert [offset for offset, _ in page] == list(range(3, 3 + len(page)))
        assert await log.read(7, 1) == [(7, commits[7])]
        assert await log.read(40, 10_000) == []
        assert await read_all(log, 5_000) == list(enumerate(commits))

    async def test_small_and_large_commits_are_read_in_one_batch(self, open_log: OpenLog) -> None:
        log = await open_log()
        lease = await log.campaign("a", TTL_S)
        large = [bytes([number]) * MAX_COMMIT_BYTES for number in range(20)]
        commits = [b"small"] * 40 + large + [b"small"] * 5
        await append_all(log, lease.leadership, await log.head(), commits)
        async with asyncio.timeout(PATIENCE_S):
            assert await follow_until(log, 0, len(commits)) == list(enumerate(commits))

    async def test_followers_see_each_commit_once_during_concurrent_appends(self, open_log: OpenLog) -> None:
        log, standby = await open_log(), await open_log()
        lease = await log.campaign("a", TTL_S)
        commits = [f"commit {number}".encode() for number in range(120)]
        head = await append_all(log, lease.leadership, await log.head(), commits[:60])

        async with asyncio.timeout(PATIENCE_S), asyncio.TaskGroup() as group:
            from_start = group.create_task(follow_until(standby, 0, 120))
            from_middle = group.create_task(follow_until(standby, 59, 120))
            same_log = group.create_task(follow_until(log, 30, 120))
            for commit in commits[60:]:
                head = await log.append(lease.leadership, head, commit)

        numbered = list(enumerate(commits))
        assert from_start.result() == numbered
        assert from_middle.result() == numbered[59:]
        assert same_log.result() == numbered[30:]

    async def test_released_leadership_passes_to_the_next_candidate(self, open_log: OpenLog) -> None:
        first, second = await open_log(), await open_log()
        assert await first.current_leader() is None
        lease = await first.campaign("replica-1@127.0.0.1:1", TTL_S)
        assert await second.current_leader() == "replica-1@127.0.0.1:1"

        waiting = asyncio.create_task(second.campaign("replica-2@127.0.0.1:2", TTL_S))
        done, _ = await asyncio.wait({waiting}, timeout=0.3)
        assert not done
        await lease.release()
        async with asyncio.timeout(PATIENCE_S):
            successor = await waiting
            await lease.lost()
        assert not lease.valid
        assert successor.valid
        assert successor.leadership.token > lease.leadership.token
        assert await first.current_leader() == "replica-2@127.0.0.1:2"

    async def test_a_cancelled_campaign_leaves_nothing_behind(self, open_log: OpenLog) -> None:
        first, second = await open_log(), await open_log()
        lease = await first.campaign("a", TTL_S)
        waiting = asyncio.create_task(second.campaign("b", TTL_S))
        await asyncio.wait({waiting}, timeout=0.2)
        waiting.cancel()
        await asyncio.wait({waiting})
        await lease.release()
        assert await first.current_leader() is None

    async def test_lease_is_renewed_beyond_its_ttl(self, open_log: OpenLog) -> None:
        log = await open_log()
        lease = await log.campaign("a", TTL_S)
        losing = asyncio.create_task(lease.lost())
        done, _ = await asyncio.wait({losing}, timeout=TTL_S + 1)
        assert not done
        assert lease.valid
        await log.append(lease.leadership, await log.head(), b"still leader")
        losing.cancel()

    async def test_continuity_check_passes_for_the_same_log(self, open_log: OpenLog) -> None:
        log = await open_log()
        lease = await log.campaign("a", TTL_S)
        seen = await append_all(log, lease.leadership, await log.head(), [b"one", b"two"])
        last_seen = LastSeenHead(log.identity, seen)
        assert await check_continuity(last_seen, log) is Continuity.SAME
        await log.append(lease.leadership, seen, b"three")
        assert await check_continuity(last_seen, log) is Continuity.SAME

    async def test_continuity_check_fails_for_a_rolled_back_or_replaced_log(self, open_log: OpenLog) -> None:
        log = await open_log()
        lease = await log.campaign("a", TTL_S)
        one = await log.append(lease.leadership, await log.head(), b"one")
        await log.append(lease.leadership, one, b"two")

        ahead = LastSeenHead(log.identity, Head(9, bytes(32), NONCE))
        assert await check_continuity(ahead, log) is Continuity.REWOUND
        other_past = LastSeenHead(log.identity, Head(1, hash_after(EMPTY_HASH, b"uno"), NONCE))
        assert await check_continuity(other_past, log) is Continuity.REWOUND
        recreated = LastSeenHead(log.identity, Head(1, one.hash, bytes(16)))
        assert await check_continuity(recreated, log) is Continuity.OTHER_LOG
        elsewhere = LastSeenHead("another store", one)
        assert await check_continuity(elsewhere, log) is Continuity.OTHER_LOG
