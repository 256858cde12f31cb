"""An etcd snapshot is restored under running replicas."""

import asyncio
import itertools
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock

import grpc
import pytest

from controller.eventlog.errors import LogLost
from controller.eventlog.etcd.access import EtcdAccess, EtcdPassword
from controller.eventlog.etcd.client import Etcd
from controller.eventlog.etcd_log import EtcdLog
from controller.replica import replica as replica_module
from controller.replica.continuity import ContinuityGuard
from controller.scheduling import polling
from souverix.v1.policy_pb2 import WatchPoliciesRequest
from souverix.v1.policy_pb2_grpc import PolicyServiceStub
from tests.contract.restore import RestoreContract, RunningReplica, Start, write
from tests.process.etcd_logs import PATIENCE_S, PREFIX
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import eventually, until


@pytest.fixture
def etcd(start_process: ProcessStarter, etcd_binary: Path, tmp_path: Path) -> EtcdProcess:
    process = EtcdProcess(start_process, etcd_binary, tmp_path / "data")
    process.start()
    return process


def open_watch(channel: grpc.Channel, token: str = "") -> tuple[Iterator[object], str]:
    """Starts or resumes a watch. Returns its stream and the token of its first bookmark."""
    request = WatchPoliciesRequest(resume_token=token)
    stream = PolicyServiceStub(channel).WatchPolicies(request, timeout=PATIENCE_S, wait_for_ready=True)
    return stream, next(reply.resume_token for reply in stream if reply.bookmark)


def test_running_controllers_enter_recovery_mode_and_keep_later_writes(etcd: EtcdProcess, tmp_path: Path) -> None:
    root = "global"
    plans = [DomainPlan(root, kind="global", level="global", replicas=2), DomainPlan("zone", root, log="sqlite")]
    with LocalFederation(
        tmp_path / "federation", plans, etcd_addresses={root: [etcd.endpoint]}, lease_ttl_s=15
    ) as federation:
        federation.start_all()
        federation.processes["zone/r1"].stop()  # No peer can reveal the restore.
        etcd.save_snapshot("snapshot")
        with federation.clients(root, federation.wait_for_leader(root)) as client:
            client.create_policy(root, "lost", "v1")

        with federation.channel(root, federation.wait_for_leader(root)) as channel:
            stream, old_token = open_watch(channel)
            etcd.restore_snapshot("snapshot")
            with pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
                list(stream)

        @eventually
        def _() -> None:
            for replica in (1, 2):
                status = federation.status(root, replica)
                assert status is not None
                assert status.recovery_mode

        leader = federation.wait_for_leader(root)
        with federation.clients(root, leader) as client:
            client.create_policy(root, "after", "v1")
        with federation.channel(root, leader) as channel:
            new_token = open_watch(channel)[1]
        federation.processes[f"{root}/r{leader}"].stop()

        successor = federation.wait_for_leader(root)
        status = federation.status(root, successor)
        assert status is not None
        assert status.recovery_mode
        assert status.incarnation > "1"
        with federation.channel(root, successor) as channel:
            open_watch(channel, new_token)
            with pytest.raises(grpc.RpcError, match="OUT_OF_RANGE"):
                open_watch(channel, old_token)

        federation.start_controller(root, leader)
        federation.wait_for_authority(root, replica=leader)
        with federation.clients(root, leader) as client:
            assert client.policy_version(root, "after") == "v1"
            assert client.policy(root, "lost") is None


def fence_of(running: RunningReplica) -> tuple[str | int, ...]:
    """Returns the values by which agents order leaders; empty on a standby."""
    replica = running.replica
    return (replica.incarnation, replica.journal().fencing_token) if replica.is_leader else ()


class EtcdStore:
    def __init__(self, etcd: EtcdProcess) -> None:
        self.etcd = etcd
        self.password: EtcdPassword | None = None
        self.restore_flags: list[str] = []

    def new_log(self) -> EtcdLog:
        return EtcdLog(EtcdAccess([self.etcd.endpoint], password=self.password), PREFIX)

    async def save(self, name: str) -> None:
        await asyncio.to_thread(self.etcd.save_snapshot, name)

    async def restore(self, name: str) -> None:
        await asyncio.to_thread(self.etcd.restore_snapshot, name, *self.restore_flags)


class TestEtcdRestore(RestoreContract):
    @pytest.fixture
    def store(self, etcd: EtcdProcess) -> EtcdStore:
        return EtcdStore(etcd)

    @pytest.mark.parametrize("flags", ["--bump-revision=1000000 --mark-compacted", "--initial-cluster-token=new"])
    async def test_restore_options_make_no_difference(
        self, store: EtcdStore, start: Start, monkeypatch: pytest.MonkeyPatch, flags: str
    ) -> None:
        if "--bump-revision" in flags and store.etcd.series == (3, 4):
            pytest.xfail("Debian's etcd 3.4 has no --bump-revision")
        store.restore_flags = flags.split()
        await self.test_leader_and_standby_reopen_a_shorter_log(store, start, monkeypatch)

    async def test_a_user_with_a_password_logs_in_again(
        self, store: EtcdStore, start: Start, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        store.password = await asyncio.to_thread(store.etcd.require_password, PREFIX)
        await self.test_leader_and_standby_reopen_a_shorter_log(store, start, monkeypatch)

    @pytest.mark.parametrize("elected", ["before the announcement", "with a stalled watch", "after the announcement"])
    async def test_a_leader_that_cannot_notice_the_restore_adopts_the_new_incarnation(
        self, store: EtcdStore, start: Start, monkeypatch: pytest.MonkeyPatch, elected: str
    ) -> None:
        monkeypatch.setattr(polling, "POLL_INTERVAL_S", 3600)  # The leader must not need its idle poll.
        unaware = await start("r1")
        await write("before", unaware)
        await store.save("snapshot")  # The restore revives this leader's lease.
        await unaware.stop_with_current_last_seen_head()
        aware = await start("r2")
        await write("lost", aware)
        await aware.stop_with_current_last_seen_head()
        await store.restore("snapshot")

        if elected == "before the announcement":
            unaware = await start("r1")
            assert await write("unnoticed", unaware) == "1"
            await (await start("r2")).stop()
            await until(lambda: unaware.replica.incarnation > "1", "the new incarnation")
        elif elected == "with a stalled watch":
            monkeypatch.setattr(ContinuityGuard, "watch_store", lambda *_: asyncio.Event().wait())
            monkeypatch.setattr(replica_module, "wait_for_poll", wait := AsyncMock(wraps=polling.wait_for_poll))
            unaware = await start("r1")
            assert await write("unnoticed", unaware) == "1"
            await until(lambda: wait.called, "the end of the checks that follow an election")
            await (await start("r2")).stop()
            names = (f"probe-{number}" for number in itertools.count())

            async def has_noticed() -> bool:
                return await write(next(names), unaware) > "1"

            await until(has_noticed, "the new incarnation")
        else:
            await (await start("r2")).stop()
            unaware = await start("r1")

        assert await write("after", unaware) > "1"

    async def test_replicas_that_notice_one_restore_agree_on_the_incarnation(
        self, store: EtcdStore, start: Start
    ) -> None:
        await self._extend(start, "before")
        await store.save("snapshot")
        replicas = [await start("r1"), await start("r2")]
        await write("lost", *replicas)
        for running in replicas:
            await running.until_policies_are("before", "lost")
            await running.stop_with_current_last_seen_head()
        await store.restore("snapshot")

        first, second = await asyncio.gather(start("r1"), start("r2"))

        assert first.replica.incarnation == second.replica.incarnation > "1"

    async def test_standby_keeps_following_if_only_the_revision_decreases(self, store: EtcdStore, start: Start) -> None:
        await self._extend(start, "before")
        await store.save("snapshot")
        async with Etcd(EtcdAccess([store.etcd.endpoint])) as other_user:
            for _ in range(50):
                await other_user.put(b"other", b"")
        replicas = [await start("r1"), await start("r2")]
        await until(lambda: any(replica.replica.is_leader for replica in replicas), "a leader")

        await store.restore("snapshot")

        await write("after", *replicas)
        for running in replicas:
            await running.until_policies_are("before", "after")

    async def test_a_late_replica_adopts_the_incarnation_of_a_new_cluster(self, store: EtcdStore, start: Start) -> None:
        first, late = await start("r1"), await start("r2")
        await write("before", first, late)
        for running in (late, first):
            await running.until_policies_are("before")
            await running.stop_with_current_last_seen_head()

        incarnation = "1"
        for cluster in (2, 3):
            await store.save("snapshot")
            store.restore_flags = [f"--initial-cluster-token=cluster-{cluster}"]
            await store.restore("snapshot")
            first = await start("r1")
            previous, incarnation = incarnation, await write("after", first)
            assert incarnation > previous
            await first.stop_with_current_last_seen_head()

        assert await write("after-failover", await start("r2")) == incarnation

    @pytest.mark.parametrize("lost_leader", ["keeps running", "returns as a standby"])
    async def test_fencing_tokens_do_not_decrease_if_the_restore_loses_only_an_election(
        self, store: EtcdStore, start: Start, lost_leader: str
    ) -> None:
        await self._extend(start, "before")
        await store.save("snapshot")
        async with Etcd(EtcdAccess([store.etcd.endpoint])) as other_user:
            for _ in range(50):
                await other_user.put(b"other", b"")
        leader = await start("r1")
        seen_by_agents = await until(lambda: fence_of(leader), "a leader")

        if lost_leader == "keeps running":
            await store.restore("snapshot")
        else:
            await leader.stop_with_current_last_seen_head()
            await store.restore("snapshot")
            leader = await start("r2")
            assert await until(lambda: fence_of(leader), "a leader") < seen_by_agents
            await (await start("r1")).stop()

        await until(lambda: fence_of(leader) > seen_by_agents, "a higher fence")
        assert await write("after", leader) > "1"

    async def test_a_root_stops_if_the_snapshot_is_older_than_its_log(self, store: EtcdStore, start: Start) -> None:
        await store.save("without-log")
        root = await start("r1")
        await write("lost", root)

        await store.restore("without-log")

        await until(root.task.done, "the replica's exit")
        assert isinstance(root.task.exception(), LogLost)
