"""The decision table for the state of a rollout.

Disconnected controllers approve, stop and promote a revision concurrently, and their marks arrive in any order. The
state therefore follows from the present facts alone, and not from the previous state.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from controller.features.rollouts.rollout import Rollout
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


class Situation(NamedTuple):
    """A rollout, and what its owner has found out about it."""

    rollout: Rollout
    is_complete: bool = False
    is_expired: bool = False
    #: Which release no longer has its recorded digest, or an empty string.
    changed_release: str = ""


class Rule(NamedTuple):
    """One row of the decision table."""

    state: RolloutState
    description: str
    applies: Callable[[Situation], object]
    reason: Callable[[Situation], str] = lambda _: ""


#: The first rule that applies decides.
RULES: Final = (
    Rule(
        ROLLOUT_STATE_EXPIRED,
        "an unfinished job has reached its deadline",
        lambda now: now.is_expired,
        lambda _: "the deadline passed before all nodes had run the job",
    ),
    Rule(
        ROLLOUT_STATE_WAITING,
        "the latest change needs an approval, and is not an aborted job",
        lambda now: now.rollout.unapproved and not (now.rollout.job and now.rollout.is_aborted),
        lambda now: now.rollout.unapproved,
    ),
    Rule(
        ROLLOUT_STATE_ABORTED,
        "a user or `onFailure` has aborted a job, or a revision that is not stable",
        lambda now: now.rollout.is_aborted,
        lambda now: now.rollout.stop_reason,
    ),
    Rule(
        ROLLOUT_STATE_PAUSED,
        "a pause, or the abort of a stable revision, has not been resumed",
        lambda now: now.rollout.is_paused,
        lambda now: now.rollout.stop_reason,
    ),
    Rule(
        ROLLOUT_STATE_COMPLETED,
        "every domain has reported that the revision is stable and that all nodes hold it",
        lambda now: now.is_complete,
    ),
    Rule(ROLLOUT_STATE_TAIL, "all waves have passed", lambda now: now.rollout.is_stable),
    Rule(
        ROLLOUT_STATE_PAUSED,
        "a release no longer has the digest that the rollout recorded",
        lambda now: now.changed_release,
        lambda now: now.changed_release,
    ),
    Rule(ROLLOUT_STATE_RUNNING, "otherwise", lambda _: True),
)

#: The states in which nodes start the current revision.
UPDATING: Final = (ROLLOUT_STATE_RUNNING, ROLLOUT_STATE_TAIL)

#: The states that only a user can end.
HELD: Final = (ROLLOUT_STATE_WAITING, ROLLOUT_STATE_PAUSED, ROLLOUT_STATE_ABORTED)


def state_in(situation: Situation) -> tuple[RolloutState, str]:
    """Returns the state of a rollout and the reason for it, which may be empty."""
    rule = next(each for each in RULES if each.applies(situation))
    return rule.state, rule.reason(situation)
