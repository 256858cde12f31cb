"""Compares the values of a conflict with their common ancestor, and merges them if their changes do not overlap.

This is a three-way merge as in version control, applied to fields instead of lines. Invariant: a merged value contains
every side's changes and passes the validators for its aspect. Otherwise no merge is offered, and `merge_blocker`
explains why. For example:

    common ancestor  channel=1   power=20
    side A           channel=36  power=20
    side B           channel=1   power=30
    merged           channel=36  power=30

If side B had also set channel=40, the changes would overlap and a user would have to choose one side.

The causal context of a write identifies the writes that its author had seen, so the common ancestor is the newest write
in the contexts of all sides. The ancestor is read from the event log. Nothing extra is stored or replicated, so a
conflict can no longer be merged once compaction has removed the ancestor.
"""

import asyncio
import contextlib
import json
from collections.abc import Callable, Sequence
from functools import reduce
from itertools import islice
from typing import Any, Final, NamedTuple

from google.protobuf.json_format import MessageToDict

from controller.fleet.audit.changes import changes_between, truncate_value
from controller.fleet.state_view import StateView, exists, find_node_placement
from controller.fleet.twin.fields import check_desired_state, check_domain_spec, check_policy_spec
from controller.readmodel.lineage import EventRef, merge_writes
from controller.replica.replica import Replica
from controller.rpc.admission.table import RULES
from controller.rpc.history import HistoryReader, ReadLimitExceeded
from federation.errors import InvalidWrite
from federation.events.aspects import CONFLICT, DESIRED_STATE, DOMAIN_SPEC, EXISTENCE, NODE_SPEC, POLICY
from federation.events.causality import CausalContext, covers, join, meet
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Dot, Key, Origin
from federation.events.merge import pick_winner
from federation.limits.nodes import check_node_spec
from federation.limits.values import check_labels, check_size
from souverix.internal.v1 import event_pb2
from souverix.protojson import parse_message
from souverix.three_way_merge import Document, Path, merge_documents
from souverix.v1 import conflict_pb2

#: Maximum number of values that are compared.
MAX_SIDES: Final = 16

#: Maximum number of changes listed for one value, and of overlapping fields.
MAX_LISTED_CHANGES: Final = 100

#: Validators for the aspects whose fields can all be merged. In other aspects only labels are merged: for example, one
#: side's role combined with the other side's members would grant access that nobody approved.
_VALIDATORS: Final[dict[Aspect, Callable[[Any], None]]] = {
    NODE_SPEC: check_node_spec,
    DESIRED_STATE: check_desired_state,
    POLICY: check_policy_spec,
    DOMAIN_SPEC: check_domain_spec,
}

_NOT_RETAINED: Final = "the common base version is not retained on this controller"


class ComparisonResult(NamedTuple):
    """The outcome of comparing a conflict's values."""

    message: conflict_pb2.ConflictComparison
    #: The validated value with the changes of all sides, or None if `message.merge_blocker` is set.
    merged: Any = None


class _MergeBlocked(Exception):
    """The values cannot be compared or merged. The message tells the user why."""


async def compare_conflict(replica: Replica, conflict_id: str) -> ComparisonResult:
    """Compares the values of a recorded conflict. Raises `LogError`."""
    state = replica.state
    key, record = state.conflicts.recorded[conflict_id]
    dots = [
        Dot(Origin(sibling.controller, sibling.incarnation), sibling.sequence)
        for sibling in record.body_as(CONFLICT).siblings
    ]
    message, history = conflict_pb2.ConflictComparison(), _KeyHistory(replica, key)
    try:
        sides = await history.read_sides(dots)
        base = await history.get_value(reduce(meet, (side.context for side in sides)))
        message.base_retained = True
        for side in sides:
            message.sides.add(
                controller=side.origin.controller,
                sequence=side.sequence,
                diff=await asyncio.to_thread(_build_diff, key.aspect, base, side.body()),
            )
        if state.conflicts.open_keys.get(key) != conflict_id:
            winning_write = state.winner(key)
            if winning_write and not (key in state.conflicts.open_keys or find_merge_blocker(state, key)):
                value = winning_write.body()
                message.resolution = await _describe_resolution(history, base, sides, value)
                message.current.CopyFrom(await asyncio.to_thread(_build_diff, key.aspect, base, value))
            raise _MergeBlocked("the conflict is resolved")
        if blocker := find_merge_blocker(state, key):
            raise _MergeBlocked(blocker)
        document, overlaps = await _merge_sides(history, sides)
        if overlaps:
            fields = [_format_field_path(key.aspect, path) for path in sorted(overlaps)[:MAX_LISTED_CHANGES]]
            message.overlapping_fields.extend(fields)
            raise _MergeBlocked(f"the changes overlap in {truncate_value(', '.join(fields))}")
        merged_value = await asyncio.to_thread(_to_validated_value, key.aspect, document, base, sides)
    except _MergeBlocked as error:
        message.merge_blocker = str(error)
        return ComparisonResult(message)
    message.merged.CopyFrom(await asyncio.to_thread(_build_diff, key.aspect, base, merged_value))
    return ComparisonResult(message, merged_value)


def find_merge_blocker(state_view: StateView, key: Key) -> str:
    """Returns why the resource at `key` cannot be merged regardless of its values, or an empty string if it can be."""
    domain, subject, aspect = key
    if aspect == EXISTENCE:
        return "one side deleted the resource, and another side changed or created it"
    has_labels = "labels" in aspect.message.DESCRIPTOR.fields_by_name
    if aspect not in _VALIDATORS and not (aspect in RULES and has_labels):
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
        return pick_winner(self._key, latest_writes, self._state.rank).body()

    async def _read_retained(self, dots: Sequence[Dot]) -> list[Write]:
        try:
            events = [await self._reader.read_event(EventRef(self._key, dot)) for dot in dots]
        except ReadLimitExceeded as error:
            raise _MergeBlocked("the history of the resource is too large to read") from error
        return [event.write for event in events if event is not None]


async def _merge_sides(history: _KeyHistory, sides: Sequence[Write]) -> tuple[Document, set[Path]]:
    """Merges the sides one at a time, each against the newest version that it shares with the preceding sides.

    A single base is not enough. Two of three sides may share a change that one of them later reverted. Relative to the
    version common to all three, that revert is invisible and would be lost.
    """
    document = await asyncio.to_thread(_to_document, sides[0].body())
    overlaps: set[Path] = set()
    for index, side in enumerate(sides[1:], 1):
        merged_context = join((earlier.context, earlier.dot) for earlier in sides[:index])
        base_document = await asyncio.to_thread(
            _to_document, await history.get_value(meet(merged_context, side.context))
        )
        side_document = await asyncio.to_thread(_to_document, side.body())
        document, paths = await asyncio.to_thread(merge_documents, base_document, document, side_document)
        overlaps.update(paths)
    return document, overlaps


async def _describe_resolution(history: _KeyHistory, base: Any, sides: Sequence[Write], current_value: Any) -> str:
    """Describes how the current value relates to the values of a resolved conflict."""
    for side in sides:
        if side.body() == current_value:
            return f"the current value was written at {side.origin.controller}"
    with contextlib.suppress(_MergeBlocked):
        document, overlaps = await _merge_sides(history, sides)
        merged_value = await asyncio.to_thread(_to_validated_value, sides[0].aspect, document, base, sides)
        if not overlaps and merged_value == current_value:
            return "the current value merges the changes of all sides"
    return "a later write replaced the conflicting values"


def _to_document(value: Any) -> Document:
    """Converts a value to a dict of its user-editable fields. Raises `_MergeBlocked` if fields would be lost."""
    document = MessageToDict(value, preserving_proto_field_name=True)
    if parse_message(document, type(value)()) != value:
        raise _MergeBlocked("a value has fields that this controller version does not support")
    document.pop("config_hash", None)
    # The JSON mapping omits empty maps, but removing the last label must not overlap with adding another one.
    for field in value.DESCRIPTOR.fields:
        if field.message_type and field.message_type.GetOptions().map_entry:
            document.setdefault(field.name, {})
    return document


def _to_validated_value(aspect: Aspect, document: Document, base: Any, sides: Sequence[Write]) -> Any:
    """Converts a merged document to the value to store. Raises `_MergeBlocked` if the value fails validation."""
    no_labels = {"labels": None}
    if aspect not in _VALIDATORS and all(
        _to_document(side.body()) | no_labels != document | no_labels for side in sides
    ):
        raise _MergeBlocked(f"only the labels of {aspect} values can be merged")
    value = parse_message(document, aspect.message())
    try:
        check_size(value, "spec")
        check_labels(document.get("labels", {}), "spec")
        if aspect in _VALIDATORS:
            _VALIDATORS[aspect](value)
    except InvalidWrite as error:
        raise _MergeBlocked(f"the merged value is invalid: {error}") from error
    return value


def _build_diff(aspect: Aspect, base: Any, value: Any) -> conflict_pb2.ConflictDiff:
    diff = conflict_pb2.ConflictDiff()
    changes = (change for change in changes_between(aspect, base, value) if change[0] != f"{aspect}.config_hash")
    for field, old, new in islice(changes, MAX_LISTED_CHANGES):
        diff.changes.add(field=field, old_value=old, new_value=new)
    diff.omitted_change_count = sum(1 for _ in changes)
    return diff


def _format_field_path(aspect: Aspect, path: Path) -> str:
    """Formats a path the way `changes_between` does."""
    return truncate_value(".".join(json.dumps(name) if "." in name else name for name in (aspect, *path)))
