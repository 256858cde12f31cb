"""A history in which both sides of a partition edit a zone's policy. Its nodes must keep every change (I46)."""

from tests.simulation.rollouts.at_rest import AtRest
from tests.simulation.rollouts.harness import Rollouts
from tests.simulation.rollouts.model import ROOT, Policy
from tests.simulation.rollouts.users import strategy

TAG = "routed"

#: The keys that the sides edit. No other part of a history uses them.
KEYS = ("sip.trunk", "sip.ttl", "db.pool")

#: The first of the values that the edits set, one after the other. None of them makes a component fail.
FIRST_VALUE = 20


class Merges:
    """Runs the history on a fleet that is at rest and has finished its rollouts. Raises `InvariantViolated`."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts, self._users, self._world = rollouts, rollouts.users, rollouts.fleet.world
        self._pick = self._world.rng.choice
        self._zone = self._pick(rollouts.fleet.members[1:])
        self._policy = Policy(self._zone.domain, "routing")
        self._value = FIRST_VALUE

    def run(self, version: int) -> None:
        """Runs the history with a good `version`. Afterwards the fleet is connected, but the rollout may be stopped."""
        rollouts, users, world, policy, zone = self._rollouts, self._users, self._world, self._policy, self._zone
        for _ in range(2):
            users.add_node(zone.domain, TAG)
        users.strategies[policy.name] = strategy(budget=world.between(1, 2))
        rollouts.settle()
        values = {"sip.version": version, "db.version": version} | dict.fromkeys(KEYS, FIRST_VALUE)
        users.edit(policy, values, tag=TAG, priority=3, staged=world.happens(0.5))
        self._approve()
        rollouts.settle()

        rollouts.partition(zone.domain)
        sides = [zone.domain, self._pick((ROOT, zone.parent_domain))]
        keys = world.rng.sample(KEYS, 2)
        edits = [*zip(sides, keys, strict=True)]
        edits += [(self._pick((*sides, ROOT)), self._pick(KEYS)) for _ in range(self._pick((0, 0, 1, 2)))]
        for side, key in world.rng.sample(edits, len(edits)):
            self._value += 1
            users.edit(policy, {key: self._value}, at=side)
            self._approve()
            rollouts.advance(self._pick((0, 2, 8)))
        self._stop_sometimes()
        if world.happens(0.3):
            rollouts.exchange_bundles()
            rollouts.advance(self._pick((0, 4)))
        rollouts.heal()
        rollouts.advance(world.between(1, 4))
        self._stop_sometimes()
        AtRest(rollouts).check()

    def _approve(self) -> None:
        self._rollouts.advance()
        self._users.control(self._policy, "approve")

    def _stop_sometimes(self) -> None:
        if self._world.happens(0.15):
            self._users.control(self._policy, self._pick(("pause", "abort")))
