"""Derives how far a controller's state is known from the events that it has written.

An event is evidence of the time at which it was written, and not of the time at which it arrived: it may have spent a
week in a bundle, or in the backlog of another link. The arrival time only caps a writer's clock that runs ahead.

An incarnation that has written only audit events does not confirm the records of earlier incarnations. For example, a
rebuilt air-gapped controller audits requests before its first import, when it knows none of its domain's nodes.

Neither does a restored air-gapped controller, until its recovery has ended. Its backup lacks the latest node records,
so it cannot correct them before a bundle from its parent has returned them.
"""

from collections.abc import Container, Sequence

from federation.events.aspects import REPORT_STALL
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Key, Lane, StreamId
from federation.events.incarnations import is_restored
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1.records_pb2 import LogRolledBack, ReportStall

#: The lanes whose events are sent in the order in which they were written. Control events overtake a backlog.
ORDERED_LANES = frozenset(Lane) - {Lane.CONTROL}


def find_last_write_ms(
    state: FederationState,
    controller: str,
    now_ms: int,
    lanes: Container[Lane] = frozenset(Lane),
    *,
    before_restores: Sequence[LogRolledBack] = (),
) -> int:
    """Returns when a controller wrote its newest applied event in `lanes`, or 0 if there is none.

    Events that arrived after `now_ms` are ignored. So are the events written since any of `before_restores`, unless
    there are no others. Times are in milliseconds since the epoch.
    """
    last_write_ms: dict[StreamId, int] = {}
    for stream in state.stream_directory.list_written_by(controller):
        index, sequence = state.streams[stream].index, state.streams[stream].applied
        if stream.lane not in lanes or not sequence:
            continue
        if (index.commit_time_ms(sequence) or 0) > now_ms:
            sequence = min(sequence, index.first_after(now_ms) - 1)
        run = index.find_batch(sequence)
        if sequence == index.last_sequence(run):
            hlc_timestamp = index.batch_timestamp(run)
        else:  # For example, a revocation has ended the stream within this run.
            hlc_timestamp = index.clamp_timestamp(run, state.streams[stream].partial_batch_timestamp)
        if sequence and (write_ms := hlc_to_ms(hlc_timestamp)):
            last_write_ms[stream] = min(write_ms, index.commit_time_ms(sequence) or 0)
    if before_restores:
        last_write_ms = _exclude_restored(last_write_ms, before_restores) or last_write_ms
    origins = {stream.origin for stream in last_write_ms if stream.lane is not Lane.AUDIT}
    return max(
        (time_ms for stream, time_ms in last_write_ms.items() if stream.origin in origins),
        default=max(last_write_ms.values(), default=0),
    )


def _exclude_restored(last_write_ms: dict[StreamId, int], restores: Sequence[LogRolledBack]) -> dict[StreamId, int]:
    """Returns `last_write_ms` without the incarnations of `restores` and later ones."""
    first_incarnation = min(restore.incarnation for restore in restores)
    # A record replaces those of earlier restores and repairs in the same recovery, and keeps only their start time.
    start_ms = min(restore.start_time.ToMilliseconds() for restore in restores)
    excluded_origins = {
        stream.origin
        for stream, time_ms in last_write_ms.items()
        if stream.origin.incarnation >= first_incarnation
        or (is_restored(stream.origin.incarnation) and time_ms >= start_ms)
    }
    return {stream: time_ms for stream, time_ms in last_write_ms.items() if stream.origin not in excluded_origins}


def cap_at_backlog(state: FederationState, controller: str, now_ms: int, write_ms: int) -> int:
    """Caps the time of an air-gapped controller's newest event at that of its newest event in `ORDERED_LANES`.

    A bundle has all lanes, and a child's bundle ends with the audit event of its export. However, control events can
    have overtaken a backlog in a session, in either direction: for example, in the session that made the link manual,
    or on the way from the bundle's importer.
    """
    ordered_ms = max(find_last_write_ms(state, controller, now_ms, lanes) for lanes in (ORDERED_LANES, {Lane.AUDIT}))
    return min(write_ms, ordered_ms or write_ms)


def get_report_stall_key(domain: str) -> Key[ReportStall]:
    """Returns the key under which a domain's controller tells the recipients of its bundles that reports are paused."""
    return Key(domain, f"report-stalls/{domain}", REPORT_STALL)


def record_parent_bundle(proposal: Proposal, create_ms: int) -> None:
    """Drafts the creation time of a completely imported bundle from the parent, capped at this controller's clock."""
    key, create_ms = get_report_stall_key(proposal.identity.domain), min(create_ms, proposal.wall_ms)
    record = key.read(proposal) or ReportStall()
    if create_ms > record.parent_bundle_time.ToMilliseconds():
        record.parent_bundle_time.FromMilliseconds(create_ms)
        proposal.write(*key, record, principal=f"controller:{proposal.identity.controller}")


def get_parent_bundle_ms(state: FederationState, domain: str) -> int:
    """Returns the time that `record_parent_bundle` has recorded at a domain's controller, or 0."""
    time_ms: int = (get_report_stall_key(domain).read(state) or ReportStall()).parent_bundle_time.ToMilliseconds()
    return time_ms


def cap_at_report_stall(state: FederationState, domain: str, write_ms: int) -> int:
    """Caps the time of an air-gapped controller's newest event at the time when it stopped recording node reports."""
    stall = get_report_stall_key(domain).read(state)
    if stall is None or not stall.HasField("since_time"):
        return write_ms
    since_ms: int = stall.since_time.ToMilliseconds()
    return max(0, min(write_ms, since_ms))


def is_revoked(state: FederationState, controller: str) -> bool:
    """Returns whether a controller was revoked, and no event shows yet that its successor serves the domain.

    A new key grant is not enough, because the revoked host may still be the one that is connected.
    """
    revoked_incarnation = state.validity.restrictions.revoked_incarnation(controller)
    return bool(revoked_incarnation) and not any(
        stream.origin.incarnation > revoked_incarnation and state.streams[stream].applied
        for stream in state.stream_directory.list_written_by(controller)
        if stream.lane is not Lane.AUDIT
    )
