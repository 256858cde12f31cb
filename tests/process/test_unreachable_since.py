"""A cut anywhere in a tree of three levels is told at every level, with real processes: the nodes beyond it are unknown
since then, never live, and known again when it has healed.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest

from souverix.v1 import connectivity_pb2, domain_pb2, node_pb2, policy_pb2
from tools.lab.clients import Clients, reason_of
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S, wait_until

REGION, ZONE = "region-a", "edge-zone-a1"
NODE, REGIONS_NODE, TOPS_NODE = "a1-gw-1", "ra-gw-1", "g-gw-1"
LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE

#: Short, so that a cut shows within the test.
CONNECTIVITY = """
[connectivity]
autonomous_after_s = 1.0
"""

#: Longer than it takes until a link that is lost two hops away is told of.
WATCHED_S = 6.0


@dataclass(frozen=True)
class Running:
    """Three levels, each with a node, and the links between them."""

    federation: LocalFederation
    region_link: LinkProxy
    zone_link: LinkProxy
    top: Clients
    region: Clients
    zone: Clients


@pytest.fixture
def running(tmp_path: Path) -> Iterator[Running]:
    plans = [
        DomainPlan("global", kind="global", level="global", log="sqlite"),
        DomainPlan(REGION, "global", kind="region", level="regional", log="sqlite"),
        DomainPlan(ZONE, REGION, log="sqlite"),
    ]
    federation = LocalFederation(tmp_path, plans)
    with (
        LinkProxy(federation.address("global")) as region_link,
        LinkProxy(federation.address(REGION)) as zone_link,
    ):
        federation.parent_addresses[f"{REGION}-control"] = [region_link.endpoint]
        federation.parent_addresses[f"{ZONE}-control"] = [zone_link.endpoint]
        with federation as laid_out:
            for domain in ("global", REGION, ZONE):
                path = laid_out.config_path(domain)
                path.write_text(path.read_text() + CONNECTIVITY)
            laid_out.start_all()
            with (
                Clients(laid_out.address("global")) as top,
                Clients(laid_out.address(REGION)) as region,
                Clients(laid_out.address(ZONE)) as zone,
            ):
                yield Running(laid_out, region_link, zone_link, top, region, zone)


def connectivity_at(clients: Clients, node: str) -> connectivity_pb2.Connectivity:
    request = node_pb2.GetNodeRequest(name=f"nodes/{node}")
    try:
        found: connectivity_pb2.Connectivity = clients.stub.GetNode(
            request, timeout=DEADLINE_S
        ).node.connectivity
    except grpc.RpcError as error:
        if error.code() is grpc.StatusCode.NOT_FOUND:
            return connectivity_pb2.Connectivity()
        raise
    return found


def is_live(clients: Clients, node: str) -> bool:
    return connectivity_at(clients, node).link.mode == LIVE


def is_unknown(clients: Clients, node: str) -> bool:
    known = connectivity_at(clients, node)
    return known.HasField("unreachable_since_time") and not known.HasField("link")


def refuses_current(clients: Clients) -> bool:
    """Tells whether a read of the zone's policy is refused that must be current."""
    request = policy_pb2.GetPolicyRequest(name=f"domains/{ZONE}/policies/p")
    try:
        clients.stub.GetPolicy(
            request, timeout=DEADLINE_S, metadata=(("souverix-read", "current"),)
        )
    except grpc.RpcError as error:
        return reason_of(error) == "NOT_CURRENT"
    return False


def test_a_cut_below_the_region_is_known_at_the_top(running: Running) -> None:
    running.federation.start_agent(ZONE, NODE)
    wait_until(lambda: is_live(running.top, NODE), "the node live at the top")
    running.zone_link.cut()
    wait_until(lambda: is_unknown(running.top, NODE), "the node unknown at the top")
    known = connectivity_at(running.top, NODE)
    assert known.last_known.mode == LIVE
    at_region = connectivity_at(running.region, NODE)
    apart_ms = (
        known.unreachable_since_time.ToMilliseconds()
        - at_region.unreachable_since_time.ToMilliseconds()
    )
    assert abs(apart_ms) < 5_000
    reply = running.top.stub.ListDomains(domain_pb2.ListDomainsRequest(), timeout=DEADLINE_S)
    cut_off = {d.id for d in reply.domains if d.HasField("unreachable_since_time")}
    assert cut_off == {ZONE}
    request = node_pb2.ListNodesRequest(domain=ZONE, filter="mode = LIVE")
    assert not running.top.stub.ListNodes(request, timeout=DEADLINE_S).nodes
    running.zone_link.heal()
    wait_until(lambda: is_live(running.top, NODE), "the node live again at the top")


def test_a_cut_above_the_region_makes_all_below_unknown_and_what_is_above_too(
    running: Running,
) -> None:
    federation = running.federation
    federation.start_agent(ZONE, NODE)
    federation.start_agent("global", TOPS_NODE)
    wait_until(lambda: is_live(running.top, NODE), "the zone's node live at the top")
    wait_until(lambda: is_live(running.zone, TOPS_NODE), "the top's node live in the zone")
    running.region_link.cut()
    wait_until(lambda: is_unknown(running.top, NODE), "the zone's node unknown at the top")
    wait_until(lambda: is_unknown(running.zone, TOPS_NODE), "the top's node unknown in the zone")
    assert is_live(running.region, NODE)
    running.region_link.heal()
    wait_until(lambda: is_live(running.top, NODE), "the zone's node live again at the top")
    wait_until(lambda: is_live(running.zone, TOPS_NODE), "the top's node live again in the zone")


def test_a_region_that_dies_and_comes_back_tells_what_it_misses(running: Running) -> None:
    federation = running.federation
    federation.start_agent(ZONE, NODE)
    federation.start_agent(REGION, REGIONS_NODE)
    running.zone.create_policy(ZONE, "p", "v1")
    running.top.wait_for_policy(ZONE, "p", "v1")
    wait_until(lambda: is_live(running.top, NODE), "the zone's node live at the top")
    wait_until(lambda: is_live(running.top, REGIONS_NODE), "the region's node live at the top")
    federation.processes[f"{REGION}/r1"].kill()
    wait_until(lambda: is_unknown(running.top, NODE), "the zone's node unknown at the top")
    assert is_unknown(running.top, REGIONS_NODE)
    running.zone_link.cut()
    federation.start_controller(REGION)
    wait_until(lambda: is_live(running.top, REGIONS_NODE), "the region's node live again")
    running.zone.update_policy(ZONE, "p", "v2")
    end_s = time.monotonic() + WATCHED_S
    while time.monotonic() < end_s:
        assert refuses_current(running.top)
        assert is_unknown(running.top, NODE)
    running.zone_link.heal()
    wait_until(lambda: not refuses_current(running.top), "current answers of the zone")
    assert running.top.policy_version(ZONE, "p") == "v2"
    wait_until(lambda: is_live(running.top, NODE), "the zone's node live again")
