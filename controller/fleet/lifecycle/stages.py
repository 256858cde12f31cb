"""The state machine for the lifecycle of a node: its stages and the transitions between them.

A stage is a phase, or a state within a phase where the requirements distinguish several (scheduled and unscheduled
maintenance, graceful and emergency decommissioning). Connectivity is separate: see
`controller/fleet/connectivity/spectrum.py`.
"""

from __future__ import annotations

import enum
from typing import Final, cast

from souverix.state_machine import Transition, Transitions
from souverix.v1 import lifecycle_pb2


class Stage(enum.Enum):
    """The stage of a node. The value is the phase and the state within it ("" if the phase has only one)."""

    PROVISIONING = ("PROVISIONING", "")
    ENROLLED = ("ENROLLED", "")
    ACTIVE = ("ACTIVE", "")
    UPDATE = ("UPDATING", "UPDATE")
    MAINTENANCE_SCHEDULED = ("UPDATING", "MAINTENANCE_SCHEDULED")
    MAINTENANCE_UNSCHEDULED = ("UPDATING", "MAINTENANCE_UNSCHEDULED")
    DEGRADED = ("DEGRADED", "")
    QUARANTINED = ("QUARANTINED", "")
    DECOMMISSIONING_GRACEFUL = ("DECOMMISSIONING", "DECOMMISSIONING_GRACEFUL")
    DECOMMISSIONING_EMERGENCY = ("DECOMMISSIONING", "DECOMMISSIONING_EMERGENCY")
    RETIRED = ("RETIRED", "")

    @property
    def phase(self) -> lifecycle_pb2.LifecyclePhase:
        """The phase as used in messages."""
        number = lifecycle_pb2.LifecyclePhase.Value(f"LIFECYCLE_PHASE_{self.value[0]}")
        return cast(lifecycle_pb2.LifecyclePhase, number)

    @property
    def state(self) -> str:
        """The state within the phase; empty if the phase has only one."""
        return self.value[1]


class Trigger(enum.IntEnum):
    """What moves a node through its lifecycle. The numbers are those of the protocol (`LifecycleTransition`)."""

    ENROLL = 1
    ACTIVATE = 2
    BEGIN_UPDATE = 3
    COMPLETE_UPDATE = 4
    FAIL_UPDATE = 5
    ENTER_MAINTENANCE = 6
    ENTER_UNSCHEDULED_MAINTENANCE = 7
    LEAVE_MAINTENANCE = 8
    DEGRADE = 9
    RECOVER = 10
    QUARANTINE = 11
    RELEASE_FROM_QUARANTINE = 12
    BEGIN_DECOMMISSION = 13
    BEGIN_EMERGENCY_DECOMMISSION = 14
    CONFIRM_DECOMMISSION_STEP = 15
    RETIRE = 16
    REPLACE_HARDWARE = 17


_S, _T = Stage, Trigger

MAINTENANCE: Final = (_S.MAINTENANCE_SCHEDULED, _S.MAINTENANCE_UNSCHEDULED)

#: Stages in which a node is isolated: it accepts only commands that read.
ISOLATED: Final = frozenset({_S.QUARANTINED, _S.DECOMMISSIONING_EMERGENCY, _S.RETIRED})

#: Stages in which a node changes only by command: it is isolated, or people work on it.
COMMAND_ONLY_STAGES: Final = frozenset({*ISOLATED, *MAINTENANCE, _S.DECOMMISSIONING_GRACEFUL})

#: All transitions. A transition that has no entry for a stage is refused.
TRANSITIONS: Final[Transitions[Stage, Trigger]] = {
    (_S.PROVISIONING, _T.ENROLL): Transition(_S.ENROLLED, "enrollment is complete"),
    (_S.ENROLLED, _T.ACTIVATE): Transition(_S.ACTIVE, "it goes into service"),
    (_S.ACTIVE, _T.BEGIN_UPDATE): Transition(_S.UPDATE, "an update is initiated"),
    (_S.UPDATE, _T.COMPLETE_UPDATE): Transition(_S.ACTIVE, "the update is complete"),
    (_S.UPDATE, _T.FAIL_UPDATE): Transition(
        _S.DEGRADED, "the update failed, and the node serves on"
    ),
    (_S.ACTIVE, _T.DEGRADE): Transition(
        _S.DEGRADED, "its health has become worse than it should be"
    ),
    (_S.DEGRADED, _T.RECOVER): Transition(_S.ACTIVE, "it works as it should again"),
    **{
        (stage, transition): Transition(to, "it is taken out for work on it, until a stated time")
        for stage in (_S.ACTIVE, _S.DEGRADED)
        for transition, to in (
            (_T.ENTER_MAINTENANCE, _S.MAINTENANCE_SCHEDULED),
            (_T.ENTER_UNSCHEDULED_MAINTENANCE, _S.MAINTENANCE_UNSCHEDULED),
        )
    },
    **{
        (stage, _T.LEAVE_MAINTENANCE): Transition(
            _S.ACTIVE, "the work is done, or its time is over"
        )
        for stage in MAINTENANCE
    },
    **{
        (stage, _T.QUARANTINE): Transition(
            _S.QUARANTINED, "it cannot be trusted or has failed badly"
        )
        for stage in (_S.PROVISIONING, _S.ENROLLED, _S.ACTIVE, _S.DEGRADED, _S.UPDATE, *MAINTENANCE)
    },
    (_S.QUARANTINED, _T.RELEASE_FROM_QUARANTINE): Transition(
        _S.ACTIVE, "the remediation is complete"
    ),
    **{
        (stage, _T.BEGIN_DECOMMISSION): Transition(
            _S.DECOMMISSIONING_GRACEFUL, "it is taken out of service in order"
        )
        for stage in (
            _S.PROVISIONING,
            _S.ENROLLED,
            _S.ACTIVE,
            _S.DEGRADED,
            _S.QUARANTINED,
            *MAINTENANCE,
        )
    },
    **{
        (stage, _T.BEGIN_EMERGENCY_DECOMMISSION): Transition(
            _S.DECOMMISSIONING_EMERGENCY, "it is isolated now; order comes later"
        )
        for stage in _S
        if stage not in (_S.DECOMMISSIONING_EMERGENCY, _S.RETIRED)
    },
    (_S.DECOMMISSIONING_GRACEFUL, _T.CONFIRM_DECOMMISSION_STEP): Transition(
        _S.DECOMMISSIONING_GRACEFUL, "a step of the checklist is done"
    ),
    (_S.DECOMMISSIONING_GRACEFUL, _T.RETIRE): Transition(_S.RETIRED, "the whole checklist is done"),
    **{
        (stage, _T.CONFIRM_DECOMMISSION_STEP): Transition(stage, "its keys and data are deleted")
        for stage in (_S.DECOMMISSIONING_EMERGENCY, _S.RETIRED)
    },
    (_S.DECOMMISSIONING_EMERGENCY, _T.RETIRE): Transition(
        _S.RETIRED, "isolated already; nothing is owed"
    ),
    **{
        (stage, _T.REPLACE_HARDWARE): Transition(
            _S.PROVISIONING, "other hardware must be provisioned and enrolled anew; the twin stays"
        )
        for stage in (_S.PROVISIONING, _S.ENROLLED, _S.QUARANTINED, *MAINTENANCE)
    },
}


#: The stages by phase and state. A phase without a state stands for its first stage.
_STAGES: Final = {
    (stage.phase, state): stage for stage in reversed(Stage) for state in ("", stage.state)
}


def stage_of(recorded: lifecycle_pb2.LifecycleState | None) -> Stage:
    """Returns the stage of a recorded state. A node without a recorded state is in PROVISIONING. If this version does
    not know the state, the first stage of its phase counts. If it does not know the phase, QUARANTINED counts.
    """
    if recorded is None or not recorded.phase:
        return Stage.PROVISIONING
    phase = recorded.phase
    return _STAGES.get((phase, recorded.state)) or _STAGES.get((phase, ""), Stage.QUARANTINED)


def legal_from(stage: Stage) -> list[Trigger]:
    """Returns the transitions that are allowed from a stage."""
    return [transition for transition in Trigger if (stage, transition) in TRANSITIONS]
