"""When an append response is lost, the log determines the outcome and never writes the commit twice."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.eventlog import etcd_log
from controller.eventlog.errors import Fenced, LogUnavailable, OutcomeUnknown
from controller.eventlog.etcd import connection
from tests.process.etcd_logs import PATIENCE_S, TTL_S, open_etcd_log, read_all, until_stored
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter
from tools.lab.tcp_proxy import TcpProxy
from tools.lab.waiting import until


@pytest.fixture
def etcd(start_process: ProcessStarter, etcd_binary: Path, tmp_path: Path) -> EtcdProcess:
    process = EtcdProcess(start_process, etcd_binary, tmp_path / "data")
    process.start()
    return process


@pytest.fixture
async def link(etcd: EtcdProcess) -> AsyncIterator[TcpProxy]:
    """The leader's link to etcd. All other clients connect directly."""
    async with TcpProxy("127.0.0.1", etcd.port) as proxy:
        yield proxy


async def test_append_with_a_lost_response_is_committed_once(etcd: EtcdProcess, link: TcpProxy) -> None:
    async with open_etcd_log(link.endpoint) as log, open_etcd_log(etcd.endpoint) as observer:
        lease = await log.campaign("a", TTL_S)
        head = await log.append(lease.leadership, await log.head(), b"one")
        link.swallow_replies()
        appending = asyncio.create_task(log.append(lease.leadership, head, b"two"))
        await until_stored(observer, 2)
        assert not appending.done()
        link.heal()
        async with asyncio.timeout(PATIENCE_S):
            assert await appending == await observer.head()
        assert await read_all(observer) == [(0, b"one"), (1, b"two")]


async def test_lost_append_request_is_retried(etcd: EtcdProcess, link: TcpProxy) -> None:
    async with open_etcd_log(link.endpoint) as log, open_etcd_log(etcd.endpoint) as observer:
        lease = await log.campaign("a", PATIENCE_S)
        head = await log.append(lease.leadership, await log.head(), b"one")
        link.swallow_requests()
        appending = asyncio.create_task(log.append(lease.leadership, head, b"two"))
        await until(lambda: link.swallowed_bytes > 0, "the request on its way")
        async with asyncio.timeout(PATIENCE_S):
            assert await observer.head() == head
            link.heal()
            assert await appending == await observer.head()
        assert await read_all(observer) == [(0, b"one"), (1, b"two")]


async def test_append_preempted_by_a_new_leader_is_reported_as_fenced(etcd: EtcdProcess, link: TcpProxy) -> None:
    async with open_etcd_log(link.endpoint) as log, open_etcd_log(etcd.endpoint) as successor:
        lease = await log.campaign("a", TTL_S)
        head = await log.append(lease.leadership, await log.head(), b"one")
        link.swallow_requests()
        appending = asyncio.create_task(log.append(lease.leadership, head, b"by the old leader"))
        async with asyncio.timeout(PATIENCE_S):
            new_lease = await successor.campaign("b", TTL_S)
            assert not lease.valid
            await successor.append(new_lease.leadership, head, b"by the new leader")
            link.heal()
            with pytest.raises(Fenced):
                await appending
        assert await read_all(successor) == [(0, b"one"), (1, b"by the new leader")]


async def test_undeterminable_outcome_is_reported_as_unknown(
    etcd: EtcdProcess, link: TcpProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_log, "RESOLVE_TIMEOUT_S", 0.5)
    monkeypatch.setattr(connection, "ATTEMPT_TIMEOUT_S", 0.5)
    monkeypatch.setattr(connection, "CALL_TIMEOUT_S", 1.0)
    async with open_etcd_log(link.endpoint) as log, open_etcd_log(etcd.endpoint) as observer:
        lease = await log.campaign("a", PATIENCE_S)
        head = await log.head()
        link.swallow_replies()
        with pytest.raises(OutcomeUnknown):
            await log.append(lease.leadership, head, b"one")
        assert await read_all(observer) == [(0, b"one")]
        link.heal()
        assert await log.append(lease.leadership, head, b"one") == await observer.head()


async def test_unsent_append_is_reported_as_not_sent(
    etcd: EtcdProcess, link: TcpProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "CALL_TIMEOUT_S", 0.5)
    async with open_etcd_log(link.endpoint) as log, open_etcd_log(etcd.endpoint) as observer:
        lease = await log.campaign("a", PATIENCE_S)
        head = await log.head()
        link.cut()
        await until(lambda: link.connections == 0, "the cut")
        async with asyncio.timeout(PATIENCE_S):
            # The client detects the reset asynchronously, and sends nothing afterwards.
            with pytest.raises(LogUnavailable):
                await log.head()
        with pytest.raises(LogUnavailable, match="no etcd member is reachable"):
            await log.append(lease.leadership, head, b"one")
        assert await observer.head() == head
