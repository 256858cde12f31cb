"""A controller on a three-member etcd cluster survives member failures under load without restarting, and commits each
acknowledged write exactly once.
"""

import asyncio
import json
import shutil
import subprocess
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from google.rpc import error_details_pb2
from grpc_status import rpc_status

from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd_log import EtcdLog
from souverix.internal.v1 import event_pb2
from tests.process.etcd_logs import NONCE, exhaust_quota, read_all
from tests.process.policy_load import PolicyLoad, all_policies
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter
from tools.lab.clients import STEADY_LEASE_TTL_S, error_reason
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

DOMAIN = "global"
QUOTA_BYTES = 16 * 1024 * 1024

#: The number of writes to wait for before and after each fault.
SOME = 50


@dataclass
class Cluster:
    """An etcd of three members, as its operator sees it."""

    members: list[EtcdProcess]
    etcdctl_binary: Path
    #: Members that do not run.
    dead: list[EtcdProcess] = field(default_factory=list)

    def start(self) -> None:
        for member in self.members:
            member.join(self.members, "new")
            member.launch()
        for member in self.members:
            member.wait_until_serving()

    @property
    def running(self) -> list[EtcdProcess]:
        return [member for member in self.members if member not in self.dead]

    def kill(self, member: EtcdProcess) -> None:
        member.kill()
        self.dead.append(member)

    def start_again(self, member: EtcdProcess) -> None:
        member.launch()
        self.dead.remove(member)

    def etcdctl(self, *words: str, at: Sequence[EtcdProcess] = ()) -> str:
        """Runs a command, which must succeed, at the given members, by default at all that run."""
        done = self._call(words, at or self.running)
        assert done.returncode == 0, (words, done.stderr)
        return done.stdout

    def add(self, member: EtcdProcess) -> None:
        """Adds a member. An etcd rejects it until its members have been connected for five seconds."""
        words = ("member", "add", member.name, f"--peer-urls={member.peer_url}")
        wait_until(lambda: not self._call(words, self.running).returncode, "room for a new member")

    def make_leader(self, member: EtcdProcess) -> None:
        """Transfers leadership to a member. A concurrent election can make an attempt fail."""

        def try_once() -> bool:
            words = ("move-leader", self.id_of(member))
            return (leader := self.leader()) is member or not self._call(words, [leader]).returncode

        wait_until(try_once, f"the leadership of {member.name}")

    def _call(self, words: Sequence[str], at: Sequence[EtcdProcess]) -> subprocess.CompletedProcess[str]:
        endpoints = ",".join(member.endpoint for member in at)
        command = [str(self.etcdctl_binary), f"--endpoints={endpoints}", "--command-timeout=30s", *words]
        return subprocess.run(command, env={"ETCDCTL_API": "3"}, capture_output=True, text=True, check=False)

    def status(self, member: EtcdProcess) -> dict[str, Any]:
        """Returns a member's self-reported status."""
        [answer] = json.loads(self.etcdctl("endpoint", "status", "--write-out=json", at=[member]))
        status: dict[str, Any] = answer["Status"]
        return status

    def id_of(self, member: EtcdProcess) -> str:
        """Returns a member's id in the format of etcdctl."""
        return f"{self.status(member)['header']['member_id']:x}"

    def leader(self) -> EtcdProcess:
        """Returns the member that leads now, once there is one."""

        def find() -> EtcdProcess | None:
            for member in self.running:
                status = self.status(member)
                if status.get("leader") == status["header"]["member_id"]:
                    return member
            return None

        found = wait_until(find, "a leader of etcd")
        assert found is not None
        return found


@pytest.fixture
def cluster(start_process: ProcessStarter, etcd_binary: Path, etcdctl_binary: Path, tmp_path: Path) -> Cluster:
    quota = f"--quota-backend-bytes={QUOTA_BYTES}"
    members = [
        EtcdProcess(start_process, etcd_binary, tmp_path / name, quota, name=name) for name in ("m1", "m2", "m3")
    ]
    started = Cluster(members, etcdctl_binary)
    started.start()
    return started


@pytest.fixture
def federation(tmp_path: Path, cluster: Cluster) -> Iterator[LocalFederation]:
    plan = DomainPlan(DOMAIN, kind="global", level="global", replicas=2)
    endpoints = {DOMAIN: [member.endpoint for member in cluster.members]}
    with LocalFederation(
        tmp_path / "federation", [plan], etcd_addresses=endpoints, lease_ttl_s=STEADY_LEASE_TTL_S
    ) as running:
        running.start_all()
        yield running
        assert all(replica.process.poll() is None for replica in running.processes.values())


def wait_for_writes(load: PolicyLoad) -> None:
    """Waits until the load has made progress."""
    before = len(load.acknowledged)
    wait_until(lambda: len(load.acknowledged) >= before + SOME, f"{SOME} writes more")


def check_client_errors(load: PolicyLoad) -> None:
    """Checks that each client error gives its reason, a remedy and a retry time."""
    for error in load.refusals:
        assert error_reason(error) in ("NOT_LEADER", "LOG_UNAVAILABLE", "OUTCOME_UNKNOWN")
        status = rpc_status.from_call(error)
        assert status is not None
        assert any(word in status.message for word in ("retry", "repeat", "another replica")), error
        assert any(detail.Is(error_details_pb2.RetryInfo.DESCRIPTOR) for detail in status.details)


async def count_written(cluster: Cluster, federation: LocalFederation) -> Counter[str]:
    """Returns how many times each policy is in the log, by request ID."""
    access = EtcdAccess([member.endpoint for member in cluster.members])
    log = EtcdLog(access, federation.log_prefix(DOMAIN))
    try:
        await log.open(NONCE)
        commits = [event_pb2.Commit.FromString(data) for _, data in await read_all(log)]
    finally:
        await log.close()
    batches = [batch.SerializeToString() for commit in commits for batch in commit.batches]
    events = [event for batch in batches for event in event_pb2.BatchEvents.FromString(batch).events]
    return Counter(event.request_id for event in events if event.HasField("policy"))


def check_writes(load: PolicyLoad, cluster: Cluster, federation: LocalFederation) -> None:
    """Checks that each acknowledged write was committed exactly once."""
    times = asyncio.run(count_written(cluster, federation))
    assert all(times[f"request-{policy}"] == 1 for policy in load.acknowledged)
    assert set(times.values()) == {1}
    with federation.clients(DOMAIN) as client:
        wait_until(lambda: set(load.acknowledged) <= set(all_policies(client, DOMAIN)), "all writes are read")


@pytest.fixture
def load(cluster: Cluster, federation: LocalFederation) -> Iterator[PolicyLoad]:
    """Writes throughout the test. Finally checks that writes still work and no acknowledged write is lost."""
    with PolicyLoad(federation, DOMAIN) as load:
        wait_for_writes(load)
        yield load
        wait_for_writes(load)
    check_client_errors(load)
    check_writes(load, cluster, federation)


def test_writes_continue_after_the_etcd_leader_is_killed(cluster: Cluster, load: PolicyLoad) -> None:
    for _ in range(2):
        leader = cluster.leader()
        cluster.kill(leader)
        wait_for_writes(load)
        assert cluster.leader() is not leader
        cluster.start_again(leader)
        leader.wait_until_serving()
        wait_for_writes(load)


def test_permanently_lost_member_is_replaced_under_load(cluster: Cluster, load: PolicyLoad) -> None:
    lost, old, _ = cluster.members
    lost_id = cluster.id_of(lost)
    cluster.kill(lost)
    wait_for_writes(load)
    cluster.etcdctl("member", "remove", lost_id)
    cluster.add(lost)
    shutil.rmtree(lost.data)
    lost.join(cluster.members, "existing")
    cluster.start_again(lost)
    lost.wait_until_serving()
    wait_for_writes(load)
    # Without the new member, there is no quorum from now on.
    cluster.kill(old)


def test_writes_continue_during_leadership_transfer(cluster: Cluster, load: PolicyLoad) -> None:
    for member in [*cluster.members, *cluster.members]:
        cluster.make_leader(member)
        wait_for_writes(load)


def test_writes_fail_without_quorum_and_resume_when_it_returns(cluster: Cluster, load: PolicyLoad) -> None:
    for member in cluster.members[:2]:
        cluster.kill(member)
    wait_until(lambda: load.refusals, "an error for the caller")
    cluster.start_again(cluster.members[0])


def test_writes_resume_when_all_members_have_free_space(cluster: Cluster, load: PolicyLoad) -> None:
    # The alarm of one member stops writes at all of them.
    revision = max(asyncio.run(exhaust_quota(member.endpoint)) for member in cluster.members)
    wait_until(lambda: load.refusals, "an error for the caller")
    cluster.etcdctl("compact", "--physical", str(revision))

    def have_room() -> bool:
        # The other members compact a little later than the one that answered.
        cluster.etcdctl("defrag")
        return all(cluster.status(member)["dbSize"] < QUOTA_BYTES / 2 for member in cluster.members)

    wait_until(have_room, "room at all members")
    cluster.etcdctl("alarm", "disarm")
    wait_for_writes(load)
    assert not cluster.etcdctl("alarm", "list")
