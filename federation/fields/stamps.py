"""Reads and writes `Event.stamps`, which say for each field of a value which write last changed it.

A *change* is represented by a `Write` without a body. It has the ID and the precedence inputs of the original write, so
timestamp caps and authority transfers apply to it as to any other write.

Stamps are grouped by write. The first one also covers every field that has a value and that no stamp lists, so the
event that creates a resource needs no stamp of its own.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError

from federation.events.aliases import find_alias
from federation.events.causality import has_seen
from federation.events.clock import ms_to_hlc
from federation.events.codec import Write, as_write, context_from_messages, dot_to_message
from federation.events.identifiers import Dot, Origin
from federation.events.invalid_values import MAX_SECONDS, remove_invalid
from federation.fields.documents import (
    Document,
    Path,
    copy_field,
    digest_path,
    is_object,
    is_within,
    iter_paths,
    to_document,
)
from souverix.internal.v1.event_pb2 import Event, FieldStamps

#: Number of removed fields that keep their stamps: those of the latest removal, and those of earlier ones. A removal
#: without a stamp still replaces what its writer had seen, but loses to a concurrent change without a conflict.
MAX_LATEST_REMOVALS: Final = 1024
MAX_REMOVALS: Final = 64

#: Number of writes that keep separate stamps. The fields of older writes are attributed to the latest of those writes.
MAX_STAMPS: Final = 128

#: An event with more stamps counts as unstamped. No correct writer gets there, and the limit bounds the work per event.
_MAX_ACCEPTED_STAMPS: Final = 4 * MAX_STAMPS

#: Limits on the values in a stamp, which later writes inherit, and which only a forged stamp exceeds.
_MAX_HLC: Final = ms_to_hlc(MAX_SECONDS * 1000)
_MAX_PRINCIPAL_CHARS: Final = 256
_MAX_TERM_LEVELS: Final = 64

#: Stands for the write that is being drafted, whose ID and precedence inputs are those of its event.
OWN_CHANGE: Final[Any] = None

#: The events of changes, by `last_write_wins` and `by_non_master`, the only fields that ranking reads from an event.
_RANKING_EVENTS: Final = {
    (is_last_write_wins, by_non_master): Event(
        last_write_wins=is_last_write_wins, by_non_master=by_non_master
    ).SerializeToString()
    for is_last_write_wins in (False, True)
    for by_non_master in (False, True)
}


class Candidate(NamedTuple):
    """The value that one change has given a field."""

    change: Write
    #: The value as in a document, or None for a removal.
    value: Any
    #: A resource in which the field has this value.
    source: Any


@dataclass(slots=True)
class StampedValue:
    """A resource's value with its stamps. Fields are identified by `digest_path`."""

    body: Any
    document: Document
    #: The change that set every field that has a value and is in neither `changes` nor `overruled`.
    base: Write
    #: The changes that gave a field its value, or removed it. There are several if concurrent changes agreed.
    changes: dict[int, tuple[Write, ...]] = field(default_factory=dict)
    #: The fields in `changes` that have no value.
    removed: set[int] = field(default_factory=set)
    #: The concurrent changes that lost, and that no write has decided about.
    overruled: dict[int, list[Candidate]] = field(default_factory=dict)
    #: The fields that have an overruled value other than a removal, by the path of the object that contains them.
    overruled_names: dict[Path, list[Path]] = field(default_factory=dict)

    def list_candidates(self, digest: int, value: Any, source: Any) -> list[Candidate]:
        """Returns all changes to a field that has `value` in `source`, including the overruled changes."""
        overruled = self.overruled.get(digest, ())
        changes = self.changes.get(digest) or (() if value is None or overruled else (self.base,))
        return [*(Candidate(change, value, source) for change in changes), *overruled]


def read_unstamped(write: Write) -> StampedValue:
    """Returns a write's value as if the write had changed every field."""
    body = write.body()
    return StampedValue(body, to_document(body), write)


def read_stamped(write: Write) -> StampedValue | None:
    """Returns a write's value with its stamps, or None if the write has no valid stamps."""
    event = write.event()
    stamps = event.stamps.stamps[: _MAX_ACCEPTED_STAMPS + 1]  # Slicing a repeated field is faster than iterating.
    if not event.HasField("stamps") or len(stamps) > _MAX_ACCEPTED_STAMPS:
        return None
    value = read_unstamped(write)
    changes = value.changes
    for index, stamp in enumerate(stamps):
        change = _decode_change(stamp, write)
        if index == 0:
            value.base = change
        removed = stamp.removed_fields[:]
        value.removed.update(removed)
        for digest in stamp.fields[:] + removed:
            changes[digest] = (*changes.get(digest, ()), change)
        for overruled in stamp.overruled if write.has_overruled else ():
            try:
                _add_overruled(value, change, overruled)
            except DecodeError:
                return None
    return value


def list_changes(write: Write, *, ignored: Path) -> list[Write]:
    """Returns the changes that make up a write's value, except those to the field `ignored`.

    The write itself is among them only if it has changed a field, or is unstamped.
    """
    value = read_stamped(write)
    if value is None:
        return [write]
    value.changes.pop(digest_path(ignored), None)
    listed_changes = [change for changes in value.changes.values() for change in changes]
    return [value.base, *listed_changes] if value.document else listed_changes


def find_author(siblings: Iterable[Write], example: Any) -> str:
    """Returns the principal who last set the field that `example` has. The result is empty if no stamp says so."""
    [path] = to_document(example)
    values = (value for value in map(read_stamped, siblings) if value is not None and path in value.document)
    changes = (change for value in values for change in value.changes.get(digest_path(path), (value.base,)))
    return max(((change.hlc, change.principal) for change in changes), default=(0, ""))[1]


def find_last_change(write: Write, selection: Path) -> Write | None:
    """Returns the latest change to a write's value at `selection`, or None if that is unknown or was never set."""
    value = read_stamped(write)
    if value is None:
        if write.context:  # An edit without stamps may have changed any field.
            return None
        value = read_unstamped(write)
    changes = list(value.changes.get(digest_path(selection), ()))
    for path in iter_paths((), value.document):
        if is_within(path, selection):
            changes += value.changes.get(digest_path(path), (value.base,))
    return max(changes, key=lambda change: (change.hlc, change.dot), default=None)


def keeps_all_stamps(write: Write) -> bool:
    """Returns whether a write changes no field, so that it cannot overrule a concurrent change."""
    event = write.event()
    if not event.HasField("stamps"):
        return False
    if not (stamps := event.stamps.stamps[:]):  # The key's first write.
        return not to_document(write.body())
    return all(stamp.HasField("dot") for stamp in stamps)


def _decode_change(stamp: FieldStamps.Stamp, write: Write) -> Write:
    dot = stamp.dot
    origin, sequence = Origin(dot.controller, dot.incarnation), dot.sequence
    # A fork repair renumbers events, and removes the dropped ones from the context. Their changes become the copy's.
    if not (sequence and has_seen(write.context, origin, sequence)):
        return write
    aliases = context_from_messages((stamp.alias,)) if stamp.HasField("alias") else ()
    raw = _RANKING_EVENTS[stamp.last_write_wins, stamp.by_non_master]
    term, principal = tuple(stamp.term[:_MAX_TERM_LEVELS]), stamp.principal[:_MAX_PRINCIPAL_CHARS]
    head = (origin, sequence, min(stamp.hlc, _MAX_HLC), write.subject, write.aspect, aliases, term)
    return as_write((*head, "", principal, stamp.unconfirmed, (), raw, b"", False))


def _add_overruled(value: StampedValue, change: Write, overruled: FieldStamps.OverruledValue) -> None:
    source = type(value.body).FromString(overruled.value)
    remove_invalid(source)
    prefix: Path = ()
    document, field_value = to_document(source), None
    while is_object(document) and len(document) == 1:
        [(name, document)] = document.items()
        if digest_path(prefix + name) == overruled.field:
            value.overruled_names.setdefault(prefix, []).append(name)
            field_value = document
            break
        prefix += name
    value.overruled.setdefault(overruled.field, []).append(Candidate(change, field_value, source))


def isolate_field(path: Path, candidate: Candidate) -> Candidate:
    """Returns a candidate whose source has no other field than `path`, as `encode_stamps` requires."""
    source = type(candidate.source)()
    if candidate.value is not None:
        copy_field(source, candidate.source, path)
    return candidate._replace(source=source)


def encode_stamps(value: StampedValue) -> FieldStamps:
    """Builds the stamps for an event, within the limits above. Modifies `value` to meet those limits."""
    if len(value.removed) > MAX_REMOVALS:
        _forget_old_removals(value)
    if len(value.changes) > MAX_STAMPS:
        _forget_unknown_fields(value)
        _fold_old_changes(value)
    message = FieldStamps()
    stamps: dict[Dot | None, FieldStamps.Stamp] = {}

    def get_stamp(change: Write) -> FieldStamps.Stamp:
        dot = None if change is OWN_CHANGE else change.dot
        if (stamp := stamps.get(dot)) is None:
            stamp = stamps[dot] = _add_stamp(message, change)
        return stamp

    base = get_stamp(value.base)
    for digest, changes in sorted(value.changes.items()):
        for change in changes:
            stamp = get_stamp(change)
            if digest in value.removed:
                stamp.removed_fields.append(digest)
            elif stamp is not base or len(changes) > 1 or digest in value.overruled:
                stamp.fields.append(digest)
    for digest, candidates in sorted(value.overruled.items()):
        for change, _, source in candidates:
            get_stamp(change).overruled.add(field=digest, value=source.SerializeToString(deterministic=True))
    return message


def _add_stamp(message: FieldStamps, change: Write) -> FieldStamps.Stamp:
    if change is OWN_CHANGE:
        return message.stamps.add()
    # Assignments are faster than keyword arguments, and every write copies all inherited stamps.
    stamp, event = message.stamps.add(), change.event()
    dot = stamp.dot
    (dot.controller, dot.incarnation), dot.sequence = change.origin, change.sequence
    stamp.hlc, stamp.principal, stamp.unconfirmed = change.hlc, change.principal, change.unconfirmed
    stamp.last_write_wins, stamp.by_non_master = event.last_write_wins, event.by_non_master
    stamp.term.extend(change.term)
    if alias := find_alias(change):
        stamp.alias.CopyFrom(dot_to_message(alias))
    return stamp


def _get_age_order(changes: Iterable[Write]) -> float:
    return max(float("inf") if change is OWN_CHANGE else change.hlc for change in changes)


def _forget_old_removals(value: StampedValue) -> None:
    orders = {digest: _get_age_order(value.changes[digest]) for digest in value.removed - value.overruled.keys()}
    newest = max(orders.values(), default=0)
    ordered = sorted(orders, key=lambda digest: (orders[digest], digest), reverse=True)
    latest_count = min(sum(order == newest for order in orders.values()), MAX_LATEST_REMOVALS)
    for digest in ordered[latest_count + MAX_REMOVALS :]:
        value.removed.remove(digest)
        del value.changes[digest]


def _forget_unknown_fields(value: StampedValue) -> None:
    """Drops the stamps of fields that do not exist. A peer could otherwise pad every later event with them."""
    losers = (to_document(loser.source) for candidates in value.overruled.values() for loser in candidates)
    known = {digest_path(path) for document in (value.document, *losers) for path in iter_paths((), document)}
    for digest in value.changes.keys() - known - value.removed:
        del value.changes[digest]


def _fold_old_changes(value: StampedValue) -> None:
    foldable = {
        digest: changes
        for digest, changes in value.changes.items()
        if digest not in value.removed and digest not in value.overruled
    }
    by_dot = {change.dot: change for changes in foldable.values() for change in changes if change is not OWN_CHANGE}
    old_changes = sorted(by_dot.values(), key=lambda change: (change.hlc, change.dot))[:-MAX_STAMPS]
    if not old_changes:
        return
    value.base = max(old_changes[-1], value.base, key=lambda change: change.hlc)
    old_dots = {change.dot for change in old_changes}
    for digest, changes in foldable.items():
        if all(change is not OWN_CHANGE and change.dot in old_dots for change in changes):
            del value.changes[digest]
