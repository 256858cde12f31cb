"""Evaluates a rollout's node counts against its strategy. Both the engine and `rollout status` use the result.

Offline nodes do not delay a wave, and do not count as successes. Connected nodes that are *waiting*, for example for
a maintenance window, hold their wave until it has evidence of its own.
"""

from collections.abc import Sequence

from controller.features.rollouts.counts import ACTIVE, FAILED, IN_PROGRESS, Counts, count_nodes
from souverix.formatting import enum_field_name, format_count
from souverix.v1 import advice_pb2, rollout_pb2


def describe_exceeded_failure_limit(strategy: rollout_pb2.RolloutStrategy, waves: Sequence[Counts]) -> str:
    """Describes the failure limit that has been exceeded, or returns an empty string.

    Args:
        strategy: The strategy that defines the limit. Its first wave tolerates no failures.
        waves: The counts for each wave of the strategy, followed by the counts for the implicit final wave.
    """
    if strategy.waves and (failed_count := count_nodes(waves[:1], *FAILED)):
        started_count = failed_count + count_nodes(waves[:1], *IN_PROGRESS, "succeeded")
        return (
            f"{wave_display_name(strategy.waves[0], 0)}: {failed_count} of "
            f"{format_count(started_count, 'node')} failed, and the limit is 0"
        )
    if (failed_count := count_nodes(waves, *FAILED)) > strategy.max_failures:
        return f"{format_count(failed_count, 'node')} failed, and the limit is {strategy.max_failures}"
    return ""


def explain_unfinished_wave(wave: rollout_pb2.RolloutWave, counts: Counts) -> str:
    """Returns why a wave is not finished, or an empty string if the next wave may open."""
    if counts.succeeded < wave.min_succeeded:
        return f"{counts.succeeded} of {format_count(wave.min_succeeded, 'node')} updated"
    if not wave.min_succeeded and (active := count_nodes([counts], *ACTIVE)):
        return f"{format_count(active, 'node')} not updated yet"
    return ""


def is_held_by_waiting_nodes(wave: rollout_pb2.RolloutWave, counts: Counts) -> bool:
    """Returns whether a wave that has waiting nodes has too few updated nodes to pass without them."""
    return counts.succeeded < max(1, wave.min_succeeded)


def count_open_waves(
    strategy: rollout_pb2.RolloutStrategy, waves: Sequence[Counts], waiting_counts: Sequence[int]
) -> int:
    """Returns how many waves may update one domain's nodes, however far the rollout has advanced elsewhere.

    For example, a zone reconnects after all waves have opened. It updates its nodes of the first wave before those of
    the second. A wave in which the domain has nothing left to do does not delay it.

    Args:
        strategy: The rollout's strategy.
        waves: The counts of the domain's own nodes, by wave.
        waiting_counts: The number of waiting nodes among them, by wave.
    """
    for index, (wave, counts) in enumerate(zip(strategy.waves, waves, strict=False)):
        if waiting_counts[index] and is_held_by_waiting_nodes(wave, counts):
            return index + 1
        if count_nodes([counts], *ACTIVE) and explain_unfinished_wave(wave, counts):
            return index + 1
    return len(waves)


def advise(
    status: rollout_pb2.Rollout, stale_reasons: Sequence[str], site_updated_count: int
) -> tuple[advice_pb2.Advice, list[str]]:
    """Returns advice on whether to continue a rollout, and the reasons.

    Args:
        status: The rollout, whose counts exclude air-gapped sites.
        stale_reasons: Describes the domains with stale counts.
        site_updated_count: The number of nodes that air-gapped sites have updated. It does not affect the advice.
    """
    waves = status.waves
    if not status.state:
        return advice_pb2.ADVICE_UNKNOWN, [status.reason]
    if unsafe_reason := describe_exceeded_failure_limit(status.strategy, waves):
        return advice_pb2.ADVICE_UNSAFE, [unsafe_reason, *stale_reasons]
    if status.state in (rollout_pb2.ROLLOUT_STATE_PAUSED, rollout_pb2.ROLLOUT_STATE_ABORTED):
        state = f"the rollout is {enum_field_name(status, 'state').lower()}"
        is_aborted = status.state == rollout_pb2.ROLLOUT_STATE_ABORTED
        advice = advice_pb2.ADVICE_UNSAFE if is_aborted else advice_pb2.ADVICE_WAIT
        return advice, [": ".join(filter(None, (state, status.reason))), *stale_reasons]
    if status.reason and status.state != rollout_pb2.ROLLOUT_STATE_COMPLETED:
        return advice_pb2.ADVICE_WAIT, [status.reason, *stale_reasons]
    if stale_reasons:
        return advice_pb2.ADVICE_UNKNOWN, list(stale_reasons)
    updated_count = count_nodes(waves, "succeeded")
    if status.state == rollout_pb2.ROLLOUT_STATE_RUNNING:
        lacks_evidence = not updated_count
    else:
        lacks_evidence = count_nodes(waves, "unapplied") > 0
    advice = advice_pb2.ADVICE_WAIT if lacks_evidence else advice_pb2.ADVICE_SAFE
    reason = f"{format_count(updated_count, 'node')} updated{format_other_counts(waves)}"
    if site_updated_count:
        in_sites = f"{format_count(site_updated_count, 'node')} updated in air-gapped sites (last known)"
        has_connected_nodes = updated_count or format_other_counts(waves)
        reason = f"{reason}; {in_sites}" if has_connected_nodes else in_sites
    return advice, [reason]


def format_other_counts(waves: Sequence[Counts]) -> str:
    """Formats the counts of failed and skipped nodes as a message suffix, such as "; 2 failed; 1 blocked"."""
    counts = {
        "failed": count_nodes(waves, *FAILED),
        "cannot be updated now": count_nodes(waves, "deferred"),
        **{state: count_nodes(waves, state) for state in ("blocked", "unapplied", "overridden", "unchanged")},
    }
    return "".join(f"; {count} {label}" for label, count in counts.items() if count)


def wave_display_name(wave: rollout_pb2.RolloutWave, index: int) -> str:
    """Returns the display name of a wave. `index` is zero-based."""
    return wave.name or f"wave {index + 1}"
