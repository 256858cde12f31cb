"""Explains why a node has not yet been assigned the state that its policies declare.

The messages never quote the reason for a pause or abort, which can mention nodes that the caller is not allowed to see.
"""

from collections.abc import Iterator

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.backlog_holds import AWAITS_BACKLOG
from controller.fleet.assignment.record import open_steps
from controller.fleet.assignment.redundancy_groups import find_group, find_group_rule, read_permit
from controller.fleet.assignment.soaks import check_soaks, find_awaited_soak, find_step_soak, find_withheld_edits
from controller.fleet.configuration_drift import FieldDifference
from controller.fleet.desired.change_rules import check_change_allowed, check_levels
from controller.fleet.revisions.revision import Revision
from controller.fleet.rollouts.gates import get_revision_restrictions, why_release_changed
from controller.fleet.state_view import summarize_names
from controller.fleet.twin.compliance import find_drift_sources
from controller.fleet.twin.component_drift import DriftObject
from controller.fleet.twin.drift import MAX_DETAILS, NodeDrift
from souverix.v1 import drift_pb2
from souverix.v1.drift_pb2 import DriftDelay

_MAX_NAMED_COMPONENTS = 5


def explain_delays(drift: NodeDrift) -> list[DriftDelay]:
    """Returns the reasons why desired changes have not been rolled out to a node yet."""
    delays = [*_iter_assignment_delays(drift), *_iter_unmanaged_delays(drift), *_iter_approval_delays(drift.node)]
    for delay in delays:
        del delay.fields[MAX_DETAILS:]
    return delays


def _iter_assignment_delays(drift: NodeDrift) -> Iterator[DriftDelay]:
    node, unassigned_drift = drift.node, [item for item in drift.objects if not item.is_assigned]
    if blocker := node.blocker:
        fields = [item.field for item in drift.objects]
        yield DriftDelay(reason=drift_pb2.DELAY_REASON_BLOCKED, message=blocker, fields=fields)
        return
    for component, message in sorted(drift.guarded.items()):
        fields = [item.field for item in unassigned_drift if item.governed.component == component]
        reason = drift_pb2.DELAY_REASON_HELD if component in drift.held else drift_pb2.DELAY_REASON_GUARDED
        yield DriftDelay(reason=reason, message=message, fields=fields)
    unassigned_drift = [item for item in unassigned_drift if item.governed.component not in drift.guarded]
    held_names = node.find_backlog_held_components()
    if fields := [item.field for item in drift.objects if item.governed.component in held_names]:
        yield DriftDelay(reason=drift_pb2.DELAY_REASON_HELD, message=f"the change is {AWAITS_BACKLOG}", fields=fields)
    unassigned_drift = [item for item in unassigned_drift if item.governed.component not in held_names]
    soaks = check_soaks(node, drift.now_ms).awaited
    for step in open_steps(node.record):
        if soak := find_awaited_soak(node, step, drift.now_ms):
            soaks |= {component.name: soak for component in step.components}
    for component, soak in sorted(soaks.items()):
        if fields := [item.field for item in drift.objects if item.governed.component == component]:
            message = f"the change is waiting for {soak.describe()}"
            yield DriftDelay(reason=drift_pb2.DELAY_REASON_BLOCKED, message=message, fields=fields)
    for component, policy in sorted(find_withheld_edits(node).items()):
        if fields := [item.field for item in drift.objects if item.governed.component == component]:
            message = f"the change would repeat the failed update of {component}; retry or abort {policy}"
            yield DriftDelay(reason=drift_pb2.DELAY_REASON_BLOCKED, message=message, fields=fields)
    waiting_drift = [item for item in unassigned_drift if item.governed.component not in soaks]
    if fields := [item.field for item in waiting_drift if item.field in drift.undelivered_fields]:
        yield _explain_undelivered(node, fields, drift.now_ms)
    unassigned_drift = [item for item in unassigned_drift if item.field not in drift.undelivered_fields]
    lagging_policies = set(node.outdated_policies())
    causes = _find_delay_causes(node, unassigned_drift, lagging_policies)
    for policy, history in node.assignments.staged.items():
        if policy in lagging_policies and (revision := history.current) is not None:
            reason, text = _explain_policy_lag(node, policy, revision, drift.now_ms)
            delay = _build_delay(reason, policy, revision, text)
            delay.fields.extend(name for name, policies in causes.items() if policy in policies)
            yield delay


def _iter_unmanaged_delays(drift: NodeDrift) -> Iterator[DriftDelay]:
    """Yields one delay for all desired components that the agent cannot apply, because it has no updater for them."""
    node, unknown_fields = drift.node, set(drift.unknown)
    fields = [
        field
        for field in node.desired.contributions
        if str(field) in unknown_fields
        and node.find_missing_component(node.desired, [field.component])
        # A removed application is missing too, but node.toml does not declare applications.
        and not node.report.get_component_state(field.component).updater
    ]
    if names := sorted({field.component for field in fields}):
        message = (
            f"the agent does not manage {summarize_names(names, _MAX_NAMED_COMPONENTS)}: declare an updater in "
            "node.toml and restart the agent, or stop declaring the component for this node"
        )
        yield DriftDelay(reason=drift_pb2.DELAY_REASON_BLOCKED, message=message, fields=sorted(map(str, fields)))


def _explain_undelivered(node: AssignedNode, fields: list[str], now_ms: int) -> DriftDelay:
    verdict = check_change_allowed(node.state_view, node.domain, node.subject, node.desired, now_ms)
    if verdict.reasons:
        message = f"the change is waiting: {'; '.join(verdict.reasons)}"
        return DriftDelay(reason=drift_pb2.DELAY_REASON_BLOCKED, message=message, fields=fields)
    state_view, domain, node_id = node.state_view, node.domain, node.subject.partition("/")[2]
    group = find_group(state_view, find_group_rule(state_view, domain), domain, node_id)
    if group is not None and not read_permit(state_view, domain, node_id).components:
        message = f"the change is waiting for redundancy group {group.name}"
        return DriftDelay(reason=drift_pb2.DELAY_REASON_BLOCKED, message=message, fields=fields)
    message = "the change has not reached this node yet"
    return DriftDelay(reason=drift_pb2.DELAY_REASON_ROLLOUT, message=message, fields=fields)


def _find_delay_causes(
    node: AssignedNode, unassigned_drift: list[DriftObject], lagging_policies: set[str]
) -> dict[str, set[str]]:
    """Maps each drifting field that awaits a rollout to the policies that it is waiting for.

    `lagging_policies` are the policies whose current revision has not reached the node. A field waits for the policy
    that sets its desired value, or else for the policy that set its assigned value. If neither policy is lagging, the
    change is indirect, and the field maps to all lagging policies.
    """
    desired_sources, assigned_sources = (
        find_drift_sources(state, unassigned_drift) for state in (node.desired, node.effective)
    )
    for difference in unassigned_drift:
        if isinstance(difference.detail, FieldDifference) and difference.detail.desired is None:
            desired_sources[difference.field] = (
                assigned_sources[difference.field] & lagging_policies or desired_sources[difference.field]
            )
    return {
        name: desired_sources[name] & lagging_policies or assigned_sources[name] & lagging_policies or lagging_policies
        for name in desired_sources
    }


def _explain_policy_lag(
    node: AssignedNode, policy: str, revision: Revision, now_ms: int
) -> tuple[drift_pb2.DelayReason, str]:
    state_view, domain = node.state_view, node.domain
    if revision.is_aborted:
        return drift_pb2.DELAY_REASON_ABORTED, "was aborted"
    if revision.is_held_for_merge:
        return drift_pb2.DELAY_REASON_PAUSED, "waits for the merge with a concurrent edit"
    if revision.is_paused or why_release_changed(state_view, revision):
        return drift_pb2.DELAY_REASON_PAUSED, "is paused"
    if revision is node.assignments.histories[policy].withheld:
        text = f"is withheld from air-gapped site {revision.site} until it is stable"
        return drift_pb2.DELAY_REASON_ROLLOUT, text
    blocker = node.explain_blocked_update(policy, revision.id)
    if not blocker:
        restrictions = get_revision_restrictions(state_view, revision, domain, now_ms)
        levels = restrictions.levels
        if restrictions.has_exception:
            verdict = check_levels(levels, now_ms)
        else:
            verdict = check_change_allowed(state_view, domain, node.subject, node.desired, now_ms, levels)
        blocker = "; ".join(verdict.reasons)
    if blocker:
        return drift_pb2.DELAY_REASON_BLOCKED, f"is blocked: {blocker}"
    if soak := find_step_soak(node, policy, now_ms):
        return drift_pb2.DELAY_REASON_BLOCKED, f"is waiting for {soak.describe()}"
    return drift_pb2.DELAY_REASON_ROLLOUT, "has not been rolled out to this node yet"


def _iter_approval_delays(node: AssignedNode) -> Iterator[DriftDelay]:
    for policy, history in node.assignments.histories.items():
        latest = history.latest
        if (
            latest is not None
            and latest is not history.current
            and not latest.is_approved
            and not node.is_at_revision(policy, latest.id)
        ):
            yield _build_delay(drift_pb2.DELAY_REASON_APPROVAL, policy, latest, "awaits approval")


def _build_delay(reason: drift_pb2.DelayReason, policy: str, revision: Revision, text: str) -> DriftDelay:
    message = f"revision {revision.id} of {revision.owner}/{revision.policy} {text}"
    return DriftDelay(reason=reason, policy=policy, revision=revision.id, message=message)
