"""Summarizes a node's progress with each policy. The read model stores it, so rollouts can count nodes cheaply."""

from collections.abc import Iterable, Set

from controller.fleet.assignment.assigned import AWAITS_PINS, AssignedNode, MergeResult
from controller.fleet.assignment.guard import OVERRIDE, may_have_own_configuration
from controller.fleet.assignment.queueing import compute_queue
from controller.fleet.assignment.record import Step, find_step
from controller.fleet.assignment.rules import choose_rollback, id_or_empty
from controller.fleet.assignment.unwanted_revisions import explain_unwanted_step, find_replacement_pin
from controller.fleet.revisions.revision import Revision
from souverix.internal.v1.assignment_pb2 import NodePolicyStatus, NodePolicyStatuses


def serialize_policy_statuses(node: AssignedNode) -> bytes:
    """Serializes the node's status for each staged policy."""
    pending_names, ignored_names = _find_pending_components(node), list_ignored_components(node)
    policy_statuses = NodePolicyStatuses(
        pending_unstaged_policies=sorted(
            policy.name
            for policy in node.effective.policies
            if policy.name not in node.assignments.staged and not pending_names.isdisjoint(policy.spec.components)
        ),
        blocked_components=sorted(node.rendered.guarded.keys() - _find_briefly_guarded_components(node)),
        outdated_components=sorted(filter(node.report.component, pending_names)),
        ignored_components=ignored_names,
        lacks_updaters=bool(ignored_names) and not node.report.actual.stores_documents,
        needs_reassignment=node.has_tags_to_record
        or bool(node.find_lost_pin() or find_replacement_pin(node))
        or compute_queue(node) != node.record.queued_components,
    )
    if node.unexplained_components:
        policy_statuses.held_changes = node.describe_held_changes()
    if not node.assignments.staged:
        return policy_statuses.SerializeToString()
    failed_components = node.failed_components()
    assigned_merge = MergeResult(node.effective, node.rendered.guarded)
    for policy, history in node.assignments.staged.items():
        revisions = (node.pinned_revision(policy), id_or_empty(history.current), id_or_empty(history.stable))
        if _is_joining(node, history.target):
            status = NodePolicyStatus(target=id_or_empty(history.target), changes=True, blocker=AWAITS_PINS)
            policy_statuses.policies[policy].CopyFrom(status)
        elif node.is_leaving(policy):
            status = NodePolicyStatus(pinned=revisions[0], target=id_or_empty(history.target), is_leaving=True)
            status.components.extend(sorted(node.find_queued_components(policy)))
            policy_statuses.policies[policy].CopyFrom(status)
        elif any(node.is_selected_by(policy, revision) for revision in revisions):
            policy_statuses.policies[policy].CopyFrom(
                _build_policy_status(node, policy, assigned_merge, failed_components, pending_names)
            )
    return policy_statuses.SerializeToString(deterministic=True)


def _is_joining(node: AssignedNode, revision: Revision | None) -> bool:
    """Returns whether a revision selects the node only by its current tags. The rollout must wait for the node."""
    if not node.awaits_pins or revision is None or revision.is_deletion:
        return False
    return node.current_declaration.matches(revision.spec) and not node.declaration.matches(revision.spec)


def list_ignored_components(node: AssignedNode) -> list[str]:
    """Returns the components that have a spec, but that the node can neither update nor install."""
    specs, report = node.rendered.components, node.report
    return sorted(
        name for name, spec in specs.items() if report.is_missing(name) and report.expected_state(name, spec) is None
    )


def _find_pending_components(node: AssignedNode) -> set[str]:
    """Returns the components that the node can apply, but has neither applied nor runs."""
    if not (names := node.unapplied_components()):
        return set()
    expected_states = node.expected_components(node.rendered, names)
    pending_names = {component.name for component in expected_states if not node.is_running(component)}
    return pending_names | _find_briefly_guarded_components(node)


def _find_briefly_guarded_components(node: AssignedNode) -> frozenset[str]:
    """Returns the guarded components that can be released without a user: the held and the uninspected ones."""
    rendered = node.rendered
    states = map(node.report.get_component_state, rendered.guarded)
    return rendered.held | {
        state.name for state in states if may_have_own_configuration(state) and not state.config_hash
    }


def _explain_unapplied(node: AssignedNode, names: Iterable[str]) -> str:
    """Returns why the report does not show the assigned spec of the named components, or an empty string."""
    specs = node.rendered.components
    for name in sorted(name for name in names if name in specs):
        if not node.report.actual.ByteSize():
            return "the node has not reported its state yet"
        if (expected := node.report.expected_state(name, specs[name])) is None:
            return f"the node does not have the component {name}"
        if not node.is_running(expected):
            return f"{name} differs from its assigned spec; see the node's drift"
    return ""


def _is_change_guarded(node: AssignedNode, policy: str) -> bool:
    """Returns whether the guard keeps the node from running part of a rollout's untested change.

    A step records this too, but not if it starts when nothing is left to test. For example, a zone that is updated
    after a promotion, and then becomes an air-gapped site, must test the revision after all.
    """
    names = node.assignments.get_untested_change(policy).components & node.rendered.guarded.keys()
    return not all(node.runs_spec(name, node.effective.desired.components.get(name)) for name in names)


def _build_policy_status(
    node: AssignedNode, policy: str, assigned_merge: MergeResult, failed_names: Iterable[str], pending_names: Set[str]
) -> NodePolicyStatus:
    """Builds the node's rollout status for one staged policy."""
    history, pinned_id = node.assignments.histories[policy], node.pinned_revision(policy)
    pinned_revision, target = node.assignments.revision(policy, pinned_id), id_or_empty(history.target)
    status = NodePolicyStatus(pinned=pinned_id, target=target, holds_target=node.holds_target(policy))
    status.partial_reason = node.explain_partial_change(policy)
    if not status.holds_target:
        status.components.extend(component.name for component in node.find_components_to_update(policy, target))
        status.changes = bool(status.components or node.explain_held_update(policy, target))
        status.blocker = node.explain_blocked_update(policy, target) or explain_unwanted_step(
            node, policy, target, list(status.components)
        )
    if pinned_revision is not None and pinned_revision.is_aborted:
        previous_id = (find_step(node.record, policy) or Step()).previous_revision
        rollback_id = choose_rollback(history, pinned_revision, previous_id)
        rollback = node.find_components_to_update(policy, rollback_id)
        status.rollback_components.extend(component.name for component in rollback)
        status.is_rollback_held = bool(node.explain_held_update(policy, rollback_id))
    if history.target is not None and node.is_selected_by(policy, target):
        target_result, declared_components = assigned_merge, history.target.spec.components
        if pinned_id != target:
            effective = node.effective_with(policy, target)
            target_result = MergeResult(effective, node.render(effective).guarded)
        status.guarded = next(
            (reason for name, reason in target_result.guarded.items() if name in declared_components), ""
        )
        if status.holds_target:
            status.unapplied = _explain_unapplied(node, declared_components)
            status.is_pending = not pending_names.isdisjoint(declared_components)
            status.is_change_guarded = bool(status.guarded) and _is_change_guarded(node, policy)
            if node.unexplained_components and (names := node.rendered.held.intersection(declared_components)):
                status.restore_hold = target_result.guarded.get(min(names), "")
        status.has_failed = any(name in declared_components for name in failed_names)
        source = target_result.overriding_source(policy)
        status.overridden_by = OVERRIDE if source == node.subject else source
        status.is_version_overridden = bool(source) and target_result.has_other_version(policy)
    return status
