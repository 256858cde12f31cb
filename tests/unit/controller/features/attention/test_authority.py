"""Tests attention items for open conflicts, conflicting authority records, stuck transfers and late writes."""

from typing import Any

import pytest

from controller.features.attention.checks.conflicts import (
    AUTHORITY_MISMATCH,
    AUTHORITY_TRANSFER_PENDING,
    CONFLICT_OPEN,
    check_conflict,
    check_late_write,
    check_transfer,
)
from controller.features.attention.conditions import CheckResult
from controller.features.attention.state_check import CheckContext
from controller.fleet.attention.rules import AttentionLimits, Severity
from federation.events.aspects import (
    AUDIT,
    AUTHORITY,
    CONFLICT,
    DOMAIN_SPEC,
    EXISTENCE,
    NODE_SPEC,
    POLICY,
    ROLE_BINDING,
)
from federation.events.identifiers import Aspect, Key
from federation.rules.authority import next_authority_record
from federation.state.conflicts import build_conflict_record
from federation.writes.lost_changes import write_deletion_conflicts
from souverix.internal.v1 import records_pb2
from souverix.v1 import audit_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller

LIMITS = AttentionLimits()
ZONE = "edge-a1"


def tree() -> tuple[MemoryController, MemoryController]:
    root = root_controller()
    return root, child_controller(root, f"{ZONE}-control", ZONE)


def context(controller: MemoryController, now_ms: int) -> CheckContext:
    return CheckContext(controller.state, LIMITS, ROOT, now_ms, count_nodes=lambda _: 0)


def record_conflicts(controller: MemoryController) -> None:
    for due in controller.state.conflicts.ready_to_record():
        record = build_conflict_record(due, controller.state.rank, resolved=False)
        controller.submit(
            lambda p, record=record: p.write(
                record.domain, f"conflicts/{record.conflict_id}", CONFLICT, record, principal="controller:x"
            )
        )


def move_authority(by: MemoryController, domain: str, master: str) -> None:
    key = Key(domain, f"domains/{domain}", AUTHORITY)
    current = by.state.authority.records[domain]
    parent_term = by.state.authority.get_term(current.parent)
    record = next_authority_record(current, master, force=True, reason="lost", parent_term=parent_term)
    by.submit(lambda p: p.write(*key, record, principal="user:x"))


def test_conflict_has_an_item_from_recording_until_resolution() -> None:
    root, zone = tree()
    key = Key(ZONE, "policies/p1", POLICY)
    root.write_policy(ZONE, "v1")
    zone.write_policy(ZONE, "v2")
    zone.receive_from(root)
    assert check_conflict(zone.state, key) == CheckResult()
    record_conflicts(zone)
    (found,) = check_conflict(zone.state, key).conditions
    assert (found.kind, found.severity, found.domain) == (CONFLICT_OPEN, Severity.HIGH, ZONE)
    assert "edge-a1-control and global-control concurrently changed the policy of policies/p1" in found.message
    conflict_id = found.subject.partition("/")[2]
    assert found.next_step == f"souverixctl describe conflict {conflict_id}"
    zone.write_policy(ZONE, "v3")
    assert check_conflict(zone.state, key) == CheckResult()


@pytest.mark.parametrize(
    ("aspect", "field", "values", "severity"),
    [
        (POLICY, "display_name", ("a", "b"), Severity.LOW),
        (NODE_SPEC, "labels", ({"rack": "1"}, {"rack": "2"}), Severity.LOW),
        (NODE_SPEC, "labels", ({"pair": "1"}, {"pair": "2"}), Severity.HIGH),
        (NODE_SPEC, "tags", (["a"], ["b"]), Severity.HIGH),
        (DOMAIN_SPEC, "tags", (["a"], ["b"]), Severity.LOW),
        (DOMAIN_SPEC, "observe_only", (True, False), Severity.HIGH),
        (ROLE_BINDING, "members", (["user:a"], ["user:b"]), Severity.HIGH),
    ],
)
def test_conflict_is_severe_if_it_affects_a_node_or_a_protection(
    aspect: Aspect, field: str, values: tuple[Any, Any], severity: Severity
) -> None:
    root, zone = tree()
    groups = DOMAIN_SPEC.message(parent=ROOT, redundancy_groups={"label": "pair"})
    zone.submit(lambda p: p.write(ZONE, f"domains/{ZONE}", DOMAIN_SPEC, groups, principal="user:x"))
    root.receive_from(zone)
    key = Key(ZONE, f"domains/{ZONE}" if aspect == DOMAIN_SPEC else f"{aspect.options.write.collection}/r1", aspect)
    for controller, value in zip((root, zone), values, strict=True):
        body = aspect.message(**{field: value})
        controller.submit(lambda p, body=body: p.write(*key, body, principal="user:x"))
    zone.receive_from(root)
    record_conflicts(zone)
    (found,) = check_conflict(zone.state, key).conditions
    assert found.severity == severity


def test_conflict_with_a_deletion_reports_whether_the_resource_exists() -> None:
    root, zone = tree()
    key = Key(ZONE, "policies/p1", EXISTENCE)
    zone.submit(lambda p: p.write(*key, records_pb2.Existence(exists=False), principal="user:x"))
    root.now_ms += 1
    root.write_policy(ZONE, "v1", unconfirmed=True)
    zone.receive_from(root)
    zone.now_ms += 1
    zone.submit(write_deletion_conflicts)
    record_conflicts(zone)
    (found,) = check_conflict(zone.state, key).conditions
    assert found.message.endswith(f"was concurrently deleted by {zone.name} and modified or created; it still exists")


def test_conflicting_authority_records_report_both_masters_of_record() -> None:
    """The zone's authority moved during a partition, and both masters-of-record then transferred its child cell."""
    root, zone = tree()
    cell = "cell-1"
    zone.declare(cell, ZONE)
    root.receive_from(zone)
    move_authority(root, ZONE, root.name)
    move_authority(root, cell, "one-control")
    move_authority(zone, cell, "two-control")
    zone.receive_from(root)
    record_conflicts(zone)
    (found,) = check_conflict(zone.state, Key(cell, f"domains/{cell}", AUTHORITY)).conditions
    assert (found.kind, found.severity) == (AUTHORITY_MISMATCH, Severity.CRITICAL)
    assert "one-control and two-control were each declared master-of-record" in found.message
    assert found.message.endswith("one-control takes precedence")


def test_planned_transfer_is_reported_as_stuck_after_a_timeout() -> None:
    root, _ = tree()
    key = Key(ZONE, f"domains/{ZONE}", AUTHORITY)
    winner = root.state.winner(key)
    assert winner is not None
    assert check_transfer.evaluate(context(root, root.now_ms), ZONE) == CheckResult()
    record = winner.body()
    record.next_master = root.name
    root.submit(lambda p: p.write(*key, record, principal="user:x"))
    due_ms = root.now_ms + int(LIMITS.transfer_pending_after_s * 1000)
    assert check_transfer.evaluate(context(root, due_ms - 1), ZONE) == CheckResult((), due_ms)
    (found,) = check_transfer.evaluate(context(root, due_ms), ZONE).conditions
    assert (found.kind, found.since_ms) == (AUTHORITY_TRANSFER_PENDING, root.now_ms)
    assert "edge-a1-control has not transferred authority to global-control" in found.message


def test_late_writes_of_a_superseded_master_are_reported_temporarily() -> None:
    root, _ = tree()
    audit_record = audit_pb2.AuditRecord(
        action="superseded.write", details={"domain": ZONE, "controller": "old-control", "last": "policies/p1 policy 7"}
    )
    write = root.submit(lambda p: p.write(ROOT, "audit/x", AUDIT, audit_record, principal="controller:x"))
    result = check_late_write(context(root, root.now_ms), ROOT, write)
    (found,) = result.conditions
    assert (found.kind, found.domain, found.subject) == (AUTHORITY_MISMATCH, ZONE, "controllers/old-control")
    assert "policies/p1 policy 7" in found.message
    assert result.requeue_at_ms is not None
    assert check_late_write(context(root, result.requeue_at_ms), ROOT, write) == CheckResult()
    before_ms = found.since_ms - 1
    assert check_late_write(context(root, before_ms), ROOT, write) == CheckResult((), found.since_ms)
    other = audit_pb2.AuditRecord(action="about superseded.write", details=audit_record.details)
    note = root.submit(lambda p: p.write(ROOT, "audit/x", AUDIT, other, principal="controller:x"))
    assert check_late_write(context(root, root.now_ms), ROOT, note) == CheckResult()
