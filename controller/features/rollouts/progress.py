"""The progress of a rollout: its states, and when the next wave begins. The domain that declares it decides this.

Nodes that are away neither hold up a wave nor count in its favour.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from souverix.formatting import counted
from souverix.internal.v1 import facts_pb2
from souverix.state_machine import Transition, Transitions
from souverix.v1 import advice_pb2, rollout_pb2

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
    TOO_MANY_FAILURES = "as many updates as allowed have failed"
    HOLDER_CHANGED = "another controller decides, or its log was restored from an earlier copy"
    PRESENT_DONE = "no node can be updated at present"
    ALL_DONE = "every node is updated, or has failed"
    MORE_TO_DO = "there are other nodes"


_TO_PERSON = "a person must decide how to continue"
_STOPPED = "nodes keep what they have"
_NOT_APPROVED = "an approval covers only what was approved"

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
    spec: rollout_pb2.RolloutSpec,
    waves: Sequence[rollout_pb2.RolloutWaveCounts],
    max_failures: int,
    silent_domains: int,
) -> RolloutProgress:
    """Returns the progress that follows from what has become of the nodes. `waves` has one entry more than the spec.

    `silent_domains` is the number of domains below that have not reported on this target yet.
    """
    failed = sum(each.failed + each.silent + each.stuck for each in waves)
    if failed >= max_failures:
        return _transition(
            progress,
            Trigger.TOO_MANY_FAILURES,
            f"the update of {counted(failed, 'node')} failed, the limit is {max_failures}; "
            "declare another target, or a larger max_failures and resume it",
        )
    if progress.state is State.RUNNING:
        return _release(progress, spec, waves, silent_domains)
    has_more = silent_domains > 0 or any(map(_is_open, waves))
    return _transition(progress, Trigger.MORE_TO_DO if has_more else Trigger.ALL_DONE, "")


def advise(
    run: facts_pb2.RolloutRun, spec: rollout_pb2.RolloutSpec, unknown: Sequence[str]
) -> tuple[advice_pb2.Advice, list[str]]:
    """Tells whether it is safe to go on with a rollout, and why. `run` is the record of the domain that declares it.
    `unknown` says why the present state of some domains below is not known.
    """
    problems = {
        name: sum(getattr(wave, name) for wave in run.waves)
        for name in ("failed", "stuck", "silent")
    }
    if any(problems.values()):
        text = ", ".join(f"{count} {name}" for name, count in problems.items() if count)
        return advice_pb2.ADVICE_UNSAFE, [f"nodes after their update: {text}"]
    if run.reason:
        return advice_pb2.ADVICE_WAIT, [run.reason]
    if unknown:
        return advice_pb2.ADVICE_UNKNOWN, list(unknown)
    if run.silent_domains:
        text = f"no report on this target yet from {counted(run.silent_domains, 'domain')}"
        return advice_pb2.ADVICE_UNKNOWN, [text]
    updated = sum(wave.succeeded for wave in run.waves)
    if not updated:
        return advice_pb2.ADVICE_WAIT, ["no node is updated yet"]
    return advice_pb2.ADVICE_SAFE, [f"{counted(updated, 'node')} updated and healthy"]


def why_not_next(
    wave: rollout_pb2.RolloutWave, counts: rollout_pb2.RolloutWaveCounts, silent_domains: int = 0
) -> str:
    """Returns what is missing until the wave after this one may begin; empty if nothing is. `silent_domains` is as for
    `advance`.
    """
    if wave.percent and not any(value for _, value in counts.ListFields()):
        # Of a few nodes, a percentage can select none.
        return f"no report yet from {counted(silent_domains, 'domain')}" if silent_domains else ""
    if counts.succeeded < wave.min_succeeded:
        return f"{counts.succeeded} of {counted(wave.min_succeeded, 'node')} updated"
    if not wave.min_succeeded and (busy := counts.ready + counts.updating + counts.soaking):
        return f"{counted(busy, 'node')} not updated yet"
    if not counts.succeeded:
        deferred_text = f"; {counts.deferred} cannot be updated now" if counts.deferred else ""
        return f"no node is updated, so nothing shows that the target works{deferred_text}"
    if counts.succeeded_domains < wave.min_domains:
        return (
            f"nodes updated in {counts.succeeded_domains} of {counted(wave.min_domains, 'domain')}"
        )
    return ""


def name_of(wave: rollout_pb2.RolloutWave, number: int) -> str:
    """Returns what people call a wave. `number` counts from 0."""
    return wave.name or f"wave {number + 1}"


def _release(
    progress: RolloutProgress,
    spec: rollout_pb2.RolloutSpec,
    waves: Sequence[rollout_pb2.RolloutWaveCounts],
    silent_domains: int,
) -> RolloutProgress:
    """Begins the waves whose predecessors were good enough. After the last one, only absent nodes are left."""
    released = progress.released_waves
    while released <= len(spec.waves):
        number = released - 1
        missing = why_not_next(spec.waves[number], waves[number], silent_domains)
        if missing:
            progress = replace(progress, released_waves=released)
            name = name_of(spec.waves[number], number)
            if _all_failed(waves[number]):
                reason = f"{name}: all updates failed; declare another target"
                return _transition(progress, Trigger.TOO_MANY_FAILURES, reason)
            return replace(progress, reason=f"{name}: {missing}")
        released += 1
    progress = replace(progress, released_waves=released, reason="")
    if any(each.ready or each.updating or each.soaking for each in waves):
        return progress
    if not any(each.succeeded for each in waves):
        return replace(progress, reason="no node can be updated at present")
    return _transition(progress, Trigger.PRESENT_DONE, "")


def _all_failed(counts: rollout_pb2.RolloutWaveCounts) -> bool:
    may_succeed = counts.ready + counts.updating + counts.soaking + counts.succeeded
    return not may_succeed and bool(counts.failed or counts.stuck)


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
