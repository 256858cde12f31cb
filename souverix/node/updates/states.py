"""The update state machine: its states, and every transition with its rationale."""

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
    INTERRUPTED = "INTERRUPTED"


class StateOutcome(StrEnum):
    """The result of the work done in one update state."""

    DONE = "done"
    DONE_SO_FAR = "done so far"
    FAILED = "failed"
    UNDONE = "undone"
    INTERRUPTED = "interrupted"


TRANSITIONS: Final[Transitions[UpdateState, StateOutcome]] = {
    (UpdateState.STAGING, StateOutcome.DONE): Transition(UpdateState.APPLYING, "the update is staged"),
    (UpdateState.STAGING, StateOutcome.FAILED): Transition(
        UpdateState.FAILED, "nothing was changed, so no rollback is needed"
    ),
    (UpdateState.STAGING, StateOutcome.UNDONE): Transition(
        UpdateState.UNDONE, "the change keeps being reverted on the node; retrying within an hour"
    ),
    (UpdateState.APPLYING, StateOutcome.DONE): Transition(
        UpdateState.VERIFYING, "the component must be inspected to confirm that the update succeeded"
    ),
    (UpdateState.APPLYING, StateOutcome.FAILED): Transition(
        UpdateState.ROLLING_BACK, "the component may be partially changed"
    ),
    (UpdateState.VERIFYING, StateOutcome.DONE): Transition(
        UpdateState.COMMITTING, "the component matches its target and stayed healthy"
    ),
    (UpdateState.VERIFYING, StateOutcome.FAILED): Transition(
        UpdateState.ROLLING_BACK, "the component did not start or is unhealthy"
    ),
    (UpdateState.VERIFYING, StateOutcome.DONE_SO_FAR): Transition(
        UpdateState.SOAKING, "the rollout has a soak time, or updates several components together"
    ),
    (UpdateState.SOAKING, StateOutcome.DONE): Transition(
        UpdateState.COMMITTING, "the component stayed healthy for the soak time"
    ),
    (UpdateState.SOAKING, StateOutcome.FAILED): Transition(
        UpdateState.ROLLING_BACK, "the component or another member of its group failed"
    ),
    (UpdateState.SOAKING, StateOutcome.INTERRUPTED): Transition(
        UpdateState.ROLLING_BACK, "a state that has not finished its soak must not become a rollback target"
    ),
    (UpdateState.COMMITTING, StateOutcome.DONE): Transition(
        UpdateState.SUCCEEDED, "the rollback target is no longer needed"
    ),
    (UpdateState.COMMITTING, StateOutcome.FAILED): Transition(
        UpdateState.SUCCEEDED, "the update succeeded, and leftover files are harmless"
    ),
    (UpdateState.ROLLING_BACK, StateOutcome.DONE): Transition(
        UpdateState.ROLLED_BACK, "the previous state is restored, and is healthy or degraded"
    ),
    (UpdateState.ROLLING_BACK, StateOutcome.INTERRUPTED): Transition(
        UpdateState.INTERRUPTED, "the previous state is restored, and the update has not failed"
    ),
    (UpdateState.ROLLING_BACK, StateOutcome.FAILED): Transition(
        UpdateState.STUCK, "the node needs manual intervention"
    ),
}

#: The updater verb that runs on entering each state. VERIFYING and SOAKING only inspect the component.
VERBS = {
    UpdateState.STAGING: "stage",
    UpdateState.APPLYING: "apply",
    UpdateState.COMMITTING: "commit",
    UpdateState.ROLLING_BACK: "rollback",
}

FAILED_STATES = frozenset({UpdateState.ROLLED_BACK, UpdateState.FAILED, UpdateState.STUCK, UpdateState.UNDONE})

FINAL_STATES = FAILED_STATES | {UpdateState.SUCCEEDED, UpdateState.INTERRUPTED}
