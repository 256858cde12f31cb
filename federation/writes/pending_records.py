"""Finds the records that a controller writes automatically: confirmations, conflicts, dropped events and caps."""

from collections.abc import Iterator
from itertools import chain

from federation.events.aspects import CONFIRMATION, DROPPED_EVENTS, KEY_GRANT
from federation.events.clock import MAX_AHEAD_MS, ms_to_hlc
from federation.events.identifiers import Key, Lane, StreamId
from federation.state.conflicts import UnrecordedConflict
from federation.state.state import FederationState
from federation.state.timestamp_caps import can_cap_stream, cap_key, caps_for_future_events, original_time_ms
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2


def write_confirmations(proposal: Proposal) -> None:
    """Writes as many pending confirmations as fit in the proposal."""
    controller = proposal.identity.controller
    for key, confirmation in pending_confirmations(proposal.state, controller):
        proposal.write(*key, confirmation, principal=f"controller:{controller}")
        if proposal.is_full:
            return


def pending_confirmations(state: FederationState, controller: str) -> Iterator[tuple[Key, records_pb2.Confirmation]]:
    """Yields the confirmations that `controller` must write as master-of-record, skipping domains in transfer."""
    for stream, unconfirmed in state.confirmations.unconfirmed.items():
        if not state.authority.is_master_of_record(controller, stream.domain):
            continue
        (writer, incarnation), lane = stream.origin, stream.lane
        subject = f"streams/{writer}.{incarnation}.{lane.name.lower()}"
        yield (
            Key(stream.domain, subject, CONFIRMATION),
            records_pb2.Confirmation(
                controller=writer, incarnation=incarnation, lane=lane, sequence=max(unconfirmed.values())
            ),
        )


def conflicts_to_record(state: FederationState, controller: str) -> list[UnrecordedConflict]:
    """Returns the conflicts that `controller` must record as the master-of-record of their domains."""
    is_master_of_record = state.authority.is_master_of_record
    return [
        conflict
        for conflict in state.conflicts.ready_to_record()
        if is_master_of_record(controller, conflict.key.domain)
    ]


def iter_pending_drop_records(
    state: FederationState, own_domain: str
) -> Iterator[tuple[Key, records_pb2.DroppedEvents]]:
    """Yields the records of dropped and voided events that are missing or out of date."""
    if state.authority.get_path(own_domain) is None:
        return
    full_domains = {
        stream.domain
        for stream in state.voided.streams
        if stream.lane is not Lane.AUDIT and state.evidence.is_full(stream)
    }
    for events, suffix in ((state.dropped, ""), (state.voided.events, "/voided")):
        for domain in events.missing:
            record = events.build_record(domain)
            record.voided = bool(suffix)
            record.late_batch_limit_reached = record.voided and domain in full_domains
            if record.voided and state.authority.get_path(own_domain) == (domain, own_domain):
                # A replaced root has no parent that could tell it which of its decisions are void.
                record.membership_copies.extend(state.voided.copies.get(domain, ()))
            subject = f"drops/{state.controller}/{domain}{suffix}"
            key = Key(_find_record_domain(state, own_domain, subject, record), subject, DROPPED_EVENTS)
            stored_record = key.read(state)
            is_outdated = record.count > 0 if stored_record is None else stored_record != record
            if is_outdated:
                yield key, record


def _find_record_domain(
    state: FederationState, own_domain: str, subject: str, record: records_pb2.DroppedEvents
) -> str:
    """Returns the domain for a record of dropped events: preferably theirs, unless the record already has another.

    If a revocation has voided their domain, a writer's domain is used, because every child can read `own_domain`.
    """
    candidates = chain(
        (
            domain
            for domain in state.domains_of_subject.get(subject, ())
            for write in state.siblings(Key(domain, subject, DROPPED_EVENTS))
            if write.origin.controller == state.controller
        ),
        [record.domain],
        (state.keys.find_domain(writer) or "" for writer in _iter_writers(state, record)),
    )
    is_within = state.authority.is_within
    return next((domain for domain in candidates if is_within(domain, own_domain)), own_domain)


def _iter_writers(state: FederationState, record: records_pb2.DroppedEvents) -> Iterator[str]:
    """Yields the writers of a record's events, and then the controllers that wrote their voided key grants."""
    writers = list(dict.fromkeys(event.controller for event in record.events))
    yield from writers
    if not (writers and state.voided.grants):
        return
    grantors = {
        event.subject: event.controller
        for event in chain(*state.dropped.missing.values(), *state.voided.events.missing.values())
        if event.aspect == KEY_GRANT
    }
    for writer in writers:
        grantor = writer
        while grantor := grantors.pop(f"controllers/{grantor}", ""):
            yield grantor


def find_pending_timestamp_caps(
    state: FederationState, own_domain: str, latest_ms: int | None = None
) -> list[tuple[Key, records_pb2.TimestampCap]]:
    """Returns the timestamp caps that the controller of `own_domain` still has to write.

    They cover events that arrived before their writer was known, and local events that are ahead of every clock.
    `latest_ms` is the latest time on the local clock or any connected peer's clock. Pass None if no peer is connected:
    the local clock could be behind, so local events are not capped.
    """
    table, keys = state.authority, state.keys

    def is_due(stream: StreamId, record: records_pb2.TimestampCap) -> bool:
        writer = stream.origin.controller
        if writer != state.controller:
            return can_cap_stream(table, own_domain, keys.find_domain(writer), stream)
        written_ms = original_time_ms(state.streams[stream], record)
        return latest_ms is not None and written_ms > latest_ms + MAX_AHEAD_MS

    caps = [
        (stream, record)
        for stream, pending in state.timestamp_caps.uncapped.items()
        for record in pending
        if is_due(stream, record)
    ]
    if latest_ms is not None and state.clock > ms_to_hlc(latest_ms + MAX_AHEAD_MS):
        # The clock has stepped back since the last commit, so no caps are pending for it yet.
        caps += caps_for_future_events(state.own_streams(), latest_ms)
    # A revocation can void a domain's declaration. No peer could apply a cap in such a domain.
    return [(cap_key(stream.domain, record), record) for stream, record in caps if table.get_path(stream.domain)]
