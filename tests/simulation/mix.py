"""Draws the fault kinds of a fleet. Each kind is drawn independently, so every combination occurs."""

from collections.abc import Callable, Collection
from functools import partial

from tests.simulation.clients import Clients
from tests.simulation.faults import Faults
from tests.simulation.fleet import Fleet
from tests.simulation.key_faults import KeyFaults
from tests.simulation.name_collisions import NameCollisions
from tests.simulation.retention import Retention
from tests.simulation.world import World

#: The share of fleets that have each fault kind.
SHARES = {
    "partition": 0.8,
    "crash": 0.5,
    "pause": 0.4,
    "clock": 0.4,
    "full-log": 0.5,
    "throttling": 0.25,
    "transfer": 0.8,
    "air-gap": 0.3,
    "restore": 0.2,
    "rollback": 0.25,
    "revocation": 0.25,
    "void-since": 0.2,
    "key-change": 0.3,
    "forgery": 0.4,
    "pruning": 0.25,
    "collision": 0.25,
    "retirement": 0.15,
    "move": 0.35,
}

#: The period to which the fault counts in `Mix.plan` refer.
FAULTY_MS = 4_000

MAX_TRANSFERS = 5

#: In a fleet with air gaps: the share of links that only carry bundles.
AIR_GAPPED_LINKS = 0.6


def draw_kinds(world: World) -> set[str]:
    """Returns the fault kinds of one fleet."""
    return {kind for kind, share in SHARES.items() if world.happens(share)}


class Mix:
    """The faults of one fleet. Each scenario schedules restores, retirements and moves itself."""

    def __init__(self, fleet: Fleet, kinds: Collection[str]) -> None:
        self.kinds = kinds
        self.faults, self.clients, self.namesakes = Faults(fleet), Clients(fleet), NameCollisions(fleet)
        self._world = world = fleet.world
        world.trace(f"parents: {fleet.parents}; faults: {sorted(kinds)}")
        for child in fleet.controllers[1:] if "air-gap" in kinds else ():
            if world.happens(AIR_GAPPED_LINKS):
                fleet.open_air_gap(child)
        retention_ms = world.between(50, 1_000) if "pruning" in kinds else FAULTY_MS
        intrigue = KeyFaults(fleet)
        #: A fault kind, one of its steps, and the step's minimum and maximum count.
        self._steps: list[tuple[str, Callable[[], None], int, int]] = [
            ("partition", self.faults.partition, 1, 4),
            ("partition", self.faults.cut, 0, 2),
            ("crash", self.faults.crash, 1, 2),
            ("pause", self.faults.pause, 1, 2),
            ("clock", self.faults.skew_clock, 1, 3),
            ("full-log", self.faults.fill_log, 1, 2),
            ("throttling", fleet.change_child_limit, 1, 4),
            ("transfer", self.clients.transfer, 1, MAX_TRANSFERS),
            ("revocation", intrigue.revoke, 1, 3),
            ("void-since", partial(intrigue.revoke, retention_ms), 1, 2),
            ("key-change", intrigue.change_key, 1, 3),
            ("forgery", intrigue.forge, 1, 6),
            ("pruning", partial(Retention(fleet).shorten_one, retention_ms), 4, 16),
            ("pruning", self.clients.report, 10, 30),
            *(("collision", step, most // 2, most) for step, most in self.namesakes.list_steps()),
        ]

    def plan(self, first_ms: int, last_ms: int, share: float = 1.0) -> list[int]:
        """Schedules `share` of the usual number of faults within a period. Returns the times of the partitions."""
        world, partitions_ms = self._world, []
        for kind, step, least, most in self._steps:
            for _ in range(world.between(least, most) if kind in self.kinds else 0):
                if world.happens(share):
                    world.after(at_ms := world.between(first_ms, last_ms), step)
                    if kind == "partition":
                        partitions_ms.append(at_ms)
        return partitions_ms
