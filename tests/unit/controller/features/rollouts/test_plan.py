"""A plan says what would stop a rollout, and how long it takes."""

from __future__ import annotations

import pytest

from controller.features.rollouts.plan import obstacles, shortest_time_s
from souverix.v1 import rollout_pb2
from souverix.v1.rollout_pb2 import RolloutSpec, RolloutWave, RolloutWaveCounts

READY, AWAY, NONE = (
    RolloutWaveCounts(ready=2),
    RolloutWaveCounts(deferred=2),
    RolloutWaveCounts(),
)


@pytest.mark.parametrize(
    ("wave", "domains", "expected"),
    [
        (RolloutWave(name="canary"), [READY], []),
        (RolloutWave(name="canary"), [READY, AWAY], []),
        (RolloutWave(name="canary"), [AWAY], ["canary: none of its 2 nodes can be updated now"]),
        (RolloutWave(min_succeeded=3), [READY], ["wave 1: 2 of 3 nodes updated"]),
        (RolloutWave(min_succeeded=3), [READY, AWAY], []),
        (RolloutWave(min_domains=2), [READY], ["wave 1: nodes updated in 1 of 2 domains"]),
        (RolloutWave(percent=1), [NONE], []),
    ],
)
def test_a_wave_that_cannot_end_is_an_obstacle(
    wave: RolloutWave, domains: list[RolloutWaveCounts], expected: list[str]
) -> None:
    spec = RolloutSpec(waves=[wave])
    assert obstacles(spec, [[counts, READY] for counts in domains]) == expected


def test_a_rollout_without_nodes_has_an_obstacle() -> None:
    assert obstacles(RolloutSpec(), [[NONE]]) == ["no node matches"]


def test_the_shortest_time_depends_on_the_smaller_budget() -> None:
    spec = RolloutSpec(max_unavailable=2, max_failures=5)
    spec.soak_time.FromSeconds(10)
    counts = [RolloutWaveCounts(ready=1), RolloutWaveCounts(ready=3, deferred=1)]
    assert shortest_time_s(spec, counts, [100, 400]) == 110 + 220
    assert shortest_time_s(spec, [rollout_pb2.RolloutWaveCounts()], [0]) == 0
