"""Invalid sync frames from a child either have no effect or close the session with a reason."""

import time
from collections.abc import Callable
from typing import Any

import pytest

from federation.events.clock import ms_to_hlc
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.v1 import controller_pb2
from tests.process.hostile_input.conftest import HOSTILE, HOSTILE_CONTROL, ROOT, AttackedFederation
from tests.process.hostile_input.hostile_child import HostileChild, tampered_copy
from tools.lab.waiting import DEADLINE_S, wait_until


def _goodbye(child: HostileChild, reason: sync_pb2.GoodbyeReason) -> str:
    """Waits for a goodbye frame with this reason, and returns its message."""
    goodbye = child.wait_for("goodbye").goodbye
    assert goodbye.reason == reason, goodbye
    assert list(child.frames()) == []
    return str(goodbye.message)


def test_frame_before_the_handshake_closes_the_session(attacked: AttackedFederation) -> None:
    for frame in (
        {"batches": sync_pb2.EventBatches()},
        {"ack": sync_pb2.Ack()},
        {"forward": sync_pb2.Forward()},
        {"chunk": sync_pb2.Chunk()},
        {},
    ):
        with attacked.child() as child:
            child.send(**frame)
            assert _goodbye(child, sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR)


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"controller": "nobody-control"}, sync_pb2.GOODBYE_REASON_UNKNOWN_PEER),
        ({"controller": "../../etc"}, sync_pb2.GOODBYE_REASON_UNKNOWN_PEER),
        ({"controller": ""}, sync_pb2.GOODBYE_REASON_UNKNOWN_PEER),
        ({"domain": ROOT}, sync_pb2.GOODBYE_REASON_UNKNOWN_PEER),
        ({"versions": []}, sync_pb2.GOODBYE_REASON_VERSION),
        ({"versions": [99]}, sync_pb2.GOODBYE_REASON_VERSION),
    ],
)
def test_peer_that_is_not_a_child_is_disconnected(
    attacked: AttackedFederation, fields: dict[str, Any], reason: sync_pb2.GoodbyeReason
) -> None:
    with attacked.child() as child:
        child.handshake(**fields)
        assert _goodbye(child, reason)


def _break_chain(batch: event_pb2.EventBatch) -> None:
    batch.signature.chain_hash = bytes(32)


def _break_signature(batch: event_pb2.EventBatch) -> None:
    batch.signature.value = bytes(64)


def _change_event(batch: event_pb2.EventBatch) -> None:
    batch.events[0] = batch.events[0] + b"\x00"


def _garble_event(batch: event_pb2.EventBatch) -> None:
    batch.events[0] = b"\xff\xff\xff"


def _leave_out_events(batch: event_pb2.EventBatch) -> None:
    del batch.events[:]


def _skip_ahead(batch: event_pb2.EventBatch) -> None:
    batch.first_sequence += 5
    batch.signature.sequence += 5


@pytest.mark.parametrize(
    ("change", "answer"),
    [
        (_break_chain, "ack"),
        (_break_signature, "ack"),
        # A valid signature implies corruption in transit or a log rollback, so both sides compare positions again.
        (_change_event, "goodbye"),
        (_garble_event, "goodbye"),
        (_leave_out_events, "goodbye"),
        (_skip_ahead, "goodbye"),
    ],
)
def test_tampered_event_batch_has_no_effect(
    attacked: AttackedFederation, change: Callable[[event_pb2.EventBatch], None], answer: str
) -> None:
    forged = tampered_copy(attacked.forger().build_batch(HOSTILE, "forged"), change)
    with attacked.child() as child:
        child.begin()
        child.send_batches(forged)
        frame = child.wait_for(answer)
        assert not any(ack.sequence for ack in frame.ack.streams)
    assert attacked.root.policy(HOSTILE, "forged") is None


def test_event_batch_from_an_ancestor_domain_closes_the_session(attacked: AttackedFederation) -> None:
    with attacked.child() as child:
        child.begin()
        child.send_batches(attacked.forger().build_batch(ROOT, "forged"))
        assert ROOT in _goodbye(child, sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR)
    assert attacked.root.policy(ROOT, "forged") is None


def test_event_batch_from_a_sibling_domain_is_declined(attacked: AttackedFederation) -> None:
    with attacked.child() as child:
        child.begin()
        child.send_batches(attacked.forger().build_batch("edge-zone-a1", "forged"))
        assert child.wait_for("credit").credit.bytes > 0
    assert attacked.root.policy("edge-zone-a1", "forged") is None


def test_replayed_batches_are_acknowledged_and_applied_once(attacked: AttackedFederation) -> None:
    forger = attacked.forger()
    batch = forger.build_batch(HOSTILE, "replayed")
    held = []
    for _ in range(3):
        with attacked.child() as child:
            child.begin()
            child.send_batches(batch)
            assert child.wait_for("ack").ack.streams[0].sequence == 2
        held.append(attacked.root.streams(HOSTILE)[HOSTILE_CONTROL, "control"])
    assert held == [held[0]] * 3
    assert held[0][0] == 2
    assert attacked.root.policy_version(HOSTILE, "replayed") == "forged"
    # Reusing a sequence number with different content is a fork. It has no effect, and the first event remains.
    fork = attacked.forger().build_batch(HOSTILE, "forked")
    with attacked.child() as child:
        child.begin()
        child.send_batches(fork)
        next(child.frames())
    assert attacked.root.policy(HOSTILE, "forked") is None
    assert attacked.root.streams(HOSTILE)[HOSTILE_CONTROL, "control"] == held[0]


def test_far_future_timestamp_is_ranked_by_arrival_and_does_not_advance_the_clock(attacked: AttackedFederation) -> None:
    year_ms = 365 * 24 * 3600 * 1000
    now_ms = time.time_ns() // 1_000_000

    def written_by_root() -> int:
        return attacked.root.streams(HOSTILE)[f"{ROOT}-control", "control"][0]

    before = written_by_root()
    batch = attacked.forger("1-2").build_batch(HOSTILE, "early", hlc=ms_to_hlc(now_ms + year_ms))
    with attacked.child() as child:
        child.begin()
        child.send_batches(batch)
        child.wait_for("ack")
    found = attacked.root.policy(HOSTILE, "early")
    assert found is not None
    status = attacked.root.stub.GetStatus(controller_pb2.GetStatusRequest(), timeout=DEADLINE_S)
    assert abs(status.clock.ToMilliseconds() - now_ms) < 60_000
    wait_until(lambda: written_by_root() > before, "the timestamp cap of the event")
    attacked.root.update_policy(HOSTILE, "early", "v2")
    assert attacked.root.policy_version(HOSTILE, "early") == "v2"
