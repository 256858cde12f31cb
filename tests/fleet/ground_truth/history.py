"""Generates and runs a seeded history of faults and operator actions."""

import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partial
from itertools import product
from typing import Any

from tests.fleet.ground_truth.claims import NODE_DETECTION_DELAY_S
from tests.fleet.ground_truth.thief import Theft, move_node_out_of
from tests.fleet.ground_truth.truth import MAX_LOAD, PARENTS
from tests.fleet.ground_truth.world import World

STEP_COUNT = 20

#: The domain whose controller is stolen, by seed.
STOLEN_DOMAINS = ("zone-a", "region", "global", "island", "region", "zone-b")

#: The number of attacks before the revocation, before the replacement, after it, and after the fleet has recovered.
ATTACKS_PER_PHASE = 2

#: One in five loads exceeds the limit. A load hardly ever repeats, so it identifies the time of its measurement.
LOADS = range(MAX_LOAD * 5 // 4)

#: Pauses after a step. Short ones make faults overlap, and the long one outlasts every detection delay.
PAUSES_S = (0, 0, 3, 12, NODE_DETECTION_DELAY_S + 5)

#: How often a step of a staged history is preceded by an additional release, job or resumption.
ROLLOUT_ACTION_PROBABILITY = 0.25

#: How often such a release or job is aborted.
ABORT_PROBABILITY = 0.5

#: The delays after which a rollout is aborted or a sync mode changes. After a longer delay, most would be stable.
MID_ROLLOUT_DELAYS_S = (1, 3, 6)

#: The share of histories that start with the loss of releases, and how long a staged release takes to reach all nodes.
LOST_RELEASES_PROBABILITY, RELEASE_TIME_S = 0.5, 20

#: How often a step is preceded by lifting all holds.
LIFT_PROBABILITY = 0.1

#: A courier's three bundles: "lost" never arrives, and "late" arrives after a newer bundle, which is then repeated.
COURIER_SCRIPT = (
    (World.send_courier, "late"),
    (World.send_courier, "lost"),
    (World.send_courier, "repeated"),
    (World.receive_courier, "repeated"),
    (World.receive_courier, "late"),
    (World.receive_courier, "repeated"),
)

#: An action, and its arguments after the world.
_PlannedAction = tuple[Callable[..., None], tuple[object, ...]]


def run_history(world: World, seed: int) -> None:
    """Runs one history, printing its steps. Raises `FalseClaim`."""
    rng, start_s = random.Random(seed), time.time()
    # Odd seeds have staged rollouts and jobs. Their own generator leaves the sequence of faults unchanged.
    world.is_staged, rollout_rng = bool(seed % 2), random.Random(f"rollouts {seed}")
    if seed % 4:
        world.carry_bundle("region")  # Otherwise, the island's node is not known upstream yet.
    if world.is_staged:
        world.run_job()
    if (loss_rng := random.Random(f"lost releases {seed}")).random() < LOST_RELEASES_PROBABILITY:
        _lose_releases(world, loss_rng)
    air_gap_plan = _plan_air_gap_actions(random.Random(f"air gap {seed}"), world.is_staged)
    load_rng = random.Random(f"loads {seed}")
    for step in range(STEP_COUNT):
        world.set_load(load_rng.choice(list(world.nodes)), load_rng.choice(LOADS))
        for action, arguments in air_gap_plan[step]:
            print(f"{time.time() - start_s:5.0f} s: {action.__name__}", *arguments)
            action(world, *arguments)
        is_due = world.is_staged and rollout_rng.random() < ROLLOUT_ACTION_PROBABILITY
        if is_due and world.fleet.root.is_running:
            _run_rollout_action(world, rollout_rng, start_s)
        if loss_rng.random() < LIFT_PROBABILITY:
            print(f"{time.time() - start_s:5.0f} s: lift_holds")
            world.lift_holds()
        action, arguments = _choose_step(world, rng)
        print(f"{time.time() - start_s:5.0f} s: {action.__name__}", *arguments)
        action(*arguments)
        for pause_s in filter(None, (1, rng.choice(PAUSES_S))):
            world.advance(pause_s)
            world.changes.check()
            world.check_claims()
    print(f"{time.time() - start_s:5.0f} s: come_to_rest")
    world.quiesce()
    if world.is_staged:
        world.finish_rollouts()
    world.change_loads_at_rest()
    world.changes.check()
    world.check_holds_at_rest()


def run_theft_history(world: World, seed: int) -> None:
    """Runs a history in which a controller is stolen, revoked and replaced. Raises `FalseClaim`.

    A thief can report anything about its subtree, so statuses are checked only after the replacement.
    """
    rng, domain = random.Random(f"theft {seed}"), STOLEN_DOMAINS[seed % len(STOLEN_DOMAINS)]
    world.carry_bundle("region")
    if domain in PARENTS:
        move_node_out_of(world, domain)
    world.advance(1)
    prelude = rng.choice((world.change_key, world.fail_over, world.restore))
    print(prelude.__name__, affected := rng.choice((domain, PARENTS.get(domain, domain))))
    prelude(affected)
    world.advance(rng.choice(PAUSES_S))
    print("steal", domain)
    theft = Theft(world, domain, rng)
    responses = (theft.revoke, theft.replace) if domain in PARENTS else (theft.replace_root,)
    for response in (*responses, world.quiesce):
        for _ in range(ATTACKS_PER_PHASE):
            _run_fault_beside_theft(world, rng, domain)
            theft.attack()
        print(response.__name__)
        response()
        theft.check()
    for receiver in ("island", "region"):
        world.carry_bundle(receiver)
    theft.check()
    for _ in range(ATTACKS_PER_PHASE):
        theft.attack()
    theft.check_ended()
    world.check_claims()


def _lose_releases(world: World, rng: random.Random) -> None:
    """Installs one or two releases, and then restores a controller that no peer can reach."""
    domain = rng.choice(list(world.controllers))
    print("lose releases at", domain)
    for _ in range(rng.choice((1, 2))):
        world.release()
        world.advance(RELEASE_TIME_S if world.is_staged else 3)
    if domain == "island":
        world.carry_bundle(domain)
        world.advance(RELEASE_TIME_S)
    for child, parent in PARENTS.items():
        if domain in (child, parent) and child != "island":
            world.partition(child)
    world.restore(domain)


def _run_fault_beside_theft(world: World, rng: random.Random, stolen_domain: str) -> None:
    """Runs a random step, unless it needs the stolen host, or would change who knows of which revocation."""
    action, arguments = _choose_step(world, rng)
    if action not in (world.restore, world.revoke, world.rebuild) and arguments != (stolen_domain,):
        print(action.__name__, *arguments)
        if action == world.fail_over:
            # The standby shows what the thief reports, just as its leader does.
            action = partial(world.fail_over, check_standby=False)
        action(*arguments)
        world.advance(1)


def _plan_air_gap_actions(rng: random.Random, is_staged: bool) -> dict[int, list[_PlannedAction]]:
    """Returns the actions that precede each step: a courier in each direction, and changes of sync mode."""
    plan: dict[int, list[_PlannedAction]] = defaultdict(list)
    for receiver in ("island", "region"):
        steps = sorted(rng.sample(range(STEP_COUNT), len(COURIER_SCRIPT)))
        for step, (action, label) in zip(steps, COURIER_SCRIPT, strict=True):
            plan[step].append((action, (receiver, label)))
    if is_staged:
        # The island stops being manual, a connected link becomes manual, and one of them changes back.
        domains = ("island", rng.choice(("region", "zone-a", "zone-b")))
        for domain in (*domains, rng.choice(domains)):
            delay_s = rng.choice(MID_ROLLOUT_DELAYS_S)
            plan[rng.randrange(STEP_COUNT)].append((_change_sync_mode, (domain, delay_s)))
    return plan


def _change_sync_mode(world: World, domain: str, delay_s: float) -> None:
    """Starts a release if possible, and changes a domain's sync mode while the release is rolled out."""
    if world.fleet.root.is_running:
        world.release()
        world.advance(delay_s)
    world.toggle_sync_mode(domain)


def _run_rollout_action(world: World, rng: random.Random, start_s: float) -> None:
    """Starts or resumes a rollout, and sometimes aborts a rollout that it has started."""
    actions = ((world.release, world.abort_release), (world.run_job, world.abort_job), (world.resume, None))
    ((start, abort),) = rng.choices(actions, (2, 2, 1))
    print(f"{time.time() - start_s:5.0f} s: {start.__name__}")
    start()
    if abort and rng.random() < ABORT_PROBABILITY:
        world.advance(rng.choice(MID_ROLLOUT_DELAYS_S))
        print(f"{time.time() - start_s:5.0f} s: {abort.__name__}")
        abort()


def _choose_step(world: World, rng: random.Random) -> tuple[Callable[..., None], tuple[Any, ...]]:
    """Draws an action and its arguments. Only physically impossible steps are left out."""
    hosts, nodes = world.hosts, list(world.nodes)
    running = [name for name, host in hosts.items() if host.is_running]
    controllers = [name for name in running if name in world.controllers]
    networked = [name for name, host in hosts.items() if host.upstream and name != "island"]
    partitioned = [name for name in networked if hosts[name].upstream in hosts[name].unreachable]
    children = [domain for domain, parent in PARENTS.items() if parent in running]
    receivers = [to for to, at in (("island", "region"), ("region", "island")) if at in running]
    bundles = [index for index, bundle in enumerate(world.bundles) if bundle.receiver in running]
    is_root_running = "global" in running
    # Each row has a weight, an action, and the possible values of each argument.
    table: list[tuple[int, Callable[..., None], list[Iterable[object]]]] = [
        (2, world.stop, [running]),
        (3, world.cut_power, [running]),
        (7, world.start, [[name for name in hosts if name not in running]]),
        (4, world.partition, [[name for name in networked if name not in partitioned]]),
        (5, world.heal, [partitioned]),
        (5, world.toggle_health, [nodes]),
        (2, world.install_by_hand, [nodes]),
        (2 * is_root_running, world.release, []),
        (2 * is_root_running, world.move, [nodes, PARENTS]),
        (2 * is_root_running, world.rejoin, [nodes]),
        (4, world.export_bundle, [receivers]),
        (4, world.import_bundle, [bundles[-2:]]),
        (2, world.fail_over, [controllers]),
        (1, world.back_up, [controllers]),
        (2, world.restore, [world.backups]),
        (1, world.revoke, [children]),
        (1, world.rebuild, [children]),
    ]
    steps = [
        (action, choices)
        for weight, action, values in table
        if (choices := list(product(*values)))
        for _ in range(weight)
    ]
    action, choices = rng.choice(steps)
    return action, rng.choice(choices)
