"""A history in which users make changes while a node soaks. The soaks of other histories are too short for that."""

from collections.abc import Callable

from tests.simulation.rollouts.harness import Rollouts
from tests.simulation.rollouts.model import ROOT, Policy
from tests.simulation.rollouts.users import strategy

SLOW, URGENT, TAG = Policy(ROOT, "slow"), Policy(ROOT, "urgent"), "soaks"

#: Long enough for a change to reach the node.
LONG_SOAK_MS = 3_000

#: How many ticks users wait for the soak to start.
MAX_START_TICKS = 20


class Soaks:
    """Runs the history on a fleet that is at rest and has finished its rollouts. Raises `InvariantViolated`."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts, self._users, self._world = rollouts, rollouts.users, rollouts.fleet.world
        self._pick = self._world.rng.choice

    def run(self) -> None:
        """Runs the history. Afterwards rollouts may be stopped."""
        rollouts, users = self._rollouts, self._users
        users.strategies |= {SLOW.name: strategy(), URGENT.name: strategy()}
        # The node joins later, so that it gets these revisions without steps.
        urgent_key = self._pick(("sip.limit", "db.limit"))
        self._edit(SLOW, "sip.pool", 20)
        self._edit(URGENT, urgent_key, 20)
        rollouts.settle()
        node = users.add_node(self._pick(rollouts.fleet.members).domain, TAG)
        rollouts.settle()
        self._edit(URGENT, urgent_key, 21)
        rollouts.settle()

        users.strategies[SLOW.name].soak_time.FromMilliseconds(LONG_SOAK_MS)
        self._edit(SLOW, "sip.pool", 21)
        for _ in range(MAX_START_TICKS):
            rollouts.advance()
            if node.update is not None:
                break
        rollouts.advance(self._pick((0, 1, 1)))
        urgent_changes: tuple[Callable[[], None], ...] = (
            lambda: users.control(SLOW, "abort"),
            lambda: users.control(SLOW, "undo"),
            lambda: users.control(URGENT, "undo"),
            lambda: users.control(URGENT, "undo"),
        )
        if self._world.happens(0.3):
            users.override(node, {"sip.trace": 22})
        self._pick(urgent_changes)()
        for policy in (SLOW, URGENT):
            users.control(policy, "approve")
        rollouts.settle()

    def _edit(self, policy: Policy, key: str, value: int) -> None:
        self._users.edit(policy, {key: value}, tag=TAG, staged=True)
        if self._users.approval_domains:
            self._rollouts.advance()
            self._users.control(policy, "approve")
