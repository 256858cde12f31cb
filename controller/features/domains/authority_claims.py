"""Finds the controllers that may consider themselves master-of-record of a domain.

These are the masters named in concurrent authority records, and earlier masters that have not been heard from since.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from controller.auth.authorizer import is_always_visible
from controller.eventlog.errors import LogError
from controller.fleet.facts import effective_ms, timestamp
from controller.readmodel.lineage import head_refs
from controller.replica.replica import Replica
from controller.rpc.past import HistoryReader, HistoryWalk, ReadLimitExceeded
from controller.sync.peer_view import PeerView
from federation.events.codec import Term, stream_from_message
from federation.sync.phases import SyncPhase
from federation.writes.transfers import authority_key
from souverix.internal.v1 import event_pb2
from souverix.v1 import authority_pb2

#: Maximum number of earlier authority records to read. Masters before these have been heard from since, or never will
#: be.
MAX_EARLIER_RECORDS = 16


async def claims_on(
    replica: Replica, domain: str, peers: Iterable[PeerView]
) -> list[authority_pb2.AuthorityClaim]:
    """Returns the claims on a domain, the one in force first. Earlier masters are left out if the log cannot be read.

    The domain's authority must be known here. `peers` are the links to other controllers.
    """
    state, key = replica.state, authority_key(domain)
    record, term = state.authority.records[domain], state.authority.term_of(domain)
    winner = state.winner(key)
    if winner is None:
        return [_claim(record.master_of_record, "ACTIVE", term)]
    time_ms = effective_ms(state, key, winner)
    claims = [_claim(record.master_of_record, "ACTIVE", term, time_ms)]
    if record.next_master:
        claims.append(_claim(record.next_master, "NEXT", (), time_ms))
    for sibling in state.siblings(key):
        concurrent, time_ms = sibling.body(), effective_ms(state, key, sibling)
        if concurrent.master_of_record != record.master_of_record:
            claims.append(
                _claim(
                    concurrent.master_of_record,
                    "CONFLICTING",
                    (*term[:-1], concurrent.term),
                    time_ms,
                )
            )
    # The controller that wrote the record knows of it, and so do peers that have acknowledged everything.
    informed = {replica.config.controller.id, winner.origin.controller}
    informed.update(claim.controller for claim in claims)
    informed.update(
        peer.controller
        for peer in peers
        if peer.phase is SyncPhase.SYNCING and not (peer.debt is not None and peer.debt.events)
    )
    if replica.freshness.is_stale:
        return claims
    with contextlib.suppress(LogError):
        for controller in await _earlier_masters(replica, domain):
            if controller not in informed:
                heard = await _last_heard(replica, domain, controller)
                if heard is not None and heard[0] < term:
                    claims.append(_claim(controller, "FORMER", *heard))
    return claims


def _claim(
    controller: str, status: str, term_path: Term, time_ms: int | None = None
) -> authority_pb2.AuthorityClaim:
    return authority_pb2.AuthorityClaim(
        controller=controller,
        status=f"AUTHORITY_CLAIM_STATUS_{status}",
        term_path=term_path,
        time=timestamp(time_ms) if time_ms is not None else None,
    )


async def _earlier_masters(replica: Replica, domain: str) -> list[str]:
    """Returns the masters named in earlier records, latest first, as far back as the log reaches."""
    key = authority_key(domain)
    walk = HistoryWalk(
        HistoryReader(replica), head_refs(key, replica.state.siblings(key)), is_always_visible
    )
    masters: list[str] = []
    with contextlib.suppress(ReadLimitExceeded):
        async for past in walk.events():
            masters.append(past.event.authority.master_of_record)
            if len(masters) > MAX_EARLIER_RECORDS:
                break
    return list(dict.fromkeys(masters))


async def _last_heard(replica: Replica, domain: str, controller: str) -> tuple[Term, int] | None:
    """Returns the term of a controller's last write to a domain, and its arrival here in ms since the epoch, if any."""
    last_writes = [
        (time_ms, stream, stream_state.received)
        for stream, stream_state in replica.state.streams.items()
        if stream.domain == domain
        and stream.origin.controller == controller
        and (time_ms := stream_state.index.time_ms_of(stream_state.received)) is not None
    ]
    if not last_writes:
        return None
    time_ms, stream, sequence = max(last_writes)
    offset = replica.state.streams[stream].index.offset_of(sequence)
    commits = await replica.read_commits(offset, 1) if offset is not None else []
    for run in commits[0].runs if commits else ():
        index = sequence - run.first_sequence
        if 0 <= index < len(run.events) and stream_from_message(run.stream) == stream:
            return tuple(event_pb2.Event.FromString(run.events[index]).term), time_ms
    return None
