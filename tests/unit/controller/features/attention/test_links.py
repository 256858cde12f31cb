"""Tests attention items for controller links, clock skew, sync debt, blocked event streams and backlogs."""

from typing import Any

import pytest

from controller.features.attention.checks.controllers import CONTROLLER_DISCONNECTED, check_parent_link
from controller.features.attention.conditions import CheckResult
from controller.features.attention.probes.credentials import ROOT_SUPERSEDED, check_root
from controller.features.attention.probes.links import (
    CHILD_LIMIT,
    CONTROLLER_CLOCK_SKEW,
    CONTROLLER_SYNC_DEBT,
    NODE_SYNC_DEBT,
    BacklogSignal,
    LimitSignal,
    PeerSignals,
    build_backlog_condition,
    check_limits,
    check_peer,
)
from controller.features.attention.probes.streams import STREAM_QUARANTINED, STREAM_WAITING, check_streams
from controller.features.attention.state_check import CheckContext
from controller.fleet.attention.rules import AttentionLimits, Severity
from controller.fleet.state_view import timestamp
from controller.pki.signing import Ed25519Signer
from federation.events.aspects import AUTHORITY, PEER_LINK
from federation.events.chain import compute_key_id
from federation.events.identifiers import Key
from souverix.internal.v1 import records_pb2, snapshot_pb2
from souverix.v1 import authority_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller

LIMITS = AttentionLimits()
ZONE, REGION = "edge-a1", "region-a"


def tree() -> tuple[MemoryController, MemoryController, MemoryController]:
    root = root_controller()
    region = child_controller(root, f"{REGION}-control", REGION)
    zone = child_controller(region, f"{ZONE}-control", ZONE)
    root.receive_from(region)
    return root, region, zone


def record_link(near: MemoryController, far: str, domain: str, *, down: bool) -> None:
    state = "DOWN" if down else "UP"
    body = records_pb2.PeerLink(
        state=f"PEER_LINK_STATE_{state}",
        reason="connection_lost" if down else "connection_detected",
        last_heard_time=timestamp(near.now_ms - 5000),
        time=timestamp(near.now_ms),
    )
    key = Key(domain, f"controllers/{far}", PEER_LINK)
    near.submit(lambda p: p.write(*key, body, principal=f"controller:{near.name}"))


def hop(seen_by: MemoryController, domain: str, now_ms: int | None = None) -> CheckResult:
    now_ms = seen_by.now_ms if now_ms is None else now_ms
    context = CheckContext(seen_by.state, LIMITS, seen_by.identity.domain, now_ms, count_nodes=lambda _: 0)
    return check_parent_link.evaluate(context, domain)


def test_lost_link_is_reported_with_the_same_subject_at_every_ancestor() -> None:
    root, region, zone = tree()
    assert hop(region, ZONE) == CheckResult()
    record_link(region, zone.name, ZONE, down=True)
    root.receive_from(region)
    for seen_by in (region, root):
        (found,) = hop(seen_by, ZONE).conditions
        assert (found.kind, found.domain, found.subject) == (
            CONTROLLER_DISCONNECTED,
            REGION,
            f"controllers/{zone.name}",
        )
        assert found.since_ms == region.now_ms - 5000
        assert "connection lost" in found.message
    assert hop(root, REGION) == CheckResult()
    record_link(region, zone.name, ZONE, down=False)
    assert hop(region, ZONE) == CheckResult()


def test_disconnected_child_reports_its_parent_as_unreachable() -> None:
    _, region, zone = tree()
    record_link(zone, region.name, ZONE, down=True)
    (found,) = hop(zone, ZONE).conditions
    assert (found.domain, found.subject) == (ZONE, f"controllers/{region.name}")
    assert hop(zone, REGION) == CheckResult()


def test_peer_is_reported_after_two_intervals_and_manual_peer_without_one_never() -> None:
    _, region, zone = tree()
    key = Key(ZONE, f"domains/{ZONE}", AUTHORITY)
    winner = region.state.winner(key)
    assert winner is not None
    record: Any = winner.body()
    record.sync.mode = authority_pb2.SYNC_MODE_PERIODIC
    record.sync.frequency.FromSeconds(60)
    region.submit(lambda p: p.write(*key, record, principal="user:x"))
    record_link(region, zone.name, ZONE, down=True)
    due_ms = region.now_ms - 5000 + 120_000
    assert hop(region, ZONE) == CheckResult((), due_ms)
    assert hop(region, ZONE, due_ms).conditions
    record.sync.mode = authority_pb2.SYNC_MODE_MANUAL
    region.submit(lambda p: p.write(*key, record, principal="user:x"))
    assert not hop(region, ZONE, region.now_ms).conditions
    assert "overdue" in hop(region, ZONE, due_ms * 2).conditions[0].message
    record.sync.ClearField("frequency")
    region.submit(lambda p: p.write(*key, record, principal="user:x"))
    assert hop(region, ZONE, due_ms * 2) == CheckResult()


def test_peer_in_sync_without_clock_skew_raises_no_item() -> None:
    assert list(check_peer(PeerSignals("c", 1000, 10, 400), ROOT, LIMITS, 0)) == []


def test_sync_debt_and_clock_skew_of_a_peer_are_reported() -> None:
    peer = PeerSignals("c", 60_000, 8 * LIMITS.controller_backlog + 5, -700)
    debt, clock = check_peer(peer, ROOT, LIMITS, 100_000)
    assert (debt.kind, debt.since_ms, debt.extent) == (CONTROLLER_SYNC_DEBT, 40_000, 8.0)
    assert clock.kind is CONTROLLER_CLOCK_SKEW
    assert "behind" in clock.message


@pytest.mark.parametrize(
    ("signal", "severity"),
    [
        (LimitSignal(ZONE, 0.79), None),
        (LimitSignal(ZONE, 0.8), Severity.MEDIUM),
        (LimitSignal(ZONE, 1.2, ("5 events are used up",)), Severity.HIGH),
    ],
)
def test_child_near_its_limit_is_reported_before_it_is_throttled(
    signal: LimitSignal, severity: Severity | None
) -> None:
    found = list(check_limits(signal, REGION, 0))
    assert [condition.severity for condition in found] == ([severity] if severity else [])
    for condition in found:
        assert (condition.kind, condition.domain, condition.subject) == (CHILD_LIMIT, REGION, f"domains/{ZONE}")
        assert all(reason in condition.message for reason in signal.throttle_reasons)


def test_stream_waiting_for_its_key_is_reported_after_a_timeout() -> None:
    root = root_controller()
    stranger = MemoryController("edge-a1-control", ZONE, root.root_signer)
    elder = child_controller(root, "region-a-control", REGION)
    elder.declare(ZONE, REGION, stranger)
    stranger.receive_from(root)
    stranger.receive_from(elder)
    stranger.write_policy(ZONE, "v1")
    lonely = MemoryController("region-b-control", "region-b", Ed25519Signer.generate())
    for commit in stranger.commits:
        for batch in commit.batches:
            if batch.stream.controller == stranger.name:
                lonely.receive(stranger.name, batch)
    assert list(check_streams(lonely.state, "region-b", LIMITS, lonely.now_ms)) == []
    late_ms = lonely.now_ms + int(LIMITS.stream_waits_after_s * 1000)
    found = list(check_streams(lonely.state, "region-b", LIMITS, late_ms))
    assert {condition.kind for condition in found} == {STREAM_WAITING}
    assert {condition.domain for condition in found} == {"region-b"}
    assert "cannot be applied yet" in found[0].message


def test_rejected_batches_are_reported() -> None:
    root, _, _ = tree()
    stream, held = next(iter(root.state.streams.items()))
    root.state.evidence[stream] = {
        bytes([number]): snapshot_pb2.RejectedBatch(reason="BATCH_SIGNATURE_INVALID", discarded=discarded)
        for number, discarded in enumerate((False, False, False, True))
    }
    (found,) = check_streams(root.state, ROOT, LIMITS, root.now_ms)
    assert (found.kind, found.severity, found.extent) == (STREAM_QUARANTINED, Severity.HIGH, 2.0)
    held.quarantine_reason = "CHAIN_MISMATCH"
    (found,) = check_streams(root.state, ROOT, LIMITS, root.now_ms)
    assert found.severity is Severity.CRITICAL
    assert "CHAIN_MISMATCH" in found.message
    assert stream.origin.controller in found.message


def test_accepting_is_suggested_only_for_batches_of_a_known_domain() -> None:
    root = root_controller()
    region = child_controller(root, "region-a-control", REGION)
    backup_end = len(region.commits)
    child_controller(region, "edge-a1-control", ZONE)
    region.write_policy(REGION, "v1")
    root.receive_from(region)
    region.set_back(backup_end)
    region.start_incarnation("1-0000000000000001")

    # The region receives the grant for its next key, but not its lost events.
    key = Ed25519Signer.generate()
    root.grant_next_key(region, key)
    region.receive(root.name, root.commits[-1].batches[0])
    region.signer = key
    region.retire_keys()
    root.receive_from(region)

    items = check_streams(root.state, ROOT, LIMITS, root.now_ms)
    messages = {item.subject.split("/")[1]: item.message for item in items if "KEY_SUPERSEDED" in item.message}
    assert messages[REGION].endswith("accept them")
    assert messages[ZONE].endswith("create it again")


def test_a_backlog_belongs_to_the_nodes_domain() -> None:
    backlog = build_backlog_condition(BacklogSignal("n1", ZONE, 4000, 7), LIMITS)
    assert (backlog.kind, backlog.domain, backlog.since_ms, backlog.extent) == (NODE_SYNC_DEBT, ZONE, 7, 4.0)


def test_superseded_root_key_is_reported_until_the_configuration_is_updated() -> None:
    root = root_controller()
    zone = child_controller(root, f"{ZONE}-control", ZONE)
    assert not list(check_root(zone.state, zone.name, ZONE, zone.now_ms))
    new = Ed25519Signer.generate()
    root.rotate_root(new)
    zone.receive_from(root)
    [found] = check_root(zone.state, zone.name, ZONE, zone.now_ms)
    assert (found.kind, found.domain, found.subject) == (ROOT_SUPERSEDED, ZONE, f"controllers/{zone.name}")
    assert compute_key_id(new.public_key) in found.message
    chain = zone.state.keys.roots.rotations
    again = MemoryController(zone.name, ZONE, new, root_chain=chain)
    again.receive_from(root)
    assert not list(check_root(again.state, again.name, ZONE, again.now_ms))
