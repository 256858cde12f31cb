"""One fleet: a backup, membership changes under faults, a restore, reconnects in a random order, and the review."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from federation.events.identifiers import StreamId
from federation.writes.stream_revocation import Position
from tests.simulation import invariants
from tests.simulation.backups import Backup, Backups
from tests.simulation.clients import Clients
from tests.simulation.disasters.administrator import Administrator, positions_of
from tests.simulation.disasters.checks import Checks
from tests.simulation.disasters.fleet import DisasterFleet, leader_of
from tests.simulation.faults import Faults
from tests.simulation.fleet import Controller
from tests.simulation.history import Figures
from tests.simulation.intrigue import Intrigue
from tests.simulation.world import World

#: Length of one period with writes and faults.
PERIOD_MS = 600

#: Share of zones that join after the backup.
LATE = 0.3

#: Share of restores that the controller only learns of from a peer, like a disk rollback.
ROLLED_BACK = 0.3

#: Share of membership changes that come with a rotation of the victim's signing key.
ROTATED = 0.25

#: Share of regions whose root is restored at the same time.
WITH_ROOT = 0.25

#: Share of fleets that suffer a second disaster.
TWICE = 0.3


def play_disaster(seed: int, *, verbose: bool = False) -> Figures:
    """Simulates the disaster of one seed, and returns its numbers. Raises `InvariantViolated`."""
    fleet = DisasterFleet(World(seed, verbose=verbose))
    _Story(fleet).play()
    fleet.history.figures.events = fleet.world.events
    return fleet.history.figures


class _Story:
    def __init__(self, fleet: DisasterFleet) -> None:
        self._fleet = fleet
        self._world = fleet.world
        self._faults = Faults(fleet)
        self._clients = Clients(fleet)
        self._backups = Backups(fleet)
        self._administrator = Administrator(fleet)
        self._checks = Checks(fleet, self._administrator)
        fleet.observe = self._checks.check_trust

    def play(self) -> None:
        fleet, world = self._fleet, self._world
        world.trace(f"parents: {fleet.parents}; air-gapped: {fleet.is_air_gapped}")
        for zone in fleet.zones:
            zone.joins_at_start = not world.happens(LATE)
        fleet.start()
        self._settle()
        self._work(Intrigue(fleet).rotate)
        self._settle()
        night = self._back_up()
        self._play_disaster(*night)
        if world.happens(TWICE):
            is_fresh = not self._can_repair_forks(night[0]) or world.happens(0.5)
            self._play_disaster(*(self._back_up() if is_fresh else night))
        # The general invariants expect sessions.
        fleet.is_air_gapped = False
        self._settle()
        for _ in range(fleet.history.figures.transfers + 1):
            if self._administrator.repeat_lost_transfer():
                self._settle()
        for each in fleet.controllers[1:]:
            each.is_dismissed = fleet.is_retired(each.domain) and not each.is_linked
        invariants.check_remaining(fleet)

    def _play_disaster(
        self, backups: dict[Controller, Backup], positions: dict[StreamId, Position]
    ) -> None:
        fleet, world, administrator = self._fleet, self._world, self._administrator
        self._change_membership()
        self._restore(backups)

        # The administrator may confirm at any point: before anyone is back, or when only the stolen zone is.
        order = world.chance.sample(fleet.peers, len(fleet.peers))
        early = world.between(0, len(order))
        for peers in (order[:early], order[early:]):
            for peer in peers:
                fleet.reconnect(peer)
                self._work(partial(self._clients.report, peer))
                if world.happens(0.7):
                    self._settle()
            self._settle()
            self._review(positions)
        if len(backups) > 1:
            self._run(administrator.confirm_root)
        for zone in fleet.zones:
            if self._is_unknown(zone):
                self._run(partial(administrator.join, zone))
            if zone not in fleet.stolen:
                self._run(partial(administrator.reinstall, zone))
        self._checks.check_recovered()
        self._checks.restored_incarnation = None

    def _can_repair_forks(self, backups: dict[Controller, Backup]) -> bool:
        """The repair from a parent's bundle is not part of the core, so only the root's is simulated."""
        return not self._fleet.is_air_gapped or set(backups) == {self._fleet.root}

    def _back_up(self) -> tuple[dict[Controller, Backup], dict[StreamId, Position]]:
        """Returns the backups of the controllers that will be restored, and the victim's stream positions."""
        fleet = self._fleet
        lost = [fleet.victim, fleet.root] if self._world.happens(WITH_ROOT) else [fleet.victim]
        backups = {c: Backup(c.log.copy(), leader_of(c).identity.incarnation) for c in lost}
        return backups, positions_of(leader_of(fleet.victim).state)

    def _change_membership(self) -> None:
        """Zones join and lose trust. Peers miss some of this, and the last changes may reach nobody."""
        fleet, world, administrator = self._fleet, self._world, self._administrator
        self._work(*(partial(administrator.join, z) for z in fleet.zones if self._is_unknown(z)))
        for _ in range(world.between(1, 3)):
            if world.happens(0.3):
                fleet.disconnect(world.chance.choice(fleet.peers))
            if ROTATED and world.happens(ROTATED):
                self._work(partial(Intrigue(fleet).rotate, fleet.victim))
            self._work(administrator.withdraw_trust)
            if world.happens(0.8):
                self._settle()

    def _restore(self, backups: dict[Controller, Backup]) -> None:
        fleet = self._fleet
        for peer in fleet.peers:
            fleet.disconnect(peer)
        is_announced = not self._can_repair_forks(backups) or not self._world.happens(ROLLED_BACK)
        fleet.healed = False
        for controller, (log, incarnation) in backups.items():
            restored = controller.choose_incarnation(incarnation) if is_announced else incarnation
            self._backups.restore(controller, Backup(log, restored))
            for withdrawal in self._administrator.withdrawals:
                withdrawal.witnesses.discard(controller)
        self._administrator.reviewed = None
        self._checks.restored_incarnation = backups[fleet.victim].incarnation

    def _review(self, positions: dict[StreamId, Position]) -> None:
        """Admits the honest zones that are calling, and confirms the membership."""
        fleet, administrator = self._fleet, self._administrator
        for zone in fleet.zones:
            if self._is_unknown(zone) and zone not in fleet.offline:
                self._run(partial(administrator.admit, zone))
        self._run(partial(administrator.confirm, positions))

    def _is_unknown(self, zone: Controller) -> bool:
        """Returns whether a zone should be a member, but the victim has no record of it."""
        tree = leader_of(self._fleet.victim).state.authority
        return zone not in self._fleet.stolen and tree.get_record(zone.domain) is None

    def _work(self, *steps: Callable[[], None]) -> None:
        """Runs one period in which `steps` happen among client writes and faults."""
        world = self._world
        self._fleet.healed = False
        noise = (self._clients.ask, self._clients.transfer, self._faults.strike)
        for step in (*steps, self._fleet.tick, *(each for each in noise if world.happens(0.5))):
            world.after(world.between(0, PERIOD_MS), step)
        world.run_until(world.now_ms + PERIOD_MS)

    def _run(self, command: Callable[[], None]) -> None:
        command()
        self._settle()

    def _settle(self) -> None:
        self._faults.heal()
        self._fleet.settle()
        self._checks.check_at_rest()
