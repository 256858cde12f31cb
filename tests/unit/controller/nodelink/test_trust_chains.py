"""Tests certificate rotations and validated chains in a node's history."""

from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from federation.events.aspects import TRUST_CHAIN
from souverix.trust.certificates import fingerprint
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from souverix.v1 import node_pb2
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import ControllerDirectory
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent


@pytest.fixture
def directory(tmp_path: Path, certificate_tree: CertificateTree) -> ControllerDirectory:
    return ControllerDirectory(tmp_path / "controller", certificate_tree, heartbeat_interval_s=0.5)


async def greet(controller: Controller, shown: Credentials) -> None:
    agent = ScriptedAgent(controller, shown=shown)
    assert (await agent.handshake()).HasField("welcome")
    agent.call.cancel()


async def history(controller: Controller) -> list[Any]:
    """Returns the certificate history in the node's events, newest first."""
    request = node_pb2.ListEventsRequest(node="n1", aspects=["trust_chain"])
    return [event.record for event in (await controller.stub.ListEvents(request)).events]


async def test_chain_validation_and_each_rotation_create_node_events(controller: Controller) -> None:
    first, second = controller.leaf(Kind.NODE, "n1"), controller.leaf(Kind.NODE, "n1")
    for shown in (first, first, second):
        await greet(controller, shown)

    rotated, validated = await history(controller)

    assert validated.document["fingerprint"] == fingerprint(first.leaf)
    assert "rotated_from" not in validated.document
    assert rotated.document["fingerprint"] == fingerprint(second.leaf)
    assert rotated.document["rotated_from"] == fingerprint(first.leaf)
    assert rotated.document["validate_time"]
    assert rotated.principal == "controller:global-control"


async def test_the_node_shows_its_chain_from_the_leaf_to_the_root(controller: Controller) -> None:
    own = controller.leaf(Kind.NODE, "n1")
    await greet(controller, own)
    chain = controller.body(ROOT, "nodes/n1", TRUST_CHAIN).certificates

    assert chain[0].valid_until_time.ToDatetime() == own.leaf.not_valid_after_utc.replace(tzinfo=None)
    assert len(chain) > 1
    for below, above in pairwise(chain):
        assert below.issuer == above.subject
    assert chain[-1].issuer == chain[-1].subject
