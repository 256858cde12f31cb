"""Checks whether two controllers hold the same version of a stream, and finds the last common event.

A search is a generator and does no I/O. It yields the offset of a commit that it needs, or a question to the peer. The
caller sends back the commit (as `Truncations.standing` returns it) or the answer. At the end the search returns its
result.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

from federation.errors import PeerError
from federation.events.chain import REMOVED, chain_start, extend, leads_to_seal
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.rules.stream_index import StreamIndex
from federation.state.state import State
from federation.writes.receipt import beyond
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

#: Limits of one question: streams, and points per stream. With these limits, five questions are enough for a million
#: commits.
STREAMS_A_QUESTION = 64
POINTS_A_QUESTION = 16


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
class ForkFindings:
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


@dataclass(slots=True)
class _Bracket:
    """The range of runs in which a stream forks. `common` is the last run known to be common, or -1."""

    stream: StreamId
    common: int
    other: int

    def points(self) -> list[int]:
        """Returns the runs to ask about: evenly spread, including the last one before `other`."""
        between = self.other - self.common - 1
        count = min(between, POINTS_A_QUESTION)
        return [self.common + between * n // count for n in range(1, count + 1)]


def chain_hash_at(state: State, stream: StreamId, sequence: int) -> Reading[bytes | None]:
    """Returns the chain hash of a stream after an event.

    Returns None if the event is not held, or if it cannot be computed because events were removed.
    """
    if sequence == 0:
        return chain_start(stream)
    held = state.streams.get(stream)
    if held is None or sequence > held.received:
        return None
    if sequence == held.received:
        return held.chain_hash
    run = yield from _run_with(held.index, stream, sequence)
    if run.seal.sequence == sequence:
        return run.seal.chain_hash
    events = run.events[: sequence - run.first_sequence + 1]
    if REMOVED in events:
        return None
    follows = yield from chain_hash_at(state, stream, run.first_sequence - 1)
    return follows and extend(follows, events)


def holds(state: State, position: PeerPosition) -> Reading[bool]:
    """Tells whether the log holds the same version of a stream as a peer, up to the peer's position.

    If events were removed, so that one side does not know the chain hash, the timestamps decide: what a controller
    writes after its log was set back is later than anything that it wrote before under the same numbers.
    """
    stream, sequence, theirs, stamp = position
    ours = yield from chain_hash_at(state, stream, sequence)
    if ours is not None and theirs:
        return ours == theirs
    held = state.streams.get(stream)
    if held is None or sequence > held.received:
        return False
    return stamp <= held.index.made_by(held.index.run_of(sequence))


def answer(state: State, question: sync_pb2.FindFork) -> Reading[sync_pb2.ForkFound]:
    """Answers a peer's question: for each stream the last of its points that is common, or the last seal if it asks for
    proof. Raises `InvalidWrite` and `PeerError`.
    """
    if len(question.streams) > STREAMS_A_QUESTION:
        raise PeerError(f"more than {STREAMS_A_QUESTION} streams were asked about at once")
    found = sync_pb2.ForkFound()
    for asked in question.streams:
        if len(asked.points) > POINTS_A_QUESTION:
            raise PeerError(f"more than {POINTS_A_QUESTION} points of a stream were named")
        stream = stream_from_message(asked.stream)
        if asked.points:
            points = [peer_position(stream, point) for point in asked.points]
            last = yield from last_in_common(state, points)
            found.streams.add(stream=asked.stream, sequence=last)
        else:
            found.seals.append((yield from _last_seal(state, stream)))
    return found


def show(state: State, question: sync_pb2.ShowRun) -> Reading[sync_pb2.RunShown]:
    """Returns the run after an event. Raises `InvalidWrite`."""
    stream, after = stream_from_message(question.after.stream), question.after.sequence
    if after >= state.received(stream):
        return sync_pb2.RunShown()
    run = yield from _run_with(state.streams[stream].index, stream, after + 1)
    return sync_pb2.RunShown(run=beyond(run, after))


def last_in_common(state: State, points: Sequence[PeerPosition]) -> Reading[int]:
    """Returns the number of the last of some points of a stream, in order, that the log holds too, or 0."""
    low, high = 0, len(points)
    while low < high:
        middle = (low + high) // 2
        if (yield from holds(state, points[middle])):
            low = middle + 1
        else:
            high = middle
    return points[low - 1].sequence if low else 0


def _last_seal(state: State, stream: StreamId) -> Reading[event_pb2.Seal]:
    held = state.streams.get(stream)
    if held is None or not held.received:
        return event_pb2.Seal()
    run = yield from _run_with(held.index, stream, held.received)
    return run.seal


def _run_with(index: StreamIndex, stream: StreamId, sequence: int) -> Reading[event_pb2.Run]:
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


def is_compared(state: State, stream: StreamId, peer: str, *, with_parent: bool) -> bool:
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


def compare(
    state: State,
    incarnation: int,
    peer: str,
    positions: Iterable[PeerPosition],
    *,
    with_parent: bool,
) -> Searching[ForkFindings]:
    """Compares the peer's positions for the streams on which this side decides (see `is_compared`).

    A parent's version is valid. A child's version is adopted once, because it may be the only copy of events that were
    lost here. If another version follows, this controller's own events in it are appended again. A child must prove
    with a seal who wrote its events. Raises `PeerError`.

    A repair ends, whichever peer is faster. A log gives up a version only once it holds the first events of the other
    one, so that the old version cannot return from a third peer. It changes to the version of each child at most once,
    and in between to the parent's.
    """
    result = ForkFindings()
    doubtful = []
    for position in positions:
        is_common = yield from holds(state, position)
        if not is_common:
            doubtful.append(position)
    if not with_parent:
        doubtful = yield from _proven(state, doubtful)
    result.forgotten_incarnation = max(
        (
            each.stream.origin.incarnation
            for each in doubtful
            if each.stream.origin.controller == state.controller
            and each.stream.origin.incarnation >= incarnation
        ),
        default=0,
    )
    if result.forgotten_incarnation:
        return result
    # The log may grow during the search.
    held = {each.stream: state.received(each.stream) for each in doubtful}
    forks = yield from _find_forks(state, [stream for stream, last in held.items() if last])
    truncations = state.validity.truncations
    versions = []
    for position in doubtful:
        if (yield from holds(state, position)):
            continue  # The same events, and maybe later ones, arrived from elsewhere during the search.
        stream, sequence, chain_hash, _ = position
        last = forks.get(stream, 0)
        is_fork = last < held[stream]
        if with_parent:
            if is_fork:
                index = state.streams[stream].index
                end = min(sequence, index.last_of(index.run_of(last + 1)))
                versions.append((stream, last, end))
            continue
        is_own = stream.origin.controller == state.controller
        was_given_up = truncations.gave_up(stream, chain_hash)
        # What a child holds beyond this log comes by itself if it was written here, and is fetched if not.
        is_beyond = sequence > held[stream] and (was_given_up or not is_own)
        if not (is_fork or is_beyond):
            continue
        if (
            was_given_up
            or truncations.follow(stream, peer)
            # Of what others wrote, one child's version waits for its writer: another's must not replace it.
            or (is_fork and not is_own and truncations.hold_a_childs(stream))
        ):
            result.there[stream] = last
        else:
            versions.append((stream, last, sequence))
    result.here = {stream: last for stream, last, _ in versions}
    result.adopted_offset = yield from _adopt(state, versions, with_parent=with_parent)
    return result


def _adopt(
    state: State, versions: Iterable[tuple[StreamId, int, int]], *, with_parent: bool
) -> Searching[int | None]:
    """Adopts the peer's version of some streams: the events after the first number, up to the second one.

    A parent's events are left out from the first one on whose key is not known yet. Returns the offset of the first
    commit with a part of it, or None if there is none.
    """
    first_offset = None
    for stream, last, end in versions:
        chain_hash = yield from chain_hash_at(state, stream, last)
        while last < end:
            question = sync_pb2.ShowRun()
            question.after.stream.CopyFrom(stream_to_message(stream))
            question.after.sequence = last
            shown = yield question
            run = shown.run if isinstance(shown, sync_pb2.RunShown) else event_pb2.Run()
            if with_parent and not state.keys.knows(stream.origin.controller, run.seal.key_id):
                break
            if (
                run.stream != question.after.stream
                or run.first_sequence != last + 1
                or not leads_to_seal(chain_hash or b"", run)
                or not state.keys.seal_is_good(stream, run.seal)
            ):
                raise PeerError(f"what follows event {last} of {stream} was not shown")
            offset = yield run
            first_offset = first_offset if first_offset is not None else offset
            last, chain_hash = run.seal.sequence, run.seal.chain_hash
    return first_offset if isinstance(first_offset, int) else None


def _proven(state: State, positions: Sequence[PeerPosition]) -> Searching[list[PeerPosition]]:
    """Returns the positions that the streams' writers have signed.

    Raises `PeerError` if the peer claims events of this controller that it did not sign.
    """
    proven = []
    for first in range(0, len(positions), STREAMS_A_QUESTION):
        asked = positions[first : first + STREAMS_A_QUESTION]
        question = sync_pb2.FindFork()
        for each in asked:
            question.streams.add(stream=stream_to_message(each.stream))
        found = yield question
        if not isinstance(found, sync_pb2.ForkFound) or len(found.seals) != len(asked):
            raise PeerError("no seals were shown for what this controller is said to have written")
        for each, seal in zip(asked, found.seals, strict=True):
            shown, writer = (seal.sequence, seal.chain_hash), each.stream.origin.controller
            known = state.keys.knows(writer, seal.key_id)
            if shown == each[1:3] and known and state.keys.seal_is_good(each.stream, seal):
                proven.append(each)
            elif writer == state.controller and each.stream.domain in state.authority.records:
                # In an unknown domain, another controller may have been given this id.
                raise PeerError(f"event {each.sequence} of {each.stream} was not sealed here")
    return proven


def truncated_by_parent(state: State, said: sync_pb2.Truncate) -> Reading[dict[StreamId, int]]:
    """Returns the streams to truncate because the parent holds another version, with the last event to keep.

    Raises `PeerError` for streams written here or below, on which the parent does not decide, and `InvalidWrite`.
    """
    streams = {}
    own = state.keys.domains_of(state.controller)
    for position in said.streams:
        stream = stream_from_message(position.stream)
        served = state.keys.domains_of(stream.origin.controller)
        if any(state.authority.is_within(domain, above) for domain in served for above in own):
            raise PeerError(f"{stream} was written below, and is not for a parent to truncate")
        held = state.streams.get(stream)
        if held is not None and held.received > position.sequence:
            streams[stream] = yield from _run_end(
                state, stream, held.index.end_at(position.sequence)
            )
    return streams


def _run_end(state: State, stream: StreamId, sequence: int) -> Reading[int]:
    """Returns an event that ended a run here, or the end before it if that run was joined when events were removed."""
    if not sequence:
        return 0
    run = yield from _run_with(state.streams[stream].index, stream, sequence)
    return sequence if run.seal.sequence == sequence else run.first_sequence - 1


def _find_forks(state: State, streams: Sequence[StreamId]) -> Searching[dict[StreamId, int]]:
    """Returns for each stream the last common event that ends a run here."""
    forks: dict[StreamId, int] = {}
    open_ = [_Bracket(stream, -1, len(state.streams[stream].index)) for stream in streams]
    while open_:
        asked = open_[:STREAMS_A_QUESTION]
        question = sync_pb2.FindFork()
        for bracket in asked:
            index = state.streams[bracket.stream].index
            points = question.streams.add(stream=stream_to_message(bracket.stream))
            for run in bracket.points():
                sequence = index.last_of(run)
                chain_hash = yield from chain_hash_at(state, bracket.stream, sequence)
                points.points.add(
                    sequence=sequence, chain_hash=chain_hash, stamp=index.made_by(run)
                )
        found = yield question
        if not isinstance(found, sync_pb2.ForkFound) or len(found.streams) != len(asked):
            raise PeerError("the last events in common were not named for each stream")
        for bracket, position in zip(asked, found.streams, strict=True):
            _narrow(state, bracket, position.sequence)
            if bracket.other - bracket.common == 1:
                index = state.streams[bracket.stream].index
                last = index.last_of(bracket.common) if bracket.common >= 0 else 0
                forks[bracket.stream] = yield from _run_end(state, bracket.stream, last)
        open_ = [bracket for bracket in open_ if bracket.stream not in forks]
    return forks


def _narrow(state: State, bracket: _Bracket, sequence: int) -> None:
    index = state.streams[bracket.stream].index
    for run in bracket.points():
        if index.last_of(run) > sequence:
            bracket.other = run
            return
        bracket.common = run
