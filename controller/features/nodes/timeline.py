"""Derives what happened to a node by comparing its facts before and after a change. Nothing of it is stored."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from controller.fleet.facts import Facts, summarize_names, timestamp
from controller.fleet.lifecycle.updates import display_lifecycle, format_update
from controller.fleet.twin.drift import DriftAnalyzer, NodeDrift
from controller.fleet.twin.node import NODE_ASPECTS, NodeAt
from federation.events.aspects import (
    ACTUAL_STATE,
    ATTESTATION,
    LIFECYCLE,
    LINK_STATE,
    LOCAL_EVENT,
)
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Aspect, B, Key
from souverix.formatting import enum_field_name, enum_name
from souverix.known_good import OPEN_UPDATE_STATES, started_updates
from souverix.v1 import drift_pb2, history_pb2, node_pb2
from souverix.v1.history_pb2 import TimelineEvent

#: Most fields that an event names. It is one line of a table.
MAX_NAMED: Final = 5

#: Most updates of a component that are compared, each with each. Agents report three.
MAX_UPDATES: Final = 8

_NO_INPUT_OF_DRIFT: Final = (ATTESTATION, LIFECYCLE, LINK_STATE, LOCAL_EVENT)


@dataclass
class PastNode:
    """A node from `since_ms` to `until_ms` (ms since the epoch), during which its facts did not change."""

    facts: Facts
    #: None: it did not exist, or not in the domains that are asked for.
    at: NodeAt | None
    since_ms: int
    until_ms: int
    #: The aspects, also of policies and releases, whose values of this time are no longer known.
    lost: Collection[Aspect]

    def write(self, aspect: Aspect[B]) -> Write[B] | None:
        """Returns the winning write of an aspect, or None."""
        at = self.at
        return None if at is None else self.facts.winner(Key(at.home.domain, at.subject, aspect))

    def value(self, aspect: Aspect[B]) -> B | None:
        """Returns the value of an aspect, or None."""
        write = self.write(aspect)
        return None if write is None else write.body()

    @property
    def is_drift_lost(self) -> bool:
        """Tells whether something is no longer known from which drift is computed."""
        return any(aspect not in _NO_INPUT_OF_DRIFT for aspect in self.lost)

    @cached_property
    def drifts(self) -> list[NodeDrift]:
        """The drift at the start, and whenever time alone could change it. Empty if it is not known."""
        drifts, time_ms = [], self.since_ms
        while self.at is not None and not self.is_drift_lost and time_ms <= self.until_ms:
            drifts.append(DriftAnalyzer(self.facts, time_ms).drift_of(self.at))
            time_ms = drifts[-1].valid_until_ms
        return drifts


def drift_events(old: NodeDrift | None, new: NodeDrift) -> Iterator[TimelineEvent]:
    """Yields an event if the state of the drift has changed. `old` is None for a new node."""
    before = drift_pb2.DRIFT_STATE_UNKNOWN if old is None else old.state
    if new.state == before:
        return
    fields = {
        "differs": [each.field for each in new.objects],
        "not known": new.unknown,
        "waived": [each.field for each, _ in new.waived],
    }
    yield TimelineEvent(
        previous_state=enum_name(drift_pb2.DriftState.DESCRIPTOR, before),
        state=enum_name(drift_pb2.DriftState.DESCRIPTOR, new.state),
        text="; ".join(
            f"{word}: {summarize_names(names, MAX_NAMED)}"
            for word, names in fields.items()
            if names
        ),
    )


def _drift(old: PastNode, new: PastNode) -> Iterator[TimelineEvent]:
    if (
        new.at is None
        and old.drifts
        and (state := old.drifts[-1].state) != drift_pb2.DRIFT_STATE_UNKNOWN
    ):
        yield TimelineEvent(
            previous_state=enum_name(drift_pb2.DriftState.DESCRIPTOR, state),
            state="UNKNOWN",
            text="deleted or moved",
        )
    elif new.drifts and not old.is_drift_lost:
        yield from drift_events(old.drifts[-1] if old.drifts else None, new.drifts[0])


def _written(old: PastNode, new: PastNode, aspect: Aspect[B]) -> Write[B] | None:
    """Returns the write of an aspect that has come into force, unless a move has only copied it."""
    write = new.write(aspect)
    if new.at is None or write is None or write.event().HasField("moved_from"):
        return None
    before = old.facts.winner(Key(new.at.home.domain, write.subject, aspect))
    return None if before is not None and before.dot == write.dot else write


def _recorded(node: PastNode, write: Write[Any], field: str) -> TimelineEvent:
    """Returns the event of a recorded transition. `field` has its state."""
    body = write.body()
    return TimelineEvent(
        previous_state=enum_field_name(body, f"previous_{field}"),
        state=enum_field_name(body, field),
        text=body.reason,
        principal=write.principal,
        event_time=timestamp(min(hlc_to_ms(write.stamp), node.since_ms)),
    )


def _phase(old: PastNode, new: PastNode) -> Iterator[TimelineEvent]:
    before, after = (
        None if recorded is None else display_lifecycle(recorded, node.value(ACTUAL_STATE))
        for node, recorded in ((old, old.value(LIFECYCLE)), (new, new.value(LIFECYCLE)))
    )
    if after is None:
        return
    if (write := _written(old, new, LIFECYCLE)) is not None:
        event = _recorded(new, write, "phase")
        event.text = "; ".join(filter(None, dict.fromkeys((after.state, event.text, after.reason))))
    elif before is not None and before.phase != after.phase and ACTUAL_STATE not in old.lost:
        is_derived = after != new.value(LIFECYCLE)
        event = TimelineEvent(text=after.reason if is_derived else "its updates have ended")
    else:
        return
    event.state = enum_field_name(after, "phase")
    if before is not None:
        event.previous_state = enum_field_name(before, "phase")
    yield event


def _connectivity(old: PastNode, new: PastNode) -> Iterator[TimelineEvent]:
    if (write := _written(old, new, LINK_STATE)) is not None:
        yield _recorded(new, write, "mode")


def _attestation(old: PastNode, new: PastNode) -> Iterator[TimelineEvent]:
    if (write := _written(old, new, ATTESTATION)) is not None and not write.body().renewal:
        yield _recorded(new, write, "state")


def _local(old: PastNode, new: PastNode) -> Iterator[TimelineEvent]:
    if (write := _written(old, new, LOCAL_EVENT)) is not None:
        event = write.body()
        values = (f"{name}={value}" for name, value in sorted(event.values.items()))
        yield TimelineEvent(
            state=enum_field_name(event, "severity"),
            text=" ".join(filter(None, (f"{event.program}:", event.type, event.text, *values))),
            event_time=event.event_time if event.HasField("event_time") else None,
        )


def _updates(old: PastNode, new: PastNode) -> Iterator[TimelineEvent]:
    if ACTUAL_STATE in old.lost or _written(old, new, ACTUAL_STATE) is None:
        return
    before, after = (
        {}
        if report is None
        else {each.name: started_updates(each)[:MAX_UPDATES] for each in report.components}
        for report in (old.value(ACTUAL_STATE), new.value(ACTUAL_STATE))
    )
    for name in sorted({*before, *after}):
        for update, state, time in _update_steps(before.get(name, []), after.get(name, [])):
            reason = f": {update.reason}" if update.reason and state != "STARTED" else ""
            text = format_update(name, update) + reason
            yield TimelineEvent(component=name, state=state, text=text, event_time=time)


def _update_steps(
    before: list[node_pb2.ComponentUpdate], after: list[node_pb2.ComponentUpdate]
) -> Iterator[tuple[node_pb2.ComponentUpdate, str, Timestamp | None]]:
    """Yields the updates of a component that began or ended between two reports, newest first, with word and time."""
    ended = [each.start_time for each in before if each.state not in OPEN_UPDATE_STATES]
    begun = [each for each in before if each.state in OPEN_UPDATE_STATES]
    starts = [each.start_time for each in after]
    # A report has room for few updates. One behind all known ones is an old one that has come back into it.
    known = [starts.index(each.start_time) for each in before if each.start_time in starts]
    for update in after[: max(known, default=len(after)) + 1]:
        if update.start_time in ended:
            continue
        if update.state not in OPEN_UPDATE_STATES:
            yield update, enum_field_name(update, "state"), update.update_time
        if all(each.start_time != update.start_time for each in begun):
            yield update, "STARTED", update.start_time
    for update in begun:
        if update.start_time not in starts:
            yield update, "NO_LONGER_REPORTED", None


def change_time(old: PastNode, new: PastNode) -> Timestamp | None:
    """Returns the time of the report that came between two periods, by the node's clock; None if there is none."""
    write = _written(old, new, ACTUAL_STATE)
    return write.body().report_time if write and write.body().HasField("report_time") else None


class Source(NamedTuple):
    """The aspects of a node that one kind of event needs, and what yields such events, newest first."""

    aspects: Collection[Aspect]
    events: Callable[[PastNode, PastNode], Iterator[TimelineEvent]]


#: Effects come before their causes, because a timeline runs backwards.
SOURCES: Final = {
    history_pb2.EVENT_KIND_DRIFT: Source({*NODE_ASPECTS} - {*_NO_INPUT_OF_DRIFT}, _drift),
    history_pb2.EVENT_KIND_PHASE: Source((LIFECYCLE, ACTUAL_STATE), _phase),
    history_pb2.EVENT_KIND_UPDATE: Source((ACTUAL_STATE,), _updates),
    history_pb2.EVENT_KIND_ATTESTATION: Source((ATTESTATION,), _attestation),
    history_pb2.EVENT_KIND_LOCAL: Source((LOCAL_EVENT,), _local),
    history_pb2.EVENT_KIND_CONNECTIVITY: Source((LINK_STATE,), _connectivity),
}
