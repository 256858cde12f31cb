"""The enrollment state machine. An enrollment starts when a machine presents a valid token."""

import enum
from typing import Final

from controller.fleet.skew.enums import OpenEnum
from souverix.internal.v1 import records_pb2
from souverix.state_machine import Transition, Transitions
from souverix.v1 import enrollment_pb2


class EnrollmentStage(OpenEnum):
    """The stage of an enrollment. Values match `EnrollmentStage` in the API."""

    PENDING = enrollment_pb2.ENROLLMENT_STAGE_PENDING
    APPROVED = enrollment_pb2.ENROLLMENT_STAGE_APPROVED
    REJECTED = enrollment_pb2.ENROLLMENT_STAGE_REJECTED
    ISSUED = enrollment_pb2.ENROLLMENT_STAGE_ISSUED
    EXPIRED = enrollment_pb2.ENROLLMENT_STAGE_EXPIRED


class EnrollmentStep(enum.Enum):
    """The events that move an enrollment to its next stage."""

    APPROVE = enum.auto()
    REJECT = enum.auto()
    FETCH = enum.auto()
    TIME_OVER = enum.auto()


TRANSITIONS: Final[Transitions[EnrollmentStage, EnrollmentStep]] = {
    (EnrollmentStage.PENDING, EnrollmentStep.APPROVE): Transition(
        EnrollmentStage.APPROVED, "an operator approves the machine; skipped if no approval is required"
    ),
    (EnrollmentStage.PENDING, EnrollmentStep.REJECT): Transition(
        EnrollmentStage.REJECTED, "an operator rejects the machine"
    ),
    (EnrollmentStage.PENDING, EnrollmentStep.TIME_OVER): Transition(
        EnrollmentStage.EXPIRED, "no operator approved or rejected the machine in time"
    ),
    (EnrollmentStage.APPROVED, EnrollmentStep.FETCH): Transition(
        EnrollmentStage.ISSUED, "the machine retries with the same key and receives its certificate"
    ),
    (EnrollmentStage.APPROVED, EnrollmentStep.REJECT): Transition(
        EnrollmentStage.REJECTED, "an operator withdraws the approval before the certificate is issued"
    ),
    (EnrollmentStage.APPROVED, EnrollmentStep.TIME_OVER): Transition(
        EnrollmentStage.EXPIRED, "the machine did not fetch its certificate in time"
    ),
    (EnrollmentStage.ISSUED, EnrollmentStep.FETCH): Transition(
        EnrollmentStage.ISSUED, "the response was lost, so a retry with the same key returns the same certificate"
    ),
}


def advance_stage(stage: EnrollmentStage, step: EnrollmentStep) -> EnrollmentStage | None:
    """Returns the stage that `step` leads to, or None if the transition is not allowed."""
    transition = TRANSITIONS.get((stage, step))
    return transition.to if transition is not None else None


def evaluate_stage(record: records_pb2.EnrollmentRecord, now_ms: int) -> EnrollmentStage:
    """Returns an enrollment's stage at `now_ms`, taking expiry into account."""
    stage = EnrollmentStage(record.stage)
    if now_ms >= record.expire_time.ToMilliseconds():
        return advance_stage(stage, EnrollmentStep.TIME_OVER) or stage
    return stage
