"""Fork repair: detects that two logs have different versions of a stream, and decides which version survives.

A stream forks when its writer's log is rolled back and the writer reuses sequence numbers.

Invariant: after a repair, both logs have the same version of the stream, and the writer has reappended its dropped
events under a new incarnation. A repair loses events only if the writer no longer has them (see
`federation.state.dropped_events`).

For example, a zone syncs events 1 to 4, is rolled back to event 2, and writes two new events while offline:

    parent                   1  2  3   4
    zone                     1  2  3'  4'
    zone, after the repair   1  2  3   4     plus 3' and 4' in a new stream

1. On reconnecting, the zone finds that the parent's chain hash at event 4 differs from its own. It starts a new
   incarnation, so that it stops extending the forked stream.
2. The zone probes the parent with chain hashes until it finds the last common event, 2.
3. It stores the start of the parent's version, truncates the stream after event 2 (`federation.rules.truncation`) and
   rebuilds its state.
4. It reappends 3' and 4' with their original timestamps (`federation.writes.repair`). They are concurrent with 3 and 4,
   so writes to the same key become ordinary conflicts.

Raft repairs a follower's log in a similar way (Ongaro and Ousterhout, 2014, §5.3), but discards the conflicting
entries. Reappending them, and the rules in `compare` for choosing a version, are specific to Souverix.

The searches are generators that do no I/O. They yield a commit offset to read or a query for the peer, and the caller
sends back the commit (filtered by `Truncations.filter_commit`) or the response.
"""

from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from federation.errors import PeerError
from federation.events.chain import chain_start, hash_batch_prefix, is_collapsed, is_same_history, matches_signature
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import Lane, StreamId
from federation.rules.keys import KEY_SUPERSEDED, KEY_UNKNOWN
from federation.rules.restrictions import StreamLimit
from federation.rules.stream_index import StreamIndex
from federation.state.late_returns import may_child_return
from federation.state.state import FederationState
from federation.sync.pruned_copies import CopyAlignment
from federation.writes.receive import can_vouch_for, is_above_writer, trim_batch, validate_batch
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.v1 import stream_pb2

#: A generator that yields log offsets and is sent the commits at those offsets.
type LogQuery[T] = Generator[int, event_pb2.Commit, T]

#: A generator that can also yield queries for the peer, and batches to store with `repair.adopt`. For a batch, it is
#: sent the offset of the commit that stored it.
type PeerQuery[T] = Generator[
    int | sync_pb2.FindFork | sync_pb2.ShowBatch | event_pb2.EventBatch,
    event_pb2.Commit | sync_pb2.ForkFound | sync_pb2.BatchShown | int,
    T,
]

#: Fetches a stream's batch that follows a sequence number.
type _FetchBatch = Callable[[int], PeerQuery[event_pb2.EventBatch]]

#: Maximum streams per query, and probe points per stream. Five queries can search a million commits.
STREAMS_PER_QUERY = 64
POINTS_PER_QUERY = 16


class PeerPosition(NamedTuple):
    """A peer's position in a stream: the last event's sequence number and chain hash."""

    stream: StreamId
    sequence: int
    chain_hash: bytes
    #: True if equal hashes do not prove equal events (see `federation.sync.divergence.find_suspect_positions`).
    is_suspect: bool = False


def build_peer_position(stream: StreamId, position: sync_pb2.StreamPosition) -> PeerPosition:
    """Converts a `StreamPosition` message from the peer."""
    return PeerPosition(stream, position.sequence, position.chain_hash)


@dataclass(slots=True)
class ForkResult:
    """The repairs that a comparison found to be necessary."""

    #: Set if the peer has events from this controller's current or a later incarnation that are missing locally,
    #: which proves a rollback. The value is the highest such incarnation.
    lost_incarnation: str = ""
    #: The streams to truncate locally in favour of the peer's fork, with the signature of the last event to keep.
    local_truncations: dict[StreamId, event_pb2.BatchSignature] = field(default_factory=dict)
    #: Offset of the first commit that contains part of the peer's fork, or None if none is stored yet.
    adopted_offset: int | None = None
    #: The streams that the peer must truncate, with the last sequence number to keep.
    peer_truncations: dict[StreamId, int] = field(default_factory=dict)
    #: Revoked streams that must not be sent, because the peer has a different fork of them.
    withheld: set[StreamId] = field(default_factory=set)


@dataclass(slots=True)
class _SearchRange:
    """The range of batch indexes that contains a fork.

    `common` is the last batch known to match the peer, or -1. `divergent` is the first batch known not to match, or the
    number of batches.
    """

    stream: StreamId
    common: int
    divergent: int

    def points(self) -> list[int]:
        """Returns evenly spaced batch indexes to probe, ending with the last batch in the range."""
        unknown_count = self.divergent - self.common - 1
        count = min(unknown_count, POINTS_PER_QUERY)
        return [self.common + unknown_count * n // count for n in range(1, count + 1)]


def get_chain_hash(state: FederationState, stream: StreamId, sequence: int) -> LogQuery[bytes | None]:
    """Returns a stream's chain hash after event `sequence`.

    Returns None if the event is not in the log. Inside a collapsed batch, only the writer epoch of the result is known.
    """
    if sequence == 0:
        return chain_start(stream)
    stream_state = state.streams.get(stream)
    if stream_state is None or sequence > stream_state.received:
        return None
    if sequence == stream_state.received:
        return stream_state.chain_hash
    batch = yield from read_batch(stream_state.index, stream, sequence)
    if batch.signature.sequence == sequence:
        return batch.signature.chain_hash
    events = batch.events[: sequence - batch.first_sequence + 1]
    previous_hash = yield from get_chain_hash(state, stream, batch.first_sequence - 1)
    return previous_hash and hash_batch_prefix(previous_hash, events, batch.signature)


def has_position(state: FederationState, position: PeerPosition) -> LogQuery[bool]:
    """Returns whether the local log and the peer have the same events in a stream, up to `position`."""
    local_hash = yield from get_chain_hash(state, position.stream, position.sequence)
    return local_hash is not None and is_same_history(local_hash, position.chain_hash)


def answer_find_fork(state: FederationState, query: sync_pb2.FindFork) -> LogQuery[sync_pb2.ForkFound]:
    """Answers a peer's fork query with the last matching probe point of each stream.

    A stream without probe points is a request for proof, and is answered with the stream's latest signature.

    Raises:
        InvalidWrite: If a stream ID is malformed.
        PeerError: If the query is too large, or names a stream of the local lane.
    """
    if len(query.streams) > STREAMS_PER_QUERY:
        raise PeerError(f"fork query has too many streams (limit {STREAMS_PER_QUERY})")
    response = sync_pb2.ForkFound()
    for entry in query.streams:
        if len(entry.points) > POINTS_PER_QUERY:
            raise PeerError(f"fork query has too many points for one stream (limit {POINTS_PER_QUERY})")
        stream = _parse_queried_stream(entry.stream)
        if entry.points:
            points = [build_peer_position(stream, point) for point in entry.points]
            common_sequence = yield from find_last_common(state, points)
            response.streams.add(stream=entry.stream, sequence=common_sequence)
        else:
            response.signatures.append((yield from read_signature(state, stream, state.received(stream))))
    return response


def answer_show_batch(state: FederationState, query: sync_pb2.ShowBatch) -> LogQuery[sync_pb2.BatchShown]:
    """Returns the event batch that follows the requested position. Raises the errors of `answer_find_fork`."""
    stream, after_sequence = _parse_queried_stream(query.after.stream), query.after.sequence
    if after_sequence >= state.received(stream):
        return sync_pb2.BatchShown()
    batch = yield from read_batch(state.streams[stream].index, stream, after_sequence + 1)
    return sync_pb2.BatchShown(batch=trim_batch(batch, after_sequence))


def _parse_queried_stream(message: stream_pb2.StreamId) -> StreamId:
    stream = stream_from_message(message)
    if stream.lane is Lane.LOCAL:
        raise PeerError("the peer asked about the local lane, which is never replicated")
    return stream


def find_last_common(state: FederationState, points: Sequence[PeerPosition]) -> LogQuery[int]:
    """Binary-searches the sorted `points`, and returns the last sequence number that matches the log, or 0."""
    low, high = 0, len(points)
    while low < high:
        middle = (low + high) // 2
        if (yield from has_position(state, points[middle])):
            low = middle + 1
        else:
            high = middle
    return points[low - 1].sequence if low else 0


def read_signature(state: FederationState, stream: StreamId, sequence: int) -> LogQuery[event_pb2.BatchSignature]:
    """Returns the last stored signature at or before event `sequence`, or an empty signature if there is none.

    The index may list more batches than the log has, because pruning joins batches.
    """
    while sequence:
        batch = yield from read_batch(state.streams[stream].index, stream, sequence)
        if batch.signature.sequence == sequence:
            return batch.signature
        sequence = batch.first_sequence - 1
    return event_pb2.BatchSignature()


def read_batch(index: StreamIndex, stream: StreamId, sequence: int) -> LogQuery[event_pb2.EventBatch]:
    """Reads the batch that contains an event. Pruning may have moved it to a later commit than the indexed one."""
    offset = index.require_offset(sequence)
    while True:
        commit = yield offset
        for batch in commit.batches:
            if (
                batch.first_sequence <= sequence <= batch.signature.sequence
                and stream_from_message(batch.stream) == stream
            ):
                return batch
        offset += 1


def resolves_forks(state: FederationState, stream: StreamId, peer: str, *, peer_is_parent: bool) -> bool:
    """Returns whether this side of the link is responsible for resolving a fork in `stream`.

    Each side resolves forks in the streams that it wrote. The child also handles streams written by its descendants,
    and the parent handles all remaining streams.

    Args:
        state: The local state.
        stream: The stream whose positions differ.
        peer: The peer's controller ID.
        peer_is_parent: True if the peer is the parent, and false if it is a child.
    """
    if stream.lane is Lane.LOCAL:
        return False
    writer = stream.origin.controller
    if writer == state.controller:
        return not is_above_writer(state, stream)
    if writer == peer or state.limit(stream) is not None:
        return False
    writer_domains = state.keys.list_granted_domains(writer)
    child_domains = state.keys.list_granted_domains(state.controller if peer_is_parent else peer)
    is_in_child_subtree = any(
        state.authority.is_within(domain, child_domain) for domain in writer_domains for child_domain in child_domains
    )
    return bool(writer_domains) and is_in_child_subtree == peer_is_parent


def get_revoked_end(state: FederationState, stream: StreamId) -> StreamLimit | None:
    """Returns the position at which a stream was revoked, or None. Its chain hash alone decides between forks."""
    validity, tree = state.validity, state.authority
    is_undeclared = stream in state.blocked and state.streams[stream].waiting_reason == "DOMAIN_UNKNOWN"
    if (is_undeclared or stream in validity.discovered.contradicted) and tree.get_path(stream.domain) is None:
        # The wrong fork has taken the place of the domain's declaration, so only the writer's position is known.
        writer_domain = state.keys.find_domain(stream.origin.controller) or ""
        return validity.restrictions.revoked_end(
            stream, lambda _, revoked_domain: tree.is_within(writer_domain, revoked_domain)
        )
    return validity.restrictions.revoked_end(stream, tree.is_within)


def compare(
    state: FederationState,
    incarnation: str,
    peer: str,
    positions: Iterable[PeerPosition],
    *,
    peer_is_parent: bool,
    wall_ms: int = 0,
) -> PeerQuery[ForkResult]:
    """Finds the forks between the local log and a peer's log, and decides which side must truncate.

    A parent's fork wins unless it is forged. A child's fork is adopted once, because it may be the only copy of events
    that were lost locally. If that fork is later dropped, this controller reappends its own events from it. A child
    must present a valid signature for its fork. A retired or revoked key may be stolen, so its signature only lets a
    child add events from before the key change, and never replace events.

    Repair terminates regardless of the order in which peers connect. A log drops a fork only after storing the first
    events of the replacement, so a third peer cannot bring the old fork back. Each child's fork is adopted at most
    once.

    Args:
        state: The local state.
        incarnation: This controller's current incarnation.
        peer: The peer's controller ID.
        positions: The peer's positions in revoked streams and in the streams selected by `resolves_forks`.
        peer_is_parent: True if the peer is the parent, and false if it is a child.
        wall_ms: The current time. If set, the exception in `federation.state.late_returns` can apply to retired keys.

    Raises:
        PeerError: If the peer sends an invalid response or invalid signatures.
    """
    result = ForkResult()
    diverged_positions = []
    revoked_limits: dict[PeerPosition, StreamLimit] = {}
    for position in positions:
        if not position.is_suspect and (yield from has_position(state, position)):
            continue
        if (limit := get_revoked_end(state, position.stream)) is not None:
            revoked_limits[position] = limit
        else:
            diverged_positions.append(position)
    #: The child's positions that are signed with a retired or revoked key, mapped to the key ID.
    old_keys: dict[PeerPosition, str] = {}
    if not peer_is_parent:
        verified_keys = yield from _verify_positions(state, diverged_positions)
        unverified = [position for position in diverged_positions if position not in verified_keys]
        result.peer_truncations = yield from _find_forged_forks(state, unverified)
        verified_keys |= yield from _verify_next_own_batches(state, incarnation, unverified)
        diverged_positions = list(verified_keys)
        old_keys = {
            position: key_id
            for position, key_id in verified_keys.items()
            if _is_former_key(state, position.stream, key_id)
            and not may_child_return(state, incarnation, position.stream, key_id, wall_ms)
        }
    result.lost_incarnation = max(
        (
            position.stream.origin.incarnation
            for position in diverged_positions
            if position.stream.origin.controller == state.controller
            and position.stream.origin.incarnation >= incarnation
            and position not in old_keys
        ),
        default="",
    )
    if result.lost_incarnation:
        return result
    # Snapshot the local positions, because the log may grow during the search.
    received = {position.stream: state.received(position.stream) for position in diverged_positions}
    forks = yield from _find_forks(state, [stream for stream, last_sequence in received.items() if last_sequence])
    truncations = state.validity.truncations
    to_adopt = []
    for position in diverged_positions:
        if (yield from has_position(state, position)):
            continue  # Another peer delivered the same events during the search.
        stream, sequence, chain_hash, _ = position
        last_sequence = forks.setdefault(stream, event_pb2.BatchSignature()).sequence
        is_fork = last_sequence < received[stream]
        if peer_is_parent:
            if is_fork:
                index = state.streams[stream].index
                end = min(sequence, index.last_sequence(index.find_batch(last_sequence + 1)))
                to_adopt.append((stream, last_sequence, end))
            continue
        if position in old_keys and (is_fork or _is_key_superseded(state, position, old_keys[position])):
            result.peer_truncations[stream] = last_sequence
            continue
        is_own = stream.origin.controller == state.controller
        was_dropped = truncations.has_dropped(stream, chain_hash)
        # If the child is only ahead, normal sync recovers the events, unless they may belong to a dropped fork.
        may_be_dropped = was_dropped or (not is_own and stream in truncations)
        if not (is_fork or (sequence > received[stream] and may_be_dropped)):
            continue
        if (
            was_dropped
            or truncations.has_adopted_from(stream, peer)
            # Adopt at most one child's fork of an upstream stream. The stream's writer resolves the rest.
            or (is_fork and not is_own and truncations.has_adopted_from_child(stream))
        ):
            result.peer_truncations[stream] = last_sequence
        else:
            to_adopt.append((stream, last_sequence, sequence))
    yield from _adopt_peer_events(state, to_adopt, result, peer_is_parent=peer_is_parent)
    result.local_truncations = {
        stream: forks[stream] for stream, _, _ in to_adopt if stream not in result.peer_truncations
    }
    for position, limit in revoked_limits.items():
        if position.stream not in result.local_truncations:
            yield from _compare_revoked(state, peer, position, limit, result)
    return result


def _find_forged_forks(state: FederationState, unverified: Iterable[PeerPosition]) -> PeerQuery[dict[StreamId, int]]:
    """Returns where a child must truncate unverifiable events that contradict an ancestor's applied events.

    A stolen predecessor of this controller can leave such events behind, so that the child rejects its revocation. It
    can do the same in the streams of its replacement, so those count too once this controller has been revoked.
    """
    writers = set(state.authority.list_upstream_controllers(state.controller))
    if state.validity.restrictions.revoked_incarnation(state.controller):
        writers.add(state.controller)
    applied = {
        stream: state.streams[stream].applied
        for stream, *_ in unverified
        if stream.origin.controller in writers and state.received(stream)
    }
    forks = yield from _find_forks(state, list(applied))
    return {stream: signature.sequence for stream, signature in forks.items() if signature.sequence < applied[stream]}


def _compare_revoked(
    state: FederationState, peer: str, position: PeerPosition, revoked_end: StreamLimit, result: ForkResult
) -> PeerQuery[None]:
    """Adopts the peer's fork of a revoked stream if its hash matches the revocation record, and updates `result`."""
    stream, received = position.stream, state.received(position.stream)
    if position.sequence <= received and not (yield from has_position(state, position)):
        result.withheld.add(stream)
    if not received or not revoked_end.chain_hash or position.sequence < revoked_end.last:
        return
    fetch: _FetchBatch = partial(_fetch_batch_after, stream)
    if not (yield from has_position(state, PeerPosition(stream, revoked_end.last, revoked_end.chain_hash))):
        common_signature = (yield from _find_forks(state, [stream]))[stream]
    elif not position.is_suspect:
        return
    elif state.streams[stream].has_chain_gap and (yield from _has_hidden_fork(state, stream, revoked_end.last)):
        common_signature = event_pb2.BatchSignature()
    else:
        alignment = CopyAlignment(state, stream, revoked_end.last)
        aligned_signature = yield from _find_misaligned_batch(state, stream, revoked_end.last, alignment)
        if aligned_signature is None:
            return
        common_signature, fetch = aligned_signature, partial(_fetch_aligned_batch, state, stream, alignment)
    common_sequence = common_signature.sequence
    # Verify the whole fork before storing it, so that an invalid fork neither grows the log nor closes the session.
    if common_sequence == received or not (
        yield from _fetch_revoked(state, peer, stream, common_sequence, revoked_end, fetch)
    ):
        return
    if not (yield from _fetch_revoked(state, peer, stream, common_sequence, revoked_end, fetch, adopt_into=result)):
        raise PeerError(f"the peer switched to a different fork of {stream} during the comparison")
    result.local_truncations[stream] = common_signature


def _has_hidden_fork(state: FederationState, stream: StreamId, end: int) -> PeerQuery[bool]:
    """Returns whether the peer has a different chain hash before any collapsed batch among the first `end` events."""
    query, previous = sync_pb2.FindFork(), event_pb2.BatchSignature()
    while previous.sequence < end:
        batch = yield from read_batch(state.streams[stream].index, stream, previous.sequence + 1)
        if previous.sequence and is_collapsed(batch):
            points = query.streams.add(stream=batch.stream).points
            points.add(sequence=previous.sequence, chain_hash=previous.chain_hash)
        previous = batch.signature
        if len(query.streams) == STREAMS_PER_QUERY or (query.streams and previous.sequence >= end):
            if not all(common.sequence for common in (yield from _probe(query))):
                return True
            query = sync_pb2.FindFork()
    return False


def _find_misaligned_batch(
    state: FederationState, stream: StreamId, end: int, alignment: CopyAlignment
) -> PeerQuery[event_pb2.BatchSignature | None]:
    """Returns the signature after which a revoked stream must be aligned, or None if it has the parent's values."""
    after, misaligned_after = 0, None
    while after < end:
        own, parents = yield from _fetch_both_batches(state, stream, alignment, after)
        if parents is None:
            after = own.signature.sequence
            continue
        if alignment.compare(own, parents) and misaligned_after is None:
            misaligned_after = after
        after = min(own.signature.sequence, parents.signature.sequence)
    if misaligned_after is None:
        return None
    # A lost key's earlier events must be dropped too, or the previous value would take the place of the lost one.
    return (yield from read_signature(state, stream, 0 if alignment.lost_keys else misaligned_after))


def _fetch_aligned_batch(
    state: FederationState, stream: StreamId, alignment: CopyAlignment, after: int
) -> PeerQuery[event_pb2.EventBatch]:
    own, parents = yield from _fetch_both_batches(state, stream, alignment, after)
    return own if parents is None else alignment.merge(own, parents)


def _fetch_both_batches(
    state: FederationState, stream: StreamId, alignment: CopyAlignment, after: int
) -> PeerQuery[tuple[event_pb2.EventBatch, event_pb2.EventBatch | None]]:
    """Returns the local batch after an event, and the parent's if it has one that could change the state."""
    own = trim_batch((yield from read_batch(state.streams[stream].index, stream, after + 1)), after)
    if not alignment.may_differ(own):
        return own, None
    parents = yield from _fetch_batch_after(stream, after)
    is_counterpart = (parents.stream, parents.first_sequence) == (own.stream, after + 1) and 0 < len(
        parents.events
    ) == parents.signature.sequence - after
    return own, parents if is_counterpart else None


def _probe(query: sync_pb2.FindFork) -> PeerQuery[Sequence[sync_pb2.StreamPosition]]:
    """Returns the peer's last matching probe point for each entry of a query. Raises `PeerError`."""
    response = yield query
    if not isinstance(response, sync_pb2.ForkFound) or len(response.streams) != len(query.streams):
        raise PeerError("the peer did not return the last common event for every stream in the fork query")
    return response.streams


def _fetch_revoked(
    state: FederationState,
    peer: str,
    stream: StreamId,
    after: int,
    revoked_end: StreamLimit,
    fetch: _FetchBatch,
    adopt_into: ForkResult | None = None,
) -> PeerQuery[bool]:
    """Fetches a revoked stream's events from the peer, and returns whether they match the revocation's hash.

    Fetching starts after event `after`. If `adopt_into` is given, the events are also stored.
    """
    chain_hash = yield from get_chain_hash(state, stream, after)
    while chain_hash and after < revoked_end.last:
        batch = yield from fetch(after)
        is_key_known = state.keys.has_key(stream.origin.controller, batch.signature.key_id)
        if (
            (is_collapsed(batch) and not can_vouch_for(peer, stream, state))
            or not _is_continuation(batch, stream, after, chain_hash)
            or (is_key_known and not state.keys.is_signature_valid(stream, batch.signature))
        ):
            return False
        validate_batch(stream, batch)
        if adopt_into is not None:
            offset = yield batch
            if not isinstance(offset, int):
                return False
            if adopt_into.adopted_offset is None:
                adopt_into.adopted_offset = offset
        if batch.signature.sequence > revoked_end.last:
            chain_hash = hash_batch_prefix(chain_hash, batch.events[: revoked_end.last - after], batch.signature)
            return is_same_history(chain_hash, revoked_end.chain_hash)
        after, chain_hash = batch.signature.sequence, batch.signature.chain_hash
    return chain_hash == revoked_end.chain_hash


def _fetch_batch_after(stream: StreamId, sequence: int) -> PeerQuery[event_pb2.EventBatch]:
    after = sync_pb2.StreamPosition(stream=stream_to_message(stream), sequence=sequence)
    response = yield sync_pb2.ShowBatch(after=after)
    return response.batch if isinstance(response, sync_pb2.BatchShown) else event_pb2.EventBatch()


def _is_continuation(batch: event_pb2.EventBatch, stream: StreamId, sequence: int, chain_hash: bytes) -> bool:
    return (
        batch.stream == stream_to_message(stream)
        and batch.first_sequence == sequence + 1
        and matches_signature(chain_hash, batch)
    )


def _is_former_key(state: FederationState, stream: StreamId, key_id: str) -> bool:
    """Returns whether the stream's writer has retired a key, or the key was revoked before the stream began."""
    keys, writer = state.keys, stream.origin.controller
    return keys.is_replaced(stream, key_id, state.authority) or (
        stream.origin.incarnation > state.validity.restrictions.revoked_incarnation(writer)
        and keys.is_revoked(writer, keys.find_domain(writer) or "", key_id, state.authority)
    )


def _is_key_superseded(state: FederationState, position: PeerPosition, key_id: str) -> bool:
    """Returns whether the key had already been retired at `position`."""
    stream, sequence = position.stream, position.sequence
    reason = state.keys.check_entitlement(stream, stream.domain, sequence, key_id, state.authority)
    return reason == KEY_SUPERSEDED


def _adopt_peer_events(
    state: FederationState, ranges: Iterable[tuple[StreamId, int, int]], result: ForkResult, *, peer_is_parent: bool
) -> PeerQuery[None]:
    """Fetches and stores the peer's events for each (stream, last common sequence, end sequence) in `ranges`.

    Fetching from a parent stops at the first batch with an unknown key. If a parent's fork starts with an invalid
    signature, the parent has stored a forgery while it lacked the key, and `result` tells it to truncate the fork.
    """
    for stream, common_sequence, end_sequence in ranges:
        last_sequence = common_sequence
        chain_hash = yield from get_chain_hash(state, stream, last_sequence)
        while last_sequence < end_sequence:
            batch = yield from _fetch_batch_after(stream, last_sequence)
            if peer_is_parent and not state.keys.has_key(stream.origin.controller, batch.signature.key_id):
                break
            is_continuation = _is_continuation(batch, stream, last_sequence, chain_hash or b"")
            if not (is_continuation and state.keys.is_signature_valid(stream, batch.signature)):
                if not (peer_is_parent and is_continuation and last_sequence == common_sequence):
                    raise PeerError(f"the peer did not return valid events after event {last_sequence} of {stream}")
                result.peer_truncations[stream] = common_sequence
                break
            offset = yield batch
            if result.adopted_offset is None and isinstance(offset, int):
                result.adopted_offset = offset
            last_sequence, chain_hash = batch.signature.sequence, batch.signature.chain_hash


def _verify_positions(state: FederationState, positions: Sequence[PeerPosition]) -> PeerQuery[dict[PeerPosition, str]]:
    """Asks the peer for a signature over each position. Returns the valid positions, mapped to their key IDs.

    Raises:
        PeerError: If the peer presents events in this controller's name with an invalid signature.
    """
    key_ids = {}
    for first_index in range(0, len(positions), STREAMS_PER_QUERY):
        batch = positions[first_index : first_index + STREAMS_PER_QUERY]
        query = sync_pb2.FindFork()
        for position in batch:
            query.streams.add(stream=stream_to_message(position.stream))
        response = yield query
        if not isinstance(response, sync_pb2.ForkFound) or len(response.signatures) != len(batch):
            raise PeerError("the peer did not return a signature for every stream in the fork query")
        for position, signature in zip(batch, response.signatures, strict=True):
            writer = position.stream.origin.controller
            matches = (signature.sequence, signature.chain_hash) == (position.sequence, position.chain_hash)
            is_key_known = state.keys.has_key(writer, signature.key_id)
            if matches and is_key_known and state.keys.is_signature_valid(position.stream, signature):
                key_ids[position] = signature.key_id
            elif not is_key_known and state.can_await_grant(position.stream.origin):
                continue  # An ancestor granted that key, and normal sync returns the grant.
            elif writer == state.controller and state.authority.get_record(position.stream.domain):
                # This is an error only in a known domain. Elsewhere, another controller may have the same ID.
                if matches and not is_key_known:
                    raise PeerError(
                        f"the child has events from {writer} that are signed with unknown key "
                        f"{signature.key_id[:16]!r}. If {writer} was restored from a backup taken before a "
                        "key change, restore a backup from after the key change into an empty "
                        "data_dir"
                    )
                raise PeerError(f"event {position.sequence} of {position.stream} was not signed by this controller")
    return key_ids


def _verify_next_own_batches(
    state: FederationState, incarnation: str, unverified: Iterable[PeerPosition]
) -> PeerQuery[dict[PeerPosition, str]]:
    """Returns earlier positions that prove a rollback, where a child's latest ones are signed with a lost key.

    Sync would return that key's grant, but the earlier batches come first, and would end the session every time.
    """
    key_ids = {}
    for stream, sequence, *_ in unverified:
        is_current = stream.origin.controller == state.controller and stream.origin.incarnation >= incarnation
        if not is_current or sequence <= state.received(stream):
            continue
        signature = (yield from _fetch_batch_after(stream, state.received(stream))).signature
        if (
            signature.sequence > state.received(stream)
            and state.keys.is_signature_valid(stream, signature)
            and not _is_former_key(state, stream, signature.key_id)
        ):
            key_ids[PeerPosition(stream, signature.sequence, signature.chain_hash)] = signature.key_id
    return key_ids


def plan_parent_truncations(
    state: FederationState, request: sync_pb2.Truncate
) -> LogQuery[dict[StreamId, event_pb2.BatchSignature]]:
    """Validates a parent's truncation request, and returns the signature of the last event to keep in each stream.

    Raises:
        PeerError: If a stream was written in this controller's subtree, where the parent does not resolve forks.
        InvalidWrite: If a stream ID is malformed.
    """
    streams = {}
    own_domains = state.keys.list_granted_domains(state.controller)
    for position in request.streams:
        stream = stream_from_message(position.stream)
        writer_domains = state.keys.list_granted_domains(stream.origin.controller)
        if any(
            state.authority.is_within(domain, own_domain) for domain in writer_domains for own_domain in own_domains
        ):
            raise PeerError(f"the parent is not allowed to truncate {stream}, which was written in this subtree")
        stream_state = state.streams.get(stream)
        if stream_state is not None and stream_state.received > position.sequence:
            streams[stream] = yield from read_signature(state, stream, position.sequence)
    return streams


def plan_child_truncations(
    state: FederationState, child: str, request: sync_pb2.Truncate
) -> LogQuery[dict[StreamId, event_pb2.BatchSignature]]:
    """Like `plan_parent_truncations`, for a child that reports forgeries in the streams of its subtree.

    A restored parent may lack a key's grant, and then stores batches that it cannot verify. Only such unapplied events
    can be truncated. A child may ask once, because every truncation makes this controller replay its log.

    Raises:
        PeerError: If the request covers other events, or is not the child's first.
        InvalidWrite: If a stream ID is malformed.
    """

    def is_from_subtree(stream: StreamId) -> bool:
        return child in (stream.origin.controller, *state.authority.list_upstream_controllers(stream.origin.controller))

    truncations = state.validity.truncations
    if any(is_from_subtree(stream) and truncations.has_adopted_from(stream, child) for stream in truncations):
        raise PeerError(f"{child} reports forged events again; revoke it, because its TLS identity may be stolen")
    streams = {}
    for position in request.streams:
        stream = _parse_queried_stream(position.stream)
        stream_state = state.streams.get(stream)
        if not (
            stream_state is not None
            and is_from_subtree(stream)
            and state.limit(stream) is None
            and stream_state.waiting_reason in (KEY_UNKNOWN, "BATCH_SIGNATURE_INVALID")
            and stream_state.applied <= position.sequence < stream_state.received
        ):
            raise PeerError(f"a child may truncate only unverified events of its subtree, and not those of {stream}")
        signature = yield from read_signature(state, stream, position.sequence)
        if signature.sequence < stream_state.applied:
            raise PeerError(f"a child may not truncate the applied events of {stream}")
        streams[stream] = signature
    return streams


def _find_forks(
    state: FederationState, streams: Sequence[StreamId]
) -> PeerQuery[dict[StreamId, event_pb2.BatchSignature]]:
    """Returns the signature of each stream's last batch that is shared with the peer."""
    forks: dict[StreamId, event_pb2.BatchSignature] = {}
    unresolved_ranges = [_SearchRange(stream, -1, len(state.streams[stream].index)) for stream in streams]
    while unresolved_ranges:
        queried_ranges = unresolved_ranges[:STREAMS_PER_QUERY]
        query = sync_pb2.FindFork()
        for search_range in queried_ranges:
            index = state.streams[search_range.stream].index
            points = query.streams.add(stream=stream_to_message(search_range.stream))
            for batch in search_range.points():
                sequence = index.last_sequence(batch)
                chain_hash = yield from get_chain_hash(state, search_range.stream, sequence)
                points.points.add(sequence=sequence, chain_hash=chain_hash)
        for search_range, position in zip(queried_ranges, (yield from _probe(query)), strict=True):
            _narrow(state, search_range, position.sequence)
            if search_range.divergent - search_range.common == 1:
                index = state.streams[search_range.stream].index
                common_sequence = index.last_sequence(search_range.common) if search_range.common >= 0 else 0
                forks[search_range.stream] = yield from read_signature(state, search_range.stream, common_sequence)
        unresolved_ranges = [search_range for search_range in unresolved_ranges if search_range.stream not in forks]
    return forks


def _narrow(state: FederationState, search_range: _SearchRange, sequence: int) -> None:
    """Narrows the search range, given the last probed sequence number that matched on the peer."""
    index = state.streams[search_range.stream].index
    for batch in search_range.points():
        if index.last_sequence(batch) > sequence:
            search_range.divergent = batch
            return
        search_range.common = batch
