"""Builds `Drift.delays`, which relates the reasons why changes wait to the differences that they explain."""

from collections.abc import Iterator, Sequence

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.rules import id_or_empty
from controller.fleet.configuration_drift import FieldDifference
from controller.fleet.gate.case import Wait
from controller.fleet.gate.changes import Stage
from controller.fleet.gate.pending_changes import PendingChange
from controller.fleet.state_view import summarize_names
from controller.fleet.twin.compliance import find_drift_sources
from controller.fleet.twin.component_drift import DriftObject
from controller.fleet.twin.drift import MAX_DETAILS, NodeDrift
from souverix.v1 import drift_pb2
from souverix.v1.drift_pb2 import DriftDelay

_MAX_NAMED_COMPONENTS = 5


#: The coarser reason that a delay has for a wait. It is BLOCKED for all others.
_DELAY_REASONS = {
    drift_pb2.WAIT_REASON_APPROVAL: drift_pb2.DELAY_REASON_APPROVAL,
    drift_pb2.WAIT_REASON_ABORT: drift_pb2.DELAY_REASON_ABORTED,
    drift_pb2.WAIT_REASON_PAUSE: drift_pb2.DELAY_REASON_PAUSED,
    drift_pb2.WAIT_REASON_RESTORE_HOLD: drift_pb2.DELAY_REASON_HELD,
    drift_pb2.WAIT_REASON_BACKLOG_HOLD: drift_pb2.DELAY_REASON_HELD,
    drift_pb2.WAIT_REASON_QUARANTINE: drift_pb2.DELAY_REASON_CONNECTION,
    drift_pb2.WAIT_REASON_MAINTENANCE: drift_pb2.DELAY_REASON_CONNECTION,
    drift_pb2.WAIT_REASON_OFFLINE: drift_pb2.DELAY_REASON_CONNECTION,
    drift_pb2.WAIT_REASON_OTHER_UPDATE: drift_pb2.DELAY_REASON_ROLLOUT,
    drift_pb2.WAIT_REASON_CONDITION: drift_pb2.DELAY_REASON_ROLLOUT,
    drift_pb2.WAIT_REASON_WAVE: drift_pb2.DELAY_REASON_WAVE,
    drift_pb2.WAIT_REASON_SLOT: drift_pb2.DELAY_REASON_SLOT,
}

#: The reasons that differ for a revision that is not assigned yet, and for an assigned spec.
_REVISION_REASONS = _DELAY_REASONS | {drift_pb2.WAIT_REASON_GROUP: drift_pb2.DELAY_REASON_ROLLOUT}
_SPEC_REASONS = _DELAY_REASONS | {drift_pb2.WAIT_REASON_GUARD: drift_pb2.DELAY_REASON_GUARDED}

#: What a delay says about a revision. It "has not been rolled out to this node yet" for all other reasons.
_PREDICATES = {
    drift_pb2.DELAY_REASON_APPROVAL: "awaits approval",
    drift_pb2.DELAY_REASON_ABORTED: "was aborted",
    drift_pb2.DELAY_REASON_PAUSED: "is paused",
    drift_pb2.DELAY_REASON_BLOCKED: "is blocked",
    drift_pb2.DELAY_REASON_HELD: "is held",
}


def explain_delays(drift: NodeDrift, changes: Sequence[PendingChange]) -> list[DriftDelay]:
    """Returns why a node lacks its declared state. `changes` are the result of `list_declared_changes`."""
    steps = [item for item in changes if item.change.source and item.change.stage is Stage.PROPOSED]
    if blocker := drift.node.blocker:
        fields = [item.field for item in drift.objects]
        delays = [DriftDelay(reason=drift_pb2.DELAY_REASON_BLOCKED, message=blocker, fields=fields)]
    else:
        delays = list(_iter_spec_delays(drift, [item for item in changes if item not in steps]))
    delays += [*_iter_revision_delays(drift, steps), *_iter_unmanaged_delays(drift)]
    for delay in delays:
        del delay.fields[MAX_DETAILS:]
    return delays


def _iter_spec_delays(drift: NodeDrift, changes: Sequence[PendingChange]) -> Iterator[DriftDelay]:
    """Yields the delays of the node's assigned spec."""
    unexplained_fields = [item.field for item in drift.objects if item.field in drift.undelivered_fields]
    for change, waits in changes:
        for wait in waits:
            reason, names = _SPEC_REASONS.get(wait.reason, drift_pb2.DELAY_REASON_BLOCKED), wait.components
            is_guarded = wait.reason in (drift_pb2.WAIT_REASON_GUARD, drift_pb2.WAIT_REASON_RESTORE_HOLD)
            fields = [
                item.field
                for item in drift.objects
                if item.governed.component in (names or change.components or ())
                and (names or item.is_assigned or item.field in drift.undelivered_fields)
            ]
            if fields or is_guarded:
                message = _describe_spec_wait(wait)
                yield DriftDelay(reason=reason, message=message, fields=fields)
                unexplained_fields = [field for field in unexplained_fields if field not in fields]
    if unexplained_fields:
        message = "the change has not reached this node yet"
        yield DriftDelay(reason=drift_pb2.DELAY_REASON_ROLLOUT, message=message, fields=unexplained_fields)


def _describe_spec_wait(wait: Wait) -> str:
    if wait.reason == drift_pb2.WAIT_REASON_SOAK:
        return f"the change is {wait.message}"
    if wait.group is not None:
        return f"the change is waiting for redundancy group {wait.group.group.name}: {wait.message}"
    return wait.message if wait.components else f"the change is waiting: {wait.message}"


def _iter_revision_delays(drift: NodeDrift, steps: Sequence[PendingChange]) -> Iterator[DriftDelay]:
    """Yields one delay for each declared revision that is not assigned to the node."""
    node, lagging_policies = drift.node, set(drift.node.outdated_policies())
    unassigned_drift = [
        item
        for item in drift.objects
        if not (item.is_assigned or item.governed.component in drift.guarded or item.field in drift.undelivered_fields)
    ]
    causes = _find_delay_causes(node, unassigned_drift, lagging_policies)
    for change, waits in steps:
        history = node.assignments.histories[change.source]
        if change.revision == id_or_empty(history.current) and change.source in lagging_policies and not node.blocker:
            fields = [name for name, policies in causes.items() if change.source in policies]
        elif any(wait.reason == drift_pb2.WAIT_REASON_APPROVAL for wait in waits):
            fields = []
        else:
            continue
        reason = next(map(_get_revision_reason, waits), drift_pb2.DELAY_REASON_ROLLOUT)
        predicate = _PREDICATES.get(reason, "has not been rolled out to this node yet")
        details = "; ".join(filter(None, map(_describe_detail, waits)))
        message = ": ".join(
            filter(None, (f"revision {change.revision} of {history.owner}/{history.policy} {predicate}", details))
        )
        yield DriftDelay(reason=reason, policy=change.source, revision=change.revision, message=message, fields=fields)


def _get_revision_reason(wait: Wait) -> drift_pb2.DelayReason:
    """A revision that waits for the pause of another policy is not paused itself."""
    if wait.other_policy:
        return drift_pb2.DELAY_REASON_BLOCKED
    return _REVISION_REASONS.get(wait.reason, drift_pb2.DELAY_REASON_BLOCKED)


def _describe_detail(wait: Wait) -> str:
    """Returns a wait's message, unless it only repeats one of `_PREDICATES`."""
    is_repetition = wait.message in ("the rollout is paused", "the rollout is aborted")
    return "" if is_repetition or wait.reason == drift_pb2.WAIT_REASON_APPROVAL else wait.message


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
