"""Nodes that differ from their desired state: drift, failed updates, and waivers that end soon."""

from __future__ import annotations

import sys
from collections.abc import Iterator

import numpy as np

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.node_check import (
    IN_SERVICE,
    OPERATING,
    CheckedNode,
    Fleet,
    Mask,
    Members,
    node_check,
)
from controller.fleet.attention.rules import Severity
from controller.fleet.drift_onset import find_drift_onset, limit_violations, step_times_ms
from controller.fleet.facts import optional_ms, summarize_names
from controller.fleet.lifecycle.updates import UNSUCCESSFUL_STATES
from controller.fleet.twin.component_drift import DriftObject
from controller.fleet.twin.drift import WEIGHTS
from controller.fleet.twin.measurements import NodeChange
from controller.readmodel.column_types import NEVER
from federation.events.aspects import DESIRED_STATE
from souverix.formatting import format_exact_duration
from souverix.v1 import attention_pb2, drift_pb2, node_pb2

#: How many fields a message names.
NAMED_FIELDS = 3

NODE_DRIFT = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_DRIFT,
    weight=10,
    title="{id} differs from its desired state",
    group="{count} nodes of {domain} drift",
    group_step="get drift domains/{domain}",
)


def _drifting(fleet: Fleet) -> Mask:
    """Selects the nodes with assigned differences. Waiting for a rollout needs no attention."""
    return np.greater(fleet.column("drift_objects"), fleet.column("drift_unassigned"))


def _drifting_members(fleet: Fleet) -> Iterator[Members]:
    """The times are those of `_drift_since_ms`. The read model follows waivers and dates that end."""
    own_ms = np.where(fleet.column("drifts_from_own"), fleet.column("desired_ms"), NEVER)
    applied_ms = np.minimum(fleet.column("report_ms"), fleet.column("applied_ms"))
    since_ms = np.maximum.reduce([fleet.column("drift_policies_ms"), own_ms, applied_ms])
    severity = np.maximum(fleet.column("drift_severity"), int(Severity.LOW))
    yield Members(NODE_DRIFT, True, since_ms, severity)


@node_check(stages=OPERATING, candidates=_drifting, members=_drifting_members)
def check_drift(node: CheckedNode) -> Iterator[Condition]:
    """Names the fields that differ. The worst one decides the severity."""
    drift = node.drift
    if drift.valid_until_ms < sys.maxsize:
        node.requeue_at(drift.valid_until_ms)
    if not drift.assigned_objects:
        return
    worst_first = sorted(drift.assigned_objects, key=lambda each: (-each.severity, each.field))
    fields = summarize_names([_format_field(each) for each in worst_first], NAMED_FIELDS)
    worst_weight = WEIGHTS.get(worst_first[0].severity, 0.0)
    yield node.condition(
        NODE_DRIFT,
        _drift_since_ms(node),
        f"differs from what is desired in {fields}; drift score {drift.score:g}",
        # With the prefix "nodes/", because a bare name is first looked up among the domains.
        f"get drift {node.subject}",
        # Drift without a severity has no weight, but should still be reported.
        Severity(max(worst_first[0].severity, Severity.LOW)),
        max(1.0, drift.score / worst_weight) if worst_weight else 1.0,
    )


def _drift_since_ms(node: CheckedNode) -> int:
    """Returns when the drift can have begun. That is when the declarations it differs from were written, or when the
    node last applied something, or when a measured date left its limit. These times do not change with every report.
    """
    onset, report_ms = find_drift_onset(node.drift), node.report_ms or 0
    applied_ms = optional_ms(node.report, "last_applied_time")
    times_ms = (
        onset.policies_ms,
        node.written_ms(DESIRED_STATE) if onset.is_own else None,
        *(step_times_ms(node.drift.node.record) if onset.is_own else ()),
        # The node's clock may be wrong, so this is limited to the time when the report took effect.
        None if applied_ms is None else min(report_ms, applied_ms),
    )
    return max((each for each in times_ms if each is not None), default=report_ms)


def _format_field(each: DriftObject) -> str:
    """Names a field that differs. A limit is not declared in the node's desired state, so the text says what it is."""
    if not isinstance(each.detail, drift_pb2.ValueDrift):
        return each.field
    actual = each.detail.actual if each.detail.HasField("actual") else "missing"
    policy = "/".join(each.detail.policy.split("/")[1::2])
    return f"{each.field} ({actual}; limit of policy {policy}: {each.detail.limit})"


COMPONENT_GUARDED = AttentionKind(
    attention_pb2.ATTENTION_KIND_COMPONENT_GUARDED,
    weight=12,
    title="A component of {id} cannot be changed safely",
    group="{count} nodes of {domain} have a component that cannot be changed safely",
    dated=False,
)


@node_check(
    stages=IN_SERVICE,
    candidates=lambda fleet: fleet.column("is_guarded"),
    members=lambda fleet: [Members(COMPONENT_GUARDED, True, fleet.now_ms)],
    ignores=NodeChange.MEASUREMENTS,
)
def check_guarded(node: CheckedNode) -> Iterator[Condition]:
    """Finds components that the guard leaves out of the node's spec."""
    if guarded := sorted(node.drift.guarded.items()):
        message = "; ".join(f"{name} keeps running unchanged: {reason}" for name, reason in guarded)
        yield node.condition(COMPONENT_GUARDED, node.now_ms, message, f"get drift {node.subject}")


UPDATE_FAILED = AttentionKind(
    attention_pb2.ATTENTION_KIND_UPDATE_FAILED,
    weight=12,
    title="An update of {id} failed",
    group="{count} nodes of {domain} have a component that could not be updated",
)


@node_check(
    stages=OPERATING,
    candidates=lambda fleet: (
        fleet.column("update_stuck") | (fleet.column("update_unsuccessful") & _drifting(fleet))
    ),
)
def check_failed_update(node: CheckedNode) -> Iterator[Condition]:
    """Finds the unsuccessful update of a component, a stuck one first. Others matter as long as the node differs from
    its desired state: otherwise nobody wants the update any more. Measured values are no part of that state.
    """
    stuck = node_pb2.UPDATE_STATE_STUCK
    is_as_desired = len(node.drift.assigned_objects) == len(limit_violations(node.drift))
    states = {stuck} if is_as_desired else UNSUCCESSFUL_STATES.keys()
    failed = [
        (component.name, last)
        for component in node.report.components
        for last in component.updates[:1]
        if last.state in states and not _is_refused(component, last)
    ]
    if not failed:
        return
    component, update = max(failed, key=lambda each: each[1].state == stuck)
    is_new = update.version not in ("", update.previous_version)
    target = f"version {update.version}" if is_new else "the desired configuration or files"
    message = f"{component} {UNSUCCESSFUL_STATES[update.state].format(target)}"
    message += f": {update.reason}" if update.reason else ""
    # The node's clock may be wrong, so this is limited to the time when the report took effect.
    report_ms = node.report_ms or 0
    since_ms = min(report_ms, optional_ms(update, "update_time") or report_ms)
    severity = Severity.HIGH if update.state == stuck else Severity.MEDIUM
    yield node.condition(UPDATE_FAILED, since_ms, message, severity=severity)


def _is_refused(component: node_pb2.ComponentState, update: node_pb2.ComponentUpdate) -> bool:
    """A refusal has its own item."""
    refused = component.verification.rejected
    is_failed = update.state == node_pb2.UPDATE_STATE_FAILED
    return is_failed and bool(refused.version) and refused.version == update.version


WAIVER_EXPIRING = AttentionKind(
    attention_pb2.ATTENTION_KIND_WAIVER_EXPIRING,
    weight=3,
    title="A waiver of {id} ends soon",
    group="{count} nodes of {domain} have a waiver that ends soon",
)


@node_check(stages=IN_SERVICE, candidates=lambda fleet: fleet.column("drift_waived") > 0)
def check_waivers(node: CheckedNode) -> Iterator[Condition]:
    """Announces the waiver that expires first, among those whose drift still exists."""
    waivers = [(w.expire_time.ToMilliseconds(), w.field, w.reason) for _, w in node.drift.waived]
    if not waivers:
        return
    (expire_ms, field, reason), notice_s = min(waivers), node.limits.waiver_notice_s
    notice_ms = expire_ms - int(notice_s * 1000)
    if node.has_lasted(notice_ms, 0) and not node.has_lasted(expire_ms, 0):
        message = (
            f"the waiver of {field} ({reason}) ends within {format_exact_duration(notice_s)}, "
            "and the drift still exists"
        )
        step = f"create waiver {node.id} {field} --reason TEXT --duration 30d"
        yield node.condition(WAIVER_EXPIRING, notice_ms, message, step, Severity.LOW)
