"""A domain divides its places as the domain above wants it."""

from __future__ import annotations

from controller.features.rollouts.accounts import Rollout
from controller.features.rollouts.nodes import OwnNodes
from controller.features.rollouts.run import as_counted, next_run
from controller.fleet.rollout.demands import Declaration
from souverix.internal.v1 import facts_pb2
from souverix.v1 import rollout_pb2


def test_a_reduced_budget_holds_also_in_the_domains_below() -> None:
    spec = rollout_pb2.RolloutSpec(max_unavailable=10, max_failures=1000)
    declared = Declaration("top", "rollouts/r", spec, facts_pb2.RolloutOrder())
    none = rollout_pb2.RolloutTokens()
    top, below, left, updating = facts_pb2.RolloutRun(), facts_pb2.RolloutRun(), 100, []
    for step in range(20):
        spec.max_unavailable = 10 if step < 10 else 1
        told = [below] if below.holder else []
        empty = OwnNodes([rollout_pb2.RolloutWaveCounts()], none, [0])
        top = next_run(
            top, "top", Rollout(declared, None, None, told, [] if told else ["below"]), empty
        ).run
        own = OwnNodes([rollout_pb2.RolloutWaveCounts(ready=left)], none, [left])
        due = next_run(below, "below", Rollout(declared, top, top, []), own)
        below, left = due.run, left - due.slots
        updating.append(due.slots)
    assert (updating[9], updating[-1]) == (10, 1)


def test_a_retry_hides_the_failures_of_a_domain_only_until_it_begins_the_new_round() -> None:
    order = facts_pb2.RolloutOrder(number=1, round=1, retry_round=1)
    retried = Declaration("top", "rollouts/r", rollout_pb2.RolloutSpec(), order)
    for own_round, failed in ((0, 0), (1, 1)):
        record = facts_pb2.RolloutRun(round=own_round, waves=[{"failed": 1}])
        assert as_counted(record, retried, is_cut_off=False).waves[0].failed == failed
