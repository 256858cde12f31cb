"""Tests serving, path changes and disconnection of relayed nodes, over a real stream."""

from typing import Any

import pytest

from controller.nodelink.relay.stream import MAX_BATCH_FRAMES, MAX_NODES_PER_RELAY, MAX_QUEUED_RESPONSES, RelayStream
from federation.events.aspects import ACTUAL_STATE, NODE_SPEC
from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.trust.agent_proofs import MAX_CUSTODY_REPORTS
from souverix.v1 import command_pb2, connectivity_pb2, node_pb2
from tests.support.builders.components import app_state
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import link_state, recorded_of
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent, ScriptedRelay, build_report
from tools.lab.waiting import until

LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE


async def test_relay_is_welcomed_with_the_leaders_fencing_token(controller: Controller) -> None:
    welcome = (await ScriptedRelay(controller).handshake()).welcome
    assert welcome.fence.fencing_token == controller.replica.journal().fencing_token
    assert welcome.max_nodes == MAX_NODES_PER_RELAY
    assert welcome.silence_limit.ToMilliseconds() == 20_000


async def test_nodes_behind_a_relay_are_welcomed_and_recorded_with_their_path(
    controller: Controller, relay: ScriptedRelay
) -> None:
    await controller.create_node("n2")
    for index, node in enumerate(("n1", "n2")):
        welcome = await relay.connect_node(index, node)
        assert welcome.welcome.domain == ROOT
        assert welcome.fence.placement_epoch == 1
        assert welcome.fence.fencing_token == controller.replica.journal().fencing_token
    for node in ("n1", "n2"):
        recorded = await recorded_of(controller, node)
        assert (recorded.mode, recorded.relay) == (LIVE, "relay-1")
    assert [len(stream) for stream in controller.host.relay_links.streams.values()] == [2]


async def test_relay_is_not_relayed_through_itself(controller: Controller, relay: ScriptedRelay) -> None:
    await controller.create_node("relay-1")
    await relay.connect_node(0, "relay-1")
    recorded = await until(lambda: link_state(controller, "relay-1"))
    assert (recorded.mode, recorded.relay) == (LIVE, "")


async def test_heartbeats_of_many_nodes_share_one_message_and_create_no_events(
    controller: Controller, relay: ScriptedRelay
) -> None:
    await controller.create_node("n2")
    await relay.connect_node(0, "n1")
    await relay.connect_node(7, "n2")
    await until(lambda: link_state(controller, "n1") and link_state(controller, "n2"))
    offset = controller.replica.state.next_offset
    batch = relay_pb2.HeartbeatBatch(number=1, nodes=[0, 7], rtts_us=[20_000, 30_000], backlogs=[0, 2])
    await relay.send(heartbeats=batch)
    assert (await relay.receive_kind("heartbeats")).number == 1
    measured = controller.replica.connectivity.get_measurements("n2", 0.0)
    assert measured is not None
    assert (measured.rtt_s, measured.backlog) == (0.03, 2)
    assert controller.replica.state.next_offset == offset


async def test_relayed_reports_are_committed_once(controller: Controller, relay: ScriptedRelay) -> None:
    await relay.connect_node(0, "n1")
    await relay.requests(*((0, nodelink_pb2.ConnectRequest(report=build_report(n, f"v{n}"))) for n in (1, 2, 3)))
    acknowledged = 0
    while acknowledged < 3:
        acknowledged = (await relay.receive_for_node(0)).response.report_ack.sequence
    assert app_state(controller.body(ROOT, "nodes/n1", ACTUAL_STATE)).version == "v3"
    await relay.close(0)
    assert (await relay.receive_for_node(0)).HasField("closed")
    again = await relay.connect_node(0, "n1")
    assert again.welcome.reports_acknowledged == 3


async def test_a_command_goes_through_a_relay_and_its_result_comes_back(
    controller: Controller, relay: ScriptedRelay
) -> None:
    await relay.connect_node(0, "n1")
    request = command_pb2.IssueCommandRequest(
        targets=command_pb2.Targets(nodes=["n1"]), action=command_pb2.Action(ping=command_pb2.Ping(payload="hello"))
    )
    request.ttl.FromSeconds(60)
    await controller.stub.IssueCommand(request, metadata=(("souverix-principal", "user:t"),))
    frame = (await relay.receive_for_node(0)).response
    assert frame.command.action.ping.payload == "hello"
    assert frame.fence.fencing_token == controller.replica.journal().fencing_token
    result = nodelink_pb2.CommandResult(command_id=frame.command.command_id, state=command_pb2.DELIVERY_STATE_SUCCEEDED)
    await relay.request(0, result=result)
    answered = (await relay.receive_for_node(0)).response
    assert answered.result_ack.command_id == frame.command.command_id


async def test_rejecting_a_node_does_not_disconnect_its_relay(controller: Controller, relay: ScriptedRelay) -> None:
    rejection = await relay.connect_node(0, "nobody")
    assert rejection.goodbye.reason == nodelink_pb2.LINK_END_UNKNOWN_NODE
    assert (await relay.receive_for_node(0)).HasField("closed")
    await relay.close(0)
    assert (await relay.connect_node(0, "n1")).HasField("welcome")


async def test_node_disconnect_is_recorded_and_frees_its_index(controller: Controller, relay: ScriptedRelay) -> None:
    await relay.connect_node(0, "n1")
    await until(lambda: link_state(controller, "n1"))
    await relay.request(0, goodbye=nodelink_pb2.AgentGoodbye(reason="the agent stops"))
    assert (await relay.receive_for_node(0)).HasField("closed")
    await until(lambda: link_state(controller, "n1").mode == connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED)
    await relay.close(0)
    assert (await relay.connect_node(0, "n1")).HasField("welcome")


async def test_losing_a_relay_disconnects_its_nodes(controller: Controller, relay: ScriptedRelay) -> None:
    await relay.connect_node(0, "n1")
    await until(lambda: link_state(controller, "n1"))
    relay.disconnect()
    await until(lambda: len(controller.host.node_links.links) == 0)
    await until(lambda: link_state(controller, "n1").mode == connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS)
    assert link_state(controller, "n1").relay == "relay-1"
    assert controller.host.relay_links.streams == {}


# Hand-over.


async def test_agent_can_switch_to_another_path(controller: Controller) -> None:
    direct = ScriptedAgent(controller, source="same", agent_instance_id="r")
    await direct.handshake()
    await until(lambda: link_state(controller, "n1"))
    first = ScriptedRelay(controller)
    await first.handshake()
    assert (await first.connect_node(0, "n1", "same", agent_instance_id="r")).HasField("welcome")
    frame = await direct.receive("goodbye")
    assert frame.goodbye.reason == nodelink_pb2.LINK_END_HANDED_OVER
    assert "relay relay-1" in frame.goodbye.message
    await until(lambda: link_state(controller, "n1").relay == "relay-1")
    assert link_state(controller, "n1").reason == "path_changed"
    second = ScriptedRelay(controller, "relay-2", "rs2")
    await second.handshake()
    assert (await second.connect_node(5, "n1", "same", agent_instance_id="r")).HasField("welcome")
    gone = (await first.receive_for_node(0)).response.goodbye
    assert gone.reason == nodelink_pb2.LINK_END_HANDED_OVER
    assert (await first.receive_for_node(0)).HasField("closed")
    await until(lambda: link_state(controller, "n1").relay == "relay-2")
    assert (await ScriptedAgent(controller, source="same", agent_instance_id="r").handshake()).HasField("welcome")
    await until(lambda: link_state(controller, "n1").relay == "")
    assert len(controller.host.node_links.links) == 1


async def test_another_agent_of_the_same_node_is_a_duplicate_by_any_path(
    controller: Controller, relay: ScriptedRelay
) -> None:
    await ScriptedAgent(controller, source="one").handshake()
    rejection = await relay.connect_node(0, "n1", "two")
    assert rejection.goodbye.reason == nodelink_pb2.LINK_END_DUPLICATE


async def test_agent_clones_do_not_steal_the_link_from_each_other(controller: Controller, relay: ScriptedRelay) -> None:
    await ScriptedAgent(controller, source="same").handshake()
    rejection = await relay.connect_node(0, "n1", "same")
    assert rejection.goodbye.reason == nodelink_pb2.LINK_END_DUPLICATE


# Two relays of one name.


async def test_reconnecting_relay_replaces_its_earlier_stream(controller: Controller, relay: ScriptedRelay) -> None:
    again = ScriptedRelay(controller)
    assert (await again.handshake()).HasField("welcome")
    assert (await relay.receive()).goodbye.reason == nodelink_pb2.LINK_END_DUPLICATE
    other = await ScriptedRelay(controller, source="another").handshake()
    assert other.goodbye.reason == nodelink_pb2.LINK_END_DUPLICATE


async def test_ordinary_node_cannot_act_as_a_relay(controller: Controller) -> None:
    await controller.submit(
        lambda proposal: proposal.write(
            ROOT, "nodes/n1", NODE_SPEC, node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_EDGE), principal="user:test"
        )
    )
    rejection = await ScriptedRelay(controller, "n1").handshake()
    assert rejection.goodbye.reason == nodelink_pb2.LINK_END_PROTOCOL_ERROR
    assert "NODE_KIND_EDGE" in rejection.goodbye.message


async def test_slow_relay_receives_the_reason_for_its_disconnection(controller: Controller) -> None:
    hello = relay_pb2.RelayHello(relay="relay-1", source="rs1")
    stream = RelayStream(controller.host.node_links.link_manager, hello, "ipv4:127.0.0.1:1", 0.0)
    for number in range(MAX_QUEUED_RESPONSES + 1):
        assert not stream.is_closed
        stream.handle_heartbeats(relay_pb2.HeartbeatBatch(number=number), 0.0)
    assert stream.is_closed
    [frame] = [message async for message in stream.frames()]
    assert "reading too slowly" in frame.goodbye.message
    assert frame.goodbye.HasField("retry_after")


# Hostile frames.


def request(index: int, **fields: Any) -> relay_pb2.RelayedRequest:
    return relay_pb2.RelayedRequest(node=index, request=nodelink_pb2.ConnectRequest(**fields))


HELLO = nodelink_pb2.AgentHello(node="n1", source="s")


@pytest.mark.parametrize(
    ("frame", "complaint"),
    [
        ({"heartbeats": relay_pb2.HeartbeatBatch(nodes=[3])}, "unknown node index 3"),
        (
            {"requests": relay_pb2.RequestBatch(requests=[request(3, report=build_report(1, "v"))])},
            "unknown node index 3",
        ),
        ({"requests": relay_pb2.RequestBatch(requests=[request(MAX_NODES_PER_RELAY, hello=HELLO)])}, "is out of range"),
        (
            {"requests": relay_pb2.RequestBatch(requests=[relay_pb2.RelayedRequest(node=1)] * (MAX_BATCH_FRAMES + 1))},
            "(limit 1000)",
        ),
        ({"requests": relay_pb2.RequestBatch(requests=[relay_pb2.RelayedRequest(node=1)])}, "received an empty frame"),
        (
            {
                "requests": relay_pb2.RequestBatch(
                    requests=[relay_pb2.RelayedRequest(node=1, closed=relay_pb2.StreamClosed())]
                )
            },
            "cannot close node index 1",
        ),
        ({"hello": relay_pb2.RelayHello(relay="relay-1", source="x")}, "handshake is already complete"),
        ({}, "empty or unsupported frame"),
        (
            {"buffered_reports": relay_pb2.BufferedReports(node="n1", source="s")},
            f"must contain 1 to {MAX_CUSTODY_REPORTS} reports",
        ),
    ],
)
async def test_invalid_relay_frame_closes_the_stream_with_a_reason(
    controller: Controller, relay: ScriptedRelay, frame: dict[str, Any], complaint: str
) -> None:
    await relay.send(**frame)
    goodbye = (await relay.receive()).goodbye
    assert goodbye.reason == nodelink_pb2.LINK_END_PROTOCOL_ERROR
    assert complaint in goodbye.message
    assert await relay.receive() is None


async def test_node_protocol_error_disconnects_only_that_node(controller: Controller, relay: ScriptedRelay) -> None:
    await controller.create_node("n2")
    await relay.connect_node(0, "n1")
    await relay.connect_node(1, "n2")
    await relay.request(0, report=build_report(9, "v9"))
    goodbye = (await relay.receive_for_node(0)).response.goodbye
    assert goodbye.reason == nodelink_pb2.LINK_END_PROTOCOL_ERROR
    await relay.request(0, report=build_report(10, "v10"))
    await relay.send(heartbeats=relay_pb2.HeartbeatBatch(number=1, nodes=[0, 1]))
    assert (await relay.receive_kind("heartbeats")).number == 1


async def test_stream_without_a_hello_is_rejected(controller: Controller) -> None:
    relay = ScriptedRelay(controller)
    await relay.send(heartbeats=relay_pb2.HeartbeatBatch())
    goodbye = (await relay.receive()).goodbye
    assert "expected a hello frame" in goodbye.message
