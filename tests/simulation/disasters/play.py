"""One fleet: a backup, membership changes under faults, a restore, reconnects in a random order, and the review."""

import gc
from collections.abc import Callable
from functools import partial

from federation.events.identifiers import StreamId
from federation.state.recovery import RecoveryStatus
from federation.writes.stream_revocation import Position
from tests.simulation import invariants
from tests.simulation.attention import follow_attention_items, has_pending_grant
from tests.simulation.backups import Backup
from tests.simulation.declared_domains import PARTITIONED, choose_declared_domains
from tests.simulation.disasters.administrator import Administrator, Withdrawal, positions_of
from tests.simulation.disasters.checks import Checks
from tests.simulation.disasters.fleet import DisasterFleet
from tests.simulation.fields.builds import choose_builds
from tests.simulation.fleet import Controller, leader_of
from tests.simulation.history import Statistics
from tests.simulation.mix import Mix, draw_kinds
from tests.simulation.observed_state import has_joined
from tests.simulation.world import InvariantViolated, World

#: Length of one period with writes and faults.
PERIOD_MS = 600

#: Share of zones that join after the backup.
LATE = 0.3

#: The shares of zones whose domains are declared first that do so before the backup, and that join before the restore.
DECLARED_BEFORE_BACKUP, JOINED_BEFORE_RESTORE = 0.7, 0.7

#: Share of restores that the controller only learns of from a peer, like a disk rollback.
ROLLED_BACK = 0.3

#: Share of the other controllers, at any level, that are restored together with the victim.
ALSO_RESTORED = 0.2

#: The faults of one period, as a share of those in the `faults` scenario.
FAULTS_PER_PERIOD = 0.12

#: Share of fleets that suffer a second disaster.
TWICE = 0.3


def simulate_disaster(seed: int, *, verbose: bool = False) -> Statistics:
    """Simulates the disaster of one seed, and returns its statistics. Raises `InvariantViolated`."""
    fleet = DisasterFleet(World(seed, verbose=verbose))
    choose_builds(fleet)
    choose_declared_domains(fleet, fleet.zones)
    gc.disable()
    try:
        _Scenario(fleet).run()
    finally:
        gc.enable()
    fleet.history.count_pairs()
    fleet.history.figures.events = fleet.world.events
    return fleet.history.figures


class _Scenario:
    def __init__(self, fleet: DisasterFleet) -> None:
        self._fleet = fleet
        self._world = fleet.world
        self._mix = Mix(fleet, draw_kinds(fleet.world))
        self._clients = self._mix.clients
        self._administrator = Administrator(fleet)
        self._declared_zones = fleet.declared.children if fleet.declared else []
        self._checks = Checks(fleet, self._administrator)
        fleet.observe = self._checks.check_trust

    def run(self) -> None:
        fleet, world = self._fleet, self._world
        for zone in fleet.zones:
            zone.joins_at_start &= not world.happens(LATE)
        fleet.start()
        self._settle()
        self._declare([zone for zone in self._declared_zones if world.happens(DECLARED_BEFORE_BACKUP)])
        self._work()
        self._settle()
        night = self._back_up()
        self._play_disaster(*night)
        if world.happens(TWICE):
            self._play_disaster(*(self._back_up() if world.happens(0.5) else night))
        invariants.check(fleet)
        self._mix.namesakes.check()
        if fleet.close_air_gaps():
            self._settle()
            self._settle()  # The new sessions compare their clocks.
            invariants.check(fleet)

    def _play_disaster(self, backups: dict[Controller, Backup], positions: dict[StreamId, Position]) -> None:
        fleet, world, administrator = self._fleet, self._world, self._administrator
        self._change_membership()
        self._restore(backups)

        # The administrator may confirm at any point: before any peer has reconnected, or when only the stolen zone has.
        order = world.rng.sample(fleet.peers, len(fleet.peers))
        early = world.between(0, len(order))
        for peers in (order[:early], order[early:]):
            for peer in peers:
                fleet.reconnect(peer)
                self._work(partial(self._clients.report, peer))
                if world.happens(0.7):
                    self._settle()
            self._settle()
            self._review(positions)
        settle = partial(self._settle_and_exclude, positions)
        follow_attention_items(fleet, settle)
        # A zone that joins again can return the victim's lost revocation, which voids the joins so far.
        for zone in fleet.zones * 2:
            if self._is_unknown(zone) and fleet.declared is not None and zone in self._declared_zones:
                self._run(partial(fleet.declared.declare, zone))
                follow_attention_items(fleet, settle)
            # Another zone's join can also return the lost key that signed this zone's grant.
            if self._is_unknown(zone) and has_pending_grant(zone):
                administrator.admit(zone)
                follow_attention_items(fleet, settle)
            if self._is_unknown(zone):
                administrator.rejoin(zone)
                follow_attention_items(fleet, settle)
        for withdrawal in self._checks.take_lost_decisions():
            self._repeat(withdrawal)
            follow_attention_items(fleet, settle)
        self._checks.check_recovered()
        self._checks.restored_incarnation = None

    def _repeat(self, lost: Withdrawal) -> None:
        """Repeats a lost decision, unless its zone has been retired meanwhile. Raises `InvariantViolated`."""
        administrator = self._administrator
        if has_joined(leader_of(self._fleet.victim).state, lost.zone.domain):
            known = set(administrator.withdrawals)
            self._run(partial(administrator.repeat, lost))
            if known.issuperset(administrator.withdrawals):
                raise InvariantViolated("I32", f"the lost {lost.key} cannot be repeated")

    def _settle_and_exclude(self, positions: dict[StreamId, Position]) -> None:
        """Settles, and reviews the members if a rollback that has undone a decision is detected only now.

        The operator who follows attention items does not know these decisions, and would confirm every member.
        """
        self._settle()
        leader = leader_of(self._fleet.victim)
        if RecoveryStatus(leader.state, leader.identity).is_recovery_mode and any(
            withdrawal.is_undone(leader.state) for withdrawal in self._administrator.withdrawals
        ):
            self._run(partial(self._administrator.confirm, positions))

    def _back_up(self) -> tuple[dict[Controller, Backup], dict[StreamId, Position]]:
        """Returns the backups of the controllers that will be restored, and the victim's stream positions."""
        fleet = self._fleet
        lost = [c for c in fleet.controllers if c is fleet.victim or self._world.happens(ALSO_RESTORED)]
        backups = {controller: fleet.backups.take(controller) for controller in lost}
        return backups, positions_of(leader_of(fleet.victim).state)

    def _change_membership(self) -> None:
        """Zones join and lose trust. Peers miss some of this, and the last changes may reach nobody."""
        fleet, world, administrator = self._fleet, self._world, self._administrator
        self._work(*self._prepare_joins())
        for _ in range(world.between(1, 3)):
            if world.happens(0.3):
                fleet.disconnect(world.rng.choice(fleet.peers))
            self._work(administrator.withdraw_trust)
            if world.happens(0.8):
                self._settle()

    def _declare(self, zones: list[Controller]) -> None:
        """Declares domains that await their controllers, and writes their resources."""
        if zones and (declared := self._fleet.declared):
            self._work(*(partial(declared.declare, zone) for zone in zones))
            steps = (declared.write_resources, declared.write_resources, declared.write_resources, declared.edit)
            self._work(*(partial(step, zone) for zone in zones for step in steps))

    def _prepare_joins(self) -> list[Callable[[], None]]:
        """Declares the missing domains that are declared first, and returns the joins that precede the restore."""
        world, declared = self._world, self._fleet.declared
        joins: list[Callable[[], None]] = []
        for zone in list(filter(self._is_unknown, self._fleet.zones)):
            if declared is None or zone not in declared.children:
                joins.append(partial(self._administrator.join, zone))
            elif declared.can_partition(zone) and world.happens(PARTITIONED):
                joins.append(partial(declared.join_during_partition, zone))
            else:
                self._declare([zone])
                if world.happens(JOINED_BEFORE_RESTORE):
                    joins.append(partial(declared.join, zone))
        return joins

    def _restore(self, backups: dict[Controller, Backup]) -> None:
        fleet = self._fleet
        for peer in fleet.peers:
            fleet.disconnect(peer)
        fleet.healed = False
        for controller, backup in backups.items():
            fleet.backups.restore(controller, backup, not self._world.happens(ROLLED_BACK))
        for withdrawal in self._administrator.withdrawals:
            withdrawal.predates_restore = True
        self._administrator.reviewed = None
        self._checks.restored_incarnation = backups[fleet.victim].incarnation

    def _review(self, positions: dict[StreamId, Position]) -> None:
        """Admits the honest zones that are trying to connect, and confirms the membership."""
        fleet, administrator = self._fleet, self._administrator
        for zone in fleet.zones:
            if self._is_unknown(zone) and zone not in fleet.offline:
                self._run(partial(administrator.admit, zone))
        self._run(partial(administrator.confirm, positions))

    def _is_unknown(self, zone: Controller) -> bool:
        """Returns whether a zone should be a member, but the victim has no record of its join."""
        tree, declared = leader_of(self._fleet.victim).state.authority, self._fleet.declared
        # The error of a rejected join has asked for this retirement, which leaves the domain without a controller.
        is_retired = declared is not None and zone in declared.rejected and zone.domain in tree.retired
        return not (zone in self._fleet.stolen or is_retired or tree.has_controller(zone.domain))

    def _work(self, *steps: Callable[[], None]) -> None:
        """Runs one period in which `steps` happen among client writes and faults."""
        world = self._world
        self._fleet.healed = False
        self._mix.plan(0, PERIOD_MS, FAULTS_PER_PERIOD)
        for step in (*steps, self._fleet.tick, *[self._clients.ask] * world.between(0, 2)):
            world.after(world.between(0, PERIOD_MS), step)
        world.run_until(world.now_ms + PERIOD_MS)

    def _run(self, command: Callable[[], None]) -> None:
        command()
        self._settle()

    def _settle(self) -> None:
        self._mix.faults.heal()
        self._fleet.settle()
        self._checks.check_at_rest()
