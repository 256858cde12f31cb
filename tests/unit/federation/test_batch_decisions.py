"""Tests that decisions on unapplied batches have the same effect on every controller, whenever they arrive."""

import pytest

from federation.events.aspects import DESIRED_STATE
from federation.events.codec import stream_from_message
from federation.events.identifiers import Key, Lane
from federation.state.retirement import retirement_key
from federation.writes.receive import ReceiveResult
from souverix.internal.v1 import event_pb2
from souverix.v1 import authority_pb2, controller_pb2
from tests.support.fakes.memory_store import state_contents
from tests.unit.federation.revoked_tree import (
    ZONE,
    CompromisedTree,
    batches_of,
    held_by_old_key,
    receive_batch,
    stream_of,
    write_batch_decision,
)

DESIRED = Key(ZONE, "nodes/n1", DESIRED_STATE)


def test_accepted_batch_applies_everywhere_even_if_its_key_was_retired(tree: CompromisedTree) -> None:
    batch = held_by_old_key(tree)
    observer = tree.observer()
    observer.receive_from(tree.root)
    observer.receive(tree.region.name, batch)

    write_batch_decision(tree.region, batch, controller_pb2.BATCH_DECISION_ACCEPT)
    observer.receive_from(tree.region)
    observer.receive_from(tree.zone)

    for state in (tree.region.state, observer.state):
        winner = state.winner(DESIRED)
        assert winner is not None
        assert winner.body().components["app"].target_version == "late"
        assert not state.blocked
    assert state_contents(observer.replayed()) == state_contents(observer.state)


def test_discarded_batch_has_no_effect_and_does_not_block_later_batches(tree: CompromisedTree) -> None:
    batch = held_by_old_key(tree)
    write_batch_decision(tree.region, batch, controller_pb2.BATCH_DECISION_DISCARD)
    stream_state = tree.region.state.streams[stream_from_message(batch.stream)]
    assert (stream_state.applied, stream_state.skipped, len(stream_state.waiting)) == (1, [(1, 1)], 0)
    assert tree.region.state.winner(DESIRED) is None


def test_late_discard_undoes_applied_events(tree: CompromisedTree) -> None:
    batch = held_by_old_key(tree)
    observer = tree.observer()
    for batch_before in batches_of(tree.root, tree.region):
        observer.receive(tree.region.name, batch_before)
    observer.receive(tree.region.name, batch)
    assert observer.state.winner(DESIRED) is not None

    write_batch_decision(tree.region, batch, controller_pb2.BATCH_DECISION_DISCARD)
    observer.receive_from(tree.region)

    assert observer.state.winner(DESIRED) is None
    assert state_contents(observer.replayed()) == state_contents(observer.state)


@pytest.mark.parametrize("changes", [{"chain_hash": b"another"}, {"first_sequence": 2, "last_sequence": 2}])
def test_decision_about_different_events_has_no_effect(tree: CompromisedTree, changes: dict[str, object]) -> None:
    batch = held_by_old_key(tree)
    write_batch_decision(tree.region, batch, controller_pb2.BATCH_DECISION_ACCEPT, **changes)
    stream_state = tree.region.state.streams[stream_from_message(batch.stream)]
    assert (stream_state.applied, stream_state.quarantine_reason) == (0, "KEY_SUPERSEDED")


def test_decision_from_downstream_is_rejected(tree: CompromisedTree) -> None:
    batch = held_by_old_key(tree)
    write_batch_decision(tree.zone, batch, controller_pb2.BATCH_DECISION_ACCEPT)
    tree.region.receive_from(tree.zone)
    assert tree.region.state.streams[stream_of(tree.zone)].quarantine_reason == "SELF_GRANT"
    assert tree.region.state.winner(DESIRED) is None


def test_rejected_batches_are_listed_until_discarded(tree: CompromisedTree) -> None:
    tree.zone.write_policy(ZONE, "v1")
    [batch] = batches_of(tree.zone)
    forged = event_pb2.EventBatch()
    forged.CopyFrom(batch)
    forged.signature.value = bytes(64)
    assert receive_batch(tree.region, forged) is ReceiveResult.QUARANTINED
    assert tree.region.state.evidence.count_undecided(stream_of(tree.zone)) == 1

    write_batch_decision(tree.region, forged, controller_pb2.BATCH_DECISION_DISCARD)

    assert tree.region.state.evidence.count_undecided(stream_of(tree.zone)) == 0


@pytest.mark.parametrize("later", [0, 2])
def test_discarding_a_rejected_batch_spares_the_genuine_event_with_the_same_sequence(
    tree: CompromisedTree, later: int
) -> None:
    tree.zone.write_policy(ZONE, "v1")
    [batch] = batches_of(tree.zone)
    forged = event_pb2.EventBatch()
    forged.CopyFrom(batch)
    forged.signature.chain_hash = b"another"
    for number in range(later):
        tree.zone.write_policy(ZONE, f"later {number}")
    tree.region.receive_from(tree.zone)
    before, applied = tree.region.state, tree.region.state.streams[stream_of(tree.zone)].applied

    write_batch_decision(tree.region, forged, controller_pb2.BATCH_DECISION_DISCARD)

    assert tree.region.state.streams[stream_of(tree.zone)].applied == applied
    assert (tree.region.state is before) == (later == 0)
    assert state_contents(tree.region.replayed()) == state_contents(tree.region.state)


@pytest.mark.parametrize("is_retired", [False, True])
def test_superseded_events_are_relayed_upstream_and_reported_only_in_a_retired_domain(is_retired: bool) -> None:
    tree = CompromisedTree()
    root, region = tree.root, tree.region
    batch = held_by_old_key(tree)
    if is_retired:
        region.submit(lambda p: p.write(*retirement_key(ZONE), authority_pb2.Retirement(domain=ZONE), principal="x"))
    for control in batches_of(region, tree.zone):
        receive_batch(root, control, region.name)

    assert receive_batch(root, batch, tree.zone.name) is ReceiveResult.QUARANTINED
    assert (receive_batch(root, batch, region.name) is ReceiveResult.ACCEPTED) == is_retired

    stream = stream_of(tree.zone, Lane.STATE)
    for controller in (root, region):
        assert (stream in controller.state.voided.streams) == is_retired
        assert stream not in controller.state.streams or not controller.state.streams[stream].applied
