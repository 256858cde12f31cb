"""A domain divides its places as the domain above wants it."""

from __future__ import annotations

from controller.features.rollouts.accounts import Rollout
from controller.features.rollouts.run import OwnNodes, next_run
from souverix.internal.v1 import facts_pb2
from souverix.v1 import rollout_pb2


def test_a_reduced_budget_holds_also_in_the_domains_below() -> None:
    spec = rollout_pb2.RolloutSpec(max_unavailable=10, max_failures=1000)
    order, none = facts_pb2.RolloutOrder(), rollout_pb2.RolloutTokens()
    top, below, left, updating = facts_pb2.RolloutRun(), facts_pb2.RolloutRun(), 100, []
    for step in range(20):
        spec.max_unavailable = 10 if step < 10 else 1
        told = [below] if below.holder else []
        empty = OwnNodes([rollout_pb2.RolloutWaveCounts()], none)
        top = next_run(top, "top", Rollout(spec, order, None, None, told, 1), empty).run
        own = OwnNodes([rollout_pb2.RolloutWaveCounts(ready=left)], none)
        due = next_run(below, "below", Rollout(spec, order, top, top, [], 0), own)
        below, left = due.run, left - due.may_begin
        updating.append(due.may_begin)
    assert (updating[9], updating[-1]) == (10, 1)
