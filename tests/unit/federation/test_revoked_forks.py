"""A revocation decides which version of a forked stream is valid."""

from functools import partial

import pytest

from controller.pki.signing import Ed25519Signer
from federation.events.chain import PRUNED_EVENT, extend_chain, sign_chain
from federation.events.codec import stream_to_message
from federation.events.identifiers import Lane, Origin, StreamId
from federation.events.incarnations import choose_generation
from federation.sync.bundle_forks import BundleForkDetector
from federation.sync.bundles import stream_positions
from federation.sync.fork_search import ForkResult, PeerPosition, compare
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.writes.receive import ReceiveResult
from federation.writes.repair import adopt, truncate
from souverix.internal.v1 import event_pb2, sync_pb2
from tests.support.fakes.memory_controller import continue_fork_search
from tests.unit.federation.revoked_tree import (
    POLICY,
    ZONE,
    CompromisedTree,
    batches_of,
    records,
    stream_of,
    winning_version,
)
from tests.unit.federation.session_wire import connect_and_sync


def forked_tree(lost_writes: int) -> CompromisedTree:
    """Returns a tree whose zone was rolled back with its region, and then wrote `new1` and `new2`."""
    tree = CompromisedTree()
    zone_end, region_end = len(tree.zone.commits), len(tree.region.commits)
    for number in range(1, lost_writes + 1):
        tree.zone.write_policy(ZONE, f"old{number}")
    tree.region.receive_from(tree.zone)
    tree.root.receive_from(tree.region)
    tree.zone.set_back(zone_end)
    tree.region.set_back(region_end)
    tree.zone.write_policy(ZONE, "new1")
    tree.zone.write_policy(ZONE, "new2")
    tree.region.receive_from(tree.zone)
    return tree


@pytest.mark.parametrize("lost_writes", [1, 2, 3])
def test_root_adopts_the_version_specified_by_the_revocation(lost_writes: int) -> None:
    tree = forked_tree(lost_writes)
    tree.region.revoke_controller(tree.zone.name)
    _, parent_end = connect_and_sync(tree.region, tree.root)
    assert set(parent_end.results) == {ReceiveResult.ACCEPTED}
    assert parent_end.closed or parent_end.session.scope.state.validity.needs_rebuild

    child_end, parent_end = connect_and_sync(tree.region, tree.root)
    found = parent_end.comparison
    assert child_end.comparison is None
    assert found is not None
    tree.root.submit(lambda p: truncate(p, found.local_truncations, tree.region.name, found.adopted_offset))

    assert not parent_end.session.scope.state.validity.invalidations_to_preload().contradicted
    assert all(side.session.is_in_sync for side in connect_and_sync(tree.region, tree.root))
    assert winning_version(tree.root.state) == "new2"
    assert records(tree.root.state)["table"] == records(tree.region.state)["table"]


@pytest.mark.parametrize("hides_events", [False, True])
def test_a_revoked_key_cannot_substitute_another_version(hides_events: bool) -> None:
    tree = forked_tree(1)
    stream, named = stream_of(tree.zone), bytes(32)
    tree.root.revoke_controller(tree.zone.name, {stream: (2, named)})
    first, second = batches_of(tree.zone)
    batch = event_pb2.EventBatch(
        stream=first.stream, first_sequence=1, events=[*first.events, *second.events], signature=second.signature
    )
    if hides_events:
        batch.events[1] = PRUNED_EVENT
        batch.signature.CopyFrom(sign_chain(tree.zone.signer, stream, 2, named))

    search = compare(tree.root.state, "1", tree.region.name, [PeerPosition(stream, 2, named)], peer_is_parent=False)
    continue_fork_search(search, tree.root.read)
    continue_fork_search(search, tree.root.read, sync_pb2.ForkFound(streams=[sync_pb2.StreamPosition()]))

    assert continue_fork_search(search, tree.root.read, sync_pb2.BatchShown(batch=batch)) == ForkResult()


@pytest.mark.parametrize("lost_writes", [1, 2, 3])
def test_a_bundle_supplies_the_version_specified_by_the_revocation(lost_writes: int) -> None:
    tree = forked_tree(lost_writes)
    root, region = tree.root, tree.region
    region.revoke_controller(tree.zone.name)
    root.receive(region.name, region.commits[-1].batches[0])
    scope = LinkScope(root.state, root.identity.domain, root.name, PeerRole.CHILD, region.name, region.identity.domain)
    detector = BundleForkDetector(scope, root.identity.incarnation)

    continue_fork_search(detector.start(stream_positions(region.state, scope.is_accepted), ()), root.read)
    for batch in batches_of(tree.zone):
        continue_fork_search(detector.add_batch(batch), root.read)
    search = detector.compare()
    found = continue_fork_search(search, root.read)
    while isinstance(found, event_pb2.EventBatch):
        found = continue_fork_search(search, root.read, root.submit(partial(adopt, batch=found, peer=region.name)))
    root.submit(lambda p: truncate(p, found.local_truncations, region.name, found.adopted_offset))

    assert winning_version(root.state) == "new2"


def test_a_revoked_writer_keeps_its_valid_events_against_a_childs_fork() -> None:
    tree = CompromisedTree()
    region, stream, end = tree.region, stream_of(tree.region), len(tree.region.commits)
    region.write_policy("region-a", "only at the zone")
    tree.zone.receive_from(region)
    region.set_back(end)
    region.write_policy("region-a", "valid")
    tree.root.receive_from(region)
    tree.root.revoke_controller(region.name)
    region.receive_from(tree.root)
    region.start_next_incarnation()
    held = stream_positions(tree.zone.state, lambda _: True)

    _, parent_end = connect_and_sync(tree.zone, region)

    assert parent_end.comparison is None

    # Across an air gap, the manifest is enough.
    detector = BundleForkDetector(parent_end.session.scope, region.identity.incarnation)
    continue_fork_search(detector.start(held, ()), region.read)
    continue_fork_search(detector.compare(), region.read)
    assert detector.resend_after == {stream: 0}

    # The session has told the zone of the revocation, so the zone fetches the valid version.
    child_end, _ = connect_and_sync(tree.zone, region)
    assert child_end.comparison is not None
    assert list(child_end.comparison.local_truncations) == [stream]


@pytest.mark.parametrize("has_seen_genuine", [False, True])
def test_a_genuine_write_is_reported_if_overwriting_the_thief_superseded_it(has_seen_genuine: bool) -> None:
    tree = CompromisedTree()
    root, region, zone = tree.root, tree.region, tree.zone
    region.continue_after_incarnation(region.identity.incarnation)
    theft = len(region.commits)
    region.write_policy(ZONE, "stolen", principal="user:thief")
    zone.receive_from(region)
    if not has_seen_genuine:
        zone.write_policy(ZONE, "zone")
    region.set_back(theft)
    region.write_policy(ZONE, "genuine", principal="user:operator")
    root.receive_from(region)
    root.revoke_controller(region.name)
    for batch in root.commits[-1].batches:
        zone.receive(region.name, batch)

    stream = StreamId(ZONE, region.identity.origin, Lane.CONTROL)
    zone.submit(lambda p: truncate(p, {stream: event_pb2.BatchSignature()}, region.name))
    zone.receive_from(root)
    if has_seen_genuine:
        zone.write_policy(ZONE, "zone")

    expected = {"user:thief"} if has_seen_genuine else {"user:thief", "user:operator"}
    for state in (zone.state, zone.replayed()):
        assert {event.principal for event in state.dropped.build_record(ZONE).events} == expected


def test_a_zone_does_not_apply_the_stream_of_a_sibling() -> None:
    tree = CompromisedTree()
    tree.region.declare("sibling", tree.region.identity.domain)
    tree.region.write_policy("sibling", "stolen")

    tree.zone.receive_from(tree.region)

    for state in (tree.zone.state, tree.zone.replayed()):
        assert state.authority.get_record("sibling") is None
        assert not state.siblings(POLICY._replace(domain="sibling"))


@pytest.mark.parametrize("case", ["revoked later", "replaced", "overwritten by the root"])
def test_a_masked_write_is_reported_whatever_arrives_first(case: str) -> None:
    tree = CompromisedTree()
    root, region, zone = tree.root, tree.region, tree.zone
    zone.write_policy(ZONE, "old")
    region.receive_from(zone)
    region.continue_after_incarnation(region.identity.incarnation)
    theft, is_masked = len(region.commits), case != "overwritten by the root"
    region.write_policy(ZONE, "stolen", principal="user:thief")
    zone.receive_from(region)
    if is_masked:
        zone.write_policy(ZONE, "zone")
    region.set_back(theft)
    region.write_policy(ZONE, "genuine", principal="user:operator")
    root.receive_from(region)
    if is_masked:
        root.receive(region.name, zone.commits[-1].batches[0])
    root.revoke_controller(region.name)
    if case != "revoked later":
        root.write_policy(ZONE, "root")
        for batch in batches_of(root):
            zone.receive(region.name, batch)

    stream = StreamId(ZONE, region.identity.origin, Lane.CONTROL)
    zone.submit(lambda p: truncate(p, {stream: event_pb2.BatchSignature()}, region.name))
    zone.receive_from(root)

    for state in (zone.state, zone.replayed()):
        principals = {event.principal for event in state.dropped.build_record(ZONE).events}
        assert ("user:operator" in principals) == is_masked


def test_a_revoked_child_cannot_start_a_later_generation_with_an_invented_key() -> None:
    tree = CompromisedTree()
    zone, region, signer = tree.zone, tree.region, Ed25519Signer.generate()
    zone.write_policy(ZONE, "forged")
    events = batches_of(zone)[-1].events
    region.revoke_controller(zone.name)
    generation = choose_generation(zone.identity.incarnation, region.now_ms, signer.public_key)
    stream = StreamId(ZONE, Origin(zone.name, generation), Lane.CONTROL)
    chain_hash = extend_chain(region.state.chain_hash(stream), events)
    batch = event_pb2.EventBatch(
        stream=stream_to_message(stream),
        first_sequence=1,
        events=events,
        signature=sign_chain(signer, stream, len(events), chain_hash),
    )

    assert region.submit(lambda p: p.receive(zone.name, batch)) is ReceiveResult.KEY_AWAITED
    assert stream not in region.state.streams
