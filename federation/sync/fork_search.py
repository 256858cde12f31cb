"""Checks whether two controllers hold the same version of a stream, and finds the last common event.

A search is a generator and does no I/O. It yields the offset of a commit that it needs, or a query to the peer. The
caller sends back the commit (as `Truncations.filter_commit` returns it) or the answer. At the end the search returns
its result.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

from federation.errors import PeerError
from federation.events.chain import REMOVED, chain_start, extend_chain, matches_seal
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.rules.bounds import StreamLimit
from federation.rules.keys import KEY_SUPERSEDED
from federation.rules.stream_index import StreamIndex
from federation.state.state import FederationState
from federation.writes.receipt import beyond, check_shape
from souverix.internal.v1 import event_pb2, sync_pb2

T = TypeVar("T")

#: A search that only reads commits.
Reading = Generator[int, event_pb2.Commit, T]

#: A search that also asks the peer. It can also yield runs to keep (`repair.adopt`) and is sent the offset of the
#: commit for each.
Searching = Generator[
    int | sync_pb2.FindFork | sync_pb2.ShowRun | event_pb2.Run,
    event_pb2.Commit | sync_pb2.ForkFound | sync_pb2.RunShown | int,
    T,
]

#: Limits of one query: streams, and points per stream. With these limits, five queries are enough for a million
#: commits.
STREAMS_PER_QUERY = 64
POINTS_PER_QUERY = 16


class PeerPosition(NamedTuple):
    """The position of a stream at a peer: last event, the chain hash after it, and its timestamp."""

    stream: StreamId
    sequence: int
    #: Empty if events were removed there, so that the peer does not know it any more.
    chain_hash: bytes
    stamp: int = 0


def peer_position(stream: StreamId, position: sync_pb2.StreamPosition) -> PeerPosition:
    """Returns the position that a peer named."""
    return PeerPosition(stream, position.sequence, position.chain_hash, position.stamp)


@dataclass(slots=True)
class ForkResult:
    """The result of a comparison."""

    #: Highest incarnation of this controller that the peer knows better than this log does, if it is the current or a
    #: later one; otherwise 0.
    forgotten_incarnation: int = 0
    #: Streams that this side must truncate, with the last event to keep. The peer's version is the valid one.
    here: dict[StreamId, int] = field(default_factory=dict)
    #: Offset of the first commit that already holds that version; None if it is still to come.
    adopted_offset: int | None = None
    #: Streams that the peer must truncate, with the last event to keep.
    there: dict[StreamId, int] = field(default_factory=dict)
    #: Revoked streams that must not be sent, because they do not continue the peer's version.
    withheld: set[StreamId] = field(default_factory=set)


@dataclass(slots=True)
class _Bracket:
    """The range of runs in which a stream forks. `common` is the last run known to be common, or -1."""

    stream: StreamId
    common: int
    other: int

    def points(self) -> list[int]:
        """Returns the runs to ask about: evenly spread, including the last one before `other`."""
        between = self.other - self.common - 1
        count = min(between, POINTS_PER_QUERY)
        return [self.common + between * n // count for n in range(1, count + 1)]


def chain_hash_at(state: FederationState, stream: StreamId, sequence: int) -> Reading[bytes | None]:
    """Returns the chain hash of a stream after an event.

    Returns None if the event is not held, or if it cannot be computed because events were removed.
    """
    if sequence == 0:
        return chain_start(stream)
    stream_state = state.streams.get(stream)
    if stream_state is None or sequence > stream_state.received:
        return None
    if sequence == stream_state.received:
        return stream_state.chain_hash
    run = yield from run_with(stream_state.index, stream, sequence)
    if run.seal.sequence == sequence:
        return run.seal.chain_hash
    events = run.events[: sequence - run.first_sequence + 1]
    if REMOVED in events:
        return None
    follows = yield from chain_hash_at(state, stream, run.first_sequence - 1)
    return follows and extend_chain(follows, events)


def holds(state: FederationState, position: PeerPosition) -> Reading[bool]:
    """Tells whether the log holds the same version of a stream as a peer, up to the peer's position.

    If events were removed, so that one side does not know the chain hash, the timestamps decide: what a controller
    writes after its log was set back is later than anything that it wrote before under the same numbers.
    """
    stream, sequence, theirs, stamp = position
    ours = yield from chain_hash_at(state, stream, sequence)
    if ours is not None and theirs:
        return ours == theirs
    stream_state = state.streams.get(stream)
    if stream_state is None or sequence > stream_state.received:
        return False
    return stamp <= stream_state.index.made_by(stream_state.index.run_of(sequence))


def answer(state: FederationState, query: sync_pb2.FindFork) -> Reading[sync_pb2.ForkFound]:
    """Answers a peer's query: for each stream the last of its points that is common, or the last seal if it asks for
    proof. Raises `InvalidWrite` and `PeerError`.
    """
    if len(query.streams) > STREAMS_PER_QUERY:
        raise PeerError(f"more than {STREAMS_PER_QUERY} streams in one query")
    found = sync_pb2.ForkFound()
    for entry in query.streams:
        if len(entry.points) > POINTS_PER_QUERY:
            raise PeerError(f"more than {POINTS_PER_QUERY} points of a stream in one query")
        stream = stream_from_message(entry.stream)
        if entry.points:
            points = [peer_position(stream, point) for point in entry.points]
            last = yield from last_in_common(state, points)
            found.streams.add(stream=entry.stream, sequence=last)
        else:
            found.seals.append((yield from _last_seal(state, stream)))
    return found


def show(state: FederationState, query: sync_pb2.ShowRun) -> Reading[sync_pb2.RunShown]:
    """Returns the run after an event. Raises `InvalidWrite`."""
    stream, after = stream_from_message(query.after.stream), query.after.sequence
    if after >= state.received(stream):
        return sync_pb2.RunShown()
    run = yield from run_with(state.streams[stream].index, stream, after + 1)
    return sync_pb2.RunShown(run=beyond(run, after))


def last_in_common(state: FederationState, points: Sequence[PeerPosition]) -> Reading[int]:
    """Returns the number of the last of some points of a stream, in order, that the log holds too, or 0."""
    low, high = 0, len(points)
    while low < high:
        middle = (low + high) // 2
        if (yield from holds(state, points[middle])):
            low = middle + 1
        else:
            high = middle
    return points[low - 1].sequence if low else 0


def _last_seal(state: FederationState, stream: StreamId) -> Reading[event_pb2.Seal]:
    stream_state = state.streams.get(stream)
    if stream_state is None or not stream_state.received:
        return event_pb2.Seal()
    run = yield from run_with(stream_state.index, stream, stream_state.received)
    return run.seal


def run_with(index: StreamIndex, stream: StreamId, sequence: int) -> Reading[event_pb2.Run]:
    """Returns the run that holds an event. If events were removed, it may be in a later commit than the index says."""
    offset = index.offset_holding(sequence)
    while True:
        commit = yield offset
        for run in commit.runs:
            if (
                run.first_sequence <= sequence <= run.seal.sequence
                and stream_from_message(run.stream) == stream
            ):
                return run
        offset += 1


def is_compared(state: FederationState, stream: StreamId, peer: str, *, with_parent: bool) -> bool:
    """Tells whether this side of a link decides which version of a stream is valid if the two sides differ.

    Each side decides on its own streams. For all others, the child decides on those written below it, and the parent
    decides on the rest.
    """
    writer = stream.origin.controller
    if writer == state.controller:
        return True
    if writer == peer or state.limit(stream) is not None:
        return False
    served = state.keys.domains_of(writer)
    child = state.keys.domains_of(state.controller if with_parent else peer)
    is_below = any(state.authority.is_within(domain, above) for domain in served for above in child)
    return bool(served) and is_below == with_parent


def deciding_revocation(state: FederationState, stream: StreamId, peer: str) -> StreamLimit | None:
    """Returns the end of a stream's valid version if it is revoked and neither side of the link wrote it."""
    if stream.origin.controller in (state.controller, peer):
        return None
    return state.validity.bounds.revoked_end(stream, state.authority.is_within)


def compare(
    state: FederationState,
    incarnation: int,
    peer: str,
    positions: Iterable[PeerPosition],
    *,
    with_parent: bool,
) -> Searching[ForkResult]:
    """Compares the peer's positions for the streams on which this side (`is_compared`) or a revocation decides.

    A parent's version is valid. A child's version is adopted once, because it may be the only copy of events that were
    lost here. If another version follows, this controller's own events in it are appended again. A child must prove
    with a seal who wrote its events. A replaced key may be stolen, so its seal only lets a child add events up to the
    rotation, never replace any. Raises `PeerError`.

    A repair ends, whichever peer is faster. A log gives up a version only once it holds the first events of the other
    one, so that the old version cannot return from a third peer. It changes to the version of each child at most once,
    and in between to the parent's.
    """
    result = ForkResult()
    diverged = []
    revoked: dict[PeerPosition, StreamLimit] = {}
    for position in positions:
        if (yield from holds(state, position)):
            continue
        if (limit := deciding_revocation(state, position.stream, peer)) is not None:
            revoked[position] = limit
        else:
            diverged.append(position)
    #: The child's positions that a replaced key has sealed, with that key.
    old_keys: dict[PeerPosition, str] = {}
    if not with_parent:
        proven = yield from _proven(state, diverged)
        diverged = list(proven)
        old_keys = {
            position: key_id
            for position, key_id in proven.items()
            if state.keys.is_replaced(position.stream, key_id, state.authority)
        }
    result.forgotten_incarnation = max(
        (
            each.stream.origin.incarnation
            for each in diverged
            if each.stream.origin.controller == state.controller
            and each.stream.origin.incarnation >= incarnation
            and each not in old_keys
        ),
        default=0,
    )
    if result.forgotten_incarnation:
        return result
    # The log may grow during the search.
    received = {each.stream: state.received(each.stream) for each in diverged}
    forks = yield from _find_forks(state, [stream for stream, last in received.items() if last])
    truncations = state.validity.truncations
    versions = []
    for position in diverged:
        if (yield from holds(state, position)):
            continue  # The same events, and maybe later ones, arrived from elsewhere during the search.
        stream, sequence, chain_hash, _ = position
        last = forks.get(stream, 0)
        is_fork = last < received[stream]
        if with_parent:
            if is_fork:
                index = state.streams[stream].index
                end = min(sequence, index.last_of(index.run_of(last + 1)))
                versions.append((stream, last, end))
            continue
        if position in old_keys and (
            is_fork or _is_superseded(state, position, old_keys[position])
        ):
            result.there[stream] = last
            continue
        is_own = stream.origin.controller == state.controller
        was_dropped = truncations.has_dropped(stream, chain_hash)
        # What a child holds beyond this log comes by itself if it was written here, and is fetched if not.
        is_beyond = sequence > received[stream] and (was_dropped or not is_own)
        if not (is_fork or is_beyond):
            continue
        if (
            was_dropped
            or truncations.follow(stream, peer)
            # Of what others wrote, one child's version waits for its writer: another's must not replace it.
            or (is_fork and not is_own and truncations.adopted_from_child(stream))
        ):
            result.there[stream] = last
        else:
            versions.append((stream, last, sequence))
    result.here = {stream: last for stream, last, _ in versions}
    result.adopted_offset = yield from _adopt(state, versions, with_parent=with_parent)
    for position, limit in revoked.items():
        yield from _compare_revoked(state, position, limit, result)
    return result


def _compare_revoked(
    state: FederationState, position: PeerPosition, end: StreamLimit, result: ForkResult
) -> Searching[None]:
    """Adopts the peer's version of a revoked stream if the revocation names it, and records that in `result`."""
    stream, received = position.stream, state.received(position.stream)
    if position.sequence <= received and not (yield from holds(state, position)):
        result.withheld.add(stream)
    if not received or not end.chain_hash or position.sequence < end.last:
        return
    if (yield from holds(state, PeerPosition(stream, end.last, end.chain_hash))):
        return
    common = (yield from _find_forks(state, [stream]))[stream]
    # Check the whole version first, so that a wrong one neither grows the log nor ends the session.
    if common == received or not (yield from _fetch_revoked(state, stream, common, end)):
        return
    if not (yield from _fetch_revoked(state, stream, common, end, adopt_into=result)):
        raise PeerError(f"the peer changed its version of {stream} during the comparison")
    result.here[stream] = common


def _fetch_revoked(
    state: FederationState,
    stream: StreamId,
    after: int,
    end: StreamLimit,
    adopt_into: ForkResult | None = None,
) -> Searching[bool]:
    """Returns whether the peer's events after a common one hash to the end that the revocation names.

    A revoked key's seal proves nothing, so a version with removed events never qualifies.
    """
    chain_hash = yield from chain_hash_at(state, stream, after)
    while chain_hash and after < end.last:
        run = yield from _run_after(stream, after)
        is_key_known = state.keys.knows(stream.origin.controller, run.seal.key_id)
        if (
            REMOVED in run.events
            or not _continues(run, stream, after, chain_hash)
            or (is_key_known and not state.keys.is_seal_valid(stream, run.seal))
        ):
            return False
        check_shape(stream, run)
        if adopt_into is not None:
            offset = yield run
            if not isinstance(offset, int):
                return False
            if adopt_into.adopted_offset is None:
                adopt_into.adopted_offset = offset
        after, chain_hash = (
            run.seal.sequence,
            extend_chain(chain_hash, run.events[: end.last - after]),
        )
    return chain_hash == end.chain_hash


def _run_after(stream: StreamId, sequence: int) -> Searching[event_pb2.Run]:
    after = sync_pb2.StreamPosition(stream=stream_to_message(stream), sequence=sequence)
    shown = yield sync_pb2.ShowRun(after=after)
    return shown.run if isinstance(shown, sync_pb2.RunShown) else event_pb2.Run()


def _continues(run: event_pb2.Run, stream: StreamId, sequence: int, chain_hash: bytes) -> bool:
    return (
        run.stream == stream_to_message(stream)
        and run.first_sequence == sequence + 1
        and matches_seal(chain_hash, run)
    )


def _is_superseded(state: FederationState, position: PeerPosition, key_id: str) -> bool:
    stream, last = position.stream, position.sequence
    reason = state.keys.check_entitlement(
        stream, stream.domain, last, last, key_id, state.authority
    )
    return reason == KEY_SUPERSEDED


def _adopt(
    state: FederationState, versions: Iterable[tuple[StreamId, int, int]], *, with_parent: bool
) -> Searching[int | None]:
    """Adopts the peer's version of some streams: the events after the first number, up to the second one.

    A parent's events are left out from the first one on whose key is not known yet. Returns the offset of the first
    commit with a part of it, or None if there is none.
    """
    first_offset = None
    for stream, last, end in versions:
        chain_hash = yield from chain_hash_at(state, stream, last)
        while last < end:
            run = yield from _run_after(stream, last)
            if with_parent and not state.keys.knows(stream.origin.controller, run.seal.key_id):
                break
            if not (
                _continues(run, stream, last, chain_hash or b"")
                and state.keys.is_seal_valid(stream, run.seal)
            ):
                raise PeerError(f"the peer sent no valid run after event {last} of {stream}")
            offset = yield run
            first_offset = first_offset if first_offset is not None else offset
            last, chain_hash = run.seal.sequence, run.seal.chain_hash
    return first_offset if isinstance(first_offset, int) else None


def _proven(
    state: FederationState, positions: Sequence[PeerPosition]
) -> Searching[dict[PeerPosition, str]]:
    """Returns the positions that the streams' writers have signed, each with the ID of its key.

    Raises `PeerError` if the peer claims events of this controller that it did not sign.
    """
    proven = {}
    for first in range(0, len(positions), STREAMS_PER_QUERY):
        batch = positions[first : first + STREAMS_PER_QUERY]
        query = sync_pb2.FindFork()
        for each in batch:
            query.streams.add(stream=stream_to_message(each.stream))
        found = yield query
        if not isinstance(found, sync_pb2.ForkFound) or len(found.seals) != len(batch):
            raise PeerError(
                "the peer sent no seals for the events that it attributes to this controller"
            )
        for each, seal in zip(batch, found.seals, strict=True):
            writer = each.stream.origin.controller
            matches = (seal.sequence, seal.chain_hash) == (each.sequence, each.chain_hash)
            known = state.keys.knows(writer, seal.key_id)
            if matches and known and state.keys.is_seal_valid(each.stream, seal):
                proven[each] = seal.key_id
            elif writer == state.controller and state.authority.record_of(each.stream.domain):
                # In an unknown domain, another controller may have been given this id.
                if matches and not known:
                    raise PeerError(
                        f"the child holds events of {writer} under the signing key {seal.key_id[:16]!r}, which "
                        f"{writer} does not know. If {writer} was restored to before a key rotation, restore a "
                        "backup from after the rotation into an empty data_dir"
                    )
                raise PeerError(f"event {each.sequence} of {each.stream} was not sealed here")
    return proven


def truncated_by_parent(
    state: FederationState, request: sync_pb2.Truncate
) -> Reading[dict[StreamId, int]]:
    """Returns the streams to truncate because the parent holds another version, with the last event to keep.

    Raises `PeerError` for streams written here or below, on which the parent does not decide, and `InvalidWrite`.
    """
    streams = {}
    own = state.keys.domains_of(state.controller)
    for position in request.streams:
        stream = stream_from_message(position.stream)
        served = state.keys.domains_of(stream.origin.controller)
        if any(state.authority.is_within(domain, above) for domain in served for above in own):
            raise PeerError(f"{stream} was written in this subtree; a parent may not truncate it")
        stream_state = state.streams.get(stream)
        if stream_state is not None and stream_state.received > position.sequence:
            streams[stream] = yield from _run_end(
                state, stream, stream_state.index.end_at(position.sequence)
            )
    return streams


def _run_end(state: FederationState, stream: StreamId, sequence: int) -> Reading[int]:
    """Returns an event that ended a run here, or the end before it if that run was joined when events were removed."""
    if not sequence:
        return 0
    run = yield from run_with(state.streams[stream].index, stream, sequence)
    return sequence if run.seal.sequence == sequence else run.first_sequence - 1


def _find_forks(
    state: FederationState, streams: Sequence[StreamId]
) -> Searching[dict[StreamId, int]]:
    """Returns for each stream the last common event that ends a run here."""
    forks: dict[StreamId, int] = {}
    open_ = [_Bracket(stream, -1, len(state.streams[stream].index)) for stream in streams]
    while open_:
        batch = open_[:STREAMS_PER_QUERY]
        query = sync_pb2.FindFork()
        for bracket in batch:
            index = state.streams[bracket.stream].index
            points = query.streams.add(stream=stream_to_message(bracket.stream))
            for run in bracket.points():
                sequence = index.last_of(run)
                chain_hash = yield from chain_hash_at(state, bracket.stream, sequence)
                points.points.add(
                    sequence=sequence, chain_hash=chain_hash, stamp=index.made_by(run)
                )
        found = yield query
        if not isinstance(found, sync_pb2.ForkFound) or len(found.streams) != len(batch):
            raise PeerError("the peer did not name the last common event of each stream")
        for bracket, position in zip(batch, found.streams, strict=True):
            _narrow(state, bracket, position.sequence)
            if bracket.other - bracket.common == 1:
                index = state.streams[bracket.stream].index
                last = index.last_of(bracket.common) if bracket.common >= 0 else 0
                forks[bracket.stream] = yield from _run_end(state, bracket.stream, last)
        open_ = [bracket for bracket in open_ if bracket.stream not in forks]
    return forks


def _narrow(state: FederationState, bracket: _Bracket, sequence: int) -> None:
    index = state.streams[bracket.stream].index
    for run in bracket.points():
        if index.last_of(run) > sequence:
            bracket.other = run
            return
        bracket.common = run
