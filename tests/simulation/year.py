"""Simulates a year of one zone under a region and the root.

The year has daily reports, monthly configuration changes, partitions that last days, restarts, failovers and a restore.
Only one second of each day is simulated. The clocks skip the rest, so history ages as in a real year.

At the end of each month, all faults are healed, every invariant is checked, and old events are pruned. History must not
exceed the configured retention, and a controller's memory must not grow with the number of reports.
"""

import gc
from collections import Counter, deque
from collections.abc import Callable, Mapping, Set
from typing import Any

from controller.replica.pruning_worker import REPORTED_ASPECTS
from federation.events.codec import EventDecoder, stream_from_message
from federation.events.identifiers import Aspect, Lane, StreamId
from federation.rules.stream_index import StreamIndex
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2
from tests.simulation import invariants
from tests.simulation.backups import Backup
from tests.simulation.clients import Clients
from tests.simulation.faults import Faults
from tests.simulation.fleet import Controller, Fleet
from tests.simulation.history import Statistics
from tests.simulation.keys import ROOT, VERIFIER
from tests.simulation.network import DOWN, UP
from tests.simulation.replica import Replica
from tests.simulation.retention import Retention
from tests.simulation.run import quiesce
from tests.simulation.world import InvariantViolated, World

MONTHS, DAYS_A_MONTH = 12, 30
DAY_MS = 86_400_000

#: How much of each day is simulated.
AWAKE_MS = 1_000

#: The root, a region, and the zone below it.
PARENTS = (0, 0, 1)

#: Nodes of the zone. Each reports once a day.
NODES = 6

#: The retention periods, as in the `[history]` section of a controller's configuration.
REPORTS_DAYS, STATE_DAYS = 30, 90

#: The month at whose end a backup is taken, and the day of the next month on which it is restored.
BACKUP_MONTH, RESTORED_ON_DAY = 7, 9

#: The allowed growth factor of a controller's state after the first quarter. Configurations are kept forever. Retained
#: reports would take three times as much by the end of the year.
MAX_GROWTH = 2.5

#: The maximum clock skew. Each clock's skew is constant until all faults end.
MAX_SKEW_MS = 2_000

#: Maximum number of events. A year needs a tenth of them.
MAX_EVENTS = 500_000


def simulate_year(seed: int, *, verbose: bool = False) -> Statistics:
    """Simulates the year of one seed, and returns its statistics. Raises `InvariantViolated`."""
    gc.disable()
    try:
        return Year(seed, verbose=verbose).run()
    finally:
        gc.enable()


class Year:
    """The year of one seed."""

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        self._world = World(seed, verbose=verbose, max_events=MAX_EVENTS)
        self._fleet = fleet = Fleet(self._world, PARENTS)
        self._zone = zone = fleet.controllers[-1]
        zone.replicas = [Replica(zone, number) for number in range(2)]
        fleet.contested = [zone]
        self._skews_ms = [self._world.between(-MAX_SKEW_MS, MAX_SKEW_MS) for _ in PARENTS]
        self._backups = fleet.backups
        self._clients = Clients(fleet)
        self._faults = Faults(fleet)
        self._retention = Retention(fleet)
        #: Size of each controller's state at the end of the first quarter.
        self._sizes: dict[str, int] = {}

    def run(self) -> Statistics:
        """Simulates the year, and returns its statistics. Raises `InvariantViolated`."""
        self._fleet.start()
        backup = None
        for month in range(1, MONTHS + 1):
            self._simulate_month(backup)
            backup = self._backups.take(self._zone) if month == BACKUP_MONTH else None
            self._check_and_prune(month)
            self._fleet.enable_faults()
        self._fleet.history.figures.events = self._world.events
        return self._fleet.history.figures

    def _simulate_month(self, backup: Backup | None) -> None:
        """Simulates one month, during which `backup` is restored."""
        clients, world = self._clients, self._world
        for controller, skew_ms in zip(self._fleet.controllers, self._skews_ms, strict=True):
            controller.skew_ms = skew_ms
        for day in range(DAYS_A_MONTH):
            for node in range(NODES):
                self._on_day(day, clients.report, self._zone, f"nodes/n{node}")
        day = world.between(1, DAYS_A_MONTH - 2)
        for _ in range(4):
            self._on_day(day, clients.ask)
        for disturb in (clients.transfer, self._partition_zone, self._restart):
            self._on_day(world.between(1, DAYS_A_MONTH - 1), disturb)
        if backup is not None:
            self._on_day(RESTORED_ON_DAY, self._backups.restore, self._zone, backup)
        for _ in range(DAYS_A_MONTH):
            world.run_until(world.now_ms + AWAKE_MS)
            world.idle_ms += DAY_MS - AWAKE_MS

    def _on_day(self, day: int, action: Callable[..., None], *arguments: Any) -> None:
        at_ms = day * AWAKE_MS + self._world.between(0, AWAKE_MS - 1)
        self._world.after(at_ms, action, *arguments)

    def _partition_zone(self) -> None:
        """Partitions the zone for several days."""
        world, network = self._world, self._fleet.network
        days = world.between(1, 10)
        world.trace(f"the zone is cut off for {days} days")
        network.block(self._zone.number, (UP, DOWN))
        self._fleet.history.figures.partitions += network.cut(self._zone.number, silently=False)
        world.after(days * AWAKE_MS, network.clear, self._zone.number)

    def _restart(self) -> None:
        """Crashes the zone's leader, so that the other replica takes over."""
        self._faults.crash(self._zone)

    def _check_and_prune(self, month: int) -> None:
        """Heals all faults, checks the invariants, and prunes old events."""
        self._faults.heal()
        quiesce(self._world, self._fleet)
        self._world.trace(f"month {month} is over")
        invariants.check(self._fleet)
        for controller in self._fleet.controllers:
            assert controller.leader is not None
            state = controller.leader.state
            for replica in controller.replicas:
                if replica is not controller.leader:
                    replica.follow()
            self._retention.shorten(controller, state, 0, state.next_offset, self._is_old)
            self._check_history(controller, state)
            size = size_of(state)
            if month <= MONTHS // 4:
                self._sizes[controller.name] = size
            elif size > MAX_GROWTH * self._sizes[controller.name]:
                raise InvariantViolated(
                    "memory",
                    f"{controller.name} holds {size} things after month {month}, and held "
                    f"{self._sizes[controller.name]} after the first quarter",
                )

    def _is_old(self, stream: StreamId, event: event_pb2.Event, aspect: Aspect, time_ms: int) -> bool:
        is_report = stream.lane is Lane.TELEMETRY or aspect in REPORTED_ASPECTS
        days = REPORTS_DAYS if is_report else STATE_DAYS
        return time_ms < self._world.wall_ms - days * DAY_MS

    def _check_history(self, controller: Controller, state: FederationState) -> None:
        """Checks that only each node's last report remains from before the retention period.

        Streams that were repaired after a restore stay complete.
        """
        decoder, left = EventDecoder(), Counter[tuple[StreamId, str]]()
        for commit in controller.log.commits:
            for batch in commit.batches:
                stream = stream_from_message(batch.stream)
                if stream in state.validity.truncations:
                    continue
                for write in decoder.decode_batch(stream, batch, batch.events[:]):
                    if write is None or write.aspect not in REPORTED_ASPECTS:
                        continue
                    if self._is_old(stream, write.event(), write.aspect, commit.time_ms):
                        left[stream, write.subject] += 1
        for (stream, subject), count in left.items():
            if count > 1:
                raise InvariantViolated(
                    "history", f"{controller.name} has {count} old reports of {subject} in {stream}"
                )


def size_of(state: FederationState) -> int:
    """Returns the total number of elements in a state's collections.

    Arrays and stream indexes do not count: an index has an entry for each batch, and only a store evicts its pages.
    Neither do ring buffers, which are bounded but can take more than a simulated year to fill.
    """
    # Skips the attributes that the simulation adds to the state.
    names = vars(FederationState(state.controller, VERIFIER, ROOT.public_key))
    size, seen, left = 0, set[int](), [getattr(state, name) for name in names]
    while left:
        obj = left.pop()
        if id(obj) in seen or isinstance(obj, StreamIndex) or (isinstance(obj, deque) and obj.maxlen):
            continue
        seen.add(id(obj))
        if isinstance(obj, Mapping):
            left += [*obj.keys(), *obj.values()]
        elif isinstance(obj, (list, tuple, deque, Set)):
            left += obj
        else:
            left += _attributes(obj)
            continue
        size += len(obj)
    return size


def _attributes(obj: object) -> list[Any]:
    slots = [name for kind in type(obj).__mro__ for name in vars(kind).get("__slots__", ())]
    values = [getattr(obj, name) for name in slots if hasattr(obj, name)]
    return [*values, *getattr(obj, "__dict__", {}).values()]
