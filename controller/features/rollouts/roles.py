"""Decides which controller drives the rollouts of a domain.

Usually, the controller that serves a domain's nodes is also its master-of-record, and does everything. If they are two
controllers, the master-of-record does everything while they are connected. Otherwise it cannot see the nodes, and the
nodes' controller *stands in*: it follows the steps, applies `on_failure`, and takes the steps that need no new slot.
It never writes the run record, so only a master-of-record spends slots.
"""

from __future__ import annotations

from collections.abc import Callable

from controller.fleet.twin.hops import hops_between, is_continuous_link
from federation.state.state import FederationState


class Roles:
    """The roles of `controller` in all domains."""

    def __init__(self, state: FederationState, controller: str) -> None:
        self._state, self._controller = state, controller
        #: The domains whose master-of-record and whose nodes' controller are disconnected from each other.
        self._split: set[str] = set()

    def update(self, is_disconnected: Callable[[str], bool]) -> bool:
        """Updates the roles after a link or the authority has changed, and returns whether they differ.

        `is_disconnected` returns whether the controller that serves a domain is out of reach.
        """
        tree, before, self._split = self._state.authority, self._split, set()
        for domain, record in tree.records.items():
            if self._serves(domain) != (record.master_of_record == self._controller):
                master = tree.domain_served_by(record.master_of_record)
                if (other := master if self._serves(domain) else domain) and is_disconnected(other):
                    self._split.add(domain)
        return self._split != before

    def stands_in(self, domain: str) -> bool:
        """Returns whether this controller acts for the domain's master-of-record. Its writes are then unconfirmed."""
        record = self._state.authority.records.get(domain) if domain in self._split else None
        return bool(record and record.master_of_record != self._controller and self._serves(domain))

    def drives(self, domain: str) -> bool:
        """Returns whether this controller is the domain's master-of-record or stands in for it."""
        is_master = self._state.authority.is_decided_by(self._controller, domain)
        return is_master or self.stands_in(domain)

    def follows(self, domain: str) -> bool:
        """Returns whether this controller advances the steps of the domain's nodes, which needs current reports."""
        return self.drives(domain) and (domain not in self._split or self._serves(domain))

    def can_deliver(self, domain: str) -> bool:
        """Returns whether a new step would reach the domain's nodes, either now or with a planned sync."""
        if domain not in self._split or self._serves(domain):
            return True
        tree = self._state.authority
        hops = hops_between(tree, tree.domain_served_by(self._controller) or "", domain)
        return not all(is_continuous_link(tree, hop) for hop in hops)

    def may_operate_isolated(self) -> bool:
        """Returns whether this controller's autonomy lets it change nodes while it stands in."""
        tree = self._state.authority
        record = tree.records.get(tree.domain_served_by(self._controller) or "")
        return record is not None and record.autonomy.can_operate_isolated

    def _serves(self, domain: str) -> bool:
        return domain in self._state.authority.domains_represented_by(self._controller)
