"""Advances a node's steps based on its latest report."""

from collections.abc import Callable
from typing import Final, NamedTuple, cast

from controller.fleet.assignment import evidence
from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.differences import comparable_specs
from controller.fleet.assignment.draining import undo_step
from controller.fleet.assignment.membership import reassign_if_retagged
from controller.fleet.assignment.queueing import compute_queue
from controller.fleet.assignment.record import Assignment, Step, find_step, find_step_in_progress, is_withdrawable
from controller.fleet.assignment.redundancy_groups import FindLabelledNodes, find_group
from controller.fleet.assignment.soaks import find_soaks, is_taken_over, withhold_waiting_edits
from controller.fleet.assignment.states import (
    AWAITING_RESULT,
    TRANSITIONS,
    UNAVAILABLE,
    UNSUCCESSFUL_PHASES,
    StepObservation,
    StepPhase,
)
from controller.fleet.assignment.unwanted_revisions import find_replacement_pin
from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import get_delivery, iter_command_records
from controller.fleet.connectivity.schedule import max_connection_gap_ms
from controller.fleet.gate.case import Wait
from controller.fleet.gate.changes import describe_step
from controller.fleet.gate.rules import RULES, Gate, StepEffect
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.rollouts.jobs import read_job
from controller.fleet.rollouts.strategy import StepLimits, get_step_limits
from controller.fleet.state_view import StateView, set_time
from controller.fleet.supply.config_files import OTHER_LABELS, file_drifts
from federation.events.aspects import LINK_STATE
from federation.events.clock import MAX_AHEAD_MS
from souverix.command_reasons import NOT_STARTED, WITHDRAWN
from souverix.internal.v1.assignment_pb2 import StepState
from souverix.v1 import command_pb2, connectivity_pb2, drift_pb2, node_pb2, rollout_pb2

#: The maximum length of a node's own explanation in a step's reason.
MAX_DETAIL_LENGTH: Final = 400

#: The polling interval for the heartbeat that completes a soak. Polling is needed because heartbeats create no events.
HEARTBEAT_RECHECK_MS: Final = 2_000

#: The polling interval for the redundancy group of a step that a node has yet to start. Its members can be in any
#: domain.
GROUP_RECHECK_MS: Final = 2_000

#: The states and reasons with which a job's command ends without an effect, so that the job can issue it again.
_WITHDRAWN_DELIVERIES = (
    (command_pb2.DELIVERY_STATE_CANCELLED, WITHDRAWN),
    (command_pb2.DELIVERY_STATE_REJECTED, NOT_STARTED),
)

#: The modes in which a node's report is up to date.
_CONNECTED_MODES = (connectivity_pb2.CONNECTIVITY_MODE_LIVE, connectivity_pb2.CONNECTIVITY_MODE_DELAYED)

_STARTS_SOAK = (StepObservation.TARGET_RUNNING, StepObservation.DONE)


class StepProgress(NamedTuple):
    """The result of `advance_steps`."""

    record: Assignment
    #: Whether `record` has changed. If so, write it and call `advance_steps` again.
    is_changed: bool
    #: When to re-evaluate the node even if nothing changes, in milliseconds since the epoch, or None if not needed.
    deadline_ms: int | None


def advance_steps(
    state_view: StateView,
    domain: str,
    subject: str,
    now_ms: int,
    has_recent_heartbeat: Callable[[], bool],
    find_nodes: FindLabelledNodes,
    assignments: Assignments | None = None,
    *,
    tracking_since_ms: int,
) -> StepProgress:
    """Reassigns a node after a retag or a loss, or else advances each of its steps by at most one state transition.

    Only the controller that tracks the node's steps may write the result.

    Args:
        state_view: The state to read.
        domain: The node's domain.
        subject: The node, as "nodes/{id}".
        has_recent_heartbeat: Returns whether the node's last heartbeat is recent.
        find_nodes: Finds the members of the node's redundancy group.
        assignments: An optional cache, which must have been created for the same `state_view` and `domain`.
        tracking_since_ms: When this replica became the leader. No step times out within one timeout of it.
    """
    node = (assignments or Assignments(state_view, domain)).read_node(subject)
    if reassign_if_retagged(node) or _recover_lost_pin(node) or _replace_undone_pin(node) or _update_queue(node):
        return StepProgress(node.record, is_changed=True, deadline_ms=None)
    return _StepTracker(node, now_ms, has_recent_heartbeat, find_nodes, tracking_since_ms).advance_all()


def _recover_lost_pin(node: AssignedNode) -> bool:
    """Pins the revision that a held node runs, once no update can still fail. Returns whether the record changed."""
    lost_pin = node.find_lost_pin()
    if lost_pin is None or evidence.is_changing(node.report) or find_soaks(node) or find_step_in_progress(node.record):
        return False
    node.pin(*lost_pin)
    return True


def _replace_undone_pin(node: AssignedNode) -> bool:
    """Replaces an undone pin that an idle node has never applied. Returns whether the record changed."""
    if find_step_in_progress(node.record) or evidence.is_changing(node.report):
        return False
    if pin := find_replacement_pin(node):
        node.pin(*pin)
    return pin is not None


def _update_queue(node: AssignedNode) -> bool:
    """Updates the queued components of a node that no step is changing. Returns whether the record changed."""
    stored_queue = node.record.queued_components
    if any(step.state in AWAITING_RESULT for step in node.record.steps):
        return False
    if (queue := compute_queue(node)) == stored_queue:
        return False
    stored_queue.clear()
    stored_queue.update(queue)
    return True


def needs_tracking(outline: bytes, assignments: Assignments) -> bool:
    """Returns whether a report can change a node's assignment. `outline` is the result of `serialize_outline`."""
    record = Assignment.FromString(outline)
    return any(_is_active(step, assignments) for step in record.steps)


def get_limits(step: Step, assignments: Assignments) -> StepLimits:
    """Returns the soak time and timeout of a step. The defaults apply if its policy or job is unknown."""
    if history := assignments.histories.get(step.source):
        return get_step_limits(history.strategy)
    job = read_job(assignments.state_view, step.source) if step.command_id else None
    return get_step_limits(job.spec.strategy if job else rollout_pb2.RolloutStrategy())


def _is_active(step: Step, assignments: Assignments) -> bool:
    """Returns whether a step can still change state. Failures after the rollout has completed do not affect
    the step.
    """
    if step.state in UNAVAILABLE or step.state == StepPhase.FAILURE_IGNORED.value:
        return True
    is_success = step.state == StepPhase.SUCCEEDED.value
    if step.HasField("expire_time"):
        job = read_job(assignments.state_view, step.source, assignments.domain) if is_success else None
        return job is not None and job.passed_ms is None and not job.decisions.has_abort
    history = assignments.staged.get(step.source)
    target = history.target if history else None
    if history is None or target is None or target.id != step.revision:
        return False
    if not (is_success and target.has_passed_waves):
        return is_success or step.state in UNSUCCESSFUL_PHASES
    lead = history.site or history.owner
    domain_rollout = DomainRollout(lead, history.owner, history.subject).key_in(lead).read(assignments.state_view)
    return domain_rollout is None or domain_rollout.target != target.id or not domain_rollout.has_completed


class _StepTracker:
    """Evaluates one node's steps at one point in time."""

    def __init__(
        self,
        node: AssignedNode,
        now_ms: int,
        has_recent_heartbeat: Callable[[], bool],
        find_nodes: FindLabelledNodes,
        tracking_since_ms: int,
    ) -> None:
        self._gate, self._tracking_since_ms = Gate(node.state_view, find_nodes, now_ms), tracking_since_ms
        self._node, self._report = node, node.report
        self._now_ms, self._has_recent_heartbeat = now_ms, has_recent_heartbeat
        self._is_changed = False
        self._deadlines_ms: list[int] = []

    def advance_all(self) -> StepProgress:
        record = self._node.record
        for step in list(record.steps):
            if not _is_active(step, self._node.assignments):
                continue
            if step.state in (StepPhase.FAILED.value, StepPhase.FAILURE_IGNORED.value):
                self._advance(step, self._observe_failed(step))
            elif step.has_succeeded:
                self._advance(step, self._observe_succeeded(step))
            else:
                self._advance(step, self._observe_in_progress(step))
        deadline_ms = min((time_ms for time_ms in self._deadlines_ms if time_ms > self._now_ms), default=None)
        return StepProgress(record, self._is_changed, deadline_ms)

    def _advance(self, step: Step, observation: StepObservation | None) -> None:
        """Applies the state transition that `observation` triggers, if any."""
        if observation is StepObservation.OVERDUE and self._has_just_started_tracking(step):
            return
        transition = observation and TRANSITIONS.get((StepPhase(step.state), observation))
        if not (observation and transition):
            return
        self._is_changed = True
        if (step.state, transition.to) == (StepPhase.SOAKING.value, StepPhase.FAILED):
            withhold_waiting_edits(self._node, step)
        step.was_soaking |= step.state == StepPhase.SOAKING.value and transition.to.value in AWAITING_RESULT
        step.state = cast("StepState", transition.to.value)
        step.reason = observation.value
        set_time(step.update_time, self._now_ms)
        if step.state not in AWAITING_RESULT:
            step.ClearField("withdrawal_reason")
        if observation is StepObservation.POSTPONED:
            step.was_postponed = not self._has_started(step)
            step.ClearField("reason")
        elif transition.to is StepPhase.UPDATING:
            set_time(step.start_time, self._now_ms)
        elif transition.to is StepPhase.SUCCEEDED:
            step.has_succeeded = True
            step.ClearField("reason")
        elif transition.to in UNSUCCESSFUL_PHASES and (details := self._describe_failure(step, observation)):
            step.reason += f": {details[:MAX_DETAIL_LENGTH]}"

    def _has_just_started_tracking(self, step: Step) -> bool:
        """Returns whether this leader has not been listening for long enough to call a node silent.

        A step may have succeeded during the controller's outage, or after its backup. A timeout could then abort a good
        revision before the node has reconnected.
        """
        node = self._node
        end_ms = self._tracking_since_ms + get_limits(step, node.assignments).timeout_ms
        if (link := LINK_STATE.read(node.state_view, node.domain, node.subject)) and link.HasField("sync_interval"):
            end_ms += max_connection_gap_ms(link)
        self._deadlines_ms.append(end_ms)
        return self._tracking_since_ms - MAX_AHEAD_MS <= self._now_ms < end_ms

    def _observe_in_progress(self, step: Step) -> StepObservation | None:
        """Evaluates a step that has not succeeded yet. Returns None if there is nothing new to act on."""
        node, report, now_ms = self._node, self._report, self._now_ms
        for time in (step.start_time, step.update_time):
            # The timestamp is in the future because the writer's clock was ahead. Reset it so that the soak timer and
            # the timeout still work.
            if time.ToMilliseconds() > now_ms + MAX_AHEAD_MS:
                set_time(time, now_ms)
                self._is_changed = True
        start_ms = step.start_time.ToMilliseconds()
        link = LINK_STATE.read(node.state_view, node.domain, node.subject) or connectivity_pb2.LinkState()
        live_since_ms = link.since.ToMilliseconds() if link.mode in _CONNECTED_MODES else None
        if live_since_ms is not None:
            if live_since_ms > now_ms + MAX_AHEAD_MS:
                live_since_ms = start_ms
            self._deadlines_ms.append(max(live_since_ms, start_ms) + evidence.REACTION_MS)
        if self._is_cancelled(step, link, live_since_ms):
            self._undo(step)
            return None
        waits = self._find_waits(step)
        self._update_withdrawal_request(step, waits)
        is_postponed = self._is_postponed(step) or any(self._postpones(wait, step) for wait in waits)
        if step.state == StepPhase.DRAINING.value:
            if not is_postponed:
                return StepObservation.DRAIN_ENDED
            return None if live_since_ms is not None else self._observe_offline_drain(step, link)
        if is_postponed and (live_since_ms is not None or step.state != StepPhase.SILENT.value):
            return StepObservation.POSTPONED
        if step.withdrawal_reason and live_since_ms is not None and self._is_untouched(step):
            return None  # The node is about to confirm the withdrawal, so the step must not time out.
        if step.state == StepPhase.SOAKING.value:
            if step.components and evidence.has_left_soak(step, report, is_edited=self._is_edited(step)):
                return StepObservation.SOAK_INTERRUPTED
        elif not (step.command_id or self._refresh_expectations(step)):
            evaluation_times = evidence.last_scheduled_connection(step, link) or (now_ms, live_since_ms)
            if evidence.is_idle(step, report, *evaluation_times):
                return StepObservation.OVERRIDDEN
        observation = self._observe_report(step, link, live_since_ms)
        is_live = live_since_ms is not None
        if step.command_id:
            observation = self._observe_command(step, observation, live_since_ms)
        if step.state == StepPhase.SILENT.value and observation in _STARTS_SOAK and not is_live:
            # A report from before the node went silent does not prove that it has recovered.
            has_reconnected = link.last_seen_time.ToMilliseconds() > step.update_time.ToMilliseconds()
            return observation if has_reconnected else None
        return observation

    # Draining.

    def _is_postponed(self, step: Step) -> bool:
        """Returns whether a hook is postponing a step."""
        if not evidence.find_drain_reason(step, self._report):
            return False
        if not step.command_id:
            return step.state != StepPhase.STUCK.value
        unanswered_states = (command_pb2.DELIVERY_STATE_DISPATCHED, command_pb2.DELIVERY_STATE_INDETERMINATE)
        return step.state in AWAITING_RESULT and self._read_delivery(step).state in unanswered_states

    def _find_waits(self, step: Step) -> list[Wait]:
        """Asks the gate about a step without a result. Until a hook postpones a job's command, its deliverer asks."""
        if step.state not in AWAITING_RESULT or (step.command_id and not step.was_postponed):
            return []
        node = self._node
        waits, recheck_ms = self._gate.judge(node, describe_step(node, step))
        if recheck_ms is not None:
            self._deadlines_ms.append(recheck_ms)
        is_staging = node_pb2.UPDATE_STATE_STAGING in evidence.list_attempt_states(step, self._report)
        node_id = node.subject.partition("/")[2]
        if (
            (step.was_postponed or is_staging)
            and not step.withdrawal_reason
            and find_group(node.state_view, node.assignments.group_rule, node.domain, node_id)
        ):
            self._deadlines_ms.append(self._now_ms + GROUP_RECHECK_MS)
        return waits

    def _postpones(self, wait: Wait, step: Step) -> bool:
        """Returns whether a wait stops a step's timeout. Once the step has started, only a soak does."""
        is_effective = wait.reason == drift_pb2.WAIT_REASON_SOAK or not self._has_started(step)
        return RULES[wait.reason].effect is StepEffect.POSTPONES and is_effective

    def _has_started(self, step: Step) -> bool:
        return evidence.has_started(step, self._report)

    def _is_untouched(self, step: Step) -> bool:
        """Returns whether the node's report shows no work on a policy step."""
        return not (
            step.command_id
            or evidence.is_changing(self._report)
            or evidence.list_attempt_states(step, self._report)
            or self._has_started(step)
        )

    def _observe_offline_drain(self, step: Step, link: connectivity_pb2.LinkState) -> StepObservation | None:
        """Times out a draining node that stays offline, because its update may have started and brought it down."""
        limits = get_limits(step, self._node.assignments)
        offline_ms = step.update_time.ToMilliseconds()
        # A time in the future comes from a clock that was ahead.
        if (since_ms := link.since.ToMilliseconds()) <= self._now_ms + MAX_AHEAD_MS:
            offline_ms = max(offline_ms, since_ms)
        overdue_ms = offline_ms + limits.timeout_ms + limits.soak_ms
        self._deadlines_ms.append(overdue_ms)
        return StepObservation.OVERDUE if self._now_ms >= overdue_ms else None

    def _undo(self, step: Step) -> None:
        """Completes a step's withdrawal."""
        source = step.source
        undo_step(self._node, step, self._now_ms)
        self._is_changed = True
        if restored_step := find_step(self._node.record, source):
            self._update_withdrawal_request(restored_step, self._find_waits(restored_step))

    def _update_withdrawal_request(self, step: Step, waits: list[Wait]) -> None:
        """Requests the withdrawal of a step that may no longer start, or abandons it if the step has started."""
        if self._has_started(step):
            if is_withdrawable(step):
                step.was_postponed, step.withdrawal_reason = False, ""
                self._is_changed = True
        elif not step.withdrawal_reason and (
            messages := [wait.message for wait in waits if RULES[wait.reason].effect is StepEffect.WITHDRAWS]
        ):
            step.was_postponed, step.withdrawal_reason = True, "; ".join(messages)[:MAX_DETAIL_LENGTH]
            set_time(step.update_time, self._now_ms)
            self._is_changed = True

    def _is_cancelled(self, step: Step, link: connectivity_pb2.LinkState, live_since_ms: int | None) -> bool:
        """Returns whether the node has confirmed that it dropped a postponed step without starting it."""
        if step.state not in AWAITING_RESULT:
            return False
        if step.command_id:
            delivery = self._read_delivery(step)
            return (delivery.state, delivery.reason) in _WITHDRAWN_DELIVERIES
        if not step.withdrawal_reason:
            return False
        # The node must have had time to report an update that it started just before the withdrawal arrived.
        requested_ms = step.update_time.ToMilliseconds()
        last_connection = evidence.last_scheduled_connection(step, link)
        has_reacted = last_connection is not None and last_connection[0] > requested_ms
        if live_since_ms is not None:
            reaction_ms = max(live_since_ms, requested_ms) + evidence.REACTION_MS
            self._deadlines_ms.append(reaction_ms)
            has_reacted |= self._now_ms >= reaction_ms
        return has_reacted and not (
            evidence.list_attempt_states(step, self._report) or self._has_started(step) or self._is_postponed(step)
        )

    # Reports and command results.

    def _read_delivery(self, step: Step) -> command_pb2.Delivery:
        """Returns the delivery of a job's command. If the node has moved, the command is still in its former domain."""
        node, domains = self._node, self._list_command_domains(step)
        domain = node.domain if node.domain in domains or not domains else domains[0]
        target = DeliveryTarget(domain, step.command_id, node.subject.partition("/")[2])
        return get_delivery(node.state_view, target)

    def _list_command_domains(self, step: Step) -> list[str]:
        return [domain for domain, _ in iter_command_records(self._node.state_view, step.command_id)]

    def _observe_report(
        self, step: Step, link: connectivity_pb2.LinkState, live_since_ms: int | None
    ) -> StepObservation | None:
        """Evaluates a step against the node's latest report, and schedules the next evaluation."""
        report, now_ms = self._report, self._now_ms
        limits, has_content_mismatch = get_limits(step, self._node.assignments), self._has_content_mismatch(step)
        if link.HasField("sync_interval"):
            # Allow for two scheduled connections: one to deliver the update, and one to confirm that the node is
            # healthy.
            limits = limits._replace(timeout_ms=limits.timeout_ms + 2 * max_connection_gap_ms(link))
            observation = evidence.observe_scheduled_node(
                step, report, limits, now_ms, link, has_other_content=has_content_mismatch
            )
        else:
            observation = evidence.observe(
                step, report, limits, now_ms, live_since_ms, has_other_content=has_content_mismatch
            )
            if observation is StepObservation.SOAKED and not self._has_recent_heartbeat():
                self._deadlines_ms.append(now_ms + HEARTBEAT_RECHECK_MS)
                observation = None
        self._deadlines_ms.append(evidence.overdue_at_ms(step, limits))
        if step.state == StepPhase.SOAKING.value:
            self._deadlines_ms.append(step.update_time.ToMilliseconds() + limits.soak_ms)
        return observation

    def _observe_command(
        self, step: Step, observation: StepObservation | None, live_since_ms: int | None
    ) -> StepObservation | None:
        """Checks the delivery of a job's command."""
        node, delivery = self._node, self._read_delivery(step)
        is_live, may_answer_late = live_since_ms is not None, True
        if live_since_ms is not None and delivery.state == command_pb2.DELIVERY_STATE_INDETERMINATE:
            # A node that has just reconnected needs time to send its result, and a drain can last much longer.
            reaction_ms = live_since_ms + evidence.REACTION_MS
            self._deadlines_ms.append(reaction_ms)
            may_answer_late = self._now_ms < reaction_ms or self._is_postponed(step)
        observation = evidence.observe_command(step, delivery, observation, may_answer_late=may_answer_late)
        is_awaiting_result = step.state != StepPhase.SOAKING.value and observation in (None, StepObservation.OVERDUE)
        if is_awaiting_result and is_live and node.domain not in self._list_command_domains(step):
            result_deadline_ms = step.start_time.ToMilliseconds() + get_limits(step, node.assignments).timeout_ms
            if self._now_ms >= result_deadline_ms:
                return StepObservation.RESULT_LOST
            self._deadlines_ms.append(result_deadline_ms)
        return observation

    def _observe_succeeded(self, step: Step) -> StepObservation | None:
        """Checks a successful step for a late failure or a recovery. Degraded health is tolerated after the
        soak time.
        """
        report, record = self._report, self._node.record
        if step.command_id and step != record.steps[-1]:
            return StepObservation.RECOVERED  # The node's health now reflects a later step.
        if evidence.is_changing(report) or find_step_in_progress(record) or not self._is_health_known(step):
            return None
        if not report.matches_all(step.components):
            if not self._is_edited(step):
                return None if self._awaits_delivery(step) else StepObservation.TARGET_LOST
            # Another policy or an override has since changed the spec, so a new failure is not attributed to this step.
            if evidence.has_failed(step, report):
                return None
            return StepObservation.RECOVERED if self._has_effect(step) else StepObservation.OVERRIDDEN
        if evidence.has_failed(step, report):
            return StepObservation.UNHEALTHY
        return StepObservation.TARGET_LOST if self._has_content_mismatch(step) else StepObservation.RECOVERED

    def _awaits_delivery(self, step: Step) -> bool:
        """Returns whether a node differs from a successful step only because it was sent another spec in between.

        For example, an override has been removed, or a restored controller has recovered the step after a lifted hold.
        """
        report, unapplied_names = self._report, self._node.unapplied_components()
        return all(
            expected.name in unapplied_names and not report.has_failed_to_reach(expected)
            for expected in step.components
            if not report.matches_all([expected])
        )

    def _observe_failed(self, step: Step) -> StepObservation | None:
        """Checks whether a failed step has since been repaired, for example by an override of the bad value."""
        node = self._node
        is_repaired = all(map(node.is_running, node.expected_components(node.rendered, _get_component_names(step))))
        if not is_repaired or evidence.is_changing(self._report) or self._describe_file_drift(step):
            return None
        return None if evidence.has_failed(step, self._report) else StepObservation.RECOVERED

    def _refresh_expectations(self, step: Step) -> bool:
        """Updates a step's expected components after another policy or an override has changed them.

        Returns False if the step's revision no longer affects these components, or another step has taken them over.
        Also returns False if the step left the node unhealthy, because a recovery with different values must not count
        as a success for the revision.
        """
        node = self._node
        if is_taken_over(node.record, step) or self._is_undeliverable(step):
            return False
        rendered = node.rendered
        if limited_specs := self._gate.find_limited_specs(node, step):
            rendered = rendered._replace(components={**rendered.components, **limited_specs})
        expected_states = node.expected_components(rendered, _get_component_names(step))
        if comparable_specs(expected_states) == comparable_specs(step.components):
            return True
        if node.blocker or node.is_step_held(step):
            return True  # The node is not sent the new values.
        if step.state == StepPhase.STUCK.value or not (expected_states and self._has_effect(step)):
            return False
        previous_components = {component.name: component for component in step.components}
        for component in expected_states:
            component.known_health = previous_components[component.name].known_health
            component.had_failed = previous_components[component.name].had_failed
        del step.components[:]
        step.components.extend(expected_states)
        step.is_partial |= node.is_partial_update(step.source, step.revision, step.components)
        self._is_changed = True
        return True

    def _is_undeliverable(self, step: Step) -> bool:
        """Returns whether a step's revision was lost for good before the node had applied it."""
        assignments = self._node.assignments
        if step.state not in AWAITING_RESULT or not step.revision or assignments.revision(step.source, step.revision):
            return False
        time_ms = self._node.record.revision_times_ms.get(step.revision)
        is_awaited = assignments.is_awaiting_replication(step.source, step.revision, time_ms)
        return not is_awaited and self._is_untouched(step)

    def _is_edited(self, step: Step) -> bool:
        """Returns whether the assigned spec of a step's components differs from the spec that the step expects."""
        expected_states = self._node.expected_components(self._node.rendered, _get_component_names(step))
        return comparable_specs(expected_states) != comparable_specs(step.components)

    def _has_effect(self, step: Step) -> bool:
        """Returns whether a step's revision still affects any of the step's components."""
        node, policy = self._node, step.source
        if policy not in node.assignments.staged or not node.is_at_revision(policy, step.revision):
            return False
        if step.revision == step.previous_revision:
            return True  # The step rolls back an unfinished update.
        old_specs = node.render_with(policy, step.previous_revision).components
        new_specs = node.rendered.components
        return any(name in new_specs and new_specs[name] != old_specs.get(name) for name in _get_component_names(step))

    def _is_health_known(self, step: Step) -> bool:
        healths = [self._report.get_component_state(name).health for name in _get_component_names(step)]
        reported_healths = [health for health in healths if health] or [self._report.actual.runtime.health]
        return node_pb2.RUNTIME_HEALTH_UNKNOWN not in reported_healths

    def _has_content_mismatch(self, step: Step) -> bool:
        """Returns whether the node's installed software or configuration files differ from the step's target."""
        return not all(map(self._node.is_running, step.components)) or bool(self._describe_file_drift(step))

    def _describe_file_drift(self, step: Step) -> str:
        """Describes configuration files that differ from the target, ignoring differences caused by changed node
        labels.
        """
        node, names = self._node, _get_component_names(step)
        if not (names and self._report.matches_all(step.components)):
            return ""
        supply_policy, desired = node.assignments.supply_policy, node.effective.desired
        drifts = file_drifts(supply_policy, node.domain, node.subject, desired, self._report.actual)
        return "; ".join(
            f"{drift.field}: {drift.impact} ({drift.actual})"
            for name, drift in drifts
            if name in names and drift.impact != OTHER_LABELS
        )

    def _describe_failure(self, step: Step, observation: StepObservation) -> str:
        if observation is not StepObservation.TARGET_LOST:
            return evidence.get_reported_reason(step, self._report) or self._describe_file_drift(step)
        for component in step.components:
            version = self._report.get_component_state(component.name).version
            if component.version not in ("", version):
                return f"{component.name} runs {version or 'no version'}"
        return self._describe_file_drift(step) or "see the node's drift for details"


def _get_component_names(step: Step) -> list[str]:
    return [component.name for component in step.components]
