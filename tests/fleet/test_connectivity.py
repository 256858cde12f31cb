"""A node's connectivity mode distinguishes outages from clean shutdowns."""

import re
from typing import Any

import pytest

from controller.nodelink.session.identification import Identification
from souverix.v1 import connectivity_pb2, node_pb2
from tests.fleet.fleet import Controller, Fleet


def mode_history(controller: Controller) -> list[str]:
    request = node_pb2.ListEventsRequest(node="edge-1", aspects=["link_state"])
    events = reversed(controller.api.ListEvents(request).events)
    return [event.record.document["mode"].removeprefix("CONNECTIVITY_MODE_") for event in events]


def test_a_partitioned_node_is_autonomous_until_it_has_replayed(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    node = fleet.add_node("edge-1", zone)

    fleet.partition(node)
    fleet.advance(seconds=15)
    connectivity = zone.node("edge-1").connectivity
    assert connectivity.link.mode == connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS
    assert connectivity.link.reason == "connection_lost"
    assert re.search(r"disconnected for [\d.]+ s, limit 10 s", connectivity.link.evidence)
    assert connectivity.sync_debt.HasField("behind")

    fleet.record_reports(node, count=5)
    fleet.heal(node)
    fleet.advance(seconds=15)
    assert zone.node("edge-1").connectivity.link.reason == "replay_completed"
    # Only the last mode between two commits is recorded.
    assert re.search("AUTONOMOUS (RETURNING )?(REPLAYING )?LIVE$", " ".join(mode_history(zone)))
    assert mode_history(fleet.root) == mode_history(zone)


def test_only_an_announced_shutdown_makes_a_node_disconnected(fleet: Fleet) -> None:
    root, node = fleet.root, fleet.add_node("edge-1")

    fleet.partition(node)
    node.stop()
    fleet.advance(seconds=15)
    assert root.node_ids("mode = AUTONOMOUS") == ["edge-1"]

    fleet.heal(node)
    node.start()
    fleet.advance(seconds=3)
    assert root.node_ids("mode = LIVE") == ["edge-1"]

    node.stop()
    fleet.advance(seconds=3)
    assert root.node_ids("mode = DISCONNECTED") == ["edge-1"]
    assert root.node("edge-1").connectivity.link.reason == "agent_stopped"


def test_agent_reconnects_immediately_if_leadership_is_lost_during_the_handshake(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    prove = Identification.verify_proof

    async def lose_leadership_once(identification: Identification, *arguments: Any) -> None:
        monkeypatch.setattr(Identification, "verify_proof", prove)
        await prove(identification, *arguments)
        await identification.journal.close()

    monkeypatch.setattr(Identification, "verify_proof", lose_leadership_once)
    node = fleet.add_node("edge-1")
    fleet.advance(seconds=15)

    assert fleet.root.node_ids("mode = LIVE") == ["edge-1"]
    assert "no longer the leader" in node.log
