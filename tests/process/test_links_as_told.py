"""What controllers tell of their links: a zone that syncs now and then, and a standby that has none."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from souverix.v1 import controller_pb2
from tools.lab.clients import STEADY_LEASE_TTL_S, Clients, reason_of
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

ZONE = "edge-zone-b1"


@pytest.fixture
def periodic(tmp_path: Path) -> Iterator[LocalFederation]:
    plans = [
        DomainPlan("region-b", log="sqlite"),
        DomainPlan(ZONE, "region-b", sync_mode="periodic", log="sqlite"),
    ]
    with LocalFederation(tmp_path, plans) as running:
        running.start_all()
        yield running


@pytest.fixture
def replicated(tmp_path: Path, etcd_binary: Path) -> Iterator[LocalFederation]:
    with LocalFederation(
        tmp_path, [DomainPlan("region-a", replicas=2)], lease_ttl_s=STEADY_LEASE_TTL_S
    ) as running:
        running.start_all()
        yield running


def _parent(zone: Clients) -> controller_pb2.Peer:
    request = controller_pb2.ListPeersRequest()
    (peer,) = zone.stub.ListPeers(request, timeout=DEADLINE_S).peers
    found: controller_pb2.Peer = peer
    return found


def _is_closed(zone: Clients) -> bool:
    return _parent(zone).state == controller_pb2.PEER_STATE_SCHEDULED


def _backlog(zone: Clients) -> int:
    return sum(count for _, count in _parent(zone).lag.backlog.ListFields())


def test_a_periodic_zone_closes_its_link_and_opens_it_when_asked(
    periodic: LocalFederation,
) -> None:
    with (
        Clients(periodic.address("region-b")) as region,
        Clients(periodic.address(ZONE)) as zone,
    ):
        # The first session brings the record that says how the zone is to sync, and must not outlive it.
        wait_until(lambda: _is_closed(zone), "the link is closed once both sides are level")
        assert _parent(zone).HasField("lag")
        before = _backlog(zone)
        zone.create_policy(ZONE, "p", "v1")
        assert _backlog(zone) > before
        assert _parent(zone).lag.backlog.policy_updates >= 1
        assert region.policy(ZONE, "p") is None

        steps = list(zone.stub.SyncNow(controller_pb2.SyncNowRequest(), timeout=DEADLINE_S))
        assert steps[-1].in_sync
        assert region.policy_version(ZONE, "p") == "v1"
        wait_until(lambda: _is_closed(zone), "the link is closed again")
        wait_until(lambda: _backlog(zone) == 1, "only the record of this sync waits")
        assert _parent(zone).lag.backlog.policy_updates == 0


def test_a_standby_sends_who_asks_for_links_to_the_master(replicated: LocalFederation) -> None:
    master = replicated.wait_for_master("region-a")
    with Clients(replicated.address("region-a", 3 - master)) as standby:
        standby.wait_until_connected()
        request = controller_pb2.ListPeersRequest()
        with pytest.raises(grpc.RpcError) as refused:
            standby.stub.ListPeers(request, timeout=DEADLINE_S)
    assert reason_of(refused.value) == "NOT_MASTER"
