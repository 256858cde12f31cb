"""Compares the values of a conflict with their common ancestor, and merges whole values whose changes do not overlap.

Stamped values have already been merged as far as possible. For other values, such as writes by release 0.1.0, the
common ancestor shows what each side changed (`keep_both.py`). Invariant: a merged value contains every side's changes
and is valid. Otherwise no merge is offered, and `merge_blocker` explains why. For example:

    common ancestor  channel=1   power=20
    side A           channel=36  power=20
    side B           channel=1   power=30
    merged           channel=36  power=30

If side B had also set channel=40, the changes would overlap and a user would have to choose one side.

The causal context of a write identifies the writes that its author had seen, so the common ancestor is the newest write
in the contexts of all sides. The ancestor is read from the event log. Nothing extra is stored or replicated, so whole
values can no longer be merged once compaction has removed the ancestor.
"""

import asyncio
import contextlib
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from itertools import islice
from typing import Any, Final, NamedTuple

from controller.features.conflicts.keep_both import merge_edits
from controller.features.conflicts.messages import read_full_record
from controller.fleet.audit.changes import Change, changes_between
from controller.fleet.conflicts import flatten_fields, format_field, format_fields, summarize_fields
from controller.fleet.state_view import StateView, exists, find_node_placement
from controller.readmodel.lineage import EventRef, merge_writes
from controller.replica.replica import Replica
from controller.rpc.admission.table import RULES
from controller.rpc.history import HistoryReader, ReadLimitExceeded
from federation.errors import InvalidWrite
from federation.events.aspects import EXISTENCE, ROLE_BINDING
from federation.events.causality import CausalContext, covers, join, meet
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Dot, Key, Origin
from federation.fields.documents import STAMPED_ASPECTS, Document, Path, copy_field, format_path, is_within, to_document
from federation.fields.join import merge_fields
from federation.fields.validation import Violation, find_violation
from federation.fields.values import read_value
from federation.limits.values import check_labels, check_size
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.v1 import conflict_pb2

#: Maximum number of values that are compared.
MAX_SIDES: Final = 16

#: Maximum number of changes listed for one value.
MAX_LISTED_CHANGES: Final = 100

_MERGED: Final = "the current value merges the changes of all sides"
_RESOLVED: Final = "the conflict is resolved"
_NOT_RETAINED: Final = "the common base version is not retained on this controller"


class ComparisonResult(NamedTuple):
    """The outcome of comparing a conflict's values."""

    message: conflict_pb2.ConflictComparison
    #: The value with the changes of all sides. None if the conflict is not open, or `message.merge_blocker` is set.
    merged: Any = None


class _MergeBlocked(Exception):
    """The values cannot be compared or merged. The message tells the user why."""

    def __init__(self, message: str, overlapping_fields: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.overlapping_fields = overlapping_fields


async def compare_conflict(replica: Replica, conflict_id: str) -> ComparisonResult:
    """Compares the values of a recorded conflict. Raises `LogError`."""
    state = replica.state
    key, _ = state.conflicts.recorded[conflict_id]
    record = read_full_record(state, conflict_id)
    message, history = conflict_pb2.ConflictComparison(), _KeyHistory(replica, key)
    sides, base = [], None
    try:
        sides = await history.read_sides(_list_side_dots(state, key, record))
        base = await history.get_value(reduce(meet, (side.context for side in sides)))
    except _MergeBlocked as error:
        message.base_blocker = str(error)
    else:
        message.base_retained = True
        for value, side in zip(record.siblings, sides, strict=True):
            diff = await asyncio.to_thread(_build_diff, key.aspect, base, side.body())
            message.sides.add(controller=value.controller, sequence=value.sequence, diff=diff)
    if state.conflicts.open_keys.get(key) != conflict_id:
        current_value = None if find_merge_blocker(state, key) else key.read(state)
        if record.fields and current_value is not None:
            fields = await asyncio.to_thread(list, _iter_current_fields(key.aspect, record, current_value))
            message.current_fields.extend(fields)
        if key in state.conflicts.open_keys or current_value is None:
            message.merge_blocker = message.base_blocker or _RESOLVED
            return ComparisonResult(message)
        if message.base_retained:
            message.resolution = await _describe_resolution(history, record, sides, current_value)
            message.current.CopyFrom(await asyncio.to_thread(_build_diff, key.aspect, base, current_value))
        if not record.merged:
            message.merge_blocker = message.base_blocker or _RESOLVED
        elif message.base_retained:
            message.merged.CopyFrom(message.current)
        return ComparisonResult(message)
    try:
        if blocker := find_merge_blocker(state, key):
            raise _MergeBlocked(blocker)
        if merge := merge_fields(key, state.siblings(key), state.rank):
            _require_clean_merge(key.aspect, [conflict.path for conflict in merge.conflicts], merge.violation)
        if message.base_blocker:
            raise _MergeBlocked(message.base_blocker)
        merged_value = await history.merge_whole_values(sides)
    except _MergeBlocked as error:
        message.merge_blocker = str(error)
        message.overlapping_fields.extend(error.overlapping_fields)
        return ComparisonResult(message)
    message.merged.CopyFrom(await asyncio.to_thread(_build_diff, key.aspect, base, merged_value))
    return ComparisonResult(message, merged_value)


def _list_side_dots(state: FederationState, key: Key, record: records_pb2.ConflictRecord) -> list[Dot]:
    """Returns the write that shows each side's changes.

    A record names the writes that changed the contested fields. A side may have changed other fields after that.
    """
    is_open = state.conflicts.open_keys.get(key) == record.conflict_id
    siblings = state.siblings(key) if is_open and record.fields else ()
    latest_dots = {write.origin: write.dot for write in siblings if not write.has_overruled}
    dots = [Dot(Origin(value.controller, value.incarnation), value.sequence) for value in record.siblings]
    return [latest_dots.get(dot.origin, dot) for dot in dots]


def find_merge_blocker(state_view: StateView, key: Key) -> str:
    """Returns why the resource at `key` cannot be merged regardless of its values, or an empty string if it can be."""
    domain, subject, aspect = key
    if aspect == EXISTENCE:
        return "one side deleted the resource, and another side changed or created it"
    has_labels = "labels" in aspect.message.DESCRIPTOR.fields_by_name
    if aspect not in STAMPED_ASPECTS and not (aspect in RULES and has_labels):
        return f"{aspect} values cannot be merged"
    placement = find_node_placement(state_view, subject, lived_in=domain)
    if placement is not None and placement.domain != domain:
        return f"the node has moved out of domain {domain}"
    if state_view.siblings(Key(domain, subject, EXISTENCE)) and not exists(state_view, domain, subject):
        return "the resource has been deleted"
    return ""


class _KeyHistory:
    """Reads the writes of one key. Its methods raise `_MergeBlocked` if a write that they need is unavailable."""

    def __init__(self, replica: Replica, key: Key) -> None:
        self._key = key
        self._state = replica.state
        self._reader = HistoryReader(replica)

    async def read_sides(self, dots: Sequence[Dot]) -> list[Write]:
        """Returns the conflicting writes."""
        if not 2 <= len(dots) <= MAX_SIDES:
            raise _MergeBlocked(f"only conflicts with 2 to {MAX_SIDES} values can be compared")
        sides = await self._read_retained(dots)
        if len(sides) < len(dots):
            raise _MergeBlocked(_NOT_RETAINED)
        # The context of a write copied from another domain does not identify the version that its author edited.
        if any(event_pb2.Event.FromString(side.raw).HasField("moved_from") for side in sides):
            raise _MergeBlocked("the common base version is unknown because the node moved between domains")
        return sides

    async def get_value(self, context: CausalContext) -> Any:
        """Returns the effective value after the writes in `context`. It is empty before the first write."""
        if not context:
            return self._key.aspect.message()
        latest_writes = merge_writes(await self._read_retained(context))
        # A compacted write does not matter if a retained one has replaced it.
        retained_context = join((write.context, write.dot) for write in latest_writes)
        if not all(covers(retained_context, dot) for dot in context):
            raise _MergeBlocked(_NOT_RETAINED)
        return self.read_value(latest_writes)

    def read_value(self, siblings: Sequence[Write]) -> Any:
        """Returns the value that readers get from concurrent writes."""
        return read_value(self._key, tuple(siblings), self._state.rank).body()

    async def merge_whole_values(self, sides: Sequence[Write]) -> Any:
        """Merges the sides one at a time, each against the newest version that it shares with the preceding sides.

        A single base is not enough. Two of three sides may share a change that one of them later reverted. Relative to
        the version common to all three, that revert is invisible and would be lost.
        """
        aspect, value = self._key.aspect, sides[0].body()
        overlaps: set[Path] = set()
        for index, side in enumerate(sides[1:], 1):
            merged_context = join((earlier.context, earlier.dot) for earlier in sides[:index])
            base = await self.get_value(meet(merged_context, side.context))
            merge = await asyncio.to_thread(merge_edits, self._key, base, value, side.body())
            if merge is None:
                raise _MergeBlocked("a value has fields that this controller version does not support")
            value = merge.value.body()
            overlaps.update(conflict.path for conflict in merge.conflicts)
        # A merge tolerates a limit that one of its inputs breaks, and an intermediate result is such an input.
        violation = await asyncio.to_thread(find_violation, aspect, value, [side.body() for side in sides])
        _require_clean_merge(aspect, sorted(overlaps), violation)
        if aspect not in STAMPED_ASPECTS:
            await asyncio.to_thread(_check_label_merge, aspect, value, sides)
        return value

    async def _read_retained(self, dots: Sequence[Dot]) -> list[Write]:
        try:
            events = [await self._reader.read_event(EventRef(self._key, dot)) for dot in dots]
        except ReadLimitExceeded as error:
            raise _MergeBlocked("the history of the resource is too large to read") from error
        return [event.write for event in events if event is not None]


def _require_clean_merge(aspect: Aspect, overlaps: Sequence[Path], violation: Violation | None) -> None:
    """Raises `_MergeBlocked` if a merge overrules a change, or its result is invalid."""
    if overlaps:
        raise _MergeBlocked(
            f"the changes overlap in {summarize_fields(aspect, overlaps)}", format_fields(aspect, overlaps)
        )
    if violation:
        raise _MergeBlocked(f"the merged value is invalid: {violation.message}")


def _check_label_merge(aspect: Aspect, value: Any, sides: Sequence[Write]) -> None:
    """Raises `_MergeBlocked` unless `value` is one side's value with valid labels.

    In a kind that does not merge by field, the other fields belong together, like an artifact's digest and signature.
    """
    if _without_labels(value) not in (_without_labels(side.body()) for side in sides):
        raise _MergeBlocked(f"only the labels of {aspect} values can be merged")
    try:
        check_size(value, "spec")
        check_labels(value.labels, "spec")
    except InvalidWrite as error:
        raise _MergeBlocked(f"the merged value is invalid: {error}") from error


def _without_labels(value: Any) -> Document:
    return {path: field for path, field in to_document(value).items() if not is_within(path, ("labels",))}


async def _describe_resolution(
    history: _KeyHistory, record: records_pb2.ConflictRecord, sides: Sequence[Write], current_value: Any
) -> str:
    """Describes how the current value relates to the values of a resolved conflict."""
    if record.merged:
        return _MERGED if history.read_value(sides) == current_value else "a later write changed the merged value"
    for value, side in zip(record.siblings, sides, strict=True):
        if side.body() == current_value:
            return f"the current value was written at {value.controller}"
        if value.event and getattr(event_pb2.Event.FromString(value.event), record.aspect) == current_value:
            return f"the contested fields have the values from {value.controller}"
    with contextlib.suppress(_MergeBlocked):
        if await history.merge_whole_values(sides) == current_value:
            return _MERGED
    return "a later write replaced the conflicting values"


def _iter_current_fields(
    aspect: Aspect, record: records_pb2.ConflictRecord, current_value: Any
) -> Iterator[conflict_pb2.ConflictFieldValue]:
    """Yields the current value of each field that was contested, with the sides that had this value."""
    sides = [
        (value.controller, getattr(event_pb2.Event.FromString(value.event), aspect))
        for value in record.siblings
        if value.event
    ]
    bodies = (current_value, *(body for _, body in sides))
    paths = {format_path(path): path for body in bodies for path in flatten_fields(body)}
    for path in filter(None, map(paths.get, record.fields)):
        fields = flatten_fields(current_value, path)
        yield conflict_pb2.ConflictFieldValue(
            field=format_field(aspect, path),
            value=_format_field_value(aspect, current_value, path) if path in fields else "",
            controllers=sorted({controller for controller, body in sides if flatten_fields(body, path) == fields}),
        )


def _format_field_value(aspect: Aspect, body: Any, path: Path) -> str:
    only_field = aspect.message()
    copy_field(only_field, body, path)
    values = [new for _, _, new in islice(changes_between(aspect, None, only_field), 2)]
    return values[0] if len(values) == 1 else "{...}"


def build_restore_diff(aspect: Aspect, current_value: Any, restored_value: Any) -> conflict_pb2.ConflictDiff:
    """Returns what restoring a value changes.

    A role binding's role and members are always listed, because a change to either grants the one to the other.
    """
    changes = list(changes_between(aspect, current_value, restored_value))
    if aspect == ROLE_BINDING:
        unchanged_fields = {f"{aspect}.role", f"{aspect}.members"} - {field for field, _, _ in changes}
        values = changes_between(aspect, None, restored_value)
        changes = [(field, value, value) for field, _, value in values if field in unchanged_fields] + changes
    return _list_changes(aspect, changes)


def _build_diff(aspect: Aspect, base: Any, value: Any) -> conflict_pb2.ConflictDiff:
    return _list_changes(aspect, changes_between(aspect, base, value))


def _list_changes(aspect: Aspect, all_changes: Iterable[Change]) -> conflict_pb2.ConflictDiff:
    diff = conflict_pb2.ConflictDiff()
    changes = (change for change in all_changes if change[0] != f"{aspect}.config_hash")
    for field, old, new in islice(changes, MAX_LISTED_CHANGES):
        diff.changes.add(field=field, old_value=old, new_value=new)
    diff.omitted_change_count = sum(1 for _ in changes)
    return diff
