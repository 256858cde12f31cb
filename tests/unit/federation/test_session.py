"""Tests a sync session from the handshake until both sides are in sync, and which events it carries."""

from typing import Any

import pytest

from federation.events.aspects import AUDIT
from federation.events.identifiers import Lane, StreamId
from federation.sync.handshake import build_hello
from federation.sync.phases import ALLOWED_FRAMES, TRANSITIONS, SyncPhase, SyncTrigger
from federation.writes.receive import ReceiveResult
from souverix.internal.v1 import sync_pb2
from souverix.v1 import audit_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller
from tests.unit.federation.session_wire import (
    connect_and_sync,
    exchange_frames,
    open_session,
    policy_versions,
    write_node,
)


def audit(controller: MemoryController, domain: str) -> None:
    controller.submit(
        lambda p: p.write(domain, f"audit/{controller.name}", AUDIT, audit_pb2.AuditRecord(), principal="user:a")
    )


# The tables.


def test_every_nonfinal_phase_can_advance_and_close() -> None:
    for phase in SyncPhase:
        leads_to = {transition.to for (at, _), transition in TRANSITIONS.items() if at is phase}
        if phase is SyncPhase.CLOSED:
            assert leads_to == set()
        else:
            assert SyncPhase.CLOSED in leads_to
    order = [
        TRANSITIONS[SyncPhase.HANDSHAKE, SyncTrigger.ADMITTED].to,
        TRANSITIONS[SyncPhase.COMPARING, SyncTrigger.COMPARED].to,
        TRANSITIONS[SyncPhase.POSITIONING, SyncTrigger.POSITIONED].to,
    ]
    assert order == [SyncPhase.COMPARING, SyncPhase.POSITIONING, SyncPhase.SYNCING]


def test_tables_give_a_reason_for_each_entry() -> None:
    assert all(transition.description for transition in TRANSITIONS.values())
    assert all(reason for kinds in ALLOWED_FRAMES.values() for reason in kinds.values())


def test_tables_use_frames_from_the_api_schema() -> None:
    kinds = {f.name for f in sync_pb2.Frame.DESCRIPTOR.oneofs_by_name["kind"].fields}
    allowed = {kind for phase in ALLOWED_FRAMES.values() for kind in phase}
    assert allowed == kinds - {"goodbye", "packet"}
    assert set(ALLOWED_FRAMES) == set(SyncPhase)


# From the handshake until in sync.


def test_new_child_learns_its_tree_position_and_both_sides_sync(
    root: MemoryController, region: MemoryController
) -> None:
    region.write_policy("region-a", "v1")
    child_end, parent_end = connect_and_sync(region, root)
    assert (child_end.session.phase, parent_end.session.phase) == (SyncPhase.SYNCING, SyncPhase.SYNCING)
    assert (child_end.live, parent_end.live) == (1, 1)
    assert region.state.authority.get_path("region-a") == (ROOT, "region-a")
    assert policy_versions(root, "region-a") == {"v1"}
    assert child_end.session.is_in_sync
    assert parent_end.session.is_in_sync
    assert (child_end.session.peer_in_sync, parent_end.session.peer_in_sync) == (True, True)


def test_new_commits_are_streamed_in_both_directions(root: MemoryController, region: MemoryController) -> None:
    child_end, parent_end = connect_and_sync(region, root)
    region.write_policy("region-a", "up")
    child_end.wake()
    root.write_policy(ROOT, "down")
    parent_end.wake()
    exchange_frames(child_end, parent_end)
    assert policy_versions(root, "region-a") == {"up"}
    assert policy_versions(region, ROOT) == {"down"}
    assert ReceiveResult.GAP not in child_end.results + parent_end.results


def test_both_sides_of_a_partition_converge_with_siblings_kept(
    root: MemoryController, region: MemoryController
) -> None:
    connect_and_sync(region, root)
    region.write_policy("region-a", "of the region")
    root.write_policy("region-a", "of the root", unconfirmed=True)

    child_end, parent_end = connect_and_sync(region, root)

    assert policy_versions(root, "region-a") == policy_versions(region, "region-a")
    assert policy_versions(root, "region-a") == {"of the region", "of the root"}
    assert root.state.conflicts.unrecorded.keys() == region.state.conflicts.unrecorded.keys()
    assert child_end.session.is_in_sync
    assert parent_end.session.is_in_sync


def test_new_session_resends_nothing(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    connect_and_sync(region, root)
    child_end, parent_end = connect_and_sync(region, root)
    assert child_end.batches_sent() == parent_end.batches_sent() == []
    assert child_end.session.is_in_sync


def test_session_resumes_after_an_interruption(root: MemoryController, region: MemoryController) -> None:
    connect_and_sync(region, root)
    for number in range(30):
        write_node(region, "region-a", size=60_000)
        region.write_policy("region-a", f"v{number}")
    cut, parent_end = open_session(region, root)
    stream = StreamId("region-a", region.identity.origin, Lane.STATE)
    while cut.outgoing or parent_end.outgoing:
        if root.state.received(stream) > 0:
            break
        for one, other in ((cut, parent_end), (parent_end, cut)):
            if one.outgoing:
                other.take(sync_pb2.Frame.FromString(one.outgoing.popleft()))
    reached = root.state.received(stream)
    assert 0 < reached < 30

    child_end, parent_end = connect_and_sync(region, root)

    first = min(
        batch.first_sequence
        for batch in child_end.batches_sent()
        if batch.signature.sequence > reached and len(batch.events[0]) > 50_000
    )
    assert first == reached + 1
    assert root.state.received(stream) == 30
    assert set(parent_end.results) == {ReceiveResult.ACCEPTED}


def test_events_of_a_grandchild_are_forwarded_unchanged(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    zone = child_controller(region, "edge-a1-control", "edge-a1")
    connect_and_sync(region, root)
    zone.write_policy("edge-a1", "v1")
    connect_and_sync(zone, region)
    connect_and_sync(region, root)
    [sent] = [r for c in zone.commits for r in c.batches if r.stream.controller == zone.name]
    [held] = [r for c in root.commits for r in c.batches if r.stream.controller == zone.name]
    assert held == sent


# Replication scope.


def test_subtree_flows_upstream_and_ancestors_flow_downstream_without_audit(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    other = child_controller(root, "region-b-control", "region-b")
    other.write_policy("region-b", "not for region-a")
    root.receive_from(other)
    root.write_policy(ROOT, "for all")
    audit(root, ROOT)
    audit(root, "region-a")
    audit(region, "region-a")

    connect_and_sync(region, root)

    assert policy_versions(region, ROOT) == {"for all"}
    assert policy_versions(region, "region-b") == set()
    assert {s.lane for s in region.state.streams if s.origin.controller == root.name} == {Lane.CONTROL}
    audits = {(s.domain, s.origin.controller) for s in root.state.streams if s.lane is Lane.AUDIT}
    assert audits == {(ROOT, root.name), ("region-a", root.name), ("region-a", region.name)}


def test_a_child_cannot_ask_for_the_events_of_a_sibling(
    root: MemoryController, monkeypatch: pytest.MonkeyPatch
) -> None:
    def build_modified_hello(*arguments: Any) -> sync_pb2.Hello:
        """A hello with field 10, in which a child once named further domains."""
        hello = build_hello(*arguments)
        hello.MergeFromString(b"\x52\x08region-b")
        return hello

    monkeypatch.setattr("federation.sync.session.build_hello", build_modified_hello)
    region = child_controller(root, "region-a-control", "region-a")
    other = child_controller(root, "region-b-control", "region-b")
    other.write_policy("region-b", "wanted")
    root.receive_from(other)
    connect_and_sync(region, root)
    assert policy_versions(region, "region-b") == set()


def test_domain_declared_in_mid_session_flows_from_its_first_event(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, parent_end = connect_and_sync(region, root)
    zone = child_controller(region, "edge-a1-control", "edge-a1")
    child_end.wake()
    zone.write_policy("edge-a1", "v1")
    region.receive_from(zone)
    child_end.wake()
    exchange_frames(child_end, parent_end)
    assert policy_versions(root, "edge-a1") == {"v1"}
    assert ReceiveResult.GAP not in parent_end.results
    assert parent_end.closed is None


def test_child_that_sends_events_of_an_ancestor_domain_is_disconnected(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    _, parent_end = connect_and_sync(region, root)
    region.write_policy("global", "intruding")
    batches = sync_pb2.EventBatches(batches=region.commits[-1].batches[:1])

    parent_end.take(sync_pb2.Frame(batches=batches))

    assert parent_end.closed is not None
    assert parent_end.closed.reason == sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR
    assert "global" in parent_end.closed.message
