"""The etcd log during etcd crashes, hangs, partitions and compactions."""

import asyncio
import shutil
import time
from collections.abc import AsyncIterator, Sized
from contextlib import aclosing
from pathlib import Path
from unittest.mock import patch

import pytest

from controller.eventlog.errors import Fenced, LogError
from controller.eventlog.etcd import watch as watch_module
from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd.client import Etcd
from controller.eventlog.etcd.errors import Compacted
from controller.eventlog.etcd_leadership import campaign
from controller.eventlog.last_seen_head import Continuity, LastSeenHead, check_continuity
from controller.eventlog.port import CommitAt
from tests.process.etcd_logs import PATIENCE_S, TTL_S, follow_until, open_etcd_log, read_all, until_stored
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter, free_port
from tools.lab.tcp_proxy import TcpProxy
from tools.lab.waiting import until


@pytest.fixture
def etcd(start_process: ProcessStarter, etcd_binary: Path, tmp_path: Path) -> EtcdProcess:
    process = EtcdProcess(start_process, etcd_binary, tmp_path / "data")
    process.start()
    return process


@pytest.fixture
async def link(etcd: EtcdProcess) -> AsyncIterator[TcpProxy]:
    async with TcpProxy("127.0.0.1", etcd.port) as proxy:
        yield proxy


async def until_seen(seen: Sized, count: int) -> None:
    await until(lambda: len(seen) >= count, f"{count} commits")


async def test_acknowledged_writes_survive_etcd_crashes_under_load(etcd: EtcdProcess) -> None:
    acknowledged: list[bytes] = []
    async with open_etcd_log(etcd.endpoint) as log, open_etcd_log(etcd.endpoint) as standby:
        lease = await log.campaign("a", PATIENCE_S)
        seen: list[CommitAt] = []
        following = asyncio.create_task(follow_until(standby, 300, seen))

        async def write() -> None:
            head = await log.head()
            for number in range(300):
                commit = f"commit {number}".encode()
                head = await log.append(lease.leadership, head, commit)
                acknowledged.append(commit)

        writing = asyncio.create_task(write())
        async with asyncio.timeout(PATIENCE_S):
            for kill_after in (60, 150):
                await until_seen(acknowledged, kill_after)
                etcd.kill()
                await asyncio.to_thread(etcd.start)
            await writing
            await following
        stored = await read_all(log)
    assert len(acknowledged) == 300
    assert stored == list(enumerate(acknowledged))
    assert seen == stored


async def test_follower_sees_each_commit_once_across_partitions_and_compaction(
    etcd: EtcdProcess, link: TcpProxy
) -> None:
    access = EtcdAccess(endpoints=[etcd.endpoint])
    seen: list[CommitAt] = []
    async with open_etcd_log(etcd.endpoint) as log, open_etcd_log(link.endpoint) as standby, Etcd(access) as raw:
        lease = await log.campaign("a", PATIENCE_S)
        head = await log.head()
        following = asyncio.create_task(follow_until(standby, 90, seen))
        for number in range(90):
            if number in {30, 60}:
                await until_seen(seen, number - 10)
                link.cut()
            head = await log.append(lease.leadership, head, f"commit {number}".encode())
            if number in {45, 75}:
                now = await raw.range(b"anything")
                await raw.compact(now.header.revision)
                link.heal()
        async with asyncio.timeout(PATIENCE_S):
            await following
        assert seen == await read_all(log)


async def test_watch_from_a_compacted_revision_returns_an_error(
    etcd: EtcdProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_module, "IDLE_INTERVAL_S", PATIENCE_S)
    async with Etcd(EtcdAccess(endpoints=[etcd.endpoint])) as raw:
        first = await raw.put(b"key", b"1")
        await raw.put(b"key", b"2")
        last = await raw.put(b"key", b"3")
        await raw.compact(last.header.revision)
        async with aclosing(raw.watch(b"key", start_revision=first.header.revision)) as watch:
            with pytest.raises(Compacted) as exc_info:
                await anext(watch)
        assert exc_info.value.revision == last.header.revision


async def test_standby_takes_over_even_if_its_watch_misses_the_leader_exit(etcd: EtcdProcess) -> None:
    # etcd 3.4.23: a watch that starts at the compacted revision misses a delete there, without an error.
    access = EtcdAccess(endpoints=[etcd.endpoint])
    async with Etcd(access) as raw, Etcd(access) as far:
        leader = await campaign(raw, b"leader", "a", PATIENCE_S)
        watching, gone = asyncio.Event(), asyncio.Event()
        watch = far.watch

        async def late_watch(*keys: bytes, start_revision: int) -> AsyncIterator[object]:
            watching.set()
            await gone.wait()
            async with aclosing(watch(*keys, start_revision=start_revision)) as changes:
                async for change in changes:
                    yield change

        with patch.object(far, "watch", late_watch):
            standby = asyncio.create_task(campaign(far, b"leader", "b", TTL_S))
            await watching.wait()
            await leader.release()
            revision = (await raw.range(b"leader")).header.revision
            await raw.compact(revision)
            gone.set()
            async with asyncio.timeout(PATIENCE_S):
                await (await standby).release()


async def test_follower_resumes_without_gaps_or_duplicates(etcd: EtcdProcess, link: TcpProxy) -> None:
    async with open_etcd_log(etcd.endpoint) as log, open_etcd_log(link.endpoint) as standby:
        lease, head = await log.campaign("a", PATIENCE_S), await log.head()
        seen: list[CommitAt] = []
        following = asyncio.create_task(follow_until(standby, 200, seen))
        for number in range(200):
            head = await log.append(lease.leadership, head, b"%d" % number)
            if number % 40 == 20:
                link.reset_connections()
        async with asyncio.timeout(PATIENCE_S):
            await following
    assert seen == [(number, b"%d" % number) for number in range(200)]


async def test_follower_switches_away_from_a_hung_member(
    etcd: EtcdProcess, link: TcpProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_module, "IDLE_INTERVAL_S", 0.3)
    async with open_etcd_log(etcd.endpoint) as log, open_etcd_log(link.endpoint, etcd.endpoint) as standby:
        lease = await log.campaign("a", PATIENCE_S)
        seen: list[CommitAt] = []
        following = asyncio.create_task(follow_until(standby, 2, seen))
        head = await log.append(lease.leadership, await log.head(), b"before")
        await until_seen(seen, 1)
        link.stall()
        await log.append(lease.leadership, head, b"after")
        async with asyncio.timeout(PATIENCE_S):
            await following
    assert seen == [(0, b"before"), (1, b"after")]


async def test_lease_expires_locally_before_etcd_can_elect_another_leader(etcd: EtcdProcess) -> None:
    async with open_etcd_log(etcd.endpoint) as log, open_etcd_log(etcd.endpoint) as other:
        lease = await log.campaign("a", 3.0)
        head = await log.append(lease.leadership, await log.head(), b"one")
        etcd.pause()
        # It was renewed before the pause, which takes a moment to take effect.
        end_s = time.monotonic() + 3.5
        await until(lambda: time.monotonic() > end_s, "the end of its time")
        assert not lease.valid
        async with asyncio.timeout(PATIENCE_S):
            await lease.lost()
        etcd.resume()
        async with asyncio.timeout(PATIENCE_S):
            successor = await other.campaign("b", TTL_S)
        assert not lease.valid
        with pytest.raises(Fenced):
            await log.append(lease.leadership, head, b"two")
        await other.append(successor.leadership, head, b"by the successor")


async def test_the_lease_of_a_closed_log_expires(etcd: EtcdProcess) -> None:
    async with open_etcd_log(etcd.endpoint) as log:
        await log.campaign("a", 2.0)
    async with open_etcd_log(etcd.endpoint) as successor, asyncio.timeout(PATIENCE_S):
        await successor.campaign("b", TTL_S)


async def test_dead_first_endpoint_is_skipped(etcd: EtcdProcess) -> None:
    async with open_etcd_log(f"127.0.0.1:{free_port()}", etcd.endpoint) as log:
        lease = await log.campaign("a", TTL_S)
        await log.append(lease.leadership, await log.head(), b"one")
        assert await read_all(log) == [(0, b"one")]


async def test_the_leader_keeps_its_lease_when_its_member_hangs(etcd: EtcdProcess, link: TcpProxy) -> None:
    async with open_etcd_log(link.endpoint, etcd.endpoint) as log:
        lease = await log.campaign("a", 6.0)
        head = await log.append(lease.leadership, await log.head(), b"one")
        link.stall()
        async with asyncio.timeout(PATIENCE_S):
            head = await log.append(lease.leadership, head, b"two")
        losing = asyncio.create_task(lease.lost())
        done, _ = await asyncio.wait({losing}, timeout=4.0)
        losing.cancel()
        assert not done
        assert lease.valid
        assert (await log.append(lease.leadership, head, b"three")).next_offset == 3


async def test_endpoints_from_different_clusters_are_rejected(
    etcd: EtcdProcess, start_process: ProcessStarter, etcd_binary: Path, tmp_path: Path
) -> None:
    stranger = EtcdProcess(start_process, etcd_binary, tmp_path / "other")
    stranger.start()
    with pytest.raises(LogError, match="belongs to etcd cluster"):
        async with open_etcd_log(etcd.endpoint, stranger.endpoint):
            pytest.fail("two clusters were taken for one")


async def test_campaign_survives_an_outage(etcd: EtcdProcess) -> None:
    async with open_etcd_log(etcd.endpoint) as first, open_etcd_log(etcd.endpoint) as second:
        lease = await first.campaign("a", TTL_S)
        waiting = asyncio.create_task(second.campaign("b", TTL_S))
        await until_stored(first, 0)
        etcd.kill()
        await asyncio.to_thread(etcd.start)
        async with asyncio.timeout(PATIENCE_S):
            await lease.release()
            successor = await waiting
        assert successor.leadership.token > lease.leadership.token


async def test_log_rollback_is_detected(etcd: EtcdProcess, tmp_path: Path) -> None:
    data, copy = tmp_path / "data", tmp_path / "copy"
    async with open_etcd_log(etcd.endpoint) as log:
        lease = await log.campaign("a", TTL_S)
        head = await log.append(lease.leadership, await log.head(), b"one")
        etcd.kill()
        await asyncio.to_thread(shutil.copytree, data, copy)
        await asyncio.to_thread(etcd.start)
        head = await log.append(lease.leadership, head, b"two")
        last_seen = LastSeenHead(log.identity, head)
        assert await check_continuity(last_seen, log) is Continuity.SAME
        await lease.release()
    etcd.kill()
    await asyncio.to_thread(shutil.rmtree, data)
    await asyncio.to_thread(shutil.copytree, copy, data)
    await asyncio.to_thread(etcd.start)
    async with open_etcd_log(etcd.endpoint) as log:
        assert log.identity == last_seen.identity
        assert await check_continuity(last_seen, log) is Continuity.REWOUND
        # Even where the log has grown past the last seen head again, on another branch.
        async with asyncio.timeout(PATIENCE_S):
            lease = await log.campaign("b", TTL_S)
        head = await log.head()
        for commit in (b"other two", b"other three"):
            head = await log.append(lease.leadership, head, commit)
        assert await check_continuity(last_seen, log) is Continuity.REWOUND
