"""Tests that pruning removes old events and preserves all events that are still needed."""

from copy import deepcopy
from functools import partial

import pytest

from controller.pki.signing import Ed25519Signer
from federation.events.aspects import ACTUAL_STATE, NODE_SPEC, PLACEMENT, PRUNED_VALUE_REQUEST
from federation.events.chain import PRUNED_EVENT, build_placeholder, matches_signature
from federation.events.codec import BODY_TAGS, UNKNOWN_ASPECTS, Write, dot_to_message, stream_from_message
from federation.events.identifiers import Dot, Key, Lane, StreamId
from federation.state.state import FederationState
from federation.storage.retention import SupersededEventFinder, can_prune_stream, prune_commits
from federation.sync.bundle_forks import BundleForkDetector
from federation.sync.bundles import stream_positions
from federation.sync.fork_search import PeerPosition, has_position, read_batch, read_signature
from federation.sync.link_scope import LinkScope
from federation.sync.name_claims import receive_on_link
from federation.sync.settings import PeerRole
from federation.writes import pruned_values
from federation.writes.placement import find_late_writes, move_node
from federation.writes.receive import ReceiveResult
from federation.writes.repair import adopt, truncate
from souverix.internal.v1 import event_pb2
from souverix.v1 import node_pb2
from tests.support.builders.components import app_state, running_app
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, continue_fork_search
from tests.unit.federation.session_wire import connect_and_sync

DAY_MS = 86_400_000


def report(controller: MemoryController, version: str, node: str = "n1") -> Write:
    """Writes a report of a node, one day after the last one."""
    controller.now_ms += DAY_MS
    state = node_pb2.ActualState(components=running_app(version))
    domain = controller.identity.domain
    return controller.submit(lambda p: p.write(domain, f"nodes/{node}", ACTUAL_STATE, state, principal="node:n1"))


def keep_days(controller: MemoryController, days: int) -> int:
    """Prunes the events that were superseded more than the given days ago. Returns their number."""
    cutoff_ms = controller.now_ms - days * DAY_MS
    superseded = SupersededEventFinder(
        partial(can_prune_stream, controller.state, controller.identity.domain),
        lambda stream, event, aspect, time_ms: time_ms < cutoff_ms,
    )
    for commit in reversed(controller.commits):
        superseded.scan(commit)
    controller.commits = prune_commits(controller.commits, superseded.events)
    return sum(map(len, superseded.events.values()))


def versions_in(controller: MemoryController) -> list[str]:
    """Returns the reported versions that are still in the log."""
    events = [
        event_pb2.Event.FromString(raw)
        for commit in controller.commits
        for batch in commit.batches
        for raw in batch.events
    ]
    return [app_state(e.actual_state).version for e in events if e.HasField("actual_state")]


def view(state: FederationState) -> dict[Key, tuple[bytes, ...]]:
    return {key: tuple(write.raw for write in held) for key, held in state.table.items()}


def reports_of(controller: MemoryController) -> StreamId:
    identity = controller.identity
    return StreamId(identity.domain, identity.origin, Lane.STATE)


def test_values_current_since_the_cutoff_are_retained(region: MemoryController) -> None:
    for number in range(1, 9):
        report(region, f"v{number}")
    # There is one report per day. Until two days ago, v5 was current.
    assert keep_days(region, 2) == 4
    assert versions_in(region) == ["v5", "v6", "v7", "v8"]


def test_each_stream_keeps_its_last_write_to_a_key(root: MemoryController, region: MemoryController) -> None:
    body = node_pb2.ActualState(components=running_app("from the root"))
    root.submit(lambda p: p.write("region-a", "nodes/n1", ACTUAL_STATE, body, principal="node:n1"))
    region.receive_from(root)
    for number in range(1, 4):
        report(region, f"v{number}")
    assert keep_days(region, 0) == 1
    assert versions_in(region) == ["from the root", "v2", "v3"]


def test_unknown_event_types_are_never_pruned(region: MemoryController, monkeypatch: pytest.MonkeyPatch) -> None:
    key = Key("region-a", "nodes/n1", UNKNOWN_ASPECTS[Lane.STATE])
    for tag in (b"\xf2\x3f", b"\xfa\x3f", b"\xfa\x3f"):  # Fields 1022 and 1023.
        monkeypatch.setitem(BODY_TAGS, key.aspect, tag)
        region.submit(lambda proposal: proposal.write(*key, node_pb2.NodeSpec(), principal="user:alice"))
    region.now_ms += DAY_MS
    assert keep_days(region, 0) == 0


def test_a_replay_gives_the_same_state(region: MemoryController) -> None:
    for number in range(12):
        report(region, f"v{number}", node=f"n{number % 3}")
    region.write_policy("region-a", "v1")
    region.write_policy("region-a", "v2")
    before = view(region.state)
    assert keep_days(region, 1) > 5
    again = region.replayed()
    assert view(again) == before
    assert again.received(reports_of(region)) == region.state.received(reports_of(region))
    assert again.chain_hash(reports_of(region)) == region.state.chain_hash(reports_of(region))


def test_control_records_and_audit_log_stay_complete(region: MemoryController) -> None:
    for number in range(5):
        region.now_ms += DAY_MS
        region.write_policy("region-a", f"v{number}")
    assert keep_days(region, 0) == 0


def test_pruned_log_can_be_pruned_again(region: MemoryController) -> None:
    for number in range(6):
        report(region, f"v{number}")
    assert keep_days(region, 3) > 0
    batches = sum(len(commit.batches) for commit in region.commits)
    for number in range(6, 12):
        report(region, f"v{number}")
    assert keep_days(region, 1) > 0
    # Fully pruned batches are merged.
    assert sum(len(commit.batches) for commit in region.commits) < batches + 6
    assert view(region.replayed()) == view(region.state)


def test_peer_offline_beyond_retention_gets_current_values(root: MemoryController, region: MemoryController) -> None:
    connect_and_sync(region, root)
    for number in range(9):
        report(region, f"v{number}", node=f"n{number % 2}")
    keep_days(region, 1)
    _, parent_end = connect_and_sync(region, root)
    assert set(parent_end.results) == {ReceiveResult.ACCEPTED}
    ours = {key: raw for key, raw in view(region.state).items() if key.domain == "region-a"}
    theirs = {key: raw for key, raw in view(root.state).items() if key.domain == "region-a"}
    assert ours == theirs
    assert view(root.replayed()) == view(root.state)


def test_rolled_back_log_recovers_its_values_from_a_pruned_log(
    root: MemoryController, region: MemoryController
) -> None:
    connect_and_sync(region, root)
    end = len(region.commits)
    for number in range(9):
        report(region, f"v{number}")
    connect_and_sync(region, root)
    before = view(region.state)
    root.now_ms += 9 * DAY_MS
    assert keep_days(root, 1) == 8
    region.set_back(end)
    region.continue_after_incarnation("1")
    connect_and_sync(region, root)
    assert view(region.state) == before


def test_a_restored_parent_recovers_pruned_history_from_a_child(
    root: MemoryController, region: MemoryController
) -> None:
    connect_and_sync(region, root)
    end = len(root.commits)
    for number in range(5):
        report(root, f"v{number}")
    assert keep_days(root, -1) == 4
    region.now_ms = root.now_ms
    connect_and_sync(region, root)
    before = view(root.state)
    root.set_back(end)
    root.continue_after_incarnation("1")

    connect_and_sync(region, root)

    assert view(root.state) == before


def test_the_remaining_events_of_a_pruned_batch_are_verified(root: MemoryController, region: MemoryController) -> None:
    pruned, kept = report(root, "v1").raw, report(root, "v2").raw
    [last] = root.commits[-1].batches

    def receive(*events: bytes) -> ReceiveResult:
        batch = event_pb2.EventBatch(stream=last.stream, first_sequence=1, events=events, signature=last.signature)
        return region.submit(lambda p: p.receive(root.name, batch))

    for placeholder in (PRUNED_EVENT, build_placeholder(pruned)):
        assert receive(placeholder, kept.replace(b"v2", b"v3")) is not ReceiveResult.ACCEPTED
    assert receive(build_placeholder(pruned), kept) is ReceiveResult.ACCEPTED


def test_control_events_cannot_be_presented_as_pruned(region: MemoryController) -> None:
    previous_hash = region.state.chain_hash(reports_of(region)._replace(lane=Lane.CONTROL))
    region.write_policy("region-a", "v1")
    batch = region.commits[-1].batches[0]
    assert matches_signature(previous_hash, batch)
    for placeholder in (build_placeholder(batch.events[0]), PRUNED_EVENT):
        batch.events[0] = placeholder
        assert not matches_signature(previous_hash, batch)


def test_a_child_cannot_vouch_for_collapsed_batches_of_a_revoked_stream(
    root: MemoryController, region: MemoryController
) -> None:
    zone = child_controller(region, "zone-control", "zone")
    connect_and_sync(region, root)
    stream = reports_of(region)
    report(region, "v1")
    [batch] = region.commits[-1].batches
    batch.events[0] = PRUNED_EVENT
    positions = {
        stream_id: (progress.received, progress.chain_hash)
        for stream_id, progress in region.state.own_streams().items()
    }
    root.revoke_controller(region.name, positions)

    assert root.submit(lambda p: p.receive(zone.name, batch)) is ReceiveResult.DECLINED
    assert not root.state.received(stream)
    assert not root.state.evidence


@pytest.mark.parametrize("is_forked", [False, True])
def test_forks_are_detected_among_pruned_events(
    root: MemoryController, region: MemoryController, is_forked: bool
) -> None:
    report(region, "common")
    end, stream = len(region.commits), reports_of(region)
    report(region, "only at the root", node="n2" if is_forked else "n1")
    root.receive_from(region)
    if is_forked:
        region.set_back(end)
    for number in range(5):
        report(region, f"v{number}")
    keep_days(region, -1)

    position = PeerPosition(stream, 2, root.state.chain_hash(stream))
    assert continue_fork_search(has_position(region.state, position), region.read) is not is_forked
    batch = continue_fork_search(read_batch(region.state.streams[stream].index, stream, 3), region.read)
    result = root.submit(lambda p: p.receive(region.name, batch))
    assert result is (ReceiveResult.GAP if is_forked else ReceiveResult.ACCEPTED)


@pytest.mark.parametrize("is_inside", [False, True], ids=["after the batch", "inside the batch"])
def test_a_bundle_repairs_a_fork_although_a_pruned_batch_exceeds_the_buffer(
    root: MemoryController, region: MemoryController, is_inside: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("federation.sync.bundle_forks.MAX_FORK_BYTES", 1)
    connect_and_sync(region, root)
    for number in range(5):
        report(region, f"v{number}")
    end, stream = len(region.commits), reports_of(region)
    for number in range(3 if is_inside else 1):
        report(region, f"local {number}")
    local_commits = list(region.commits)
    region.set_back(end)
    report(region, "at the root")
    batches = [
        batch for commit in region.commits for batch in commit.batches if stream_from_message(batch.stream) == stream
    ]
    root.receive_from(region)
    region.commits = local_commits
    region.set_back(len(local_commits))
    keep_days(region, -5)
    region.continue_after_incarnation("1")

    scope = LinkScope(region.state, "region-a", region.name, PeerRole.PARENT, root.name, ROOT)
    detector = BundleForkDetector(scope, region.identity.incarnation)
    continue_fork_search(detector.start(stream_positions(root.state, lambda _: True), ()), region.read)
    for batch in batches:
        continue_fork_search(detector.add_batch(batch), region.read)
    result = continue_fork_search(search := detector.compare(), region.read)
    while isinstance(result, event_pb2.EventBatch):
        offset = region.submit(partial(adopt, batch=result, peer=root.name))
        result = continue_fork_search(search, region.read, offset)
    assert stream in result.local_truncations
    region.submit(lambda p: truncate(p, result.local_truncations, root.name, result.adopted_offset))
    for batch in batches[region.state.received(stream) :]:
        region.receive(root.name, batch)

    assert region.state.chain_hash(stream) == root.state.chain_hash(stream)


def test_a_truncation_splits_batches_that_were_joined_meanwhile(
    root: MemoryController, region: MemoryController
) -> None:
    for number in range(5):
        report(region, f"v{number}")
    stream = reports_of(region)
    signature = continue_fork_search(read_signature(region.state, stream, 2), region.read)
    keep_days(region, -1)

    region.submit(lambda p: truncate(p, {stream: signature}, root.name))

    assert (region.state.received(stream), region.state.chain_hash(stream)) == (2, signature.chain_hash)


def test_sequence_numbers_are_preserved(region: MemoryController) -> None:
    writes = [report(region, f"v{number}") for number in range(5)]
    keep_days(region, 0)
    numbers = {
        number
        for commit in region.commits
        for batch in commit.batches
        if stream_from_message(batch.stream) == reports_of(region)
        for number, _ in enumerate(batch.events, batch.first_sequence)
    }
    assert numbers == {write.sequence for write in writes}


def recover_pruned_values(at: MemoryController) -> int:
    """Writes the requests and copies that are due, and returns the number of commits."""
    commit_count = len(at.commits)
    for key in list(pruned_values.iter_candidate_keys(at.state)):
        at.submit(partial(pruned_values.write_due, key=key))
    return len(at.commits) - commit_count


@pytest.mark.parametrize(("void_count", "is_pruned"), [(1, True), (3, True), (3, False)])
def test_a_pruned_value_returns_when_its_successors_are_voided(
    root: MemoryController, region: MemoryController, void_count: int, is_pruned: bool
) -> None:
    valid = report(region, "valid")
    root.now_ms = region.now_ms
    root.receive_from(region)
    for _ in range(void_count):
        report(region, "void")
    if is_pruned:
        assert keep_days(region, -1) == void_count
    root.now_ms, region.signer = region.now_ms, Ed25519Signer.generate()
    root.revoke_controller(region.name)
    root.grant_key(region.name, region.signer.public_key)
    region.receive_from(root)
    region.start_next_incarnation()

    assert recover_pruned_values(region) == is_pruned
    root.receive(region.name, region.commits[-1].batches[0])
    assert recover_pruned_values(root) == is_pruned
    region.receive_from(root)

    assert view(region.state) == view(root.state)
    [value] = region.state.siblings(Key("region-a", "nodes/n1", ACTUAL_STATE))
    assert (value.body(), value.hlc) == (valid.body(), valid.hlc)
    assert recover_pruned_values(region) == recover_pruned_values(root) == 0


@pytest.mark.parametrize("cause", ["revocation", "fork repair"])
def test_a_forged_claim_does_not_hide_that_a_value_was_pruned(
    root: MemoryController, region: MemoryController, cause: str
) -> None:
    key, claim = Key("region-a", "nodes/n1", ACTUAL_STATE), Dot(region.identity.origin, 10**9)
    root.submit(lambda p: p.write(*key, node_pb2.ActualState(), principal="", context=(claim,)))
    region.receive_from(root)
    valid = report(region, "valid")
    root.now_ms = region.now_ms
    root.receive_from(region)
    stream = reports_of(region)
    signature = continue_fork_search(read_signature(region.state, stream, valid.sequence), region.read)
    report(region, "void")
    assert keep_days(region, -1) == 1
    if cause == "fork repair":
        region.submit(lambda p: truncate(p, {stream: signature}, root.name))
        assert key in region.state.voided.missing_predecessors
        return
    root.now_ms, region.signer = region.now_ms, Ed25519Signer.generate()
    root.revoke_controller(region.name)
    root.grant_key(region.name, region.signer.public_key)
    region.receive_from(root)
    region.start_next_incarnation()

    assert recover_pruned_values(region) == 1
    root.receive(region.name, region.commits[-1].batches[0])
    assert recover_pruned_values(root) == 1
    region.receive_from(root)

    assert view(region.state) == view(root.state)
    assert [value.body() for value in region.state.siblings(key)] == [valid.body()]
    assert recover_pruned_values(region) == recover_pruned_values(root) == 0


def test_a_void_claim_on_the_requesters_future_causes_no_endless_requests(
    root: MemoryController, region: MemoryController
) -> None:
    key, spec = Key("region-a", "nodes/n1", NODE_SPEC), node_pb2.NodeSpec()
    root.submit(lambda p: p.write("region-a", "nodes/n2", NODE_SPEC, spec, principal=""))
    claim = Dot(root.identity.origin, 10**9)
    region.submit(lambda p: p.write(*key, spec, principal="", context=(claim,)))
    root.receive_from(region)
    root.revoke_controller(region.name, positions={})
    assert key in root.state.voided.missing_predecessors

    assert recover_pruned_values(root) == 0


def test_a_recovered_value_does_not_follow_a_node_out_of_its_writers_subtree(
    root: MemoryController, region: MemoryController
) -> None:
    placement = PLACEMENT.message(domain="region-a", epoch=1)
    root.submit(lambda p: p.write("region-a", "nodes/n1", PLACEMENT, placement, principal=""))
    root.submit(lambda p: move_node(p, "nodes/n1", "region-a", root.identity.domain, principal=""))
    late = report(region, "late")
    root.receive_from(region)
    root.revoke_controller(region.name)
    request = event_pb2.PrunedValueRequest(subject=late.subject, aspect=late.aspect, wanted=[dot_to_message(late.dot)])
    key = Key("region-a", "pruned-values/x", PRUNED_VALUE_REQUEST)
    root.submit(lambda p: p.write(*key, request, principal=""))

    assert recover_pruned_values(root) == 1

    assert not find_late_writes(root.state, root.name, "nodes/n1")


def test_a_compromised_controller_cannot_have_its_writes_copied(
    root: MemoryController, region: MemoryController
) -> None:
    forged = report(region, "forged")
    request = event_pb2.PrunedValueRequest(
        subject=forged.subject, aspect=forged.aspect, wanted=[dot_to_message(forged.dot)]
    )
    region.submit(lambda p: p.write("region-a", "pruned-values/x", PRUNED_VALUE_REQUEST, request, principal="x"))
    root.receive_from(region)

    assert recover_pruned_values(root) == 0
    root.revoke_controller(region.name)
    assert recover_pruned_values(root) == 0


def test_without_a_revocation_only_the_writer_copies_a_value_and_only_once(
    root: MemoryController, region: MemoryController
) -> None:
    region.receive_from(root)
    value = report(region, "v1")
    for controller in (root, region):
        controller.continue_after_incarnation("1")
    wanted = [dot_to_message(value.dot), dot_to_message(Dot(region.identity.origin, 1_000))]
    request = event_pb2.PrunedValueRequest(subject=value.subject, aspect=value.aspect, wanted=wanted)
    key = Key("region-a", "pruned-values/x", PRUNED_VALUE_REQUEST)
    region.submit(lambda p: p.write(*key, request, principal="x"))
    root.receive_from(region)

    assert [recover_pruned_values(other_controller) for other_controller in (root, region, region)] == [0, 1, 0]


@pytest.mark.parametrize("overlaps", [False, True])
def test_a_collapsed_batch_cannot_hide_a_forgery_from_a_restored_parent(
    root: MemoryController, region: MemoryController, overlaps: bool
) -> None:
    region.receive_from(root)
    zone = child_controller(region, "zone-control", "zone")
    report(zone, "v1")
    region.receive_from(zone)
    backup, stolen_commits = len(region.commits), zone.commits[:]
    for version in ("v2", "v3"):
        report(zone, version)
    region.receive_from(zone)
    region.revoke_controller(zone.name)
    root.receive_from(region)
    collapsed = deepcopy(zone.commits[-1].batches[0])
    collapsed.events[0] = PRUNED_EVENT
    zone.commits = stolen_commits
    zone.state = zone.replayed()
    forged = report(zone, "forged")
    if overlaps:
        collapsed.first_sequence -= 1
        collapsed.events.insert(0, forged.raw)
    region.set_back(backup)
    region.continue_after_incarnation("1")
    scope = LinkScope(region.state, "region-a", region.name, PeerRole.CHILD, zone.name, "zone")
    for batch in (zone.commits[-1].batches[0], collapsed):
        region.submit(partial(receive_on_link, scope=scope, batch=batch))

    child_end, _ = connect_and_sync(region, root)

    assert child_end.comparison is not None
    assert child_end.comparison.local_truncations[reports_of(zone)].sequence == 1
