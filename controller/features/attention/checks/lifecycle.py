"""Detects nodes that are quarantined or stuck in a lifecycle stage."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.node_check import DECOMMISSIONING, MEASUREMENTS_AND_POLICIES, CheckedNode, node_check
from controller.fleet.attention.rules import Severity
from controller.fleet.lifecycle.stages import MAINTENANCE, LifecycleStage
from controller.fleet.state_view import optional_ms
from souverix.formatting import format_exact_duration
from souverix.v1 import attention_pb2

NODE_QUARANTINED = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_QUARANTINED,
    weight=15,
    title="{id} is in quarantine",
    group_title="{count} nodes in {domain} are in quarantine",
    group_next_step="get nodes --domain {domain} --filter phase=QUARANTINED",
)


@node_check(
    stages=[LifecycleStage.QUARANTINED],
    candidates=lambda fleet: fleet.any_of("recorded_phase", LifecycleStage.QUARANTINED.phase),
    ignores=MEASUREMENTS_AND_POLICIES,
)
def check_quarantine(node: CheckedNode) -> Iterator[Condition]:
    """Reports a quarantined node with the quarantine's reason and exit condition."""
    lifecycle = node.lifecycle
    message = f"in quarantine: {lifecycle.reason or 'no reason was given'}"
    message += f"; exit condition: {lifecycle.exit_condition}" if lifecycle.exit_condition else ""
    next_step = f"set lifecycle {node.id} release-from-quarantine --reason TEXT"
    yield node.condition(NODE_QUARANTINED, node.stage_since_ms, message, next_step, Severity.HIGH)


MAINTENANCE_OVERDUE = AttentionKind(
    attention_pb2.ATTENTION_KIND_MAINTENANCE_OVERDUE,
    weight=8,
    title="{id} has overrun its maintenance period",
    group_title="{count} nodes in {domain} have overrun their maintenance period",
    group_next_step="get nodes --domain {domain} --filter phase=UPDATING",
    starts_at_deadline=True,
)


@node_check(
    stages=MAINTENANCE,
    candidates=lambda fleet: fleet.any_of("recorded_phase", *(stage.phase for stage in MAINTENANCE)),
    ignores=MEASUREMENTS_AND_POLICIES,
)
def check_maintenance(node: CheckedNode) -> Iterator[Condition]:
    """Checks whether a node is still in maintenance after its maintenance period has expired."""
    end_ms = optional_ms(node.lifecycle, "expire_time")
    if end_ms is not None and node.has_lasted(end_ms, 0):
        message = "the maintenance period has expired, but the controller has not returned the node to service"
        next_step = f"set lifecycle {node.id} leave-maintenance"
        yield node.condition(MAINTENANCE_OVERDUE, end_ms, message, next_step)


UPDATE_STUCK = AttentionKind(
    attention_pb2.ATTENTION_KIND_UPDATE_STUCK,
    weight=10,
    title="{id} is stuck in an update",
    group_title="{count} nodes in {domain} are stuck in an update",
    group_next_step="get nodes --domain {domain} --filter phase=UPDATING",
)


@node_check(
    stages=[LifecycleStage.UPDATE],
    candidates=lambda fleet: fleet.any_of("recorded_phase", LifecycleStage.UPDATE.phase),
    ignores=MEASUREMENTS_AND_POLICIES,
)
def check_update_duration(node: CheckedNode) -> Iterator[Condition]:
    """Checks whether a node has been updating for too long."""
    limit_s = node.limits.update_stuck_after_s
    if node.has_lasted(node.stage_since_ms, limit_s):
        message = f"updating for longer than {format_exact_duration(limit_s)}"
        yield node.condition(UPDATE_STUCK, node.stage_since_ms, message)


WIPE_NOT_CONFIRMED = AttentionKind(
    attention_pb2.ATTENTION_KIND_WIPE_NOT_CONFIRMED,
    weight=15,
    title="{id} has not confirmed its wipe",
    group_title="{count} nodes in {domain} have not confirmed their wipe",
    group_next_step="get nodes --domain {domain} --filter phase=DECOMMISSIONING",
)
DECOMMISSION_STUCK = AttentionKind(
    attention_pb2.ATTENTION_KIND_DECOMMISSION_STUCK,
    weight=4,
    title="{id} has been decommissioning for too long",
    group_title="{count} nodes in {domain} have been decommissioning for too long",
    group_next_step="get nodes --domain {domain} --filter phase=DECOMMISSIONING",
)


@node_check(
    stages=DECOMMISSIONING,
    candidates=lambda fleet: fleet.any_of("recorded_phase", *(stage.phase for stage in DECOMMISSIONING)),
    ignores=MEASUREMENTS_AND_POLICIES,
)
def check_decommissioning(node: CheckedNode) -> Iterator[Condition]:
    """Reports an unconfirmed wipe immediately, and any other decommissioning once it has taken too long."""
    since_ms, limit_s = node.stage_since_ms, node.limits.decommission_stuck_after_s
    if node.lifecycle.wipe_not_confirmed:
        message = f"wipe not confirmed after emergency decommissioning: {node.lifecycle.reason}"
        yield node.condition(WIPE_NOT_CONFIRMED, since_ms, message, severity=Severity.HIGH)
    elif node.has_lasted(since_ms, limit_s):
        message = f"decommissioning for longer than {format_exact_duration(limit_s)}"
        next_step = f"get events {node.id} --kind phase"
        yield node.condition(DECOMMISSION_STUCK, since_ms, message, next_step, Severity.LOW)
