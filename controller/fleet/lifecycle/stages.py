"""The node lifecycle state machine.

A stage is either a phase or a substate of a phase, such as scheduled versus unscheduled maintenance, or graceful versus
emergency decommissioning. Connectivity is tracked separately, in `controller/fleet/connectivity/spectrum.py`.
"""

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


MAINTENANCE: Final = (LifecycleStage.MAINTENANCE_SCHEDULED, LifecycleStage.MAINTENANCE_UNSCHEDULED)

#: Stages in which a node is isolated and accepts only read-only commands.
ISOLATED: Final = frozenset(
    {LifecycleStage.QUARANTINED, LifecycleStage.DECOMMISSIONING_EMERGENCY, LifecycleStage.RETIRED}
)

#: Stages in which a node is changed only by explicit commands, because it is isolated or being worked on.
COMMAND_ONLY_STAGES: Final = frozenset({*ISOLATED, *MAINTENANCE, LifecycleStage.DECOMMISSIONING_GRACEFUL})

#: The transition table. Unlisted combinations are rejected.
TRANSITIONS: Final[Transitions[LifecycleStage, LifecycleTrigger]] = {
    (LifecycleStage.PROVISIONING, LifecycleTrigger.ENROLL): Transition(
        LifecycleStage.ENROLLED, "enrollment is complete"
    ),
    (LifecycleStage.ENROLLED, LifecycleTrigger.ACTIVATE): Transition(LifecycleStage.ACTIVE, "the node enters service"),
    (LifecycleStage.ACTIVE, LifecycleTrigger.START_UPDATE): Transition(LifecycleStage.UPDATE, "an update is initiated"),
    (LifecycleStage.UPDATE, LifecycleTrigger.COMPLETE_UPDATE): Transition(
        LifecycleStage.ACTIVE, "the update is complete"
    ),
    (LifecycleStage.UPDATE, LifecycleTrigger.FAIL_UPDATE): Transition(
        LifecycleStage.DEGRADED, "the update failed, but the node is still serving"
    ),
    (LifecycleStage.ACTIVE, LifecycleTrigger.DEGRADE): Transition(
        LifecycleStage.DEGRADED, "the node has become unhealthy"
    ),
    (LifecycleStage.DEGRADED, LifecycleTrigger.RECOVER): Transition(LifecycleStage.ACTIVE, "the node is healthy again"),
    **{
        (stage, transition): Transition(to, "the node is taken out of service for maintenance until a set time")
        for stage in (LifecycleStage.ACTIVE, LifecycleStage.DEGRADED)
        for transition, to in (
            (LifecycleTrigger.ENTER_MAINTENANCE, LifecycleStage.MAINTENANCE_SCHEDULED),
            (LifecycleTrigger.ENTER_UNSCHEDULED_MAINTENANCE, LifecycleStage.MAINTENANCE_UNSCHEDULED),
        )
    },
    **{
        (stage, LifecycleTrigger.LEAVE_MAINTENANCE): Transition(
            LifecycleStage.ACTIVE, "the maintenance has finished or expired"
        )
        for stage in MAINTENANCE
    },
    **{
        (stage, LifecycleTrigger.QUARANTINE): Transition(
            LifecycleStage.QUARANTINED, "the node is untrusted or has a serious failure"
        )
        for stage in (
            LifecycleStage.PROVISIONING,
            LifecycleStage.ENROLLED,
            LifecycleStage.ACTIVE,
            LifecycleStage.DEGRADED,
            LifecycleStage.UPDATE,
            *MAINTENANCE,
        )
    },
    (LifecycleStage.QUARANTINED, LifecycleTrigger.RELEASE_FROM_QUARANTINE): Transition(
        LifecycleStage.ACTIVE, "the remediation is complete"
    ),
    **{
        (stage, LifecycleTrigger.START_DECOMMISSION): Transition(
            LifecycleStage.DECOMMISSIONING_GRACEFUL, "the node is gracefully removed from service"
        )
        for stage in (
            LifecycleStage.PROVISIONING,
            LifecycleStage.ENROLLED,
            LifecycleStage.ACTIVE,
            LifecycleStage.DEGRADED,
            LifecycleStage.QUARANTINED,
            *MAINTENANCE,
        )
    },
    **{
        (stage, LifecycleTrigger.START_EMERGENCY_DECOMMISSION): Transition(
            LifecycleStage.DECOMMISSIONING_EMERGENCY, "the node is isolated immediately and cleaned up later"
        )
        for stage in LifecycleStage
        if stage not in (LifecycleStage.DECOMMISSIONING_EMERGENCY, LifecycleStage.RETIRED)
    },
    (LifecycleStage.DECOMMISSIONING_GRACEFUL, LifecycleTrigger.CONFIRM_DECOMMISSION_STEP): Transition(
        LifecycleStage.DECOMMISSIONING_GRACEFUL, "a checklist step is complete"
    ),
    (LifecycleStage.DECOMMISSIONING_GRACEFUL, LifecycleTrigger.RETIRE): Transition(
        LifecycleStage.RETIRED, "all checklist steps are complete"
    ),
    **{
        (stage, LifecycleTrigger.CONFIRM_DECOMMISSION_STEP): Transition(
            stage, "the node's keys and data have been wiped"
        )
        for stage in (LifecycleStage.DECOMMISSIONING_EMERGENCY, LifecycleStage.RETIRED)
    },
    (LifecycleStage.DECOMMISSIONING_EMERGENCY, LifecycleTrigger.RETIRE): Transition(
        LifecycleStage.RETIRED, "the node is already isolated, so no checklist applies"
    ),
    **{
        (stage, LifecycleTrigger.REPLACE_HARDWARE): Transition(
            LifecycleStage.PROVISIONING,
            "the new hardware must be provisioned and enrolled; the digital twin is preserved",
        )
        for stage in (LifecycleStage.PROVISIONING, LifecycleStage.ENROLLED, LifecycleStage.QUARANTINED, *MAINTENANCE)
    },
}


#: Stages by (phase, substate). An empty substate maps to the phase's first stage.
_STAGES: Final = {(stage.phase, state): stage for stage in reversed(LifecycleStage) for state in ("", stage.state)}


def get_lifecycle_stage(lifecycle: lifecycle_pb2.LifecycleState | None) -> LifecycleStage:
    """Returns the stage for a recorded lifecycle state.

    A missing record maps to PROVISIONING, an unknown substate to its phase's first stage, and an unknown phase to
    QUARANTINED.
    """
    if lifecycle is None or not lifecycle.phase:
        return LifecycleStage.PROVISIONING
    phase = lifecycle.phase
    return _STAGES.get((phase, lifecycle.state)) or _STAGES.get((phase, ""), LifecycleStage.QUARANTINED)


def allowed_transitions(stage: LifecycleStage) -> list[LifecycleTrigger]:
    """Returns the transitions that are allowed from a stage."""
    return [transition for transition in LifecycleTrigger if (stage, transition) in TRANSITIONS]
