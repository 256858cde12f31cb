"""Tests when each node check raises and resolves a condition, and which start time it reports."""

from datetime import UTC, datetime
from typing import Any

import numpy as np
import pytest

from controller.features.attention.checks.battery import NODE_BATTERY_LOW
from controller.features.attention.checks.connectivity import (
    NODE_AUTONOMOUS,
    NODE_DISCONNECTED,
    NODE_FLAPPING,
    NODE_RECONNECT_STUCK,
)
from controller.features.attention.checks.drift import COMPONENT_GUARDED, NODE_DRIFT, UPDATE_FAILED, WAIVER_EXPIRING
from controller.features.attention.checks.health import NODE_CLOCK_SKEW, NODE_UNHEALTHY
from controller.features.attention.checks.lifecycle import (
    DECOMMISSION_STUCK,
    MAINTENANCE_OVERDUE,
    NODE_QUARANTINED,
    UPDATE_STUCK,
    WIPE_NOT_CONFIRMED,
)
from controller.features.attention.checks.secret_files import SECRET_FILE_EXPOSED
from controller.features.attention.checks.trust import (
    ATTESTATION_FAILED,
    ATTESTATION_MISSING,
    NODE_AGENT_REJECTED,
    NODE_CLAIMED_TWICE,
)
from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.node_check import IN_SERVICE
from controller.features.attention.queue import AttentionQueue
from controller.features.attention.screening import NodeScreener
from controller.features.attention.sources import SourceEvaluator
from controller.fleet.attention.rules import AttentionLimits, Severity
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.state_view import timestamp
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.history import Histories
from controller.fleet.twin.node import find_node
from controller.readmodel.columns import NodeColumns
from controller.readmodel.node_summary import summarize_node
from federation.events.aspects import (
    ACTUAL_STATE,
    ATTESTATION,
    ATTESTATION_POLICY,
    DESIRED_STATE,
    DRIFT_WAIVER,
    EXISTENCE,
    LIFECYCLE,
    LINK_STATE,
    PLACEMENT,
    RECONNECT_INCIDENT,
)
from federation.events.codec import Write
from federation.events.identifiers import Aspect
from souverix.internal.v1 import records_pb2
from souverix.trust.documents import document_to_struct
from souverix.v1 import attestation_pb2, connectivity_pb2, drift_pb2, lifecycle_pb2, node_pb2, policy_pb2, reconnect_pb2
from tests.support.builders.components import app, running_app
from tests.support.fakes.memory_controller import ROOT, START_MS, root_controller
from tools.lab.policies import write_policy

NODE = "nodes/n1"
HOUR_MS = 3_600_000
LIMITS = AttentionLimits()


class Node:
    """A node that was just registered."""

    def __init__(self) -> None:
        self.root = root_controller()
        self.history_reads = 0
        self._histories = Histories(self.root.state)
        self.put(EXISTENCE, records_pb2.Existence(exists=True))
        self.put(PLACEMENT, records_pb2.Placement(domain=ROOT, epoch=1))

    def put(self, aspect: Aspect[Any], body: Any, domain: str = ROOT, subject: str = NODE) -> None:
        self.root.submit(lambda p: p.write(domain, subject, aspect, body, principal="user:test"))
        assert self.root.last_applied is not None
        self._histories.record_commit(self.root.last_applied)

    def link(self, mode: Any, **fields: Any) -> None:
        self.put(LINK_STATE, connectivity_pb2.LinkState(mode=mode, **fields))

    def enter(self, stage: LifecycleStage, since_ms: int = START_MS, **fields: Any) -> None:
        fields |= {"phase": stage.phase, "last_transition_time": timestamp(since_ms)}
        self.put(LIFECYCLE, lifecycle_pb2.LifecycleState(state=stage.state, **fields))

    def report(self, **fields: Any) -> None:
        self.put(ACTUAL_STATE, node_pb2.ActualState(**fields))

    def desire(self, version: str, **fields: Any) -> None:
        self.put(DESIRED_STATE, node_pb2.DesiredState(components=app(version, **fields)))

    def declare_policy(self, name: str, **spec: Any) -> None:
        body = policy_pb2.PolicySpec(**spec)
        self.root.submit(lambda p: write_policy(p, ROOT, name, body, principal="user:test"))

    def limit_certificate_end(self) -> None:
        """Requires gateway certificates to be valid for at least another day."""
        limit = {"value": "gateway.certificate_end", "min_time_left": {"seconds": 86_400}}
        self.declare_policy("gateways", value_limits=[limit])

    def attest(self, state: str, **fields: Any) -> None:
        policy = attestation_pb2.AttestationPolicySpec(pinned_registers=["agent.program"])
        self.put(ATTESTATION_POLICY, policy, subject=f"domains/{ROOT}")
        result = attestation_pb2.NodeAttestation(state=f"INTEGRITY_STATE_{state}", **fields)
        self.put(ATTESTATION, result)

    def check(self, now_ms: int | None = None) -> CheckResult:
        """Runs the checks. The columns must lead to the same problems."""
        now_ms = self.root.now_ms if now_ms is None else now_ms
        state = self.root.state
        sources = SourceEvaluator(state, self._history, LIMITS, ROOT, count_nodes=lambda _: 0)
        sources.start_slice(now_ms)
        _, result = sources.evaluate(NODE)
        at, columns, undecided = find_node(state, NODE), NodeColumns(), list[str]()
        columns.put("n1", at and summarize_node(state, DriftAnalyzer(state, now_ms), at))
        reads = self.history_reads
        queue = AttentionQueue(lambda source: sources.evaluate(source)[1].conditions, 1, columns)
        screening = NodeScreener(columns, queue, lambda _: True, undecided.extend)
        screening.mark(np.arange(len(columns)))
        screening.run(sources.context, 1)
        for source in undecided:
            queue.put(source, sources.evaluate(source)[1].conditions)
        queue.refresh()
        assert {(i.cause, i.since_ms) for i in queue.items()} == {(c.cause, c.since_ms) for c in result.conditions}
        self.history_reads = reads
        return result

    def kinds(self) -> set[AttentionKind]:
        return {condition.kind for condition in self.check().conditions}

    def only(self, kind: AttentionKind, now_ms: int | None = None) -> Condition:
        (condition,) = self.check(now_ms).conditions
        assert (condition.kind, condition.subject) == (kind, NODE)
        assert condition.next_step.startswith("souverixctl ")
        return condition

    def _history(self, subject: str, aspect: Aspect[Any]) -> list[Write]:
        self.history_reads += 1
        return list(self._histories.get_transitions(subject, aspect))


@pytest.fixture
def node() -> Node:
    return Node()


def ms(duration_s: float) -> int:
    return int(duration_s * 1000)


def test_new_or_healthy_node_has_no_conditions(node: Node) -> None:
    assert node.check() == CheckResult()
    node.link(Mode.LIVE)
    node.enter(LifecycleStage.ACTIVE)
    node.report(report_time=timestamp(START_MS))
    assert node.check() == CheckResult()


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"secret_files": {"exposed_paths": ["/opt/a/config.json"]}}, "world-readable in /opt/a/config.json"),
        ({"secret_files": {}}, None),
        ({}, "upgrade the agent"),
        ({"files": {"paths": ["app.conf"]}}, None),
        ({"is_application": True}, None),
        ({"is_unmanaged": True}, None),
        ({"configuration": {"password": "public"}}, None),
    ],
)
def test_secret_file_is_reported_unless_known_to_be_private(
    node: Node, fields: dict[str, Any], message: str | None
) -> None:
    node.report(components=[{"name": "a", "configuration": {"password": "souverix-secret:key:a"}} | fields])
    if message is None:
        assert not node.kinds()
    else:
        assert message in node.only(SECRET_FILE_EXPOSED).message


def test_deleted_or_unknown_node_has_no_conditions(node: Node) -> None:
    node.link(Mode.DISCONNECTED)
    node.put(EXISTENCE, records_pb2.Existence(exists=False))
    assert node.check() == CheckResult()
    sources = SourceEvaluator(root_controller().state, lambda *_: [], LIMITS, ROOT, count_nodes=lambda _: 0)
    assert sources.evaluate(NODE) == (NODE, CheckResult())


@pytest.mark.parametrize(
    ("mode", "kind", "severity"),
    [(Mode.AUTONOMOUS, NODE_AUTONOMOUS, Severity.MEDIUM), (Mode.DISCONNECTED, NODE_DISCONNECTED, Severity.HIGH)],
)
def test_disconnection_uses_the_transition_time_or_else_the_event_time(
    node: Node, mode: Mode, kind: AttentionKind, severity: Severity
) -> None:
    node.link(mode, reason="connection_lost", evidence="no link for 12 s", backlog_messages=7)
    found = node.only(kind)
    assert (found.domain, found.severity, found.since_ms) == (ROOT, severity, START_MS)
    assert "connection_lost, no link for 12 s; 7 reports" in found.message
    node.link(mode, since=timestamp(START_MS - HOUR_MS))
    assert node.only(kind).since_ms == START_MS - HOUR_MS


@pytest.mark.parametrize("mode", [Mode.RETURNING, Mode.REPLAYING])
def test_reconnect_is_reported_as_stuck_after_a_timeout(node: Node, mode: Mode) -> None:
    node.link(mode, backlog_messages=50)
    due_ms = START_MS + ms(LIMITS.reconnect_stuck_after_s)
    assert node.check(due_ms - 1) == CheckResult((), due_ms)
    stuck = node.only(NODE_RECONNECT_STUCK, due_ms)
    assert (stuck.since_ms, stuck.extent) == (START_MS, 50.0)


def test_link_is_reported_as_flapping_until_it_stabilizes(node: Node) -> None:
    for number in range(LIMITS.flaps):
        assert node.check() == CheckResult()
        node.root.now_ms = START_MS + number * 60_000
        node.link(Mode.LIVE if number % 2 else Mode.DELAYED)
    assert node.only(NODE_FLAPPING).since_ms == START_MS
    quiet_ms = START_MS + ms(LIMITS.flap_window_s)
    assert node.check().requeue_at_ms == quiet_ms
    assert node.check(quiet_ms) == CheckResult()


def test_connectivity_history_is_read_only_after_a_recent_change(node: Node) -> None:
    node.link(Mode.LIVE)
    node.check(START_MS + ms(LIMITS.flap_window_s) + 1)
    assert node.history_reads == 0
    node.check()
    assert node.history_reads == 1


def test_health_is_derived_from_reports_and_lifecycle(node: Node) -> None:
    node.root.now_ms += HOUR_MS
    node.report(runtime={"health": "RUNTIME_HEALTH_DEGRADED", "health_reason": "hot"})
    found = node.only(NODE_UNHEALTHY)
    assert (found.severity, found.message) == (Severity.MEDIUM, "health DEGRADED: hot")
    assert found.since_ms == START_MS + HOUR_MS
    node.report(runtime={"health": "RUNTIME_HEALTH_FAILED", "health_reason": "disk"})
    found = node.only(NODE_UNHEALTHY)
    assert (found.severity, found.message) == (Severity.HIGH, "health FAILED: disk")
    node.report(runtime={"health": "RUNTIME_HEALTH_UNKNOWN"})
    node.enter(LifecycleStage.DEGRADED, 7, reason="fan")
    found = node.only(NODE_UNHEALTHY)
    assert (found.since_ms, found.message) == (7, "phase DEGRADED: fan")
    node.report(runtime={"health": "RUNTIME_HEALTH_OK"})
    assert node.only(NODE_UNHEALTHY).message == "health OK, but still in phase DEGRADED: fan"


def test_low_battery_is_reported_until_charged_and_missing_battery_is_ignored(node: Node) -> None:
    node.report(runtime={"battery_pct": 0})
    assert node.only(NODE_BATTERY_LOW).message == "battery level is 0%"
    node.report(runtime={"battery_pct": 15})
    assert node.kinds() == set()
    node.report(runtime={})
    assert node.kinds() == set()


def test_drift_lists_some_fields_and_counts_the_rest(node: Node) -> None:
    node.desire("2.0.0", configuration=dict.fromkeys("abcd", 1))
    node.report(components=running_app("1.0.0", document_to_struct(dict.fromkeys("abcd", 2))))
    found = node.only(NODE_DRIFT)
    assert found.severity is Severity.HIGH
    assert found.message.endswith(
        "components.app.target_version, components.app.configuration.a, components.app.configuration.b "
        "and 2 more; drift score 13"
    )
    assert found.extent == pytest.approx(13 / 5)


def test_drift_starts_at_the_declaration_regardless_of_later_reports(node: Node) -> None:
    node.desire("2.0.0")
    node.root.now_ms += HOUR_MS
    node.report(components=running_app("1.0.0"), change_time=timestamp(START_MS))
    found = node.only(NODE_DRIFT)
    assert (found.since_ms, found.severity) == (START_MS, Severity.HIGH)
    assert "drifted fields: components.app.target_version; drift" in found.message
    # A later change dates the item, but is capped at the report time because the controller's clock may be wrong.
    node.report(components=running_app("1.0.0"), change_time=timestamp(START_MS + HOUR_MS * 9))
    assert node.only(NODE_DRIFT).since_ms == START_MS + HOUR_MS


def test_out_of_range_value_is_reported_with_its_limit_and_start_time(node: Node) -> None:
    node.limit_certificate_end()
    end = datetime.fromtimestamp((START_MS + 25 * HOUR_MS) / 1000, UTC).isoformat()
    node.report(components=[{"name": "gateway", "values": {"certificate_end": end}}])
    assert node.check() == CheckResult((), START_MS + HOUR_MS)
    found = node.only(NODE_DRIFT, START_MS + 5 * HOUR_MS)
    assert found.since_ms == START_MS + HOUR_MS
    limit = f"policy {ROOT}/gateways requires at least 1d in the future"
    assert f"drifted fields: measured.gateway.certificate_end ({end}; {limit});" in found.message


def test_drift_start_time_ignores_unrelated_declarations(node: Node) -> None:
    def declare(policy: str, **spec: Any) -> int:
        """Writes a policy an hour later. Returns the start time of the node's drift."""
        node.root.now_ms += HOUR_MS
        node.declare_policy(policy, **spec)
        return node.only(NODE_DRIFT).since_ms

    node.report(components=running_app("1.0.0"), policy="old")
    first = declare("deciding", components=app("2.0.0"), priority=1)
    assert first == node.root.now_ms
    assert declare("overridden", components=app("3.0.0")) == first
    assert declare("of-others", components=app("4.0.0"), tags=["other"], priority=9) == first
    assert declare("deciding", components=app("2.0.0") | {"other": {}}, priority=1) == first
    node.report(components=running_app("1.0.0"), change_time=timestamp(START_MS))
    assert declare("deciding", components=app("2.1.0"), priority=1) == node.root.now_ms
    assert declare("overridden", components=app("3.0.0"), priority=2) == node.root.now_ms


def test_earliest_expiring_waiver_that_still_covers_drift_is_reported(node: Node) -> None:
    node.desire("2.0.0")
    node.report(components=running_app("1.0.0"))
    notice_ms = START_MS + HOUR_MS
    end_ms = notice_ms + ms(LIMITS.waiver_notice_s)
    waivers = [
        drift_pb2.DriftWaiver(field=field, reason="r", any_value=True, expire_time=timestamp(at_ms))
        for field, at_ms in (("components.app.target_version", end_ms), ("components.app.configuration", START_MS + 5))
    ]
    node.put(DRIFT_WAIVER, records_pb2.DriftWaivers(waivers=waivers))
    assert node.check().conditions == ()
    assert node.check(notice_ms - 1) == CheckResult((), notice_ms)
    found = node.only(WAIVER_EXPIRING, notice_ms)
    assert (found.since_ms, node.check(notice_ms).requeue_at_ms) == (notice_ms, end_ms)
    assert "waiver for components.app.target_version" in found.message
    assert node.only(NODE_DRIFT, end_ms)


def test_rejected_release_is_reported_once_regardless_of_desired_state(node: Node) -> None:
    update = {"version": "6.6", "state": "UPDATE_STATE_FAILED"}
    rejection = {"rejected": {"version": "6.6", "reason": "it is not signed"}}
    component = {"name": "gateway", "updates": [update], "verification": rejection}
    node.report(components=[*running_app("2.0.0"), component])
    (found,) = node.check().conditions
    assert found.message == "the node rejected gateway 6.6: it is not signed"
    node.desire("6.6")
    assert node.kinds() == {found.kind, NODE_DRIFT}


def test_failed_configuration_is_not_blamed_on_the_running_version(node: Node) -> None:
    update = {"version": "1.0", "previous_version": "1.0", "state": "UPDATE_STATE_STUCK"}
    node.report(components=[{"name": "web", "version": "1.0", "updates": [update]}])
    assert "failed after the update to the desired configuration" in node.only(UPDATE_FAILED).message


def test_failed_update_is_reported_while_still_relevant(node: Node) -> None:
    def report(state: str) -> list[Condition]:
        update = {
            "version": "2.0.1",
            "reason": "port 5060 is closed",
            "state": f"UPDATE_STATE_{state}",
            "update_time": timestamp(START_MS + HOUR_MS),
        }
        node.report(components=[*running_app("2.0.0"), {"name": "gateway", "updates": [update]}])
        return [condition for condition in node.check().conditions if condition.kind is UPDATE_FAILED]

    node.desire("2.0.1")
    (found,) = report("ROLLED_BACK")
    assert (found.severity, found.since_ms) == (Severity.MEDIUM, START_MS)
    assert found.message.startswith("gateway failed after the update to version 2.0.1")
    assert found.message.endswith("port 5060 is closed")
    assert found.next_step == "souverixctl describe node n1"
    assert "had its update to version 2.0.1 undone" in report("UNDONE")[0].message
    node.desire("2.0.0")
    assert report("UNDONE") == [], "the active release is the desired one again"
    node.limit_certificate_end()
    assert node.kinds() == {NODE_DRIFT}, "no update was to change that"
    (stuck,) = report("STUCK")
    assert (stuck.severity, stuck.since_ms) == (Severity.HIGH, START_MS)
    node.enter(LifecycleStage.UPDATE)
    assert node.kinds() == set()


def test_quarantine_reports_reason_and_exit_condition_and_suppresses_drift_and_health(node: Node) -> None:
    node.desire("2.0.0")
    node.report(components=running_app("1.0.0"), runtime={"health": "RUNTIME_HEALTH_FAILED"})
    node.enter(LifecycleStage.QUARANTINED, 3, reason="firmware differs", exit_condition="firmware 2.1.3")
    found = node.only(NODE_QUARANTINED)
    assert found.since_ms == 3
    assert "firmware differs" in found.message
    assert "firmware 2.1.3" in found.message


@pytest.mark.parametrize("stage", [stage for stage in LifecycleStage if stage not in IN_SERVICE])
def test_out_of_service_node_needs_no_attention(node: Node, stage: LifecycleStage) -> None:
    node.desire("2.0.0")
    node.report(components=running_app("1.0.0"), runtime={"health": "RUNTIME_HEALTH_FAILED"})
    for _ in range(LIMITS.flaps):
        node.link(Mode.DISCONNECTED)
    assert node.kinds() == {NODE_DRIFT, NODE_UNHEALTHY, NODE_DISCONNECTED, NODE_FLAPPING}
    node.enter(stage)
    assert node.kinds() == set()


def test_overdue_maintenance_is_reported(node: Node) -> None:
    node.enter(LifecycleStage.MAINTENANCE_SCHEDULED)
    assert node.check() == CheckResult()
    node.enter(LifecycleStage.MAINTENANCE_SCHEDULED, expire_time=timestamp(START_MS + 5))
    assert node.check() == CheckResult((), START_MS + 5)
    assert node.only(MAINTENANCE_OVERDUE, START_MS + 5).since_ms == START_MS + 5


@pytest.mark.parametrize(
    ("stage", "kind", "limit_s"),
    [
        (LifecycleStage.UPDATE, UPDATE_STUCK, LIMITS.update_stuck_after_s),
        (LifecycleStage.DECOMMISSIONING_GRACEFUL, DECOMMISSION_STUCK, LIMITS.decommission_stuck_after_s),
    ],
)
def test_stuck_lifecycle_stages_are_reported(
    node: Node, stage: LifecycleStage, kind: AttentionKind, limit_s: float
) -> None:
    began_ms = START_MS - ms(limit_s)
    node.enter(stage, began_ms)
    assert node.check(START_MS - 1) == CheckResult((), START_MS)
    assert node.only(kind).since_ms == began_ms


def test_unconfirmed_wipe_is_reported_immediately(node: Node) -> None:
    node.enter(LifecycleStage.DECOMMISSIONING_EMERGENCY, 5, wipe_not_confirmed=True)
    found = node.only(WIPE_NOT_CONFIRMED)
    assert (found.since_ms, found.severity) == (5, Severity.HIGH)


def test_node_claimed_by_two_domains_is_reported_from_the_later_claim(node: Node) -> None:
    node.root.declare("edge-a1", ROOT)
    node.root.now_ms += 5
    moved = records_pb2.Placement(domain="edge-a1", epoch=2, moved_from_domain=ROOT)
    node.put(PLACEMENT, moved, "edge-a1")
    node.put(EXISTENCE, records_pb2.Existence(exists=True), "edge-a1")
    assert node.only(NODE_CLAIMED_TWICE).since_ms == START_MS + 5


def test_rejected_agent_is_reported_in_every_stage_until_resolved(node: Node) -> None:
    incident = reconnect_pb2.ReconnectIncident(
        kind=reconnect_pb2.INCIDENT_KIND_WRONG_KEY, evidence="key ab", time=timestamp(START_MS - 5)
    )
    node.put(RECONNECT_INCIDENT, incident)
    found = node.only(NODE_AGENT_REJECTED)
    assert (found.since_ms, found.severity) == (START_MS - 5, Severity.HIGH)
    assert found.message.endswith("WRONG_KEY, key ab")
    node.enter(LifecycleStage.RETIRED)
    assert node.only(NODE_AGENT_REJECTED)
    incident.resolve_time.CopyFrom(timestamp(START_MS))
    node.put(RECONNECT_INCIDENT, incident)
    assert node.kinds() == set()


@pytest.mark.parametrize(
    ("clock_ms", "is_off"),
    [
        (START_MS + ms(LIMITS.node_clock_ahead_s), False),
        (START_MS + ms(LIMITS.node_clock_ahead_s) + 1000, True),
        (START_MS - ms(30 * 86_400), False),
        (0, True),
    ],
)
def test_clock_skew_is_distinguished_from_a_delayed_report(node: Node, clock_ms: int, is_off: bool) -> None:
    node.report(report_time=timestamp(clock_ms))
    assert node.kinds() == ({NODE_CLOCK_SKEW} if is_off else set())


def test_failed_attestation_is_reported_even_during_maintenance(node: Node) -> None:
    finding = {"register": "agent.program", "reason": "FINDING_REASON_BASELINE_MISMATCH"}
    node.attest("FAILED", transition_time=timestamp(5), findings=[finding])
    for stage in (LifecycleStage.ACTIVE, LifecycleStage.MAINTENANCE_SCHEDULED, LifecycleStage.UPDATE):
        node.enter(stage)
        found = node.only(ATTESTATION_FAILED)
        assert (found.severity, found.since_ms) == (Severity.HIGH, 5)
        assert "agent.program BASELINE_MISMATCH" in found.message
    node.enter(LifecycleStage.RETIRED)
    assert node.kinds() == set()


def test_active_node_without_required_attestation_is_reported(node: Node) -> None:
    node.attest("EXPIRED", transition_time=timestamp(7))
    found = node.only(ATTESTATION_MISSING)
    assert (found.severity, found.since_ms) == (Severity.MEDIUM, 7)
    node.enter(LifecycleStage.MAINTENANCE_SCHEDULED)
    assert node.kinds() == set()


def test_waiting_for_a_rollout_needs_no_attention(node: Node) -> None:
    node.report(components=running_app("1.0"))
    node.declare_policy("app", components=app("2.0"), strategy={})
    assert not node.check().conditions
    node.declare_policy("app", components=app("2.0"))
    assert node.only(NODE_DRIFT)


def test_a_guarded_component_needs_attention_until_its_version_is_declared(node: Node) -> None:
    node.report(components=running_app("1.0", {"port": 1}, version_was_declared=True))
    node.declare_policy("port", components=app("", {"port": 1}))
    assert "settings for the component remain in domains/global/policies/port" in node.only(COMPONENT_GUARDED).message
    node.declare_policy("app", components=app("1.0"))
    assert not node.check().conditions
