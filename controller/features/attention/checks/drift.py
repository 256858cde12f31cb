"""Detects drift, failed updates and expiring drift waivers."""

import sys
from collections.abc import Iterator

import numpy as np

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.node_check import (
    IN_SERVICE,
    OPERATING_STAGES,
    CheckedNode,
    GroupMembers,
    Mask,
    NodeBatch,
    node_check,
)
from controller.fleet.assignment.policy_statuses import list_ignored_components
from controller.fleet.assignment.record import Assignment, Step, find_step_in_progress
from controller.fleet.attention.rules import Severity
from controller.fleet.drift_waivers import POLICY_FIELD
from controller.fleet.lifecycle.updates import UNSUCCESSFUL_STATES
from controller.fleet.state_view import optional_ms, summarize_names
from controller.fleet.twin.component_drift import DriftObject
from controller.fleet.twin.drift import WEIGHTS
from controller.fleet.twin.drift_onset import find_drift_onset, get_step_times_ms, limit_violations
from controller.fleet.twin.measurements import NodeChange
from controller.readmodel.column_types import NEVER
from controller.readmodel.node_summary import UpdateOutcome
from federation.events.aspects import DESIRED_STATE
from souverix.formatting import format_exact_duration
from souverix.internal.v1.assignment_pb2 import NodePolicyStatuses
from souverix.v1 import attention_pb2, drift_pb2, node_pb2

#: Maximum number of fields listed in a message.
MAX_LISTED_FIELDS = 3

#: How often a node is checked while a rollout explains its drift. A step that succeeds does not trigger a check.
STEP_RECHECK_MS = 30_000

NODE_DRIFT = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_DRIFT,
    weight=10,
    title="{id} differs from its desired state",
    group_title="{count} nodes in {domain} have drifted",
    group_next_step="get drift domains/{domain}",
    # The records prove only a time by which the drift had started, and further edits or reports can advance that time.
    has_start_time=False,
)


def _has_assigned_drift(fleet: NodeBatch) -> Mask:
    """Selects the nodes that differ from their assigned state, ignoring changes that a rollout has yet to assign."""
    return np.greater(fleet.column("drift_objects"), fleet.column("drift_unassigned"))


def _drifting_members(fleet: NodeBatch) -> Iterator[GroupMembers]:
    """Vectorized equivalent of `check_drift`. The start times must match `_drift_since_ms`.

    No recheck is scheduled, because the read model already tracks expiring waivers and date limits.
    """
    override_time_ms = np.where(fleet.column("drifts_from_own"), fleet.column("desired_ms"), NEVER)
    change_ms, report_ms = fleet.column("change_ms"), fleet.column("report_ms")
    change_ms = np.where(change_ms == NEVER, report_ms, np.minimum(change_ms, report_ms))
    since_ms = np.maximum.reduce([fleet.column("drift_policies_ms"), override_time_ms, change_ms])
    # The columns do not show which of the drifted fields a step is changing.
    is_updating = fleet.where(lambda steps: _find_policy_step(Assignment.FromString(steps)) is not None, "steps")
    since_ms[is_updating] = NEVER
    severity = np.maximum(fleet.column("drift_severity"), int(Severity.LOW))
    yield GroupMembers(NODE_DRIFT, True, since_ms, severity)


@node_check(stages=OPERATING_STAGES, candidates=_has_assigned_drift, members=_drifting_members)
def check_drift(node: CheckedNode) -> Iterator[Condition]:
    """Reports a node's drifted fields. The most severe field determines the item's severity.

    The fields that a rollout is updating are not reported until the step fails or times out.
    """
    drift = node.drift
    if drift.valid_until_ms < sys.maxsize:
        node.requeue_at(drift.valid_until_ms)
    differences = drift.assigned_objects
    if differences and (step := _find_policy_step(drift.node.record)):
        node.requeue_at(node.now_ms + STEP_RECHECK_MS)
        components = {component.name for component in step.components}
        differences = [
            entry for entry in differences if entry.field != POLICY_FIELD and entry.governed.component not in components
        ]
    if not differences:
        return
    worst_first = sorted(differences, key=lambda entry: (-entry.severity, entry.field))
    fields = summarize_names([_format_field(entry) for entry in worst_first], MAX_LISTED_FIELDS)
    score = sum(WEIGHTS.get(entry.severity, 0.0) for entry in differences)
    worst_weight = WEIGHTS.get(worst_first[0].severity, 0.0)
    yield node.condition(
        NODE_DRIFT,
        _drift_since_ms(node),
        f"drifted fields: {fields}; drift score {drift.score:g}",
        # Keep the "nodes/" prefix, because the CLI first tries a bare name as a domain.
        f"get drift {node.subject}",
        # Drift with a missing or unknown severity has no weight, but should still be reported.
        Severity(min(max(worst_first[0].severity, Severity.LOW), Severity.CRITICAL)),
        max(1.0, score / worst_weight) if worst_weight else 1.0,
    )


def _find_policy_step(assignment: Assignment) -> Step | None:
    """Returns the step of a policy rollout that the node is applying or soaking, or None."""
    step = find_step_in_progress(assignment)
    return None if step is None or step.command_id else step


def _drift_since_ms(node: CheckedNode) -> int:
    """Returns the earliest time at which the records prove a node's drift, in milliseconds since the epoch."""
    onset, report_ms = find_drift_onset(node.drift), node.report_ms or 0
    times_ms = (
        onset.policies_ms,
        node.written_ms(DESIRED_STATE) if onset.is_per_node else None,
        *(get_step_times_ms(node.drift.node.record) if onset.is_per_node else ()),
        # The clock of the node's controller may be wrong, so cap this at the time the report took effect.
        min(report_ms, optional_ms(node.report, "change_time") or report_ms),
    )
    return max(time_ms for time_ms in times_ms if time_ms is not None)


def _format_field(drift: DriftObject) -> str:
    """Formats a drifted field. A violated value limit is included, because the desired state does not show it."""
    if not isinstance(drift.detail, drift_pb2.ValueDrift):
        return drift.field
    actual = drift.detail.actual if drift.detail.HasField("actual") else "missing"
    policy = "/".join(drift.detail.policy.split("/")[1::2])
    return f"{drift.field} ({actual}; policy {policy} requires {drift.detail.limit})"


COMPONENT_GUARDED = AttentionKind(
    attention_pb2.ATTENTION_KIND_COMPONENT_GUARDED,
    weight=12,
    title="A component on {id} cannot be changed safely",
    group_title="{count} nodes in {domain} have a component that cannot be changed safely",
    has_start_time=False,
)


@node_check(
    stages=IN_SERVICE,
    candidates=lambda fleet: fleet.column("is_guarded"),
    members=lambda fleet: [GroupMembers(COMPONENT_GUARDED, True, fleet.now_ms)],
    ignores=NodeChange.MEASUREMENTS,
)
def check_guarded(node: CheckedNode) -> Iterator[Condition]:
    """Reports components that are omitted from the node's spec because changing them would be unsafe."""
    if guarded_entries := sorted(entry for entry in node.drift.guarded.items() if entry[0] not in node.drift.held):
        message = "; ".join(f"{name} was left unchanged: {reason}" for name, reason in guarded_entries)
        yield node.condition(COMPONENT_GUARDED, node.now_ms, message, f"get drift {node.subject}")


COMPONENT_IGNORED = AttentionKind(
    attention_pb2.ATTENTION_KIND_COMPONENT_IGNORED,
    weight=6,
    title="{id} ignores a component",
    group_title="{count} nodes in {domain} ignore a component",
    has_start_time=False,
)


@node_check(
    stages=IN_SERVICE,
    candidates=lambda fleet: fleet.where(
        lambda statuses: NodePolicyStatuses.FromString(statuses).lacks_updaters, "policy_statuses"
    ),
    members=lambda fleet: [GroupMembers(COMPONENT_IGNORED, True, fleet.now_ms, Severity.LOW)],
    ignores=NodeChange.MEASUREMENTS,
)
def check_ignored(node: CheckedNode) -> Iterator[Condition]:
    """Reports the components of a node's desired state that an agent with other updaters ignores."""
    if not node.report.stores_documents and (names := list_ignored_components(node.drift.node)):
        message = (
            f"the node has no updater for {summarize_names(names, MAX_LISTED_FIELDS)}; declare one, or exclude the "
            "node from the policy"
        )
        yield node.condition(COMPONENT_IGNORED, node.now_ms, message, severity=Severity.LOW)


UPDATE_FAILED = AttentionKind(
    attention_pb2.ATTENTION_KIND_UPDATE_FAILED,
    weight=12,
    title="An update failed on {id}",
    group_title="{count} nodes in {domain} have a component that could not be updated",
)


@node_check(
    stages=OPERATING_STAGES,
    candidates=lambda fleet: (
        (fleet.column("update_outcome") == UpdateOutcome.STUCK)
        | ((fleet.column("update_outcome") == UpdateOutcome.UNSUCCESSFUL) & _has_assigned_drift(fleet))
    ),
)
def check_failed_update(node: CheckedNode) -> Iterator[Condition]:
    """Reports a failed component update, preferring one that is stuck.

    A stuck update is always reported. Other failures are reported only while the node differs from its desired state
    (ignoring value limits), because otherwise the update is no longer needed.
    """
    stuck = node_pb2.UPDATE_STATE_STUCK
    matches_desired = len(node.drift.assigned_objects) == len(limit_violations(node.drift))
    reportable_states = {stuck} if matches_desired else UNSUCCESSFUL_STATES.keys()
    failures = [
        (component.name, last_update)
        for component in node.report.components
        for last_update in component.updates[:1]
        if last_update.state in reportable_states and not _is_release_rejected(component, last_update)
    ]
    if not failures:
        return
    component, update = max(failures, key=lambda failure: failure[1].state == stuck)
    is_version_change = update.version not in ("", update.previous_version)
    target = f"version {update.version}" if is_version_change else "the desired configuration or files"
    message = f"{component} {UNSUCCESSFUL_STATES[update.state].format(target)}"
    message += f": {update.reason}" if update.reason else ""
    # The node's clock may be wrong, so cap this at the time the report took effect.
    report_ms = node.report_ms or 0
    since_ms = min(report_ms, optional_ms(update, "update_time") or report_ms)
    severity = Severity.HIGH if update.state == stuck else Severity.MEDIUM
    yield node.condition(UPDATE_FAILED, since_ms, message, severity=severity)


def _is_release_rejected(component: node_pb2.ComponentState, update: node_pb2.ComponentUpdate) -> bool:
    """Returns whether the update failed because the node rejected the release, which is reported separately."""
    rejection = component.verification.rejected
    is_failed = update.state == node_pb2.UPDATE_STATE_FAILED
    return is_failed and bool(rejection.version) and rejection.version == update.version


WAIVER_EXPIRING = AttentionKind(
    attention_pb2.ATTENTION_KIND_WAIVER_EXPIRING,
    weight=3,
    title="A drift waiver for {id} expires soon",
    group_title="{count} nodes in {domain} have a drift waiver that expires soon",
)


@node_check(stages=IN_SERVICE, candidates=lambda fleet: fleet.column("drift_waived") > 0)
def check_waivers(node: CheckedNode) -> Iterator[Condition]:
    """Warns about the next waiver to expire, considering only waivers that still cover drift."""
    waivers = [(waiver.expire_time.ToMilliseconds(), waiver.field, waiver.reason) for _, waiver in node.drift.waived]
    if not waivers:
        return
    (expire_ms, field, reason), notice_s = min(waivers), node.limits.waiver_notice_s
    notice_ms = expire_ms - int(notice_s * 1000)
    if node.has_lasted(notice_ms, 0) and not node.has_lasted(expire_ms, 0):
        message = (
            f"the waiver for {field} ({reason}) expires within {format_exact_duration(notice_s)}, and "
            "the drift still exists"
        )
        next_step = f"create waiver {node.id} {field} --reason TEXT --duration 30d"
        yield node.condition(WAIVER_EXPIRING, notice_ms, message, next_step, Severity.LOW)
