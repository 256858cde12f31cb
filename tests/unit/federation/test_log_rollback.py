"""Tests detection of rolled-back logs and repair of forked event streams."""

import pytest

from controller.pki.signing import Ed25519Signer
from federation.errors import PeerError
from federation.events.aspects import POLICY
from federation.events.codec import ASPECTS, BODY_TAGS, stream_to_message
from federation.events.identifiers import Key, Lane, StreamId
from federation.sync.bundle_forks import BundleForkDetector
from federation.sync.bundles import stream_positions
from federation.sync.fork_search import ForkResult, PeerPosition, answer_find_fork, compare, plan_parent_truncations
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from federation.writes.repair import reappend_masked, truncate
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.v1 import policy_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, continue_fork_search
from tests.unit.federation.session_wire import (
    SessionEnd,
    connect_and_sync,
    exchange_frames,
    open_session,
    policy_versions,
)


def stream_of(controller: MemoryController, incarnation: str = "1") -> StreamId:
    origin = controller.identity.origin._replace(incarnation=incarnation)
    return StreamId(controller.identity.domain, origin, Lane.CONTROL)


def kept_sequences(truncations: dict[StreamId, event_pb2.BatchSignature]) -> dict[StreamId, int]:
    return {stream: signature.sequence for stream, signature in truncations.items()}


def forget(controller: MemoryController, *written: str) -> int:
    """Writes versions and rolls them back. Returns the end of the log before the rollback."""
    end = len(controller.commits)
    for version in written:
        controller.write_policy(controller.identity.domain, version)
    return end


def repair_and_reconnect(side: SessionEnd, other: SessionEnd) -> tuple[SessionEnd, SessionEnd]:
    """Truncates one side as its log comparison requires, and reconnects."""
    found, controller = side.comparison, side.controller
    assert found is not None
    controller.submit(lambda p: truncate(p, found.local_truncations, other.controller.name, found.adopted_offset))
    controller.continue_after_incarnation(controller.identity.incarnation)
    if side.session.peer_role.value == "parent":
        return connect_and_sync(controller, other.controller)
    child_end, parent_end = connect_and_sync(other.controller, controller)
    return parent_end, child_end


@pytest.mark.parametrize("restored", ["region", "root"])
def test_lost_events_are_recovered(root: MemoryController, region: MemoryController, restored: str) -> None:
    controller = region if restored == "region" else root
    connect_and_sync(region, root)
    end = forget(controller, "v1", "v2")
    connect_and_sync(region, root)
    controller.set_back(end)
    child_end, parent_end = connect_and_sync(region, root)
    side = child_end if controller is region else parent_end
    assert side.comparison is not None
    assert side.comparison.lost_incarnation == "1"
    assert side.live == 0

    controller.continue_after_incarnation("1")
    sides = open_session(region, root)
    side = sides[0] if controller is region else sides[1]
    side.holds_ingests = True
    exchange_frames(*sides)
    assert side.live == 1
    given_back = [side.session.has_recovered_events]
    side.holds_ingests = False
    while side.held:
        side.ingest(side.held.pop(0))
        exchange_frames(*sides)
    given_back.append(side.session.has_recovered_events)
    assert given_back == [False, True]
    domain = controller.identity.domain
    assert policy_versions(root, domain) == policy_versions(region, domain) == {"v2"}


@pytest.mark.parametrize("restored", ["region", "root"])
def test_writes_after_the_rollback_are_concurrent_with_recovered_events(
    root: MemoryController, region: MemoryController, restored: str
) -> None:
    controller = region if restored == "region" else root
    connect_and_sync(region, root)
    end = forget(controller, "v1", "v2")
    connect_and_sync(region, root)
    controller.set_back(end)
    forget(controller, "w1", "w2", "w3")
    controller.continue_after_incarnation("1")
    child_end, parent_end = connect_and_sync(region, root)
    side, other = (child_end, parent_end) if controller is region else (parent_end, child_end)
    assert side.comparison is not None
    stream = stream_of(controller)
    assert kept_sequences(side.comparison.local_truncations) == {stream: controller.state.received(stream) - 3}

    one, two = repair_and_reconnect(side, other)
    assert one.session.is_in_sync
    assert two.session.is_in_sync
    domain = controller.identity.domain
    assert policy_versions(root, domain) == policy_versions(region, domain) == {"v2", "w3"}
    assert dict(controller.replayed().table.items()) == dict(controller.state.table.items())


def test_events_from_a_newer_release_are_reappended(
    root: MemoryController, region: MemoryController, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(BODY_TAGS, "unknown_control", b"\xfa\x3f")  # field 1023
    connect_and_sync(region, root)
    end = forget(region, "v1")
    connect_and_sync(region, root)
    region.set_back(end)
    key = Key(region.identity.domain, "novelties/n1", ASPECTS["unknown_control"])
    body = policy_pb2.PolicySpec(version="novel")
    region.submit(lambda p: p.write(*key, body, principal="user:test"))
    region.continue_after_incarnation("1")
    repair_and_reconnect(*connect_and_sync(region, root))
    for controller in (region, root):
        (held,) = controller.state.siblings(key)
        assert held.origin == region.identity.origin
        assert b"novel" in held.raw


def test_a_fork_is_found_in_a_long_stream(root: MemoryController, region: MemoryController) -> None:
    end = forget(region, *(f"v{n}" for n in range(300)))
    connect_and_sync(region, root)
    region.set_back(end + 217)
    forget(region, *(f"w{n}" for n in range(40)))
    region.continue_after_incarnation("1")
    child_end, _ = connect_and_sync(region, root)
    assert child_end.comparison is not None
    assert kept_sequences(child_end.comparison.local_truncations) == {stream_of(region): 217}


@pytest.fixture
def zone(region: MemoryController) -> MemoryController:
    """A child controller of the region."""
    return child_controller(region, "zone-control", "zone-a1")


def give_up_a_version(
    root: MemoryController, region: MemoryController, zone: MemoryController, *, is_pinned: bool
) -> tuple[StreamId, int]:
    """Makes the region truncate its own stream for the root's version, after it had adopted the zone's.

    Returns the stream and the last event to keep. `is_pinned`: the beginning of the root's version is adopted at once.
    """
    region.write_policy("region-a", "v0")
    connect_and_sync(region, root)
    end = forget(region, "v1", "v2")
    connect_and_sync(zone, region)
    region.set_back(end)
    forget(region, "w1", "w2", "w3")
    connect_and_sync(region, root)
    region.continue_after_incarnation("1")
    repair_and_reconnect(*reversed(connect_and_sync(zone, region)))
    assert policy_versions(region, "region-a") == {"v2", "w3"}

    child_end, _ = connect_and_sync(region, root)
    assert child_end.comparison is not None
    found, stream = child_end.comparison, stream_of(region)
    fork = found.local_truncations[stream].sequence
    adopted_offset = found.adopted_offset if is_pinned else None
    region.submit(lambda p: truncate(p, found.local_truncations, root.name, adopted_offset))
    region.continue_after_incarnation(region.identity.incarnation)
    assert (region.state.received(stream) > fork) == is_pinned
    return stream, fork


@pytest.mark.parametrize("is_pinned", [True, False], ids=["with its beginning", "still to come"])
def test_version_dropped_in_favor_of_the_parents_is_not_restored_by_a_child(
    root: MemoryController, region: MemoryController, zone: MemoryController, is_pinned: bool
) -> None:
    stream, fork = give_up_a_version(root, region, zone, is_pinned=is_pinned)
    # The child is faster than the parent.
    _, parent_end = connect_and_sync(zone, region)
    assert parent_end.comparison is not None
    assert (parent_end.comparison.local_truncations, parent_end.comparison.peer_truncations) == ({}, {stream: fork})
    zone.submit(lambda p: truncate(p, {stream: event_pb2.BatchSignature(sequence=fork)}, region.name))
    connect_and_sync(zone, region)
    connect_and_sync(region, root)
    connect_and_sync(zone, region)
    assert zone.state.chain_hash(stream) == root.state.chain_hash(stream)
    assert policy_versions(zone, "region-a") == policy_versions(root, "region-a") == {"v2", "w3"}


def test_version_dropped_together_with_the_genesis_is_not_restored_by_a_child(
    root: MemoryController, region: MemoryController, zone: MemoryController
) -> None:
    stream, end = stream_of(root), forget(root, "v1")
    connect_and_sync(region, root)
    connect_and_sync(zone, region)
    root.set_back(end)
    forget(root, "w1")
    # The region keeps nothing if it has stored the genesis and the fork in one batch.
    region.submit(lambda p: truncate(p, {stream: event_pb2.BatchSignature()}, root.name))
    region.start_incarnation(region.identity.incarnation)

    # The child is faster than the parent.
    _, parent_end = connect_and_sync(zone, region)
    assert ReceiveResult.KEY_AWAITED in parent_end.results
    assert region.state.received(stream) == 0

    connect_and_sync(region, root)
    assert policy_versions(region, ROOT) == {"w1"}
    parent_end.wake()
    assert parent_end.closed is not None, "the versions can now be compared"
    _, parent_end = connect_and_sync(zone, region)
    assert parent_end.comparison is not None
    assert (parent_end.comparison.local_truncations, set(parent_end.comparison.peer_truncations)) == ({}, {stream})


def test_child_discards_a_dropped_version_if_the_parents_arrives_during_the_search(
    root: MemoryController, region: MemoryController, zone: MemoryController
) -> None:
    stream, fork = give_up_a_version(root, region, zone, is_pinned=False)
    held = PeerPosition(stream, zone.state.received(stream), zone.state.chain_hash(stream))
    incarnation = region.identity.incarnation
    search = compare(region.state, incarnation, zone.name, [held], peer_is_parent=False)
    outcome = continue_fork_search(search, region.read)
    while isinstance(outcome, sync_pb2.FindFork):
        found = continue_fork_search(answer_find_fork(zone.state, outcome), zone.read)
        if outcome.streams[0].points:
            connect_and_sync(region, root)
            assert region.state.received(stream) >= held.sequence
        outcome = continue_fork_search(search, region.read, found)
    assert outcome.peer_truncations == {stream: fork}


def test_no_fork_is_found_if_the_childs_events_and_more_arrive_during_the_search(
    root: MemoryController, region: MemoryController, zone: MemoryController
) -> None:
    connect_and_sync(region, root)
    end = len(region.commits)
    root.write_policy(ROOT, "v1")
    connect_and_sync(region, root)
    connect_and_sync(zone, region)
    region.set_back(end)
    root.write_policy(ROOT, "v2")
    stream = stream_of(root)
    held = PeerPosition(stream, zone.state.received(stream), zone.state.chain_hash(stream))
    search = compare(region.state, "1", zone.name, [held], peer_is_parent=False)
    outcome = continue_fork_search(search, region.read)

    # The root is faster than the zone's first answer.
    connect_and_sync(region, root)
    assert region.state.received(stream) > held.sequence
    while isinstance(outcome, sync_pb2.FindFork):
        outcome = continue_fork_search(
            search, region.read, continue_fork_search(answer_find_fork(zone.state, outcome), zone.read)
        )
    assert outcome == ForkResult()


def test_own_events_that_arrive_before_their_key_are_resent(root: MemoryController) -> None:
    lost = MemoryController("region-b-control", "region-b", root.root_signer)
    root.declare("region-b", ROOT, lost)
    lost.signer = Ed25519Signer.generate()
    lost.write_policy("region-b", "v1")
    connect_and_sync(lost, root)
    root.grant_key(lost.name, lost.signer.public_key)
    assert policy_versions(root, "region-b") == {"v1"}

    fresh = MemoryController(lost.name, "region-b", root.root_signer, incarnation="2")
    child_end, parent_end = open_session(fresh, root)
    parent_end.commits_a_reading = 1
    exchange_frames(child_end, parent_end)
    assert child_end.results.count(ReceiveResult.KEY_AWAITED) == 1
    assert child_end.closed is not None
    connect_and_sync(fresh, root)
    assert policy_versions(fresh, "region-b") == {"v1"}


def test_child_must_prove_events_that_it_claims_the_parent_lost(
    root: MemoryController, region: MemoryController
) -> None:
    connect_and_sync(region, root)
    stream = stream_of(root)
    claimed = PeerPosition(stream, root.state.received(stream) + 5, b"x" * 32)
    search = compare(root.state, "1", region.name, [claimed], peer_is_parent=False)
    assert isinstance(continue_fork_search(search, root.read), sync_pb2.FindFork)
    forged = event_pb2.BatchSignature(
        sequence=claimed.sequence,
        chain_hash=claimed.chain_hash,
        key_id=root.signer.key_id,
        value=region.signer.sign(b"anything"),
    )
    with pytest.raises(PeerError, match="was not signed by this controller"):
        continue_fork_search(search, root.read, sync_pb2.ForkFound(signatures=[forged]))


def test_parent_cannot_truncate_streams_written_downstream(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    connect_and_sync(region, root)
    truncate = sync_pb2.Truncate()
    truncate.streams.add(stream=stream_to_message(stream_of(region)), sequence=0)
    with pytest.raises(PeerError, match="was written in this subtree"):
        continue_fork_search(plan_parent_truncations(region.state, truncate), region.read)
    truncate = sync_pb2.Truncate()
    truncate.streams.add(stream=stream_to_message(stream_of(root)), sequence=0)
    found = continue_fork_search(plan_parent_truncations(region.state, truncate), region.read)
    assert kept_sequences(found) == {stream_of(root): 0}


def write_two_versions(region: MemoryController, root: MemoryController) -> None:
    """Replicates "v1" to the root, rolls the region back, and writes "w1" with the same sequence number."""
    connect_and_sync(region, root)
    end = forget(region, "v1")
    connect_and_sync(region, root)
    region.set_back(end)
    region.now_ms += 1_000
    forget(region, "w1")
    region.continue_after_incarnation("1")


def test_write_is_not_superseded_by_a_writer_that_observed_another_fork(
    root: MemoryController, region: MemoryController
) -> None:
    """Writers cite events by sequence number, and one number temporarily identified two events."""
    write_two_versions(region, root)
    region.write_policy("region-a", "x1")
    child_end, parent_end = connect_and_sync(region, root)
    repair_and_reconnect(child_end, parent_end)
    assert [o.write.body().version for o in region.state.reappend_queue.masked_writes.values()] == ["v1"]
    region.submit(reappend_masked)
    assert not region.state.reappend_queue
    connect_and_sync(region, root)
    assert policy_versions(root, ROOT) == policy_versions(region, ROOT)
    assert policy_versions(root, "region-a") >= {"v1", "x1"}


def test_a_write_in_the_commit_of_a_truncation_hides_nothing(root: MemoryController, region: MemoryController) -> None:
    write_two_versions(region, root)
    found = connect_and_sync(region, root)[0].comparison
    assert found is not None

    def write_and_truncate(proposal: Proposal) -> None:
        body = policy_pb2.PolicySpec(version="x1")
        proposal.write("region-a", "policies/p1", POLICY, body, principal="user:test")
        truncate(proposal, found.local_truncations, root.name, found.adopted_offset)

    region.submit(write_and_truncate)
    region.continue_after_incarnation(region.identity.incarnation)
    region.submit(reappend_masked)
    connect_and_sync(region, root)
    assert policy_versions(root, "region-a") == policy_versions(region, "region-a")
    assert policy_versions(root, "region-a") >= {"v1", "x1"}


def set_back_and_repaired(region: MemoryController, root: MemoryController) -> None:
    """Rolls back a region's policy write, and writes another policy with the same sequence numbers.

    Meanwhile the root, which still has the first policy, may write too.
    """
    end = forget(region, "v1")
    connect_and_sync(region, root)
    region.set_back(end)
    region.write_policy("region-a", "w1", subject="policies/p2")
    region.continue_after_incarnation("1")


def test_write_that_observed_all_values_resolves_a_conflict_after_repair(
    root: MemoryController, region: MemoryController
) -> None:
    connect_and_sync(region, root)
    end = forget(region, "v1")
    connect_and_sync(region, root)
    region.set_back(end)
    forget(region, "w1")
    region.continue_after_incarnation("1")
    repair_and_reconnect(*connect_and_sync(region, root))
    assert policy_versions(region, "region-a") == {"v1", "w1"}
    region.write_policy("region-a", "x1")
    assert not region.state.reappend_queue
    assert policy_versions(region, "region-a") == {"x1"}


@pytest.mark.parametrize("writer", ["region", "root"])
def test_write_that_observed_recovered_events_causes_no_conflict(
    root: MemoryController, region: MemoryController, writer: str
) -> None:
    connect_and_sync(region, root)
    set_back_and_repaired(region, root)
    if writer == "root":
        root.write_policy("region-a", "x1", unconfirmed=True)
    repair_and_reconnect(*connect_and_sync(region, root))
    if writer == "region":
        region.write_policy("region-a", "x1")
    assert not region.state.reappend_queue
    connect_and_sync(region, root)
    assert policy_versions(root, "region-a") == policy_versions(region, "region-a") == {"x1"}


@pytest.mark.parametrize("is_delivered", [True, False])
def test_write_that_observed_a_version_dropped_by_a_child_hides_nothing(
    root: MemoryController, region: MemoryController, is_delivered: bool
) -> None:
    """The region and the root are both rolled back. Only the zone still has what the root wrote first."""
    zone = child_controller(region, "zone-a1-control", "zone-a1")
    connect_and_sync(region, root)
    connect_and_sync(zone, region)
    ends = {controller: len(controller.commits) for controller in (root, region)}
    root.write_policy("region-a", "v1", unconfirmed=True)
    connect_and_sync(region, root)
    connect_and_sync(zone, region)
    for controller, end in ends.items():
        controller.set_back(end)
        controller.now_ms += 1000
    root.write_policy("region-a", "w1", unconfirmed=True)
    connect_and_sync(region, root)
    region.write_policy("region-a", "x1")
    if is_delivered:
        connect_and_sync(region, root)

    child_end, parent_end = connect_and_sync(zone, region)
    repair_and_reconnect(parent_end, child_end)
    connect_and_sync(region, root)
    root.continue_after_incarnation("1")
    child_end, parent_end = connect_and_sync(region, root)
    repair_and_reconnect(parent_end, child_end)
    root.submit(reappend_masked)
    connect_and_sync(region, root)
    assert policy_versions(root, "region-a") == policy_versions(region, "region-a")
    assert policy_versions(root, "region-a") >= {"v1", "x1"}


def test_a_second_truncation_keeps_the_events_that_await_reappending(
    root: MemoryController, region: MemoryController
) -> None:
    connect_and_sync(region, root)
    stream = stream_of(region)
    region.write_policy("region-a", "v1", subject="policies/other")
    first_signature = region.commits[-1].batches[0].signature
    region.write_policy("region-a", "v2")

    region.submit(lambda p: truncate(p, {stream: first_signature}, root.name))
    region.submit(lambda p: truncate(p, {stream: event_pb2.BatchSignature()}, root.name))
    region.continue_after_incarnation("1")

    assert set(region.state.iter_subjects("region-a", "policies")) == {"policies/other", "policies/p1"}
    assert not region.replayed().reappend_queue


def test_a_parents_manifest_reveals_a_rollback_or_fork_without_any_events(
    root: MemoryController, region: MemoryController
) -> None:
    def needs_full_bundle() -> bool:
        scope = LinkScope(region.state, "region-a", region.name, PeerRole.PARENT, root.name, ROOT)
        detector = BundleForkDetector(scope, region.identity.incarnation)
        continue_fork_search(detector.start(stream_positions(root.state, lambda _: True), ()), region.read)
        return detector.is_incomplete

    connect_and_sync(region, root)
    end = forget(region, "v1")
    connect_and_sync(region, root)
    assert not needs_full_bundle()
    region.set_back(end)
    assert needs_full_bundle(), "the lost control events may have retired the signing key"
    forget(region, "w1", "w2")
    assert needs_full_bundle()


def test_only_the_later_of_two_concurrent_repairs_truncates(root: MemoryController, region: MemoryController) -> None:
    write_two_versions(region, root)
    earlier, later = connect_and_sync(region, root), connect_and_sync(region, root)

    with pytest.raises(PeerError, match="another repair"):
        repair_and_reconnect(*earlier)
    repair_and_reconnect(*later)

    assert policy_versions(root, "region-a") == policy_versions(region, "region-a") == {"v1", "w1"}
