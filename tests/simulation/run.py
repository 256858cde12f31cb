"""One simulated fleet: start, workload with faults, recovery, checks."""

import gc
from collections.abc import Collection, Sequence
from functools import partial

from tests.simulation import invariants
from tests.simulation.attention import follow_attention_items
from tests.simulation.clients import Clients
from tests.simulation.declared_domains import choose_declared_domains
from tests.simulation.fields.builds import choose_builds
from tests.simulation.fleet import TICK_MS, Fleet
from tests.simulation.history import Statistics
from tests.simulation.mix import FAULTY_MS, Mix, draw_kinds
from tests.simulation.moving import SiteMove, choices
from tests.simulation.retiring import Retirements
from tests.simulation.rollouts.play import RandomHistory
from tests.simulation.world import InvariantViolated, World

#: Rounds in which a fleet must recover after all faults. Silent sessions end after three heartbeats, and wrong
#: versions of streams are replaced level by level. Over a slow link with little credit, one event takes a round.
REST_ROUNDS = 300

#: Rounds without a commit after which a link is taken to wait for an operator. I15 requires it to be in sync later.
STALLED_ROUNDS = 40

#: Minimum number of these rounds. Controllers exchange their clock times meanwhile, and find wrong clocks.
CLOCK_ROUNDS = 2

#: For how long a fleet continues after its checks, with further faults, while domains are retired during a rollout.
RETIRING_MS = 2_000

#: The parent of each controller in the fleets of `simulate_rollouts`.
ROLLOUT_TREES = ((0, 0, 0), (0, 0, 0), (0, 0, 1), (0, 0, 1), (0, 0, 1, 1))


def simulate(seed: int, *, verbose: bool = False) -> Statistics:
    """Simulates the fleet of one seed, and returns its statistics. Raises `InvariantViolated`."""
    return simulate_fleet(seed, verbose=verbose).history.figures


def simulate_rollouts(seed: int, *, verbose: bool = False) -> Statistics:
    """Like `simulate`, but the fleet is small and always has rollouts."""
    return simulate_fleet(seed, verbose=verbose, with_rollouts=True).history.figures


def simulate_fleet(
    seed: int,
    *,
    verbose: bool = False,
    with_rollouts: bool = False,
    parents: Sequence[int] = (),
    kinds: Collection[str] | None = None,
) -> Fleet:
    """Simulates the fleet of one seed, checks all invariants, and returns it. Raises `InvariantViolated`.

    The tree (`parents`) and the fault kinds are random by default.
    """
    world = World(seed, verbose=verbose)
    fleet = Fleet(world, world.rng.choice(ROLLOUT_TREES) if with_rollouts else parents)
    choose_builds(fleet)
    if not (with_rollouts or fleet.rollout_terms.is_on):
        choose_declared_domains(fleet, fleet.controllers[1:])
    gc.disable()
    try:
        _play(fleet, Mix(fleet, draw_kinds(world) if kinds is None else kinds), with_rollouts=with_rollouts)
    finally:
        gc.enable()
    fleet.history.figures.events = world.events
    return fleet


def _play(fleet: Fleet, mix: Mix, *, with_rollouts: bool) -> None:
    world = fleet.world
    fleet.start()
    _plan_requests(world, mix.clients, mix.plan(300, FAULTY_MS - 100))
    if fleet.declared is not None:
        for child in fleet.declared.children:
            fleet.declared.plan(child, 300, FAULTY_MS - 100, mix.kinds)
    rollouts = RandomHistory(fleet) if with_rollouts or fleet.rollout_terms.is_on else None
    if rollouts is not None:
        rollouts.plan(FAULTY_MS - 200)
    for kind in ("restore", "rollback"):
        if kind in mix.kinds:
            fleet.backups.plan(300, FAULTY_MS - 100, is_announced=kind == "restore")
    if "move" in mix.kinds and rollouts is None and (pairs := choices(fleet)):
        fleet.moving = SiteMove(fleet, *world.rng.choice(pairs))
        fleet.moving.plan(FAULTY_MS)
    retiring = Retirements(fleet)
    if "retirement" in mix.kinds and not with_rollouts:
        for _ in range(world.between(1, 3)):
            world.after(world.between(300, FAULTY_MS - 100), retiring.retire)
    world.run_until(FAULTY_MS)
    mix.faults.heal()
    world.trace("the fleet is healed")
    follow_attention_items(fleet, partial(quiesce, world, fleet))
    world.trace("the fleet is at rest")
    fleet.history.count_pairs()  # Faults of later phases do not overlap with these.
    retiring.check()
    invariants.check(fleet)
    mix.namesakes.check()
    if fleet.moving is not None and fleet.moving.check():
        fleet.moving.intrude()
        quiesce(world, fleet)
        fleet.moving.check_intrusions()
        invariants.check(fleet)
    if rollouts is not None:
        _reconnect_air_gaps(fleet)
        if with_rollouts:
            rollouts.finish()
        else:
            rollouts.check_after_faults()
        quiesce(world, fleet)
        invariants.check(fleet)
        if with_rollouts and "retirement" in mix.kinds:
            _retire_during_rollout(fleet, mix, rollouts)
    _reconnect_air_gaps(fleet)


def _reconnect_air_gaps(fleet: Fleet) -> None:
    if fleet.close_air_gaps():
        quiesce(fleet.world, fleet)
        quiesce(fleet.world, fleet)  # The new sessions compare their clocks.
        invariants.check(fleet)


def _retire_during_rollout(fleet: Fleet, mix: Mix, rollouts: RandomHistory) -> None:
    world, retiring = fleet.world, Retirements(fleet)
    world.renew_events()
    fleet.enable_faults()
    rollouts.start_last_rollout()
    # A transfer would pause the rollout until a user resumes it, which would also free the slots of retired domains.
    steps = {retiring.retire: 3, mix.faults.inject_random_fault: 3, mix.clients.ask: 6, mix.clients.report: 4}
    for step, most in steps.items():
        for _ in range(world.between(1, most)):
            world.after(world.between(50, RETIRING_MS - 100), step)
    world.run_until(world.now_ms + RETIRING_MS)
    mix.faults.heal()
    quiesce(world, fleet)
    rollouts.check_last_rollout()
    retiring.check()
    invariants.check(fleet)


def _plan_requests(world: World, clients: Clients, strikes: Sequence[int]) -> None:
    for _ in range(world.between(6, 11)):
        at_ms = world.between(300, FAULTY_MS - 300)
        if strikes and world.happens(0.5):
            at_ms = world.rng.choice(strikes) + world.between(20, 600)
        for _ in range(world.between(1, 4)):
            world.after(at_ms + world.between(0, 30), clients.ask)
    for _ in range(world.between(2, 6)):
        world.after(world.between(0, FAULTY_MS - 100), clients.report)
    for _ in range(world.between(0, 2)):
        world.after(world.between(300, FAULTY_MS - 300), clients.change_strategy)


def quiesce(world: World, fleet: Fleet) -> None:
    """Runs a fleet until its links are in sync, or make no more progress. Raises `InvariantViolated`."""
    world.renew_events()
    commits: list[int] = []
    for rounds in range(REST_ROUNDS):
        world.run_until(world.now_ms + TICK_MS)
        commits.append(fleet.count_commits())
        if commits.count(commits[-1]) > STALLED_ROUNDS:
            return
        fleet.tick()
        if rounds >= CLOCK_ROUNDS and _is_quiet(fleet):
            world.drain()
            if _is_quiet(fleet):
                return
    raise InvariantViolated("I15", f"the fleet is not at rest {REST_ROUNDS} ticks after healing")


def _is_quiet(fleet: Fleet) -> bool:
    return (
        all(controller.leader for controller in fleet.controllers)
        and all(controller.is_in_sync for controller in fleet.children)
        # A half-open session has yet to time out, and still reports the peer's old clock.
        and not any(controller.level_ends()[2:] for controller in fleet.children)
        and not any(r.is_busy for c in fleet.controllers for r in c.replicas)
    )
