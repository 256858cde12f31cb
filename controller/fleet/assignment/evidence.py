"""Interprets a node's report to determine the progress of a step that has not succeeded yet.

Only information from after the start of the step is used. Nodes report only changes, so an older report is also
considered current once the node has been connected long enough to report a change.
"""

from collections.abc import Iterator
from functools import partial
from typing import Final

from google.protobuf.timestamp_pb2 import Timestamp

from controller.fleet.assignment.record import Step
from controller.fleet.assignment.report import LatestReport, matches
from controller.fleet.assignment.states import StepObservation, StepPhase
from controller.fleet.connectivity.spectrum import VISIT_COMPLETE
from controller.fleet.rollouts.strategy import StepLimits
from souverix.v1 import command_pb2, connectivity_pb2, node_pb2

#: The time allowed for a connected node to receive its spec and report that an update has started.
REACTION_MS: Final = 10_000

_ROLLED_BACK_STATES: Final = {node_pb2.UPDATE_STATE_ROLLED_BACK, node_pb2.UPDATE_STATE_FAILED}
_STUCK_STATES: Final = {node_pb2.UPDATE_STATE_STUCK, node_pb2.UPDATE_STATE_UNDONE}
_AGENT_SOAKING: Final = {node_pb2.UPDATE_STATE_SOAKING, node_pb2.UPDATE_STATE_COMMITTING}
_IN_PROGRESS_STATES: Final = {
    node_pb2.UPDATE_STATE_STAGING,
    node_pb2.UPDATE_STATE_APPLYING,
    node_pb2.UPDATE_STATE_VERIFYING,
    node_pb2.UPDATE_STATE_ROLLING_BACK,
}

#: The known health values, best first.
_KNOWN_HEALTH_VALUES: Final = (
    node_pb2.RUNTIME_HEALTH_OK,
    node_pb2.RUNTIME_HEALTH_DEGRADED,
    node_pb2.RUNTIME_HEALTH_FAILED,
)


def observe(
    step: Step,
    report: LatestReport,
    limits: StepLimits,
    now_ms: int,
    live_since_ms: int | None,
    *,
    has_other_content: bool = False,
) -> StepObservation | None:
    """Derives an observation about a step from the node's latest report. Returns None if there is nothing new.

    Args:
        step: The step to evaluate.
        report: The node's latest report.
        limits: The step's soak time and timeout.
        live_since_ms: When the node connected, or None if it is offline.
        has_other_content: Whether the installed files differ from the target, even if the version matches.
    """
    is_soaking = step.state == StepPhase.SOAKING.value
    update_states = {update.state for _, update in _iter_step_updates(step, report)}
    is_in_progress = not update_states.isdisjoint(_IN_PROGRESS_STATES) or _is_rolling_back(step, report)
    if not is_in_progress and (update_states or _is_report_current(step, report, now_ms, live_since_ms)):
        runs_target = report.matches_all(step.components) and not has_other_content
        if update_states & _STUCK_STATES:
            if not (runs_target and _is_healthy(step, report)):
                return _classify_failure(step, report, StepObservation.UNHEALTHY)
        elif update_states & _ROLLED_BACK_STATES and not runs_target:
            # A failed repair leaves the component down, so the node must still count as unavailable.
            is_left_down = has_failed(step, report) and _is_worse_than_before(step, report)
            failure = StepObservation.UNHEALTHY if is_left_down else StepObservation.FELL_BACK
            return _classify_failure(step, report, failure)
        if runs_target and report.actual.runtime.health in _KNOWN_HEALTH_VALUES:
            # While the agent soaks the update, it decides whether a failure is transient or needs a rollback.
            is_agent_soaking = bool(update_states & _AGENT_SOAKING)
            if not _is_healthy(step, report):
                if not is_agent_soaking:
                    return _classify_failure(step, report, StepObservation.UNHEALTHY)
            elif not is_soaking:
                return StepObservation.TARGET_RUNNING
            elif live_since_ms is not None and not is_agent_soaking:
                has_soaked = now_ms - step.update_time.ToMilliseconds() >= limits.soak_ms
                return StepObservation.SOAKED if has_soaked else None
    return StepObservation.OVERDUE if now_ms >= overdue_at_ms(step, limits) else None


def overdue_at_ms(step: Step, limits: StepLimits) -> int:
    """Returns when a step times out, in milliseconds since the epoch."""
    start_time = step.update_time if step.state == StepPhase.SOAKING.value else step.start_time
    return start_time.ToMilliseconds() + limits.timeout_ms + limits.soak_ms


def observe_scheduled_node(
    step: Step,
    report: LatestReport,
    limits: StepLimits,
    now_ms: int,
    link: connectivity_pb2.LinkState,
    *,
    has_other_content: bool = False,
) -> StepObservation | None:
    """Like `observe`, but for a node that connects on a schedule.

    The soak time is evaluated as of the last completed connection in `link`, because the node's later state is unknown.
    """
    observe_at = partial(observe, step, report, limits, has_other_content=has_other_content)
    observation = observe_at(now_ms, None)
    if observation is None and (connection_times := last_scheduled_connection(step, link)):
        return observe_at(*connection_times)
    return observation


def last_scheduled_connection(step: Step, link: connectivity_pb2.LinkState) -> tuple[int, int] | None:
    """Returns the time of the node's last completed scheduled connection, and the start time of the step.

    Callers pass the pair to `observe` as `now_ms` and `live_since_ms`. Returns None if the node has not completed a
    scheduled connection since the step started.
    """
    start_ms, last_seen_ms = step.start_time.ToMilliseconds(), link.last_seen_time.ToMilliseconds()
    return (last_seen_ms, start_ms) if link.reason == VISIT_COMPLETE and last_seen_ms > start_ms else None


def observe_command(
    step: Step, delivery: command_pb2.Delivery, observation: StepObservation | None, *, may_answer_late: bool
) -> StepObservation | None:
    """Combines the delivery status of a job's command with the `observation` derived from the node's report.

    `may_answer_late` is whether the node can still replace an INDETERMINATE state, for example because it is offline.
    """
    # If the node was unhealthy when the command result arrived, apply that result once the node recovers.
    has_recovered = step.state == StepPhase.STUCK.value and observation is StepObservation.TARGET_RUNNING
    if StepPhase(step.state) not in (StepPhase.UPDATING, StepPhase.SILENT) and not has_recovered:
        return observation
    is_waiting = delivery.state in (command_pb2.DELIVERY_STATE_PENDING, command_pb2.DELIVERY_STATE_DISPATCHED)
    # If the node received the command and never reconnected, the command may have brought the node down.
    if is_waiting or (delivery.state == command_pb2.DELIVERY_STATE_INDETERMINATE and may_answer_late):
        return StepObservation.OVERDUE if observation is StepObservation.OVERDUE else None
    if observation is StepObservation.UNHEALTHY:
        return observation
    is_done = delivery.state == command_pb2.DELIVERY_STATE_SUCCEEDED
    return StepObservation.DONE if is_done else StepObservation.NOT_DONE


def is_idle(step: Step, report: LatestReport, now_ms: int, live_since_ms: int | None) -> bool:
    """Returns whether a node is known to be idle and at least as healthy as before a step.

    `live_since_ms` is when the node connected, or None if it is offline. An offline node is never known to be idle.
    """
    is_report_current = live_since_ms is not None and _is_report_current(step, report, now_ms, live_since_ms)
    # The agent can still roll back while it soaks the step's target.
    is_soaking = report.matches_all(step.components) and any(
        update.state in _AGENT_SOAKING for _, update in _iter_step_updates(step, report)
    )
    return is_report_current and not (is_soaking or is_changing(report) or _is_worse_than_before(step, report))


def has_left_soak(step: Step, report: LatestReport, *, is_edited: bool) -> bool:
    """Returns whether a node has left a soaking step's target for a further change, rather than after a failure.

    `is_edited` is whether the assigned spec of the step's components has changed since the soak started.
    """
    if report.matches_all(step.components):
        return False
    states = {update.state for _, update in _iter_step_updates(step, report)}
    may_have_failed = states & {node_pb2.UPDATE_STATE_ROLLING_BACK, *_ROLLED_BACK_STATES, *_STUCK_STATES}
    return not may_have_failed and (is_edited or node_pb2.UPDATE_STATE_INTERRUPTED in states)


def find_drain_reason(step: Step, report: LatestReport) -> str:
    """Returns the reason of the hook that is postponing a step, or an empty string if none is.

    A withdrawn step drains until the hook has confirmed the cancellation. The drain of a component with unknown health
    is ignored, because the updater service may have stopped.
    """
    for component in report.actual.components:
        drain = component.drain
        if not drain.reason or component.health == node_pb2.RUNTIME_HEALTH_UNKNOWN:
            continue
        if step.command_id:
            is_for_step = drain.is_for_command
        elif drain.is_ending:
            is_for_step = bool(step.withdrawal_reason) and any(
                expected.name == component.name for expected in step.components
            )
        else:
            # The hook also drains a soaking component before the step interrupts its soak.
            is_in_step = any(expected.name == component.name for expected in step.components)
            is_for_step = any(
                update.attempt == step.id or (is_in_step and update.state == node_pb2.UPDATE_STATE_SOAKING)
                for update in component.updates[:1]
            )
        if is_for_step:
            return drain.reason
    return ""


def list_attempt_states(step: Step, report: LatestReport) -> list[node_pb2.UpdateState]:
    """Returns the states of all updates that the node reports for a policy step, including finished ones."""
    return [
        update.state
        for expected in step.components
        for update in report.get_component_state(expected.name).updates
        if update.attempt == step.id
    ]


def has_started(step: Step, report: LatestReport) -> bool:
    """Returns whether a policy step is past the point where it can be withdrawn."""
    if step.command_id:
        return False  # Only the command's result tells.
    if step.was_soaking:
        return True
    if not (states := list_attempt_states(step, report)):
        return report.matches_all(step.components)
    return any(state != node_pb2.UPDATE_STATE_STAGING for state in states)


def is_applying(report: LatestReport, name: str) -> bool:
    """Returns whether a component's update is in progress, and past the point where it can be withdrawn."""
    states = {update.state for update in report.get_component_state(name).updates[:1]}
    return not states.isdisjoint(_IN_PROGRESS_STATES - {node_pb2.UPDATE_STATE_STAGING})


def is_changing(report: LatestReport) -> bool:
    """Returns whether the node is updating any component."""
    return any(
        update.state in _IN_PROGRESS_STATES
        for component in report.actual.components
        for update in component.updates[:1]
    )


def has_rolled_back(component: node_pb2.ComponentState) -> bool:
    """Returns whether a component's last update was rejected or rolled back."""
    return any(update.state in _ROLLED_BACK_STATES for update in component.updates[:1])


def is_down(report: LatestReport, name: str) -> bool:
    """Returns whether a component has failed. If its health is unknown, the node's health is used instead."""
    health = report.get_component_state(name).health
    effective_health = health if health in _KNOWN_HEALTH_VALUES else report.actual.runtime.health
    return effective_health == node_pb2.RUNTIME_HEALTH_FAILED


def has_failed(step: Step, report: LatestReport) -> bool:
    """Returns whether any of a step's components has failed. If none has a known health, the node's health is used."""
    healths = (report.get_component_state(component.name).health for component in step.components)
    known_healths = [health for health in healths if health in _KNOWN_HEALTH_VALUES]
    return node_pb2.RUNTIME_HEALTH_FAILED in (known_healths or [report.actual.runtime.health])


def get_reported_reason(step: Step, report: LatestReport) -> str:
    """Returns the node's explanation of a waiting or failed update, or an empty string."""
    updates = [(name, update) for name, update in _iter_step_updates(step, report) if update.reason]
    if len(step.components) > 1 and updates:
        return "; ".join(f"{name}: {update.reason}" for name, update in updates)
    return updates[0][1].reason if updates else report.actual.runtime.health_reason


def _classify_failure(step: Step, report: LatestReport, observation: StepObservation) -> StepObservation:
    """Returns ALREADY_FAILED if the failure predates the step and has not worsened, and `observation` otherwise."""
    had_failed = any(component.had_failed for component in step.components)
    is_preexisting = had_failed and not _is_worse_than_before(step, report)
    return StepObservation.ALREADY_FAILED if is_preexisting else observation


def _iter_step_updates(step: Step, report: LatestReport) -> Iterator[tuple[str, node_pb2.ComponentUpdate]]:
    """Yields the name of each component in a step, with the latest update that the node reported for that step."""
    previous_report_time = _time_key(step.known_report_time)
    for expected in step.components:
        for update in report.get_component_state(expected.name).updates:
            if update.attempt:
                is_for_step = update.attempt == step.id
            else:
                is_later = _time_key(update.start_time) > previous_report_time
                is_for_step = is_later and matches(expected, update.version, update.config_hash)
            if is_for_step:
                yield expected.name, update
                break


def _is_rolling_back(step: Step, report: LatestReport) -> bool:
    """Returns whether any of a step's components is rolling back, even from the update of an earlier step."""
    return any(
        update.state == node_pb2.UPDATE_STATE_ROLLING_BACK
        for expected in step.components
        for update in report.get_component_state(expected.name).updates[:1]
    )


def _is_report_current(step: Step, report: LatestReport, now_ms: int, live_since_ms: int | None) -> bool:
    """Returns whether a report describes the node after the start of a step."""
    if _time_key(report.actual.report_time) > _time_key(step.known_report_time):
        return True
    if live_since_ms is None or not report.actual.HasField("report_time"):
        return False
    return now_ms - max(live_since_ms, step.start_time.ToMilliseconds()) >= REACTION_MS


def _time_key(timestamp: Timestamp) -> tuple[int, int]:
    """Converts a timestamp to a comparable tuple. This is several times faster than `ToNanoseconds`."""
    return timestamp.seconds, timestamp.nanos


def _is_healthy(step: Step, report: LatestReport) -> bool:
    return not (_is_worse_than_before(step, report) or has_failed(step, report))


def _is_worse_than_before(step: Step, report: LatestReport) -> bool:
    """Returns whether the node or an updated component is less healthy than it was before the step."""
    health = report.actual.runtime.health
    return (
        health not in _KNOWN_HEALTH_VALUES
        or _health_rank(health) > _health_rank(step.known_health)
        or any(
            _health_rank(report.get_component_state(component.name).health) > _health_rank(component.known_health)
            for component in step.components
        )
    )


def _health_rank(health: node_pb2.RuntimeHealth) -> int:
    """Ranks a health value, where higher is worse. An unknown health ranks as healthy."""
    return _KNOWN_HEALTH_VALUES.index(health) if health in _KNOWN_HEALTH_VALUES else 0
