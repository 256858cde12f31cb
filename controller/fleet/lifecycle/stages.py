"""The node lifecycle state machine.

A stage is either a phase or a substate of a phase, such as scheduled versus unscheduled maintenance, or graceful versus
emergency decommissioning. Connectivity is tracked separately, in `controller/fleet/connectivity/spectrum.py`.
"""

from __future__ import annotations

import enum
from typing import Final, cast

from souverix.state_machine import Transition, Transitions
from souverix.v1 import lifecycle_pb2


class LifecycleStage(enum.Enum):
    """A node's lifecycle stage. Each value is a (phase, substate) pair, with "" for a phase that has no substates."""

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
        """The phase as a protobuf enum value."""
        enum_value = lifecycle_pb2.LifecyclePhase.Value(f"LIFECYCLE_PHASE_{self.value[0]}")
        return cast(lifecycle_pb2.LifecyclePhase, enum_value)

    @property
    def state(self) -> str:
        """The substate, or an empty string if the phase has no substates."""
        return self.value[1]


class LifecycleTrigger(enum.IntEnum):
    """The events that move a node through its lifecycle. Values match `LifecycleTransition` in the API."""

    ENROLL = 1
    ACTIVATE = 2
    START_UPDATE = 3
    COMPLETE_UPDATE = 4
    FAIL_UPDATE = 5
    ENTER_MAINTENANCE = 6
    ENTER_UNSCHEDULED_MAINTENANCE = 7
    LEAVE_MAINTENANCE = 8
    DEGRADE = 9
    RECOVER = 10
    QUARANTINE = 11
    RELEASE_FROM_QUARANTINE = 12
    START_DECOMMISSION = 13
    START_EMERGENCY_DECOMMISSION = 14
    CONFIRM_DECOMMISSION_STEP = 15
    RETIRE = 16
    REPLACE_HARDWARE = 17


_S, _T = LifecycleStage, LifecycleTrigger

MAINTENANCE: Final = (_S.MAINTENANCE_SCHEDULED, _S.MAINTENANCE_UNSCHEDULED)

#: Stages in which a node is isolated and accepts only read-only commands.
ISOLATED: Final = frozenset({_S.QUARANTINED, _S.DECOMMISSIONING_EMERGENCY, _S.RETIRED})

#: Stages in which a node is changed only by explicit commands, because it is isolated or being worked on.
COMMAND_ONLY_STAGES: Final = frozenset({*ISOLATED, *MAINTENANCE, _S.DECOMMISSIONING_GRACEFUL})

#: The transition table. Unlisted combinations are rejected.
TRANSITIONS: Final[Transitions[LifecycleStage, LifecycleTrigger]] = {
    (_S.PROVISIONING, _T.ENROLL): Transition(_S.ENROLLED, "enrollment is complete"),
    (_S.ENROLLED, _T.ACTIVATE): Transition(_S.ACTIVE, "the node enters service"),
    (_S.ACTIVE, _T.START_UPDATE): Transition(_S.UPDATE, "an update is initiated"),
    (_S.UPDATE, _T.COMPLETE_UPDATE): Transition(_S.ACTIVE, "the update is complete"),
    (_S.UPDATE, _T.FAIL_UPDATE): Transition(
        _S.DEGRADED, "the update failed, but the node is still serving"
    ),
    (_S.ACTIVE, _T.DEGRADE): Transition(_S.DEGRADED, "the node has become unhealthy"),
    (_S.DEGRADED, _T.RECOVER): Transition(_S.ACTIVE, "the node is healthy again"),
    **{
        (stage, transition): Transition(
            to, "the node is taken out of service for maintenance until a set time"
        )
        for stage in (_S.ACTIVE, _S.DEGRADED)
        for transition, to in (
            (_T.ENTER_MAINTENANCE, _S.MAINTENANCE_SCHEDULED),
            (_T.ENTER_UNSCHEDULED_MAINTENANCE, _S.MAINTENANCE_UNSCHEDULED),
        )
    },
    **{
        (stage, _T.LEAVE_MAINTENANCE): Transition(
            _S.ACTIVE, "the maintenance has finished or expired"
        )
        for stage in MAINTENANCE
    },
    **{
        (stage, _T.QUARANTINE): Transition(
            _S.QUARANTINED, "the node is untrusted or has a serious failure"
        )
        for stage in (_S.PROVISIONING, _S.ENROLLED, _S.ACTIVE, _S.DEGRADED, _S.UPDATE, *MAINTENANCE)
    },
    (_S.QUARANTINED, _T.RELEASE_FROM_QUARANTINE): Transition(
        _S.ACTIVE, "the remediation is complete"
    ),
    **{
        (stage, _T.START_DECOMMISSION): Transition(
            _S.DECOMMISSIONING_GRACEFUL, "the node is gracefully removed from service"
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
        (stage, _T.START_EMERGENCY_DECOMMISSION): Transition(
            _S.DECOMMISSIONING_EMERGENCY, "the node is isolated immediately and cleaned up later"
        )
        for stage in _S
        if stage not in (_S.DECOMMISSIONING_EMERGENCY, _S.RETIRED)
    },
    (_S.DECOMMISSIONING_GRACEFUL, _T.CONFIRM_DECOMMISSION_STEP): Transition(
        _S.DECOMMISSIONING_GRACEFUL, "a checklist step is complete"
    ),
    (_S.DECOMMISSIONING_GRACEFUL, _T.RETIRE): Transition(
        _S.RETIRED, "all checklist steps are complete"
    ),
    **{
        (stage, _T.CONFIRM_DECOMMISSION_STEP): Transition(
            stage, "the node's keys and data have been wiped"
        )
        for stage in (_S.DECOMMISSIONING_EMERGENCY, _S.RETIRED)
    },
    (_S.DECOMMISSIONING_EMERGENCY, _T.RETIRE): Transition(
        _S.RETIRED, "the node is already isolated, so no checklist applies"
    ),
    **{
        (stage, _T.REPLACE_HARDWARE): Transition(
            _S.PROVISIONING,
            "the new hardware must be provisioned and enrolled; the digital twin is preserved",
        )
        for stage in (_S.PROVISIONING, _S.ENROLLED, _S.QUARANTINED, *MAINTENANCE)
    },
}


#: Stages by (phase, substate). An empty substate maps to the phase's first stage.
_STAGES: Final = {
    (stage.phase, state): stage for stage in reversed(LifecycleStage) for state in ("", stage.state)
}


def get_lifecycle_stage(lifecycle: lifecycle_pb2.LifecycleState | None) -> LifecycleStage:
    """Returns the stage for a recorded lifecycle state.

    A missing record maps to PROVISIONING, an unknown substate to its phase's first stage, and an unknown phase to
    QUARANTINED.
    """
    if lifecycle is None or not lifecycle.phase:
        return LifecycleStage.PROVISIONING
    phase = lifecycle.phase
    return _STAGES.get((phase, lifecycle.state)) or _STAGES.get(
        (phase, ""), LifecycleStage.QUARANTINED
    )


def allowed_transitions(stage: LifecycleStage) -> list[LifecycleTrigger]:
    """Returns the transitions that are allowed from a stage."""
    return [transition for transition in LifecycleTrigger if (stage, transition) in TRANSITIONS]
