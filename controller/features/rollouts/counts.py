"""Sums and groups the node counts of waves."""

from collections.abc import Iterable, Sequence
from typing import Final

from souverix.v1 import rollout_pb2

Counts = rollout_pb2.RolloutWaveCounts

#: The `RolloutWaveCounts` fields that count nodes, with problem states first. Every node is in exactly one state.
NODE_STATES: Final = (
    "stuck", "failed", "silent", "blocked", "draining", "updating", "soaking", "ready", "deferred",
    "unapplied", "overridden", "unchanged", "succeeded",
)  # fmt: skip

FAILED: Final = ("stuck", "failed", "silent")
IN_PROGRESS: Final = ("draining", "updating", "soaking")
#: A wave is not finished while any of its nodes is in one of these states.
ACTIVE: Final = ("ready", *IN_PROGRESS)
#: The states that keep a rollout from completing.
UNFINISHED: Final = (*ACTIVE, "deferred", "silent", "stuck")
#: The states of nodes that are assigned the target, but are not known to run it.
UNCONFIRMED: Final = ("blocked", "unapplied")


def count_nodes(waves: Iterable[Counts], *states: str) -> int:
    """Returns the total number of nodes in the given states."""
    return sum(getattr(wave, state) for wave in waves for state in states)


def defer_active_nodes(waves: Iterable[Counts]) -> None:
    """Recounts a disconnected domain's active nodes as deferred, in place."""
    for wave in waves:
        wave.deferred += count_nodes([wave], *ACTIVE)
        wave.ready = wave.draining = wave.updating = wave.soaking = 0


def sum_by_wave(domains: Sequence[Sequence[Counts]]) -> list[Counts]:
    """Sums the node counts of several domains, wave by wave.

    The first domain determines the number of waves. Extra waves from an older strategy are added to the last wave.
    """
    sums = [Counts() for _ in domains[0]]
    for waves in domains:
        for index, counts in enumerate(waves):
            wave_sum = sums[min(index, len(sums) - 1)]
            for field, count in counts.ListFields():
                setattr(wave_sum, field.name, getattr(wave_sum, field.name) + count)
    return sums
