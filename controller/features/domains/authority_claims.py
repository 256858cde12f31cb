"""Finds the controllers that may consider themselves master-of-record of a domain.

These are the masters-of-record in concurrent authority records, and former masters-of-record that have not been heard
from since they were replaced.
"""

import contextlib
from collections.abc import Callable, Iterable

from controller.auth.authorizer import is_always_visible
from controller.eventlog.errors import LogError
from controller.fleet.state_view import get_effective_ms, timestamp
from controller.readmodel.lineage import head_refs
from controller.replica.replica import Replica
from controller.rpc.history import HistoryReader, HistoryWalk, ReadLimitExceeded
from controller.sync.peer_view import PeerView
from federation.events.codec import Term, stream_from_message
from federation.sync.phases import SyncPhase
from federation.writes.transfers import authority_key
from souverix.internal.v1 import event_pb2
from souverix.v1 import authority_pb2

#: Maximum number of earlier authority records to read. Masters-of-record older than that are assumed to have synced
#: since, or to be permanently gone.
MAX_EARLIER_RECORDS = 16


async def find_authority_claims(
    replica: Replica, domain: str, peers: Callable[[], Iterable[PeerView]]
) -> list[authority_pb2.AuthorityClaim]:
    """Returns the authority claims on a domain, starting with the active claim.

    This controller must have the domain's authority record. `peers` returns the links to other controllers. Former
    masters-of-record are omitted if the event log cannot be read.
    """
    state, key = replica.state, authority_key(domain)
    record, term = state.authority.records[domain], state.authority.get_term(domain)
    winner = state.winner(key)
    if winner is None:
        return [_build_claim(record.master_of_record, "ACTIVE", term)]
    time_ms = get_effective_ms(state, key, winner)
    claims = [_build_claim(record.master_of_record, "ACTIVE", term, time_ms)]
    if record.next_master:
        claims.append(_build_claim(record.next_master, "NEXT", (), time_ms))
    for sibling in state.siblings(key):
        concurrent_record, time_ms = sibling.body(), get_effective_ms(state, key, sibling)
        if concurrent_record.master_of_record != record.master_of_record:
            claims.append(
                _build_claim(
                    concurrent_record.master_of_record, "CONFLICTING", (*term[:-1], concurrent_record.term), time_ms
                )
            )
    # The record is known to its author, and to peers that have acknowledged all events.
    informed_controllers = {replica.config.controller.id, winner.origin.controller}
    informed_controllers.update(claim.controller for claim in claims)
    if replica.freshness.is_stale:
        return claims
    with contextlib.suppress(LogError):
        for controller in await _read_former_masters_of_record(replica, domain):
            if controller not in informed_controllers and not _is_up_to_date(controller, peers()):
                last_write = await _find_last_write(replica, domain, controller)
                if last_write is not None and last_write[0] < term:
                    claims.append(_build_claim(controller, "FORMER", *last_write))
    return claims


def _is_up_to_date(controller: str, peers: Iterable[PeerView]) -> bool:
    return any(
        peer.phase is SyncPhase.SYNCING and not (peer.debt is not None and peer.debt.events)
        for peer in peers
        if peer.controller == controller
    )


def _build_claim(
    controller: str, status: str, term_path: Term, time_ms: int | None = None
) -> authority_pb2.AuthorityClaim:
    return authority_pb2.AuthorityClaim(
        controller=controller,
        status=f"AUTHORITY_CLAIM_STATUS_{status}",
        term_path=term_path,
        time=timestamp(time_ms) if time_ms is not None else None,
    )


async def _read_former_masters_of_record(replica: Replica, domain: str) -> list[str]:
    """Returns the masters-of-record from the authority records retained in the event log, newest first."""
    key = authority_key(domain)
    walk = HistoryWalk(HistoryReader(replica), head_refs(key, replica.state.siblings(key)), is_always_visible)
    controllers: list[str] = []
    with contextlib.suppress(ReadLimitExceeded):
        async for past_event in walk.events():
            controllers.append(past_event.event.authority.master_of_record)
            if len(controllers) > MAX_EARLIER_RECORDS:
                break
    return list(dict.fromkeys(controllers))


async def _find_last_write(replica: Replica, domain: str, controller: str) -> tuple[Term, int] | None:
    """Returns the authority term and local arrival time of a controller's last write to a domain, or None.

    The time is in milliseconds since the epoch.
    """
    last_writes = [
        (time_ms, stream, stream_state.received)
        for stream, stream_state in replica.state.streams.items()
        if stream.domain == domain
        and stream.origin.controller == controller
        and (time_ms := stream_state.index.commit_time_ms(stream_state.received)) is not None
    ]
    if not last_writes:
        return None
    time_ms, stream, sequence = max(last_writes)
    offset = replica.state.streams[stream].index.find_offset(sequence)
    commits = await replica.read_commits(offset, 1) if offset is not None else []
    for batch in commits[0].batches if commits else ():
        index = sequence - batch.first_sequence
        if 0 <= index < len(batch.events) and stream_from_message(batch.stream) == stream:
            return tuple(event_pb2.Event.FromString(batch.events[index]).term), time_ms
    return None
