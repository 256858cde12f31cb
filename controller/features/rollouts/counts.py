"""Sums and groups the node counts of waves."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from souverix.v1 import rollout_pb2

Counts = rollout_pb2.RolloutWaveCounts

#: The fields of `RolloutWaveCounts` that count nodes, problems first. Each node is in exactly one.
NODE_STATES: Final = (
    "stuck", "failed", "silent", "blocked", "updating", "soaking", "ready", "deferred",
    "overridden", "unchanged", "succeeded",
)  # fmt: skip

FAILED: Final = ("stuck", "failed", "silent")
IN_PROGRESS: Final = ("updating", "soaking")
#: The states that a wave waits for.
ACTIVE: Final = ("ready", *IN_PROGRESS)
#: The states that keep a rollout from completing.
UNFINISHED: Final = (*ACTIVE, "deferred", "silent", "stuck")


def total(waves: Iterable[Counts], *states: str) -> int:
    """Returns the number of nodes in some states."""
    return sum(getattr(wave, state) for wave in waves for state in states)


def added_up(domains: Sequence[Sequence[Counts]]) -> list[Counts]:
    """Sums the counts of several domains by wave.

    The first domain determines the number of waves. Additional waves from an older strategy join the last one.
    """
    sums = [Counts() for _ in domains[0]]
    for waves in domains:
        for index, counts in enumerate(waves):
            into = sums[min(index, len(sums) - 1)]
            for field, count in counts.ListFields():
                setattr(into, field.name, getattr(into, field.name) + count)
    return sums
