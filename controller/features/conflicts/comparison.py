"""Compares the values of a conflict with their common version, and merges them if their changes do not overlap.

Each write names the writes that its writer had seen, so the common version is the newest write that all sides had seen.
It is read from the log. Nothing extra is stored or replicated, and compaction eventually removes it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Sequence
from functools import reduce
from itertools import islice
from typing import Any, Final, NamedTuple

from google.protobuf.json_format import MessageToDict, ParseDict

from controller.fleet.audit.changes import changes_between, truncate_value
from controller.fleet.facts import Facts, exists, find_node_home
from controller.fleet.three_way_merge import Document, Path, merge_documents
from controller.fleet.twin.fields import (
    check_desired_state,
    check_domain_spec,
    check_labels,
    check_node_spec,
    check_policy_spec,
    check_size,
)
from controller.readmodel.lineage import EventRef, merge_writes
from controller.replica.replica import Replica
from controller.rpc.past import HistoryReader, ReadLimitExceeded
from controller.rpc.rules.table import RULES
from federation.errors import InvalidWrite
from federation.events.aspects import (
    CONFLICT,
    DESIRED_STATE,
    DOMAIN_SPEC,
    EXISTENCE,
    NODE_SPEC,
    POLICY,
)
from federation.events.causality import CausalContext, covers, join, meet
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Dot, Key, Origin
from federation.events.merge import pick_winner
from souverix.internal.v1 import event_pb2
from souverix.v1 import conflict_pb2

#: Maximum number of values that are compared.
MAX_SIDES: Final = 16

#: Maximum number of changes listed for one value, and of overlapping fields.
MAX_LISTED: Final = 100

#: The validators of the aspects in which any fields can be merged. In other aspects only labels can be: for example,
#: one side's role combined with the other side's members would grant access that nobody approved.
_VALIDATORS: Final[dict[Aspect, Callable[[Any], None]]] = {
    NODE_SPEC: check_node_spec,
    DESIRED_STATE: check_desired_state,
    POLICY: check_policy_spec,
    DOMAIN_SPEC: check_domain_spec,
}

_NOT_RETAINED: Final = "the common version is not retained at this controller"


class Comparison(NamedTuple):
    """The outcome of comparing a conflict's values."""

    message: conflict_pb2.ConflictComparison
    #: The validated value with the changes of all sides, or None if `message.merge_blocker` is set.
    merged: Any = None


class _Blocker(Exception):
    """The values cannot be compared or merged. The message tells the user why."""


async def compare(replica: Replica, conflict_id: str) -> Comparison:
    """Compares the values of a recorded conflict. Raises `LogError`."""
    state = replica.state
    key, record = state.conflicts.recorded[conflict_id]
    dots = [
        Dot(Origin(each.controller, each.incarnation), each.sequence)
        for each in record.body_as(CONFLICT).siblings
    ]
    message, history = conflict_pb2.ConflictComparison(), _History(replica, key)
    try:
        sides = await history.sides(dots)
        base = await history.value_at(reduce(meet, (side.context for side in sides)))
        message.base_retained = True
        for side in sides:
            message.sides.add(
                controller=side.origin.controller,
                sequence=side.sequence,
                diff=await asyncio.to_thread(_diff, key.aspect, base, side.body()),
            )
        if state.conflicts.open_keys.get(key) != conflict_id:
            current = state.winner(key)
            if current and not (key in state.conflicts.open_keys or resource_blocker(state, key)):
                value = current.body()
                message.resolution = await _resolution(history, base, sides, value)
                message.current.CopyFrom(await asyncio.to_thread(_diff, key.aspect, base, value))
            raise _Blocker("the conflict is resolved")
        if blocker := resource_blocker(state, key):
            raise _Blocker(blocker)
        document, overlaps = await _merge_sides(history, sides)
        if overlaps:
            fields = [_field_name(key.aspect, path) for path in sorted(overlaps)[:MAX_LISTED]]
            message.overlapping_fields.extend(fields)
            raise _Blocker(f"the changes overlap in {truncate_value(', '.join(fields))}")
        merged = await asyncio.to_thread(_validated, key.aspect, document, base, sides)
    except _Blocker as error:
        message.merge_blocker = str(error)
        return Comparison(message)
    message.merged.CopyFrom(await asyncio.to_thread(_diff, key.aspect, base, merged))
    return Comparison(message, merged)


def resource_blocker(facts: Facts, key: Key) -> str:
    """Returns why no values of `key` can be merged now, whatever their content, or an empty string."""
    domain, subject, aspect = key
    if aspect == EXISTENCE:
        return "one side deleted the resource, and another side changed or created it"
    has_labels = "labels" in aspect.message.DESCRIPTOR.fields_by_name
    if aspect not in _VALIDATORS and not (aspect in RULES and has_labels):
        return f"{aspect} values cannot be merged"
    home = find_node_home(facts, subject, lived_in=domain)
    if home is not None and home.domain != domain:
        return f"the node has left domain {domain}"
    if facts.siblings(Key(domain, subject, EXISTENCE)) and not exists(facts, domain, subject):
        return "the resource is deleted"
    return ""


class _History:
    """Reads the writes of one key. Its methods raise `_Blocker` if a write that they need is unavailable."""

    def __init__(self, replica: Replica, key: Key) -> None:
        self._key = key
        self._state = replica.state
        self._reader = HistoryReader(replica)

    async def sides(self, dots: Sequence[Dot]) -> list[Write]:
        """Returns the conflicting writes."""
        if not 2 <= len(dots) <= MAX_SIDES:
            raise _Blocker(f"only conflicts of 2 to {MAX_SIDES} values are compared")
        sides = await self._retained(dots)
        if len(sides) < len(dots):
            raise _Blocker(_NOT_RETAINED)
        # The context of such a write does not describe the version that its writer edited.
        if any(event_pb2.Event.FromString(side.raw).HasField("moved_from") for side in sides):
            raise _Blocker("the common version is unknown, because the node moved between domains")
        return sides

    async def value_at(self, context: CausalContext) -> Any:
        """Returns the effective value after the writes in `context`. It is empty before the first write."""
        if not context:
            return self._key.aspect.message()
        newest = merge_writes(await self._retained(context))
        # A compacted write does not matter if a retained one has replaced it.
        known = join((write.context, write.dot) for write in newest)
        if not all(covers(known, dot) for dot in context):
            raise _Blocker(_NOT_RETAINED)
        return pick_winner(self._key, newest, self._state.rank).body()

    async def _retained(self, dots: Sequence[Dot]) -> list[Write]:
        try:
            events = [await self._reader.event(EventRef(self._key, dot)) for dot in dots]
        except ReadLimitExceeded as error:
            raise _Blocker("the history of the resource is too large to read") from error
        return [event.write for event in events if event is not None]


async def _merge_sides(history: _History, sides: Sequence[Write]) -> tuple[Document, set[Path]]:
    """Merges one side at a time, each from the newest version that it shares with the sides before it.

    Two of three sides may share a change that one of them then reverted. From the version common to all three, the
    revert would be invisible, and so be lost.
    """
    document = await asyncio.to_thread(_document, sides[0].body())
    overlaps: set[Path] = set()
    for index, side in enumerate(sides[1:], 1):
        seen = join((each.context, each.dot) for each in sides[:index])
        base = await asyncio.to_thread(_document, await history.value_at(meet(seen, side.context)))
        theirs = await asyncio.to_thread(_document, side.body())
        document, paths = await asyncio.to_thread(merge_documents, base, document, theirs)
        overlaps.update(paths)
    return document, overlaps


async def _resolution(history: _History, base: Any, sides: Sequence[Write], current: Any) -> str:
    """Describes how the current value relates to the values of a resolved conflict."""
    for side in sides:
        if side.body() == current:
            return f"the current value is the one written at {side.origin.controller}"
    with contextlib.suppress(_Blocker):
        document, overlaps = await _merge_sides(history, sides)
        merged = await asyncio.to_thread(_validated, sides[0].aspect, document, base, sides)
        if not overlaps and merged == current:
            return "the current value merges the changes of all sides"
    return "a later write replaced the conflicting values"


def _document(value: Any) -> Document:
    """Returns the fields of a value that users write. Raises `_Blocker` if the conversion would lose any."""
    document = MessageToDict(value, preserving_proto_field_name=True)
    if ParseDict(document, type(value)()) != value:
        raise _Blocker("a value has fields that this controller's version does not know")
    document.pop("config_hash", None)
    # The JSON mapping omits empty maps, but removing the last label must not overlap with adding another one.
    for field in value.DESCRIPTOR.fields:
        if field.message_type and field.message_type.GetOptions().map_entry:
            document.setdefault(field.name, {})
    return document


def _validated(aspect: Aspect, document: Document, base: Any, sides: Sequence[Write]) -> Any:
    """Returns a merged document as the value to store. Raises `_Blocker` if an update would not accept it."""
    no_labels = {"labels": None}
    if aspect not in _VALIDATORS and all(
        _document(side.body()) | no_labels != document | no_labels for side in sides
    ):
        raise _Blocker(f"only the labels of {aspect} values can be merged")
    value = ParseDict(document, aspect.message())
    try:
        check_size(value, "spec")
        check_labels(document.get("labels", {}), "spec")
        if aspect in _VALIDATORS:
            _VALIDATORS[aspect](value)
    except InvalidWrite as error:
        raise _Blocker(f"the merged value is invalid: {error}") from error
    return value


def _diff(aspect: Aspect, base: Any, value: Any) -> conflict_pb2.ConflictDiff:
    diff = conflict_pb2.ConflictDiff()
    changes = (
        each for each in changes_between(aspect, base, value) if each[0] != f"{aspect}.config_hash"
    )
    for field, old, new in islice(changes, MAX_LISTED):
        diff.changes.add(field=field, old_value=old, new_value=new)
    diff.omitted_change_count = sum(1 for _ in changes)
    return diff


def _field_name(aspect: Aspect, path: Path) -> str:
    """Formats a path the way `changes_between` does."""
    return truncate_value(
        ".".join(json.dumps(name) if "." in name else name for name in (aspect, *path))
    )
