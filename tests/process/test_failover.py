"""Failover between two replicas when the leader is killed or paused under load.

Acknowledged writes are neither lost nor duplicated, and the former leader is fenced.
"""

from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from controller.config.sections import AgentsSection
from souverix.v1 import command_pb2, controller_pb2, node_pb2
from tests.process.policy_load import PolicyLoad, all_policies
from tools.lab.clients import PRINCIPAL, STEADY_LEASE_TTL_S, Clients, error_reason
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

DOMAIN = "region-a"


@pytest.fixture
def federation(tmp_path: Path, etcd_binary: Path) -> Iterator[LocalFederation]:
    plans = [
        DomainPlan("global", kind="global", level="global", log="sqlite"),
        DomainPlan(DOMAIN, "global", kind="region", level="regional", replicas=2),
    ]
    # These tests wait for a lease to expire, and for an agent to give up on a paused leader.
    with LocalFederation(
        tmp_path, plans, lease_ttl_s=STEADY_LEASE_TTL_S, heartbeat_interval_s=AgentsSection().heartbeat_interval_s
    ) as running:
        running.start_all()
        yield running


def test_failover_from_a_killed_leader_loses_no_acknowledged_writes(federation: LocalFederation) -> None:
    leader = federation.wait_for_leader(DOMAIN)
    standby = 3 - leader
    with PolicyLoad(federation, DOMAIN) as load:
        wait_until(lambda: len(load.acknowledged) > 100, "a hundred writes before the kill")
        federation.processes[f"{DOMAIN}/r{leader}"].kill()
        before = len(load.acknowledged)
        assert federation.wait_for_leader(DOMAIN) == standby
        wait_until(lambda: len(load.acknowledged) > before + 50, "writes after the take-over")
    with federation.clients(DOMAIN, standby) as survivor, federation.clients("global") as root:
        stored = all_policies(survivor, DOMAIN)
        assert sorted(stored) == sorted(set(stored))
        assert set(load.acknowledged) <= set(stored)
        # Both are read each time: the new leader still writes events of its own, such as the state of its link.
        wait_until(lambda: _same(root.streams(DOMAIN), survivor.streams(DOMAIN)), "the same streams at the top")


def _same(above: dict[tuple[str, str], tuple[int, str]], below: dict[tuple[str, str], tuple[int, str]]) -> bool:
    return all(above.get(name) == position for name, position in below.items())


def test_leader_paused_beyond_its_lease_cannot_write_after_resuming(federation: LocalFederation) -> None:
    old = federation.wait_for_leader(DOMAIN)
    new = 3 - old
    agent = federation.start_simulated_agents(DOMAIN, 1)
    with federation.clients(DOMAIN, old) as at_old, federation.clients(DOMAIN, new) as at_new:
        wait_until(lambda: _nodes(at_old), "the node known to the old leader")
        # The node is listed before its handshake ends, and a stalled handshake has a much longer timeout than a link.
        _ping(at_old)
        federation.processes[f"{DOMAIN}/r{old}"].pause()
        wait_until(lambda: _is_leader(federation, new), "the other replica leader after the lease ran out")
        at_new.create_policy(DOMAIN, "by-the-new-leader", "v1")
        _ping(at_new)
        federation.processes[f"{DOMAIN}/r{old}"].resume()
        for number in range(20):
            with pytest.raises(grpc.RpcError) as exc_info:
                at_old.create_policy(DOMAIN, f"by-the-old-leader-{number}", "v1")
            assert exc_info.value.code() is grpc.StatusCode.UNAVAILABLE
            assert error_reason(exc_info.value) in ("NOT_LEADER", "OUTCOME_UNKNOWN")
        _ping(at_new)
        assert not [p for p in all_policies(at_new, DOMAIN) if p.startswith("by-the-old-leader")]
        wait_until(
            lambda: at_old.policy_version(DOMAIN, "by-the-new-leader") == "v1", "the woken replica follows as a standby"
        )
    assert agent.process.poll() is None


def _is_leader(federation: LocalFederation, replica: int) -> bool:
    status = federation.status(DOMAIN, replica)
    return status is not None and status.leader


def _nodes(client: Clients) -> int:
    request = node_pb2.ListNodesRequest(domain=DOMAIN)
    return len(client.stub.ListNodes(request, timeout=DEADLINE_S).nodes)


def _ping(client: Clients) -> None:
    """Pings the node through this replica."""
    request = command_pb2.IssueCommandRequest(
        targets=command_pb2.Targets(domain=DOMAIN), action=command_pb2.Action(ping=command_pb2.Ping(payload="hello"))
    )
    issued = client.stub.IssueCommand(request, timeout=DEADLINE_S, metadata=PRINCIPAL).command
    watch = command_pb2.WatchDeliveriesRequest(name=issued.name)
    for _ in client.stub.WatchDeliveries(watch, timeout=DEADLINE_S):
        pass
    states = [delivery.state for delivery in client.deliveries(issued.name)]
    assert states == [command_pb2.DELIVERY_STATE_SUCCEEDED]


def test_standby_serves_reads_and_refers_writers_to_the_leader(federation: LocalFederation) -> None:
    leader = federation.wait_for_leader(DOMAIN)
    with federation.clients(DOMAIN, leader) as at_leader, federation.clients(DOMAIN, 3 - leader) as at_standby:
        at_standby.wait_until_connected()
        at_leader.create_policy(DOMAIN, "read-at-the-standby", "v1")
        at_standby.wait_for_policy(DOMAIN, "read-at-the-standby", "v1")
        with pytest.raises(grpc.RpcError) as exc_info:
            at_standby.create_policy(DOMAIN, "written-at-the-standby", "v1")
        assert error_reason(exc_info.value) == "NOT_LEADER"
        request = controller_pb2.GetStatusRequest()
        status = at_standby.stub.GetStatus(request, timeout=DEADLINE_S)
        assert not status.leader
        assert federation.address(DOMAIN, leader) in status.leader_address


def test_writes_resume_after_etcd_is_killed_and_restarted(federation: LocalFederation) -> None:
    with PolicyLoad(federation, DOMAIN) as load:
        wait_until(lambda: len(load.acknowledged) > 50, "writes before the kill")
        federation.processes[f"{DOMAIN}/etcd"].kill()
        before = len(load.acknowledged)
        federation.start_etcd(DOMAIN)
        wait_until(lambda: len(load.acknowledged) > before + 50, "writes after the restart")
    leader = federation.wait_for_leader(DOMAIN)
    with federation.clients(DOMAIN, leader) as client:
        assert set(load.acknowledged) <= set(all_policies(client, DOMAIN))
