"""Withdraws postponed steps: those that a hook or a soak delays, or that a freeze or window has kept from their node.

A step also counts as postponed if its redundancy group stops allowing it while the node is downloading or staging it,
or if its revision is superseded before the node has started to apply it.

Invariant: a step keeps its pin and its slot until the node has confirmed that it did not start.

A drain can end at any moment, so a withdrawal has two phases. First, `Step.withdrawal_reason` is recorded. The node's
desired state then omits the step's components, or names its command as withdrawn. The request is thus derived from the
log, and survives failovers and reconnections. Second, the node either confirms the cancellation, and the assignment
returns to its state before the step, or reports that it has started, and the step continues.
"""

from typing import Final

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.record import ON_TRACK, Step, drop_steps, get_replaced_revision
from controller.fleet.assignment.redundancy_groups import (
    FindLabelledNodes,
    Touched,
    find_group,
    find_group_rule,
    find_group_wait,
    find_touched_components,
)
from controller.fleet.assignment.rules import choose_rollback, id_or_empty
from controller.fleet.assignment.states import StepPhase
from controller.fleet.desired.change_rules import ChangeVerdict, check_change_allowed, check_levels
from controller.fleet.rollouts.exceptions import get_excepted_groups, get_restrictions
from controller.fleet.rollouts.jobs import read_job
from controller.fleet.state_view import set_time

#: The polling interval for the redundancy group of a postponed step, whose members can be in any domain.
GROUP_RECHECK_MS: Final = 2_000

_REPLACED: Final = ChangeVerdict(("the revision was aborted or replaced",), None)


def check_may_start(node: AssignedNode, step: Step, now_ms: int, find_nodes: FindLabelledNodes) -> ChangeVerdict:
    """Returns why a postponed step may no longer start, or else when to check again.

    These rules must not be stricter than those for starting a step, or the step would start again immediately.
    """
    verdict = _check_rollout(node, step, now_ms)
    if verdict.reasons:
        return verdict
    reasons, recheck_ms = check_group(node, step, now_ms, find_nodes)
    return ChangeVerdict(reasons, None if reasons else min(filter(None, (verdict.until_ms, recheck_ms)), default=None))


def check_group(node: AssignedNode, step: Step, now_ms: int, find_nodes: FindLabelledNodes) -> ChangeVerdict:
    """Returns why a node's redundancy group, if any, does not allow a step, or else when to check again."""
    state_view, domain, node_id = node.state_view, node.domain, node.subject.partition("/")[2]
    if find_group(state_view, find_group_rule(state_view, domain), domain, node_id) is None:
        return ChangeVerdict((), None)
    excepted_groups = get_excepted_groups(state_view, domain, step.source, now_ms)
    if wait := find_group_wait(state_view, find_nodes, domain, node_id, _find_touched(node, step), excepted_groups):
        reason = f"too many members of redundancy group {wait.group.name} are unavailable"
        return ChangeVerdict((reason,), None)
    return ChangeVerdict((), now_ms + GROUP_RECHECK_MS)


def is_superseded(node: AssignedNode, step: Step) -> bool:
    """Returns whether a step's revision was aborted, undone or replaced, so that its update should no longer start.

    An ordinary edit does not supersede a stable revision or an undo, so that it cannot hold up a fix. Nothing
    supersedes the rollback of an aborted revision.
    """
    history, revision = node.assignments.staged.get(step.source), node.assignments.revision(step.source, step.revision)
    if history is None or revision is None or step.is_urgent or _is_rollback(node, step):
        return False
    if (target := history.target) is not None and target.id == revision.id:
        return target.is_being_undone
    is_undone = target is not None and history.has_undo_between(revision, target)
    return is_undone or revision.is_aborted or not (revision.is_stable or revision.is_undo)


def _find_touched(node: AssignedNode, step: Step) -> Touched:
    if not step.command_id:
        return [component.name for component in step.components]
    job = read_job(node.state_view, step.source, node.domain)
    return find_touched_components(job.spec.action) if job else None


def _check_rollout(node: AssignedNode, step: Step, now_ms: int) -> ChangeVerdict:
    if step.is_urgent:
        return ChangeVerdict((), None)
    if step.command_id:
        return _check_job(node, step, now_ms)
    history = node.assignments.histories.get(step.source)
    target = history.target if history else None
    revision = node.assignments.revision(step.source, step.revision)
    is_staged_undo = revision is not None and revision.is_undo and step.source in node.assignments.staged
    if is_superseded(node, step):
        return _REPLACED
    if step.revision == id_or_empty(target) or is_staged_undo:
        if target is not None and target.is_paused and not _is_rollback(node, step):
            return ChangeVerdict(("the rollout is paused",), None)
    elif history is None or not (step.revision == id_or_empty(history.stable) or _is_rollback(node, step)):
        return _REPLACED
    return check_constraints(node, step, now_ms)


def undo_step(node: AssignedNode, step: Step, now_ms: int) -> None:
    """Returns the node's record to its state before a step that never started. `step` must not be used afterwards."""
    source = step.source
    if source in node.assignments.staged and node.pinned_revision(source) == step.revision:
        if replaced_revision := get_replaced_revision(step):
            node.pin(source, replaced_revision)
        else:
            node.unpin(source)
    if step.interrupts_soak:
        _restore_overtaken_pins(node, step)
    if (replaced_step := node.record.replaced_steps.get(step.id)) is None:
        drop_steps(node.record, lambda other: other.source == source)
        return
    step.CopyFrom(replaced_step)
    step.source = source  # The policy's domain may have moved.
    if step.state == StepPhase.UPDATING.value:
        set_time(step.start_time, now_ms)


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


def _is_rollback(node: AssignedNode, step: Step) -> bool:
    """Returns whether a policy step returns its node from an aborted revision, despite any pause."""
    replaced = node.assignments.revision(step.source, get_replaced_revision(step))
    history = node.assignments.histories[step.source]
    return (
        replaced is not None
        and replaced.is_aborted
        and step.revision == choose_rollback(history, replaced, step.revision)
    )


def _check_job(node: AssignedNode, step: Step, now_ms: int) -> ChangeVerdict:
    job = read_job(node.state_view, step.source, node.domain)
    if job is None or job.expire_ms != step.expire_time.ToMilliseconds() or job.has_expired(now_ms):
        return ChangeVerdict(("the job has expired or was deleted",), None)
    if job.decisions.has_abort or job.decisions.is_paused:
        state = "aborted" if job.decisions.has_abort else "paused"
        return ChangeVerdict((f"the job is {state}",), None)
    verdict = check_constraints(node, step, now_ms)
    return ChangeVerdict(verdict.reasons, min(verdict.until_ms or job.expire_ms, job.expire_ms))


def check_constraints(node: AssignedNode, step: Step, now_ms: int) -> ChangeVerdict:
    """Checks the freezes and constraints that apply to a step's policy or job, which may have an exception."""
    levels, exception_end_ms = get_restrictions(node.state_view, node.domain, step.source, now_ms)
    if exception_end_ms is None:
        is_rollback = step.source in node.assignments.histories and _is_rollback(node, step)
        return check_change_allowed(
            node.state_view, node.domain, node.subject, node.desired, now_ms, is_rollback=is_rollback
        )
    reasons, until_ms = check_levels(levels, now_ms)
    return ChangeVerdict(reasons, min(until_ms or exception_end_ms, exception_end_ms))
