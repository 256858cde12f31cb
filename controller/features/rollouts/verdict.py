"""The one verdict on a rollout, by its counts. The engine follows it, and `explain` shows it.

Nodes that are away neither hold up a wave nor count in its favour.
"""

from __future__ import annotations

from collections.abc import Sequence

from controller.features.rollouts.accounts import budget_of
from controller.fleet.rollout.demands import Declaration
from souverix.formatting import counted
from souverix.internal.v1 import facts_pb2
from souverix.v1 import advice_pb2, rollout_pb2

Counts = rollout_pb2.RolloutWaveCounts

_WAYS_ON = "declare another target, undo it, or mend the cause and retry it"

#: Why a rollout is still paused when its nodes have recovered, or its limits were raised.
WITHIN_LIMITS_AGAIN = "it paused for failures, which are within the limits now; resume it"


def why_unsafe(rollout: Declaration, waves: Sequence[Counts], *, is_whole: bool = True) -> str:
    """Returns which limit the failures exceed, for people; empty if none. `waves` has one entry more than the spec.

    Without `is_whole`, the counts are those of a subtree. That can exceed a number, but says nothing about a share.
    """
    spec = rollout.spec
    failed, limit = sum(map(_failed, waves)), budget_of(spec).failures
    if failed >= limit:
        return (
            f"the update of {counted(failed, 'node')} failed, the limit is {limit}; "
            f"{_WAYS_ON}; or allow more with max_failures, and resume it"
        )
    for number, (wave, counts) in enumerate(zip(spec.waves, waves, strict=False)):
        failed, begun = _failed(counts), _begun(counts)
        found = (
            f"{name_of(wave, number)}: the update of {failed} of {counted(begun, 'node')} failed"
        )
        is_canary = number == 0 and not wave.HasField("max_failed_percent")
        if (wave.HasField("max_failed") or is_canary) and failed > wave.max_failed:
            return f"{found}, and {wave.max_failed or 'none'} may; {_WAYS_ON}"
        has_share = is_whole and wave.HasField("max_failed_percent")
        if has_share and failed * 100 > wave.max_failed_percent * begun:
            return f"{found}, and {wave.max_failed_percent} % may; {_WAYS_ON}"
    for number, counts in enumerate(waves if is_whole else ()):
        may_succeed = counts.ready + counts.updating + counts.soaking + counts.succeeded
        if (counts.failed or counts.stuck) and not (may_succeed or counts.superseded):
            if number < len(spec.waves):
                return f"{name_of(spec.waves[number], number)}: all updates failed; {_WAYS_ON}"
            if not any(each.succeeded or each.superseded for each in waves):
                return f"all updates failed; {_WAYS_ON}"
    return ""


def is_about_failures(reason: str) -> bool:
    """Tells whether the reason of a pause is the verdict's, and not that of a person or of a new holder."""
    return _WAYS_ON in reason or reason == WITHIN_LIMITS_AGAIN


def why_not_next(wave: rollout_pb2.RolloutWave, counts: Counts, silent_domains: int = 0) -> str:
    """Returns what is missing until the wave after this one may begin; empty if nothing is. `silent_domains` is the
    number of domains below that have not reported on this target yet.
    """
    if wave.percent and not any(value for _, value in counts.ListFields()):
        # Of a few nodes, a percentage can select none.
        return f"no report yet from {counted(silent_domains, 'domain')}" if silent_domains else ""
    if counts.succeeded < wave.min_succeeded:
        return f"{counts.succeeded} of {counted(wave.min_succeeded, 'node')} updated"
    if not wave.min_succeeded and (busy := counts.ready + counts.updating + counts.soaking):
        return f"{counted(busy, 'node')} not updated yet"
    if not counts.succeeded:
        return f"no node is updated, so nothing shows that the target works{others_in([counts])}"
    if counts.succeeded_domains < wave.min_domains:
        return (
            f"nodes updated in {counts.succeeded_domains} of {counted(wave.min_domains, 'domain')}"
        )
    return ""


def advise(
    rollout: Declaration, run: facts_pb2.RolloutRun, unknown: Sequence[str]
) -> tuple[advice_pb2.Advice, list[str]]:
    """Tells whether it is safe to go on with a rollout, and why. `run` is the record of the domain that declares it.
    `unknown` says why the present state of some domains below is not known.
    """
    if (run.target, run.round) != (rollout.target, rollout.order.round):
        return advice_pb2.ADVICE_UNKNOWN, ["its controller has not counted this revision yet"]
    if run.silent_domains:
        unknown = [
            *unknown,
            f"no report on this target yet from {counted(run.silent_domains, 'domain')}",
        ]
    if unsafe := why_unsafe(rollout, run.waves):
        return advice_pb2.ADVICE_UNSAFE, [unsafe, *unknown]
    if run.state in (rollout_pb2.ROLLOUT_STATE_PAUSED, rollout_pb2.ROLLOUT_STATE_ABORTED):
        state = rollout_pb2.RolloutState.Name(run.state).removeprefix("ROLLOUT_STATE_").lower()
        return advice_pb2.ADVICE_WAIT, [
            ": ".join(filter(None, (f"it is {state}", run.reason))),
            *unknown,
        ]
    if run.reason:
        return advice_pb2.ADVICE_WAIT, [run.reason, *unknown]
    if unknown:
        return advice_pb2.ADVICE_UNKNOWN, list(unknown)
    if not (updated := sum(wave.succeeded for wave in run.waves)):
        return advice_pb2.ADVICE_WAIT, [f"no node runs its target{others_in(run.waves)}"]
    return advice_pb2.ADVICE_SAFE, [
        f"{counted(updated, 'node')} updated and healthy{others_in(run.waves)}"
    ]


def others_in(waves: Sequence[Counts]) -> str:
    """Returns the end of a sentence that names the nodes which are neither updated nor on their way."""
    numbers = {
        "failed, which is within the limits": sum(map(_failed, waves)),
        "cannot be updated now": sum(each.deferred for each in waves),
        "skipped": sum(each.skipped for each in waves),
        "superseded": sum(each.superseded for each in waves),
    }
    return "".join(f"; {number} {text}" for text, number in numbers.items() if number)


def name_of(wave: rollout_pb2.RolloutWave, number: int) -> str:
    """Returns what people call a wave. `number` counts from 0."""
    return wave.name or f"wave {number + 1}"


def _failed(counts: Counts) -> int:
    return counts.failed + counts.stuck + counts.silent


def _begun(counts: Counts) -> int:
    return _failed(counts) + counts.updating + counts.soaking + counts.succeeded
