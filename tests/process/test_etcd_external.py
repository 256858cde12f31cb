"""The event log on an externally managed etcd cluster."""

import asyncio
import math
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from grpc import StatusCode, aio

from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.archive.directory import ArchiveDirectory
from controller.eventlog.errors import LogRequestRejected
from controller.eventlog.etcd import connection, watch
from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd.client import Etcd
from controller.eventlog.etcd.connection import Metadata
from controller.eventlog.etcd.errors import OutcomeUnknown
from controller.eventlog.etcd.lease import Lease
from controller.eventlog.port import CommitAt
from controller.scheduling.tasks import get_task_error
from souverix.etcdrpc import etcdrpc_pb2 as pb
from souverix.etcdrpc import etcdrpc_pb2_grpc as rpc
from tests.process.etcd_logs import PATIENCE_S, PREFIX, TTL_S, follow_until, open_etcd_log, read_all
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter
from tools.lab.waiting import until

QUOTA_BYTES = 64 * 1024 * 1024


@pytest.fixture
def etcd(start_process: ProcessStarter, etcd_binary: Path, tmp_path: Path) -> EtcdProcess:
    quota = f"--quota-backend-bytes={QUOTA_BYTES}"
    process = EtcdProcess(start_process, etcd_binary, tmp_path / "data", quota)
    process.start()
    return process


async def test_a_user_with_access_to_only_the_prefix_can_maintain_the_log(etcd: EtcdProcess, tmp_path: Path) -> None:
    async with open_etcd_log(etcd.endpoint) as log:
        identity = log.identity
    password = etcd.require_password(PREFIX)

    async with open_etcd_log(etcd.endpoint, password=password) as log:
        assert log.identity == identity
        lease = await log.campaign("a", PATIENCE_S)
        head = await log.append(lease.leadership, await log.head(), b"one")
        await log.trim(lease.leadership, await log.start(), head)
        await log.reclaim()
        await lease.release()
        storage = await ArchivedLog(log, ArchiveDirectory(tmp_path / "archive")).measure_storage()
        assert storage.store is None or storage.store.file_bytes > 0

    with pytest.raises(LogRequestRejected, match="configure an etcd user and password"):
        async with open_etcd_log(etcd.endpoint):
            pytest.fail("opened the log without a password")


@pytest.mark.parametrize(
    "without_token",
    [
        (StatusCode.INVALID_ARGUMENT, "etcdserver: user name is empty"),
        (StatusCode.FAILED_PRECONDITION, "etcdserver: user name not found"),
    ],
    ids=["password", "password and client certificate"],
)
async def test_the_size_comes_from_the_metrics_if_status_requires_the_root_role(
    etcd: EtcdProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, without_token: tuple[StatusCode, str]
) -> None:
    """Reproduces the behaviour of etcd 3.5.30 on any version."""
    async with open_etcd_log(etcd.endpoint) as log:
        identity = log.identity
    password = etcd.require_password(PREFIX)

    async def denied(*_: object, metadata: Metadata, **__: object) -> None:
        code, details = StatusCode.PERMISSION_DENIED, "etcdserver: permission denied"
        if "token" not in dict(metadata):
            code, details = without_token
        raise aio.AioRpcError(code, aio.Metadata(), aio.Metadata(), details)

    monkeypatch.setattr(rpc, "MaintenanceStub", lambda _: SimpleNamespace(Status=denied))

    async with open_etcd_log(etcd.endpoint, password=password) as log:
        assert log.identity == identity
        storage = await ArchivedLog(log, ArchiveDirectory(tmp_path / "archive")).measure_storage()
    assert storage.store is not None
    assert 0 < storage.store.file_bytes < storage.store.quota_bytes


async def test_request_survives_repeated_role_changes_for_other_users(
    start_process: ProcessStarter, etcd_binary: Path, tmp_path: Path
) -> None:
    """Every change to etcd's users or roles invalidates all JWTs, including one that was just issued."""
    key = tmp_path / "jwt.key"
    key.write_text("example")
    flag = f"--auth-token=jwt,priv-key={key},sign-method=HS256"
    etcd = EtcdProcess(start_process, etcd_binary, tmp_path / "data", flag)
    etcd.start()
    roles, renew_token = ["second", "third"], Etcd.renew_token

    async def renew_then_add_role(*arguments: Any) -> None:
        await renew_token(*arguments)
        if roles:
            etcd.etcdctl("role", "add", roles.pop())

    async with open_etcd_log(etcd.endpoint, password=etcd.require_password(PREFIX)) as log:
        etcd.etcdctl("role", "add", "first")
        with patch.object(Etcd, "renew_token", renew_then_add_role):
            assert (await log.head()).next_offset == 0
    assert not roles


async def test_a_candidate_retries_if_etcd_has_lost_its_lease(etcd: EtcdProcess) -> None:
    leases, grant = list[Lease](), Etcd.grant

    async def lose_first_lease(client: Etcd, ttl_s: int) -> Lease:
        leases.append(lease := await grant(client, ttl_s))
        if len(leases) == 1:
            etcd.etcdctl("lease", "revoke", f"{lease.lease_id:x}")
        return lease

    async with open_etcd_log(etcd.endpoint) as log:
        with patch.object(Etcd, "grant", lose_first_lease):
            lease = await log.campaign("a", PATIENCE_S)
        assert await log.current_leader() == "a"
        await lease.release()


async def test_replacing_a_channel_does_not_cancel_the_caller_of_a_slow_call(
    etcd: EtcdProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member that is defragmenting misses lease renewals, so the client closes its channel."""
    monkeypatch.setattr(connection, "CHANNEL_GRACE_S", 0.05)
    async with Etcd(EtcdAccess([etcd.endpoint])) as client:
        member = await client.get_member(math.inf)
        etcd.pause()
        while (await client.probe_endpoints(b"any"))[etcd.endpoint].is_up:
            pass  # The signal takes effect asynchronously.
        defragmenting = asyncio.create_task(client.defragment(PATIENCE_S))
        await asyncio.sleep(0)

        client.mark_unhealthy(member)

        await asyncio.wait([defragmenting])
        etcd.resume()
        assert isinstance(get_task_error(defragmenting), OutcomeUnknown)


async def test_trimming_keeps_the_history_of_other_users(etcd: EtcdProcess) -> None:
    async with open_etcd_log(etcd.endpoint) as log, Etcd(EtcdAccess([etcd.endpoint])) as other_user:
        revision = (await other_user.put(b"other", b"old")).header.revision
        await other_user.put(b"other", b"new")
        lease = await log.campaign("a", PATIENCE_S)
        head = await log.append(lease.leadership, await log.head(), b"one")

        await log.trim(lease.leadership, await log.start(), head)
        await log.reclaim()

    assert etcd.etcdctl("get", "other", f"--rev={revision}").split() == ["other", "old"]


async def test_quota_is_accurate_or_unknown(etcd: EtcdProcess) -> None:
    async with open_etcd_log(etcd.endpoint) as log:
        space = await log.space()
    assert space.quota_bytes == (None if space.is_quota_unknown else QUOTA_BYTES)
    assert not space.is_quota_unknown or etcd.series < (3, 6)


@pytest.mark.parametrize("with_password", [False, True])
async def test_a_learner_among_the_endpoints_is_skipped(
    etcd: EtcdProcess, start_process: ProcessStarter, etcd_binary: Path, tmp_path: Path, with_password: bool
) -> None:
    learner = EtcdProcess(start_process, etcd_binary, tmp_path / "learner", name="learner")
    etcd.etcdctl("member", "add", learner.name, "--learner", f"--peer-urls={learner.peer_url}")
    learner.join([etcd, learner], "existing")
    learner.start()
    password = etcd.require_password(PREFIX) if with_password else None

    async with open_etcd_log(learner.endpoint, etcd.endpoint, password=password) as log:
        lease = await log.campaign("a", TTL_S)
        await log.append(lease.leadership, await log.head(), b"one")
        assert await read_all(log) == [(0, b"one")]


@pytest.mark.parametrize("loses_events", [False, True])
async def test_idle_follower_keeps_its_watch_and_misses_no_commits(
    etcd: EtcdProcess, monkeypatch: pytest.MonkeyPatch, loses_events: bool
) -> None:
    monkeypatch.setattr(watch, "IDLE_INTERVAL_S", 0.05)
    quiet_periods_by_watch: list[int] = []
    seen: list[CommitAt] = []

    async def observed(client: Etcd, key: bytes, end: bytes, start_revision: int) -> AsyncIterator[Sequence[pb.Event]]:
        quiet_periods_by_watch.append(0)
        async with aclosing(watch.watch(client, key, end, start_revision)) as batches:
            async for events in batches:
                quiet_periods_by_watch[-1] += not events
                yield () if loses_events else events

    async with open_etcd_log(etcd.endpoint) as log, asyncio.timeout(PATIENCE_S):
        lease = await log.campaign("a", PATIENCE_S)
        with patch.object(Etcd, "watch", observed):
            following = asyncio.create_task(follow_until(log, 1, seen))
            await until(lambda: sum(quiet_periods_by_watch) >= 5, "several quiet periods")
            assert len(quiet_periods_by_watch) == 1
            await log.append(lease.leadership, await log.head(), b"one")
            await following
    assert seen == [(0, b"one")]
