"""The relay wire protocol: node indices, batching and response routing."""

from typing import Any

import pytest

from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.node.clock import duration
from souverix.node.relay.session import (
    MAX_BATCH_FRAMES,
    MAX_SESSION_FRAMES,
    MAX_UNANSWERED_BATCHES,
    MAX_WAITING_FRAMES,
    AgentStream,
    RelaySession,
    RelaySessionBroken,
    RelaySessionFull,
    Request,
    Response,
)
from souverix.transport.flow import Flow, new_reassembler
from souverix.transport.path import PathEstimate


class RecordingStream(AgentStream):
    """A fake node stream that records its notifications."""

    def __init__(self) -> None:
        super().__init__()
        self.heard: list[Any] = []

    def deliver(self, response: nodelink_pb2.ConnectResponse) -> None:
        self.heard.append(response.WhichOneof("kind"))

    def deliver_heartbeat_ack(self, ping_ms: int) -> None:
        self.heard.append(ping_ms)

    def close(self) -> None:
        self.heard.append("ended")


def new_session(max_nodes: int = 10) -> RelaySession:
    welcome = relay_pb2.RelayWelcome(max_nodes=max_nodes, silence_limit=duration(6.0), heartbeat_interval=duration(5.0))
    return RelaySession(welcome, 0.0)


def hello(node: str = "n") -> nodelink_pb2.ConnectRequest:
    return nodelink_pb2.ConnectRequest(hello=nodelink_pb2.AgentHello(node=node))


def heartbeat(ping_ms: int, rtt_s: float = 0, backlog: int = 0) -> nodelink_pb2.ConnectRequest:
    beat = nodelink_pb2.AgentHeartbeat(ping_ms=ping_ms, backlog_reports=backlog)
    if rtt_s:
        beat.rtt.CopyFrom(duration(rtt_s))
    return nodelink_pb2.ConnectRequest(heartbeat=beat)


def outgoing_messages(session: RelaySession, now_s: float = 0.0) -> list[Request]:
    return list(session.messages(now_s))


def stream_closed_response(index: int) -> Response:
    frame = relay_pb2.RelayedResponse(node=index, closed=relay_pb2.StreamClosed())
    return Response(responses=relay_pb2.ResponseBatch(responses=[frame]))


def test_heartbeats_are_batched_in_columns_after_node_handshakes() -> None:
    session = new_session()
    for ping_ms in (7, 8):
        index = session.open(RecordingStream(), hello())
        session.send(index, heartbeat(ping_ms, rtt_s=0.02 * index, backlog=index))
    session.send(0, heartbeat(9))
    handshakes, beats = outgoing_messages(session)
    assert [frame.node for frame in handshakes.requests.requests] == [0, 1]
    batch = beats.heartbeats
    assert (batch.number, list(batch.nodes)) == (1, [0, 1])
    assert (list(batch.rtts_us), list(batch.backlogs)) == ([0, 20_000], [0, 1])


def test_empty_columns_are_omitted() -> None:
    session = new_session()
    session.send(session.open(RecordingStream(), hello()), heartbeat(1))
    batch = outgoing_messages(session)[1].heartbeats
    assert (len(batch.rtts_us), len(batch.backlogs)) == (0, 0)


def test_each_node_is_answered_with_its_own_ping() -> None:
    session = new_session()
    agent_streams = [RecordingStream(), RecordingStream()]
    for ping_ms, agent_stream in enumerate(agent_streams, 70):
        session.send(session.open(agent_stream, hello()), heartbeat(ping_ms))
    outgoing_messages(session)
    ack = Response(heartbeats=relay_pb2.HeartbeatBatchAck(number=1))
    session.receive(ack, 1.0)
    session.receive(ack, 1.0)
    assert [agent_stream.heard for agent_stream in agent_streams] == [[70], [71]]


def test_idle_relay_sends_empty_batches_well_within_the_idle_timeout() -> None:
    session = new_session()
    assert outgoing_messages(session, 3.9) == []
    assert session.heartbeat_due_s(3.9) == 4.0
    (message,) = outgoing_messages(session, 4.0)
    assert len(message.heartbeats.nodes) == 0
    assert outgoing_messages(session, 7.9) == []


def test_unresponsive_controller_is_detected_after_one_lease() -> None:
    session = new_session()
    assert not session.is_silent(6.0)
    assert session.is_silent(6.1)


def test_index_is_reused_after_both_sides_close_it() -> None:
    session = new_session()
    first = session.open(RecordingStream(), hello("a"))
    session.close(first)
    session.close(first)
    session.send(first, hello("late"))
    assert [f.WhichOneof("kind") for f in outgoing_messages(session)[0].requests.requests] == ["request", "closed"]
    second = session.open(RecordingStream(), hello("b"))
    assert second != first
    session.receive(stream_closed_response(first), 0.0)
    assert session.open(RecordingStream(), hello("c")) == first


def test_close_from_the_controller_is_forwarded_and_confirmed() -> None:
    session = new_session()
    agent_stream = RecordingStream()
    index = session.open(agent_stream, hello())
    session.send(index, heartbeat(1))
    session.receive(stream_closed_response(index), 0.0)
    assert agent_stream.heard == ["ended"]
    (message,) = outgoing_messages(session)
    assert message.requests.requests[-1].HasField("closed")
    assert len(session) == 0


def test_frames_are_split_into_batches() -> None:
    session = new_session()
    index = session.open(RecordingStream(), hello())
    for _ in range(MAX_SESSION_FRAMES):
        session.send(index, nodelink_pb2.ConnectRequest(report=nodelink_pb2.Report()))
    assert not session.has_capacity
    controller: Flow[Response, Request] = Flow(Response, PathEstimate(), new_reassembler(1 << 20))
    sizes = []
    while messages := outgoing_messages(session):
        batches = [controller.receive(message, 0.0) for message in messages]
        sizes += [len(batch.requests.requests) for batch in batches if batch]
        if receipt := controller.next_frame(0.0):
            session.receive(receipt, 0.0)
    assert max(sizes) == MAX_BATCH_FRAMES
    assert sum(sizes) == MAX_SESSION_FRAMES + 1
    assert session.has_capacity


def test_controllers_node_limit_is_enforced() -> None:
    session = new_session(max_nodes=1)
    session.open(RecordingStream(), hello())
    with pytest.raises(RelaySessionFull, match="limit of 1 nodes"):
        session.open(RecordingStream(), hello())


def test_unanswered_batches_are_discarded() -> None:
    session = new_session()
    agent_stream = RecordingStream()
    index = session.open(agent_stream, hello())
    for ping_ms in range(MAX_UNANSWERED_BATCHES + 1):
        session.send(index, heartbeat(ping_ms))
        outgoing_messages(session)
    for number in (1, 2):
        session.receive(Response(heartbeats=relay_pb2.HeartbeatBatchAck(number=number)), 0.0)
    assert agent_stream.heard == [1]


@pytest.mark.parametrize(
    "response", [stream_closed_response(3), Response(welcome=relay_pb2.RelayWelcome()), Response()]
)
def test_controller_protocol_violation_closes_the_session(response: Response) -> None:
    with pytest.raises(RelaySessionBroken):
        new_session().receive(response, 0.0)


def test_closing_a_session_closes_its_node_streams() -> None:
    session = new_session()
    agent_streams = [RecordingStream(), RecordingStream()]
    for agent_stream in agent_streams:
        session.open(agent_stream, hello())
    session.end()
    assert [agent_stream.heard for agent_stream in agent_streams] == [["ended"], ["ended"]]


# On a low-bandwidth link.


def paced_session() -> RelaySession:
    welcome = relay_pb2.RelayWelcome(
        max_nodes=10, silence_limit=duration(10.0), heartbeat_interval=duration(5.0), resumption={}
    )
    return RelaySession(welcome, 0.0)


def open_answered_stream(session: RelaySession, stream: AgentStream) -> int:
    first = nodelink_pb2.ConnectRequest(hello={})
    index = session.open(stream, first)
    outgoing_messages(session)
    session.receive(Response(responses={"responses": [{"node": index, "response": {}}]}), 0.0)
    return index


def test_heartbeats_overtake_a_large_frame() -> None:
    session = paced_session()
    idle, busy = (open_answered_stream(session, RecordingStream()) for _ in range(2))
    session.send(busy, nodelink_pb2.ConnectRequest(chunk={"data": bytes(200_000)}))
    for index in (idle, busy):
        session.send(index, heartbeat(1))
    *fragments, beats = outgoing_messages(session)
    assert {fragment.WhichOneof("kind") for fragment in fragments} == {"fragment"}
    assert list(beats.heartbeats.nodes) == [idle, busy]


def test_agents_get_keepalives_while_responses_are_delayed() -> None:
    session, agent = paced_session(), RecordingStream()
    session.send(open_answered_stream(session, agent), heartbeat(8))
    outgoing_messages(session)
    session.receive(Response(receipt=1), 0.1)
    assert agent.heard == [None]
    session.receive(Response(receipt=1), 4.0)
    assert agent.heard == [None, 0]


# Towards the agent.


def test_heartbeat_with_a_nonce_is_forwarded_to_the_controller() -> None:
    session = new_session()
    index = session.open(AgentStream(), hello("n1"))
    heartbeat = nodelink_pb2.ConnectRequest(heartbeat={"ping_ms": 7, "nonce": b"n"})
    session.send(index, heartbeat)
    [message] = session.messages(0.0)
    assert message.requests.requests[-1].request == heartbeat


async def frames_of(passage: AgentStream) -> list[nodelink_pb2.ConnectResponse]:
    return [frame async for frame in passage.frames()]


async def test_a_ping_is_answered_without_a_fence() -> None:
    agent_stream = AgentStream()
    fence = nodelink_pb2.Fence(placement_epoch=3, controller="c", fencing_token=9)
    agent_stream.deliver(nodelink_pb2.ConnectResponse(fence=fence, welcome=nodelink_pb2.Welcome()))
    agent_stream.deliver_heartbeat_ack(77)
    agent_stream.close()
    welcome, answer, goodbye = await frames_of(agent_stream)
    assert welcome.fence == fence
    assert answer == nodelink_pb2.ConnectResponse(heartbeat_ack={"ping_ms": 77})
    assert "lost its connection to the controller" in goodbye.goodbye.message


async def test_disconnected_agent_receives_no_further_frames() -> None:
    agent_stream = AgentStream()
    agent_stream.deliver(nodelink_pb2.ConnectResponse(goodbye=nodelink_pb2.LinkGoodbye(message="why")))
    agent_stream.close()
    assert [frame.goodbye.message for frame in await frames_of(agent_stream)] == ["why"]


async def test_slow_reading_agent_is_disconnected() -> None:
    agent_stream = AgentStream()
    for ping_ms in range(MAX_WAITING_FRAMES + 1):
        agent_stream.deliver_heartbeat_ack(ping_ms)
    assert agent_stream.is_closed
    assert await frames_of(agent_stream) == []
