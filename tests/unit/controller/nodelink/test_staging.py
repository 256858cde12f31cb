"""Tests backlog verification (limits, hash chain, order, format and signature), and resuming interrupted replays."""

from collections.abc import Callable

import pytest

from controller.nodelink.staging import (
    MAX_CHUNK_BYTES,
    MAX_REPORTS,
    MAX_SUSPENDED_BYTES,
    SUSPENDED_TTL_S,
    BacklogViolation,
    StagedBacklog,
    SuspendedReplays,
)
from controller.pki.signing import Ed25519Signer
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import chain_next, chain_start, replay_end_message
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import node_pb2, observation_pb2
from tests.support.builders.components import running_app

KEY = Ed25519Signer.generate()
TOKEN = b"token"


def report(sequence: int, version: str = "") -> bytes:
    body = node_pb2.ActualState(components=running_app(version or f"v{sequence}"))
    return nodelink_pb2.Report(sequence=sequence, actual_state=body).SerializeToString()


class Sender:
    """An honest agent that sends `count` reports, numbered from `first`, in chunks of `each`."""

    def __init__(self, count: int = 6, reports_per_chunk: int = 2, first: int = 1) -> None:
        self.chunks: list[nodelink_pb2.ReplayChunk] = []
        head = chain_start("n1", "s1", first)
        for at in range(first, first + count, reports_per_chunk):
            raws = [report(number) for number in range(at, min(at + reports_per_chunk, first + count))]
            for raw in raws:
                head = chain_next(head, raw)
            chunk = nodelink_pb2.ReplayChunk(
                number=len(self.chunks) + 1, first_sequence=at, reports=raws, chain_hash=head
            )
            self.chunks.append(chunk)
        last = self.chunks[-1]
        last.signature = KEY.sign(replay_end_message(TOKEN, first + count - 1, 0, head))


def is_signed(message: bytes, signature: bytes) -> bool:
    return Ed25519Verifier().verify(KEY.public_key, message, signature)


def stage_chunks(*chunks: nodelink_pb2.ReplayChunk, first: int = 1) -> StagedBacklog:
    staging = StagedBacklog("n1", "s1", first)
    for chunk in chunks:
        staging.add_chunk(chunk)
    return staging


def rejection_reason(*chunks: nodelink_pb2.ReplayChunk) -> str:
    """Returns why the last chunk is rejected, and checks that the earlier chunks stay staged."""
    staging = stage_chunks(*chunks[:-1])
    before = (list(staging.reports), staging.head, staging.next_chunk)
    with pytest.raises(BacklogViolation) as violation:
        staging.add_chunk(chunks[-1])
    assert (staging.reports, staging.head, staging.next_chunk) == before
    assert violation.value.evidence
    return violation.value.reason


def test_valid_backlog_is_staged_in_order_and_its_end_is_verified() -> None:
    sender = Sender()
    staging = stage_chunks(*sender.chunks)
    staging.verify_final_signature(sender.chunks[-1], TOKEN, is_signed)
    sequences = [nodelink_pb2.Report.FromString(raw).sequence for raw in staging.reports]
    assert sequences == [1, 2, 3, 4, 5, 6]
    assert (staging.last, staging.next_chunk) == (6, 4)


@pytest.mark.parametrize("bit", [0, 7, 40, -1])
def test_a_flipped_bit_breaks_the_chain(bit: int) -> None:
    chunk = Sender().chunks[0]
    raw = bytearray(chunk.reports[1])
    raw[(bit // 8) % len(raw)] ^= 1 << (bit % 8)
    chunk.reports[1] = bytes(raw)
    assert rejection_reason(chunk) == "CHAIN_BROKEN"


def test_missing_and_reordered_chunks_are_detected() -> None:
    first, second, third = Sender().chunks
    assert rejection_reason(first, third) == "CHUNK_MISSING"
    assert rejection_reason(second) == "CHUNK_MISSING"
    renumbered = nodelink_pb2.ReplayChunk()
    renumbered.CopyFrom(third)
    renumbered.number = 2
    assert rejection_reason(first, renumbered) == "CHAIN_BROKEN"


def test_duplicate_chunk_is_ignored_and_conflicting_chunk_is_rejected() -> None:
    first, second, _ = Sender().chunks
    staging = stage_chunks(first, second)
    assert staging.add_chunk(first) is False
    assert staging.last == 4
    other = Sender(2).chunks[0]
    other.reports[0] = report(1, "forged")
    head = chain_start("n1", "s1", 1)
    for raw in other.reports:
        head = chain_next(head, raw)
    other.chain_hash = head
    assert rejection_reason(first, second, other) == "CHUNK_REPEATED"


def test_invalid_chunk_number_is_rejected() -> None:
    zero = nodelink_pb2.ReplayChunk(number=0, reports=[report(1)])
    assert rejection_reason(zero) == "CHUNK_REPEATED"


def signed_again(change: Callable[[list[bytes]], None]) -> nodelink_pb2.ReplayChunk:
    """Returns a modified chunk with a recomputed hash chain."""
    chunk = Sender(4, 4).chunks[0]
    raws = list(chunk.reports)
    change(raws)
    del chunk.reports[:]
    chunk.reports.extend(raws)
    head = chain_start("n1", "s1", 1)
    for raw in raws:
        head = chain_next(head, raw)
    chunk.chain_hash = head
    return chunk


def test_out_of_order_and_future_reports_are_rejected() -> None:
    def swap(raws: list[bytes]) -> None:
        raws[0], raws[1] = raws[1], raws[0]

    def skip(raws: list[bytes]) -> None:
        del raws[1]

    def ahead(raws: list[bytes]) -> None:
        raws[3] = report(1_000_000)

    def again(raws: list[bytes]) -> None:
        raws[1] = raws[0]

    for change in (swap, skip, ahead, again):
        assert rejection_reason(signed_again(change)) == "SEQUENCE_BROKEN"


def test_malformed_or_unwritable_report_is_rejected() -> None:
    def garbage(raws: list[bytes]) -> None:
        raws[2] = b"\xff\xff\xff"

    def nothing(raws: list[bytes]) -> None:
        raws[2] = nodelink_pb2.Report(sequence=3).SerializeToString()

    def bad_digest(raws: list[bytes]) -> None:
        inventory = observation_pb2.Inventory()
        inventory.blobs.add(digest="none", size_bytes=1)
        raws[2] = nodelink_pb2.Report(sequence=3, inventory=inventory).SerializeToString()

    assert rejection_reason(signed_again(garbage)) == "UNDECODABLE"
    assert rejection_reason(signed_again(nothing)) == "REPORT_INVALID"
    assert rejection_reason(signed_again(bad_digest)) == "REPORT_INVALID"


def test_oversized_and_empty_chunks_are_rejected() -> None:
    big = nodelink_pb2.ReplayChunk(number=1, reports=[bytes(MAX_CHUNK_BYTES + 1)])
    assert rejection_reason(big) == "OVERSIZED"
    many = nodelink_pb2.ReplayChunk(number=1, reports=[b""] * (MAX_REPORTS + 1))
    assert rejection_reason(many) == "OVERSIZED"
    assert rejection_reason(nodelink_pb2.ReplayChunk(number=1)) == "CHUNK_EMPTY"


def test_truncated_backlog_cannot_be_completed() -> None:
    sender = Sender()
    staging = stage_chunks(*sender.chunks[:2])
    stolen = nodelink_pb2.ReplayChunk(number=3, signature=sender.chunks[-1].signature)
    stolen.chain_hash = staging.head
    assert staging.add_chunk(stolen)
    with pytest.raises(BacklogViolation) as violation:
        staging.verify_final_signature(stolen, TOKEN, is_signed)
    assert violation.value.reason == "SIGNATURE_INVALID"


@pytest.mark.parametrize("what", ["key", "token", "remaining"])
def test_end_signature_with_the_wrong_key_or_content_is_rejected(what: str) -> None:
    sender = Sender()
    staging, end = stage_chunks(*sender.chunks), sender.chunks[-1]
    token = TOKEN
    if what == "key":
        message = replay_end_message(TOKEN, 6, 0, staging.head)
        end.signature = Ed25519Signer.generate().sign(message)
    elif what == "token":
        token = b"another session"
    else:
        end.remaining_reports = 1
    with pytest.raises(BacklogViolation) as violation:
        staging.verify_final_signature(end, token, is_signed)
    assert violation.value.reason == "SIGNATURE_INVALID"


def test_chain_is_bound_to_its_node_source_and_start() -> None:
    starts = {
        chain_start("n1", "s1", 1),
        chain_start("n2", "s1", 1),
        chain_start("n1", "s2", 1),
        chain_start("n1", "s1", 2),
        chain_start("n1s", "1", 1),
    }
    assert len(starts) == 5


def test_interrupted_replay_resumes_only_with_the_same_node_source_and_start() -> None:
    sender = Sender()
    parked = SuspendedReplays()
    for source, first, expected in (("s1", 1, 4), ("s2", 1, 0), ("s1", 5, 4)):
        parked.suspend(stage_chunks(*sender.chunks[:2]), 0.0)
        assert parked.resume("n1", source, first, 1.0).last == expected
    assert parked.resume("n1", "s1", 1, 1.0).last == 0


def test_interrupted_replays_are_evicted_by_age_and_size() -> None:
    parked = SuspendedReplays()
    parked.suspend(stage_chunks(*Sender().chunks[:2]), 0.0)
    assert parked.resume("n1", "s1", 1, SUSPENDED_TTL_S + 1).last == 0
    for number in range(3):
        held = StagedBacklog(f"n{number}", "s1", 1)
        held.reports.append(b"x")
        held.size = MAX_SUSPENDED_BYTES // 2
        parked.suspend(held, 0.0)
    kept = [len(parked.resume(f"n{number}", "s1", 1, 1.0).reports) for number in range(3)]
    assert kept == [0, 1, 1]
