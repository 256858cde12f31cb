"""The etcd log, and a controller that uses it, when etcd's quota is used up."""

import asyncio
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from controller.eventlog.errors import LogRequestRejected, LogUnavailable
from controller.eventlog.etcd.client import Etcd
from controller.eventlog.etcd.errors import AccessDenied, SpaceExceeded
from souverix.v1 import node_pb2
from tests.process.ctl import Ctl
from tests.process.etcd_logs import PATIENCE_S, TTL_S, exhaust_quota, open_etcd_log, read_all
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

QUOTA_BYTES = 4 * 1024 * 1024


@pytest.fixture
def etcd(start_process: ProcessStarter, etcd_binary: Path, tmp_path: Path) -> EtcdProcess:
    quota = f"--quota-backend-bytes={QUOTA_BYTES}"
    process = EtcdProcess(start_process, etcd_binary, tmp_path / "data", quota)
    process.start()
    return process


async def test_exhausted_quota_rejects_appends_without_losing_leadership(
    etcd: EtcdProcess, etcdctl_binary: Path
) -> None:
    async def etcdctl(*words: str) -> None:
        command = [str(etcdctl_binary), f"--endpoints={etcd.endpoint}", *words]
        environment = {"ETCDCTL_API": "3"}
        await asyncio.to_thread(subprocess.run, command, check=True, env=environment)

    async with open_etcd_log(etcd.endpoint) as log, open_etcd_log(etcd.endpoint) as standby:
        lease = await log.campaign("a", TTL_S)
        head = await log.append(lease.leadership, await log.head(), b"before")
        revision = await exhaust_quota(etcd.endpoint)
        with pytest.raises(LogUnavailable, match="alarm"):
            await log.append(lease.leadership, head, b"refused")
        assert await read_all(log) == [(0, b"before")]
        await asyncio.sleep(TTL_S + 1)
        assert lease.valid
        waiting = asyncio.create_task(standby.campaign("b", TTL_S))
        await etcdctl("compact", "--physical", str(revision))
        await etcdctl("defrag")
        await etcdctl("alarm", "disarm")
        await log.append(lease.leadership, head, b"after")
        assert await read_all(log) == [(0, b"before"), (1, b"after")]
        await lease.release()
        async with asyncio.timeout(PATIENCE_S):
            await waiting


async def test_append_committed_despite_a_no_space_error_is_detected(
    etcd: EtcdProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_etcd_log(etcd.endpoint) as log:
        lease = await log.campaign("a", TTL_S)
        txn: Callable[..., Awaitable[Any]] = Etcd.txn

        async def refuse_after_it_is_made(client: Etcd, *request: Any) -> Any:
            await txn(client, *request)
            raise SpaceExceeded("etcdserver: mvcc: database space exceeded")

        monkeypatch.setattr(Etcd, "txn", refuse_after_it_is_made)
        head = await log.append(lease.leadership, await log.head(), b"one")
        assert head == await log.head()
        assert await read_all(log) == [(0, b"one")]


async def test_usage_is_known_if_only_the_root_role_may_read_the_status(
    etcd: EtcdProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def deny(_: Etcd) -> None:
        raise AccessDenied("etcdserver: permission denied")

    async with open_etcd_log(etcd.endpoint) as log:
        await exhaust_quota(etcd.endpoint)
        monkeypatch.setattr(Etcd, "status", deny)  # Only some etcd releases do this.

        usage = await log.space()

    assert usage.quota_bytes == QUOTA_BYTES
    assert usage.file_bytes > QUOTA_BYTES / 2 > usage.free_bytes


async def test_usage_is_rejected_if_the_metrics_are_hidden_too(
    etcd: EtcdProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Etcd, "status", AsyncMock(side_effect=AccessDenied("etcdserver: permission denied")))
    monkeypatch.setattr(Etcd, "read_sizes_from_metrics", AsyncMock(return_value=None))

    async with open_etcd_log(etcd.endpoint) as log:
        with pytest.raises(LogRequestRejected):
            await log.space()


def test_node_status_is_last_known_while_the_alarm_keeps_a_controller_from_leading(tmp_path: Path) -> None:
    plans = [DomainPlan("global", kind="global", level="global")]
    with LocalFederation(tmp_path, plans, etcd_storage_options=[f"--quota-backend-bytes={QUOTA_BYTES}"]) as lab:
        lab.start_all()
        agent, ctl = lab.start_agent("global", "n1"), Ctl.at(lab, "global")

        def list_nodes(node_filter: str) -> list[node_pb2.Node]:
            with lab.clients("global") as clients:
                return list(clients.stub.ListNodes(node_pb2.ListNodesRequest(filter=node_filter)).nodes)

        wait_until(lambda: list_nodes("mode = LIVE AND health = OK"), "the node's first report")
        asyncio.run(exhaust_quota(lab.etcd_endpoint("global")))
        lab.processes["global/r1"].stop()
        agent.stop()
        lab.start_controller("global")
        wait_until(lambda: (status := lab.status("global")) and "NOSPACE" in status.no_leader_reason, "the alarm")

        wait_until(lambda: list_nodes("last_known_time:*"), "the last known status")
        assert not list_nodes("mode = LIVE")
        status = " ".join(ctl("federation", "status").out.split())
        assert "no leader the etcd storage quota is exceeded" in status
        assert "node status is last known as of" in status
