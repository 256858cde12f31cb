"""Decides which changes wait for a soak, and which interrupt it.

Invariant: a soak is never replaced. Every further change to a soaking component waits until the soak has passed or
failed, so a node's rollback target has always finished its own soak.

A soak can last for days, so the changes that cannot wait *interrupt* it: an abort, an undo, a removal, a change under
an audited exception, and any change to a soak that a thief may have influenced. The node then rolls back before it
applies the change. The step of such a change also *overtakes* the soaking step of another policy or job, instead of
waiting until the node is idle.

The updater service enforces the invariant too, because a controller can be unaware of a soak. For example, a step can
start just before the node reports the previous step's soak. Such a step is postponed, and does not time out.
"""

from collections.abc import Collection, Iterable
from datetime import UTC, datetime
from itertools import dropwhile, islice
from typing import Final, NamedTuple

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.record import Assignment, Step, find_step, open_steps
from controller.fleet.assignment.report import LatestReport, compute_spec_digest, find_soaking_update, matches
from controller.fleet.assignment.states import IN_PROGRESS, StepPhase
from controller.fleet.domain_rules import path_to
from controller.fleet.revisions.history import PolicyHistory, read_revision
from controller.fleet.revisions.revision import Revision
from controller.fleet.rollouts.exceptions import get_restrictions
from controller.fleet.rollouts.strategy import get_step_limits
from controller.fleet.state_view import StateView, committed_state
from federation.events.aspects import STREAM_REVOKED
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Key
from federation.limits.strategies import MAX_SOAK_DAYS
from souverix.internal.v1.assignment_pb2 import StepComponent
from souverix.settings.applications import REMOVALS

#: The end of the year 9999. A node can report a later time, which could not be formatted.
_LATEST_MS: Final = 253_402_300_799_000

#: For how long a void lets changes interrupt soaks. Any soak that was running at the void has ended by then.
VOID_INTERRUPTS_MS: Final = MAX_SOAK_DAYS * 86_400_000


class Soak(NamedTuple):
    """The soak of one component, known from a step or from the node's report."""

    component: str
    #: The ID of the step that started the soak.
    attempt: str
    #: The earliest time at which the soak can pass, in milliseconds since the epoch, or 0 if unknown.
    end_ms: int
    #: Whether the component's assigned spec differs from the spec that is soaking.
    has_further_change: bool

    def describe(self) -> str:
        """Names the soak and its end, such as "the soak of sip, which lasts until at least 2027-01-04T12:00:00Z"."""
        if self.end_ms <= 0:
            return f"the soak of {self.component}"
        end = datetime.fromtimestamp(min(self.end_ms, _LATEST_MS) // 1000, UTC)
        return f"the soak of {self.component}, which lasts until at least {end:%Y-%m-%dT%H:%M:%SZ}"


def is_soaking(step: Step) -> bool:
    """Returns whether further changes must wait for a step.

    A step that interrupted a soak usually leaves the node at its rollback target, which needs no protection. If the
    node does soak an update for that step, its report says so.
    """
    return step.state == StepPhase.SOAKING.value and not step.interrupts_soak


def find_soaks(node: AssignedNode) -> dict[str, Soak]:
    """Returns the soaks of a node's components, by component name."""
    soaks = {}
    for state in node.report.actual.components:
        if update := find_soaking_update(state):
            is_changed = not node.report.matches_all(node.expected_components(node.rendered, [state.name]))
            soaks[state.name] = Soak(state.name, update.attempt, update.soak_end_time.ToMilliseconds(), is_changed)
    for step in filter(is_soaking, node.record.steps):
        history = node.assignments.histories.get(step.source)
        end_ms = step.update_time.ToMilliseconds() + get_step_limits(history.strategy).soak_ms if history else 0
        for soaking in step.components:
            name, is_changed = soaking.name, _is_edited(node, soaking)
            soaks[name] = Soak(name, step.id, max(end_ms, soaks[name].end_ms if name in soaks else 0), is_changed)
    return soaks


def include_soaking_siblings(report: LatestReport, names: Collection[str]) -> set[str]:
    """Adds the components that soak together with the named ones, because an interruption rolls back all of them."""
    attempts = {
        state.name: update.attempt for state in report.actual.components if (update := find_soaking_update(state))
    }
    interrupted_attempts = {attempts[name] for name in names if name in attempts}
    return set(names).union(name for name, attempt in attempts.items() if attempt in interrupted_attempts)


def find_step_soak(node: AssignedNode, policy: str, revision: str, now_ms: int) -> Soak | None:
    """Returns the soak that keeps a policy from starting the node's step to `revision`, or None."""
    step, history = find_step(node.record, policy), node.assignments.staged.get(policy)
    if step is None or history is None or not is_soaking(step):
        return None
    if may_interrupt(node.state_view, history, node.pinned_revision(policy), revision, now_ms):
        return None
    return next((soak for soak in find_soaks(node).values() if soak.attempt == step.id), None)


def find_awaited_soak(node: AssignedNode, step: Step, now_ms: int) -> Soak | None:
    """Returns the soak of an earlier update for which the node postpones a step, or None."""
    report = node.report
    for expected in step.components:
        if (update := find_soaking_update(report.get_component_state(expected.name))) is None:
            continue
        if update.attempt == step.id:  # The step's spec may have been edited after the node received it.
            is_awaited = not (matches(expected, update.version, update.config_hash) or report.matches_all([expected]))
        else:
            is_awaited = not _interrupts(node, step, update.attempt, now_ms)
        if is_awaited:
            return Soak(expected.name, update.attempt, update.soak_end_time.ToMilliseconds(), has_further_change=True)
    return None


class SoakVerdict(NamedTuple):
    """The effect of a node's soaks on the delivery of its assigned spec."""

    #: The soaks whose components are withheld, by component name.
    awaited: dict[str, Soak]
    #: The soaks that the node must interrupt, by component name.
    interrupted: dict[str, Soak]


def check_soaks(node: AssignedNode, now_ms: int) -> SoakVerdict:
    """Decides for each further change to a soaking component whether it waits, or interrupts the soak.

    A component of a step that has yet to be applied is never withheld, because a step's components change together.
    """
    verdict = SoakVerdict({}, {})
    pending_steps = {
        component.name: step
        for step in open_steps(node.record)
        if step.state != StepPhase.SOAKING.value
        for component in step.components
    }
    for name, soak in find_soaks(node).items():
        step = pending_steps.get(name)
        is_replacement = step is not None and step.id != soak.attempt
        if not (soak.has_further_change or is_replacement):
            continue
        is_interrupted = step is not None and is_replacement and _interrupts(node, step, soak.attempt, now_ms)
        if is_interrupted or _cannot_wait(node, soak, now_ms):
            verdict.interrupted[name] = soak
        elif step is None:
            verdict.awaited[name] = soak
    return verdict


def may_interrupt(state_view: StateView, history: PolicyHistory, pinned_id: str, next_id: str, now_ms: int) -> bool:
    """Returns whether a node's step to a revision interrupts the soak of its pinned revision.

    Args:
        state_view: The state to read.
        history: The policy's history, as the node's domain sees it.
        pinned_id: The ID of the node's pinned revision, or an empty string for none.
        next_id: The ID of the step's revision, or an empty string for none.
    """
    pinned, following = (read_revision(state_view, history, name) if name else None for name in (pinned_id, next_id))
    if pinned is not None and pinned.is_aborted:
        return True
    if following is not None and (
        history.has_undo_between(pinned, following) or not _list_removals(following) <= _list_removals(pinned)
    ):
        return True
    return get_restrictions(state_view, history.domain, history.name, now_ms).has_exception or (
        bool(pinned_id) and _predates_void(state_view, history.domain, pinned, now_ms)
    )


def list_other_steps(record: Assignment, source: str) -> list[Step]:
    """Returns a node's steps in progress, except that of the policy or job with the resource name `source`."""
    return [step for step in record.steps if step.state in IN_PROGRESS and step.source != source]


def can_be_overtaken(steps: Iterable[Step]) -> bool:
    """Returns whether a step that cannot wait may start while `steps` are in progress, because they only soak."""
    return all(step.state == StepPhase.SOAKING.value for step in steps)


def may_overtake(state_view: StateView, history: PolicyHistory, pinned_id: str, next_id: str, now_ms: int) -> bool:
    """Returns whether a node's step to a revision does not wait for the soak of another policy or job.

    See `may_interrupt` for the arguments.
    """
    if pinned_id:
        return may_interrupt(state_view, history, pinned_id, next_id, now_ms)
    # A policy's earlier undos and removals mean nothing to a node that is new to the policy.
    return get_restrictions(state_view, history.domain, history.name, now_ms).has_exception


def find_awaited_step(node: AssignedNode, source: str, revision: str, now_ms: int) -> Step | None:
    """Returns the step of another policy or job that a step of `source` must wait for, or None."""
    if not (other_steps := list_other_steps(node.record, source)):
        return None
    if (history := node.assignments.histories.get(source)) is None:
        is_urgent = get_restrictions(node.state_view, node.domain, source, now_ms).has_exception
    else:
        is_urgent = may_overtake(node.state_view, history, node.pinned_revision(source), revision, now_ms)
    return None if is_urgent and can_be_overtaken(other_steps) else other_steps[-1]


def is_taken_over(record: Assignment, step: Step) -> bool:
    """Returns whether a later step of another policy has interrupted a step, and now decides on its components."""
    names = {component.name for component in step.components}
    later_steps = dropwhile(lambda other: other.source != step.source, record.steps)
    return any(
        other.interrupts_soak and other.state in IN_PROGRESS and component.name in names
        for other in islice(later_steps, 1, None)
        for component in other.components
    )


def withhold_waiting_edits(node: AssignedNode, step: Step) -> None:
    """Marks the components of a step whose edit has waited for a soak that failed, and that keeps the step's change.

    For example, an override of the log level waits while sip 2.0 soaks. If sip 2.0 fails, delivering the override would
    reinstall sip 2.0 outside any step. The edit predates the failure, so it is no attempt to fix it.
    """
    if step.source not in node.assignments.staged:
        return
    affected_names = node.differing_components(step.source, step.previous_revision)
    for component in step.components:
        name, spec = component.name, node.effective.desired.components.get(component.name)
        if spec is None or spec.target_version != component.version:
            continue
        if name in affected_names and _is_edited(node, component):
            component.withheld_spec_digest = compute_spec_digest(spec)


def find_withheld_edits(node: AssignedNode) -> dict[str, str]:
    """Maps each component whose edit failed with the soak that it waited for to the policy that must be retried."""
    return {
        component.name: step.source
        for step in node.record.steps
        if step.state == StepPhase.FAILED.value and step.source in node.assignments.staged
        for component in step.components
        if node.is_withheld(component)
    }


def _is_edited(node: AssignedNode, component: StepComponent) -> bool:
    """Returns whether a component's assigned spec differs from its spec in a step."""
    return any(
        (assigned.version, assigned.config_hash, assigned.updater)
        != (component.version, component.config_hash, component.updater)
        for assigned in node.expected_components(node.rendered, [component.name])
    )


def _interrupts(node: AssignedNode, step: Step, attempt: str, now_ms: int) -> bool:
    """Returns whether a step interrupts the soak that the earlier step `attempt` has started.

    A step inherits `interrupts_soak` from the step that it replaces, but the reason applies only to older soaks. For
    example, 2.0 is aborted, and 3.0 and 4.0 follow before the node reports. If the node then soaks 3.0, 4.0 waits.
    """
    if not step.interrupts_soak:
        return False
    source, revision_id = parse_attempt(attempt)
    if source != step.source or (soaking := node.assignments.revision(source, revision_id)) is None:
        return True
    # A rollback can be from a later revision with the same content, such as a promotion.
    history, target = node.assignments.histories[source], node.assignments.revision(source, step.revision)
    if target is None or history.is_older(target, soaking):
        return True
    return may_interrupt(node.state_view, history, revision_id, step.revision, now_ms)


def _cannot_wait(node: AssignedNode, soak: Soak, now_ms: int) -> bool:
    """Returns whether a component's assigned spec interrupts its soak, whether or not a step delivers that spec."""
    state_view, assignments, name = node.state_view, node.assignments, soak.component
    spec = node.rendered.components.get(name)
    if spec is not None and spec.updater in REMOVALS:
        return True
    source, revision_id = parse_attempt(soak.attempt)
    revision = assignments.revision(source, revision_id)
    if (revision is not None and revision.is_aborted) or _predates_void(state_view, node.domain, revision, now_ms):
        return True
    start_ms = _get_start_ms(node, soak)
    for policy, history in assignments.histories.items():
        if policy != source and not _declares(node, history, name):
            continue
        current = history.current
        is_undone = current is not None and current.is_undo and not history.is_staged and current.time_ms > start_ms
        if is_undone or get_restrictions(state_view, node.domain, policy, now_ms).has_exception:
            return True
    return False


def _get_start_ms(node: AssignedNode, soak: Soak) -> int:
    """Returns when a soaking update started. The node's clock is used only if the step was lost or replaced."""
    if step := next((step for step in node.record.steps if step.id == soak.attempt), None):
        return step.start_time.ToMilliseconds()
    update = find_soaking_update(node.report.get_component_state(soak.component))
    return update.start_time.ToMilliseconds() if update else 0


def _declares(node: AssignedNode, history: PolicyHistory, component: str) -> bool:
    """Returns whether any revision of a policy declares a component of the node. Withdrawing a value is a change."""
    return any(
        component in revision.spec.components and node.is_selected_by(history.name, revision.id)
        for revision in history.revisions
    )


def _predates_void(state_view: StateView, domain: str, revision: Revision | None, now_ms: int) -> bool:
    """Returns whether the writes of a controller on a domain's path were voided recently, and after a revision.

    A stolen controller may have chosen the soak of such a revision, and has seen its secrets. `revision` is None if it
    is unknown, which includes a voided revision.
    """
    return any(
        revision is None or revision.time_ms <= hlc_to_ms(write.hlc)
        for ancestor in path_to(state_view, domain)
        for subject in committed_state(state_view).iter_subjects(ancestor, "controllers")
        for write in state_view.siblings(Key(ancestor, subject, STREAM_REVOKED))
        if write.body().voids_writes and now_ms < hlc_to_ms(write.hlc) + VOID_INTERRUPTS_MS
    )


def parse_attempt(attempt: str) -> tuple[str, str]:
    """Returns the policy and the revision ID in a step's ID. The ID is untrusted, so they may not exist."""
    source, _, revision_id = attempt.rpartition("/")[0].rpartition("/")
    return source, revision_id


def _list_removals(revision: Revision | None) -> set[str]:
    components = revision.spec.components.items() if revision else ()
    return {name for name, spec in components if spec.updater in REMOVALS}
