"""One simulated fleet: start, workload with faults, recovery, checks."""

from __future__ import annotations

import gc

from tests.simulation import invariants
from tests.simulation.backups import Backups
from tests.simulation.clients import Clients
from tests.simulation.faults import Faults
from tests.simulation.fleet import TICK_MS, Fleet
from tests.simulation.history import Figures
from tests.simulation.intrigue import Intrigue
from tests.simulation.moving import Moving, choices
from tests.simulation.namesakes import Namesakes
from tests.simulation.retention import Retention
from tests.simulation.retiring import Retiring
from tests.simulation.rollouts.play import RandomHistory
from tests.simulation.world import InvariantViolated, World

#: Simulated time for writes and faults.
FAULTY_MS = 4_000

#: Rounds in which a fleet must recover after all faults. Silent sessions end after three heartbeats, and wrong
#: versions of streams are replaced level by level. Over a slow link with little credit, one event takes a round.
REST_ROUNDS = 300

#: Minimum number of these rounds. Controllers exchange their clock times meanwhile, and find wrong clocks.
CLOCK_ROUNDS = 2

#: Share of runs without faults, so that faults do not hide other errors.
CALM = 0.1

#: Share of runs with restored backups, and the part of it in which controllers are also revoked.
RESTORED = 0.25
RESTORED_AND_REVOKED = 0.06

#: Another part of it, in which signing keys are rotated.
RESTORED_AND_ROTATED = 0.09

#: Share of runs in which children may send only some events.
LIMITED = 0.25

#: Share of runs in which controllers remove old events. They have neither restores nor revocations, because these reach
#: further back than the history of a simulated fleet.
SHORTENED = 0.25

#: Share of runs in which controllers give the same ids. They have no revocations, because these void the domains that
#: the revoking controller does not know.
NAMESAKES = 0.25

#: Share of runs that go on after their checks, with further faults, while domains are retired; and for how long.
RETIRING = 0.15
RETIRING_MS = 2_000

#: Share of the other runs in which a site then moves, unless they have namesakes or a rollout; and for how
#: long there are writes and faults.
MOVING = 0.6
MOVING_MS = 2_500

#: Shares of runs without key changes.
UNTROUBLED = 0.4

#: The parent of each controller in the fleets of `simulate_rollouts`.
ROLLOUT_TREES = ((0, 0, 0), (0, 0, 0), (0, 0, 1), (0, 0, 1), (0, 0, 1, 1))


def simulate(seed: int, *, verbose: bool = False) -> Figures:
    """Simulates the fleet of one seed, and returns its numbers. Raises `InvariantViolated`."""
    return play(seed, verbose=verbose).history.figures


def simulate_rollouts(seed: int, *, verbose: bool = False) -> Figures:
    """Like `simulate`, but the fleet is small and always has rollouts."""
    return play(seed, verbose=verbose, with_rollouts=True).history.figures


def play(seed: int, *, verbose: bool = False, with_rollouts: bool = False) -> Fleet:
    """Simulates the fleet of one seed, checks all invariants, and returns it. Raises `InvariantViolated`."""
    gc.disable()
    try:
        return _play(World(seed, verbose=verbose), with_rollouts=with_rollouts)
    finally:
        gc.enable()


def _play(world: World, *, with_rollouts: bool) -> Fleet:
    fleet = Fleet(world, world.chance.choice(ROLLOUT_TREES) if with_rollouts else ())
    faults = Faults(fleet)
    clients = Clients(fleet)
    fleet.start()
    _plan(world, clients, faults)
    rollouts = RandomHistory(fleet) if with_rollouts or fleet.rollout_terms.is_on else None
    if rollouts is not None:
        rollouts.plan(FAULTY_MS - 200)
    for _ in range(world.between(1, 4) if world.happens(LIMITED) else 0):
        world.after(world.between(0, FAULTY_MS), fleet.change_child_limit)
    namesakes = Namesakes(fleet)
    fate = world.chance.random()
    has_namesakes = world.happens(NAMESAKES)
    if has_namesakes:
        namesakes.plan(300, FAULTY_MS - 100)
    if fate < RESTORED:
        fleet.backups = Backups(fleet)
        fleet.backups.plan(300, FAULTY_MS - 100)
        if fate < RESTORED_AND_REVOKED and not has_namesakes:
            for _ in range(world.between(1, 4)):
                world.after(world.between(800, FAULTY_MS - 200), Intrigue(fleet).expel)
        rotates = 0 <= fate - RESTORED_AND_REVOKED < RESTORED_AND_ROTATED
        for _ in range(world.between(2, 8) if rotates else 0):
            world.after(world.between(400, FAULTY_MS - 200), Intrigue(fleet).rotate)
    elif fate < RESTORED + SHORTENED:
        _plan_intrigue(world, Intrigue(fleet), expels=False)
        Retention(fleet).plan(world.between(1, 12), FAULTY_MS + 500)
        for _ in range(world.between(10, 30)):
            world.after(world.between(0, FAULTY_MS - 100), clients.report)
    else:
        _plan_intrigue(world, Intrigue(fleet), expels=not has_namesakes)
    world.run_until(FAULTY_MS)
    faults.heal()
    world.trace("the fleet is healed")
    come_to_rest(world, fleet)
    world.trace("the fleet is at rest")
    if fleet.backups is not None and fleet.backups.transfer_again():
        come_to_rest(world, fleet)
    if rollouts is not None:
        rollouts.finish()
    come_to_rest(world, fleet)
    invariants.check(fleet)
    namesakes.check()
    if world.happens(RETIRING):
        _play_retirements(world, fleet, clients, faults, rollouts)
    elif world.happens(MOVING) and not (has_namesakes or rollouts):
        _play_move(world, fleet, faults)
    fleet.history.figures.events = world.events
    return fleet


def _play_retirements(
    world: World, fleet: Fleet, clients: Clients, faults: Faults, rollouts: RandomHistory | None
) -> None:
    retiring = Retiring(fleet)
    world.renew_events()
    fleet.go_on()
    # A transfer pauses a rollout until a person resumes it, which would also free the slots of retired domains.
    transfers = 0 if rollouts else 2
    if rollouts is not None:
        rollouts.start_last_rollout()
    steps = {
        retiring.retire: 3,
        faults.strike: 3,
        clients.ask: 6,
        clients.report: 4,
        clients.transfer: transfers,
    }
    for step, most in steps.items():
        for _ in range(world.between(min(1, most), most)):
            world.after(world.between(50, RETIRING_MS - 100), step)
    world.run_until(world.now_ms + RETIRING_MS)
    faults.heal()
    come_to_rest(world, fleet)
    if rollouts is not None:
        rollouts.check_last_rollout()
    retiring.check()
    invariants.check_remaining(fleet)


def _play_move(world: World, fleet: Fleet, faults: Faults) -> None:
    if not choices(fleet):
        return
    fleet.moving = moving = Moving(fleet)
    fleet.go_on()
    moving.plan(MOVING_MS)
    for _ in range(world.between(0, 6)):
        world.after(world.between(50, MOVING_MS - 100), lambda: faults.strike(spares_clocks=True))
    world.run_until(world.now_ms + MOVING_MS)
    faults.heal()
    come_to_rest(world, fleet)
    moving.check()
    moving.intrude()
    come_to_rest(world, fleet)
    moving.check_intrusions()
    invariants.check_remaining(fleet)


def _plan(world: World, clients: Clients, faults: Faults) -> None:
    calm = world.happens(CALM)
    strikes = [
        world.between(200, FAULTY_MS - 200) for _ in range(0 if calm else world.between(1, 8))
    ]
    for at_ms in strikes:
        world.after(at_ms, faults.strike)
    for _ in range(0 if calm else world.between(0, 2)):
        world.after(world.between(200, FAULTY_MS - 200), faults.fill_log)
    for _ in range(world.between(6, 11)):
        at_ms = world.between(300, FAULTY_MS - 300)
        if strikes and world.happens(0.5):
            at_ms = world.chance.choice(strikes) + world.between(20, 600)
        for _ in range(world.between(1, 4)):
            world.after(at_ms + world.between(0, 30), clients.ask)
    for _ in range(world.between(2, 6)):
        world.after(world.between(0, FAULTY_MS - 100), clients.report)
    for _ in range(world.between(0, 5)):
        world.after(world.between(500, FAULTY_MS - 200), clients.transfer)
    for _ in range(world.between(0, 2)):
        world.after(world.between(300, FAULTY_MS - 300), clients.change_strategy)


def _plan_intrigue(world: World, intrigue: Intrigue, *, expels: bool) -> None:
    if world.happens(UNTROUBLED):
        return
    for _ in range(world.between(0, 3)):
        world.after(world.between(400, FAULTY_MS - 200), intrigue.rotate)
    for _ in range(world.between(0, 4) if expels else 0):
        world.after(world.between(800, FAULTY_MS - 200), intrigue.expel)
    for _ in range(world.between(0, 6)):
        world.after(world.between(400, FAULTY_MS), intrigue.forge)


def come_to_rest(world: World, fleet: Fleet) -> None:
    for rounds in range(REST_ROUNDS):
        world.run_until(world.now_ms + TICK_MS)
        fleet.tick()
        if rounds >= CLOCK_ROUNDS and _is_quiet(fleet):
            world.drain()
            if _is_quiet(fleet):
                return
    raise InvariantViolated("I15", f"the fleet is not at rest {REST_ROUNDS} ticks after healing")


def _is_quiet(fleet: Fleet) -> bool:
    return all(
        controller.is_linked and all(e.session.is_in_sync for e in controller.level_ends())
        for controller in fleet.children
    ) and not any(r.is_busy for c in fleet.controllers for r in c.replicas)
