"""Backup and restore: replaces a controller's log and other files with an earlier copy, like a disk or VM restore.

Invariant I17: repairs terminate. Between two restores, a log replaces its version of a stream at most once per child,
which may have the only copy of some events, and once per ancestor.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from federation.events.aspects import ACTUAL_STATE
from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.events.incarnations import is_valid_incarnation
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2
from souverix.v1 import node_pb2
from tests.simulation.bundles import MemoryLedger
from tests.simulation.network import DOWN, SLOW_MS, UP
from tests.simulation.world import InvariantViolated, count_examination

if TYPE_CHECKING:
    from tests.simulation.fleet import Controller, Fleet
    from tests.simulation.simulated_log import LogCopy

#: Maximum number of restores in one fleet, and of disk rollbacks.
MAX_RESTORES = 2


#: Share of restores that affect parent and child at the same time.
A_SITE = 0.4

#: Share of restores with different writes for descendants and ancestors.
DIVIDED = 0.4


class Backup(NamedTuple):
    """A controller's log, the lowest incarnation under which it may write, and its bundle ledger."""

    log: LogCopy
    incarnation: str
    ledger: bytes
    #: The index of its signing key.
    signer: int

    @property
    def end(self) -> int:
        """The offset after the last commit."""
        return len(self.log.commits)


class Backups:
    """The backups of one fleet."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._world = fleet.world
        #: Number of restores of each controller.
        self.restores: Counter[str] = Counter()
        #: Counts replaced stream versions by controller, number of earlier restores and last chain hash.
        self._given_up: Counter[tuple[str, int, bytes]] = Counter()
        #: The children whose versions have replaced each of those.
        self._adopted_from: defaultdict[tuple[str, int, bytes], set[str]] = defaultdict(set)
        #: The highest sequence number that each controller had of each stream before its restores.
        self.held_before: Counter[tuple[str, StreamId]] = Counter()
        #: Called for each controller that is restored, rolled back or rebuilt.
        self.on_disk_replaced: Callable[[Controller], None] = lambda _: None
        self._last_planned: Controller | None = None

    def plan(self, first_ms: int, last_ms: int, *, is_announced: bool) -> None:
        """Schedules backups and restores of controllers, sometimes with their ancestors. See `restore`."""
        world, controllers = self._world, self._fleet.controllers
        for _ in range(world.between(1, MAX_RESTORES)):
            if self._last_planned is None or world.happens(0.3):
                self._last_planned = world.rng.choice(controllers)
            site = [self._last_planned]
            while site[-1].parent is not None and world.happens(A_SITE):
                site.append(controllers[site[-1].parent])
            taken_ms = world.between(first_ms, last_ms - 200)
            restore_ms = world.between(taken_ms + 100, last_ms)
            for controller in site:
                world.after(
                    taken_ms, self.back_up_and_schedule_restore, controller, restore_ms - taken_ms, is_announced
                )
            if site[0].parent is not None and world.happens(DIVIDED):
                self._write_diverging_histories(site[0], taken_ms, restore_ms)

    def _write_diverging_histories(self, controller: Controller, taken_ms: int, restore_ms: int) -> None:
        """Makes a controller write before and after its restore.

        Until the faults end, only its descendants receive the first write, and only its parent receives the second.
        """
        world, above = self._world, [controller.number]
        below = [c.number for c in self._fleet.controllers if c.parent == controller.number]
        for child in (*above, *below):
            self._fleet.network.links[child].delay_ms = 1 if child in below else SLOW_MS[1]
        for at_ms, cut, healed in ((taken_ms, above, below), (restore_ms, below, above)):
            world.after(at_ms, self._partition, cut, healed)
            world.after(at_ms + 50, self._write, controller)

    def _partition(self, children: list[int], healed: list[int]) -> None:
        network = self._fleet.network
        for child in healed:
            network.clear(child)
        for child in children:
            network.block(child, (UP, DOWN))
            network.cut(child, silently=False)

    def _write(self, controller: Controller) -> None:
        """Makes a controller write something as soon as possible, while the faults last."""
        body = node_pb2.ActualState(reported_version=f"at {self._world.now_ms} ms")

        def write(proposal: Proposal) -> None:
            proposal.write(controller.domain, "nodes/n1", ACTUAL_STATE, body, principal="node:n1")

        def done(value: None, error: Exception | None) -> None:
            if error is not None and not self._fleet.healed:
                self._world.after(50, self._write, controller)

        if controller.leader is not None:
            controller.leader.submit(write, done)
        else:
            self._world.after(50, self._write, controller)

    def back_up_and_schedule_restore(self, controller: Controller, restored_after_ms: int, is_announced: bool) -> None:
        """Takes a backup now, and restores it later."""
        self._world.after(restored_after_ms, self.restore, controller, self.take(controller), is_announced)

    def take(self, controller: Controller) -> Backup:
        """Takes a backup of a controller."""
        newest = max(controller.replicas, key=lambda replica: replica.token)
        incarnation = newest.identity.incarnation if newest.alive else controller.incarnation
        if not is_valid_incarnation(incarnation):
            incarnation = controller.incarnation  # It is waiting for a key.
        backup = Backup(controller.log.copy(), incarnation, controller.ledger.data, controller.oldest_signer)
        self._world.trace(f"a backup of {controller.name} is taken at offset {backup.end}")
        return backup

    def restore(self, controller: Controller, backup: Backup, is_announced: bool = False) -> None:
        """Restores a backup. The `restore` command announces this to the controller, and a disk rollback does not."""
        history, kind = self._fleet.history, "restore" if is_announced else "rollback"
        self._world.trace(f"{kind} of {controller.name} to offset {backup.end}")
        self.replace_disk(controller, backup)
        if is_announced:
            controller.incarnation = controller.choose_incarnation(backup.incarnation)
            controller.ledger = MemoryLedger()
        history.figures.restores += 1
        history.faults.add(kind)

    def replace_disk(self, controller: Controller, backup: Backup) -> None:
        """Restarts a controller with the log and files of `backup`."""
        history = self._fleet.history
        for replica in controller.replicas:
            if replica.alive:
                replica.crash()
        requests = controller.log.list_requests()
        for batch in (batch for commit in controller.log.commits for batch in commit.batches):
            stream_key = controller.name, stream_from_message(batch.stream)
            self.held_before[stream_key] = max(self.held_before[stream_key], batch.signature.sequence)
        controller.log.restore(backup.log)
        history.destroyed |= {(request_id, controller.name) for request_id in requests - controller.log.list_requests()}
        controller.incarnation, controller.ledger = backup.incarnation, MemoryLedger(backup.ledger)
        controller.oldest_signer = backup.signer
        history.forgetful.add(controller.name)
        self.restores[controller.name] += 1
        self.on_disk_replaced(controller)
        for replica in controller.replicas:
            self._world.after(self._world.between(20, 400), replica.come_online)

    def check_repair(self, controller: Controller, repair: event_pb2.LogRepair) -> None:
        """Checks I17 for a commit. Raises `InvariantViolated`."""
        for truncation in repair.truncations:
            if truncation.dropped_sequence == truncation.last_sequence:
                continue
            version = (controller.name, self.restores[controller.name], truncation.dropped_hash)
            self._given_up[version] += 1
            if self._fleet.by_name[repair.peer].parent == controller.number:
                self._adopted_from[version].add(repair.peer)
            ancestors = len(self._fleet.network.path(controller.number, 0))
            count_examination("I17")
            if self._given_up[version] > max(1, len(self._adopted_from[version])) + ancestors:
                stream = stream_from_message(truncation.stream)
                raise InvariantViolated(
                    "I17", f"{controller.name} gives up the same version of {stream} again and again"
                )
