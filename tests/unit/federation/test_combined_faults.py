"""Restores that coincide with revocations, transfers or wrong clocks."""

import pytest

from controller.fleet import recovery
from controller.pki.signing import Ed25519Signer
from federation.errors import SigningKeyNotActive
from federation.events.aspects import ACTUAL_STATE, POLICY, STREAM_REVOKED
from federation.events.identifiers import Key, Lane, StreamId
from federation.state.recovery import RecoveryStatus
from federation.sync.bundle_forks import BundleForkDetector
from federation.sync.bundles import stream_positions
from federation.sync.divergence import DivergenceTracker
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.writes.pending_records import find_pending_timestamp_caps
from federation.writes.receive import ReceiveResult
from federation.writes.stream_revocation import decide_revocation
from federation.writes.transfers import authority_key, plan_transfer
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.v1 import node_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, continue_fork_search
from tests.unit.federation.revoked_tree import ZONE, CompromisedTree


def scope_of(at: MemoryController, role: PeerRole, peer: MemoryController) -> LinkScope:
    return LinkScope(at.state, at.identity.domain, at.name, role, peer.name, peer.identity.domain)


def replace_region_key(tree: CompromisedTree) -> None:
    signer = Ed25519Signer.generate()
    tree.root.revoke_controller(tree.region.name)
    tree.root.grant_key(tree.region.name, signer.public_key)
    tree.region.receive_from(tree.root)
    tree.region.signer = signer
    tree.region.start_next_incarnation()


def test_controller_waits_for_the_grant_of_a_generation_that_a_restore_has_lost(tree: CompromisedTree) -> None:
    region = tree.region
    end, identity, signer = len(region.commits), region.identity, region.signer
    replace_region_key(tree)
    region.write_policy(ZONE, "v1")
    [batch] = region.commits[-1].batches
    region.set_back(end)
    region.identity, region.signer = identity, signer

    assert region.submit(lambda p: p.receive(tree.zone.name, batch)) is ReceiveResult.KEY_AWAITED
    region.continue_after_incarnation(batch.stream.incarnation)
    with pytest.raises(SigningKeyNotActive):
        region.write_policy(ZONE, "signed with the revoked key")


def test_recovery_mode_outlasts_a_revocation_that_voids_its_record(tree: CompromisedTree) -> None:
    tree.root.receive_from(tree.region)
    tree.region.continue_after_incarnation("1")
    tree.region.submit(recovery.record_restore)

    replace_region_key(tree)

    assert RecoveryStatus(tree.region.state, tree.region.identity).is_recovery_mode


def test_session_restarts_for_valid_events_that_a_deferred_revocation_has_kept_out(tree: CompromisedTree) -> None:
    region, zone = tree.region, tree.zone
    zone.write_policy(ZONE, "v1")
    stream = StreamId(ZONE, zone.identity.origin, Lane.CONTROL)
    deferred = decide_revocation(region.state, zone.name, ZONE, "stolen", is_deferred=True)
    region.submit(lambda p: p.write(ZONE, f"controllers/{zone.name}", STREAM_REVOKED, deferred, principal="x"))
    tracker = DivergenceTracker(scope_of(region, PeerRole.CHILD, zone))
    tracker.record_position(stream, sync_pb2.StreamPosition(sequence=zone.state.received(stream)))
    assert not tracker.needs_new_comparison(tree_changed=True)

    region.revoke_controller(zone.name, {stream: (zone.state.received(stream), zone.state.chain_hash(stream))})

    assert tracker.needs_new_comparison(tree_changed=True)


def test_bundle_of_the_parent_repairs_the_fork_of_a_descendant(tree: CompromisedTree) -> None:
    root, region, zone = tree.root, tree.region, tree.zone
    stream, end = StreamId(ZONE, zone.identity.origin, Lane.CONTROL), len(zone.commits)
    zone.write_policy(ZONE, "upstream version")
    [batch] = zone.commits[-1].batches
    root.receive_from(zone)
    zone.set_back(end)
    zone.write_policy(ZONE, "other version")
    region.receive_from(zone)
    detector = BundleForkDetector(scope_of(region, PeerRole.PARENT, root), region.identity.incarnation)

    continue_fork_search(detector.start(stream_positions(root.state, lambda _: True), ()), region.read)
    continue_fork_search(detector.add_batch(batch), region.read)

    search = detector.compare()
    assert continue_fork_search(search, region.read) == batch
    assert continue_fork_search(search, region.read, 0).local_truncations[stream].sequence == batch.first_sequence - 1


def test_write_wins_and_is_announced_once_its_term_arrives(tree: CompromisedTree) -> None:
    root, region, zone = tree.root, tree.region, tree.zone
    key, body = Key(ZONE, "nodes/n1", ACTUAL_STATE), node_pb2.ActualState()
    root.receive_from(region)
    record = plan_transfer(region.state, region.name, ZONE, region.name, force=True, reason="drill")
    region.submit(lambda p: p.write(*authority_key(ZONE), record, principal="x"))
    transfer = region.commits[-1].batches
    zone.receive_from(region)
    old = root.submit(lambda p: p.write(*key, body, principal="x"))
    new = zone.submit(lambda p: p.write(*key, body, principal="x"))
    root.receive(region.name, zone.commits[-1].batches[0])
    assert (len(root.state.siblings(key)), root.state.winner(key)) == (2, old)

    offset = root.state.next_offset
    applied = root.state.apply(offset, event_pb2.Commit(offset=offset, batches=transfer, clock=root.state.clock))

    assert root.state.winner(key) == new
    assert key in applied.keys


def test_reappended_write_with_a_future_timestamp_is_capped(tree: CompromisedTree) -> None:
    root = tree.root
    root.write_policy(ROOT, "v1")
    [write] = root.state.siblings(Key(ROOT, "policies/p1", POLICY))
    stream, future = StreamId(ROOT, write.origin, Lane.CONTROL), write._replace(hlc=write.hlc + (1 << 40))
    root.continue_after_incarnation("1")

    root.submit(lambda p: p.reappend(stream, future, 0, supersedes_reappended=True))

    assert find_pending_timestamp_caps(root.state, ROOT, root.now_ms)


def test_no_cap_is_written_in_a_domain_whose_declaration_is_void(tree: CompromisedTree) -> None:
    tree.root.revoke_controller(tree.region.name, {})
    replace_region_key(tree)
    region = tree.region

    caps = find_pending_timestamp_caps(region.state, region.identity.domain, region.now_ms - 60_000)

    assert ZONE not in {key.domain for key, _ in caps}
