"""Tests connectivity history, and the mode of nodes whose controller is unreachable."""

import time
from pathlib import Path

from federation.events.aspects import LINK_STATE
from federation.events.codec import ASPECTS
from federation.writes.domains import full_autonomy
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import connectivity_pb2, domain_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import replicate_log, serve_root, serve_zone

LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE
AUTONOMOUS = connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS
UNSPECIFIED = connectivity_pb2.CONNECTIVITY_MODE_UNSPECIFIED


def write_node(proposal: Proposal, domain: str) -> None:
    for aspect, body in (
        ("existence", records_pb2.Existence(exists=True)),
        ("placement", records_pb2.Placement(domain=domain, epoch=1)),
        ("node_spec", node_pb2.NodeSpec()),
    ):
        proposal.write(domain, "nodes/n1", ASPECTS[aspect], body, principal="user:a")


def write_link(proposal: Proposal, domain: str, mode: int, reason: str = "") -> None:
    link = connectivity_pb2.LinkState(mode=mode, reason=reason)
    proposal.write(domain, "nodes/n1", LINK_STATE, link, principal="controller:x")


async def test_history_contains_every_transition_even_within_one_commit(tmp_path: Path) -> None:
    async with serve_root(tmp_path) as controller:

        def flap(proposal: Proposal) -> None:
            write_node(proposal, ROOT)
            for number in range(70):
                write_link(proposal, ROOT, AUTONOMOUS if number % 2 else LIVE, f"r{number}")

        await controller.replica.journal().submit(flap)
        request = node_pb2.ListEventsRequest(node="n1", aspects=["link_state"])
        reply = await controller.stub.ListEvents(request)
        reasons = [event.record.document["reason"] for event in reply.events]
        assert reasons == [f"r{number}" for number in reversed(range(70))]
        assert reply.HasField("as_of_time")


async def test_a_node_whose_controller_cannot_be_reached_is_unknown_and_never_live(tmp_path: Path) -> None:
    async with serve_zone(tmp_path, full_autonomy()) as (controller, root):
        root.submit(lambda p: write_node(p, ROOT))
        root.submit(lambda p: write_link(p, ROOT, LIVE))
        await replicate_log(root, controller)
        controller.scripted.up.add(root.name)
        get = node_pb2.GetNodeRequest(name="nodes/n1")
        known = (await controller.stub.GetNode(get)).node.connectivity
        assert known.link.mode == LIVE
        assert not known.HasField("unreachable_since_time")
        assert known.sync_debt.behind.ToMilliseconds() == 0
        assert await _summary(controller) == {LIVE: 1}

        controller.scripted.up.clear()
        controller.scripted.known_s[root.name] = time.monotonic()
        cut_s = time.time()
        unknown = (await controller.stub.GetNode(get)).node.connectivity
        assert not unknown.HasField("link")
        assert unknown.last_known.mode == LIVE
        assert abs(unknown.unreachable_since_time.ToMilliseconds() / 1000 - cut_s) < 1
        assert await _summary(controller) == {UNSPECIFIED: 1}
        listed = node_pb2.ListNodesRequest(domain=ROOT, filter="mode = LIVE")
        assert not (await controller.stub.ListNodes(listed)).nodes
        domain = domain_pb2.GetDomainRequest(name=f"domains/{ROOT}")
        assert (await controller.stub.GetDomain(domain)).domain.controller_mode == AUTONOMOUS


async def _summary(controller: Controller) -> dict[int, int]:
    request = domain_pb2.GetDomainRequest(name=f"domains/{ROOT}", view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    summary = (await controller.stub.GetDomain(request)).domain.summary
    return {mode.mode: mode.node_count for mode in summary.modes}
