"""What the reports of a node show about an attempt that has not succeeded yet.

Only what is known of the node after the attempt began is evidence. Nodes report only changes. So an earlier report also
counts, if the node is linked and has had time to report a change.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from google.protobuf.timestamp_pb2 import Timestamp

from controller.fleet.connectivity.schedule import visit_within_ms
from controller.fleet.connectivity.spectrum import VISIT_COMPLETE
from controller.fleet.layers.attempts import Attempt, id_of
from controller.fleet.lifecycle.updates import is_replaced_soak
from controller.fleet.rollout.attempts import Limits, Observation, State
from controller.fleet.rollout.wanted import Report, fits
from souverix.v1 import command_pb2, connectivity_pb2, node_pb2

#: Time after which a linked node has received its desired state, and has reported that it begins to change, if it does.
REACTION_MS: Final = 10_000

_FELL_BACK: Final = {node_pb2.UPDATE_STATE_ROLLED_BACK, node_pb2.UPDATE_STATE_FAILED}
_STUCK: Final = {node_pb2.UPDATE_STATE_STUCK, node_pb2.UPDATE_STATE_UNDONE}
_WATCHED: Final = {node_pb2.UPDATE_STATE_SOAKING, node_pb2.UPDATE_STATE_COMMITTING}

#: The states in which the node changes a component.
CHANGING: Final = frozenset(
    {
        node_pb2.UPDATE_STATE_STAGING,
        node_pb2.UPDATE_STATE_APPLYING,
        node_pb2.UPDATE_STATE_VERIFYING,
        node_pb2.UPDATE_STATE_ROLLING_BACK,
    }
)

#: The healths that are known, the best first.
HEALTHS: Final = (
    node_pb2.RUNTIME_HEALTH_OK,
    node_pb2.RUNTIME_HEALTH_DEGRADED,
    node_pb2.RUNTIME_HEALTH_FAILED,
)


def observe(
    attempt: Attempt,
    report: Report,
    limits: Limits,
    now_ms: int,
    live_since_ms: int | None,
    *,
    has_other_content: bool = False,
) -> Observation | None:
    """Returns what the last report of a node shows about its attempt, or None if it shows nothing new. `live_since_ms`
    is since when the node is linked; None: it is not. `has_other_content`: a wanted version is not its release there.
    """
    states = {u.state for _, u in updates_for(attempt, report) if not is_replaced_soak(u)}
    if states.isdisjoint(CHANGING) and (
        states or _is_fresh(attempt, report, now_ms, live_since_ms)
    ):
        is_in_force = report.has(attempt.wanted, attempt.wanted_policy) and not has_other_content
        if states & _STUCK:
            if not (is_in_force and _is_as_well(attempt, report)):
                return Observation.UNHEALTHY
        elif states & _FELL_BACK and not is_in_force:
            return Observation.FELL_BACK
        if is_in_force and report.actual.runtime.health in HEALTHS:
            # While the node watches its update, it decides: it goes back, or the fault has passed.
            is_watched = bool(states & _WATCHED)
            if not _is_as_well(attempt, report):
                if not is_watched:
                    return Observation.UNHEALTHY
            elif int(attempt.state) != State.SOAKING:
                return Observation.TARGET_IN_FORCE
            elif live_since_ms is not None and not is_watched:
                if now_ms - attempt.update_time.ToMilliseconds() >= limits.soak_ms:
                    return Observation.SOAKED
                return None
    if now_ms - attempt.begin_time.ToMilliseconds() >= limits.timeout_ms + limits.soak_ms:
        is_soaking = attempt.state == State.SOAKING.value
        since_ms = now_ms - attempt.update_time.ToMilliseconds()
        if not (is_soaking and since_ms < limits.timeout_ms + limits.soak_ms):
            return Observation.OVERDUE
    return None


def observe_visits(
    attempt: Attempt,
    report: Report,
    limits: Limits,
    now_ms: int,
    link: connectivity_pb2.LinkState,
    *,
    has_other_content: bool = False,
) -> Observation | None:
    """Like `observe`, for a node that connects at intervals. It is known as of its last complete visit. It gets time
    for one visit that brings the update, and one that shows it healthy.
    """
    limits = limits._replace(timeout_ms=limits.timeout_ms + 2 * visit_within_ms(link))
    observe_at = partial(observe, attempt, report, limits, has_other_content=has_other_content)
    observation = observe_at(now_ms, None)
    if observation is None and (visit := last_visit(attempt, link)):
        return observe_at(*visit)
    return observation


def last_visit(attempt: Attempt, link: connectivity_pb2.LinkState) -> tuple[int, int] | None:
    """Returns `now_ms` and `live_since_ms` as of a node's last complete visit; None if it had none in an attempt."""
    begin_ms, visit_ms = attempt.begin_time.ToMilliseconds(), link.last_seen_time.ToMilliseconds()
    return (visit_ms, begin_ms) if link.reason == VISIT_COMPLETE and visit_ms > begin_ms else None


def observe_command(
    attempt: Attempt,
    delivery: command_pb2.Delivery,
    observation: Observation | None,
    *,
    is_live: bool,
) -> Observation | None:
    """Returns what a delivery shows about an attempt to carry out a command. `observation` is what the node's report
    shows.
    """
    # A node that was unhealthy when its result came is judged by that result once it is well again.
    is_well_again = (
        attempt.state == State.STUCK.value and observation is Observation.TARGET_IN_FORCE
    )
    if State(attempt.state) not in (State.UPDATING, State.SILENT) and not is_well_again:
        return observation
    is_waiting = delivery.state in (
        command_pb2.DELIVERY_STATE_PENDING,
        command_pb2.DELIVERY_STATE_DISPATCHED,
    )
    # A node that got the command and did not come back may be down because of it.
    is_lost = delivery.HasField("dispatch_time") and not delivery.late_result and not is_live
    if is_waiting or (delivery.state == command_pb2.DELIVERY_STATE_EXPIRED and is_lost):
        return Observation.OVERDUE if observation is Observation.OVERDUE else None
    if observation is Observation.UNHEALTHY:
        return observation
    is_done = delivery.state == command_pb2.DELIVERY_STATE_SUCCEEDED
    return Observation.DONE if is_done else Observation.NOT_DONE


def is_at_rest(attempt: Attempt, report: Report, now_ms: int, live_since_ms: int | None) -> bool:
    """Tells whether a node is known to be as healthy as before its attempt, and to change nothing. Its arguments are
    those of `observe`.
    """
    is_known = live_since_ms is not None and _is_fresh(attempt, report, now_ms, live_since_ms)
    return is_known and _is_as_well(attempt, report) and not is_changing(report)


def is_changing(report: Report) -> bool:
    """Tells whether a node changes one of its components, for whatever reason."""
    return any(u.state in CHANGING for each in report.actual.components for u in each.updates[:1])


def reported_reason(attempt: Attempt, report: Report) -> str:
    """Returns what the node says about an update that waits or was not successful; empty if it says nothing."""
    updates = [(name, update) for name, update in updates_for(attempt, report) if update.reason]
    if len(attempt.wanted) > 1 and updates:
        return "; ".join(f"{name}: {update.reason}" for name, update in updates)
    return updates[0][1].reason if updates else report.actual.runtime.health_reason


def updates_for(attempt: Attempt, report: Report) -> Iterator[tuple[str, node_pb2.ComponentUpdate]]:
    """Yields for each wanted component its name, and the newest update that it made for an attempt, if any."""
    if not report.actual.components:
        return
    attempt_id, known = id_of(attempt), _instant(attempt.known_report_time)
    # Without a time, the node had the target already: what it did to get there is not of this attempt.
    is_timed = attempt.HasField("known_report_time")
    named = {each.name for each in attempt.wanted}
    for wanted in attempt.wanted:
        own = report.component(wanted.name)
        others = (c for c in report.actual.components if not wanted.name and c.name not in named)
        for component in [own] if own is not None else others:
            for update in component.updates:
                is_later = is_timed and _instant(update.start_time) > known
                is_alike = is_later and fits(wanted, update.version, update.config_hash)
                if update.attempt == attempt_id or (is_alike and not update.attempt):
                    yield component.name, update
                    break


def _is_fresh(attempt: Attempt, report: Report, now_ms: int, live_since_ms: int | None) -> bool:
    """Tells whether a report describes the node since its attempt began."""
    if _instant(report.actual.report_time) > _instant(attempt.known_report_time):
        return True
    if live_since_ms is None or not report.actual.HasField("report_time"):
        return False
    return now_ms - max(live_since_ms, attempt.begin_time.ToMilliseconds()) >= REACTION_MS


def _instant(timestamp: Timestamp) -> tuple[int, int]:
    """Returns a time that can be compared. `ToNanoseconds` takes several times as long."""
    return timestamp.seconds, timestamp.nanos


def _is_as_well(attempt: Attempt, report: Report) -> bool:
    """Tells whether a node and its wanted components are as healthy as before, and these have not failed."""
    health, healths = report.actual.runtime.health, []
    if health not in HEALTHS or _is_worse(health, attempt.known_health):
        return False
    for wanted in attempt.wanted:
        component = report.component(wanted.name)
        if component is not None and component.health in HEALTHS:
            if _is_worse(component.health, wanted.known_health):
                return False
            healths.append(component.health)
    return node_pb2.RUNTIME_HEALTH_FAILED not in (healths or [health])


def _is_worse(health: node_pb2.RuntimeHealth, before: node_pb2.RuntimeHealth) -> bool:
    """A health that was not known counts as good."""
    return HEALTHS.index(health) > (HEALTHS.index(before) if before in HEALTHS else 0)
