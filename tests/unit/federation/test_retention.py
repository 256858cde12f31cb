"""Tests that pruning removes old events and preserves all events that are still needed."""

from __future__ import annotations

from functools import partial

import pytest

from controller.pki.signing import Ed25519Signer
from federation.events.aspects import ACTUAL_STATE, PRUNED_VALUE_REQUEST
from federation.events.chain import PRUNED_EVENT
from federation.events.codec import Write, dot_to_message, stream_from_message
from federation.events.identifiers import Key, Lane, StreamId
from federation.state.state import FederationState
from federation.storage.retention import SupersededEventFinder, can_prune_stream, prune_commits
from federation.sync.fork_search import PeerPosition, has_position
from federation.writes import pruned_values
from federation.writes.receipt import EVENTS_REMOVED, Receipt
from souverix.internal.v1 import event_pb2
from souverix.v1 import node_pb2
from tests.components import app_state, running_app
from tests.federation_fixture import MemoryController, controller_below, read_on
from tests.unit.federation.session_wire import connected

DAY_MS = 86_400_000


def report(controller: MemoryController, version: str, node: str = "n1") -> Write:
    """Writes a report of a node, one day after the last one."""
    controller.now_ms += DAY_MS
    state = node_pb2.ActualState(components=running_app(version))
    domain = controller.identity.domain
    return controller.submit(
        lambda p: p.write(domain, f"nodes/{node}", ACTUAL_STATE, state, principal="node:n1")
    )


def keep_days(controller: MemoryController, days: int) -> int:
    """Removes what was replaced more than some days ago. Returns how many events that were."""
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
        for run in commit.runs
        for raw in run.events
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
    # There is one a day. Until two days ago, v5 was current.
    assert keep_days(region, 2) == 4
    assert versions_in(region) == ["v5", "v6", "v7", "v8"]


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
    runs = sum(len(commit.runs) for commit in region.commits)
    for number in range(6, 12):
        report(region, f"v{number}")
    assert keep_days(region, 1) > 0
    # Runs of which nothing is left are joined.
    assert sum(len(commit.runs) for commit in region.commits) < runs + 6
    assert view(region.replayed()) == view(region.state)


def test_peer_offline_beyond_retention_gets_current_values(
    root: MemoryController, region: MemoryController
) -> None:
    connected(region, root)
    for number in range(9):
        report(region, f"v{number}", node=f"n{number % 2}")
    keep_days(region, 1)
    _, above = connected(region, root)
    assert set(above.receipts) == {Receipt.ACCEPTED}
    ours = {key: raw for key, raw in view(region.state).items() if key.domain == "region-a"}
    theirs = {key: raw for key, raw in view(root.state).items() if key.domain == "region-a"}
    assert ours == theirs
    assert view(root.replayed()) == view(root.state)


def test_rolled_back_log_recovers_its_values_from_a_pruned_log(
    root: MemoryController, region: MemoryController
) -> None:
    connected(region, root)
    end = len(region.commits)
    for number in range(9):
        report(region, f"v{number}")
    connected(region, root)
    before = view(region.state)
    root.now_ms += 9 * DAY_MS
    assert keep_days(root, 1) == 8
    region.set_back(end)
    region.go_on_after("1")
    connected(region, root)
    assert view(region.state) == before


def test_pruned_runs_are_accepted_only_from_authorized_peers(
    root: MemoryController, region: MemoryController
) -> None:
    zone = controller_below(region, "zone-control", "zone")
    connected(region, root)
    first = report(root, "v1", node="at-the-top")
    report(root, "v2", node="at-the-top")
    [last] = root.commits[-1].runs
    run = event_pb2.Run(
        stream=last.stream,
        first_sequence=first.sequence,
        events=[PRUNED_EVENT, last.events[0]],
        seal=last.seal,
    )
    # A zone could invent what is left of the events of a domain above it.
    assert region.submit(lambda p: p.receive(zone.name, run)) is Receipt.QUARANTINED
    assert region.last_applied is not None
    assert region.last_applied.quarantined == [(reports_of(root), EVENTS_REMOVED)]
    assert region.submit(lambda p: p.receive(root.name, run)) is Receipt.ACCEPTED


@pytest.mark.parametrize("written_after_the_restore", [False, True])
def test_forks_are_detected_where_hashes_are_unknown(
    region: MemoryController, written_after_the_restore: bool
) -> None:
    third = [report(region, f"v{number}") for number in range(9)][2]
    stream, stamp = reports_of(region), third.stamp
    keep_days(region, 1)
    if written_after_the_restore:
        stamp = region.clock.read(region.now_ms)
    position = PeerPosition(stream, third.sequence, b"x" * 32, stamp)
    assert (
        read_on(has_position(region.state, position), region.read) is not written_after_the_restore
    )


def test_sequence_numbers_are_preserved(region: MemoryController) -> None:
    writes = [report(region, f"v{number}") for number in range(5)]
    keep_days(region, 0)
    numbers = {
        number
        for commit in region.commits
        for run in commit.runs
        if stream_from_message(run.stream) == reports_of(region)
        for number, _ in enumerate(run.events, run.first_sequence)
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
    root.expel(region.name)
    root.grant_key(region.name, region.signer.public_key)
    region.receive_from(root)
    region.go_on()

    assert recover_pruned_values(region) == is_pruned
    root.receive(region.name, region.commits[-1].runs[0])
    assert recover_pruned_values(root) == is_pruned
    region.receive_from(root)

    assert view(region.state) == view(root.state)
    [value] = region.state.siblings(Key("region-a", "nodes/n1", ACTUAL_STATE))
    assert (value.body(), value.stamp) == (valid.body(), valid.stamp)
    assert recover_pruned_values(region) == recover_pruned_values(root) == 0


def test_a_compromised_controller_cannot_have_its_writes_copied(
    root: MemoryController, region: MemoryController
) -> None:
    forged = report(region, "forged")
    request = event_pb2.PrunedValueRequest(
        subject=forged.subject, aspect=forged.aspect, wanted=[dot_to_message(forged.dot)]
    )
    region.submit(
        lambda p: p.write(
            "region-a", "pruned-values/x", PRUNED_VALUE_REQUEST, request, principal="x"
        )
    )
    root.receive_from(region)

    assert recover_pruned_values(root) == 0
    root.expel(region.name)
    assert recover_pruned_values(root) == 0
