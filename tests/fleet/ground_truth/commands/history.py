"""Generates and runs a seeded history of commands, jobs and faults.

Each history leaves out a random part of the faults, so that the others get deep enough to matter. This is swarm
testing (Groce et al., ISSTA 2012).
"""

import random
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import product
from typing import Any

from tests.fleet.ground_truth.claims import FalseClaim
from tests.fleet.ground_truth.commands.rules import REACTION_S, RuleChecker
from tests.fleet.ground_truth.commands.truth import (
    HOMES,
    LATE_NODE,
    LONG_TTL_S,
    ROOT,
    SCRIPT_TIMEOUT_S,
    Fault,
    Kind,
    Request,
)
from tests.fleet.ground_truth.commands.views import get_restart_label
from tests.fleet.ground_truth.commands.world import OPERATORS, RESTARTABLE_NODES, CommandWorld
from tests.fleet.scripts import Behaviour

STEP_COUNT = 20

#: How many requests precede a step's fault.
REQUEST_COUNTS = (0, 0, 1, 1, 2, 3)

KIND_WEIGHTS = {Kind.CHANGE: 12, Kind.INSPECT: 4, Kind.PING: 2, Kind.RESTART: 2, Kind.DISGUISED_CHANGE: 1}

#: The longest duration exceeds the timeout.
DURATIONS_S = (0, 0, 0.5, 3, 3, 9, 15, SCRIPT_TIMEOUT_S + 5)
TTLS_S = (4, 12, LONG_TTL_S, LONG_TTL_S)
CLOCK_SKEWS_S = (-6 * 3600, -60, 0, 60, 6 * 3600)

#: Pauses after a fault, in addition to the time in which the fleet reacts.
PAUSES_S = (0, 0, 0, 2, 5, 12)

#: How many histories include a given kind of fault.
FAULT_PROBABILITY = 0.6

#: How often a fault is aimed at unfinished work, and a request at the node that has just had a fault.
AIM_PROBABILITY = 0.7

#: The pauses in which a repaired fleet must finish its commands.
SETTLE_PAUSES_S = (10, 20, 30, 45, 60, 120, 300, 600)

#: Separates the events of a history, so that their times give their order.
TICK_S = 0.01

_Step = tuple[Callable[..., None], tuple[Any, ...]]


def run_command_history(world: CommandWorld, seed: int) -> None:
    """Runs one history, printing its steps. Raises `FalseClaim`."""
    rng, checker = random.Random(f"commands {seed}"), RuleChecker(world.truth, world.views)
    omitted = {action for _, action, _ in _list_faults(world) if rng.random() > FAULT_PROBABILITY}
    arguments: tuple[Any, ...] = ()
    _pause(world, REACTION_S)
    for _ in range(STEP_COUNT):
        _submit_requests(world, rng, arguments)
        action, arguments = _choose_step(world, rng, omitted)
        _log(action.__name__, *arguments)
        action(*arguments)
        _pause(world, REACTION_S + rng.choice(PAUSES_S))
    _log("come to rest")
    world.end_faults()
    world.do_operator_work()
    _settle(world, checker)
    _log("probe")
    # A new command must run everywhere, so no lane or permit can have leaked.
    world.submit(Request(label="probe", kind=Kind.CHANGE, nodes=tuple(HOMES), user=world.fleet.root.admin, origin=ROOT))
    assert "probe" in world.truth.requests
    world.carry_bundle("island")
    _settle(world, checker)
    checker.check_safety()
    checker.check_liveness()


def _log(*words: object) -> None:
    print(f"{time.monotonic():.2f}", *words)


def _pause(world: CommandWorld, seconds: float) -> None:
    world.advance(seconds)
    world.observe()
    world.advance(TICK_S)


def _settle(world: CommandWorld, checker: RuleChecker) -> None:
    """Runs the fleet until it is at rest, or has had enough time."""
    for pause_s in SETTLE_PAUSES_S:
        world.advance(pause_s)
        world.do_operator_work()
        _pause(world, REACTION_S)
        with suppress(FalseClaim):
            checker.check_liveness()
            return


def _submit_requests(world: CommandWorld, rng: random.Random, affected: tuple[Any, ...]) -> None:
    """Submits a few requests in the same instant, often for a node that is `affected` by the previous step."""
    favorite = _aim(rng, list(HOMES), lambda node: node in affected or HOMES[node] in affected)
    origin = rng.choice((ROOT, HOMES[favorite], HOMES[favorite]))
    reachable = [node for node, home in HOMES.items() if origin in (ROOT, home)]
    count = rng.choice(REQUEST_COUNTS) if world.controllers[origin].is_running else 0
    for _ in range(count):
        nodes = tuple(node for node in reachable if node == favorite or rng.random() < 0.2)
        request = _choose_request(world, rng, origin, nodes)
        _log("submit", request)
        world.submit(request)
    if count:
        _pause(world, REACTION_S)


def _choose_request(world: CommandWorld, rng: random.Random, origin: str, nodes: tuple[str, ...]) -> Request:
    (kind,) = rng.choices(list(KIND_WEIGHTS), list(KIND_WEIGHTS.values()))
    label = f"{kind}-{rng.randrange(16**4):04x}"
    if kind is Kind.RESTART:
        if nodes[0] not in RESTARTABLE_NODES:
            return _choose_request(world, rng, origin, nodes)
        label, nodes = get_restart_label(nodes[0]), nodes[:1]
    if label in world.truth.requests:
        return _choose_request(world, rng, origin, nodes)
    request = Request(
        label=label,
        kind=kind,
        nodes=nodes,
        user=rng.choice((*_list_valid_operators(world), world.controllers[origin].admin)),
        origin=origin,
        ttl_s=rng.choice(TTLS_S),
    )
    if kind in (Kind.CHANGE, Kind.INSPECT):
        request.is_job = rng.random() < 0.15
        request.behaviour = Behaviour(
            duration_s=rng.choice(DURATIONS_S), exit_code=rng.choice((0, 0, 0, 3)), is_interrupted=rng.random() < 0.05
        )
    if request.is_job:
        request.node_timeout_s = rng.choice(TTLS_S)
    else:
        request.is_at_most_once = rng.random() < 0.35
        request.is_emergency = request.changes_node and rng.random() < 0.25
    return request


def _list_valid_operators(world: CommandWorld) -> list[str]:
    return [user for user in OPERATORS if not world.truth.has_fault(Fault.REVOCATION, user)]


def _choose_step(world: CommandWorld, rng: random.Random, omitted: set[Callable[..., None]]) -> _Step:
    """Draws a fault or a repair, and its arguments. Only physically impossible steps are left out."""
    faults = [row for row in _list_faults(world) if row[1] not in omitted]
    steps = [
        (action, choices)
        for weight, action, values in (*faults, *_list_repairs(world))
        if (choices := list(product(*values)))
        for _ in range(weight)
    ]
    action, choices = rng.choice(steps)
    running = [start for start in world.truth.starts if start.run.ending is None]
    busy = {name for start in running for name in (start.run.node, HOMES[start.run.node], start.request.label)}
    waiting = (claim for view in world.views[-len(world.controllers) :] for claim in view.list_claims())
    busy.update(world.truth.requests[claim.label].user for claim in waiting if claim.state == "PENDING")
    return action, _aim(rng, choices, lambda arguments: arguments[0] in busy)


def _aim[T](rng: random.Random, choices: list[T], is_interesting: Callable[[T], bool]) -> T:
    interesting = list(filter(is_interesting, choices))
    return rng.choice(interesting if interesting and rng.random() < AIM_PROBABILITY else choices)


#: A weight, an action, and the possible values of each argument.
_Row = tuple[int, Callable[..., None], list[Iterable[object]]]


def _list_faults(world: CommandWorld) -> list[_Row]:
    hosts = world.hosts
    running = [name for name, host in hosts.items() if host.is_running]
    agents = [name for name in running if name in world.nodes]
    controllers = [name for name in running if name in world.controllers]
    zones = [name for name in controllers if name != ROOT]
    connected = [name for name, host in hosts.items() if host.upstream and host.upstream not in host.unreachable]
    operators = _list_valid_operators(world) if ROOT in running else []
    return [
        (5, world.reboot, [agents]),
        (2, world.kill, [agents]),
        (3, world.restart, [running]),
        (1, world.stop, [running]),
        (3, world.revert_disk, [agents]),
        (2, world.replace_disk, [[name for name in agents if name in connected and HOMES[name] in running]]),
        (2, world.step_clock, [list(world.nodes), CLOCK_SKEWS_S]),
        (4, world.partition, [connected]),
        (2, world.reset_connection, [connected]),
        (1, world.go_offline, [[name for name in agents if name in connected]]),
        (3, world.drop_frames, [agents]),
        (3, world.toggle_freeze, [zones]),
        (2, world.toggle_window, [zones]),
        (3, world.fail_over, [controllers]),
        (2, world.restore, [list(world.controllers)]),
        (3, world.revoke, [operators]),
        (1, world.renew, [operators]),
    ]


def _list_repairs(world: CommandWorld) -> list[_Row]:
    """Returns the steps that every history has."""
    hosts = world.hosts
    running = [name for name, host in hosts.items() if host.is_running]
    partitioned = [name for name, host in hosts.items() if host.upstream in host.unreachable and name != "island"]
    latest_views = {view.observer: view for view in world.views if view.observer in running}
    open_labels = {claim.label for view in latest_views.values() for claim in view.list_claims() if claim.is_open}
    return [
        (8, world.start, [[name for name in hosts if name not in running]]),
        (6, world.heal, [partitioned]),
        (4, world.cancel, [sorted(open_labels), list(latest_views)]),
        (3, world.enroll, [[LATE_NODE] if LATE_NODE not in hosts and HOMES[LATE_NODE] in running else []]),
        (3, world.carry_bundle, [("island", "island", ROOT) if {ROOT, "island"} <= set(running) else ()]),
        (1, world.back_up, [[name for name in running if name in world.controllers]]),
        (1, world.copy_disk, [list(world.nodes)]),
    ]
