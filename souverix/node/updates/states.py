"""The states of an update, and all transitions with their reasons."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from souverix.state_machine import Transition, Transitions


class State(StrEnum):
    """The states of an update, as in `souverix.v1.UpdateState`."""

    STAGING = "STAGING"
    APPLYING = "APPLYING"
    VERIFYING = "VERIFYING"
    SOAKING = "SOAKING"
    COMMITTING = "COMMITTING"
    SUCCEEDED = "SUCCEEDED"
    ROLLING_BACK = "ROLLING_BACK"
    ROLLED_BACK = "ROLLED_BACK"
    FAILED = "FAILED"
    STUCK = "STUCK"
    UNDONE = "UNDONE"


class Outcome(StrEnum):
    """How the work of a state ended."""

    DONE = "done"
    DONE_SO_FAR = "done so far"
    FAILED = "failed"
    UNDONE = "undone"


_S, _O = State, Outcome

TRANSITIONS: Final[Transitions[State, Outcome]] = {
    (_S.STAGING, _O.DONE): Transition(_S.APPLYING, "everything is prepared"),
    (_S.STAGING, _O.FAILED): Transition(
        _S.FAILED, "nothing was changed, so there is no way back to go"
    ),
    (_S.STAGING, _O.UNDONE): Transition(
        _S.UNDONE, "others have undone it too often; it is tried again within an hour"
    ),
    (_S.APPLYING, _O.DONE): Transition(_S.VERIFYING, "only a measurement proves that it works"),
    (_S.APPLYING, _O.FAILED): Transition(_S.ROLLING_BACK, "it is not known how much was changed"),
    (_S.VERIFYING, _O.DONE): Transition(_S.COMMITTING, "it was measured, and stayed healthy"),
    (_S.VERIFYING, _O.FAILED): Transition(_S.ROLLING_BACK, "it did not come up, or not healthy"),
    (_S.VERIFYING, _O.DONE_SO_FAR): Transition(
        _S.SOAKING, "its rollout has a soak time, or changes other components with it"
    ),
    (_S.SOAKING, _O.DONE): Transition(_S.COMMITTING, "it stayed healthy for the soak time"),
    (_S.SOAKING, _O.FAILED): Transition(
        _S.ROLLING_BACK, "it has failed, or a component that changes with it"
    ),
    (_S.SOAKING, _O.UNDONE): Transition(
        _S.UNDONE, "another update replaced it before its soak time was over"
    ),
    (_S.COMMITTING, _O.DONE): Transition(_S.SUCCEEDED, "the way back is no longer needed"),
    (_S.COMMITTING, _O.FAILED): Transition(
        _S.SUCCEEDED, "it works; what is left over does no harm"
    ),
    (_S.ROLLING_BACK, _O.DONE): Transition(
        _S.ROLLED_BACK, "the previous state was measured, and has not failed"
    ),
    (_S.ROLLING_BACK, _O.FAILED): Transition(_S.STUCK, "a person must look at the node"),
}

#: The verb with which a state begins. In VERIFYING and SOAKING the component is only inspected.
VERBS = {
    State.STAGING: "stage",
    State.APPLYING: "apply",
    State.COMMITTING: "commit",
    State.ROLLING_BACK: "rollback",
}

FINAL = frozenset({State.SUCCEEDED, State.ROLLED_BACK, State.FAILED, State.STUCK, State.UNDONE})
