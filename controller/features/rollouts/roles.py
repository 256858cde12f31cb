"""Determines which controller drives the rollouts of a domain.

Usually, the controller that serves a domain's nodes is also its master-of-record. If they are different controllers,
the master-of-record drives rollouts while the two are connected. During a partition it cannot see the nodes, so the
serving controller *stands in*: it tracks running steps, applies `on_failure`, and starts steps that need no new budget
slot. A stand-in never writes the rollout record, so only the master-of-record allocates slots.
"""

from collections.abc import Callable

from controller.fleet.twin.hops import hops_between, is_continuous_link
from federation.state.state import FederationState


class RolloutRoles:
    """The rollout responsibilities of `controller` in each domain."""

    def __init__(self, state: FederationState, controller: str) -> None:
        self._state, self._controller = state, controller
        #: The domains whose serving controller is disconnected from their master-of-record.
        self._partitioned_domains: set[str] = set()

    def update(self, is_disconnected: Callable[[str], bool]) -> bool:
        """Recomputes the roles after a connectivity or authority change, and returns whether they changed.

        `is_disconnected` returns whether the controller that serves a given domain is unreachable.
        """
        tree, previously_partitioned, self._partitioned_domains = (
            self._state.authority,
            self._partitioned_domains,
            set(),
        )
        for domain, record in tree.records.items():
            if self._serves(domain) != (record.master_of_record == self._controller):
                authority_domain = tree.find_domain_served_by(record.master_of_record)
                if (peer_domain := authority_domain if self._serves(domain) else domain) and is_disconnected(
                    peer_domain
                ):
                    self._partitioned_domains.add(domain)
        return self._partitioned_domains != previously_partitioned

    def is_acting_master(self, domain: str) -> bool:
        """Returns whether this controller acts on behalf of the domain's unreachable master-of-record. Writes made in
        this role are unconfirmed.
        """
        record = self._state.authority.records.get(domain) if domain in self._partitioned_domains else None
        return bool(record and record.master_of_record != self._controller and self._serves(domain))

    def manages_rollouts(self, domain: str) -> bool:
        """Returns whether this controller manages the domain's rollouts, either as the master-of-record or on its
        behalf.
        """
        is_master_of_record = self._state.authority.is_master_of_record(self._controller, domain)
        return is_master_of_record or self.is_acting_master(domain)

    def tracks_steps(self, domain: str) -> bool:
        """Returns whether this controller tracks the update progress of the domain's nodes. Tracking requires current
        node reports.
        """
        return self.manages_rollouts(domain) and (domain not in self._partitioned_domains or self._serves(domain))

    def can_deliver(self, domain: str) -> bool:
        """Returns whether a new step would reach the domain's nodes, either now or with a scheduled sync."""
        if domain not in self._partitioned_domains or self._serves(domain):
            return True
        tree = self._state.authority
        hops = hops_between(tree, tree.find_domain_served_by(self._controller) or "", domain)
        return not all(is_continuous_link(tree, hop) for hop in hops)

    def may_operate_isolated(self) -> bool:
        """Returns whether this controller may change nodes while the master-of-record is unreachable."""
        tree = self._state.authority
        record = tree.records.get(tree.find_domain_served_by(self._controller) or "")
        return record is not None and record.autonomy.can_operate_isolated

    def _serves(self, domain: str) -> bool:
        return domain in self._state.authority.find_domains_represented_by(self._controller)
