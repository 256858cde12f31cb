"""The update state machine: its states, and every transition with its rationale."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from souverix.state_machine import Transition, Transitions


class UpdateState(StrEnum):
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


class StateOutcome(StrEnum):
    """The result of the work done in one update state."""

    DONE = "done"
    DONE_SO_FAR = "done so far"
    FAILED = "failed"
    UNDONE = "undone"


_S, _O = UpdateState, StateOutcome

TRANSITIONS: Final[Transitions[UpdateState, StateOutcome]] = {
    (_S.STAGING, _O.DONE): Transition(_S.APPLYING, "the update is staged"),
    (_S.STAGING, _O.FAILED): Transition(_S.FAILED, "nothing was changed, so no rollback is needed"),
    (_S.STAGING, _O.UNDONE): Transition(
        _S.UNDONE, "the change keeps being reverted on the node; retrying within an hour"
    ),
    (_S.APPLYING, _O.DONE): Transition(
        _S.VERIFYING, "the component must be inspected to confirm that the update succeeded"
    ),
    (_S.APPLYING, _O.FAILED): Transition(_S.ROLLING_BACK, "the component may be partially changed"),
    (_S.VERIFYING, _O.DONE): Transition(
        _S.COMMITTING, "the component matches its target and stayed healthy"
    ),
    (_S.VERIFYING, _O.FAILED): Transition(
        _S.ROLLING_BACK, "the component did not start or is unhealthy"
    ),
    (_S.VERIFYING, _O.DONE_SO_FAR): Transition(
        _S.SOAKING, "the rollout has a soak time, or updates several components together"
    ),
    (_S.SOAKING, _O.DONE): Transition(
        _S.COMMITTING, "the component stayed healthy for the soak time"
    ),
    (_S.SOAKING, _O.FAILED): Transition(
        _S.ROLLING_BACK, "the component or another member of its group failed"
    ),
    (_S.SOAKING, _O.UNDONE): Transition(
        _S.UNDONE, "superseded by another update before the soak finished"
    ),
    (_S.COMMITTING, _O.DONE): Transition(_S.SUCCEEDED, "the rollback target is no longer needed"),
    (_S.COMMITTING, _O.FAILED): Transition(
        _S.SUCCEEDED, "the update succeeded, and leftover files are harmless"
    ),
    (_S.ROLLING_BACK, _O.DONE): Transition(
        _S.ROLLED_BACK, "the previous state is restored, and is healthy or degraded"
    ),
    (_S.ROLLING_BACK, _O.FAILED): Transition(_S.STUCK, "the node needs manual intervention"),
}

#: The updater verb that runs on entering each state. VERIFYING and SOAKING only inspect the component.
VERBS = {
    UpdateState.STAGING: "stage",
    UpdateState.APPLYING: "apply",
    UpdateState.COMMITTING: "commit",
    UpdateState.ROLLING_BACK: "rollback",
}

FINAL_STATES = frozenset(
    {
        UpdateState.SUCCEEDED,
        UpdateState.ROLLED_BACK,
        UpdateState.FAILED,
        UpdateState.STUCK,
        UpdateState.UNDONE,
    }
)
