"""Node link timeouts adapt to the network path, within limits."""

from typing import Any

import pytest

from souverix.agent.v1 import nodelink_pb2
from souverix.node.clock import duration
from souverix.node.link.dialling import DialPlan
from souverix.node.link.effects import (
    Send,
    SendChunk,
    SendHeartbeat,
    SendHello,
    SendProof,
    SendReplayChunk,
    SendReport,
    SendResult,
)
from souverix.node.link.link import CONFIRMATION_INTERVAL_S, CONFIRMATION_TIMEOUT_S, Link
from souverix.node.link.link_states import LinkState
from souverix.node.link.replay import CHUNK_BYTES
from souverix.transport.path import MAX_SILENCE_S
from tests.unit.node.scripted_controller import fence

LIMIT_S = 10.0


def frame(**kind: Any) -> nodelink_pb2.ConnectResponse:
    return nodelink_pb2.ConnectResponse(fence=fence(), **kind)


def dialled_link() -> Link:
    link = Link(DialPlan(["a"], lambda: 0.0), fence(), heartbeat_s=5.0)
    link.tick(0.0)
    link.record_sent(SendHello(), 0.0)
    return link


def welcomed_after(round_trip_s: float) -> Link:
    link = dialled_link()
    link.receive(frame(challenge={}), 0.0)
    link.record_sent(SendProof("c", b""), 0.0)
    link.receive(frame(welcome={"silence_limit": duration(LIMIT_S)}), round_trip_s)
    return link


@pytest.mark.parametrize(
    ("round_trip_s", "limit_s"), [(0.001, LIMIT_S + 0.012), (5.0, LIMIT_S + 60.0), (100.0, MAX_SILENCE_S)]
)
def test_idle_timeout_adapts_to_the_round_trip_time(round_trip_s: float, limit_s: float) -> None:
    assert welcomed_after(round_trip_s).deadline_s() == pytest.approx(round_trip_s + limit_s)


def test_fragment_only_resets_the_idle_timeout() -> None:
    link = welcomed_after(0.0)
    part = {"digest": bytes(16), "total_bytes": 100, "data": b"part"}
    assert link.receive(nodelink_pb2.ConnectResponse(fragment=part), 9.0) == []
    assert link.deadline_s() == 9.0 + LIMIT_S


@pytest.mark.parametrize("round_trip_s", [0.0, 100.0])
def test_relay_keepalives_cannot_extend_the_confirmation_timeout_on_a_slow_link(round_trip_s: float) -> None:
    link, now_s, asked_s = welcomed_after(round_trip_s), round_trip_s, []
    while link.state is LinkState.LINKED:
        now_s += 1
        send = next(link.sendable(now_s))
        if isinstance(send, SendHeartbeat):
            link.record_sent(send, now_s)
            asked_s += [now_s] if send.nonce else []
        link.receive(frame(heartbeat_ack={}), now_s)
        assert link.rtt_s is None
    assert now_s - round_trip_s == CONFIRMATION_INTERVAL_S + CONFIRMATION_TIMEOUT_S + 1
    assert now_s - asked_s[0] > CONFIRMATION_TIMEOUT_S + round_trip_s - 5


@pytest.mark.parametrize(("took_s", "bytes_per_s"), [(0.02, 1e6), (4.0, 4_000), (20.0, 1_000)])
def test_relay_batch_is_sized_to_finish_before_the_stream_times_out(took_s: float, bytes_per_s: float) -> None:
    link = dialled_link()
    link.receive(frame(custody_offer={}), took_s)
    [batch] = link.sendable(took_s)
    assert isinstance(batch, SendReplayChunk)
    assert batch.max_bytes / bytes_per_s < link.deadline_s() - took_s
    assert (batch.max_bytes >= CHUNK_BYTES) == (took_s < 1)


@pytest.mark.parametrize(("large", "overtaking"), [(SendChunk("d"), SendResult("c")), (SendReport(0), None)])
def test_result_can_overtake_a_chunk_but_not_a_report(large: Send, overtaking: Send | None) -> None:
    link = dialled_link()
    link.receive(frame(welcome={"resumption": {}}), 0.0)
    link.receive(frame(want_values={"digests": ["d"]}), 0.0)
    link.record_sent(large, 0.0)
    link.flow.send(nodelink_pb2.ConnectRequest(chunk={"data": bytes(100_000)}), 0.0)
    link.record_sent(SendHeartbeat(0, None), 0.0)
    link.queue_result("c")
    assert next(link.sendable(0.0), None) == overtaking
