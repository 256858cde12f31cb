"""Starts a step on one node.

These functions modify `AssignedNode.record`. The caller checks waves, freezes and connectivity, and writes the record.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.evidence import has_fallen_back, is_down
from controller.fleet.assignment.record import (
    Step,
    assignment_of,
    drop_steps,
    in_progress,
    step_of,
)
from controller.fleet.assignment.rules import id_of
from controller.fleet.assignment.states import IN_PROGRESS, UNAVAILABLE, UNSUCCESSFUL
from controller.fleet.facts import committed_state, set_time
from federation.events.aspects import PLACEMENT
from souverix.internal.v1.assignment_pb2 import STEP_STATE_UPDATING, StepComponent


class Started(enum.Enum):
    """The result of trying to start a step."""

    #: The record is unchanged.
    NOTHING = enum.auto()
    #: The record has changed, but the node needs no update.
    PINNED = enum.auto()
    TOOK_SLOT = enum.auto()
    #: The step replaced an earlier step and inherited its slot.
    KEPT_SLOT = enum.auto()


def start_step(
    node: AssignedNode,
    policy: str,
    revision: str,
    *,
    wave: int,
    is_wave_by_id: bool,
    has_free_slot: bool,
    now_ms: int,
) -> Started:
    """Pins a revision of a staged policy, and starts a step if the node must be updated.

    `policy` is a resource name, and `revision` is the result of `rules.choose`. Nothing changes if the node is busy
    with another policy or job, is blocked, or needs a slot when none is free.
    """
    if _is_busy(node, policy) or node.holds(policy, revision) or node.why_blocked(policy, revision):
        return Started.NOTHING
    last = step_of(node.record, policy) or Step()
    in_flight = [each.name for each in last.components if last.state in IN_PROGRESS]
    components = node.changes(policy, revision, in_flight)
    if not components:
        node.pin(policy, revision)
        if in_flight and node.expected(node.rendered, in_flight):
            # The update in progress has the same spec, so its result applies to the new revision.
            last.revision, last.wave, last.is_wave_by_id = revision, wave, is_wave_by_id
        return Started.PINNED
    has_slot = last.state in UNAVAILABLE
    if not (has_slot or has_free_slot):
        return Started.NOTHING
    history, pinned = node.assignments.histories[policy], node.pinned(policy)
    own = node.assignments.revision(policy, pinned)
    is_rollback = own is not None and own.is_aborted and revision == id_of(history.stable)
    is_unfinished = last.revision == pinned and not last.has_succeeded
    _record_health(node, policy, components, last)
    step = Step(
        source=policy,
        revision=revision,
        previous_revision=last.previous_revision if is_unfinished else pinned,
        wave=wave,
        is_wave_by_id=is_wave_by_id,
        known_report_time=node.report.actual.report_time,
        components=_in_order(components, history.strategy.component_order, reverse=is_rollback),
        is_urgent=is_rollback and has_slot,
    )
    node.pin(policy, revision)
    return _start(node, step, now_ms)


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
) -> Started:
    """Starts the step in which a node runs a job's command, unless the node has already run it.

    `job` is a resource name, and `expire_ms` is the job's deadline. A retry has another `revision`, and repeats only
    unsuccessful steps. The result is PINNED if the node's former domain has already sent the command.
    """

    def is_done(step: Step) -> bool:
        is_retried = step.revision != revision and step.state in UNSUCCESSFUL
        # A deleted job with the same name has another deadline.
        return step.expire_time.ToMilliseconds() == expire_ms and not is_retried

    last = step_of(node.record, job)
    if in_progress(node.record) or node.blocker or (last is not None and is_done(last)):
        return Started.NOTHING
    if last is None and (sent := _step_in_former_domain(node, job)) and is_done(sent):
        node.record.steps.append(sent)
        return Started.PINNED
    step = Step(
        source=job, revision=revision, wave=wave, is_wave_by_id=is_wave_by_id, command_id=command_id
    )
    set_time(step.expire_time, expire_ms)
    return _start(node, step, now_ms)


def _is_busy(node: AssignedNode, source: str) -> bool:
    return any(step.state in IN_PROGRESS and step.source != source for step in node.record.steps)


def _start(node: AssignedNode, step: Step, now_ms: int) -> Started:
    """Adds a step to the record, replacing the last step of the same policy or job."""
    last = step_of(node.record, step.source) or Step()
    has_slot = last.state in UNAVAILABLE
    step.id = f"{step.source}/{step.revision}/{node.record.generation}"
    step.state = STEP_STATE_UPDATING
    step.known_health = last.known_health if has_slot else node.report.actual.runtime.health
    set_time(step.start_time, now_ms)
    set_time(step.update_time, now_ms)
    drop_steps(node.record, lambda e: e.source == step.source or _is_obsolete(node, e, now_ms))
    node.record.steps.append(step)
    return Started.KEPT_SLOT if has_slot else Started.TOOK_SLOT


def _is_obsolete(node: AssignedNode, step: Step, now_ms: int) -> bool:
    """Returns whether a finished step belongs to an expired job, or to a policy that no longer has a rollout."""
    if step.state in UNAVAILABLE:
        return False
    if step.command_id:
        return step.expire_time.ToMilliseconds() < now_ms
    history = node.assignments.staged.get(step.source)
    return history is None or (history.spec is None and history.stable is history.latest)


def _record_health(
    node: AssignedNode, policy: str, components: Sequence[StepComponent], last: Step
) -> None:
    """Records the condition that each component was in before this policy disrupted it."""
    inherited = {each.name: each for each in last.components if last.state in UNAVAILABLE}
    failed_by = node.failed_components()
    for each in components:
        state = node.report.state_of(each.name)
        if earlier := inherited.get(each.name):
            each.known_health, each.had_failed = earlier.known_health, earlier.had_failed
            continue
        has_rejected_spec = has_fallen_back(state) and not node.report.has(
            node.expected(node.rendered, [each.name])
        )
        has_failed = has_rejected_spec or is_down(node.report, each.name)
        each.known_health = state.health
        each.had_failed = has_failed and failed_by.get(each.name) != policy


def _in_order(
    components: Sequence[StepComponent], order: Sequence[str], *, reverse: bool
) -> list[StepComponent]:
    positions = {name: index for index, name in enumerate(order)}
    return sorted(
        components, key=lambda e: (positions.get(e.name, len(order)), e.name), reverse=reverse
    )


def _step_in_former_domain(node: AssignedNode, job: str) -> Step | None:
    """Returns a step that the node's former domain started before it learned of the move."""
    placement = PLACEMENT.read(node.facts, node.domain, node.subject)
    former = placement.moved_from_domain if placement else ""
    if former not in committed_state(node.facts).authority.records:
        return None
    return step_of(assignment_of(node.facts, former, node.subject), job)
