"""The state machine of a step: the update of one node by a policy revision or a job.

A step succeeds when the node reports the target and stays healthy for the soak time. It can still fail after that,
until its revision is stable. A step that a hook or an earlier soak postpones has not started, and can be withdrawn (see
`draining.py` and `soaks.py`).
"""

import enum
from typing import Final

from souverix.state_machine import Transition, Transitions


class StepPhase(enum.IntEnum):
    """The states of a step. The numbers match `StepState`."""

    UPDATING = 1
    SOAKING = 2
    SUCCEEDED = 3
    FAILED = 4
    SILENT = 5
    STUCK = 6
    DRIFTED = 7
    INCONCLUSIVE = 8
    FAILURE_IGNORED = 9
    DRAINING = 10


class StepObservation(enum.Enum):
    """An observation about a node that can trigger a step transition. The value becomes the step's reason."""

    TARGET_RUNNING = "the node is updated and healthy"
    SOAKED = "the node stayed healthy for the soak time"
    FELL_BACK = "the update failed, so the node kept its previous version"
    OVERRIDDEN = "another policy or an override superseded this update"
    ALREADY_FAILED = "the component had already failed before this update"
    DONE = "the node ran the command successfully"
    NOT_DONE = "the node did not complete the command"
    RESULT_LOST = "the command result was lost when the node was moved or the controller was restored"
    UNHEALTHY = "the node is not healthy"
    OVERDUE = "timed out waiting for the node to report a result"
    TARGET_LOST = "the node has drifted since it was updated"
    RECOVERED = "the node has recovered"
    POSTPONED = "the node is draining"
    DRAIN_ENDED = "the node has stopped draining"
    SOAK_INTERRUPTED = "a further change has interrupted the soak"


_SOAKING = Transition(StepPhase.SOAKING, "a failure can appear after the update has succeeded")
_REPAIRED = Transition(StepPhase.SOAKING, "the node was repaired or reconnected late")
_RECOVERED = Transition(StepPhase.SUCCEEDED, "the node had already completed its soak time")
_FAILED = Transition(StepPhase.FAILED, "the revision stays assigned, and only a retry repeats the update")
_INCONCLUSIVE = Transition(StepPhase.INCONCLUSIVE, "the update counts as neither a success nor a failure")
_FAILURE_IGNORED = Transition(StepPhase.FAILURE_IGNORED, "the failure does not count against the revision")
_DRIFTED = Transition(StepPhase.DRIFTED, "the revision stays assigned, so the difference is reported as drift")
_STUCK = Transition(StepPhase.STUCK, "the node counts against `maxUnavailable` until it is healthy")
_SILENT = Transition(StepPhase.SILENT, "the node may be down, so it still counts against `maxUnavailable`")
_DRAINING = Transition(StepPhase.DRAINING, "the node keeps its slot, but `nodeTimeout` does not run")

TRANSITIONS: Final[Transitions[StepPhase, StepObservation]] = {
    (StepPhase.UPDATING, StepObservation.TARGET_RUNNING): _SOAKING,
    (StepPhase.UPDATING, StepObservation.FELL_BACK): _FAILED,
    (StepPhase.UPDATING, StepObservation.OVERRIDDEN): _INCONCLUSIVE,
    (StepPhase.UPDATING, StepObservation.ALREADY_FAILED): _FAILURE_IGNORED,
    (StepPhase.UPDATING, StepObservation.DONE): _SOAKING,
    (StepPhase.UPDATING, StepObservation.NOT_DONE): _FAILED,
    (StepPhase.UPDATING, StepObservation.RESULT_LOST): _FAILED,
    (StepPhase.UPDATING, StepObservation.UNHEALTHY): _STUCK,
    (StepPhase.UPDATING, StepObservation.OVERDUE): _SILENT,
    (StepPhase.UPDATING, StepObservation.POSTPONED): _DRAINING,
    (StepPhase.DRAINING, StepObservation.DRAIN_ENDED): Transition(StepPhase.UPDATING, "`nodeTimeout` starts again"),
    (StepPhase.DRAINING, StepObservation.OVERDUE): _SILENT,
    (StepPhase.SOAKING, StepObservation.SOAKED): Transition(
        StepPhase.SUCCEEDED, "the node no longer counts against `maxUnavailable`"
    ),
    (StepPhase.SOAKING, StepObservation.FELL_BACK): _FAILED,
    (StepPhase.SOAKING, StepObservation.OVERRIDDEN): _INCONCLUSIVE,
    (StepPhase.SOAKING, StepObservation.ALREADY_FAILED): _FAILURE_IGNORED,
    (StepPhase.SOAKING, StepObservation.UNHEALTHY): _STUCK,
    (StepPhase.SOAKING, StepObservation.OVERDUE): _SILENT,
    (StepPhase.SOAKING, StepObservation.POSTPONED): _DRAINING,
    (StepPhase.SOAKING, StepObservation.SOAK_INTERRUPTED): Transition(
        StepPhase.UPDATING, "the node applies the step again, together with that change"
    ),
    (StepPhase.SUCCEEDED, StepObservation.OVERRIDDEN): _INCONCLUSIVE,
    (StepPhase.SUCCEEDED, StepObservation.UNHEALTHY): _STUCK,
    (StepPhase.SUCCEEDED, StepObservation.TARGET_LOST): _DRIFTED,
    (StepPhase.FAILURE_IGNORED, StepObservation.RECOVERED): _INCONCLUSIVE,
    (StepPhase.FAILED, StepObservation.RECOVERED): _INCONCLUSIVE,
    (StepPhase.SILENT, StepObservation.TARGET_RUNNING): _REPAIRED,
    (StepPhase.SILENT, StepObservation.FELL_BACK): _FAILED,
    (StepPhase.SILENT, StepObservation.OVERRIDDEN): _INCONCLUSIVE,
    (StepPhase.SILENT, StepObservation.ALREADY_FAILED): _FAILURE_IGNORED,
    (StepPhase.SILENT, StepObservation.DONE): _REPAIRED,
    (StepPhase.SILENT, StepObservation.NOT_DONE): _FAILED,
    (StepPhase.SILENT, StepObservation.RESULT_LOST): _FAILED,
    (StepPhase.SILENT, StepObservation.UNHEALTHY): _STUCK,
    (StepPhase.SILENT, StepObservation.POSTPONED): _DRAINING,
    (StepPhase.STUCK, StepObservation.TARGET_RUNNING): _REPAIRED,
    (StepPhase.STUCK, StepObservation.FELL_BACK): _FAILED,
    (StepPhase.STUCK, StepObservation.OVERRIDDEN): _INCONCLUSIVE,
    (StepPhase.STUCK, StepObservation.ALREADY_FAILED): _FAILURE_IGNORED,
    (StepPhase.STUCK, StepObservation.DONE): _REPAIRED,
    (StepPhase.STUCK, StepObservation.NOT_DONE): _FAILED,
    (StepPhase.STUCK, StepObservation.RESULT_LOST): _FAILED,
    (StepPhase.STUCK, StepObservation.TARGET_LOST): _DRIFTED,
    (StepPhase.STUCK, StepObservation.RECOVERED): _RECOVERED,
    (StepPhase.DRIFTED, StepObservation.OVERRIDDEN): _INCONCLUSIVE,
    (StepPhase.DRIFTED, StepObservation.UNHEALTHY): _STUCK,
    (StepPhase.DRIFTED, StepObservation.RECOVERED): _RECOVERED,
}

#: States in which other policies and jobs wait for the node. See `soaks.py` for the exceptions.
IN_PROGRESS: Final[frozenset[int]] = frozenset({StepPhase.DRAINING, StepPhase.UPDATING, StepPhase.SOAKING})

#: States in which the node has reported no result for the step.
AWAITING_RESULT: Final[frozenset[int]] = frozenset({StepPhase.DRAINING, StepPhase.UPDATING, StepPhase.SILENT})

#: States in which the node is, or may be, down because of the step.
BROKEN_PHASES: Final[frozenset[int]] = frozenset({StepPhase.SILENT, StepPhase.STUCK})

#: States in which the node occupies a slot in the disruption budget.
UNAVAILABLE: Final = IN_PROGRESS | BROKEN_PHASES

#: States that count as a failure.
UNSUCCESSFUL_PHASES: Final[frozenset[int]] = frozenset({StepPhase.FAILED, StepPhase.STUCK, StepPhase.DRIFTED})

#: Final states that count as neither a success nor a failure.
NO_VERDICT: Final[frozenset[int]] = frozenset({StepPhase.INCONCLUSIVE, StepPhase.FAILURE_IGNORED})
