"""The states of an attempt: the update of one node by one target of a rollout. `evidence.py` reads what the node shows.

An update has succeeded when the node has the target and was healthy for a while, and not when a command or an
installation says so. It is followed afterwards too, so its state agrees with the node's newest report.
"""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

from souverix.state_machine import Transition, Transitions
from souverix.v1 import rollout_pb2

#: Times that are used if none are declared.
SOAK_MS: Final = 60_000
TIMEOUT_MS: Final = 3_600_000


class State(enum.IntEnum):
    """The states of an attempt. The numbers are those of `RolloutAttemptState`."""

    UPDATING = 1
    SOAKING = 2
    SUCCEEDED = 3
    FAILED = 4
    SILENT = 5
    STUCK = 6
    SKIPPED = 7
    SUPERSEDED = 8
    DRIFTED = 9


class Observation(enum.Enum):
    """What the facts about a node show."""

    TARGET_IN_FORCE = "the node has the target, and is healthy"
    SOAKED = "it stayed healthy for the whole time"
    FELL_BACK = "the node went back to its earlier version"
    OVERRULED = "a later rollout or declaration decides"
    DONE = "the node has carried out the command"
    NOT_DONE = "the node has not carried out the command"
    RESULT_LOST = "after a move or a restore, it is not known here whether the node has carried out the command"
    UNHEALTHY = "the node is not healthy"
    OVERDUE = "the node was not heard of in time"
    TARGET_LOST = "the node does not have the target any more"
    RECOVERED = "the node has the target again, and is healthy"


_SOAKING = Transition(State.SOAKING, "some faults show only later")
_REPAIRED = Transition(State.SOAKING, "it was repaired, or came back late")
_RECOVERED = Transition(State.SUCCEEDED, "it had passed its soak time")
_FAILED = Transition(State.FAILED, "its layer is withdrawn, and only a person has it tried again")
_SUPERSEDED = Transition(State.SUPERSEDED, "the node shows nothing about this target any more")
_DRIFTED = Transition(State.DRIFTED, "its layer stays, so this is drift")
_STUCK = Transition(State.STUCK, "it takes a slot in the budget until it is healthy")
_SILENT = Transition(State.SILENT, "it may be down, so its slot in the budget stays taken")

TRANSITIONS: Final[Transitions[State, Observation]] = {
    (State.UPDATING, Observation.TARGET_IN_FORCE): _SOAKING,
    (State.UPDATING, Observation.FELL_BACK): _FAILED,
    (State.UPDATING, Observation.OVERRULED): _SUPERSEDED,
    (State.UPDATING, Observation.DONE): _SOAKING,
    (State.UPDATING, Observation.NOT_DONE): _FAILED,
    (State.UPDATING, Observation.RESULT_LOST): _FAILED,
    (State.UPDATING, Observation.UNHEALTHY): _STUCK,
    (State.UPDATING, Observation.OVERDUE): _SILENT,
    (State.SOAKING, Observation.SOAKED): Transition(
        State.SUCCEEDED, "its slot in the budget is free again"
    ),
    (State.SOAKING, Observation.FELL_BACK): _FAILED,
    (State.SOAKING, Observation.OVERRULED): _SUPERSEDED,
    (State.SOAKING, Observation.UNHEALTHY): _STUCK,
    (State.SOAKING, Observation.OVERDUE): _SILENT,
    (State.SUCCEEDED, Observation.OVERRULED): _SUPERSEDED,
    (State.SUCCEEDED, Observation.UNHEALTHY): _STUCK,
    (State.SUCCEEDED, Observation.TARGET_LOST): _DRIFTED,
    (State.SILENT, Observation.TARGET_IN_FORCE): _REPAIRED,
    (State.SILENT, Observation.FELL_BACK): _FAILED,
    (State.SILENT, Observation.OVERRULED): _SUPERSEDED,
    (State.SILENT, Observation.DONE): _REPAIRED,
    (State.SILENT, Observation.NOT_DONE): _FAILED,
    (State.SILENT, Observation.RESULT_LOST): _FAILED,
    (State.SILENT, Observation.UNHEALTHY): _STUCK,
    (State.STUCK, Observation.TARGET_IN_FORCE): _REPAIRED,
    (State.STUCK, Observation.FELL_BACK): _FAILED,
    (State.STUCK, Observation.DONE): _REPAIRED,
    (State.STUCK, Observation.NOT_DONE): _FAILED,
    (State.STUCK, Observation.RESULT_LOST): _FAILED,
    (State.STUCK, Observation.OVERRULED): _SUPERSEDED,
    (State.STUCK, Observation.TARGET_LOST): _DRIFTED,
    (State.STUCK, Observation.RECOVERED): _RECOVERED,
    (State.SUPERSEDED, Observation.RECOVERED): _RECOVERED,
    (State.DRIFTED, Observation.OVERRULED): _SUPERSEDED,
    (State.DRIFTED, Observation.UNHEALTHY): _STUCK,
    (State.DRIFTED, Observation.RECOVERED): _RECOVERED,
}

#: States in which a node takes a slot for unavailable nodes.
UNAVAILABLE: Final = frozenset({State.UPDATING, State.SOAKING, State.SILENT, State.STUCK})

#: States in which the node is left alone: it may still end well.
IN_PROGRESS: Final = frozenset({State.UPDATING, State.SOAKING})

#: States that a retry begins again.
UNSUCCESSFUL: Final = frozenset({State.FAILED, State.STUCK, State.DRIFTED})


class Limits(NamedTuple):
    """Times of a rollout, in milliseconds."""

    soak_ms: int
    timeout_ms: int


def limits_of(spec: rollout_pb2.RolloutSpec) -> Limits:
    """Returns the times of a rollout: the declared ones, or the defaults."""
    soak_ms = spec.soak_time.ToMilliseconds() if spec.HasField("soak_time") else SOAK_MS
    timeout_ms = spec.node_timeout.ToMilliseconds() if spec.HasField("node_timeout") else TIMEOUT_MS
    return Limits(soak_ms, timeout_ms)
