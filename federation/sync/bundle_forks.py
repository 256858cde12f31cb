"""Fork repair between controllers that sync only by bundle.

The importer runs the same comparison as in a session (`federation.sync.fork_search`), but answers the queries from the
peer's bundle. If a child must truncate a stream, the parent says so in its next bundle manifest.
"""

from bisect import bisect_left
from collections.abc import Generator, Iterable
from dataclasses import dataclass, field
from typing import Any

from federation.errors import PeerError
from federation.events.chain import chain_start, hash_batch_prefix, is_same_history, matches_signature
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import Lane, StreamId
from federation.state.state import FederationState
from federation.sync.divergence import find_suspect_positions
from federation.sync.fork_search import (
    ForkResult,
    LogQuery,
    PeerPosition,
    build_peer_position,
    compare,
    get_chain_hash,
    get_revoked_end,
    has_position,
    plan_parent_truncations,
    read_signature,
    resolves_forks,
)
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.sync.verification import PeerVerification
from federation.writes.receive import trim_batch
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.internal.v1.bundle_pb2 import RejectedVersion

#: Maximum bytes of diverging events per stream buffered for a repair. The remaining events are imported afterwards.
MAX_FORK_BYTES = 8 * 1024 * 1024


@dataclass(slots=True)
class _StreamFork:
    """The peer's fork of a stream: its event batches after `base`, the last position that both logs share."""

    base: PeerPosition
    batches: list[event_pb2.EventBatch] = field(default_factory=list)
    size_bytes: int = 0

    @property
    def last_sequence(self) -> int:
        return self.batches[-1].signature.sequence if self.batches else self.base.sequence

    def find_index(self, sequence: int) -> int:
        return bisect_left(self.batches, sequence, key=lambda batch: batch.signature.sequence)

    def contains(self, point: sync_pb2.StreamPosition) -> bool:
        if point.sequence <= self.base.sequence:
            return True
        index = self.find_index(point.sequence)
        if index == len(self.batches):
            return False
        batch = self.batches[index]
        if point.sequence == batch.signature.sequence:
            return is_same_history(batch.signature.chain_hash, point.chain_hash)
        previous_hash = self.batches[index - 1].signature.chain_hash if index else self.base.chain_hash
        events = batch.events[: point.sequence - batch.first_sequence + 1]
        return is_same_history(hash_batch_prefix(previous_hash, events, batch.signature), point.chain_hash)


class BundleForkDetector:
    """Compares one volume of a peer's bundle with the local log.

    Call `start`, then `add_batch` for every batch, and finally `compare`. `verification` has the state verdicts about
    the peer, which can make revoked streams suspect (see `federation.sync.divergence.find_suspect_positions`).
    """

    def __init__(self, scope: LinkScope, incarnation: str, verification: PeerVerification | None = None) -> None:
        #: The stream forks that the peer, a child, must drop.
        self.rejected: dict[StreamId, RejectedVersion] = {}
        self._contradicts_parent = False
        self._scope = scope
        self._state = scope.state
        self._incarnation = incarnation
        self._peer_is_parent = scope.peer_role is PeerRole.PARENT
        #: The peer's positions that are not in the local log, in the streams whose forks this controller resolves.
        self._heads: dict[StreamId, PeerPosition] = {}
        #: The peer's fork of each stream, or None if the volume's events do not connect to the local log.
        self._versions: dict[StreamId, _StreamFork | None] = {}
        #: The streams in which the volume contradicts the local log.
        self._mismatched: set[StreamId] = set()
        #: The streams whose forks the parent leaves to a revocation that has not arrived here yet.
        self._awaiting_revocation: set[StreamId] = set()
        self._suspects = find_suspect_positions(scope, verification) if verification is not None else set()
        #: The peer's version of each suspect stream from its first event on, which only a full bundle has.
        self._suspect_versions = {
            stream: _StreamFork(PeerPosition(stream, 0, chain_start(stream))) for stream, *_ in self._suspects
        }

    def start(
        self, positions: Iterable[sync_pb2.StreamPosition], rejected_versions: Iterable[RejectedVersion]
    ) -> LogQuery[None]:
        """Compares the manifest's stream positions with the local log. `rejected_versions` lists rejected forks."""
        state, scope = self._state, self._scope
        rejected_ends = {fork.head.chain_hash: fork.last_sequence for fork in rejected_versions}
        for position in positions:
            stream = stream_from_message(position.stream)
            head = build_peer_position(stream, position)
            is_local_decision = resolves_forks(
                state, stream, scope.peer, peer_is_parent=self._peer_is_parent
            ) or get_revoked_end(state, stream)
            if position.revoked and self._peer_is_parent and not is_local_decision:
                self._awaiting_revocation.add(stream)
            # After a rollback, this controller may not know a domain in which it has written.
            may_be_unknown = self._peer_is_parent or self._is_current(stream)
            is_in_scope = scope.is_unambiguous if may_be_unknown else scope.is_shared
            if not (is_local_decision and is_in_scope(stream.domain)) or (yield from has_position(state, head)):
                continue
            if head.chain_hash in rejected_ends:
                self._reject(head, rejected_ends[head.chain_hash])
            else:
                self._heads[stream] = head
            if self._peer_is_parent and head.sequence <= state.received(stream):
                self._contradicts_parent |= state.limit(stream) is None

    @property
    def lost_incarnation(self) -> str:
        """The highest unfinished incarnation of this controller that the parent's manifest shows to be rolled back.

        It is empty if there is none, and for a child's manifest, because a child must present the signed events.
        """
        incarnations = (stream.origin.incarnation for stream in self._heads if self._is_current(stream))
        return max(incarnations, default="") if self._peer_is_parent else ""

    def _is_current(self, stream: StreamId) -> bool:
        controller, incarnation = stream.origin
        return controller == self._state.controller and incarnation >= self._incarnation

    def record_mismatch(self, stream: StreamId) -> None:
        """Records that a batch of the volume contradicts the local copy of its stream."""
        self._mismatched.add(stream)
        self._contradicts_parent |= stream in self._awaiting_revocation

    @property
    def skipped(self) -> set[StreamId]:
        """The streams whose events must not be imported, because the peer has the wrong fork or a revocation decides.

        The rest of the bundle is imported, because it may contain that revocation.
        """
        return {
            *self.rejected,
            *filter(self._state.limit, self._mismatched),
            *(self._mismatched & self._awaiting_revocation),
        }

    @property
    def resend_after(self) -> dict[StreamId, int]:
        """The positions that replace the peer's acknowledgements in streams of which it has the wrong fork."""
        state = self._state
        void_forks = {
            stream: 0
            for stream, head in self._heads.items()
            if (limit := state.limit(stream)) and head.sequence <= limit.last <= state.received(stream)
        }
        return void_forks | {stream: fork.last_sequence for stream, fork in self.rejected.items()}

    @property
    def unresolved(self) -> list[StreamId]:
        """The forked streams that the peer must repair before its bundle can be imported."""
        return sorted(self._mismatched - self.skipped)

    def add_batch(self, batch: event_pb2.EventBatch) -> LogQuery[None]:
        """Processes the next batch of the volume."""
        state, stream = self._state, stream_from_message(batch.stream)
        version = self._suspect_versions.get(stream)
        if version and batch.first_sequence == version.last_sequence + 1 and version.size_bytes < MAX_FORK_BYTES:
            version.batches.append(batch)
            version.size_bytes += batch.ByteSize()
        if stream not in self._heads:
            return
        if stream not in self._versions:
            previous_hash = yield from get_chain_hash(state, stream, batch.first_sequence - 1)
            self._versions[stream] = None
            if (
                previous_hash
                and matches_signature(previous_hash, batch)
                and (yield from _is_batch_end(state, stream, batch.first_sequence - 1))
            ):
                self._versions[stream] = _StreamFork(PeerPosition(stream, batch.first_sequence - 1, previous_hash))
        fork = self._versions[stream]
        if fork is None or fork.size_bytes >= MAX_FORK_BYTES:
            return
        if fork.batches and self._peer_is_parent and fork.base.sequence >= state.received(stream):
            return  # The parent is only ahead, so there is nothing to repair.
        end = PeerPosition(stream, batch.signature.sequence, batch.signature.chain_hash)
        is_common = yield from has_position(state, end)
        # A stream can be truncated only where a batch ends in this log.
        if is_common and (yield from _is_batch_end(state, stream, end.sequence)):
            self._versions[stream] = _StreamFork(end)
            return
        fork.batches.append(batch)
        # Common events must not fill the buffer before the fork starts. They all belong to one local batch, which
        # limits their number. If that batch is pruned, only a trusted signature shows that the peer has not inflated
        # them.
        if not (is_common and state.limit(stream) is None and state.keys.is_signature_valid(stream, batch.signature)):
            fork.size_bytes += batch.ByteSize()

    def compare(self, wall_ms: int = 0) -> Generator[int | event_pb2.EventBatch, Any, ForkResult]:
        """Finds the forks between the bundle and the local log, and decides which side must truncate.

        `wall_ms` is passed to `fork_search.compare`. Raises `PeerError` if the peer's events cannot be verified.
        """
        forks = {stream: fork for stream, fork in self._versions.items() if fork and fork.batches}
        ends = [
            PeerPosition(stream, fork.batches[-1].signature.sequence, fork.batches[-1].signature.chain_hash)
            for stream, fork in forks.items()
        ]
        for suspect in sorted(self._suspects):
            version = self._suspect_versions[suspect.stream]
            if suspect.stream not in forks and version.last_sequence >= suspect.sequence:
                forks[suspect.stream] = version
                ends.append(suspect)
        search = compare(
            self._state, self._incarnation, self._scope.peer, ends, peer_is_parent=self._peer_is_parent, wall_ms=wall_ms
        )
        reply: Any = None
        try:
            while True:
                request = search.send(reply)
                if isinstance(request, sync_pb2.FindFork):
                    reply = _answer_find_fork(forks, request)
                elif isinstance(request, sync_pb2.ShowBatch):
                    reply = _answer_show_batch(forks, request)
                else:
                    reply = yield request
        except StopIteration as done:
            result: ForkResult = done.value
        if self._peer_is_parent and result.peer_truncations:
            # A child's manifest cannot ask for a truncation.
            raise PeerError(f"the parent has forged events in {min(result.peer_truncations)}")
        for stream, last_sequence in result.peer_truncations.items():
            self._reject(self._heads[stream], last_sequence)
        return result

    @property
    def needs_full_bundle(self) -> bool:
        """Whether the manifest indicates a rollback or fork, but the volume is missing the events that prove it."""
        if self._peer_is_parent:
            return any(
                fork is None and (stream in self._mismatched or stream.origin.controller == self._state.controller)
                for stream, fork in self._versions.items()
            )
        return any(
            self._is_current(stream) or head.sequence <= self._state.received(stream)
            for stream, head in self._heads.items()
            if stream not in self.rejected
            and self._scope.is_shared(stream.domain)
            and self._state.limit(stream) is None
            and not self._state.has_lost_generation(stream.origin)
        )

    @property
    def is_incomplete(self) -> bool:
        """Whether the volume can be imported, but the manifest shows a difference that only a full bundle repairs.

        Either a parent contradicts a local stream, or a child has upstream control events that a restore has lost.
        The same applies if a parent has this controller's own control events. They may retire its key, in which case
        the parent rejects its bundles, and never learns what to send again.
        """
        lost_streams = self._heads.keys() - self._versions.keys()
        if self._peer_is_parent:
            own = self._scope.own_domain, self._scope.own_controller
            lost_streams = {stream for stream in lost_streams if (stream.domain, stream.origin.controller) == own}
        return self._contradicts_parent or any(
            stream.lane is Lane.CONTROL and self._state.limit(stream) is None and self._scope.is_shared(stream.domain)
            for stream in lost_streams
        )

    def _reject(self, head: PeerPosition, last_sequence: int) -> None:
        position = sync_pb2.StreamPosition(
            stream=stream_to_message(head.stream), sequence=head.sequence, chain_hash=head.chain_hash
        )
        self.rejected[head.stream] = RejectedVersion(head=position, last_sequence=last_sequence)


def _is_batch_end(state: FederationState, stream: StreamId, sequence: int) -> LogQuery[bool]:
    return (yield from read_signature(state, stream, sequence)).sequence == sequence


def _answer_find_fork(forks: dict[StreamId, _StreamFork], query: sync_pb2.FindFork) -> sync_pb2.ForkFound:
    """Answers a fork search query on the peer's behalf, using the events in its bundle."""
    response = sync_pb2.ForkFound()
    for entry in query.streams:
        fork = forks[stream_from_message(entry.stream)]
        if entry.points:
            common_sequences = (point.sequence for point in entry.points if fork.contains(point))
            response.streams.add(stream=entry.stream, sequence=max(common_sequences, default=0))
        else:
            response.signatures.append(fork.batches[-1].signature)
    return response


def _answer_show_batch(forks: dict[StreamId, _StreamFork], query: sync_pb2.ShowBatch) -> sync_pb2.BatchShown:
    """Returns the requested event batch from the peer's bundle."""
    fork, after_sequence = forks[stream_from_message(query.after.stream)], query.after.sequence
    return sync_pb2.BatchShown(batch=trim_batch(fork.batches[fork.find_index(after_sequence + 1)], after_sequence))


def plan_bundle_truncations(
    state: FederationState, rejected_versions: Iterable[RejectedVersion]
) -> LogQuery[dict[StreamId, event_pb2.BatchSignature]]:
    """Returns the signature at which to truncate each stream whose local fork the parent has rejected.

    Raises the same errors as `plan_parent_truncations`.
    """
    request = sync_pb2.Truncate()
    for fork in rejected_versions:
        head = build_peer_position(stream_from_message(fork.head.stream), fork.head)
        if (yield from has_position(state, head)):
            request.streams.add(stream=fork.head.stream, sequence=fork.last_sequence)
    return (yield from plan_parent_truncations(state, request))
