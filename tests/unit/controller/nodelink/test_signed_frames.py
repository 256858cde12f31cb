"""Tests that relayed frames take effect only if the agent signed them, and only in order."""

from collections.abc import Callable
from pathlib import Path

import pytest

from federation.events.aspects import ACTUAL_STATE
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import build_signed_frame_message
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from souverix.v1 import node_pb2
from tests.support.builders.certificates import CertificateTree
from tests.support.builders.components import app_state, running_app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import ControllerDirectory, agent_signing_key
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent, ScriptedRelay


@pytest.fixture
def directory(tmp_path: Path, certificate_tree: CertificateTree) -> ControllerDirectory:
    return ControllerDirectory(tmp_path / "controller", certificate_tree, heartbeat_interval_s=0.5)


@pytest.fixture
async def relay(controller: Controller) -> ScriptedRelay:
    """A connected relay with its own certificate."""
    relay = ScriptedRelay(controller, shown=controller.leaf(Kind.RELAY, "relay-1"))
    assert (await relay.handshake()).HasField("welcome")
    return relay


def report_of(version: str, sequence: int = 1) -> nodelink_pb2.ConnectRequest:
    state = node_pb2.ActualState(components=running_app(version))
    return nodelink_pb2.ConnectRequest(report=nodelink_pb2.Report(sequence=sequence, actual_state=state))


def sign_frame(
    frame: nodelink_pb2.ConnectRequest, token: bytes, node: str = "n1", number: int = 1
) -> nodelink_pb2.SignedFrame:
    raw = frame.SerializeToString()
    signature = agent_signing_key(node).sign(build_signed_frame_message(token, number, raw))
    return nodelink_pb2.SignedFrame(frame=raw, signature=signature, number=number)


async def test_relayed_frame_takes_effect_if_the_agent_signed_it(
    controller: Controller, relay: ScriptedRelay, own: Credentials
) -> None:
    welcome = (await relay.connect_node(0, "n1", vouching=own)).welcome
    assert welcome.signed
    await relay.request(0, signed=sign_frame(report_of("v1"), welcome.session_token))
    assert (await relay.receive_for_node(0)).response.report_ack.sequence == 1
    assert app_state(controller.body(ROOT, "nodes/n1", ACTUAL_STATE)).version == "v1"


async def test_relayed_attestation_statement_is_not_a_protocol_error(
    controller: Controller, relay: ScriptedRelay, own: Credentials
) -> None:
    token = (await relay.connect_node(0, "n1", vouching=own)).welcome.session_token
    # An unsolicited statement is not a protocol violation, so the link stays open.
    await relay.request(0, signed=sign_frame(unsigned_statement(token), token))
    await relay.request(0, signed=sign_frame(report_of("v1"), token, number=2))
    assert (await relay.receive_for_node(0)).response.report_ack.sequence == 1


async def test_duplicate_signed_frame_is_ignored(
    controller: Controller, relay: ScriptedRelay, own: Credentials
) -> None:
    token = (await relay.connect_node(0, "n1", vouching=own)).welcome.session_token
    for frame in (unsigned_statement(token), report_of("v9")):
        await relay.request(0, signed=sign_frame(frame, token))
    await relay.request(0, signed=sign_frame(report_of("v1"), token, number=2))
    assert (await relay.receive_for_node(0)).response.report_ack.sequence == 1
    assert app_state(controller.body(ROOT, "nodes/n1", ACTUAL_STATE)).version == "v1"


async def test_a_relay_that_opens_a_stream_for_a_node_cannot_report_for_it(
    controller: Controller, own: Credentials
) -> None:
    agent = ScriptedAgent(controller, shown=controller.leaf(Kind.RELAY, "relay-1"), vouching=own)
    assert (await agent.handshake()).welcome.signed
    await agent.report_version(1, "v9")
    assert "unsigned" in (await agent.receive("goodbye")).goodbye.message


async def test_a_relay_cannot_send_fragments_for_a_node(relay: ScriptedRelay, own: Credentials) -> None:
    await relay.connect_node(0, "n1", vouching=own, resumption={})
    await relay.request(0, fragment={"digest": bytes(16), "total_bytes": 100, "data": b"part"})
    assert "unsigned" in (await relay.receive_for_node(0)).response.goodbye.message


async def test_newest_hello_is_challenged_first_when_a_relay_link_is_saturated(controller: Controller) -> None:
    relay, nodes = ScriptedRelay(controller, shown=controller.leaf(Kind.RELAY, "relay-1")), range(40)
    await relay.send(hello={"relay": relay.relay, "source": relay.source, "resumption": {}})
    await relay.receive_kind("welcome")
    public_key, exchange_key = agent_signing_key("n1").public_key, bytes([9]) + bytes(31)
    hello = {
        "node": "n1",
        "source": "s",
        "agent_instance_id": "r",
        "public_key": public_key,
        "exchange_key": exchange_key,
    }
    for index in nodes:
        await relay.request(index, hello=hello)
    await relay.send(heartbeats={"number": 1})
    await relay.receive_kind("heartbeats")
    await controller.idle()
    await relay.send(heartbeats={"number": 2})
    await relay.receive_kind("heartbeats")
    challenged = {frame.node for frame in relay.waiting}
    assert 0 < len(challenged) < len(nodes) / 2
    await relay.send(receipt=1_000_000)
    assert (await relay.receive()).responses.responses[0].node == max(set(nodes) - challenged)


async def test_directly_connected_agent_need_not_sign_frames(controller: Controller, own: Credentials) -> None:
    agent = ScriptedAgent(controller, shown=own)
    assert not (await agent.handshake()).welcome.signed
    await agent.report_version(1, "v1")
    assert (await agent.receive("report_ack")).report_ack.sequence == 1


def altered_frame(token: bytes) -> nodelink_pb2.ConnectRequest:
    frame = sign_frame(report_of("v1"), token)
    frame.frame = report_of("v9").SerializeToString()
    return nodelink_pb2.ConnectRequest(signed=frame)


def forged_frame(token: bytes) -> nodelink_pb2.ConnectRequest:
    return nodelink_pb2.ConnectRequest(signed=sign_frame(report_of("v9"), token, "relay-1"))


def from_another_session(token: bytes) -> nodelink_pb2.ConnectRequest:
    return nodelink_pb2.ConnectRequest(signed=sign_frame(report_of("v9"), b"another"))


def after_a_gap(token: bytes) -> nodelink_pb2.ConnectRequest:
    return nodelink_pb2.ConnectRequest(signed=sign_frame(report_of("v9"), token, number=2))


def renumbered_frame(token: bytes) -> nodelink_pb2.ConnectRequest:
    frame = after_a_gap(token)
    frame.signed.number = 1
    return frame


def unsigned_frame(token: bytes) -> nodelink_pb2.ConnectRequest:
    return report_of("v9")


def unsigned_result(token: bytes) -> nodelink_pb2.ConnectRequest:
    return nodelink_pb2.ConnectRequest(result=nodelink_pb2.CommandResult(command_id="c"))


def unsigned_statement(token: bytes) -> nodelink_pb2.ConnectRequest:
    return nodelink_pb2.ConnectRequest(attestation=nodelink_pb2.AttestationStatement(nonce=bytes(32)))


def no_frame(token: bytes) -> nodelink_pb2.ConnectRequest:
    raw = b"\xff\xff"
    signature = agent_signing_key("n1").sign(build_signed_frame_message(token, 1, raw))
    return nodelink_pb2.ConnectRequest(signed=nodelink_pb2.SignedFrame(frame=raw, signature=signature, number=1))


def signed_twice(token: bytes) -> nodelink_pb2.ConnectRequest:
    inner = nodelink_pb2.ConnectRequest(signed=sign_frame(report_of("v9"), token))
    return nodelink_pb2.ConnectRequest(signed=sign_frame(inner, token))


@pytest.mark.parametrize(
    "say",
    [
        altered_frame,
        forged_frame,
        from_another_session,
        after_a_gap,
        renumbered_frame,
        unsigned_frame,
        unsigned_result,
        unsigned_statement,
        no_frame,
        signed_twice,
    ],
)
async def test_relay_cannot_modify_or_forge_node_frames(
    controller: Controller, relay: ScriptedRelay, own: Credentials, say: Callable[[bytes], nodelink_pb2.ConnectRequest]
) -> None:
    welcome = (await relay.connect_node(0, "n1", vouching=own)).welcome
    await relay.requests((0, say(welcome.session_token)))
    end = (await relay.receive_for_node(0)).response.goodbye
    assert end.reason == nodelink_pb2.LINK_END_PROTOCOL_ERROR
    assert controller.body(ROOT, "nodes/n1", ACTUAL_STATE) is None
    assert len(controller.host.relay_links.streams) == 1
