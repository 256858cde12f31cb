"""Tracks which conflicts must be recorded and which are recorded, so that no losing value disappears without a record.

There are two ways in which a conflict must be recorded. Either concurrent values are held here side by side. Or an
event arrives that resolved concurrent values which were never held here together. In the second case the record waits
until all its values have arrived. A value that was here and was replaced does not arrive again; the record lists it
without its content.

A record covers every conflict whose values are all listed in it. This is necessary because, of three concurrent values,
other controllers may first have seen any two.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field

from federation.events.aspects import CONFLICT
from federation.events.codec import Write, aspect_named
from federation.events.identifiers import Dot, Key, Origin
from federation.events.merge import (
    Precedence,
    Rank,
    Siblings,
    Weight,
    conflict_id_of,
    weight_of,
    why_wins,
)
from souverix.internal.v1 import facts_pb2
from souverix.v1 import conflict_pb2

#: Largest total size of the values in one record. With names and terms the record stays well below the largest event.
MAX_RECORDED_VALUES_BYTES = 192 * 1024


@dataclass(slots=True)
class DueConflict:
    """A conflict without a known record."""

    key: Key
    conflict_id: str
    dots: tuple[Dot, ...]
    siblings: dict[Dot, Write] = field(default_factory=dict)
    #: Values that were replaced here before a concurrent value was known.
    gone: set[Dot] = field(default_factory=set)

    @property
    def complete(self) -> bool:
        """Tells whether every value has arrived, or is known not to arrive any more."""
        return len(self.siblings) + len(self.gone - self.siblings.keys()) == len(self.dots)


class ConflictLedger:
    """Recorded conflicts and conflicts still to be recorded, by id."""

    def __init__(self) -> None:
        self.due: dict[str, DueConflict] = {}
        #: conflict id -> the write of its record, newest last.
        self.recorded: dict[str, tuple[Key, Write]] = {}
        #: Keys that have conflicting values now -> conflict id.
        self.open_keys: dict[Key, str] = {}
        #: Number of records that ever took effect.
        self.records_seen = 0
        self._awaited: dict[tuple[Key, Dot], set[str]] = {}
        self._due_of_key: dict[Key, set[str]] = {}
        self._recorded_dots: dict[Key, list[frozenset[Dot]]] = {}

    def record_concurrent(self, key: Key, concurrent: Siblings) -> None:
        """Handles the conflicting values of a key after a merge. Empty if there is no conflict any more."""
        if not concurrent:
            self.open_keys.pop(key, None)
            return
        by_dot = {r.dot: r for r in concurrent}
        conflict_id = conflict_id_of(key, tuple(by_dot))
        self.open_keys[key] = conflict_id
        due = self._due(key, conflict_id, tuple(by_dot))
        if due is not None:
            due.siblings.update(by_dot)

    def record_resolution(
        self, key: Key, write: Write, siblings: Siblings, was_applied: Callable[[Key, Dot], bool]
    ) -> None:
        """Handles an event that lists the values it resolved.

        `siblings` are the values held here before it. `was_applied` tells whether an event ever took effect here.
        """
        conflict_id = conflict_id_of(key, write.resolves)
        if conflict_id in self.due:
            return
        due = self._due(key, conflict_id, write.resolves)
        if due is None:
            return
        for sibling in siblings:
            if sibling.dot in write.resolves:
                due.siblings[sibling.dot] = sibling
        for dot in due.dots:
            if dot in due.siblings:
                continue
            if was_applied(key, dot):
                due.gone.add(dot)
            else:
                self._awaited.setdefault((key, dot), set()).add(conflict_id)

    def record_superseded(self, key: Key, write: Write) -> None:
        """Handles an event that an event held here had already seen. A record may wait for its value."""
        for conflict_id in self._awaited.pop((key, write.dot), ()):
            if conflict_id in self.due:
                self.due[conflict_id].siblings[write.dot] = write

    def take_record(self, write: Write) -> None:
        """Like `add_record`, for the event of a conflict record."""
        record = write.body_as(CONFLICT)
        key = Key(record.domain, record.subject, aspect_named(record.aspect))
        dots = tuple(Dot(Origin(s.controller, s.incarnation), s.sequence) for s in record.siblings)
        self.add_record(record.conflict_id, key, write, dots)

    def add_record(self, conflict_id: str, key: Key, write: Write, dots: Collection[Dot]) -> None:
        """Handles a conflict record that took effect and lists these values."""
        self.recorded.pop(conflict_id, None)
        self.recorded[conflict_id] = (key, write)
        self.records_seen += 1
        listed = frozenset(dots)
        self._recorded_dots.setdefault(key, []).append(listed)
        for due_id in list(self._due_of_key.get(key, ())):
            if due_id == conflict_id or listed.issuperset(self.due[due_id].dots):
                self._settle(self.due[due_id])

    def restore_due(self, due: DueConflict) -> None:
        """Restores a conflict that still had to be recorded when the ledger was stored."""
        self.due[due.conflict_id] = due
        self._due_of_key.setdefault(due.key, set()).add(due.conflict_id)
        for dot in due.dots:
            if dot not in due.siblings and dot not in due.gone:
                self._awaited.setdefault((due.key, dot), set()).add(due.conflict_id)

    def _due(self, key: Key, conflict_id: str, dots: Collection[Dot]) -> DueConflict | None:
        """Returns the unrecorded conflict of these values, or None if a record covers them already."""
        if conflict_id in self.recorded or any(
            listed.issuperset(dots) for listed in self._recorded_dots.get(key, ())
        ):
            return None
        due = self.due.get(conflict_id)
        if due is None:
            due = self.due[conflict_id] = DueConflict(key, conflict_id, tuple(sorted(dots)))
            self._due_of_key.setdefault(key, set()).add(conflict_id)
        return due

    def _settle(self, due: DueConflict) -> None:
        del self.due[due.conflict_id]
        of_key = self._due_of_key[due.key]
        of_key.discard(due.conflict_id)
        if not of_key:
            del self._due_of_key[due.key]
        for dot in due.dots:
            waiting = self._awaited.get((due.key, dot))
            if waiting is not None:
                waiting.discard(due.conflict_id)
                if not waiting:
                    del self._awaited[(due.key, dot)]

    def records_due(self) -> list[DueConflict]:
        """Returns the unrecorded conflicts whose values are complete."""
        return [due for due in self.due.values() if due.complete]


def conflict_values(key: Key, writes: Iterable[Write], rank: Rank) -> list[facts_pb2.RecordedValue]:
    """Returns concurrent writes as a record lists them, winner first."""
    ranked = sorted(((rank(key, write), write) for write in writes), reverse=True)
    return [
        facts_pb2.RecordedValue(
            controller=write.origin.controller,
            incarnation=write.origin.incarnation,
            sequence=write.sequence,
            principal=write.principal,
            request_id=write.request_id,
            effective_stamp=precedence.effective_stamp,
            term=precedence.term,
            unconfirmed=write.unconfirmed,
            weight=precedence.weight,
            event=write.raw,
            winner=place == 0,
        )
        for place, (precedence, write) in enumerate(ranked)
    ]


def win_reason_of(values: Sequence[facts_pb2.RecordedValue]) -> conflict_pb2.WinReason:
    """Returns why the first value of a record wins against the second. UNSPECIFIED if that is listed without a rank."""
    if len(values) < 2 or not values[1].effective_stamp:
        return conflict_pb2.WIN_REASON_UNSPECIFIED
    return why_wins(_precedence(values[0]), _precedence(values[1]))


def _precedence(value: facts_pb2.RecordedValue) -> Precedence:
    weight = weight_of(unconfirmed=value.unconfirmed, last_write_wins=False)
    if value.HasField("weight"):
        weight = Weight(min(value.weight, Weight.FIRST))
    return Precedence(tuple(value.term), weight, value.effective_stamp)


def conflict_record(due: DueConflict, rank: Rank, *, resolved: bool) -> facts_pb2.ConflictRecord:
    """Returns the record of a complete conflict, winner first.

    `resolved` says that its values no longer conflict.

    If the values together exceed `MAX_RECORDED_VALUES_BYTES`, some are left out: the winner's first, then the largest.
    They can still be found in their streams by controller, incarnation and event number.
    """
    key = due.key
    record = facts_pb2.ConflictRecord(
        conflict_id=due.conflict_id,
        domain=key.domain,
        subject=key.subject,
        aspect=key.aspect,
        siblings=conflict_values(key, due.siblings.values(), rank),
        resolved_when_recorded=resolved,
    )
    for dot in due.dots:
        if dot not in due.siblings:
            record.siblings.add(
                controller=dot.origin.controller,
                incarnation=dot.origin.incarnation,
                sequence=dot.sequence,
            )
    excess = sum(len(s.event) for s in record.siblings) - MAX_RECORDED_VALUES_BYTES
    for sibling in sorted(record.siblings, key=lambda s: (not s.winner, -len(s.event))):
        if excess <= 0:
            break
        excess -= len(sibling.event)
        sibling.ClearField("event")
    return record
