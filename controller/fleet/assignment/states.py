"""The state machine of a step: the update of one node by a policy revision or a job.

A step succeeds when the node reports the target and stays healthy for the soak time. It can still fail after that,
until its revision is stable.
"""

from __future__ import annotations

import enum
from typing import Final

from souverix.state_machine import Transition, Transitions


class State(enum.IntEnum):
    """The states of a step. The numbers match `StepState`."""

    UPDATING = 1
    SOAKING = 2
    SUCCEEDED = 3
    FAILED = 4
    SILENT = 5
    STUCK = 6
    DRIFTED = 7
    INCONCLUSIVE = 8
    EXCUSED = 9


class Observation(enum.Enum):
    """What the facts about a node show. The value becomes the step's reason."""

    TARGET_RUNNING = "the node runs the target and is healthy"
    SOAKED = "the node stayed healthy for the soak time"
    FELL_BACK = "the node went back to its earlier version"
    OVERRIDDEN = "another declaration has replaced the target"
    ALREADY_FAILED = "the component had already failed before this update"
    DONE = "the node has carried out the command"
    NOT_DONE = "the node has not carried out the command"
    RESULT_LOST = "the command's result was lost in a move or a restore"
    UNHEALTHY = "the node is not healthy"
    OVERDUE = "the node reported no result in time"
    TARGET_LOST = "the node no longer runs the target"
    RECOVERED = "the node has recovered"


_SOAKING = Transition(State.SOAKING, "some failures only appear later")
_REPAIRED = Transition(State.SOAKING, "the node was repaired or reconnected late")
_RECOVERED = Transition(State.SUCCEEDED, "the node had already completed its soak time")
_FAILED = Transition(State.FAILED, "the pin stays, and only a retry repeats the update")
_INCONCLUSIVE = Transition(State.INCONCLUSIVE, "the result says nothing about the revision")
_EXCUSED = Transition(State.EXCUSED, "the failure does not count against the revision")
_DRIFTED = Transition(State.DRIFTED, "the pin stays, so the difference is drift")
_STUCK = Transition(State.STUCK, "the node holds a slot until it is healthy")
_SILENT = Transition(State.SILENT, "the node may be down, so it keeps its slot")

TRANSITIONS: Final[Transitions[State, Observation]] = {
    (State.UPDATING, Observation.TARGET_RUNNING): _SOAKING,
    (State.UPDATING, Observation.FELL_BACK): _FAILED,
    (State.UPDATING, Observation.OVERRIDDEN): _INCONCLUSIVE,
    (State.UPDATING, Observation.ALREADY_FAILED): _EXCUSED,
    (State.UPDATING, Observation.DONE): _SOAKING,
    (State.UPDATING, Observation.NOT_DONE): _FAILED,
    (State.UPDATING, Observation.RESULT_LOST): _FAILED,
    (State.UPDATING, Observation.UNHEALTHY): _STUCK,
    (State.UPDATING, Observation.OVERDUE): _SILENT,
    (State.SOAKING, Observation.SOAKED): Transition(State.SUCCEEDED, "the slot is released"),
    (State.SOAKING, Observation.FELL_BACK): _FAILED,
    (State.SOAKING, Observation.OVERRIDDEN): _INCONCLUSIVE,
    (State.SOAKING, Observation.ALREADY_FAILED): _EXCUSED,
    (State.SOAKING, Observation.UNHEALTHY): _STUCK,
    (State.SOAKING, Observation.OVERDUE): _SILENT,
    (State.SUCCEEDED, Observation.OVERRIDDEN): _INCONCLUSIVE,
    (State.SUCCEEDED, Observation.UNHEALTHY): _STUCK,
    (State.SUCCEEDED, Observation.TARGET_LOST): _DRIFTED,
    (State.EXCUSED, Observation.RECOVERED): _INCONCLUSIVE,
    (State.FAILED, Observation.RECOVERED): _INCONCLUSIVE,
    (State.SILENT, Observation.TARGET_RUNNING): _REPAIRED,
    (State.SILENT, Observation.FELL_BACK): _FAILED,
    (State.SILENT, Observation.OVERRIDDEN): _INCONCLUSIVE,
    (State.SILENT, Observation.ALREADY_FAILED): _EXCUSED,
    (State.SILENT, Observation.DONE): _REPAIRED,
    (State.SILENT, Observation.NOT_DONE): _FAILED,
    (State.SILENT, Observation.RESULT_LOST): _FAILED,
    (State.SILENT, Observation.UNHEALTHY): _STUCK,
    (State.STUCK, Observation.TARGET_RUNNING): _REPAIRED,
    (State.STUCK, Observation.FELL_BACK): _FAILED,
    (State.STUCK, Observation.OVERRIDDEN): _INCONCLUSIVE,
    (State.STUCK, Observation.ALREADY_FAILED): _EXCUSED,
    (State.STUCK, Observation.DONE): _REPAIRED,
    (State.STUCK, Observation.NOT_DONE): _FAILED,
    (State.STUCK, Observation.RESULT_LOST): _FAILED,
    (State.STUCK, Observation.TARGET_LOST): _DRIFTED,
    (State.STUCK, Observation.RECOVERED): _RECOVERED,
    (State.DRIFTED, Observation.OVERRIDDEN): _INCONCLUSIVE,
    (State.DRIFTED, Observation.UNHEALTHY): _STUCK,
    (State.DRIFTED, Observation.RECOVERED): _RECOVERED,
}

#: States in which no other policy or job may start a step on the node.
IN_PROGRESS: Final[frozenset[int]] = frozenset({State.UPDATING, State.SOAKING})

#: States in which the node is, or may be, down because of the step.
BROKEN: Final[frozenset[int]] = frozenset({State.SILENT, State.STUCK})

#: States in which the node holds a slot.
UNAVAILABLE: Final = IN_PROGRESS | BROKEN

#: States that count as a failure.
UNSUCCESSFUL: Final[frozenset[int]] = frozenset({State.FAILED, State.STUCK, State.DRIFTED})

#: Final states that count as neither a success nor a failure.
NO_VERDICT: Final[frozenset[int]] = frozenset({State.INCONCLUSIVE, State.EXCUSED})
