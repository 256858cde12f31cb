"""Explains why a node has not been assigned what its policies declare.

The messages never quote the reason for a pause or an abort, which can name nodes that the reader may not see.
"""

from __future__ import annotations

from collections.abc import Iterator

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.configuration_drift import FieldDifference
from controller.fleet.desired.change_rules import check_change_allowed, check_levels
from controller.fleet.revisions.history import Revision
from controller.fleet.rollouts.gates import levels_for, why_changed
from controller.fleet.twin.compliance import find_drift_sources
from controller.fleet.twin.component_drift import DriftObject
from controller.fleet.twin.drift import MAX_DETAILS, NodeDrift
from souverix.v1 import drift_pb2
from souverix.v1.drift_pb2 import DriftDelay


def delays_of(drift: NodeDrift) -> list[DriftDelay]:
    """Returns the delays of a node. Each unassigned difference is explained by at least one of them."""
    delays = [*_assignment_delays(drift), *_approval_delays(drift.node)]
    for delay in delays:
        del delay.fields[MAX_DETAILS:]
    return delays


def _assignment_delays(drift: NodeDrift) -> Iterator[DriftDelay]:
    node, waiting = drift.node, [each for each in drift.objects if not each.is_assigned]
    if blocker := node.blocker:
        fields = [each.field for each in waiting]
        yield DriftDelay(reason=drift_pb2.DELAY_REASON_BLOCKED, message=blocker, fields=fields)
        return
    for component, message in sorted(drift.guarded.items()):
        fields = [each.field for each in waiting if each.governed.component == component]
        yield DriftDelay(reason=drift_pb2.DELAY_REASON_GUARDED, message=message, fields=fields)
    waiting = [each for each in waiting if each.governed.component not in drift.guarded]
    behind = set(node.behind())
    causes = _causes(node, waiting, behind)
    for policy, history in node.assignments.staged.items():
        if policy in behind and (revision := history.current) is not None:
            reason, text = _why_behind(node, policy, revision, drift.now_ms)
            delay = _delay(reason, policy, revision, text)
            delay.fields.extend(name for name, policies in causes.items() if policy in policies)
            yield delay


def _causes(
    node: AssignedNode, waiting: list[DriftObject], behind: set[str]
) -> dict[str, set[str]]:
    """Returns which of the policies in `behind` each difference waits for.

    That is the source of the desired value, or else the source that withdraws the assigned value. If neither is behind,
    the change is indirect, such as the end of a removal, and all policies are named.
    """
    desired, assigned = (find_drift_sources(s, waiting) for s in (node.desired, node.effective))
    for each in waiting:
        if isinstance(each.detail, FieldDifference) and each.detail.desired is None:
            desired[each.field] = assigned[each.field] & behind or desired[each.field]
    return {name: desired[name] & behind or assigned[name] & behind or behind for name in desired}


def _why_behind(
    node: AssignedNode, policy: str, revision: Revision, now_ms: int
) -> tuple[drift_pb2.DelayReason, str]:
    facts, domain = node.facts, node.domain
    if revision.is_aborted:
        return drift_pb2.DELAY_REASON_ABORTED, "was aborted"
    if revision.is_suspended:
        return drift_pb2.DELAY_REASON_APPROVAL, "awaits approval"
    if revision.is_paused or why_changed(facts, revision):
        return drift_pb2.DELAY_REASON_PAUSED, "is paused"
    blocker = node.why_blocked(policy, revision.id)
    if not blocker:
        levels = levels_for(facts, revision, domain)
        if revision.emergency is not None:
            verdict = check_levels(levels, now_ms)
        else:
            verdict = check_change_allowed(
                facts, domain, node.subject, node.desired, now_ms, levels
            )
        blocker = "; ".join(verdict.reasons)
    if blocker:
        return drift_pb2.DELAY_REASON_BLOCKED, f"is blocked: {blocker}"
    return drift_pb2.DELAY_REASON_ROLLOUT, "has not been rolled out to this node yet"


def _approval_delays(node: AssignedNode) -> Iterator[DriftDelay]:
    for policy, history in node.assignments.histories.items():
        latest = history.latest
        if (
            latest is not None
            and latest is not history.current
            and not latest.is_approved
            and not node.holds(policy, latest.id)
        ):
            yield _delay(drift_pb2.DELAY_REASON_APPROVAL, policy, latest, "awaits approval")


def _delay(reason: drift_pb2.DelayReason, policy: str, revision: Revision, text: str) -> DriftDelay:
    message = f"revision {revision.id} of {revision.owner}/{revision.policy} {text}"
    return DriftDelay(reason=reason, policy=policy, revision=revision.id, message=message)
