"""The stages of an enrollment, and the table of transitions between them.

An enrollment begins when a machine presents a valid token.
"""

from __future__ import annotations

import enum
from typing import Final

from souverix.internal.v1 import facts_pb2
from souverix.state_machine import Transition, Transitions
from souverix.v1 import enrollment_pb2


class Stage(enum.IntEnum):
    """The stage of an enrollment. Numbers are those of the protocol (`EnrollmentStage`)."""

    PENDING = enrollment_pb2.ENROLLMENT_STAGE_PENDING
    APPROVED = enrollment_pb2.ENROLLMENT_STAGE_APPROVED
    REJECTED = enrollment_pb2.ENROLLMENT_STAGE_REJECTED
    ISSUED = enrollment_pb2.ENROLLMENT_STAGE_ISSUED
    EXPIRED = enrollment_pb2.ENROLLMENT_STAGE_EXPIRED


class Step(enum.Enum):
    """What moves an enrollment to its next stage."""

    APPROVE = enum.auto()
    REJECT = enum.auto()
    FETCH = enum.auto()
    TIME_OVER = enum.auto()


TRANSITIONS: Final[Transitions[Stage, Step]] = {
    (Stage.PENDING, Step.APPROVE): Transition(
        Stage.APPROVED, "an operator knows the machine; without need of approval it begins here"
    ),
    (Stage.PENDING, Step.REJECT): Transition(Stage.REJECTED, "an operator does not know it"),
    (Stage.PENDING, Step.TIME_OVER): Transition(Stage.EXPIRED, "nobody decided in time"),
    (Stage.APPROVED, Step.FETCH): Transition(
        Stage.ISSUED, "it asks again with the same key, and is given its certificate"
    ),
    (Stage.APPROVED, Step.REJECT): Transition(
        Stage.REJECTED, "an operator thought better of it before the certificate was there"
    ),
    (Stage.APPROVED, Step.TIME_OVER): Transition(
        Stage.EXPIRED, "it did not come back for its certificate"
    ),
    (Stage.ISSUED, Step.FETCH): Transition(
        Stage.ISSUED, "the answer was lost: the same key is given the same certificate again"
    ),
}


def after(stage: Stage, step: Step) -> Stage | None:
    """Returns the stage that a step leads to, or None if the step is not possible."""
    transition = TRANSITIONS.get((stage, step))
    return transition.to if transition is not None else None


def stage_at(record: facts_pb2.EnrollmentRecord, now_ms: int) -> Stage:
    """Returns the stage at a time, with the expiry taken into account."""
    stage = Stage(record.stage)
    if now_ms >= record.expire_time.ToMilliseconds():
        return after(stage, Step.TIME_OVER) or stage
    return stage
