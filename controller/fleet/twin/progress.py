"""Derives how far a controller's state is known from the events that it has written.

An event is evidence of the time at which it was written, and not of the time at which it arrived: it may have spent a
week in a bundle, or in the backlog of another link. The arrival time only caps a writer's clock that runs ahead.
"""

from __future__ import annotations

from collections.abc import Container

from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Lane
from federation.state.state import FederationState


def find_last_write_ms(
    state: FederationState, controller: str, now_ms: int, lanes: Container[Lane] = frozenset(Lane)
) -> int:
    """Returns when a controller wrote its newest applied event in `lanes`, or 0 if there is none.

    Events that arrived after `now_ms` are ignored. Times are in milliseconds since the epoch.
    """
    latest_ms = 0
    for stream in state.stream_directory.list_written_by(controller):
        index, sequence = state.streams[stream].index, state.streams[stream].applied
        if stream.lane not in lanes or not sequence:
            continue
        if (index.commit_time_ms(sequence) or 0) > now_ms:
            sequence = min(sequence, index.first_after(now_ms) - 1)
        # The index has one timestamp per run, and a revocation can end a stream within a run.
        if sequence := index.floor_run_end(sequence):
            write_ms = hlc_to_ms(index.run_timestamp(index.find_run(sequence)))
            latest_ms = max(latest_ms, min(write_ms, index.commit_time_ms(sequence) or 0))
    return latest_ms


def is_revoked(state: FederationState, controller: str) -> bool:
    """Returns whether a controller was revoked, and no event of its successor has been applied yet.

    A new key grant is not enough, because the revoked host may still be the one that is connected.
    """
    revoked_incarnation = state.validity.restrictions.revoked_incarnation(controller)
    return revoked_incarnation > 0 and not any(
        stream.origin.incarnation > revoked_incarnation and state.streams[stream].applied
        for stream in state.stream_directory.list_written_by(controller)
    )
