"""Tracks conflicts until they are recorded, so that no losing value disappears without a trace.

A conflict is detected in one of two ways: a key has concurrent values, or an incoming event resolves concurrent values
that this controller never had at the same time. In the second case, recording waits until all the values have arrived.
A value that was already received and superseded will not arrive again, so the record lists it without its content.

A record also covers any conflict between a subset of its values. This matters because, of three concurrent values,
another controller may have seen any two first. An open conflict always gets a record under its own ID, because users
resolve it by that ID.

Values that merge automatically are recorded in the same way, but their key has no open conflict.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field

from federation.events.aspects import CONFLICT
from federation.events.codec import Write, aspect_by_name
from federation.events.identifiers import Dot, Key, Origin, StreamId
from federation.events.merge import (
    Precedence,
    Rank,
    Siblings,
    Weight,
    compute_conflict_id,
    find_differing_siblings,
    find_win_reason,
    write_weight,
)
from federation.events.names import format_event_name
from federation.fields.documents import format_path
from federation.fields.join import merge_fields
from federation.fields.values import closes_conflict, conflicting_writes, find_merged_writes
from souverix.internal.v1 import records_pb2
from souverix.v1 import conflict_pb2

#: Maximum total size of the values in a conflict record. It keeps the record well below the event size limit.
MAX_RECORDED_VALUES_BYTES = 192 * 1024

#: Maximum number of fields that a conflict record names, and the length to which each name is truncated.
MAX_RECORDED_FIELDS = 100
_MAX_FIELD_CHARS = 120

#: The length to which a record truncates the reason why a merged value is invalid.
_MAX_VIOLATION_CHARS = 500


@dataclass(slots=True)
class UnrecordedConflict:
    """A conflict that has not been recorded yet."""

    key: Key
    conflict_id: str
    dots: tuple[Dot, ...]
    siblings: dict[Dot, Write] = field(default_factory=dict)
    #: Values that were superseded locally before the conflict was detected, so their content is unavailable.
    unavailable: set[Dot] = field(default_factory=set)
    #: True if the values have merged automatically.
    is_merge: bool = False

    @property
    def is_complete(self) -> bool:
        """Whether every conflicting value has either arrived or is known to be unavailable."""
        return len(self.siblings) + len(self.unavailable - self.siblings.keys()) == len(self.dots)


class ConflictLedger:
    """The recorded and unrecorded conflicts, by conflict ID."""

    def __init__(self) -> None:
        self.unrecorded: dict[str, UnrecordedConflict] = {}
        #: The conflicting key and the record's event, by conflict ID, oldest first. The event omits the content of
        #: the values. The full record is in the subject table, which can evict it.
        self.recorded: dict[str, tuple[Key, Write]] = {}
        #: The conflict ID of each key that currently has conflicting values.
        self.open_keys: dict[Key, str] = {}
        #: Total number of conflict records applied.
        self.records_seen = 0
        self._awaited: dict[tuple[Key, Dot], set[str]] = {}
        self._unrecorded_by_key: dict[Key, set[str]] = {}
        self._recorded_dots: dict[Key, list[frozenset[Dot]]] = {}

    def record_concurrent(self, key: Key, siblings: Siblings, rank: Rank) -> None:
        """Updates a key's conflict after its siblings have changed."""
        sides = conflicting_writes(key, siblings, rank)
        writes = sides or find_merged_writes(key, siblings, rank)
        conflict_id = compute_conflict_id(key, tuple(write.dot for write in writes))
        previous_id = self.open_keys.get(key, "")
        if sides:
            self.open_keys[key] = conflict_id
        else:
            self.open_keys.pop(key, None)
        closed = self.unrecorded.get(previous_id) if previous_id != conflict_id else None
        if closed and self._is_covered(key, closed.dots):
            self._remove_unrecorded(closed)
        # The sides of a field conflict are derived from the siblings, and may have the IDs of earlier writes.
        if writes:
            self._queue(key, conflict_id, siblings if merge_fields(key, siblings, rank) else writes, is_merge=not sides)
        if _only_carry(siblings, sides) and find_differing_siblings(key, siblings, rank):
            self._queue(key, compute_conflict_id(key, tuple(write.dot for write in siblings)), siblings, is_merge=True)

    def _queue(self, key: Key, conflict_id: str, writes: Siblings, *, is_merge: bool) -> None:
        by_dot = {write.dot: write for write in writes}
        if conflict := self._get_or_create(key, conflict_id, tuple(by_dot), is_merge=is_merge):
            conflict.siblings.update((dot, by_dot[dot]) for dot in conflict.dots if dot in by_dot)

    def record_resolution(
        self, key: Key, write: Write, siblings: Siblings, was_applied: Callable[[Key, Dot], bool]
    ) -> None:
        """Tracks the conflict that `write` resolves, so that it is recorded even if it was never observed locally.

        `siblings` are the key's values before the write. `was_applied` returns whether an event was ever applied
        locally.
        """
        conflict_id = compute_conflict_id(key, write.resolves)
        if conflict_id in self.unrecorded:
            return
        conflict = self._get_or_create(key, conflict_id, write.resolves, is_merge=not closes_conflict(write))
        if conflict is None:
            return
        for sibling in siblings:
            if sibling.dot in write.resolves:
                conflict.siblings[sibling.dot] = sibling
        for dot in conflict.dots:
            if dot in conflict.siblings:
                continue
            if was_applied(key, dot):
                conflict.unavailable.add(dot)
            else:
                self._awaited.setdefault((key, dot), set()).add(conflict_id)

    def record_superseded(self, key: Key, write: Write) -> None:
        """Adds a late, already superseded write to the unrecorded conflicts that are waiting for its value."""
        for conflict_id in self._awaited.pop((key, write.dot), ()):
            if conflict_id in self.unrecorded:
                self.unrecorded[conflict_id].siblings[write.dot] = write

    def add_record_event(self, write: Write) -> None:
        """Decodes a conflict record event and passes it to `add_record`, without the content of its values."""
        record = write.body_as(CONFLICT)
        key = Key(record.domain, record.subject, aspect_by_name(record.aspect))
        dots = tuple(Dot(Origin(value.controller, value.incarnation), value.sequence) for value in record.siblings)
        event = write.event()
        for value in event.conflict.siblings:
            value.ClearField("event")
        self.add_record(record.conflict_id, key, write._replace(raw=event.SerializeToString()), dots)

    def add_record(self, conflict_id: str, key: Key, write: Write, dots: Collection[Dot]) -> None:
        """Adds an applied conflict record, and removes the unrecorded conflicts that it covers.

        Args:
            conflict_id: The ID of the recorded conflict.
            key: The key that had conflicting values.
            write: The event that contains the record.
            dots: The conflicting writes that the record lists.
        """
        self.recorded.pop(conflict_id, None)
        self.recorded[conflict_id] = (key, write)
        self.records_seen += 1
        recorded_dots = frozenset(dots)
        self._recorded_dots.setdefault(key, []).append(recorded_dots)
        for unrecorded_id in list(self._unrecorded_by_key.get(key, ())):
            is_covered = recorded_dots.issuperset(self.unrecorded[unrecorded_id].dots)
            if unrecorded_id == conflict_id or (is_covered and unrecorded_id != self.open_keys.get(key)):
                self._remove_unrecorded(self.unrecorded[unrecorded_id])

    def restore_unrecorded(self, conflict: UnrecordedConflict) -> None:
        """Restores an unrecorded conflict from a checkpoint."""
        self.unrecorded[conflict.conflict_id] = conflict
        self._unrecorded_by_key.setdefault(conflict.key, set()).add(conflict.conflict_id)
        for dot in conflict.dots:
            if dot not in conflict.siblings and dot not in conflict.unavailable:
                self._awaited.setdefault((conflict.key, dot), set()).add(conflict.conflict_id)

    def _get_or_create(
        self, key: Key, conflict_id: str, dots: Collection[Dot], *, is_merge: bool
    ) -> UnrecordedConflict | None:
        """Gets or creates the unrecorded conflict between `dots`. Returns None if a record already covers them."""
        if conflict_id in self.recorded or (conflict_id != self.open_keys.get(key) and self._is_covered(key, dots)):
            return None
        conflict = self.unrecorded.get(conflict_id)
        if conflict is None:
            conflict = UnrecordedConflict(key, conflict_id, tuple(sorted(dots)), is_merge=is_merge)
            self.unrecorded[conflict_id] = conflict
            self._unrecorded_by_key.setdefault(key, set()).add(conflict_id)
        return conflict

    def _is_covered(self, key: Key, dots: Collection[Dot]) -> bool:
        return any(recorded_dots.issuperset(dots) for recorded_dots in self._recorded_dots.get(key, ()))

    def _remove_unrecorded(self, conflict: UnrecordedConflict) -> None:
        del self.unrecorded[conflict.conflict_id]
        key_conflict_ids = self._unrecorded_by_key[conflict.key]
        key_conflict_ids.discard(conflict.conflict_id)
        if not key_conflict_ids:
            del self._unrecorded_by_key[conflict.key]
        for dot in conflict.dots:
            waiting_ids = self._awaited.get((conflict.key, dot))
            if waiting_ids is not None:
                waiting_ids.discard(conflict.conflict_id)
                if not waiting_ids:
                    del self._awaited[(conflict.key, dot)]

    def ready_to_record(self) -> list[UnrecordedConflict]:
        """Returns the unrecorded conflicts that are no longer waiting for values."""
        return [conflict for conflict in self.unrecorded.values() if conflict.is_complete]


def _only_carry(siblings: Siblings, sides: Siblings) -> bool:
    """Returns whether the siblings were written while a conflict was open, and have merged without adding to it."""
    carried_dots = {side.dot for side in sides}
    return bool(sides) and all(write.has_overruled and write.dot not in carried_dots for write in siblings)


def build_conflict_values(key: Key, writes: Iterable[Write], rank: Rank) -> list[records_pb2.RecordedValue]:
    """Converts the values of a conflict, which must be ordered winner first, to conflict record entries."""
    ranked_writes = [(rank(key, write), write) for write in writes]
    return [
        records_pb2.RecordedValue(
            controller=write.origin.controller,
            incarnation=write.origin.incarnation,
            sequence=write.sequence,
            principal=write.principal,
            request_id=write.request_id,
            effective_hlc=precedence.effective_hlc,
            term=precedence.term,
            unconfirmed=write.unconfirmed,
            weight=precedence.weight,
            event=write.raw,
            winner=index == 0,
        )
        for index, (precedence, write) in enumerate(ranked_writes)
    ]


def format_value_event_name(domain: str, aspect: str, value: records_pb2.RecordedValue) -> str:
    """Returns the name of the event that wrote one of the values of a conflict in `domain` and `aspect`."""
    origin = Origin(value.controller, value.incarnation)
    return format_event_name(StreamId(domain, origin, aspect_by_name(aspect).lane), value.sequence)


def get_recorded_win_reason(values: Sequence[records_pb2.RecordedValue]) -> conflict_pb2.WinReason:
    """Returns why the first conflicting value won over the second, or UNSPECIFIED if that cannot be determined."""
    if len(values) < 2 or not values[1].effective_hlc:
        return conflict_pb2.WIN_REASON_UNSPECIFIED
    return find_win_reason(_precedence(values[0]), _precedence(values[1]))


def _precedence(value: records_pb2.RecordedValue) -> Precedence:
    weight = write_weight(unconfirmed=value.unconfirmed, last_write_wins=False)
    if value.HasField("weight"):
        weight = Weight(min(value.weight, Weight.MASTER_OF_RECORD))
    return Precedence(tuple(value.term), weight, value.effective_hlc)


def build_conflict_record(conflict: UnrecordedConflict, rank: Rank, *, resolved: bool) -> records_pb2.ConflictRecord:
    """Builds the record for a conflict, listing the winner first.

    `resolved` indicates that the conflict has already been resolved. If the values exceed `MAX_RECORDED_VALUES_BYTES`,
    content is omitted: first the winner's, then the largest. Omitted content can still be found in the log by
    controller, incarnation and sequence number.
    """
    key = conflict.key
    writes = tuple(sorted(conflict.siblings.values(), key=lambda write: (rank(key, write), write.dot), reverse=True))
    is_incomplete = bool(conflict.unavailable - conflict.siblings.keys())
    merge = None if conflict.is_merge or is_incomplete else merge_fields(key, writes, rank)
    record = records_pb2.ConflictRecord(
        conflict_id=conflict.conflict_id,
        domain=key.domain,
        subject=key.subject,
        aspect=key.aspect,
        siblings=build_conflict_values(key, merge.sides if merge and merge.sides else writes, rank),
        resolved_when_recorded=resolved,
        merged=conflict.is_merge,
    )
    if merge:
        record.fields.extend(format_path(path)[:_MAX_FIELD_CHARS] for path in merge.paths[:MAX_RECORDED_FIELDS])
        record.violation = merge.violation.message[:_MAX_VIOLATION_CHARS] if merge.violation else ""
        record.protected = any(field_conflict.is_protection for field_conflict in merge.conflicts)
    for dot in conflict.dots:
        if dot not in conflict.siblings:
            record.siblings.add(
                controller=dot.origin.controller, incarnation=dot.origin.incarnation, sequence=dot.sequence
            )
    excess_bytes = sum(len(value.event) for value in record.siblings) - MAX_RECORDED_VALUES_BYTES
    for sibling in sorted(record.siblings, key=lambda value: (not value.winner, -len(value.event))):
        if excess_bytes <= 0:
            break
        excess_bytes -= len(sibling.event)
        sibling.ClearField("event")
    return record
