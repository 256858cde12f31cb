"""What can be said about a rollout before it begins."""

from __future__ import annotations

from collections.abc import Sequence

from controller.features.rollouts.accounts import budget_of
from controller.features.rollouts.verdict import name_of, why_not_next
from controller.fleet.rollout.attempts import limits_of
from souverix.v1 import rollout_pb2


def obstacles(
    spec: rollout_pb2.RolloutSpec, domains: Sequence[Sequence[rollout_pb2.RolloutWaveCounts]]
) -> list[str]:
    """Returns what would stop a rollout. `domains` has the nodes of each domain, by wave."""
    messages = []
    for number, wave in enumerate(spec.waves):
        counts = [waves[number] for waves in domains]
        nodes = [_may_succeed(each) for each in counts]
        if sum(nodes) and sum(nodes) == sum(each.deferred for each in counts):
            missing = f"none of its {sum(nodes)} nodes can be updated now"
        else:
            # With all of its nodes, a wave is as good as it can be.
            best = rollout_pb2.RolloutWaveCounts(
                succeeded=sum(nodes), succeeded_domains=sum(map(bool, nodes))
            )
            missing = why_not_next(wave, best)
        if missing:
            messages.append(f"{name_of(wave, number)}: {missing}")
    if not any(each.ByteSize() for waves in domains for each in waves):
        messages.append("no node matches")
    return messages


def shortest_time_s(
    spec: rollout_pb2.RolloutSpec,
    waves: Sequence[rollout_pb2.RolloutWaveCounts],
    update_s: Sequence[float],
) -> int:
    """Returns how long a rollout takes if all nodes are present and nothing fails.

    `update_s` has for each wave the sum of its nodes' usual updates.
    """
    budget, soak_s = budget_of(spec), limits_of(spec).soak_ms / 1000
    slots = min(budget.unavailable, budget.failures)
    total_s = 0.0
    for counts, updates_s in zip(waves, update_s, strict=True):
        nodes = counts.ready + counts.deferred
        if nodes:
            total_s += (updates_s + nodes * soak_s) / min(slots, nodes)
    return round(total_s)


def _may_succeed(counts: rollout_pb2.RolloutWaveCounts) -> int:
    return counts.ready + counts.deferred + counts.updating + counts.soaking + counts.succeeded
