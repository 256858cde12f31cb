"""Detects unhealthy nodes, node clock skew and dropped reports."""

from collections.abc import Iterator

import numpy as np

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.node_check import (
    IN_SERVICE,
    MEASUREMENTS_AND_POLICIES,
    OPERATING_STAGES,
    CheckedNode,
    GroupMembers,
    NodeBatch,
    node_check,
)
from controller.fleet.attention.rules import Severity
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.state_view import optional_ms
from controller.fleet.twin.measurements import NodeChange
from controller.fleet.twin.node import DROPPED_REPORTS_WINDOW_S
from controller.readmodel.column_types import NEVER
from federation.events.aspects import DROPPED_REPORTS
from souverix.v1 import attention_pb2, node_pb2

_UNHEALTHY_STATES = (node_pb2.RUNTIME_HEALTH_DEGRADED, node_pb2.RUNTIME_HEALTH_FAILED)

NODE_UNHEALTHY = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_UNHEALTHY,
    weight=12,
    title="{id} is unhealthy",
    group_title="{count} nodes in {domain} are unhealthy",
    group_next_step="get nodes --domain {domain} --filter 'health = FAILED OR health = DEGRADED OR phase = DEGRADED'",
    has_start_time=False,
)


def _unhealthy_members(fleet: NodeBatch) -> Iterator[GroupMembers]:
    """Vectorized equivalent of `check_health`."""
    has_failed = fleet.any_of("health", node_pb2.RUNTIME_HEALTH_FAILED)
    # The columns do not record when a node entered DEGRADED, so those nodes need a full check.
    since_ms = np.where(fleet.any_of("recorded_phase", LifecycleStage.DEGRADED.phase), NEVER, fleet.column("report_ms"))
    yield GroupMembers(NODE_UNHEALTHY, True, since_ms, np.where(has_failed, Severity.HIGH, Severity.MEDIUM))


@node_check(
    stages=OPERATING_STAGES,
    candidates=lambda fleet: (
        fleet.any_of("health", *_UNHEALTHY_STATES) | fleet.any_of("recorded_phase", LifecycleStage.DEGRADED.phase)
    ),
    members=_unhealthy_members,
    # The item keeps its first-seen time, so a newer report does not change it.
    ignores=MEASUREMENTS_AND_POLICIES,
)
def check_health(node: CheckedNode) -> Iterator[Condition]:
    """Checks whether a node reports itself as unhealthy or is in the DEGRADED lifecycle phase."""
    runtime = node.report.runtime
    reports_unhealthy, is_degraded = runtime.health in _UNHEALTHY_STATES, node.stage is LifecycleStage.DEGRADED
    if not (reports_unhealthy or is_degraded):
        return
    has_failed = runtime.health == node_pb2.RUNTIME_HEALTH_FAILED
    if reports_unhealthy:
        status, reason = f"health {'FAILED' if has_failed else 'DEGRADED'}", runtime.health_reason
    else:
        is_healthy = runtime.health == node_pb2.RUNTIME_HEALTH_OK
        status = "health OK, but still in phase DEGRADED" if is_healthy else "phase DEGRADED"
        reason = node.lifecycle.reason
    message = f"{status}: {reason or 'no reason was given'}"
    since_ms = node.report_ms if node.report_ms is not None else node.stage_since_ms
    if is_degraded:
        since_ms = min(since_ms, node.stage_since_ms)
    severity = Severity.HIGH if has_failed else Severity.MEDIUM
    yield node.condition(NODE_UNHEALTHY, since_ms, message, severity=severity)


NODE_CLOCK_SKEW = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_CLOCK_SKEW,
    weight=6,
    title="Clock skew detected on {id}",
    group_title="{count} nodes in {domain} have clock skew",
    has_start_time=False,
)


def _clock_skew_members(fleet: NodeBatch) -> Iterator[GroupMembers]:
    """Vectorized equivalent of `check_clock`."""
    # The column is rounded away from zero, so nodes within a second of the limit need a full check.
    ahead_s, limits = fleet.column("clock_ahead_s"), fleet.limits
    is_clearly_skewed = (ahead_s >= limits.node_clock_ahead_s + 1) | (ahead_s <= -limits.node_clock_behind_s - 1)
    yield GroupMembers(
        NODE_CLOCK_SKEW, True, np.where(is_clearly_skewed, fleet.column("report_ms"), NEVER), Severity.LOW
    )


@node_check(
    stages=IN_SERVICE,
    candidates=lambda fleet: (
        (fleet.column("clock_ahead_s") > fleet.limits.node_clock_ahead_s)
        | (fleet.column("clock_ahead_s") < -fleet.limits.node_clock_behind_s)
    ),
    members=_clock_skew_members,
    ignores=NodeChange.POLICIES,
)
def check_clock(node: CheckedNode) -> Iterator[Condition]:
    """Detects clock skew by comparing the timestamp in the node's latest report with the time it took effect."""
    node_time_ms, report_ms = optional_ms(node.report, "report_time"), node.report_ms
    if node_time_ms is None or report_ms is None:
        return
    ahead_s = (node_time_ms - report_ms) / 1000
    if not -node.limits.node_clock_behind_s <= ahead_s <= node.limits.node_clock_ahead_s:
        message = f"the node's clock is too far {'ahead of' if ahead_s > 0 else 'behind'} the controller's clock"
        next_step = f"get observations {node.id}"
        yield node.condition(NODE_CLOCK_SKEW, report_ms, message, next_step, Severity.LOW)


NODE_REPORTS_DROPPED = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_REPORTS_DROPPED,
    weight=15,
    title="{id} is sending excessive or invalid reports",
    group_title="{count} nodes in {domain} are sending excessive or invalid reports",
)


@node_check(candidates=lambda fleet: fleet.column("incident"), ignores=MEASUREMENTS_AND_POLICIES)
def check_dropped_reports(node: CheckedNode) -> Iterator[Condition]:
    """Checks whether any of a node's reports were recently dropped or sanitized."""
    dropped_reports = node.value(DROPPED_REPORTS)
    if dropped_reports is None or node.has_lasted(dropped_reports.last_time.ToMilliseconds(), DROPPED_REPORTS_WINDOW_S):
        return
    counts = {
        "dropped by the rate limit": dropped_reports.over_budget,
        "dropped by the size limit": dropped_reports.invalid,
        "stored with invalid values removed": dropped_reports.repaired,
    }
    outcomes = ", ".join(f"{count} {outcome}" for outcome, count in counts.items() if count)
    message = f"the agent is sending excessive or invalid reports: {outcomes}"
    yield node.condition(NODE_REPORTS_DROPPED, dropped_reports.first_time.ToMilliseconds(), message)
