"""The update of one node by a rollout: its states, and how the node's reports move it on.

Only what is known of the node after the update began is evidence. Nodes report only changes. So an earlier report also
counts, if the node is linked and has had time to report a change. An update has succeeded when the node has the target
and was healthy for a while, and not when a command or an installation says so.
"""

from __future__ import annotations

import enum
from functools import partial
from typing import Final, NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from controller.fleet.connectivity.schedule import visit_within_ms
from controller.fleet.connectivity.spectrum import VISIT_COMPLETE
from controller.fleet.facts import Facts
from controller.fleet.twin.configuration_drift import configuration_hash
from federation.events.aspects import ROLLOUT, ROLLOUT_ATTEMPT
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2
from souverix.state_machine import Transition, Transitions
from souverix.v1 import command_pb2, connectivity_pb2, node_pb2, rollout_pb2

#: Targets that failed on a node and are remembered for it. A rollout seldom needs more than a few attempts.
MAX_REFUSED: Final = 16


#: Times that are used if none are declared.
SOAK_MS: Final = 60_000
TIMEOUT_MS: Final = 3_600_000

#: Time after which a linked node has received its desired state, and has reported that it begins to change, if it does.
REACTION_MS: Final = 10_000


class State(enum.IntEnum):
    """The states of an attempt. The numbers are those of `RolloutAttemptState`."""

    UPDATING = 1
    SOAKING = 2
    SUCCEEDED = 3
    FAILED = 4
    SILENT = 5
    STUCK = 6


class Observation(enum.Enum):
    """What the facts about a node show."""

    TARGET_IN_FORCE = "the node has the target, and is healthy"
    SOAKED = "it stayed healthy for the whole time"
    FELL_BACK = "the node went back to its earlier version"
    OVERRULED = "another version or configuration was declared for the node meanwhile"
    DONE = "the node has carried out the command"
    NOT_DONE = "the node has not carried out the command"
    UNHEALTHY = "the node is not healthy"
    OVERDUE = "the node was not heard of in time"


_REPAIRED = Transition(State.SOAKING, "it was repaired, or came back late")
_FAILED = Transition(State.FAILED, "it does not get this target again")
_OVERRULED = Transition(State.FAILED, "the node will never report the target")
_STUCK = Transition(State.STUCK, "its slot in the budget stays taken until it is healthy")
_SILENT = Transition(State.SILENT, "it may be down, so its slot in the budget stays taken")

TRANSITIONS: Final[Transitions[State, Observation]] = {
    (State.UPDATING, Observation.TARGET_IN_FORCE): Transition(
        State.SOAKING, "some faults show only later"
    ),
    (State.UPDATING, Observation.FELL_BACK): _FAILED,
    (State.UPDATING, Observation.OVERRULED): _OVERRULED,
    (State.UPDATING, Observation.DONE): Transition(State.SOAKING, "some faults show only later"),
    (State.UPDATING, Observation.NOT_DONE): Transition(
        State.FAILED, "a rollout asks a node only once"
    ),
    (State.UPDATING, Observation.UNHEALTHY): _STUCK,
    (State.UPDATING, Observation.OVERDUE): _SILENT,
    (State.SOAKING, Observation.SOAKED): Transition(
        State.SUCCEEDED, "its slot in the budget is free again"
    ),
    (State.SOAKING, Observation.FELL_BACK): _FAILED,
    (State.SOAKING, Observation.OVERRULED): _OVERRULED,
    (State.SOAKING, Observation.UNHEALTHY): _STUCK,
    (State.SOAKING, Observation.OVERDUE): _SILENT,
    (State.SILENT, Observation.TARGET_IN_FORCE): _REPAIRED,
    (State.SILENT, Observation.FELL_BACK): _FAILED,
    (State.SILENT, Observation.OVERRULED): _OVERRULED,
    (State.SILENT, Observation.DONE): _REPAIRED,
    (State.SILENT, Observation.NOT_DONE): Transition(
        State.FAILED, "a rollout asks a node only once"
    ),
    (State.SILENT, Observation.UNHEALTHY): _STUCK,
    (State.STUCK, Observation.TARGET_IN_FORCE): _REPAIRED,
    (State.STUCK, Observation.FELL_BACK): _FAILED,
    (State.STUCK, Observation.OVERRULED): _OVERRULED,
}

#: States in which a node takes a slot for unavailable nodes.
UNAVAILABLE: Final = frozenset({State.UPDATING, State.SOAKING, State.SILENT, State.STUCK})

#: States in which the node is left alone: it may still end well.
IN_PROGRESS: Final = frozenset({State.UPDATING, State.SOAKING})

#: States in which it keeps its slot until it is repaired or back. Another target can take this slot over.
HOLDING_SLOT: Final = UNAVAILABLE - IN_PROGRESS

#: States in which it takes a slot for failed updates. An update that has not ended may fail.
MAY_FAIL: Final = UNAVAILABLE | {State.FAILED}

_FELL_BACK = (node_pb2.UPDATE_STATE_ROLLED_BACK, node_pb2.UPDATE_STATE_FAILED)
_STUCK_OR_UNDONE = (node_pb2.UPDATE_STATE_STUCK, node_pb2.UPDATE_STATE_UNDONE)

_HEALTH = (
    node_pb2.RUNTIME_HEALTH_OK,
    node_pb2.RUNTIME_HEALTH_DEGRADED,
    node_pb2.RUNTIME_HEALTH_FAILED,
)


class Limits(NamedTuple):
    """Times of a rollout, in milliseconds."""

    soak_ms: int
    timeout_ms: int


def limits_of(spec: rollout_pb2.RolloutSpec) -> Limits:
    """Returns the times of a rollout: the declared ones, or the defaults."""
    soak_ms = spec.soak_time.ToMilliseconds() if spec.HasField("soak_time") else SOAK_MS
    timeout_ms = spec.node_timeout.ToMilliseconds() if spec.HasField("node_timeout") else TIMEOUT_MS
    return Limits(soak_ms, timeout_ms)


def attempt_key(domain: str, subject: str) -> Key[facts_pb2.RolloutAttempt]:
    """Returns the key of the last attempt to update a node ("nodes/{id}")."""
    return Key(domain, f"attempts/{subject.partition('/')[2]}", ROLLOUT_ATTEMPT)


def rollout_updating(facts: Facts, domain: str, subject: str) -> str | None:
    """Returns the name of the rollout that has begun to update a node; None if no update is going on."""
    attempt = attempt_key(domain, subject).read(facts)
    if attempt is None or State(attempt.state) not in UNAVAILABLE:
        return None
    name: str = attempt.rollout
    return name


def spec_of(facts: Facts, attempt: facts_pb2.RolloutAttempt) -> rollout_pb2.RolloutSpec:
    """Returns the rollout that made an attempt; an empty one if it does not exist any more."""
    _, owner, rollout = attempt.rollout.split("/", 2)
    return ROLLOUT.read(facts, owner, rollout) or rollout_pb2.RolloutSpec()


def observe(
    attempt: facts_pb2.RolloutAttempt,
    report: node_pb2.ActualState,
    limits: Limits,
    now_ms: int,
    live_since_ms: int | None,
    *,
    has_other_content: bool = False,
) -> Observation | None:
    """Returns what the last report of a node shows about its attempt, or None if it shows nothing new. `live_since_ms`
    is since when the node is linked; None: it is not. `has_other_content`: a wanted version is not its release there.
    """
    target = attempt.wanted
    if _is_evidence(report, attempt, now_ms, live_since_ms):
        update = _update_in(report, target, attempt)
        if update is not None and update.state in _FELL_BACK:
            return Observation.FELL_BACK
        if update is not None and update.state in _STUCK_OR_UNDONE:
            return Observation.UNHEALTHY
        is_done = update is None or update.state == node_pb2.UPDATE_STATE_SUCCEEDED
        is_in_force = has_target(report, target) and not has_other_content
        if is_done and is_in_force and report.runtime.health in _HEALTH:
            if _is_worse(report.runtime.health, attempt.known_health):
                return Observation.UNHEALTHY
            if int(attempt.state) != State.SOAKING:
                return Observation.TARGET_IN_FORCE
            is_live = live_since_ms is not None
            if is_live and now_ms - attempt.update_time.ToMilliseconds() >= limits.soak_ms:
                return Observation.SOAKED
    if now_ms - attempt.begin_time.ToMilliseconds() >= limits.timeout_ms + limits.soak_ms:
        return Observation.OVERDUE
    return None


def observe_visits(
    attempt: facts_pb2.RolloutAttempt,
    report: node_pb2.ActualState,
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
    begin_ms, visit_ms = attempt.begin_time.ToMilliseconds(), link.last_seen_time.ToMilliseconds()
    if observation is None and link.reason == VISIT_COMPLETE and visit_ms > begin_ms:
        return observe_at(visit_ms, begin_ms)
    return observation


def observe_command(
    attempt: facts_pb2.RolloutAttempt,
    delivery: command_pb2.Delivery,
    observation: Observation | None,
    *,
    is_live: bool,
) -> Observation | None:
    """Returns what a delivery shows about an attempt to carry out a command. `observation` is what the node's report
    shows.
    """
    if State(attempt.state) not in (State.UPDATING, State.SILENT):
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


def is_healthy(
    report: node_pb2.ActualState,
    attempt: facts_pb2.RolloutAttempt,
    now_ms: int,
    live_since_ms: int | None,
) -> bool:
    """Tells whether a node is known to be as healthy as before, since its attempt began. Its arguments are those of
    `observe`.
    """
    health = report.runtime.health
    is_worse = health not in _HEALTH or _is_worse(health, attempt.known_health)
    return _is_evidence(report, attempt, now_ms, live_since_ms) and not is_worse


def reported_reason(report: node_pb2.ActualState, attempt: facts_pb2.RolloutAttempt) -> str:
    """Returns the reason that the node reports for an unsuccessful update; empty if it reports none."""
    update = _update_in(report, attempt.wanted, attempt)
    return update.reason if update is not None else report.runtime.health_reason


def has_target(report: node_pb2.ActualState, target: node_pb2.DesiredState) -> bool:
    """Tells whether a node reports everything that the target sets."""
    if (
        target.target_version not in ("", report.reported_version)
        or (target.HasField("configuration") and target.config_hash != report.config_hash)
        or target.policy not in ("", report.policy)
    ):
        return False
    if not target.components:
        return True
    installed = {each.name: each for each in report.components}
    return all(
        name in installed
        and _matches(
            _expected_release(name, target), installed[name].version, installed[name].config_hash
        )
        for name in target.components
    )


def _is_evidence(
    report: node_pb2.ActualState,
    attempt: facts_pb2.RolloutAttempt,
    now_ms: int,
    live_since_ms: int | None,
) -> bool:
    """Tells whether a report describes the node since its attempt began."""
    if _instant(report.report_time) > _instant(attempt.known_report_time):
        return True
    if live_since_ms is None or not report.HasField("report_time"):
        return False
    return now_ms - max(live_since_ms, attempt.begin_time.ToMilliseconds()) >= REACTION_MS


def _instant(timestamp: Timestamp) -> tuple[int, int]:
    """Returns a time that can be compared. `ToNanoseconds` takes several times as long."""
    return timestamp.seconds, timestamp.nanos


def _update_in(
    report: node_pb2.ActualState, target: node_pb2.DesiredState, attempt: facts_pb2.RolloutAttempt
) -> node_pb2.ComponentUpdate | None:
    """Returns the newest update to the target that a component made since the attempt began."""
    baseline_time = _instant(attempt.known_report_time)
    updates = [
        update
        for component in report.components
        if any(expected := _expected_release(component.name, target))
        for update in component.updates
        if _instant(update.start_time) > baseline_time
        and _matches(expected, update.version, update.config_hash)
    ]
    return max(updates, key=lambda update: _instant(update.start_time), default=None)


def _expected_release(component: str, target: node_pb2.DesiredState) -> tuple[str, str]:
    """Returns the version and the hash of the configuration that a component should have; empty: any."""
    if component not in target.components:
        return target.target_version, target.config_hash
    spec = target.components[component]
    has_document = spec.HasField("configuration")
    return spec.target_version, configuration_hash(spec.configuration) if has_document else ""


def _matches(expected: tuple[str, str], version: str, config_hash: str) -> bool:
    return expected[0] in ("", version) and expected[1] in ("", config_hash)


def _is_worse(health: node_pb2.RuntimeHealth, before: node_pb2.RuntimeHealth) -> bool:
    """Tells whether a node is less healthy than before its update. One whose health was not known counts as healthy."""
    rank_before = _HEALTH.index(before) if before in _HEALTH else 0
    return _HEALTH.index(health) > rank_before
