"""The progress of a rollout: its states, and when the next wave begins. The domain that declares it decides this,
by the verdict in `verdict.py`.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from controller.features.rollouts.verdict import (
    WITHIN_LIMITS_AGAIN,
    is_about_failures,
    name_of,
    others_in,
    why_not_next,
    why_unsafe,
)
from controller.fleet.rollout.demands import Declaration
from souverix.state_machine import Transition, Transitions
from souverix.v1 import rollout_pb2

_Action = rollout_pb2.RolloutAction


class State(enum.IntEnum):
    """The states of a rollout. The numbers are those of `RolloutState`."""

    WAITING = 1
    RUNNING = 2
    PAUSED = 3
    TAIL = 4
    COMPLETED = 5
    ABORTED = 6


class Trigger(enum.Enum):
    """What moves a rollout to another state."""

    APPROVED = "a person approves it, or it needs no approval"
    APPROVAL_MISSING = "it was edited, or a domain demands approval now"
    PAUSED = "a person pauses it"
    RESUMED = "a person resumes it"
    ABORTED = "a person aborts it"
    TOO_MANY_FAILURES = "the failures exceed a limit"
    HOLDER_CHANGED = "another controller decides, or its log was restored from an earlier copy"
    PRESENT_DONE = "no node can be updated at present"
    ALL_DONE = "every node is updated, has failed, or is left out"
    MORE_TO_DO = "there are other nodes"
    WAVES_LEFT = "there are other nodes, and a wave before them has not passed in this round"


_TO_PERSON = "a person must decide how to continue"
_STOPPED = "nodes keep what they have"
_NOT_APPROVED = "an approval covers only what was approved"
_BY_WAVES = Transition(State.RUNNING, "they wait for the waves before them")

TRANSITIONS: Final[Transitions[State, Trigger]] = {
    (State.WAITING, Trigger.APPROVED): Transition(State.RUNNING, "nothing else was missing"),
    (State.WAITING, Trigger.PAUSED): Transition(
        State.PAUSED, "an approval alone does not start it then"
    ),
    (State.WAITING, Trigger.HOLDER_CHANGED): Transition(State.PAUSED, _TO_PERSON),
    (State.WAITING, Trigger.ABORTED): Transition(State.ABORTED, _STOPPED),
    (State.RUNNING, Trigger.APPROVAL_MISSING): Transition(State.WAITING, _NOT_APPROVED),
    (State.RUNNING, Trigger.PAUSED): Transition(
        State.PAUSED, "updates that have begun are completed"
    ),
    (State.RUNNING, Trigger.TOO_MANY_FAILURES): Transition(State.PAUSED, _TO_PERSON),
    (State.RUNNING, Trigger.HOLDER_CHANGED): Transition(State.PAUSED, _TO_PERSON),
    (State.RUNNING, Trigger.PRESENT_DONE): Transition(
        State.TAIL, "the others are updated on return"
    ),
    (State.RUNNING, Trigger.ABORTED): Transition(State.ABORTED, _STOPPED),
    (State.PAUSED, Trigger.RESUMED): Transition(State.RUNNING, "it continues where it was"),
    (State.PAUSED, Trigger.ABORTED): Transition(State.ABORTED, _STOPPED),
    (State.TAIL, Trigger.APPROVAL_MISSING): Transition(State.WAITING, _NOT_APPROVED),
    (State.TAIL, Trigger.PAUSED): Transition(State.PAUSED, "updates that have begun are completed"),
    (State.TAIL, Trigger.TOO_MANY_FAILURES): Transition(State.PAUSED, _TO_PERSON),
    (State.TAIL, Trigger.HOLDER_CHANGED): Transition(State.PAUSED, _TO_PERSON),
    (State.TAIL, Trigger.ALL_DONE): Transition(State.COMPLETED, "there is nothing left to do"),
    (State.TAIL, Trigger.ABORTED): Transition(State.ABORTED, _STOPPED),
    (State.TAIL, Trigger.WAVES_LEFT): _BY_WAVES,
    (State.COMPLETED, Trigger.WAVES_LEFT): _BY_WAVES,
    (State.COMPLETED, Trigger.TOO_MANY_FAILURES): Transition(State.PAUSED, _TO_PERSON),
    (State.COMPLETED, Trigger.PAUSED): Transition(
        State.PAUSED, "nodes that come later wait as well"
    ),
    (State.COMPLETED, Trigger.ABORTED): Transition(
        State.ABORTED, "nodes that come later get nothing"
    ),
    (State.COMPLETED, Trigger.MORE_TO_DO): Transition(
        State.TAIL, "they get the same as all others"
    ),
}

#: States in which the updates of further nodes may begin.
UPDATING: Final = frozenset({State.RUNNING, State.TAIL})

_TRIGGER_BY_ACTION: Final = {
    _Action.ROLLOUT_ACTION_PAUSE: Trigger.PAUSED,
    _Action.ROLLOUT_ACTION_RESUME: Trigger.RESUMED,
    _Action.ROLLOUT_ACTION_ABORT: Trigger.ABORTED,
}


@dataclass(frozen=True, slots=True)
class RolloutProgress:
    """How far a rollout is."""

    state: State
    #: Number of waves that have begun.
    released_waves: int = 1
    #: Why it is in this state, or what the next wave waits for.
    reason: str = ""


def follow_approval(progress: RolloutProgress, missing: str) -> RolloutProgress:
    """Returns the progress of a rollout that has the approval it needs, or lacks it for the reason in `missing`."""
    if missing and progress.state is State.WAITING:
        return replace(progress, reason=missing)
    return _transition(progress, Trigger.APPROVAL_MISSING if missing else Trigger.APPROVED, missing)


def act(
    progress: RolloutProgress, action: rollout_pb2.RolloutAction, reason: str
) -> RolloutProgress:
    """Returns the progress after an action of a person. An action that does not fit its state has no effect."""
    return (
        _transition(progress, _TRIGGER_BY_ACTION[action], reason)
        if action in _TRIGGER_BY_ACTION
        else progress
    )


def pause_after_change(progress: RolloutProgress) -> RolloutProgress:
    """Returns the progress after the holder has changed: other slots than the known ones may be in use."""
    return _transition(
        progress,
        Trigger.HOLDER_CHANGED,
        "another controller decides now, or its log was restored from an earlier copy; domains that are cut off may be "
        "updating more nodes than are known here: resume it when they are linked again",
    )


def advance(
    progress: RolloutProgress,
    rollout: Declaration,
    waves: Sequence[rollout_pb2.RolloutWaveCounts],
    silent_domains: int,
) -> RolloutProgress:
    """Returns the progress that follows from what has become of the nodes. `waves` has one entry more than the spec.

    `silent_domains` is the number of domains below that have not reported on this target yet.
    """
    unsafe = why_unsafe(rollout, waves)
    if progress.state is State.PAUSED and is_about_failures(progress.reason):
        # A domain that has not reported may still have the failures.
        otherwise = progress.reason if silent_domains else WITHIN_LIMITS_AGAIN
        return replace(progress, reason=unsafe or otherwise)
    if unsafe:
        return _transition(progress, Trigger.TOO_MANY_FAILURES, unsafe)
    has_more = silent_domains > 0 or any(map(_is_open, waves))
    if has_more and progress.released_waves <= len(rollout.spec.waves):
        progress = _transition(progress, Trigger.WAVES_LEFT, "")
    if progress.state is State.RUNNING:
        return _release(progress, rollout.spec, waves, silent_domains)
    return _transition(progress, Trigger.MORE_TO_DO if has_more else Trigger.ALL_DONE, "")


def _release(
    progress: RolloutProgress,
    spec: rollout_pb2.RolloutSpec,
    waves: Sequence[rollout_pb2.RolloutWaveCounts],
    silent_domains: int,
) -> RolloutProgress:
    """Begins the waves whose predecessors were good enough. After the last one, only absent nodes are left."""
    if spec.undoes and not (silent_domains or any(each.ByteSize() for each in waves)):
        return _transition(progress, Trigger.PRESENT_DONE, "")  # No node has anything to undo.
    released = progress.released_waves
    while released <= len(spec.waves):
        number = released - 1
        missing = why_not_next(spec.waves[number], waves[number], silent_domains)
        if missing and (
            any(map(_is_open, waves)) or silent_domains or not any(map(_has_run, waves))
        ):
            reason = f"{name_of(spec.waves[number], number)}: {missing}"
            return replace(progress, released_waves=released, reason=reason)
        if (
            missing
        ):  # No node is left that this wave would hold up. One that comes later makes it run again.
            return _transition(replace(progress, released_waves=released), Trigger.PRESENT_DONE, "")
        released += 1
    progress = replace(progress, released_waves=released, reason="")
    if any(each.ready or each.updating or each.soaking for each in waves):
        return progress
    if not any(map(_has_run, waves)):
        return replace(progress, reason=f"no node is updated{others_in(waves)}")
    return _transition(progress, Trigger.PRESENT_DONE, "")


def _has_run(counts: rollout_pb2.RolloutWaveCounts) -> bool:
    return bool(counts.succeeded or counts.superseded)


def _is_open(counts: rollout_pb2.RolloutWaveCounts) -> bool:
    return bool(
        counts.ready
        or counts.deferred
        or counts.updating
        or counts.soaking
        or counts.silent
        or counts.stuck
    )


def _transition(progress: RolloutProgress, trigger: Trigger, reason: str) -> RolloutProgress:
    transition = TRANSITIONS.get((progress.state, trigger))
    return progress if transition is None else replace(progress, state=transition.to, reason=reason)
