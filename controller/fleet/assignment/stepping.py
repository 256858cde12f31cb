"""Starts a step on one node.

These functions modify `AssignedNode.record`. The caller checks the wave, asks the gate, and writes the record.
"""

import enum
from collections.abc import Sequence
from typing import Final

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.evidence import has_rolled_back, is_down
from controller.fleet.assignment.record import (
    LAST_GENERATION,
    Step,
    drop_steps,
    find_step,
    get_replaced_revision,
    is_job_step_retried,
    is_withdrawable,
    read_assignment,
)
from controller.fleet.assignment.rules import choose_rollback
from controller.fleet.assignment.soaks import find_soaks, is_soaking, list_other_steps, may_interrupt
from controller.fleet.assignment.states import AWAITING_RESULT, IN_PROGRESS, UNAVAILABLE
from controller.fleet.state_view import committed_state, set_time
from federation.events.aspects import PLACEMENT
from souverix.internal.v1.assignment_pb2 import STEP_STATE_SUCCEEDED, STEP_STATE_UPDATING, StepComponent
from souverix.trust.secret_values import PREFIX
from souverix.v1.node_pb2 import RUNTIME_HEALTH_FAILED, DesiredState

#: The size limit of `Step.start_override`. An assignment is rewritten whenever one of its steps changes state.
MAX_RETAINED_OVERRIDE_BYTES: Final = 8 * 1024


class StartResult(enum.Enum):
    """The result of trying to start a step."""

    #: The record is unchanged.
    NOTHING = enum.auto()
    #: The record has changed, but the node needs no update.
    PINNED = enum.auto()
    TOOK_SLOT = enum.auto()
    #: The step replaced an earlier step and inherited its slot.
    KEPT_SLOT = enum.auto()


def start_step(
    node: AssignedNode, policy: str, revision: str, *, wave: int, is_wave_by_id: bool, has_free_slot: bool, now_ms: int
) -> StartResult:
    """Pins a revision of a staged policy, and starts an update step if the node must be updated.

    Does nothing if the disruption budget has no free slot for the node. A change that cannot wait overtakes the soak of
    another policy.

    Args:
        node: The node, whose record is modified in place.
        policy: The policy's resource name.
        revision: The revision ID, from `choose_revision`.
        wave: The zero-based index of the node's wave.
        is_wave_by_id: Whether the wave has no filter, so that membership can be recomputed from the node ID.
        has_free_slot: Whether a disruption budget slot is available for the node.
    """
    if node.is_at_revision(policy, revision) and not (node.awaits_retry(policy) or node.find_queued_components(policy)):
        return StartResult.NOTHING
    last_step = find_step(node.record, policy) or Step()
    in_flight = [component.name for component in last_step.components if last_step.state in IN_PROGRESS]
    interrupts_soak = _interrupts_soak(node, policy, revision, last_step, now_ms)
    awaits_soak = is_soaking(last_step) and not interrupts_soak
    components = node.find_components_to_update(policy, revision, () if awaits_soak else in_flight)
    history = node.assignments.histories[policy]
    if not components:
        node.pin(policy, revision)
        last_step.local_retries = history.local_retries
        if in_flight and node.expected_components(node.rendered, in_flight):
            # The update in progress has the same spec, so its result applies to the new revision.
            last_step.revision, last_step.wave, last_step.is_wave_by_id = revision, wave, is_wave_by_id
            last_step.is_partial = node.is_partial_update(policy, revision, last_step.components)
        return StartResult.PINNED
    has_slot = last_step.state in UNAVAILABLE
    if awaits_soak or not (has_slot or has_free_slot):
        return StartResult.NOTHING
    if taken_names := _take_over_soaks(node, policy, revision, components, now_ms):
        components = node.find_components_to_update(policy, revision, (*in_flight, *taken_names))
        interrupts_soak = True
    pinned_id = node.pinned_revision(policy)
    rolls_back = is_rollback(node, policy, pinned_id, revision, last_step.previous_revision)
    is_unfinished = last_step.revision == pinned_id and not last_step.has_succeeded
    _record_health(node, policy, components, last_step)
    step = Step(
        source=policy,
        revision=revision,
        previous_revision=last_step.previous_revision if is_unfinished else pinned_id,
        wave=wave,
        is_wave_by_id=is_wave_by_id,
        known_report_time=node.report.actual.report_time,
        components=_sort_components(components, history.strategy.component_order, reverse=rolls_back),
        is_urgent=rolls_back and has_slot,
        interrupts_soak=interrupts_soak,
        is_partial=node.is_partial_update(policy, revision, components),
        local_retries=history.local_retries,
    )
    _retain_declaration(node, step, last_step)
    step.unconfigured_components.extend(
        last_step.unconfigured_components if last_step.state and is_unfinished else _list_unconfigured(node, components)
    )
    is_pin_unapplied = is_withdrawable(last_step) and last_step.revision == pinned_id
    replaced_id = get_replaced_revision(last_step) if is_pin_unapplied else pinned_id
    if replaced_id != step.previous_revision:
        step.replaced_revision = replaced_id
    if is_withdrawable(last_step):
        step.dequeued_components.update(last_step.dequeued_components)
    for name in node.record.queued_components.keys() & {component.name for component in components}:
        step.dequeued_components[name] = node.record.queued_components.pop(name)
    node.pin(policy, revision)
    return _add_step(node, step, now_ms)


def start_job_step(
    node: AssignedNode,
    job: str,
    revision: str,
    command_id: str,
    *,
    wave: int,
    is_wave_by_id: bool,
    expire_ms: int,
    now_ms: int,
    local_retries: int = 0,
) -> StartResult:
    """Starts the step in which a node runs a job's command, unless the node has already run it.

    `job` is a resource name, and `expire_ms` is the job's deadline. A retry has a different `revision` or more
    `local_retries`, and repeats only unsuccessful steps.

    Returns PINNED if the node's former domain has already sent the command.
    """

    def is_done(step: Step) -> bool:
        is_retried = is_job_step_retried(step, revision, local_retries)
        # Compare deadlines to distinguish this job from a deleted job with the same name.
        return step.expire_time.ToMilliseconds() == expire_ms and not is_retried

    last_step = find_step(node.record, job)
    if last_step is not None and (last_step.state in IN_PROGRESS or is_done(last_step)):
        return StartResult.NOTHING
    if last_step is None and (former_step := _find_step_in_former_domain(node, job)) and is_done(former_step):
        node.record.steps.append(former_step)
        return StartResult.PINNED
    step = Step(
        source=job,
        revision=revision,
        wave=wave,
        is_wave_by_id=is_wave_by_id,
        command_id=command_id,
        local_retries=local_retries,
    )
    set_time(step.expire_time, expire_ms)
    return _add_step(node, step, now_ms)


def _list_unconfigured(node: AssignedNode, components: Sequence[StepComponent]) -> list[str]:
    """Returns the components to which a step gives their first declared configuration."""
    states = (node.report.get_component_state(component.name) for component in components if component.config_hash)
    return [
        state.name
        for state in states
        if state.name and not (state.configuration_was_declared or state.configuration_was_declared_earlier)
    ]


def _retain_declaration(node: AssignedNode, step: Step, last_step: Step) -> None:
    """Stores what an urgent rollback needs to leave out later edits of the node (`urgent_rollbacks.py`)."""
    if step.is_urgent:
        override = last_step.start_override
        if last_step.HasField("start_tags"):
            step.start_tags.CopyFrom(last_step.start_tags)
    else:
        specs = node.declaration.override.components
        override = DesiredState(
            components={item.name: specs[item.name] for item in step.components if item.name in specs}
        )
    # A secret that is removed from the override must not stay in the node's state.
    if 0 < override.ByteSize() <= MAX_RETAINED_OVERRIDE_BYTES and PREFIX.encode() not in override.SerializeToString():
        step.start_override.CopyFrom(override)


def _interrupts_soak(node: AssignedNode, policy: str, revision: str, last_step: Step, now_ms: int) -> bool:
    """Returns whether the node may be soaking an update that a step to `revision` must not wait for."""
    if last_step.interrupts_soak and last_step.state in AWAITING_RESULT:
        return True  # The node may not have received the last step.
    history, pinned_id = node.assignments.histories[policy], node.pinned_revision(policy)
    may_be_soaking = last_step.state in UNAVAILABLE or (
        bool(soaks := find_soaks(node))
        and any(component.name in soaks for component in node.find_components_to_update(policy, revision))
    )
    return may_be_soaking and may_interrupt(node.state_view, history, pinned_id, revision, now_ms)


def _take_over_soaks(
    node: AssignedNode, policy: str, revision: str, components: Sequence[StepComponent], now_ms: int
) -> list[str]:
    """Interrupts other policies' soaking steps that share a component with a new step. Returns all their components.

    Each of those policies returns to its previous revision if it can, so that an urgent fix does not depend on an
    untested change. Its step keeps the slot until the node has rolled back, and its rollout repeats the step later.
    """
    names, taken_names = {component.name for component in components}, []
    for step in list_other_steps(node.record, policy):
        step_names = [component.name for component in step.components]
        if names.isdisjoint(step_names):
            continue
        taken_names += step_names
        if not _can_revert(node, step, now_ms):
            continue
        guarded_names = node.render_with(policy, revision).guarded.keys()
        if step.previous_revision:
            node.pin(step.source, step.previous_revision)
        else:
            node.unpin(step.source)
        # For example, the soaking release is irreversible, or the previous revision hides the urgent change.
        is_guarded = not node.render_with(policy, revision).guarded.keys() <= guarded_names
        if (
            is_guarded
            or node.explain_blocked_update(policy, revision)
            or not node.differing_components(policy, revision)
        ):
            node.pin(step.source, step.revision)
    return taken_names


def _can_revert(node: AssignedNode, step: Step, now_ms: int) -> bool:
    """Returns whether a soaking step is an ordinary update, whose previous revision is safe to return to."""
    history, previous_id = node.assignments.staged.get(step.source), step.previous_revision
    if history is None or node.pinned_revision(step.source) != step.revision:
        return False
    is_repair = step.interrupts_soak or any(
        component.known_health == RUNTIME_HEALTH_FAILED for component in step.components
    )
    is_lost = bool(previous_id) and node.assignments.revision(step.source, previous_id) is None
    return not (is_repair or is_lost or may_interrupt(node.state_view, history, previous_id, step.revision, now_ms))


def _add_step(node: AssignedNode, step: Step, now_ms: int) -> StartResult:
    """Adds a step to the record, replacing the last step of the same policy or job."""
    last_step = find_step(node.record, step.source) or Step()
    has_slot = last_step.state in UNAVAILABLE
    step.id = f"{step.source}/{step.revision}/{node.record.generation}"
    if node.record.generation == LAST_GENERATION:
        step.id += f"-{now_ms}"  # The generation no longer distinguishes a retry.
    step.state = STEP_STATE_UPDATING
    step.known_health = last_step.known_health if has_slot else node.report.actual.runtime.health
    replaced_steps, replaced_step = node.record.replaced_steps, last_step
    if is_withdrawable(last_step):
        replaced_step = replaced_steps.get(last_step.id, Step())
    if replaced_step.state and replaced_step.state != STEP_STATE_SUCCEEDED:
        replaced_steps[step.id].CopyFrom(replaced_step)
    set_time(step.start_time, now_ms)
    set_time(step.update_time, now_ms)
    drop_steps(node.record, lambda old: old.source == step.source or _is_obsolete(node, old, now_ms))
    node.record.steps.append(step)
    return StartResult.KEPT_SLOT if has_slot else StartResult.TOOK_SLOT


def _is_obsolete(node: AssignedNode, step: Step, now_ms: int) -> bool:
    """Returns whether a finished step belongs to an expired job, or to a policy that no longer has a rollout."""
    if step.state in UNAVAILABLE:
        return False
    if step.command_id:
        return step.expire_time.ToMilliseconds() < now_ms
    history = node.assignments.staged.get(step.source)
    return history is None or history.is_fully_deleted


def _record_health(node: AssignedNode, policy: str, components: Sequence[StepComponent], last_step: Step) -> None:
    """Records each component's health from before this policy started to update it."""
    previous_components = {
        component.name: component for component in last_step.components if last_step.state in UNAVAILABLE
    }
    failure_sources = node.failed_components()
    for component in components:
        state = node.report.get_component_state(component.name)
        if previous := previous_components.get(component.name):
            component.known_health, component.had_failed = previous.known_health, previous.had_failed
            continue
        has_rejected_spec = has_rolled_back(state) and not node.report.matches_all(
            node.expected_components(node.rendered, [component.name])
        )
        has_failed = has_rejected_spec or is_down(node.report, component.name)
        component.known_health = state.health
        component.had_failed = has_failed and failure_sources.get(component.name) != policy


def _sort_components(
    components: Sequence[StepComponent], order: Sequence[str], *, reverse: bool
) -> list[StepComponent]:
    positions = {name: index for index, name in enumerate(order)}
    return sorted(
        components, key=lambda component: (positions.get(component.name, len(order)), component.name), reverse=reverse
    )


def _find_step_in_former_domain(node: AssignedNode, job: str) -> Step | None:
    """Returns a step that the node's former domain started before it learned of the move."""
    placement = PLACEMENT.read(node.state_view, node.domain, node.subject)
    former_domain = placement.moved_from_domain if placement else ""
    if former_domain not in committed_state(node.state_view).authority.records:
        return None
    return find_step(read_assignment(node.state_view, former_domain, node.subject), job)


def is_rollback(node: AssignedNode, policy: str, old_id: str, new_id: str, previous_id: str) -> bool:
    """Returns whether moving from `old_id` to `new_id` rolls back an aborted revision. See `choose_rollback`.

    The step in which a retagged node leaves the policy also counts as a rollback.
    """
    if old_id == new_id and not node.is_selected_by(policy, new_id):
        return True
    old_revision = node.assignments.revision(policy, old_id)
    return (
        old_revision is not None
        and old_revision.is_aborted
        and new_id == choose_rollback(node.assignments.histories[policy], old_revision, previous_id)
    )
