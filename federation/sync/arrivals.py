"""Finds the events that arrived before a given time, for a revocation that voids everything since then.

An event normally arrives with the commit that stores it. However, a restored or rebuilt controller stores old events
again. Its parent therefore attaches its own arrival times to the events that it returns (`EventBatch.arrivals`). An
event's timestamp is no substitute, because a compromised writer can backdate it.
"""

from federation.events.identifiers import StreamId
from federation.state.state import FederationState
from federation.sync.fork_search import LogQuery, get_chain_hash, read_batch
from federation.writes.stream_revocation import Position, get_valid_positions


def find_positions_before(
    state: FederationState, controller: str, domain: str, time_ms: int
) -> LogQuery[dict[StreamId, Position]]:
    """Returns the last valid event that first arrived before `time_ms`, for each stream of `controller`."""
    positions = get_valid_positions(state, controller, domain)
    for stream, (last_valid, _) in positions.items():
        sequence = yield from _find_last_before(state, stream, time_ms)
        if sequence < last_valid:
            positions[stream] = (sequence, (yield from get_chain_hash(state, stream, sequence)) or b"")
    return positions


def _find_last_before(state: FederationState, stream: StreamId, time_ms: int) -> LogQuery[int]:
    """Searches the batches that were stored since `time_ms` for the last event with an earlier arrival.

    Because of the hash chain, such an event proves that all preceding events existed at that time too.
    """
    index = state.streams[stream].index
    sequence = index.last_before(time_ms)
    low, high = index.find_batch(sequence + 1), len(index)
    while low < high:
        middle = (low + high) // 2
        batch = yield from read_batch(index, stream, index.last_sequence(middle))
        if earlier := [arrival.last_sequence for arrival in batch.arrivals if arrival.time_ms < time_ms]:
            sequence, low = max(sequence, min(max(earlier), batch.signature.sequence)), middle + 1
        else:
            high = middle
    return sequence
