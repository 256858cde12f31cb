"""A fleet whose parents authenticate their children."""

from collections.abc import Callable

from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from tests.simulation.fleet import TICK_MS, Controller, Fleet, leader_of
from tests.simulation.observed_state import has_joined
from tests.simulation.recovery import Leader
from tests.simulation.replica import Replica
from tests.simulation.run import REST_ROUNDS, STALLED_ROUNDS
from tests.simulation.world import InvariantViolated, World

#: Healing resets the usage after each short period, so a child would rarely reach a higher limit.
MAX_CHILD_EVENTS = 7


class DisasterFleet(Fleet):
    """The `victim`, a root or a region that will be restored, with two to four `zones` and perhaps a deeper site."""

    def __init__(self, world: World) -> None:
        victim = world.between(0, 1)
        parents = [0] * (victim + 1) + [victim] * world.between(2, 4)
        if world.happens(0.25):
            parents.append(victim + 1)
        super().__init__(world, parents)
        self.max_child_events = MAX_CHILD_EVENTS
        self.victim = self.controllers[victim]
        self.zones = [controller for controller in self.controllers if controller.parent == victim]
        #: The controllers that have a link with the victim.
        self.peers = self.controllers[:victim] + self.zones
        #: The peers that cannot reach the victim.
        self.offline: set[Controller] = set()
        #: The zones that the administrator has written off as stolen.
        self.stolen: set[Controller] = set()
        #: Called whenever the state of the victim's leader has changed.
        self.observe: Callable[[FederationState, Leader], None] = lambda *_: None

    def reconcile(self, replica: Replica, applied: AppliedCommit | None) -> None:
        """See `Fleet.reconcile`."""
        super().reconcile(replica, applied)
        if replica is self.victim.leader:
            self.observe(replica.state, self.leaders[replica])

    def may_connect(self, child: Controller) -> bool:
        """A parent cannot authenticate a child that it does not know. The session itself rejects a retired one."""
        tree = self._parent_state(child).authority
        return self._is_online(child) and (tree.has_controller(child.domain) or child.domain in tree.retired)

    def is_retired(self, domain: str) -> bool:
        """Also true for a stolen zone that the victim has forgotten."""
        is_stolen = self.controller_of_domain.get(domain) in self.stolen
        return (is_stolen and not has_joined(leader_of(self.victim).state, domain)) or super().is_retired(domain)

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

    def settle(self) -> None:
        """Runs until everything that can be exchanged has been exchanged. Raises `InvariantViolated`."""
        self.world.renew_events()
        idle_rounds = 0
        for _ in range(REST_ROUNDS):
            was_quiet, commits = self._is_quiet(), self.count_commits()
            self.tick()
            self.world.run_until(self.world.now_ms + TICK_MS)
            idle_rounds = idle_rounds + 1 if self.count_commits() == commits else 0
            if idle_rounds > STALLED_ROUNDS or (idle_rounds and was_quiet and self._is_quiet()):
                return
        raise InvariantViolated("I15", f"the fleet is not at rest after {REST_ROUNDS} ticks")

    def _is_quiet(self) -> bool:
        if any(controller.leader is None or controller.leader.is_busy for controller in self.controllers):
            return False
        return all(child.is_in_sync for child in self.controllers[1:] if self._is_usable(child))

    def _is_online(self, child: Controller) -> bool:
        return (self.root if child is self.victim else child) not in self.offline

    def _is_usable(self, child: Controller) -> bool:
        return self._is_online(child) and has_joined(self._parent_state(child), child.domain)

    def _parent(self, child: Controller) -> Controller:
        return self.controllers[self.parents[child.number]]

    def _parent_state(self, child: Controller) -> FederationState:
        return leader_of(self._parent(child)).state
