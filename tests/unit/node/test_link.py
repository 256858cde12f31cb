from typing import Any

import pytest

from souverix.agent.v1 import nodelink_pb2
from souverix.node.clock import duration
from souverix.node.link.dialling import DialPlan
from souverix.node.link.effects import (
    Dial,
    FrameAccepted,
    LinkClosed,
    Send,
    SendAttestation,
    SendChunk,
    SendGoodbye,
    SendHeartbeat,
    SendHello,
    SendReplayChunk,
    SendReport,
    SendResult,
    StoreFence,
)
from souverix.node.link.link import (
    CLOSING_TIMEOUT_S,
    CONFIRMATION_INTERVAL_S,
    CONFIRMATION_TIMEOUT_S,
    DEFAULT_SILENCE_LIMIT_S,
    HANDSHAKE_TIMEOUT_S,
    MAX_REQUESTED_CHUNKS,
    MIN_STABLE_LINK_S,
    REPORT_WINDOW,
    Link,
)
from souverix.node.link.link_states import TRANSITIONS, LinkState, LinkTrigger
from tests.unit.node.agent_fixtures import command_frame
from tests.unit.node.scripted_controller import fence

SILENCE_LIMIT_S = 9.0
MET = fence(5)


def frame(token: int = 5, **kind: Any) -> nodelink_pb2.ConnectResponse:
    return nodelink_pb2.ConnectResponse(fence=fence(token), **kind)


def welcome(token: int = 5, reports: int = 0) -> nodelink_pb2.ConnectResponse:
    return frame(
        token,
        welcome=nodelink_pb2.Welcome(
            domain="edge-zone-a1",
            heartbeat_interval=duration(2),
            silence_limit=duration(SILENCE_LIMIT_S),
            reports_acknowledged=reports,
        ),
    )


def dialled_link(met: nodelink_pb2.Fence | None = MET) -> Link:
    link = Link(DialPlan(["a"], lambda: 0.5), met, heartbeat_s=5.0)
    assert link.tick(0.0) == [Dial("a")]
    return link


def established_link(reports: int = 0) -> Link:
    link = dialled_link()
    link.record_sent(SendHello(), 0.0)
    answer = welcome(reports=reports)
    assert link.receive(answer, 0.0) == [FrameAccepted(answer)]
    return link


def next_sendable(link: Link, now_s: float = 0.0) -> Send | None:
    return next(link.sendable(now_s), None)


def without_heartbeat(link: Link) -> Link:
    link.record_sent(SendHeartbeat(0, None), 0.0)
    return link


def left(link: Link, effects: list[Any]) -> LinkTrigger:
    assert link.state is LinkState.DISCONNECTED
    assert isinstance(effects[-1], LinkClosed)
    return effects[-1].trigger


def test_every_nonterminal_state_has_an_exit_and_every_transition_a_reason() -> None:
    assert {state for state, _ in TRANSITIONS} == set(LinkState) - {LinkState.STOPPED}
    assert all(transition.description for transition in TRANSITIONS.values())


def test_only_one_hello_is_sent_before_the_welcome() -> None:
    link = dialled_link()
    assert list(link.sendable(0.0)) == [SendHello()]
    link.record_sent(SendHello(), 0.0)
    assert next_sendable(link) is None
    assert link.state is LinkState.HANDSHAKE


def test_lost_link_reconnects_within_the_window_from_the_welcome() -> None:
    link = Link(DialPlan(["a"], lambda: 0.5), MET, heartbeat_s=5.0)
    link.tick(0.0)
    named = welcome()
    named.welcome.return_spread.CopyFrom(duration(40))
    link.receive(named, 0.0)
    link.close_stream(LinkTrigger.SILENCE, "cut", 100.0)
    assert round(link.deadline_s()) == 100 + 40 // 2


def test_higher_fence_is_persisted_before_the_frame_takes_effect() -> None:
    link, higher = dialled_link(), welcome(token=6)
    assert link.receive(higher, 0.0) == [StoreFence(fence(6)), FrameAccepted(higher)]


def test_any_fence_is_higher_than_none() -> None:
    assert dialled_link(met=None).receive(welcome(), 0.0)[0] == StoreFence(MET)


def test_persisting_a_fence_is_retried_until_it_succeeds() -> None:
    link = dialled_link()
    assert link.receive(welcome(token=6), 0.0)[0] == StoreFence(fence(6))
    assert link.receive(frame(6, result_ack={}), 0.0)[0] == StoreFence(fence(6))
    link.on_fence_stored(fence(6))
    accepted = frame(6, result_ack={})
    assert link.receive(accepted, 0.0) == [FrameAccepted(accepted)]


@pytest.mark.parametrize("begin", [dialled_link, established_link])
def test_lower_fence_has_no_effect_and_closes_the_stream(begin: Any) -> None:
    link = begin()
    stale = welcome(4) if link.state is LinkState.HANDSHAKE else frame(4, command=command_frame("c"))
    effects = link.receive(stale, 0.0)
    assert left(link, effects) is LinkTrigger.STALE_FENCE
    assert len(effects) == 1


def test_different_controller_is_rejected_within_one_placement() -> None:
    link = dialled_link()
    other = welcome()
    other.fence.controller = "zone-b1"
    assert left(link, link.receive(other, 0.0)) is LinkTrigger.STALE_FENCE


def test_heartbeat_ack_needs_no_fence() -> None:
    link = established_link()
    answer = nodelink_pb2.ConnectResponse(heartbeat_ack=nodelink_pb2.HeartbeatAck(ping_ms=1000))
    assert link.receive(answer, 1.5) == [FrameAccepted(answer)]
    assert (link.state, link.rtt_s) == (LinkState.LINKED, 0.5)


def test_heartbeat_ack_does_not_change_the_fence() -> None:
    answer = frame(6, heartbeat_ack={})
    assert established_link().receive(answer, 0.0) == [FrameAccepted(answer)]


@pytest.mark.parametrize("returns_nonces", [True, False])
def test_link_stays_up_only_while_the_controller_itself_responds(returns_nonces: bool) -> None:
    link, now_s, nonces = established_link(), 0.0, []
    while link.state is LinkState.LINKED and now_s < 3.5 * CONFIRMATION_INTERVAL_S:
        now_s += 2
        beat = next_sendable(link, now_s)
        assert isinstance(beat, SendHeartbeat)
        link.record_sent(beat, now_s)
        nonces += [beat.nonce] if beat.nonce else []
        # An earlier nonce is the best that a relay can get an answer to.
        nonce = beat.nonce if returns_nonces or len(nonces) < 2 else nonces[0]
        link.receive(frame(heartbeat_ack={"nonce": nonce}), now_s)
    if returns_nonces:
        assert (link.state, len(set(nonces)), len(nonces)) == (LinkState.LINKED, 3, 3)
    else:
        assert now_s == 2 * CONFIRMATION_INTERVAL_S + CONFIRMATION_TIMEOUT_S + 2


def test_relay_that_offers_custody_gets_one_batch_and_cannot_stall_the_node() -> None:
    def offered() -> Link:
        link, offer = dialled_link(), frame(6, custody_offer={})
        assert link.receive(offer, 0.0) == [FrameAccepted(offer)]
        [batch] = link.sendable(0.0)
        assert isinstance(batch, SendReplayChunk)
        link.record_sent(batch, 0.0, is_end=True)
        assert next_sendable(link) is None
        return link

    link = offered()
    effects = link.tick(DEFAULT_SILENCE_LIMIT_S + 0.1)
    assert left(link, effects) is LinkTrigger.SILENCE
    assert effects == [
        LinkClosed(link.address, LinkTrigger.SILENCE, "the relay is not connected to its controller", False)
    ]
    for again in (frame(custody_offer={}), frame(heartbeat_ack={})):
        link = offered()
        assert left(link, link.receive(again, 1.0)) is LinkTrigger.PROTOCOL_ERROR


def test_frame_without_a_fence_closes_the_stream() -> None:
    link = established_link()
    response = nodelink_pb2.ConnectResponse(command=command_frame("c"))
    assert left(link, link.receive(response, 0.0)) is LinkTrigger.PROTOCOL_ERROR


def test_welcome_must_be_first_and_cannot_repeat() -> None:
    early = dialled_link()
    assert left(early, early.receive(frame(command=command_frame("c")), 0.0)) is LinkTrigger.PROTOCOL_ERROR
    twice = established_link()
    assert left(twice, twice.receive(welcome(), 0.0)) is LinkTrigger.PROTOCOL_ERROR


def test_unknown_frame_type_is_ignored() -> None:
    link = established_link()
    link.receive(frame(), 1.0)
    assert link.state is LinkState.LINKED


def test_goodbye_without_a_reason_is_reported_by_its_message() -> None:
    link = established_link()
    effects = link.receive(frame(goodbye={"message": "the relay stops"}), 0.0)
    assert effects == [LinkClosed(link.address, LinkTrigger.GOODBYE_RECEIVED, "the relay stops", True)]


def test_goodbye_is_accepted_with_any_fence_and_its_retry_delay_is_honored() -> None:
    link = dialled_link()
    goodbye = nodelink_pb2.LinkGoodbye(
        reason=nodelink_pb2.LINK_END_NOT_LEADER, message="ask b", retry_after=duration(7)
    )
    effects = link.receive(frame(1, goodbye=goodbye), 0.0)
    assert effects == [
        LinkClosed("a", LinkTrigger.GOODBYE_RECEIVED, "LINK_END_NOT_LEADER ask b", was_established=False)
    ]
    assert link.tick(7.6) == []
    assert link.tick(7.8) == [Dial("a")]


def test_idle_timeout_closes_the_stream_and_any_frame_resets_it() -> None:
    link = established_link()
    link.receive(frame(heartbeat_ack={}), 5.0)
    assert link.tick(SILENCE_LIMIT_S + 1) == []
    assert left(link, link.tick(5.1 + SILENCE_LIMIT_S)) is LinkTrigger.SILENCE


def test_frame_after_lease_expiry_is_ignored() -> None:
    link = established_link()
    effects = link.receive(frame(command=command_frame("c")), SILENCE_LIMIT_S + 0.1)
    assert left(link, effects) is LinkTrigger.SILENCE
    assert not any(isinstance(effect, FrameAccepted) for effect in effects)


def test_dial_to_an_unresponsive_address_times_out() -> None:
    link = dialled_link()
    assert link.deadline_s() == HANDSHAKE_TIMEOUT_S
    assert left(link, link.tick(HANDSHAKE_TIMEOUT_S + 0.1)) is LinkTrigger.SILENCE


def test_challenge_resets_the_handshake_timeout() -> None:
    link, late_s = dialled_link(), HANDSHAKE_TIMEOUT_S - 1
    link.receive(frame(challenge={"nonce": b"n"}), late_s)
    link.receive(welcome(), 2 * late_s)
    assert link.state is LinkState.LINKED


@pytest.mark.parametrize(("stood_s", "pause_s"), [(MIN_STABLE_LINK_S - 1, 0.25), (MIN_STABLE_LINK_S, 0.125)])
def test_only_a_stable_link_resets_the_backoff(stood_s: float, pause_s: float) -> None:
    link = dialled_link()
    link.close_stream(LinkTrigger.STREAM_ENDED, "", 0.0)
    assert link.tick(1.0) == [Dial("a")]
    link.receive(welcome(), 1.0)
    link.close_stream(LinkTrigger.STREAM_ENDED, "", 1.0 + stood_s)
    assert link.deadline_s() == 1.0 + stood_s + pause_s


def test_heartbeats_use_the_controllers_interval() -> None:
    link = established_link()
    assert next_sendable(link, 0.0) == SendHeartbeat(0, None)
    link.record_sent(SendHeartbeat(0, None), 0.0)
    assert next_sendable(link, 1.9) == SendReport(0)
    link.receive(frame(heartbeat_ack=nodelink_pb2.HeartbeatAck(ping_ms=1500)), 1.75)
    assert next_sendable(link, 2.0) == SendHeartbeat(2000, 0.25)
    assert link.heartbeat_due_s() == 2.0


def test_heartbeat_interval_always_fits_within_the_lease() -> None:
    link = dialled_link()
    slow = welcome()
    slow.welcome.heartbeat_interval.CopyFrom(duration(3600))
    link.receive(slow, 0.0)
    assert without_heartbeat(link).heartbeat_due_s() == SILENCE_LIMIT_S * 2 / 3


def test_send_priority_is_results_then_reports_then_chunks() -> None:
    link = without_heartbeat(established_link())
    link.receive(frame(want_values={"digests": ["d1", "d1", "d2"]}), 0.0)
    link.queue_result("c1")
    link.queue_result("c1")
    assert next_sendable(link) == SendResult("c1")
    link.record_sent(SendResult("c1"), 0.0)
    assert next_sendable(link) == SendReport(0)
    fetched = []
    for send in link.sendable(0.0):
        fetched.append(send)
        link.drop(send)
    assert fetched == [SendReport(0), SendChunk("d1"), SendChunk("d2")]


def test_reports_are_pipelined_within_the_window() -> None:
    link = without_heartbeat(established_link(reports=10))
    for number in range(11, 11 + REPORT_WINDOW):
        assert next_sendable(link) == SendReport(number - 1)
        link.record_sent(SendReport(number - 1), 0.0, report=number)
    assert next_sendable(link) is None
    link.receive(frame(report_ack={"sequence": 11}), 0.0)
    assert next_sendable(link) == SendReport(10 + REPORT_WINDOW)


def test_ack_for_unsent_data_closes_the_stream() -> None:
    link = established_link(reports=10)
    effects = link.receive(frame(report_ack={"sequence": 11}), 0.0)
    assert left(link, effects) is LinkTrigger.PROTOCOL_ERROR


def test_requesting_too_many_chunks_closes_the_stream() -> None:
    link = established_link()
    digests = [str(number) for number in range(MAX_REQUESTED_CHUNKS + 1)]
    effects = link.receive(frame(want_values={"digests": digests}), 0.0)
    assert left(link, effects) is LinkTrigger.PROTOCOL_ERROR


def test_stop_sends_goodbye_and_closes_the_link() -> None:
    link = established_link()
    link.stop(1.0)
    assert link.receive(frame(command=command_frame("c")), 1.0) == []
    assert list(link.sendable(1.0)) == [SendGoodbye()]
    link.record_sent(SendGoodbye(), 1.0)
    assert link.state is LinkState.STOPPED


def test_stop_does_not_wait_for_a_blocked_stream() -> None:
    link = established_link()
    link.stop(1.0)
    link.tick(1.1 + CLOSING_TIMEOUT_S)
    assert link.state is LinkState.STOPPED


def test_stop_without_a_link_is_immediate() -> None:
    link = dialled_link()
    link.stop(0.0)
    assert link.state is LinkState.STOPPED


NONCE = b"\x07" * 32


def challenge_frame(nonce: bytes = NONCE) -> nodelink_pb2.ConnectResponse:
    return frame(attestation_challenge=nodelink_pb2.AttestationChallenge(nonce=nonce))


def test_challenge_is_answered_when_the_statement_is_ready() -> None:
    link = without_heartbeat(established_link())
    link.receive(challenge_frame(), 0.0)
    assert SendAttestation(NONCE) not in list(link.sendable(0.0))
    link.on_attested(NONCE)
    assert next_sendable(link) == SendAttestation(NONCE)
    link.record_sent(SendAttestation(NONCE), 0.0)
    assert SendAttestation(NONCE) not in list(link.sendable(0.0))


def test_only_the_newest_challenge_of_this_link_is_answered() -> None:
    link = without_heartbeat(established_link())
    link.receive(challenge_frame(), 0.0)
    link.receive(challenge_frame(b"\x08" * 32), 0.0)
    link.on_attested(NONCE)
    assert SendAttestation(NONCE) not in list(link.sendable(0.0))
    link.on_attested(b"\x08" * 32)
    assert next_sendable(link) == SendAttestation(b"\x08" * 32)
    link.drop(SendAttestation(b"\x08" * 32))
    assert not any(isinstance(send, SendAttestation) for send in link.sendable(0.0))


def test_statement_from_a_previous_link_is_not_sent() -> None:
    link = without_heartbeat(established_link())
    link.receive(challenge_frame(), 0.0)
    link.close_stream(LinkTrigger.STREAM_ENDED, "cut", 1.0)
    link.tick(100.0)
    link.record_sent(SendHello(), 100.0)
    link.receive(welcome(), 100.0)
    link.on_attested(NONCE)
    assert not any(isinstance(send, SendAttestation) for send in link.sendable(100.0))


def test_challenge_of_the_wrong_size_closes_the_stream() -> None:
    link = established_link()
    effects = link.receive(challenge_frame(b"short"), 0.0)
    assert isinstance(effects[-1], LinkClosed)
    assert effects[-1].trigger is LinkTrigger.PROTOCOL_ERROR


def test_new_timing_triggers_an_immediate_heartbeat_and_then_applies() -> None:
    link = without_heartbeat(established_link())
    timing = nodelink_pb2.HeartbeatTiming(heartbeat_interval=duration(40), silence_limit=duration(60))
    link.receive(frame(heartbeat_timing=timing), 1.0)
    heartbeat = next(link.sendable(1.0))
    assert isinstance(heartbeat, SendHeartbeat)
    link.record_sent(heartbeat, 1.0)
    assert link.heartbeat_due_s() == 41.0
    assert link.tick(60.0) == []
