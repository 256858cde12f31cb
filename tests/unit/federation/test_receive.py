"""Tests whether a batch received from a peer is accepted, skipped or quarantined."""

import pytest

from federation.errors import InvalidWrite
from federation.events import aspects
from federation.events.chain import chain_start, extend_chain, sign_chain
from federation.events.identifiers import Key, Lane, StreamId
from federation.writes.proposal import Proposal
from federation.writes.receive import MAX_BATCH_BYTES, ReceiveResult
from souverix.internal.v1 import event_pb2
from souverix.v1 import node_pb2
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller

POLICY = Key("region-a", "policies/p1", aspects.POLICY)


@pytest.fixture
def root() -> MemoryController:
    return root_controller()


@pytest.fixture
def region(root: MemoryController) -> MemoryController:
    return child_controller(root, "region-a-control", "region-a")


def proposal_of(controller: MemoryController) -> Proposal:
    return Proposal(controller.state, controller.identity, controller.clock, controller.signer, controller.now_ms)


def last_batch(controller: MemoryController) -> event_pb2.EventBatch:
    return controller.commits[-1].batches[-1]


def signed(
    controller: MemoryController, stream: StreamId, first: int, start: bytes, events: list[bytes]
) -> event_pb2.EventBatch:
    """Returns a batch with arbitrary content and a valid signature from its controller."""
    return event_pb2.EventBatch(
        stream={
            "domain": stream.domain,
            "controller": stream.origin.controller,
            "incarnation": stream.origin.incarnation,
            "lane": int(stream.lane),
        },
        first_sequence=first,
        events=events,
        signature=sign_chain(controller.signer, stream, first + len(events) - 1, extend_chain(start, events)),
    )


def test_batch_is_accepted_once(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    proposal = proposal_of(root)
    assert proposal.receive("x", last_batch(region)) is ReceiveResult.ACCEPTED
    assert proposal.receive("x", last_batch(region)) is ReceiveResult.DUPLICATE
    root.receive_from(region)
    assert root.submit(lambda p: p.receive("x", last_batch(region))) is ReceiveResult.DUPLICATE


def test_batches_of_one_stream_may_share_a_commit(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    first = last_batch(region)
    region.write_policy("region-a", "v2")
    second = last_batch(region)
    results = root.submit(lambda p: [p.receive("x", first), p.receive("x", second)])
    assert results == [ReceiveResult.ACCEPTED, ReceiveResult.ACCEPTED]
    winner = root.state.winner(POLICY)
    assert winner is not None
    assert winner.body().version == "v2"


def test_already_stored_part_of_a_batch_is_skipped(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    first = last_batch(region)
    region.write_policy("region-a", "v2")
    second = last_batch(region)
    joined = event_pb2.EventBatch(
        stream=first.stream, first_sequence=1, events=[*first.events, *second.events], signature=second.signature
    )
    root.receive("x", first)
    root.receive("x", joined)
    taken = last_batch(root)
    assert (taken.first_sequence, list(taken.events)) == (2, list(second.events))
    assert dict(root.replayed().table.items()) == dict(root.state.table.items())


def test_batch_after_a_gap_is_not_accepted(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    region.write_policy("region-a", "v2")
    proposal = proposal_of(root)
    assert proposal.receive("x", last_batch(region)) is ReceiveResult.GAP
    assert proposal.is_empty


def rejection_reason(controller: MemoryController, batch: event_pb2.EventBatch) -> str:
    """Returns why a batch is stored but not applied."""
    assert controller.submit(lambda p: p.receive("a peer", batch)) is ReceiveResult.QUARANTINED
    [rejection] = controller.commits[-1].quarantined
    assert rejection.peer == "a peer"
    assert rejection.batch.stream == batch.stream
    return rejection.reason


def test_batch_that_contradicts_its_chain_is_not_accepted(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    changed = event_pb2.EventBatch()
    changed.CopyFrom(last_batch(region))
    changed.events[0] += b"\x12\x01x"
    # The signature is valid, so the batch was corrupted in transit or a log was rolled back.
    assert root.submit(lambda p: p.receive("x", changed)) is ReceiveResult.GAP
    changed.signature.value = bytes(64)
    assert rejection_reason(root, changed) == "CHAIN_MISMATCH"


def test_batch_with_an_invalid_signature_is_quarantined(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    forged = event_pb2.EventBatch()
    forged.CopyFrom(last_batch(region))
    forged.signature.value = bytes(64)
    assert rejection_reason(root, forged) == "BATCH_SIGNATURE_INVALID"


def test_batch_with_a_malformed_event_is_quarantined(root: MemoryController, region: MemoryController) -> None:
    stream = StreamId("region-a", region.identity.origin, Lane.STATE)
    batch = signed(region, stream, 1, chain_start(stream), [b"\xff\xff"])
    assert rejection_reason(root, batch) == "UNDECODABLE"


@pytest.mark.parametrize("incarnation", ["1", "1-2", "2"])
def test_own_events_missing_from_the_local_log_indicate_a_rollback(
    root: MemoryController, region: MemoryController, incarnation: str
) -> None:
    origin = region.identity.origin._replace(incarnation=incarnation)
    stream = StreamId("region-a", origin, Lane.STATE)
    event = event_pb2.Event(subject="nodes/n1", node_spec=node_pb2.NodeSpec())
    batch = signed(region, stream, 1, chain_start(stream), [event.SerializeToString()])
    # The session ends, and positions are compared again.
    assert region.submit(lambda p: p.receive(root.name, batch)) is ReceiveResult.GAP
    forged = signed(region, stream, 1, chain_start(stream), [event.SerializeToString()])
    forged.signature.value = bytes(64)
    assert rejection_reason(region, forged) == "OWN_STREAM_AHEAD"


def test_own_events_of_an_earlier_incarnation_are_recovered_if_their_key_is_known(
    root: MemoryController, region: MemoryController
) -> None:
    region.write_policy("region-a", "v1")
    batch = last_batch(region)
    successor = MemoryController(region.name, "region-a", root.root_signer, incarnation="2")
    assert successor.submit(lambda p: p.receive(root.name, batch)) is ReceiveResult.KEY_AWAITED
    successor.receive_from(root)
    assert successor.submit(lambda p: p.receive(root.name, batch)) is ReceiveResult.ACCEPTED
    assert successor.state.winner(POLICY) is not None
    assert dict(successor.replayed().table.items()) == dict(successor.state.table.items())


@pytest.mark.parametrize(
    "broken", [{"events": []}, {"first_sequence": 0}, {"first_sequence": 2}, {"events": [b"x" * (MAX_BATCH_BYTES + 1)]}]
)
def test_malformed_batch_is_an_error(region: MemoryController, broken: dict[str, object]) -> None:
    region.write_policy("region-a", "v1")
    batch = event_pb2.EventBatch()
    batch.CopyFrom(last_batch(region))
    for field, value in broken.items():
        if field == "events":
            del batch.events[:]
            batch.events.extend(value)
        else:
            setattr(batch, field, value)
    proposal = proposal_of(region)
    with pytest.raises(InvalidWrite):
        proposal.receive("x", batch)
    assert proposal.is_empty
