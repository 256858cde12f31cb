"""Judges a rollout by its counts. The engine acts on this verdict, and `rollout status` shows it.

Unavailable nodes neither hold up a wave nor count in its favor.
"""

from __future__ import annotations

from collections.abc import Sequence

from controller.features.rollouts.counts import ACTIVE, FAILED, IN_PROGRESS, Counts, total
from souverix.formatting import counted, enum_field_name
from souverix.v1 import advice_pb2, rollout_pb2


def why_unsafe(
    strategy: rollout_pb2.RolloutStrategy, waves: Sequence[Counts], *, is_whole: bool = True
) -> str:
    """Returns which limit the failures exceed, or an empty string.

    `waves` has one more entry than the strategy. Without `is_whole`, the counts cover only a subtree, which can exceed
    an absolute limit but says nothing about a percentage.
    """
    without_limit = list(waves[len(strategy.waves) :])
    for index, (wave, counts) in enumerate(zip(strategy.waves, waves, strict=False)):
        failed = total([counts], *FAILED)
        started = failed + total([counts], *IN_PROGRESS, "succeeded")
        found = f"{name_of(wave, index)}: {failed} of {counted(started, 'node')} failed"
        has_percentage = wave.HasField("max_failed_percent")
        if wave.HasField("max_failed") or (index == 0 and not has_percentage):
            if failed > wave.max_failed:
                return f"{found}, and the limit is {wave.max_failed}"
        elif not has_percentage:
            without_limit.append(counts)
        if is_whole and has_percentage and failed * 100 > wave.max_failed_percent * started:
            return f"{found}, and the limit is {wave.max_failed_percent} %"
    if (failed := total(without_limit, *FAILED)) > strategy.max_failures:
        return f"{counted(failed, 'node')} failed, and the limit is {strategy.max_failures}"
    return ""


def why_not_next(wave: rollout_pb2.RolloutWave, counts: Counts) -> str:
    """Returns what a wave still needs before the next one may open, or an empty string."""
    if counts.succeeded < wave.min_succeeded:
        return f"{counts.succeeded} of {counted(wave.min_succeeded, 'node')} updated"
    if not wave.min_succeeded and (active := total([counts], *ACTIVE)):
        return f"{counted(active, 'node')} not updated yet"
    if counts.succeeded_domains < wave.min_domains:
        return (
            f"nodes updated in {counts.succeeded_domains} of {counted(wave.min_domains, 'domain')}"
        )
    return ""


def advise(
    status: rollout_pb2.Rollout, unknown: Sequence[str]
) -> tuple[advice_pb2.Advice, list[str]]:
    """Returns whether it is safe to continue a rollout, and why. `unknown` explains the domains with stale counts."""
    waves = status.waves
    if not status.state:
        return advice_pb2.ADVICE_UNKNOWN, [status.reason]
    if unsafe := why_unsafe(status.strategy, waves):
        return advice_pb2.ADVICE_UNSAFE, [unsafe, *unknown]
    if status.state in (rollout_pb2.ROLLOUT_STATE_PAUSED, rollout_pb2.ROLLOUT_STATE_ABORTED):
        state = f"the rollout is {enum_field_name(status, 'state').lower()}"
        is_aborted = status.state == rollout_pb2.ROLLOUT_STATE_ABORTED
        advice = advice_pb2.ADVICE_UNSAFE if is_aborted else advice_pb2.ADVICE_WAIT
        return advice, [": ".join(filter(None, (state, status.reason))), *unknown]
    if status.reason and not status.complete:
        return advice_pb2.ADVICE_WAIT, [status.reason, *unknown]
    if unknown:
        return advice_pb2.ADVICE_UNKNOWN, list(unknown)
    updated = total(waves, "succeeded")
    is_unproven = status.state == rollout_pb2.ROLLOUT_STATE_RUNNING and not updated
    advice = advice_pb2.ADVICE_WAIT if is_unproven else advice_pb2.ADVICE_SAFE
    return advice, [f"{counted(updated, 'node')} updated{others_in(waves)}"]


def others_in(waves: Sequence[Counts]) -> str:
    """Returns a sentence ending that lists the nodes that are neither updated nor about to be."""
    numbers = {
        "failed": total(waves, *FAILED),
        "cannot be updated now": total(waves, "deferred"),
        **{state: total(waves, state) for state in ("blocked", "overridden", "unchanged")},
    }
    return "".join(f"; {number} {text}" for text, number in numbers.items() if number)


def name_of(wave: rollout_pb2.RolloutWave, index: int) -> str:
    """Returns the display name of a wave. `index` counts from 0."""
    return wave.name or f"wave {index + 1}"
