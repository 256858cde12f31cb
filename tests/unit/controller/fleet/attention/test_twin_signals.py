"""What is read from a twin's facts: what a node is in, since when, and why; what is not there is not made up."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from controller.features.attention.nodes import NodeSignals, UpdateSignal
from controller.features.attention.twin_signals import TwinSignals
from controller.fleet.attention.conditions import Severity
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.facts import timestamp
from controller.fleet.lifecycle.stages import Stage
from controller.fleet.twin.history import Histories
from federation.events.aspects import EXISTENCE, POLICY
from souverix.internal.v1 import facts_pb2
from souverix.v1 import (
    connectivity_pb2,
    drift_pb2,
    lifecycle_pb2,
    node_pb2,
    policy_pb2,
    reconnect_pb2,
)
from tests.federation_fixture import ROOT, START_MS, MemoryController, root_controller

NODE = "nodes/n1"
HOUR_MS = 3_600_000
WINDOW_S = 1800.0


def put(controller: MemoryController, aspect: str, body: Any, domain: str = ROOT) -> None:
    controller.submit(lambda p: p.write(domain, NODE, aspect, body, principal="user:test"))


def a_node() -> MemoryController:
    root = root_controller()
    put(root, "existence", facts_pb2.Existence(exists=True))
    put(root, "placement", facts_pb2.Placement(domain=ROOT, epoch=1))
    return root


def limit_certificate_end(root: MemoryController) -> None:
    """Declares that the certificates of gateways must be valid for a day more."""
    limit = policy_pb2.ValueLimit(value="gateway.certificate_end")
    limit.min_time_left.seconds = 86_400
    subject, spec = "policies/gateways", policy_pb2.PolicySpec(value_limits=[limit])
    exists = facts_pb2.Existence(exists=True)
    root.submit(lambda p: p.write(ROOT, subject, EXISTENCE, exists, principal="user:test"))
    root.submit(lambda p: p.write(ROOT, subject, POLICY, spec, principal="user:test"))


def signals(root: MemoryController, histories: Histories | None = None) -> NodeSignals | None:
    histories = histories or Histories(root.state)
    return TwinSignals(root.state, histories.of, WINDOW_S, root.now_ms).signals(NODE)


def known(root: MemoryController) -> NodeSignals:
    found = signals(root)
    assert found is not None
    return found


def test_a_node_that_is_deleted_or_unknown_has_no_signals() -> None:
    assert signals(root_controller()) is None
    root = a_node()
    put(root, "existence", facts_pb2.Existence(exists=False))
    assert signals(root) is None


def test_of_a_node_just_registered_nothing_is_made_up() -> None:
    assert known(a_node()) == NodeSignals(NODE, ROOT)


def test_connectivity_is_dated_by_the_transition_else_by_its_event() -> None:
    root = a_node()
    link = connectivity_pb2.LinkState(
        mode=connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS,
        reason="connection_lost",
        evidence="no link for 12 s",
        backlog_messages=7,
    )
    put(root, "link_state", link)
    found = known(root)
    assert (found.mode, found.mode_since_ms, found.backlog) == (Mode.AUTONOMOUS, START_MS, 7)
    assert found.mode_reason == "connection_lost, no link for 12 s"
    link.since.CopyFrom(timestamp(START_MS - HOUR_MS))
    put(root, "link_state", link)
    assert known(root).mode_since_ms == START_MS - HOUR_MS


def test_changes_of_connectivity_are_looked_up_only_while_the_last_is_recent() -> None:
    root = a_node()
    histories = Histories(root.state)
    for mode in (1, 4, 1):
        put(root, "link_state", connectivity_pb2.LinkState(mode=mode))  # type: ignore[arg-type]
        assert root.last_applied is not None
        histories.take_note(root.last_applied)
    found = signals(root, histories)
    assert found is not None
    assert list(found.mode_changes_ms) == [START_MS] * 3
    root.now_ms += int(WINDOW_S * 1000) + 1
    later = signals(root, histories)
    assert later is not None
    assert list(later.mode_changes_ms) == []


def test_lifecycle_says_where_a_node_stands_and_what_ends_it() -> None:
    root = a_node()
    state = lifecycle_pb2.LifecycleState(
        phase=lifecycle_pb2.LIFECYCLE_PHASE_UPDATING,
        state="MAINTENANCE_SCHEDULED",
        reason="new fan",
        last_transition_time=timestamp(START_MS - 5),
        expire_time=timestamp(START_MS + 5),
    )
    put(root, "lifecycle", state)
    found = known(root)
    assert (found.stage, found.stage_since_ms) == (Stage.MAINTENANCE_SCHEDULED, START_MS - 5)
    assert (found.stage_reason, found.stage_end_ms) == ("new fan", START_MS + 5)


def test_drift_is_dated_by_the_declaration_however_often_the_node_reports() -> None:
    root = a_node()
    put(root, "desired_state", node_pb2.DesiredState(target_version="2.0.0"))
    report = node_pb2.ActualState(reported_version="1.0.0", report_time=timestamp(START_MS))
    report.runtime.health = node_pb2.RUNTIME_HEALTH_FAILED
    report.runtime.health_reason = "disk"
    root.now_ms += HOUR_MS
    put(root, "actual_state", report)
    found = known(root)
    assert found.drift is not None
    assert (found.drift.since_ms, found.drift.fields) == (START_MS, ("target_version",))
    assert (found.drift.severity, len(found.drift.fields)) == (Severity.HIGH, 1)
    assert (found.failed, found.degraded, found.health_reason) == (True, False, "disk")
    assert (found.report_ms, found.node_clock_ms) == (START_MS + HOUR_MS, START_MS)
    # What the node applied later dates it, but never beyond the report: its clock may be wrong.
    report.last_applied_time.CopyFrom(timestamp(START_MS + HOUR_MS * 9))
    put(root, "actual_state", report)
    again = known(root)
    assert again.drift is not None
    assert again.drift.since_ms == START_MS + HOUR_MS


def test_a_measured_value_is_named_with_its_limit_and_dated_by_when_it_left_it() -> None:
    root = a_node()
    limit_certificate_end(root)
    end = datetime.fromtimestamp((START_MS + 25 * HOUR_MS) / 1000, UTC).isoformat()
    component = node_pb2.ComponentState(name="gateway", values={"certificate_end": end})
    put(root, "actual_state", node_pb2.ActualState(components=[component]))
    before = known(root)
    assert (before.drift, before.drift_until_ms) == (None, START_MS + HOUR_MS)
    root.now_ms += 5 * HOUR_MS
    drift = known(root).drift
    assert drift is not None
    assert drift.since_ms == START_MS + HOUR_MS
    assert drift.fields == (
        f"measured.gateway.certificate_end ({end}; limit of policy {ROOT}/gateways: at least 1d ahead)",
    )


def test_drift_is_dated_by_what_decides_it_whatever_else_is_declared() -> None:
    root = a_node()

    def declare(policy: str, **spec: Any) -> int:
        """Writes a policy an hour later; since when the node then drifts."""
        root.now_ms += HOUR_MS
        subject, body = f"policies/{policy}", policy_pb2.PolicySpec(**spec)
        exists = facts_pb2.Existence(exists=True)
        root.submit(lambda p: p.write(ROOT, subject, EXISTENCE, exists, principal="user:test"))
        root.submit(lambda p: p.write(ROOT, subject, POLICY, body, principal="user:test"))
        drift = known(root).drift
        assert drift is not None
        return drift.since_ms

    put(root, "actual_state", node_pb2.ActualState(reported_version="1.0.0", policy="old"))
    first = declare("deciding", target_version="2.0.0", priority=1)
    assert first == root.now_ms
    assert declare("overridden", target_version="3.0.0") == first
    assert declare("of-others", target_version="4.0.0", tags=["other"], priority=9) == first
    assert declare("deciding", target_version="2.1.0", priority=1) == root.now_ms


def test_of_waivers_the_one_that_ends_first_and_still_accepts_something_counts() -> None:
    root = a_node()
    put(root, "desired_state", node_pb2.DesiredState(target_version="2.0.0"))
    put(root, "actual_state", node_pb2.ActualState(reported_version="1.0.0"))
    waivers = [
        drift_pb2.DriftWaiver(
            field=field, reason="r", any_value=True, expire_time=timestamp(START_MS + after_ms)
        )
        for field, after_ms in (("target_version", HOUR_MS), ("configuration", 5))
    ]
    put(root, "drift_waiver", facts_pb2.DriftWaivers(waivers=waivers))
    found = known(root)
    assert found.drift is None
    assert found.waiver is not None
    assert (found.waiver.field, found.waiver.expire_ms) == ("target_version", START_MS + HOUR_MS)


def test_a_node_that_two_domains_claim_is_dated_by_the_later_claim() -> None:
    root = a_node()
    root.declare("edge-a1", ROOT)
    root.now_ms += 5
    moved = facts_pb2.Placement(domain="edge-a1", epoch=2, moved_from_domain=ROOT)
    put(root, "placement", moved, "edge-a1")
    put(root, "existence", facts_pb2.Existence(exists=True), "edge-a1")
    assert known(root).claimed_twice_ms == START_MS + 5


def test_an_agent_that_was_refused_is_told_of_until_it_is_put_right() -> None:
    root = a_node()
    incident = reconnect_pb2.ReturnIncident(
        kind=reconnect_pb2.INCIDENT_KIND_WRONG_KEY, evidence="key ab", time=timestamp(START_MS - 5)
    )
    put(root, "return_incident", incident)
    found = known(root)
    assert (found.refused_ms, found.refusal_reason) == (START_MS - 5, "WRONG_KEY, key ab")
    incident.resolve_time.CopyFrom(timestamp(START_MS))
    put(root, "return_incident", incident)
    assert known(root).refused_ms is None


def test_a_failed_update_is_told_while_it_matters() -> None:
    root = a_node()
    put(root, "desired_state", node_pb2.DesiredState(target_version="2.0.1"))
    report = node_pb2.ActualState(reported_version="2.0.0")
    update = report.components.add(name="gateway").updates.add(version="2.0.1", reason="no answer")
    update.state = node_pb2.UPDATE_STATE_UNDONE
    update.update_time.CopyFrom(timestamp(START_MS + HOUR_MS))
    put(root, "actual_state", report)
    assert known(root).update == UpdateSignal(
        node_pb2.UPDATE_STATE_UNDONE, START_MS, "gateway", "2.0.1", "no answer"
    )
    put(root, "desired_state", node_pb2.DesiredState(target_version="2.0.0"))
    assert known(root).update is None, "what is in force is what is desired again"
    limit_certificate_end(root)
    found = known(root)
    assert (found.drift is not None, found.update) == (True, None), "no update was to change that"
    update.state = node_pb2.UPDATE_STATE_STUCK
    put(root, "actual_state", report)
    assert known(root).update == UpdateSignal(
        node_pb2.UPDATE_STATE_STUCK, START_MS, "gateway", "2.0.1", "no answer"
    )
