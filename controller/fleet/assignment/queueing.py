"""Queues the changes that a running node is assigned outside a step, so that they still take a slot.

Invariant: a *queued* component changes only in a step, unless it is down or an override sets its version.

Otherwise, one write could restart all nodes of a staged policy at once:

    a component is queued                                    the write that would release it
    when a retag removes or replaces its policy              The retag itself.
    while its domain is observe-only                         `set domain --no-observe-only`
    while it is held after a restore                         `command apply-desired --lift-hold`
    while the guard withholds it, such as from a downgrade   The removal of a release's irreversible mark.

The assigned spec does not wait, so the step delivers it as a whole. The step takes the component out of the queue, and
its withdrawal puts it back. A node that leaves a policy ignores that policy's waves and pauses, like a rollback.
"""

from collections.abc import Iterable

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.unstaged import find_lacking_components
from controller.fleet.desired.effective import EffectiveState


def queue_retagged_components(node: AssignedNode, old_state: EffectiveState, policies: Iterable[str]) -> None:
    """Queues the components that a retag changes, under one of the staged `policies` that it adds or removes.

    A removed policy is preferred. A node that already holds one of that policy's slots does not wait for another.
    """
    old_specs, new_specs = old_state.desired.components, node.effective.desired.components
    names, sources = set(policies), dict[str, str]()
    for policy in (*node.effective.policies, *old_state.policies):
        if policy.name in names:
            sources |= dict.fromkeys(policy.spec.components, policy.name)
    for name, source in sources.items():
        if old_specs.get(name) != new_specs.get(name) and _is_installed(node, name) and not node.has_slot(source):
            node.record.queued_components[name] = source


def compute_queue(node: AssignedNode) -> dict[str, str]:
    """Returns what `NodeAssignment.queued_components` should be, given the node's latest report."""
    queue = dict(node.record.queued_components)
    is_observed_only = any(level.blocker for level in node.assignments.constraint_levels)
    if not (node.assignments.staged and (queue or is_observed_only or node.rendered.guarded)) or node.blocker:
        return queue if node.assignments.staged else {}
    specs = node.effective.desired.components
    queue = {
        name: policy
        for name, policy in queue.items()
        if policy in node.assignments.staged and not node.runs_spec(name, specs.get(name))
    }
    # A failed step is repeated only by a retry.
    names = set(specs if is_observed_only else node.rendered.guarded) - node.failed_components().keys()
    names = {name for name in names if _is_installed(node, name)}
    for policy in node.assignments.staged:
        for name in find_lacking_components(node, policy, names - queue.keys(), {}):
            queue[name] = policy
    return queue


def _is_installed(node: AssignedNode, name: str) -> bool:
    """A first installation interrupts no service."""
    state = node.report.get_component_state(name)
    return bool(state.version or state.config_hash)
