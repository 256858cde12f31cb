"""The decision table that determines a rollout's state.

Disconnected controllers can approve, stop and promote a revision concurrently, and their decisions arrive in any order.
The state is therefore derived from the current records alone, never from the previous state.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from controller.features.rollouts.rollout import Rollout
from controller.fleet.rollouts.jobs import why_revoked
from souverix.v1.rollout_pb2 import (
    ROLLOUT_STATE_ABORTED,
    ROLLOUT_STATE_COMPLETED,
    ROLLOUT_STATE_EXPIRED,
    ROLLOUT_STATE_PAUSED,
    ROLLOUT_STATE_RUNNING,
    ROLLOUT_STATE_TAIL,
    ROLLOUT_STATE_WAITING,
    RolloutState,
)


class RolloutConditions(NamedTuple):
    """The inputs to the decision table."""

    rollout: Rollout
    is_complete: bool = False
    is_expired: bool = False
    #: Describes a release whose digest has changed since the revision was created. Empty if there is none.
    changed_release: str = ""

    @property
    def revocation(self) -> str:
        """Explains that the certificate of a job's author is revoked. Empty if it is not, or for a policy."""
        return why_revoked(self.rollout.job) if self.rollout.job else ""


class RolloutStateRule(NamedTuple):
    """One row of the decision table."""

    state: RolloutState
    description: str
    applies: Callable[[RolloutConditions], object]
    reason: Callable[[RolloutConditions], str] = lambda _: ""


#: The first matching rule determines the state.
RULES: Final = (
    RolloutStateRule(
        ROLLOUT_STATE_EXPIRED,
        "an unfinished job has reached its deadline",
        lambda now: now.is_expired,
        lambda _: (
            "the deadline passed before all nodes had run the job; node counts are as of the deadline, and "
            "`souverixctl get commands` shows later results"
        ),
    ),
    RolloutStateRule(
        ROLLOUT_STATE_ABORTED,
        "the certificate with which an unfinished job was created is revoked",
        lambda now: now.revocation and not now.is_complete,
        lambda now: f"{now.revocation}; create a new job if it is still needed",
    ),
    RolloutStateRule(
        ROLLOUT_STATE_WAITING,
        "the latest change is awaiting approval (unless it is an aborted job)",
        lambda now: now.rollout.approval_blocker and not (now.rollout.job and now.rollout.is_aborted),
        lambda now: now.rollout.approval_blocker,
    ),
    RolloutStateRule(
        ROLLOUT_STATE_WAITING,
        "concurrent edits are waiting for their merge revision",
        lambda now: now.rollout.merge_blocker,
        lambda now: now.rollout.merge_blocker,
    ),
    RolloutStateRule(
        ROLLOUT_STATE_ABORTED,
        "a user or `onFailure` aborted a job, or a revision that was not yet stable",
        lambda now: now.rollout.is_aborted,
        lambda now: now.rollout.stop_reason,
    ),
    RolloutStateRule(
        ROLLOUT_STATE_PAUSED,
        "the rollout was paused, or aborted after it became stable, and has not been resumed",
        lambda now: now.rollout.is_paused,
        lambda now: now.rollout.stop_reason,
    ),
    RolloutStateRule(
        ROLLOUT_STATE_COMPLETED,
        "every domain reports that the revision is stable and assigned to all nodes",
        lambda now: now.is_complete,
    ),
    RolloutStateRule(ROLLOUT_STATE_TAIL, "all waves have passed", lambda now: now.rollout.is_stable),
    RolloutStateRule(
        ROLLOUT_STATE_PAUSED,
        "a release's digest has changed since the revision was created",
        lambda now: now.changed_release,
        lambda now: now.changed_release,
    ),
    RolloutStateRule(ROLLOUT_STATE_RUNNING, "otherwise", lambda _: True),
)

#: The states in which nodes can start updating to the current revision.
UPDATING: Final = (ROLLOUT_STATE_RUNNING, ROLLOUT_STATE_TAIL)

#: The states that a rollout leaves only through user action.
AWAITING_USER: Final = (ROLLOUT_STATE_WAITING, ROLLOUT_STATE_PAUSED, ROLLOUT_STATE_ABORTED)


def derive_state(conditions: RolloutConditions) -> tuple[RolloutState, str]:
    """Returns the state of a rollout and the reason for it, which may be empty."""
    rule = next(rule for rule in RULES if rule.applies(conditions))
    return rule.state, rule.reason(conditions)
