"""I18: the nodes that a policy is updating or has taken down fit into its budget, across revisions.

Restores, transfers, moves, late failures and budget reductions can all exceed a budget for a while. These exceptions
end when the fleet is at rest, because every controller then knows which slots are in use. Each air-gapped site has a
budget of its own, which it may also keep until then.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING

from souverix.v1 import rollout_pb2
from tests.simulation.rollouts.model import find_lead
from tests.simulation.rollouts.nodes import Node
from tests.simulation.world import require

if TYPE_CHECKING:
    from tests.simulation.rollouts.harness import Rollouts


class Budgets:
    """Checks the budgets of all policies. The checks raise `InvariantViolated`."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts = rollouts
        #: The nodes that may be down without a slot, or hold one that was never granted.
        self.exempt: set[Node] = set()
        #: The largest budget of each policy that a controller may still be spending.
        self._limits = Counter[str]()
        #: The domains that a controller may regard as air-gapped sites.
        self.sites: set[str] = set()

    def written(self, policy: str, budget: int) -> None:
        """Records a budget that a user has written."""
        self._limits[policy] = max(self._limits[policy], budget)

    def check(self, policy: str) -> None:
        """Checks a policy's budget when one of its updates starts."""
        rollouts = self._rollouts
        is_unknown = rollouts.may_have_lost_writes or rollouts.checks.has_replaced_holder(policy)
        if is_unknown and rollouts.has_recent_faults:
            return
        unavailable = [
            node
            for node in rollouts.nodes.values()
            if (node.update and node.update.policy == policy)
            or any(component.broken_by == policy for component in node.components.values())
            if not (node in self.exempt or self._is_retired(node.domain))
        ]
        names_by_lead = defaultdict[str, list[str]](list)
        for node in unavailable:
            path = rollouts.replica().state.authority.get_path(node.domain) if self.sites else ()
            names_by_lead[find_lead(policy.split("/")[1], path or (), self.sites)].append(node.name)
        for names in names_by_lead.values():
            require(
                len(names) <= self._limits[policy],
                "I18",
                f"{policy} disrupts {names} with a budget of {self._limits[policy]}",
            )

    def _is_retired(self, domain: str) -> bool:
        """Returns whether a domain has left the fleet. Its parent frees its slots before the root hears of that."""
        fleet = self._rollouts.fleet
        if fleet.is_retired(domain):
            return True
        at = fleet.controller_of_domain.get(domain)
        if at is None or at.parent is None:
            return False
        is_named = any(domain in replica.state.authority.retired for replica in fleet.controllers[at.parent].replicas)
        return is_named or self._is_retired(at.parent_domain)

    def check_at_rest(self, statuses: Iterable[rollout_pb2.Rollout]) -> None:
        """Checks that only nodes in trouble still hold slots, and ends the budget exceptions."""
        rollouts, nodes = self._rollouts, self._rollouts.nodes.values()
        if rollouts.may_have_lost_writes and rollouts.has_recent_faults:
            self.exempt.update(nodes)
        troubled = {node for node in nodes if node.is_down or not node.is_online}
        self.exempt &= troubled
        self.sites.clear()
        for status in statuses:
            require(
                status.used <= len(troubled),
                "I18",
                f"{status.name} uses {status.used} slots, but {len(troubled)} nodes are down or offline",
            )
            if status.budget and not status.awaits_approval:
                self._limits[status.name] = status.budget
            # A repair reuses the node's slot, even if the budget no longer covers it.
            self.written(status.name, status.used)
