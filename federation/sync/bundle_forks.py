"""Repairs the streams of a restored parent whose children are linked only by bundles.

The parent runs the same comparison as in a session (`federation.sync.fork_search`), and the child's bundle answers the
queries. Where a session would tell the child to truncate a stream, the parent's next manifest does.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator, Iterable
from dataclasses import dataclass, field
from typing import Any

from federation.events.chain import REMOVED, extend_chain, matches_seal
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.state.state import FederationState
from federation.sync.fork_search import (
    ForkResult,
    PeerPosition,
    Reading,
    chain_hash_at,
    compare,
    holds,
    is_compared,
    peer_position,
    truncated_by_parent,
)
from federation.sync.link_scope import LinkScope
from federation.writes.receipt import beyond
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.internal.v1.bundle_pb2 import RejectedVersion

#: Bytes of one stream that are kept in memory for a repair. The rest is imported afterwards.
MAX_VERSION_BYTES = 8 * 1024 * 1024


@dataclass(slots=True)
class _Version:
    """The child's runs of one stream that follow a position which this log holds too."""

    base: PeerPosition
    runs: list[event_pb2.Run] = field(default_factory=list)
    size_bytes: int = 0

    def index_of(self, sequence: int) -> int:
        return bisect_left(self.runs, sequence, key=lambda run: run.seal.sequence)

    def holds(self, point: sync_pb2.StreamPosition) -> bool:
        if point.sequence <= self.base.sequence:
            return True
        index = self.index_of(point.sequence)
        if index == len(self.runs):
            return False
        run = self.runs[index]
        if point.sequence == run.seal.sequence:
            return point.chain_hash == run.seal.chain_hash
        follows = self.runs[index - 1].seal.chain_hash if index else self.base.chain_hash
        events = run.events[: point.sequence - run.first_sequence + 1]
        return REMOVED not in events and extend_chain(follows, events) == point.chain_hash


class ChildVersions:
    """Compares one volume of a child's bundle with this log. Call `begin`, `take` for every run, and `compare`."""

    def __init__(self, scope: LinkScope, incarnation: int) -> None:
        #: The versions that the child must give up. Their runs must not be imported.
        self.rejected: dict[StreamId, RejectedVersion] = {}
        self._scope = scope
        self._state = scope.state
        self._incarnation = incarnation
        #: The child's positions in this controller's streams that this log does not hold.
        self._heads: dict[StreamId, PeerPosition] = {}
        #: None if the volume's runs do not follow anything in this log.
        self._versions: dict[StreamId, _Version | None] = {}

    def begin(
        self, held: Iterable[sync_pb2.StreamPosition], rejected: Iterable[RejectedVersion]
    ) -> Reading[None]:
        """Compares the positions in the manifest. `rejected` is the result of the child's previous volume."""
        state, scope = self._state, self._scope
        earlier = {each.head.chain_hash: each.last_sequence for each in rejected}
        for position in held:
            stream = stream_from_message(position.stream)
            head = peer_position(stream, position)
            is_decided_here = is_compared(state, stream, scope.peer, with_parent=False)
            if not (is_decided_here and scope.is_shared(stream.domain)) or (
                yield from holds(state, head)
            ):
                continue
            if head.chain_hash in earlier:
                self._reject(head, earlier[head.chain_hash])
            elif stream.origin.controller == state.controller:
                self._heads[stream] = head
            else:
                # Bundles do not return an ancestor's streams. Pass on the truncations that this log has made.
                for each in state.validity.truncations.get(stream, ()):
                    if each.last_sequence < head.sequence <= each.dropped_sequence:
                        self._reject(head, each.last_sequence)

    def covers(self, stream: StreamId) -> bool:
        """Returns whether the child's version of a stream may contradict this log without failing the import."""
        return stream in self.rejected or self._versions.get(stream) is not None

    def take(self, run: event_pb2.Run) -> Reading[None]:
        """Processes the next run of the volume."""
        state, stream = self._state, stream_from_message(run.stream)
        if stream not in self._heads:
            return
        if stream not in self._versions:
            follows = yield from chain_hash_at(state, stream, run.first_sequence - 1)
            self._versions[stream] = None
            if follows and matches_seal(follows, run):
                self._versions[stream] = _Version(
                    PeerPosition(stream, run.first_sequence - 1, follows)
                )
        version = self._versions[stream]
        if version is None or version.size_bytes >= MAX_VERSION_BYTES:
            return
        end = PeerPosition(stream, run.seal.sequence, run.seal.chain_hash)
        # A stream can be truncated only where a run ends in this log.
        local = state.streams.get(stream)
        is_boundary = local is not None and local.index.end_at(end.sequence) == end.sequence
        if is_boundary and (yield from holds(state, end)):
            self._versions[stream] = _Version(end)
        else:
            version.runs.append(run)
            version.size_bytes += run.ByteSize()

    def compare(self) -> Generator[int | event_pb2.Run, Any, ForkResult]:
        """Like `fork_search.compare`, but without queries to the peer. Raises `PeerError`."""
        versions = {stream: v for stream, v in self._versions.items() if v and v.runs}
        ends = [
            PeerPosition(stream, v.runs[-1].seal.sequence, v.runs[-1].seal.chain_hash)
            for stream, v in versions.items()
        ]
        search = compare(self._state, self._incarnation, self._scope.peer, ends, with_parent=False)
        reply: Any = None
        try:
            while True:
                request = search.send(reply)
                if isinstance(request, sync_pb2.FindFork):
                    reply = _answer(versions, request)
                elif isinstance(request, sync_pb2.ShowRun):
                    reply = _show(versions, request)
                else:
                    reply = yield request
        except StopIteration as done:
            result: ForkResult = done.value
        for stream, last in result.there.items():
            self._reject(self._heads[stream], last)
        return result

    @property
    def needs_full_bundle(self) -> bool:
        """Whether the manifest shows a rollback or another version, and the volume lacks the events that prove it."""
        return any(
            stream.origin.incarnation >= self._incarnation
            or head.sequence <= self._state.received(stream)
            for stream, head in self._heads.items()
            if stream not in self.rejected
        )

    def _reject(self, head: PeerPosition, last: int) -> None:
        position = sync_pb2.StreamPosition(
            stream=stream_to_message(head.stream),
            sequence=head.sequence,
            chain_hash=head.chain_hash,
        )
        self.rejected[head.stream] = RejectedVersion(head=position, last_sequence=last)


def _answer(versions: dict[StreamId, _Version], query: sync_pb2.FindFork) -> sync_pb2.ForkFound:
    found = sync_pb2.ForkFound()
    for entry in query.streams:
        version = versions[stream_from_message(entry.stream)]
        if entry.points:
            common = (point.sequence for point in entry.points if version.holds(point))
            found.streams.add(stream=entry.stream, sequence=max(common, default=0))
        else:
            found.seals.append(version.runs[-1].seal)
    return found


def _show(versions: dict[StreamId, _Version], query: sync_pb2.ShowRun) -> sync_pb2.RunShown:
    version, after = versions[stream_from_message(query.after.stream)], query.after.sequence
    return sync_pb2.RunShown(run=beyond(version.runs[version.index_of(after + 1)], after))


def rejected_by_parent(
    state: FederationState, rejected: Iterable[RejectedVersion]
) -> Reading[dict[StreamId, int]]:
    """Returns the streams whose rejected version this log still holds, with the last event to keep.

    Raises the errors of `truncated_by_parent`.
    """
    request = sync_pb2.Truncate()
    for each in rejected:
        head = peer_position(stream_from_message(each.head.stream), each.head)
        if (yield from chain_hash_at(state, head.stream, head.sequence)) == head.chain_hash:
            request.streams.add(stream=each.head.stream, sequence=each.last_sequence)
    return (yield from truncated_by_parent(state, request))
