"""Undoes a step that was withdrawn, because the gate stopped it before the node had started it.

Invariant: a step keeps its pin and its slot until the node has confirmed that it did not start.

A drain can end at any moment, so a withdrawal has two phases. First, `Step.withdrawal_reason` is recorded. The node's
desired state then omits the step's components, or names its command as withdrawn. The request is thus derived from the
log, and survives failovers and reconnections. Second, the node either confirms the cancellation, and the assignment
returns to its state before the step, or reports that it has started, and the step continues.
"""

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.record import ON_TRACK, Step, drop_steps, get_replaced_revision
from controller.fleet.assignment.soaks import parse_attempt
from controller.fleet.assignment.states import StepPhase
from controller.fleet.state_view import set_time


def undo_step(node: AssignedNode, step: Step, now_ms: int) -> None:
    """Returns the node's record to its state before a step that never started. `step` must not be used afterwards."""
    source = step.source
    if source in node.assignments.staged and node.pinned_revision(source) == step.revision:
        if replaced_revision := _find_revision_to_keep(node, step):
            node.pin(source, replaced_revision)
        else:
            node.unpin(source)
    node.record.queued_components.update(step.dequeued_components)
    if step.interrupts_soak:
        _restore_overtaken_pins(node, step)
    if (replaced_step := node.record.replaced_steps.get(step.id)) is None:
        drop_steps(node.record, lambda other: other.source == source)
        return
    step.CopyFrom(replaced_step)
    step.source = source  # The policy's domain may have moved.
    if step.state == StepPhase.UPDATING.value:
        set_time(step.start_time, now_ms)


def _find_revision_to_keep(node: AssignedNode, step: Step) -> str:
    """Returns the ID of the revision that a node has without a withdrawn step, or an empty string for none.

    The step may have replaced one that seemed not to have started. For example, revision 3 replaces the step from 1 to
    2 just as the node starts it. If revision 3 is then withdrawn, pinning revision 1 would downgrade the node.
    """
    names, replaced_id = [component.name for component in step.components], get_replaced_revision(step)
    attempts = (update.attempt for name in names for update in node.report.get_component_state(name).updates[:1])
    started_ids = (revision_id for source, revision_id in map(parse_attempt, attempts) if source == step.source)
    for revision_id in (replaced_id, *(item for item in started_ids if node.assignments.revision(step.source, item))):
        if all(map(node.is_running, node.expected_components(node.render_with(step.source, revision_id), names))):
            return revision_id
    return replaced_id


def _restore_overtaken_pins(node: AssignedNode, step: Step) -> None:
    """Pins the revisions that a step has reverted, so that the node does not roll them back outside any step."""
    names = {component.name for component in step.components}
    for other in node.record.steps:
        if (
            other.source != step.source
            and other.source in node.assignments.staged
            and other.state in ON_TRACK
            and node.is_at_revision(other.source, other.previous_revision)
            and any(component.name in names for component in other.components)
            and node.report.matches_all(other.components)
        ):
            node.pin(other.source, other.revision)
