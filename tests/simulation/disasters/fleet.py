"""A fleet whose parents authenticate their children, keep second copies, and enter recovery mode."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from controller.fleet import recovery
from controller.pki.membership_cipher import MembershipCipher
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.writes.membership_copies import MembershipCopies
from federation.writes.proposal import Proposal
from tests.simulation.disasters.bundles import exchange
from tests.simulation.fleet import TICK_MS, Controller, Fleet
from tests.simulation.replica import Replica
from tests.simulation.run import REST_ROUNDS
from tests.simulation.world import InvariantViolated, World

#: Share of fleets in which bundles are the only link.
AIR_GAPPED = 0.35


class Leader:
    """The recovery reconcilers of one leadership."""

    def __init__(self, replica: Replica) -> None:
        controller = replica.controller
        cipher = MembershipCipher(
            lambda: [controller.signer_for(replica.state), *controller.signers]
        )
        self.copies = MembershipCopies(replica.state, controller.domain, cipher)
        self._replica = replica
        self._is_writing = False

    @property
    def is_recovering(self) -> bool:
        """Whether the controller is in recovery mode."""
        return recovery.is_recovering(self._replica.state, self._replica.identity)

    @property
    def extends_trust(self) -> bool:
        """Whether the controller would wrap keys for its members now."""
        return not (self.is_recovering or self.copies.has_work())

    def reconcile(self) -> None:
        """Submits the next write that is due."""
        replica = self._replica
        is_due = self.copies.has_work() or recovery.has_due_records(replica.state, replica.identity)
        if is_due and not self._is_writing:
            self._is_writing = True
            replica.submit(self._write, self._written)

    def _write(self, proposal: Proposal) -> None:
        if self.copies.has_work():
            figures = self._replica.controller.fleet.history.figures
            figures.reinstated += len(self.copies.write_pending(proposal))
        else:
            recovery.write_due_records(proposal)

    def _written(self, value: Any, error: Exception | None) -> None:
        self._is_writing = False
        if error is None:
            self._replica.later(0, self.reconcile)


class DisasterFleet(Fleet):
    """The `victim`, a root or a region that will be restored, with two to four `zones` and perhaps a deeper site."""

    def __init__(self, world: World) -> None:
        victim = world.between(0, 1)
        parents = [0] * (victim + 1) + [victim] * world.between(2, 4)
        if world.happens(0.25):
            parents.append(victim + 1)
        super().__init__(world, parents)
        self.victim = self.controllers[victim]
        self.zones = [each for each in self.controllers if each.parent == victim]
        #: The controllers that have a link with the victim.
        self.peers = self.controllers[:victim] + self.zones
        self.is_air_gapped = world.happens(AIR_GAPPED)
        #: The peers that cannot reach the victim.
        self.offline: set[Controller] = set()
        #: The zones that the administrator has given up.
        self.stolen: set[Controller] = set()
        #: Called whenever the state of the victim's leader has changed.
        self.observe: Callable[[FederationState, Leader], None] = lambda *_: None
        self.leaders: dict[Replica, Leader] = {}

    def reconcile(self, replica: Replica, applied: AppliedCommit | None) -> None:
        """See `Fleet.reconcile`."""
        if applied is None:
            self.leaders[replica] = Leader(replica)
        else:
            self.leaders[replica].copies.on_commit(applied)
        self.leaders[replica].reconcile()
        if replica is self.victim.leader:
            self.observe(replica.state, self.leaders[replica])

    def may_dial(self, child: Controller) -> bool:
        """A parent cannot authenticate a child that it does not know. The session itself rejects a retired one."""
        return (
            not self.is_air_gapped
            and self._is_online(child)
            and self._parent_state(child).authority.get_record(child.domain) is not None
        )

    def is_retired(self, domain: str) -> bool:
        """Also true for a stolen zone that the victim has forgotten."""
        return self.controller_of_domain[domain] in self.stolen or super().is_retired(domain)

    def disconnect(self, peer: Controller) -> None:
        """Partitions a peer from the victim."""
        self.offline.add(peer)
        self.network.cut(max(peer.number, self.victim.number), silently=False)

    def reconnect(self, peer: Controller) -> None:
        """Ends a peer's partition. A zone that was dismissed tries again."""
        self.world.trace(f"{peer.name} can reach {self.victim.name}")
        self.offline.discard(peer)
        peer.is_dismissed = False
        peer.dial_soon()

    def tick(self) -> None:
        """Also carries a bundle in each direction of every usable link of an air-gapped fleet."""
        super().tick()
        for child in self.controllers[1:] if self.is_air_gapped else ():
            below, above = child.leader, self._parent(child).leader
            if below and above and not (below.paused or above.paused) and self._is_usable(child):
                exchange(above, below)

    def settle(self) -> None:
        """Runs until everything that can be exchanged has been exchanged. Raises `InvariantViolated`."""
        self.world.renew_events()
        for _ in range(REST_ROUNDS):
            was_quiet, commits = self._is_quiet(), self._count_commits()
            self.tick()
            self.world.run_until(self.world.now_ms + TICK_MS)
            if was_quiet and self._is_quiet() and self._count_commits() == commits:
                return
        raise InvariantViolated("I15", f"the fleet is not at rest after {REST_ROUNDS} ticks")

    def _count_commits(self) -> int:
        return sum(len(each.log.commits) for each in self.controllers)

    def _is_quiet(self) -> bool:
        if any(each.leader is None or each.leader.is_busy for each in self.controllers):
            return False
        return self.is_air_gapped or all(
            child.is_linked and all(end.session.is_in_sync for end in child.level_ends())
            for child in self.controllers[1:]
            if self._is_usable(child)
        )

    def _is_online(self, child: Controller) -> bool:
        return (self.root if child is self.victim else child) not in self.offline

    def _is_usable(self, child: Controller) -> bool:
        members = self._parent_state(child).authority.records
        return self._is_online(child) and child.domain in members

    def _parent(self, child: Controller) -> Controller:
        return self.controllers[self.parents[child.number]]

    def _parent_state(self, child: Controller) -> FederationState:
        return leader_of(self._parent(child)).state


def leader_of(controller: Controller) -> Replica:
    """Returns the leader of a controller that must have one."""
    assert controller.leader is not None
    return controller.leader
