import pytest

from federation.events.aspects import POLICY
from federation.events.chain import chain_start, extend_chain, sign_chain
from federation.events.codec import stream_from_message
from federation.events.identifiers import Key
from federation.writes.batch_verification import BatchVerification, verify_batch
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from souverix.internal.v1 import event_pb2
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller


@pytest.fixture
def root() -> MemoryController:
    return root_controller()


@pytest.fixture
def region(root: MemoryController) -> MemoryController:
    return child_controller(root, "region-a-control", "region-a")


def new_batch(region: MemoryController, version: str = "v1") -> event_pb2.EventBatch:
    region.write_policy("region-a", version)
    return region.commits[-1].batches[-1]


def found(receiver: MemoryController, batch: event_pb2.EventBatch, follows: bytes | None = None) -> BatchVerification:
    stream = stream_from_message(batch.stream)
    start = chain_start(stream) if follows is None else follows
    return verify_batch(stream, batch, start, receiver.state.keys, receiver.state.decoder)


def result(receiver: MemoryController, batch: event_pb2.EventBatch, findings: BatchVerification) -> ReceiveResult:
    return receiver.submit(lambda proposal: proposal.receive("a peer", batch, findings))


def changed(batch: event_pb2.EventBatch) -> event_pb2.EventBatch:
    other = event_pb2.EventBatch()
    other.CopyFrom(batch)
    other.signature.value = bytes(64)
    return other


def test_valid_batch_is_verified_and_decoded(root: MemoryController, region: MemoryController) -> None:
    findings = found(root, new_batch(region))
    assert findings.is_chain_valid
    assert findings.is_signature_valid
    assert findings.writes is not None
    assert [write.subject for write in findings.writes if write] == ["policies/p1"]


def test_batch_that_does_not_extend_the_chain_is_not_decoded(root: MemoryController, region: MemoryController) -> None:
    findings = found(root, new_batch(region), follows=bytes(32))
    assert not findings.is_chain_valid
    assert findings.writes is None


def test_invalid_signature_is_detected(root: MemoryController, region: MemoryController) -> None:
    bad = changed(new_batch(region))
    findings = found(root, bad)
    assert findings.is_chain_valid
    assert not findings.is_signature_valid
    assert result(root, bad, findings) is ReceiveResult.QUARANTINED


def test_malformed_event_is_detected(root: MemoryController, region: MemoryController) -> None:
    batch = new_batch(region)
    stream = stream_from_message(batch.stream)
    events = [b"\xff\xff"]
    batch = event_pb2.EventBatch(
        stream=batch.stream,
        first_sequence=1,
        events=events,
        signature=sign_chain(region.signer, stream, 1, extend_chain(chain_start(stream), events)),
    )
    findings = found(root, batch)
    assert findings.is_signature_valid
    assert findings.writes is None
    assert result(root, batch, findings) is ReceiveResult.QUARANTINED


def test_result_for_the_current_chain_is_reused(root: MemoryController, region: MemoryController) -> None:
    batch = new_batch(region)
    findings = found(root, batch)
    proposal = Proposal(root.state, root.identity, root.clock, root.signer, root.now_ms)
    assert proposal.receive("a peer", batch, findings) is ReceiveResult.ACCEPTED
    built = proposal.build(bytes(16), "r1", 1)
    (received,) = built.prepared.values()
    assert received.writes is findings.writes


def test_batch_can_be_verified_before_its_predecessor_is_committed(
    root: MemoryController, region: MemoryController
) -> None:
    first, second = new_batch(region, "v1"), new_batch(region, "v2")
    early = found(root, second, follows=first.signature.chain_hash)
    assert result(root, first, found(root, first)) is ReceiveResult.ACCEPTED
    assert result(root, second, early) is ReceiveResult.ACCEPTED


def test_result_for_a_different_chain_is_ignored(root: MemoryController, region: MemoryController) -> None:
    batch = new_batch(region)
    assert result(root, batch, found(root, batch, follows=bytes(32))) is ReceiveResult.ACCEPTED


def test_result_for_a_different_batch_is_ignored(root: MemoryController, region: MemoryController) -> None:
    batch = new_batch(region)
    assert result(root, changed(batch), found(root, batch)) is ReceiveResult.QUARANTINED


def test_key_that_arrives_after_verification_is_used(root: MemoryController, region: MemoryController) -> None:
    batch = new_batch(region)
    other = MemoryController("region-b-control", "region-b", root.root_signer)
    findings = found(other, batch)
    assert findings.is_chain_valid
    assert not findings.is_signature_valid
    other.receive_from(root)
    assert result(other, batch, findings) is ReceiveResult.ACCEPTED
    winner = other.state.winner(Key("region-a", "policies/p1", POLICY))
    assert winner is not None
