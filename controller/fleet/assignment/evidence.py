"""Interprets a node's report as evidence about a step that has not succeeded yet.

Only information from after the start of the step counts. Nodes report only changes, so an earlier report also counts
once the node has been connected long enough to report a change.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from google.protobuf.timestamp_pb2 import Timestamp

from controller.fleet.assignment.record import Step
from controller.fleet.assignment.report import Report, matches
from controller.fleet.assignment.states import Observation, State
from controller.fleet.connectivity.spectrum import VISIT_COMPLETE
from controller.fleet.lifecycle.updates import is_replaced_soak
from controller.fleet.rollouts.strategy import Limits
from souverix.v1 import command_pb2, connectivity_pb2, node_pb2

#: The time that a connected node gets to receive its spec and to report that an update has started.
REACTION_MS: Final = 10_000

_FELL_BACK: Final = {node_pb2.UPDATE_STATE_ROLLED_BACK, node_pb2.UPDATE_STATE_FAILED}
_STUCK: Final = {node_pb2.UPDATE_STATE_STUCK, node_pb2.UPDATE_STATE_UNDONE}
_AGENT_SOAKING: Final = {node_pb2.UPDATE_STATE_SOAKING, node_pb2.UPDATE_STATE_COMMITTING}
_CHANGING: Final = {
    node_pb2.UPDATE_STATE_STAGING,
    node_pb2.UPDATE_STATE_APPLYING,
    node_pb2.UPDATE_STATE_VERIFYING,
    node_pb2.UPDATE_STATE_ROLLING_BACK,
}

#: The known health values, best first.
_HEALTHS: Final = (
    node_pb2.RUNTIME_HEALTH_OK,
    node_pb2.RUNTIME_HEALTH_DEGRADED,
    node_pb2.RUNTIME_HEALTH_FAILED,
)


def observe(
    step: Step,
    report: Report,
    limits: Limits,
    now_ms: int,
    live_since_ms: int | None,
    *,
    has_other_content: bool = False,
) -> Observation | None:
    """Returns what a node's latest report shows about a step, or None if it shows nothing new.

    `live_since_ms` is when the node connected, or None if it is offline. `has_other_content` means that the installed
    files are not those of the target, even if the version matches.
    """
    is_soaking = step.state == State.SOAKING.value
    states = {each.state for _, each in _updates_for(step, report) if not is_replaced_soak(each)}
    if states.isdisjoint(_CHANGING) and (states or _is_fresh(step, report, now_ms, live_since_ms)):
        runs_target = report.has(step.components) and not has_other_content
        if states & _STUCK:
            if not (runs_target and _is_healthy(step, report)):
                return _failure(step, report, Observation.UNHEALTHY)
        elif states & _FELL_BACK and not runs_target:
            # A repair that fails leaves the component down, so the node must keep its slot.
            is_left_down = has_failed(step, report) and _is_worse_than_before(step, report)
            failure = Observation.UNHEALTHY if is_left_down else Observation.FELL_BACK
            return _failure(step, report, failure)
        if runs_target and report.actual.runtime.health in _HEALTHS:
            # While the agent soaks the update, it decides whether a failure is transient or needs a rollback.
            agent_decides = bool(states & _AGENT_SOAKING)
            if not _is_healthy(step, report):
                if not agent_decides:
                    return _failure(step, report, Observation.UNHEALTHY)
            elif not is_soaking:
                return Observation.TARGET_RUNNING
            elif live_since_ms is not None and not agent_decides:
                has_soaked = now_ms - step.update_time.ToMilliseconds() >= limits.soak_ms
                return Observation.SOAKED if has_soaked else None
    return Observation.OVERDUE if now_ms >= overdue_at_ms(step, limits) else None


def overdue_at_ms(step: Step, limits: Limits) -> int:
    """Returns when a step times out, in milliseconds since the epoch."""
    since = step.update_time if step.state == State.SOAKING.value else step.start_time
    return since.ToMilliseconds() + limits.timeout_ms + limits.soak_ms


def observe_visits(
    step: Step,
    report: Report,
    limits: Limits,
    now_ms: int,
    link: connectivity_pb2.LinkState,
    *,
    has_other_content: bool = False,
) -> Observation | None:
    """Like `observe`, for a node that connects at intervals and is known as of its last complete visit."""
    observe_at = partial(observe, step, report, limits, has_other_content=has_other_content)
    observation = observe_at(now_ms, None)
    if observation is None and (visit := last_visit(step, link)):
        return observe_at(*visit)
    return observation


def last_visit(step: Step, link: connectivity_pb2.LinkState) -> tuple[int, int] | None:
    """Returns `now_ms` and `live_since_ms` as of the node's last complete visit during a step, or None."""
    start_ms, visit_ms = step.start_time.ToMilliseconds(), link.last_seen_time.ToMilliseconds()
    return (visit_ms, start_ms) if link.reason == VISIT_COMPLETE and visit_ms > start_ms else None


def observe_command(
    step: Step, delivery: command_pb2.Delivery, observation: Observation | None, *, is_live: bool
) -> Observation | None:
    """Combines the delivery of a job's command with `observation`, which is what the node's report shows."""
    # A node that was unhealthy when its result arrived is judged by that result once it recovers.
    has_recovered = step.state == State.STUCK.value and observation is Observation.TARGET_RUNNING
    if State(step.state) not in (State.UPDATING, State.SILENT) and not has_recovered:
        return observation
    is_waiting = delivery.state in (
        command_pb2.DELIVERY_STATE_PENDING,
        command_pb2.DELIVERY_STATE_DISPATCHED,
    )
    # A node that received the command and never reconnected may be down because of it.
    is_lost = delivery.HasField("dispatch_time") and not delivery.late_result and not is_live
    if is_waiting or (delivery.state == command_pb2.DELIVERY_STATE_EXPIRED and is_lost):
        return Observation.OVERDUE if observation is Observation.OVERDUE else None
    if observation is Observation.UNHEALTHY:
        return observation
    is_done = delivery.state == command_pb2.DELIVERY_STATE_SUCCEEDED
    return Observation.DONE if is_done else Observation.NOT_DONE


def is_at_rest(step: Step, report: Report, now_ms: int, live_since_ms: int | None) -> bool:
    """Returns whether a node is known to be idle and as healthy as before a step. See `observe` for the parameters."""
    is_known = live_since_ms is not None and _is_fresh(step, report, now_ms, live_since_ms)
    # The agent can still fall back while it soaks the step's target.
    is_soaking = report.has(step.components) and any(
        each.state in _AGENT_SOAKING for _, each in _updates_for(step, report)
    )
    return is_known and not (
        is_soaking or is_changing(report) or _is_worse_than_before(step, report)
    )


def is_changing(report: Report) -> bool:
    """Returns whether the node is updating any component."""
    return any(u.state in _CHANGING for each in report.actual.components for u in each.updates[:1])


def has_fallen_back(component: node_pb2.ComponentState) -> bool:
    """Returns whether a component's last update was rejected or rolled back."""
    return any(update.state in _FELL_BACK for update in component.updates[:1])


def is_down(report: Report, name: str) -> bool:
    """Returns whether a component has failed. The node's health stands in for a component without a health check."""
    health = report.state_of(name).health
    known = health if health in _HEALTHS else report.actual.runtime.health
    return known == node_pb2.RUNTIME_HEALTH_FAILED


def has_failed(step: Step, report: Report) -> bool:
    """Returns whether a component of a step has failed or, if none has a known health, whether the node has."""
    healths = (report.state_of(each.name).health for each in step.components)
    known = [health for health in healths if health in _HEALTHS]
    return node_pb2.RUNTIME_HEALTH_FAILED in (known or [report.actual.runtime.health])


def reported_reason(step: Step, report: Report) -> str:
    """Returns the node's explanation of a waiting or failed update, or an empty string."""
    updates = [(name, update) for name, update in _updates_for(step, report) if update.reason]
    if len(step.components) > 1 and updates:
        return "; ".join(f"{name}: {update.reason}" for name, update in updates)
    return updates[0][1].reason if updates else report.actual.runtime.health_reason


def _failure(step: Step, report: Report, observation: Observation) -> Observation:
    """Excuses a failure on a component that had already failed, unless the step made things worse."""
    had_failed = any(each.had_failed for each in step.components)
    is_excused = had_failed and not _is_worse_than_before(step, report)
    return Observation.ALREADY_FAILED if is_excused else observation


def _updates_for(step: Step, report: Report) -> Iterator[tuple[str, node_pb2.ComponentUpdate]]:
    """Yields the latest update that each component made for a step, with the component's name."""
    known = _instant(step.known_report_time)
    for expected in step.components:
        for update in report.state_of(expected.name).updates:
            if update.attempt:
                is_for_step = update.attempt == step.id
            else:
                is_later = _instant(update.start_time) > known
                is_for_step = is_later and matches(expected, update.version, update.config_hash)
            if is_for_step:
                yield expected.name, update
                break


def _is_fresh(step: Step, report: Report, now_ms: int, live_since_ms: int | None) -> bool:
    """Returns whether a report describes the node after the start of a step."""
    if _instant(report.actual.report_time) > _instant(step.known_report_time):
        return True
    if live_since_ms is None or not report.actual.HasField("report_time"):
        return False
    return now_ms - max(live_since_ms, step.start_time.ToMilliseconds()) >= REACTION_MS


def _instant(timestamp: Timestamp) -> tuple[int, int]:
    """Returns a comparable time. This is several times faster than `ToNanoseconds`."""
    return timestamp.seconds, timestamp.nanos


def _is_healthy(step: Step, report: Report) -> bool:
    return not (_is_worse_than_before(step, report) or has_failed(step, report))


def _is_worse_than_before(step: Step, report: Report) -> bool:
    health = report.actual.runtime.health
    return (
        health not in _HEALTHS
        or _rank(health) > _rank(step.known_health)
        or any(
            _rank(report.state_of(e.name).health) > _rank(e.known_health) for e in step.components
        )
    )


def _rank(health: node_pb2.RuntimeHealth) -> int:
    """Returns a higher number for a worse health. An unknown health counts as good."""
    return _HEALTHS.index(health) if health in _HEALTHS else 0
