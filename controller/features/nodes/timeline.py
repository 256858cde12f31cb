"""Derives timeline events by comparing a node's records before and after each change. The events are not stored."""

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from controller.fleet.lifecycle.updates import display_lifecycle, format_update
from controller.fleet.state_view import StateView, is_retired, summarize_names, timestamp
from controller.fleet.twin.drift import DriftAnalyzer, NodeDrift
from controller.fleet.twin.node import NODE_ASPECTS, LocatedNode
from federation.events.aspects import ACTUAL_STATE, ATTESTATION, LIFECYCLE, LINK_STATE, LOCAL_EVENT
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from souverix.formatting import enum_field_name, enum_name
from souverix.known_good import OPEN_UPDATE_STATES, started_updates
from souverix.v1 import drift_pb2, history_pb2, node_pb2
from souverix.v1.history_pb2 import TimelineEvent

#: Maximum number of fields listed in an event, which must fit in one table row.
MAX_LISTED: Final = 5

#: Maximum number of updates per component to compare pairwise. Agents report three.
MAX_UPDATES: Final = 8

_NON_DRIFT_ASPECTS: Final = (ATTESTATION, LIFECYCLE, LINK_STATE, LOCAL_EVENT)


@dataclass
class HistoricalNode:
    """A node's state from `since_ms` to `until_ms` (since the epoch), an interval in which its records did not
    change.
    """

    state_view: StateView
    #: The node's location, or None if it did not exist in the requested domains.
    location: LocatedNode | None
    since_ms: int
    until_ms: int
    #: The node, policy and release aspects whose values for this interval are no longer in the event log.
    missing_aspects: Collection[Aspect]

    def winning_write[B](self, aspect: Aspect[B]) -> Write[B] | None:
        """Returns the winning write of an aspect, or None."""
        location = self.location
        return (
            None
            if location is None
            else self.state_view.winner(Key(location.placement.domain, location.subject, aspect))
        )

    def value[B](self, aspect: Aspect[B]) -> B | None:
        """Returns the value of an aspect, or None."""
        write = self.winning_write(aspect)
        return None if write is None else write.body()

    @property
    def is_drift_unknown(self) -> bool:
        """Whether an input to the drift computation is no longer in the event log, or its domain is retired."""
        if self.location is not None and is_retired(self.state_view, self.location.placement.domain):
            return True
        return any(aspect not in _NON_DRIFT_ASPECTS for aspect in self.missing_aspects)

    @cached_property
    def drifts(self) -> list[NodeDrift]:
        """The drift at the start of the interval and at each time it could change without a write. Empty if unknown."""
        drifts, time_ms = [], self.since_ms
        while self.location is not None and not self.is_drift_unknown and time_ms <= self.until_ms:
            drifts.append(DriftAnalyzer(self.state_view, time_ms).compute_drift(self.location))
            time_ms = drifts[-1].valid_until_ms
        return drifts


def compare_drift(old: NodeDrift | None, new: NodeDrift) -> Iterator[TimelineEvent]:
    """Yields an event if the drift state changed. `old` is None for a new node."""
    previous_state = drift_pb2.DRIFT_STATE_UNKNOWN if old is None else old.state
    if new.state == previous_state:
        return
    fields = {
        "differs": [item.field for item in new.objects],
        "unknown": new.unknown,
        "waived": [item.field for item, _ in new.waived],
    }
    yield TimelineEvent(
        previous_state=enum_name(drift_pb2.DriftState.DESCRIPTOR, previous_state),
        state=enum_name(drift_pb2.DriftState.DESCRIPTOR, new.state),
        text="; ".join(f"{label}: {summarize_names(names, MAX_LISTED)}" for label, names in fields.items() if names),
    )


def _derive_drift_events(old: HistoricalNode, new: HistoricalNode) -> Iterator[TimelineEvent]:
    """Yields an event if the drift state differs between two consecutive states of a node."""
    if new.location is None and old.drifts and (state := old.drifts[-1].state) != drift_pb2.DRIFT_STATE_UNKNOWN:
        yield TimelineEvent(
            previous_state=enum_name(drift_pb2.DriftState.DESCRIPTOR, state), state="UNKNOWN", text="deleted or moved"
        )
    elif new.drifts and not old.is_drift_unknown:
        yield from compare_drift(old.drifts[-1] if old.drifts else None, new.drifts[0])


def find_new_write[B](old: HistoricalNode, new: HistoricalNode, aspect: Aspect[B]) -> Write[B] | None:
    """Returns an aspect's new winning write, or None if it is unchanged or was merely copied by a move."""
    write = new.winning_write(aspect)
    if new.location is None or write is None:
        return None
    if write.event().HasField("moved_from"):
        return write if aspect == LINK_STATE and _has_mode_changed(old, new) else None
    previous_write = old.state_view.winner(Key(new.location.placement.domain, write.subject, aspect))
    return None if previous_write is not None and previous_write.dot == write.dot else write


def _has_mode_changed(old: HistoricalNode, new: HistoricalNode) -> bool:
    """Returns whether the connectivity mode is known to have changed, as it does in a move to another controller."""
    old_link, new_link = old.value(LINK_STATE), new.value(LINK_STATE)
    return old_link is not None and new_link is not None and old_link.mode != new_link.mode


def _build_transition_event(node: HistoricalNode, write: Write[Any], field: str) -> TimelineEvent:
    """Builds the event for a recorded transition. `field` is the name of the state field in the write's body."""
    body = write.body()
    return TimelineEvent(
        previous_state=enum_field_name(body, f"previous_{field}"),
        state=enum_field_name(body, field),
        text=body.reason,
        principal=write.principal,
        event_time=timestamp(min(hlc_to_ms(write.hlc), node.since_ms)),
    )


def _derive_phase_events(old: HistoricalNode, new: HistoricalNode) -> Iterator[TimelineEvent]:
    """Yields an event if a lifecycle transition or a component update changed the node's phase or stage."""
    old_lifecycle, new_lifecycle = (
        None if lifecycle_record is None else display_lifecycle(lifecycle_record, node.value(ACTUAL_STATE))
        for node, lifecycle_record in ((old, old.value(LIFECYCLE)), (new, new.value(LIFECYCLE)))
    )
    if new_lifecycle is None:
        return
    if (write := find_new_write(old, new, LIFECYCLE)) is not None:
        event = _build_transition_event(new, write, "phase")
        event.text = "; ".join(filter(None, dict.fromkeys((new_lifecycle.state, event.text, new_lifecycle.reason))))
    elif (
        old_lifecycle is not None
        and old_lifecycle.phase != new_lifecycle.phase
        and ACTUAL_STATE not in old.missing_aspects
    ):
        is_derived = new_lifecycle != new.value(LIFECYCLE)
        event = TimelineEvent(text=new_lifecycle.reason if is_derived else "no updates are in progress")
    else:
        return
    event.state = enum_field_name(new_lifecycle, "phase")
    if old_lifecycle is not None:
        event.previous_state = enum_field_name(old_lifecycle, "phase")
    yield event


def _derive_connectivity_events(old: HistoricalNode, new: HistoricalNode) -> Iterator[TimelineEvent]:
    if (write := find_new_write(old, new, LINK_STATE)) is not None:
        event = _build_transition_event(new, write, "mode")
        if write.event().HasField("moved_from"):
            # A copy keeps the timestamp of the original write, which can be much older than the move.
            event.event_time.CopyFrom(timestamp(min(write.body().since.ToMilliseconds(), new.since_ms)))
        yield event


def _derive_attestation_events(old: HistoricalNode, new: HistoricalNode) -> Iterator[TimelineEvent]:
    if (write := find_new_write(old, new, ATTESTATION)) is not None and not write.body().renewal:
        yield _build_transition_event(new, write, "state")


def _derive_local_events(old: HistoricalNode, new: HistoricalNode) -> Iterator[TimelineEvent]:
    if (write := find_new_write(old, new, LOCAL_EVENT)) is not None:
        event = write.body()
        values = (f"{name}={value}" for name, value in sorted(event.values.items()))
        yield TimelineEvent(
            state=enum_field_name(event, "severity"),
            text=" ".join(filter(None, (f"{event.program}:", event.type, event.text, *values))),
            event_time=event.event_time if event.HasField("event_time") else None,
        )


def _derive_update_events(old: HistoricalNode, new: HistoricalNode) -> Iterator[TimelineEvent]:
    """Yields an event for each component update that started or finished between two node reports."""
    if ACTUAL_STATE in old.missing_aspects or find_new_write(old, new, ACTUAL_STATE) is None:
        return
    old_updates, new_updates = (
        {}
        if report is None
        else {component.name: started_updates(component)[:MAX_UPDATES] for component in report.components}
        for report in (old.value(ACTUAL_STATE), new.value(ACTUAL_STATE))
    )
    for name in sorted({*old_updates, *new_updates}):
        for update, state, time in _compare_updates(old_updates.get(name, []), new_updates.get(name, [])):
            reason = f": {update.reason}" if update.reason and state != "STARTED" else ""
            text = format_update(name, update) + reason
            yield TimelineEvent(component=name, state=state, text=text, event_time=time)


def _compare_updates(
    old_updates: list[node_pb2.ComponentUpdate], new_updates: list[node_pb2.ComponentUpdate]
) -> Iterator[tuple[node_pb2.ComponentUpdate, str, Timestamp | None]]:
    """Yields (update, state, time) for each component update that started or finished between two reports, newest
    first.
    """
    finished_start_times = [
        old_update.start_time for old_update in old_updates if old_update.state not in OPEN_UPDATE_STATES
    ]
    running_updates = [old_update for old_update in old_updates if old_update.state in OPEN_UPDATE_STATES]
    current_start_times = [current.start_time for current in new_updates]
    # A report includes only a few updates. An entry listed after all known entries is an old update that has
    # reappeared.
    known_indexes = [
        current_start_times.index(old_update.start_time)
        for old_update in old_updates
        if old_update.start_time in current_start_times
    ]
    for update in new_updates[: max(known_indexes, default=len(new_updates)) + 1]:
        if update.start_time in finished_start_times:
            continue
        if update.state not in OPEN_UPDATE_STATES:
            yield update, enum_field_name(update, "state"), update.update_time
        if all(old_update.start_time != update.start_time for old_update in running_updates):
            yield update, "STARTED", update.start_time
    for update in running_updates:
        if update.start_time not in current_start_times:
            yield update, "NO_LONGER_REPORTED", None


def find_report_time(old: HistoricalNode, new: HistoricalNode) -> Timestamp | None:
    """Returns the timestamp of the node report that caused the change from `old` to `new`, or None if no report caused
    it.
    """
    write = find_new_write(old, new, ACTUAL_STATE)
    return write.body().report_time if write and write.body().HasField("report_time") else None


class TimelineSource(NamedTuple):
    """The node aspects that one kind of event depends on, and the function that yields these events, newest first."""

    aspects: Collection[Aspect]
    events: Callable[[HistoricalNode, HistoricalNode], Iterator[TimelineEvent]]
    #: The aspect in which such events are stored, if any.
    recorded_in: Aspect | None = None


#: Effects are listed before their causes, because timelines are ordered newest first.
TIMELINE_SOURCES: Final = {
    history_pb2.EVENT_KIND_DRIFT: TimelineSource({*NODE_ASPECTS} - {*_NON_DRIFT_ASPECTS}, _derive_drift_events),
    history_pb2.EVENT_KIND_PHASE: TimelineSource((LIFECYCLE, ACTUAL_STATE), _derive_phase_events, LIFECYCLE),
    history_pb2.EVENT_KIND_UPDATE: TimelineSource((ACTUAL_STATE,), _derive_update_events),
    history_pb2.EVENT_KIND_ATTESTATION: TimelineSource((ATTESTATION,), _derive_attestation_events, ATTESTATION),
    history_pb2.EVENT_KIND_LOCAL: TimelineSource((LOCAL_EVENT,), _derive_local_events, LOCAL_EVENT),
    history_pb2.EVENT_KIND_CONNECTIVITY: TimelineSource((LINK_STATE,), _derive_connectivity_events, LINK_STATE),
}
