"""Nodes on the connectivity spectrum with real processes: an agent cut off, frozen, killed and back, one that takes its
leave, a zone cut off from its region, whose nodes are unknown above; and a life with its timeline.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.json_format import MessageToDict, ParseDict

from souverix.node.storage.statedir import open_to_read
from souverix.v1 import connectivity_pb2, domain_pb2, lifecycle_pb2, node_pb2
from tests.process.proxied_agents import CONNECTIVITY, ZONE, AgentsByProxy
from tools.lab.clients import PRINCIPAL, STEADY_LEASE_TTL_S, Clients, reason_of
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S, wait_until

NODE = "a1-gw-1"
LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE
AUTONOMOUS = connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS
DISCONNECTED = connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED
RETURNING = connectivity_pb2.CONNECTIVITY_MODE_RETURNING
REPLAYING = connectivity_pb2.CONNECTIVITY_MODE_REPLAYING
ACTIVE = lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE


#: So that a backlog gathers within the test.
OFTEN = ("--report-interval", "0.3", "--max-report-age", "0.01")


@dataclass(frozen=True)
class Running:
    """A region and a zone, and the links that a test can cut: of the zone's controller, and of its agents."""

    federation: LocalFederation
    zone_link: LinkProxy
    agent_link: LinkProxy


@pytest.fixture
def running(tmp_path: Path) -> Iterator[Running]:
    plans = [
        DomainPlan("region-a", kind="global", level="global", log="sqlite"),
        DomainPlan(ZONE, "region-a", log="sqlite"),
    ]
    federation = AgentsByProxy(tmp_path, plans, lease_ttl_s=STEADY_LEASE_TTL_S)
    with (
        LinkProxy(federation.address("region-a")) as zone_link,
        LinkProxy(federation.address(ZONE)) as agent_link,
    ):
        federation.parent_addresses[f"{ZONE}-control"] = [zone_link.endpoint]
        federation.agents_dial = agent_link.endpoint
        with federation as laid_out:
            path = laid_out.config_path(ZONE)
            path.write_text(path.read_text() + CONNECTIVITY)
            laid_out.start_all()
            yield Running(laid_out, zone_link, agent_link)


def node_at(clients: Clients) -> node_pb2.Node | None:
    request = node_pb2.GetNodeRequest(name=f"nodes/{NODE}")
    try:
        found: node_pb2.Node = clients.stub.GetNode(request, timeout=DEADLINE_S).node
    except grpc.RpcError as error:
        if error.code() is grpc.StatusCode.NOT_FOUND:
            return None
        raise
    return found


def mode_at(clients: Clients) -> int:
    node = node_at(clients)
    return node.connectivity.link.mode if node is not None else 0


def phase_at(clients: Clients) -> int:
    node = node_at(clients)
    return node.lifecycle.phase if node is not None else 0


def history(clients: Clients, aspect: str, kind: type[Any]) -> list[Any]:
    """The transitions of the node, oldest first."""
    request = node_pb2.ListNodeEventsRequest(name=f"nodes/{NODE}", aspects=[aspect])
    events = clients.stub.ListNodeEvents(request, timeout=DEADLINE_S).events
    return [ParseDict(MessageToDict(event.document), kind()) for event in reversed(events)]


def modes_through(clients: Clients) -> list[int]:
    return [link.mode for link in history(clients, "link_state", connectivity_pb2.LinkState)]


def counted_live(clients: Clients) -> int:
    request = domain_pb2.GetDomainRequest(
        name=f"domains/{ZONE}", view=domain_pb2.DOMAIN_VIEW_SUMMARY
    )
    summary = clients.stub.GetDomain(request, timeout=DEADLINE_S).domain.summary
    return sum(each.node_count for each in summary.modes if each.mode == LIVE)


def test_a_node_that_was_cut_off_returns_and_replays_what_it_recorded(running: Running) -> None:
    federation = running.federation
    with Clients(federation.address(ZONE)) as zone, Clients(federation.address("region-a")) as top:
        federation.start_agent(ZONE, NODE, *OFTEN)
        wait_until(lambda: mode_at(zone) == LIVE, "the node is live")
        running.agent_link.cut()
        wait_until(lambda: mode_at(zone) == AUTONOMOUS, "the node is autonomous")
        away = node_at(zone)
        assert away is not None
        assert away.connectivity.link.reason == "connection_lost"
        # The limit grows with the round trips that were measured.
        assert re.search(r"no link for [\d.]+ s, limit \d s", away.connectivity.link.evidence)
        assert away.connectivity.sync_debt.HasField("behind")
        state_dir = federation.directory / f"agent-{NODE}"
        unsent = "SELECT (SELECT COUNT(*) FROM report) - (numbered - acknowledged) FROM node"
        with closing(open_to_read(state_dir)) as database:
            wait_until(lambda: database.number(unsent) >= 2, "a backlog at the node")
        running.agent_link.heal()
        wait_until(lambda: mode_at(zone) == LIVE, "the node is live again")
        went = modes_through(zone)
        back = went[went.index(AUTONOMOUS) + 1 :]
        # Of the modes between two commits, only the last is recorded.
        assert back in ([RETURNING, REPLAYING, LIVE], [RETURNING, LIVE], [REPLAYING, LIVE], [LIVE])
        node = node_at(zone)
        assert node is not None
        assert node.connectivity.link.reason == "replay_completed"
        wait_until(lambda: modes_through(top) == modes_through(zone), "the same ledger above")


def test_a_frozen_agents_node_is_autonomous_until_it_thaws(running: Running) -> None:
    federation = running.federation
    with Clients(federation.address(ZONE)) as zone:
        agent = federation.start_agent(ZONE, NODE)
        wait_until(lambda: mode_at(zone) == LIVE, "the node is live")
        agent.pause()
        wait_until(lambda: mode_at(zone) == AUTONOMOUS, "a frozen node is autonomous")
        agent.resume()
        wait_until(lambda: mode_at(zone) == LIVE, "the node is live again")


def test_an_agent_that_dies_and_one_that_takes_its_leave_are_told_apart(running: Running) -> None:
    federation = running.federation
    with Clients(federation.address(ZONE)) as zone:
        agent = federation.start_agent(ZONE, NODE)
        wait_until(lambda: mode_at(zone) == LIVE, "the node is live")
        agent.kill()
        wait_until(lambda: mode_at(zone) == AUTONOMOUS, "a killed agent's node is autonomous")
        again = federation.start_agent(ZONE, NODE)
        wait_until(lambda: mode_at(zone) == LIVE, "the node is live once more")
        again.stop()
        wait_until(lambda: mode_at(zone) == DISCONNECTED, "the node took its leave")
        node = node_at(zone)
        assert node is not None
        assert node.connectivity.link.reason == "agent_stopped"


def test_nodes_of_a_zone_that_is_cut_off_are_unknown_above_and_live_again_after(
    running: Running,
) -> None:
    link, federation = running.zone_link, running.federation
    with Clients(federation.address(ZONE)) as zone, Clients(federation.address("region-a")) as top:
        federation.start_agent(ZONE, NODE)
        wait_until(lambda: mode_at(top) == LIVE, "the region sees the node live")
        assert counted_live(top) == 1
        link.cut()

        def is_unknown() -> bool:
            node = node_at(top)
            return node is not None and node.connectivity.HasField("unreachable_since_time")

        wait_until(is_unknown, "the region says that it does not know")
        unknown = node_at(top)
        assert unknown is not None
        assert not unknown.connectivity.HasField("link")
        assert unknown.connectivity.last_known.mode == LIVE
        assert unknown.connectivity.HasField("last_known_age")
        assert counted_live(top) == 0
        request = node_pb2.ListNodesRequest(domain=ZONE, filter="mode = LIVE")
        assert not top.stub.ListNodes(request, timeout=DEADLINE_S).nodes
        assert mode_at(zone) == LIVE
        link.heal()
        wait_until(lambda: mode_at(top) == LIVE, "the region knows again")
        assert counted_live(top) == 1


def test_a_life_is_led_from_the_top_and_told_at_every_level(
    running: Running,
) -> None:
    federation = running.federation
    with Clients(federation.address(ZONE)) as zone, Clients(federation.address("region-a")) as top:
        federation.start_agent(ZONE, NODE)
        wait_until(lambda: mode_at(top) == LIVE, "the region sees the node")

        def transit(transition: str, **fields: Any) -> None:
            asked = node_pb2.TransitionNodeRequest(
                name=f"nodes/{NODE}", transition=f"LIFECYCLE_TRANSITION_{transition}", **fields
            )
            top.stub.TransitionNode(asked, timeout=DEADLINE_S, metadata=PRINCIPAL)

        wait_until(lambda: phase_at(top) == ACTIVE, "the node is in service by itself")
        with pytest.raises(grpc.RpcError) as refused:
            transit("ACTIVATE")
        assert reason_of(refused.value) == "FAILED_PRECONDITION"
        transit("QUARANTINE", reason="seal broken", exit_condition="new seal")

        def timeline(clients: Clients) -> list[lifecycle_pb2.LifecycleState]:
            return history(clients, "lifecycle", lifecycle_pb2.LifecycleState)

        def phases(clients: Clients) -> list[int]:
            return [entered.phase for entered in timeline(clients)]

        assert phases(zone) == [
            lifecycle_pb2.LIFECYCLE_PHASE_PROVISIONING,
            lifecycle_pb2.LIFECYCLE_PHASE_ENROLLED,
            lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE,
            lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED,
        ]
        wait_until(lambda: phases(top) == phases(zone), "the same timeline above")
        _, enrolled, activated, _ = timeline(zone)
        assert enrolled.reason.startswith("its agent was admitted: ")
        assert activated.reason.startswith("its agent reports: health ")
        assert enrolled.decided_by == activated.decided_by == f"controller:{ZONE}-control"
