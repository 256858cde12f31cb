"""Tests that reports buffered by a relay are accepted once, in order, and only as signed by the agent."""

from collections.abc import Callable

import pytest

from federation.events.aspects import ACTUAL_STATE, RECONNECT_INCIDENT
from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.trust.agent_proofs import replay_end_message
from souverix.v1 import observation_pb2, reconnect_pb2
from tests.support.builders.components import app_state
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import agent_signing_key
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.buffered_report_steps import behind as behind
from tests.unit.controller.nodelink.buffered_report_steps import buffered_reports, send_buffered_reports
from tests.unit.controller.nodelink.scripted_links import ScriptedRelay, build_report, sign_report_batch


@pytest.mark.usefixtures("behind")
async def test_buffered_reports_are_committed_while_their_node_is_offline(
    controller: Controller, relay: ScriptedRelay
) -> None:
    for _ in range(2):
        ack = await send_buffered_reports(relay, buffered_reports(build_report(1, "v1"), build_report(2, "v2")))
        assert (ack.node, ack.source, ack.sequence, ack.problem) == ("n1", "s-n1", 2, "")
    assert app_state(controller.body(ROOT, "nodes/n1", ACTUAL_STATE)).version == "v2"
    assert len(controller.host.node_links.links) == 0
    ack = await send_buffered_reports(relay, buffered_reports(build_report(2, "v2"), build_report(3, "v3")))
    assert (ack.sequence, ack.problem) == (3, "")
    assert app_state(controller.body(ROOT, "nodes/n1", ACTUAL_STATE)).version == "v3"
    assert (await relay.connect_node(0, "n1")).welcome.reports_acknowledged == 3


@pytest.mark.parametrize(
    ("node", "reports", "problem"),
    [
        ("n1", [build_report(5, "v5")], "report is out of sequence: expected 1, got 5"),
        ("nobody", [build_report(1, "v1")], "node nobody not found"),
        ("NO", [build_report(1, "v1")], "invalid node ID"),
        ("n2", [build_report(1, "v1")], "the last connection of node n2 was not through relay relay-1"),
    ],
)
@pytest.mark.usefixtures("behind")
async def test_rejected_buffered_reports_gets_a_reason(
    controller: Controller, relay: ScriptedRelay, node: str, reports: list[nodelink_pb2.Report], problem: str
) -> None:
    await controller.create_node("n2")
    ack = await send_buffered_reports(relay, buffered_reports(*reports, node=node, source="s"))
    assert problem in ack.problem
    assert ack.sequence == 0
    assert controller.body(ROOT, "nodes/n1", RECONNECT_INCIDENT) is None


def flip(buffered: relay_pb2.BufferedReports) -> None:
    buffered.batch.reports[0] = buffered.batch.reports[0].replace(b"v1", b"v9")


def rechain(buffered: relay_pb2.BufferedReports) -> None:
    """Recomputes the hash chain, as a relay without the agent's key could."""
    forged = buffered_reports(build_report(1, "v9"), build_report(2, "v2")).batch
    signature = buffered.batch.signature
    buffered.batch.CopyFrom(forged)
    buffered.batch.signature = signature


def swap(buffered: relay_pb2.BufferedReports) -> None:
    buffered.batch.reports[:] = reversed(buffered.batch.reports)


def cut(buffered: relay_pb2.BufferedReports) -> None:
    del buffered.batch.reports[1:]
    buffered.batch.chain_hash = sign_report_batch("n1", "s-n1", build_report(1, "v1")).chain_hash


def unsign(buffered: relay_pb2.BufferedReports) -> None:
    buffered.batch.ClearField("signature")


def rename(buffered: relay_pb2.BufferedReports) -> None:
    buffered.source = "s-other"


def sign_otherwise(buffered: relay_pb2.BufferedReports) -> None:
    buffered.batch.signature = buffered_reports(
        build_report(1, "v1"), build_report(2, "v2"), key=agent_signing_key("another")
    ).batch.signature


def sign_as_a_replay(buffered: relay_pb2.BufferedReports) -> None:
    """Uses a signature that the agent made for another purpose: a session's replay."""
    message = replay_end_message(b"token", 2, 0, buffered.batch.chain_hash)
    buffered.batch.signature = agent_signing_key("n1").sign(message)


def say_nothing(buffered: relay_pb2.BufferedReports) -> None:
    buffered.CopyFrom(buffered_reports(nodelink_pb2.Report(sequence=1)))


@pytest.mark.parametrize(
    ("tamper", "reason"),
    [
        (flip, "CHAIN_BROKEN"),
        (rechain, "SIGNATURE_INVALID"),
        (swap, "CHAIN_BROKEN"),
        (cut, "SIGNATURE_INVALID"),
        (unsign, "SIGNATURE_INVALID"),
        (rename, "CHAIN_BROKEN"),
        (sign_otherwise, "SIGNATURE_INVALID"),
        (sign_as_a_replay, "SIGNATURE_INVALID"),
        (say_nothing, "REPORT_INVALID"),
    ],
)
@pytest.mark.usefixtures("behind")
async def test_a_relay_cannot_forge_a_buffered_reports(
    controller: Controller, relay: ScriptedRelay, tamper: Callable[[relay_pb2.BufferedReports], None], reason: str
) -> None:
    buffered = buffered_reports(build_report(1, "v1"), build_report(2, "v2"))
    tamper(buffered)
    ack = await send_buffered_reports(relay, buffered)
    assert ack.sequence == 0
    assert ack.problem.startswith(reason)
    assert controller.body(ROOT, "nodes/n1", ACTUAL_STATE) is None
    found = controller.body(ROOT, "nodes/n1", RECONNECT_INCIDENT)
    assert (found.kind, found.reason, found.relay) == (
        reconnect_pb2.INCIDENT_KIND_BUFFERED_REPORTS_REJECTED,
        reason,
        "relay-1",
    )
    # The node is not penalized: it reconnects normally, and its own backlog is applied.
    assert (await relay.connect_node(0, "n1", backlog_reports=1, oldest_report=1)).welcome.locked


@pytest.mark.usefixtures("behind")
async def test_buffered_reports_stops_at_blobs_that_only_the_node_has(
    controller: Controller, relay: ScriptedRelay
) -> None:
    inventory = observation_pb2.Inventory()
    inventory.blobs.add(name="packages", digest="sha256:" + "a" * 64, size_bytes=5)
    named = nodelink_pb2.Report(sequence=2, inventory=inventory)
    ack = await send_buffered_reports(relay, buffered_reports(build_report(1, "v1"), named))
    assert ack.sequence == 1
    assert "report 2 references blobs" in ack.problem
