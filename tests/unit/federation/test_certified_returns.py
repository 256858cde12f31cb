"""Tests that a controller recovers events without their key grant, if a revocation or a decision covers them."""

from copy import deepcopy

import pytest

from controller.pki.signing import Ed25519Signer
from federation.events.chain import sign_chain
from federation.writes.receive import ReceiveResult
from souverix.internal.v1 import event_pb2
from souverix.v1.controller_pb2 import BATCH_DECISION_ACCEPT, BATCH_DECISION_DISCARD, BatchDecision
from tests.support.fakes.memory_controller import MemoryController, child_controller
from tests.unit.federation.revoked_tree import (
    ZONE,
    CompromisedTree,
    batches_of,
    receive_batch,
    stream_of,
    winning_version,
    write_batch_decision,
)
from tests.unit.federation.session_wire import connect_and_sync, exchange_frames


def test_the_parent_returns_certified_events_whose_key_grant_is_lost() -> None:
    tree = CompromisedTree()
    region, zone = tree.region, tree.zone
    zone.write_policy(ZONE, "v1")
    [batch], stream = batches_of(zone), stream_of(zone)
    position = batch.signature.sequence, batch.signature.chain_hash
    batch.signature.CopyFrom(sign_chain(Ed25519Signer.generate(), stream, *position))
    rebuilt = MemoryController(zone.name, ZONE, zone.root_signer)
    rebuilt.receive_from(region)
    assert receive_batch(rebuilt, batch, region.name) is ReceiveResult.KEY_AWAITED

    region.revoke_controller(zone.name, {stream: position})
    region.grant_key(zone.name, rebuilt.signer.public_key)
    rebuilt.receive_from(region)
    rebuilt.start_next_incarnation()

    assert receive_batch(rebuilt, batch, "a-child") is ReceiveResult.KEY_AWAITED
    assert receive_batch(rebuilt, batch, region.name) is ReceiveResult.ACCEPTED
    assert winning_version(rebuilt.state) == "v1"


def write_with_unknown_key(writer: MemoryController) -> event_pb2.EventBatch:
    """Returns a batch with a new policy, signed with a key that has no grant."""
    writer.write_policy(writer.identity.domain, "v1")
    batch = deepcopy(batches_of(writer)[-1])
    position = batch.signature.sequence, batch.signature.chain_hash
    batch.signature.CopyFrom(sign_chain(Ed25519Signer.generate(), stream_of(writer), *position))
    return batch


def lose_batch_with_its_key(tree: CompromisedTree) -> event_pb2.EventBatch:
    """Restores the zone, so that only the region has a batch that was signed with a key without any grant."""
    zone = tree.zone
    backup = len(zone.commits)
    batch = write_with_unknown_key(zone)
    assert receive_batch(tree.region, batch, zone.name) is ReceiveResult.ACCEPTED
    zone.set_back(backup)
    zone.continue_after_incarnation(zone.identity.incarnation)
    return batch


@pytest.mark.parametrize(("decision", "version"), [(BATCH_DECISION_ACCEPT, "v1"), (BATCH_DECISION_DISCARD, "")])
def test_a_decision_lets_the_parent_return_events_whose_key_grant_is_lost(
    decision: BatchDecision, version: str
) -> None:
    tree = CompromisedTree()
    batch = lose_batch_with_its_key(tree)
    child_end, parent_end = connect_and_sync(tree.zone, tree.region)
    assert ReceiveResult.KEY_AWAITED in child_end.results
    assert not child_end.closed

    write_batch_decision(tree.region, batch, decision)
    parent_end.wake()
    exchange_frames(child_end, parent_end)
    assert child_end.closed
    child_end, _ = connect_and_sync(tree.zone, tree.region)

    assert child_end.session.is_in_sync
    assert child_end.results == [ReceiveResult.ACCEPTED]
    assert winning_version(tree.zone.state) == winning_version(tree.region.state) == version


@pytest.mark.parametrize(
    ("peer", "changes"),
    [
        pytest.param("a-child", {}, id="from a child"),
        pytest.param("region-a-control", {"chain_hash": bytes(32)}, id="another fork"),
        pytest.param("region-a-control", {"first_sequence": 2, "last_sequence": 2}, id="other events"),
    ],
)
def test_a_decision_does_not_replace_the_key_of_other_batches(peer: str, changes: dict[str, object]) -> None:
    tree = CompromisedTree()
    batch = lose_batch_with_its_key(tree)
    write_batch_decision(tree.region, batch, BATCH_DECISION_ACCEPT, **changes)
    tree.zone.receive(tree.region.name, batches_of(tree.region)[-1])

    assert receive_batch(tree.zone, batch, peer) is ReceiveResult.KEY_AWAITED


def test_a_descendant_stores_the_accepted_events_of_an_ancestor() -> None:
    tree = CompromisedTree()
    root, region, zone = tree.root, tree.region, tree.zone
    site = child_controller(zone, "site-control", "site")
    batch = write_with_unknown_key(region)
    assert receive_batch(site, batch, zone.name) is ReceiveResult.KEY_AWAITED

    write_batch_decision(root, batch, BATCH_DECISION_ACCEPT)
    site.receive(zone.name, batches_of(root)[-1])

    assert receive_batch(site, batch, zone.name) is ReceiveResult.ACCEPTED
    assert site.state.streams[stream_of(region)].applied == batch.signature.sequence
