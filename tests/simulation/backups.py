"""Restores of backups: a controller's log and its other files are replaced by an earlier copy, as after a restore of
a disk or a virtual machine.

Invariant I16: nothing is lost. An event that was in any log when the backup was restored, or was written later, is in
the root's log at the end. All values of a key are kept, except those that the writer of a later value had seen; a
value written after the repair replaces only what its writer had seen. Exceptions: if a log is restored twice, its
events may be dropped, because they may have several versions. Then a controller must have told of each. Writes between
the two repairs may cause conflicts without a reason. Events of a revoked incarnation may be void.

Invariant I17: a repair ends. Between two restores, a log replaces its version of a stream at most once because of the
controllers below, and once because of each controller above.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, product
from typing import TYPE_CHECKING, NamedTuple

from federation.events.aspects import ACTUAL_STATE, KEY_SUCCESSION
from federation.events.causality import covers
from federation.events.codec import EventDecoder, Write, stream_from_message
from federation.events.identifiers import Aspect, Key, Lane, Origin
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from federation.writes.transfers import authority_key, plan_transfer
from souverix.internal.v1 import event_pb2, facts_pb2
from souverix.v1 import node_pb2
from tests.simulation.history import SHARED_IDS
from tests.simulation.network import DOWN, SLOW_MS, UP
from tests.simulation.world import InvariantViolated

if TYPE_CHECKING:
    from federation.writes.proposal import BuiltCommit
    from tests.simulation.fleet import Controller, Fleet
    from tests.simulation.simulated_log import LogCopy

#: Maximum number of controllers with a restore in one fleet, and of restores of each.
MAX_RESTORES = 2


#: Share of restores that affect parent and child at the same time.
A_SITE = 0.4

#: Share of restores with different writes for the controllers below and above.
DIVIDED = 0.4


class Event(NamedTuple):
    """One event, identified by its timestamp, because its number can change."""

    controller: str
    domain: str
    stamp: int
    subject: str
    aspect: Aspect
    #: The serialized source of a move's copy. A node that moves back brings copies with their originals' timestamps.
    moved_from: bytes


class Backup(NamedTuple):
    """What is restored: the log, and the lowest incarnation under which the controller may write."""

    log: LogCopy
    incarnation: str

    @property
    def end(self) -> int:
        """The offset after the last commit."""
        return len(self.log.commits)


class Backups:
    """The backups of one fleet."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._world = fleet.world
        self._decoder = EventDecoder()
        #: Number of restores of each controller.
        self._restores: Counter[str] = Counter()
        #: How often a log replaced a version of a stream: controller, its number of restores until then, and last
        #: chain hash.
        self._given_up: Counter[tuple[str, int, bytes]] = Counter()
        #: Events that must exist at the end.
        self.kept: set[Event] = set()
        #: The last origin under which each event was written.
        self._origins: dict[Event, Origin] = {}
        #: Events that only controllers below held at the second restore of their writer. They may be in the root's log
        #: without an effect, because nobody can tell their version from the one that stands.
        self._below_only: set[Event] = set()
        #: The records of dropped events that any controller wrote.
        self._told: list[facts_pb2.DroppedEvents] = []
        #: For each write of a key: the writes that its writer had seen.
        self.seen: dict[Event, set[Event]] = {}
        #: Writes after a repair of their controller's log.
        self.since_repair: set[Event] = set()
        #: How often a log replaced versions. Includes repairs that a later restore undid: the log repeats such a
        #: repair, and appends the same writes again.
        self._repairs = 0

    # The fault.

    def plan(self, first_ms: int, last_ms: int) -> None:
        """Plans backups and restores: of one controller, or of a site with its parent."""
        world, fleet = self._world, self._fleet
        site: list[Controller] = [world.chance.choice(fleet.controllers)]
        parent = site[0].parent
        if parent is not None and world.happens(A_SITE):
            site.append(fleet.controllers[parent])
        for _ in range(world.between(1, MAX_RESTORES)):
            taken_ms = world.between(first_ms, last_ms - 200)
            restore_ms = world.between(taken_ms + 100, last_ms)
            for controller in site:
                world.after(taken_ms, self._take, controller, restore_ms - taken_ms)
            if parent is not None and world.happens(DIVIDED):
                self._divide(site[0], taken_ms, restore_ms)

    def _divide(self, controller: Controller, taken_ms: int, restore_ms: int) -> None:
        """Makes a controller write before and after its restore. Only the controllers below receive the first write,
        and only its parent receives the second one until the faults end.
        """
        world, above = self._world, [controller.number]
        below = [c.number for c in self._fleet.controllers if c.parent == controller.number]
        for child in (*above, *below):
            self._fleet.network.links[child].delay_ms = 1 if child in below else SLOW_MS[1]
        for at_ms, cut, healed in ((taken_ms, above, below), (restore_ms, below, above)):
            world.after(at_ms, self._cut, cut, healed)
            world.after(at_ms + 50, self._write, controller)

    def _cut(self, children: list[int], healed: list[int]) -> None:
        network = self._fleet.network
        for child in healed:
            network.clear(child)
        for child in children:
            network.block(child, (UP, DOWN))
            network.cut(child, silently=False)

    def _write(self, controller: Controller) -> None:
        """Makes a controller write something as soon as possible."""
        body = node_pb2.ActualState(reported_version=f"at {self._world.now_ms} ms")

        def write(proposal: Proposal) -> None:
            proposal.write(controller.domain, "nodes/n1", ACTUAL_STATE, body, principal="node:n1")

        def done(value: None, error: Exception | None) -> None:
            if error is not None:
                self._world.after(50, self._write, controller)

        if controller.leader is not None:
            controller.leader.submit(write, done)
        else:
            self._world.after(50, self._write, controller)

    def _take(self, controller: Controller, restored_after_ms: int) -> None:
        backup = self.take(controller)
        self._world.after(restored_after_ms, self.restore, controller, backup)

    def take(self, controller: Controller) -> Backup:
        """Takes a backup of a controller."""
        backup = Backup(controller.log.copy(), controller.incarnation)
        self._world.trace(f"a backup of {controller.name} is taken at offset {backup.end}")
        return backup

    def restore(self, controller: Controller, backup: Backup) -> None:
        """Restores a backup, unless the faults have ended, or the log is shorter now because of another restore."""
        if self._fleet.healed or backup.end > len(controller.log.commits):
            return
        self._world.trace(
            f"{controller.name} is set back to offset {backup.end}, incarnation {backup.incarnation}"
        )
        for replica in controller.replicas:
            if replica.alive:
                replica.crash()
        controller.log.restore(backup.log)
        controller.incarnation, controller.oldest_signer = backup.incarnation, 0
        self._fleet.history.figures.restores += 1
        again = controller.name in self._restores
        self._restores[controller.name] += 1
        held: set[Event] = set()
        held_below: set[Event] = set()
        for each in self._fleet.controllers:
            is_below = again and self._is_below(each, controller)
            for event in self._events_in(each.log.commits):
                (held_below if is_below and event.controller == controller.name else held).add(
                    event
                )
        self._below_only = (self._below_only & (held | held_below)) | (
            self.kept & held_below - held
        )
        self.kept &= held
        for replica in controller.replicas:
            self._world.after(self._world.between(20, 400), replica.come_back)

    def was_restored(self, controller: Controller) -> bool:
        """Returns whether a backup of this controller has been restored."""
        return controller.name in self._restores

    def _is_below(self, controller: Controller, other: Controller) -> bool:
        return controller is not other and other.number in (
            0,
            *self._fleet.network.path(controller.number, 0),
        )

    # Recording.

    def note_commit(self, state: FederationState, origin: Origin, built: BuiltCommit) -> None:
        """A controller wrote something as `origin`. `state` is its state before."""
        self._check_end(origin.controller, built.commit.repair)
        overlay: dict[Key, tuple[Write, ...]] = {}
        self._repairs += bool(built.commit.repair.truncations)
        for (stream, _), run in built.prepared.items():
            if stream.origin != origin or stream.domain in SHARED_IDS:
                continue  # It came from another controller, or may never reach the root.
            for write in run.writes:
                assert write is not None
                event = _event(stream.domain, write)
                # A repair does not append a restated rotation again if the other version has one too.
                if not (write.aspect == KEY_SUCCESSION and write.body().restated):
                    self.kept.add(event)
                self._origins[event] = origin
                if write.aspect == "dropped_events":
                    self._told.append(write.body())
                if stream.lane is Lane.AUDIT:
                    continue
                key = Key(stream.domain, write.subject, write.aspect)
                held = overlay.get(key) or state.siblings(key)
                replaced = {s for s in held if covers(write.context, s.dot)}
                self.seen.setdefault(event, set()).update(
                    _event(stream.domain, s) for s in replaced
                )
                if state.validity.truncations:
                    self.since_repair.add(event)
                overlay[key] = (*(s for s in held if s not in replaced), write)

    def _check_end(self, controller: str, repair: event_pb2.LogRepair) -> None:
        levels = len(self._fleet.network.path(self._fleet.by_name[controller].number, 0))
        for each in repair.truncations:
            if each.dropped_sequence == each.last_sequence:
                continue
            version = (controller, self._restores[controller], each.dropped_hash)
            self._given_up[version] += 1
            if self._given_up[version] > 1 + levels:
                stream = stream_from_message(each.stream)
                raise InvariantViolated(
                    "I17", f"{controller} gives up the same version of {stream} again and again"
                )

    def _is_repaired_once(self) -> bool:
        """Returns whether one log replaced one version. After more replacements, there may be conflicts without a
        reason.
        """
        return self._repairs == 1

    def _events_in(self, commits: Iterable[event_pb2.Commit]) -> Iterator[Event]:
        for commit in commits:
            for run in (*commit.runs, *(a.run for a in commit.repair.adopted)):
                stream = stream_from_message(run.stream)
                for write in self._decoder.decode_run(stream, run, run.events[:]):
                    if write is not None:
                        yield _event(stream.domain, write)

    def transfer_again(self) -> bool:
        """An operator sees a stream that waits for a term, and repeats the transfer that a second restore has lost
        (docs/operate/disaster-recovery.md). Returns whether there was one.
        """
        leaders = [each.leader for each in self._fleet.controllers if each.leader is not None]
        waiting = {
            stream.domain
            for leader in leaders
            for stream, held in leader.state.streams.items()
            if held.waiting_reason == "TERM_UNKNOWN"
            and self._restores[stream.origin.controller] > 1
        }
        for domain, leader in product(sorted(waiting), leaders):
            name, table = leader.controller.name, leader.state.authority
            record = table.records.get(domain)
            if record is not None and table.is_master_of_record(name, record.parent):
                self._world.trace(f"{name} repeats the transfer of {domain}")
                leader.submit(partial(repeat_transfer, domain=domain), lambda *_: None)
        return bool(waiting)

    # Checking.

    def _is_failure_ignored(self, event: Event) -> bool:
        """Returns whether a lost event's writer was restored twice, and a record names the event or counts it."""
        name = (event.controller, event.stamp, event.subject, event.aspect)
        return self._restores[event.controller] > 1 and any(
            record.count > len(record.events)
            or name in {(e.controller, e.stamp, e.subject, e.aspect) for e in record.events}
            for record in self._told
            if record.domain == event.domain
        )

    def check(self) -> None:
        """Raises `InvariantViolated` if something was lost."""
        root = self._fleet.root
        leader = root.leader
        assert leader is not None
        sealed = leader.state.validity.restrictions.revoked_incarnation
        revoked = {e for e, by in self._origins.items() if by.incarnation <= sealed(by.controller)}
        self.kept -= revoked
        self._below_only -= revoked
        # Replaced values may leave a log before they reach the root.
        removed = (c.log.complete for c in self._fleet.controllers)
        found = self._events_in(chain(root.log.commits, *removed))
        lost = (self.kept | self._below_only) - set(found)
        missing = {event for event in lost if not self._is_failure_ignored(event)}
        self._fleet.history.figures.dropped += len(lost)
        self.kept -= lost
        if missing:
            raise InvariantViolated(
                "I16", f"{len(missing)} events are lost and nobody was told, such as {min(missing)}"
            )
        really_seen = {event for seen in self.seen.values() for event in seen}
        standing = {
            _event(key.domain, write)
            for key, siblings in leader.state.table.items()
            for write in siblings
        }
        gone = {e for e in self.kept & self.seen.keys() if e not in really_seen} - standing
        if gone:
            raise InvariantViolated(
                "I16",
                f"{len(gone)} writes that no other had seen do not stand, such as {min(gone)}",
            )
        ended = {event for write in self.kept & self.since_repair for event in self.seen[write]}
        # Other aspects have no conflicts: the last value counts.
        again = {event for event in standing & ended if event.aspect.contested}
        if again and self._is_repaired_once():
            raise InvariantViolated(
                "I16",
                f"{len(again)} writes stand beside one that had seen them, such as {min(again)}",
            )


def _event(domain: str, write: Write) -> Event:
    source = write.event().moved_from.SerializeToString()
    return Event(write.origin.controller, domain, write.stamp, write.subject, write.aspect, source)


def repeat_transfer(proposal: Proposal, domain: str) -> None:
    """Starts a new term of a domain under the same master-of-record."""
    state, me = proposal.state, proposal.identity.controller
    master = state.authority.records[domain].master_of_record
    record = plan_transfer(state, me, domain, master, force=True, reason="a restore lost it")
    proposal.write(*authority_key(domain), record, principal="user:operator")
