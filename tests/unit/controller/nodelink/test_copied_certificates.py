"""Tests duplicate use of a node certificate. The first agent stays connected, and the second is rejected and reported
with both addresses.
"""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from controller.nodelink import duplicate_agents
from controller.nodelink.duplicate_agents import DuplicateAgents
from federation.events.aspects import LINK_STATE, RECONNECT_INCIDENT
from federation.writes.proposal import Proposal
from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.trust.certificates import fingerprint
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from souverix.v1 import connectivity_pb2, reconnect_pb2
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import CONTROLLER, ControllerDirectory, agent_signing_key
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent, ScriptedRelay
from tools.lab.waiting import until

ZONE = "edge-zone-a1"
LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE
COPIED = reconnect_pb2.INCIDENT_KIND_CERTIFICATE_COPIED


@pytest.fixture
async def controller(tmp_path: Path, certificate_tree: CertificateTree) -> AsyncIterator[Controller]:
    directory = ControllerDirectory(tmp_path / "controller", certificate_tree, heartbeat_interval_s=0.2)
    async with directory.serve() as controller:
        await controller.create_node("n1")
        yield controller


@pytest.fixture
async def relay(controller: Controller) -> ScriptedRelay:
    relay = ScriptedRelay(controller, shown=controller.leaf(Kind.RELAY, "relay-1"))
    await relay.handshake()
    return relay


def incident(controller: Controller, domain: str = ROOT) -> Any:
    return controller.body(domain, "nodes/n1", RECONNECT_INCIDENT)


async def test_second_key_with_the_same_certificate_is_reported_while_the_first_is_connected(
    controller: Controller, own: Credentials, relay: ScriptedRelay
) -> None:
    first = ScriptedAgent(controller, shown=own)
    await first.handshake()
    link = controller.host.node_links.links.get("n1")
    assert link is not None
    await first.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=1))
    await first.receive("heartbeat_ack")
    rejection = await relay.connect_node(0, "n1", key=agent_signing_key("thief"), vouching=own)
    assert rejection.goodbye.reason == nodelink_pb2.LINK_END_IDENTITY
    found = await until(lambda: incident(controller))
    assert (found.kind, found.reason, found.relay) == (COPIED, "ANOTHER_KEY", "relay-1")
    assert found.linked_source == link.peer
    assert found.source.endswith("relay:relay-1")
    assert found.certificate == fingerprint(own.leaf)
    assert controller.host.node_links.links.get("n1") is link


async def test_duplicate_is_reported_across_relayed_and_direct_connections(
    controller: Controller, own: Credentials, relay: ScriptedRelay
) -> None:
    """The connected agent's heartbeats arrive only in its relay's batches."""
    assert (await relay.connect_node(0, "n1", "s1", vouching=own)).HasField("welcome")
    copy = await ScriptedAgent(controller, shown=own).handshake()
    assert copy.goodbye.reason == nodelink_pb2.LINK_END_DUPLICATE
    number = 0
    while incident(controller) is None:
        number += 1
        await relay.send(heartbeats=relay_pb2.HeartbeatBatch(number=number, nodes=[0]))
        assert (await relay.receive_kind("heartbeats")).number == number
    found = incident(controller)
    assert found.kind == reconnect_pb2.INCIDENT_KIND_DUPLICATE_AGENT
    assert found.linked_source.endswith("relay:relay-1")
    assert (found.relay, found.certificate) == ("", fingerprint(own.leaf))
    link = controller.host.node_links.links.get("n1")
    assert link is not None
    assert link.relay == "relay-1"


async def test_duplicate_behind_a_relay_is_reported_when_the_first_agent_responds(
    controller: Controller, own: Credentials, relay: ScriptedRelay
) -> None:
    first = ScriptedAgent(controller, shown=own)
    await first.handshake()
    copy = await relay.connect_node(0, "n1", "s1", vouching=own)
    assert copy.goodbye.reason == nodelink_pb2.LINK_END_DUPLICATE
    await first.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=1))
    found = await until(lambda: incident(controller))
    assert (found.kind, found.relay) == (reconnect_pb2.INCIDENT_KIND_DUPLICATE_AGENT, "relay-1")


# At two controllers.


async def live_in_the_zone(controller: Controller, agent_instance_id: str = "true") -> None:
    """Places the node in a zone that has its own controller, with an agent process connected there."""
    state = connectivity_pb2.LinkState(mode=LIVE, agent_instance_id=agent_instance_id)

    def decide(proposal: Proposal) -> None:
        proposal.write(ZONE, "nodes/n1", LINK_STATE, state, principal="user:test")

    await controller.submit(decide)


@pytest.fixture
async def zone(
    tmp_path: Path, certificate_tree: CertificateTree, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Controller]:
    """The root controller, to which one of the zone's nodes strays. Sightings count immediately."""
    monkeypatch.setattr(duplicate_agents, "MIN_SIGHTING_GAP_S", 0.0)
    async with ControllerDirectory(tmp_path / "above", certificate_tree).serve() as controller:
        await controller.declare("region-a")
        await controller.declare(ZONE, "region-a", controller=f"{ZONE}-control")
        await controller.publish_ca(ZONE)
        await controller.create_node("n1", ZONE)
        await live_in_the_zone(controller)
        yield controller


async def stray(controller: Controller, agent_instance_id: str) -> None:
    own = controller.leaf(Kind.NODE, "n1", ZONE)
    rejection = await ScriptedAgent(controller, agent_instance_id=agent_instance_id, shown=own).handshake()
    assert rejection.goodbye.reason == nodelink_pb2.LINK_END_MOVED, rejection


async def test_duplicate_that_connects_to_another_controller_is_reported_there(zone: Controller) -> None:
    zone.scripted.up = {f"{ZONE}-control"}
    await stray(zone, "copy")
    assert incident(zone, ZONE) is None
    await stray(zone, "copy")
    found = await until(lambda: incident(zone, ZONE))
    assert (found.kind, found.reason) == (COPIED, "ANOTHER_CONTROLLER")
    assert CONTROLLER in found.evidence
    assert f"{ZONE}-control" in found.evidence


async def test_same_agent_at_the_wrong_controller_is_not_a_duplicate(zone: Controller) -> None:
    zone.scripted.up = {f"{ZONE}-control"}
    for _ in range(3):
        await stray(zone, "true")
    assert incident(zone, ZONE) is None


async def test_nothing_is_reported_while_the_nodes_controller_is_unreachable(zone: Controller) -> None:
    for _ in range(3):
        await stray(zone, "copy")
    assert incident(zone, ZONE) is None


async def test_duplicate_requires_separate_sightings_during_one_uninterrupted_link(
    zone: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(duplicate_agents, "MIN_SIGHTING_GAP_S", 60.0)
    seen, state_view = DuplicateAgents(), zone.replica.state
    assert not seen.is_duplicate(state_view, ZONE, "n1", "copy", 0.0)
    assert not seen.is_duplicate(state_view, ZONE, "n1", "copy", 59.0)
    assert seen.is_duplicate(state_view, ZONE, "n1", "copy", 60.0)
    # The agent has reconnected to the zone since, so it may have been here in between.
    await live_in_the_zone(zone, "again")
    assert not seen.is_duplicate(state_view, ZONE, "n1", "copy", 61.0)
    assert not seen.is_duplicate(state_view, ZONE, "n1", "other", 130.0)
    assert not seen.is_duplicate(state_view, ZONE, "n1", "other", 140.0)
    assert seen.is_duplicate(state_view, ZONE, "n1", "other", 190.0)
