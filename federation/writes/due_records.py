"""Finds the records that a controller must write by itself: confirmations, conflicts, drops and timestamp caps."""

from __future__ import annotations

from collections.abc import Iterator

from federation.events.aspects import CONFIRMATION, DROPPED_EVENTS
from federation.events.clock import MAX_AHEAD_MS, ms_to_hlc
from federation.events.identifiers import Key, StreamId
from federation.state.conflicts import UnrecordedConflict
from federation.state.state import FederationState
from federation.state.timestamp_caps import (
    can_cap_stream,
    cap_key,
    caps_for_future_events,
    original_time_ms,
)
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2


def confirm(proposal: Proposal) -> None:
    """Drafts the due confirmations, as many as fit."""
    me = proposal.identity.controller
    for key, confirmation in confirmations_due(proposal.state, me):
        proposal.write(*key, confirmation, principal=f"controller:{me}")
        if proposal.full:
            return


def confirmations_due(
    state: FederationState, controller: str
) -> Iterator[tuple[Key, facts_pb2.Confirmation]]:
    """Returns the confirmations that a controller must write: in domains of which it is, and will stay, the
    master-of-record.
    """
    for stream, waiting in state.confirmations.waiting.items():
        if not state.authority.is_decided_by(controller, stream.domain):
            continue
        (writer, incarnation), lane = stream.origin, stream.lane
        subject = f"streams/{writer}.{incarnation}.{lane.name.lower()}"
        yield (
            Key(stream.domain, subject, CONFIRMATION),
            facts_pb2.Confirmation(
                controller=writer,
                incarnation=incarnation,
                lane=lane,
                sequence=max(waiting.values()),
            ),
        )


def conflicts_due(state: FederationState, controller: str) -> list[UnrecordedConflict]:
    """Returns the conflicts that a controller must record, as the master-of-record of their domains."""
    decided_by = state.authority.is_decided_by
    return [d for d in state.conflicts.records_due() if decided_by(controller, d.key.domain)]


def drops_due(
    state: FederationState, own_domain: str
) -> Iterator[tuple[Key, facts_pb2.DroppedEvents]]:
    """Returns the records that the controller of `own_domain` must write, because its last ones say something else.

    A record stands in the domain of its events, or in `own_domain` if the controller may not write there.
    """
    if state.authority.path_of(own_domain) is None:
        return
    for domain in state.dropped.missing:
        at = domain if state.authority.is_within(domain, own_domain) else own_domain
        key = Key(at, f"drops/{state.controller}/{domain}", DROPPED_EVENTS)
        record, written = state.dropped.record(domain), state.winner(key)
        recorded = written.body() if written is not None else facts_pb2.DroppedEvents(domain=domain)
        if recorded != record:
            yield key, record


def timestamp_caps_due(
    state: FederationState, own_domain: str, latest_ms: int | None = None
) -> list[tuple[Key, facts_pb2.Admission]]:
    """Returns the caps that the controller of `own_domain` must still write.

    They are for events that arrived before their writer was known, and for own events that are ahead of every clock.
    `latest_ms` is the latest time shown by its own clock or a linked peer's clock. It is None if no peer is linked: the
    own clock may then be behind.
    """
    table, keys = state.authority, state.keys

    def is_due(stream: StreamId, record: facts_pb2.Admission) -> bool:
        writer = stream.origin.controller
        if writer != state.controller:
            return can_cap_stream(table, own_domain, keys.domain_of(writer), stream)
        made_ms = original_time_ms(state.streams[stream], record)
        return latest_ms is not None and made_ms > latest_ms + MAX_AHEAD_MS

    due = [
        (stream, record)
        for stream, waiting in state.timestamp_caps.uncapped.items()
        for record in waiting
        if is_due(stream, record)
    ]
    if latest_ms is not None and state.clock > ms_to_hlc(latest_ms + MAX_AHEAD_MS):
        # Nothing was written since the clock was set back.
        due += caps_for_future_events(state.own_streams(), latest_ms)
    return [(cap_key(stream.domain, record), record) for stream, record in due]
