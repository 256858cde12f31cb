from __future__ import annotations

import pytest

from federation.events.aspects import POLICY
from federation.events.chain import chain_start, extend_chain, seal
from federation.events.codec import stream_from_message
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from federation.writes.receipt import Receipt
from federation.writes.run_verification import RunVerification, verify_run
from souverix.internal.v1 import event_pb2
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller


@pytest.fixture
def root() -> MemoryController:
    return root_controller()


@pytest.fixture
def region(root: MemoryController) -> MemoryController:
    return child_controller(root, "region-a-control", "region-a")


def new_run(region: MemoryController, version: str = "v1") -> event_pb2.Run:
    region.write_policy("region-a", version)
    return region.commits[-1].runs[-1]


def verify_at_receiver(receiver: MemoryController, run: event_pb2.Run, follows: bytes | None = None) -> RunVerification:
    stream = stream_from_message(run.stream)
    start = chain_start(stream) if follows is None else follows
    return verify_run(stream, run, start, receiver.state.keys, receiver.state.decoder)


def receipt(receiver: MemoryController, run: event_pb2.Run, findings: RunVerification) -> Receipt:
    return receiver.submit(lambda proposal: proposal.receive("a peer", run, findings))


def with_invalid_signature(run: event_pb2.Run) -> event_pb2.Run:
    other = event_pb2.Run()
    other.CopyFrom(run)
    other.seal.signature = bytes(64)
    return other


def test_valid_run_is_verified_and_decoded(root: MemoryController, region: MemoryController) -> None:
    findings = verify_at_receiver(root, new_run(region))
    assert findings.is_chain_valid
    assert findings.is_seal_valid
    assert findings.writes is not None
    assert [write.subject for write in findings.writes if write] == ["policies/p1"]


def test_run_that_does_not_extend_the_chain_is_not_decoded(root: MemoryController, region: MemoryController) -> None:
    findings = verify_at_receiver(root, new_run(region), follows=bytes(32))
    assert not findings.is_chain_valid
    assert findings.writes is None


def test_invalid_seal_is_detected(root: MemoryController, region: MemoryController) -> None:
    bad = with_invalid_signature(new_run(region))
    findings = verify_at_receiver(root, bad)
    assert findings.is_chain_valid
    assert not findings.is_seal_valid
    assert receipt(root, bad, findings) is Receipt.QUARANTINED


def test_malformed_event_is_detected(root: MemoryController, region: MemoryController) -> None:
    run = new_run(region)
    stream = stream_from_message(run.stream)
    events = [b"\xff\xff"]
    run = event_pb2.Run(
        stream=run.stream,
        first_sequence=1,
        events=events,
        seal=seal(region.signer, stream, 1, extend_chain(chain_start(stream), events)),
    )
    findings = verify_at_receiver(root, run)
    assert findings.is_seal_valid
    assert findings.writes is None
    assert receipt(root, run, findings) is Receipt.QUARANTINED


def test_result_for_the_current_chain_is_reused(root: MemoryController, region: MemoryController) -> None:
    run = new_run(region)
    findings = verify_at_receiver(root, run)
    proposal = Proposal(root.state, root.identity, root.clock, root.signer, root.now_ms)
    assert proposal.receive("a peer", run, findings) is Receipt.ACCEPTED
    built = proposal.build(bytes(16), "r1", 1)
    (received,) = built.prepared.values()
    assert received.writes is findings.writes


def test_run_can_be_verified_before_its_predecessor_is_committed(
    root: MemoryController, region: MemoryController
) -> None:
    first, second = new_run(region, "v1"), new_run(region, "v2")
    early = verify_at_receiver(root, second, follows=first.seal.chain_hash)
    assert receipt(root, first, verify_at_receiver(root, first)) is Receipt.ACCEPTED
    assert receipt(root, second, early) is Receipt.ACCEPTED


def test_result_for_a_different_chain_is_ignored(root: MemoryController, region: MemoryController) -> None:
    run = new_run(region)
    assert receipt(root, run, verify_at_receiver(root, run, follows=bytes(32))) is Receipt.ACCEPTED


def test_result_for_a_different_run_is_ignored(root: MemoryController, region: MemoryController) -> None:
    run = new_run(region)
    assert receipt(root, with_invalid_signature(run), verify_at_receiver(root, run)) is Receipt.QUARANTINED


def test_key_that_arrives_after_verification_is_used(root: MemoryController, region: MemoryController) -> None:
    run = new_run(region)
    other = MemoryController("region-b-control", "region-b", root.root_signer)
    findings = verify_at_receiver(other, run)
    assert findings.is_chain_valid
    assert not findings.is_seal_valid
    other.receive_from(root)
    assert receipt(other, run, findings) is Receipt.ACCEPTED
    winner = other.state.winner(Key("region-a", "policies/p1", POLICY))
    assert winner is not None
