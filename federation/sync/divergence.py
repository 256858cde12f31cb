"""Tracks where the peer's log diverges from the local log, including events that cannot be verified yet."""

from collections.abc import Iterable

from federation.events.chain import PRUNABLE_LANES
from federation.events.identifiers import Lane, StreamId
from federation.rules.keys import KEY_SUPERSEDED
from federation.rules.restrictions import StreamLimit
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from federation.state.digests import list_streams
from federation.state.name_collisions import find_domains_with_collision, is_declined
from federation.sync.fork_search import PeerPosition, build_peer_position, get_revoked_end, resolves_forks
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.sync.verification import PeerVerification, is_compared
from federation.writes.receive import StreamHead, is_decided_range
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.v1.verification_pb2 import MISMATCH_KIND_VALUES


def find_suspect_positions(scope: LinkScope, verification: PeerVerification) -> set[PeerPosition]:
    """Returns the ends of the revoked streams that could explain why the parent has different values.

    Before its revocation arrives, a thief can send forged events, followed by a collapsed batch with the chain hash of
    the genuine ones. The peers' positions are then equal, and only their states differ. Pruning can have the same
    effect (see `federation.sync.pruned_copies`).
    """
    state = scope.state
    return {
        PeerPosition(stream, end.last, end.chain_hash, is_suspect=True)
        for section in verification.mismatches
        if scope.peer_role is PeerRole.PARENT
        and verification.verdicts[section].mismatch == MISMATCH_KIND_VALUES
        and is_compared(scope, section)
        for stream in list_streams(state, section)
        if stream.lane in PRUNABLE_LANES
        and (end := get_revoked_end(state, stream))
        and 0 < end.last == state.streams[stream].applied
        and end.chain_hash
        and scope.is_sent(stream)
    }


class DivergenceTracker:
    """Collects a session's unresolved differences, and detects when reconnecting could resolve them."""

    def __init__(self, scope: LinkScope) -> None:
        #: The peer's differing positions in streams whose forks this controller resolves.
        self.differing: list[PeerPosition] = []
        #: The peer's other differing positions, each with the revocation that was known when it arrived.
        self._peer_resolved_positions: dict[StreamId, tuple[PeerPosition, StreamLimit | None]] = {}
        #: The streams in which the peer was ahead, and that had no final position at that time.
        self._open_streams: set[StreamId] = set()
        #: The local positions in upstream streams that were too short to show the child which fork is valid.
        self._incomplete_streams: dict[StreamId, int] = {}
        #: IDs of the keys that signed events from the peer, but are not in the log yet.
        self._awaited_keys: set[str] = set()
        #: The end of the latest such batch in each stream. An operator's decision can take the place of its key.
        self._awaited_ends: dict[StreamId, StreamHead] = {}
        #: The local positions in this controller's own streams to which the peer has such events.
        self._occupied_streams: dict[StreamId, int] = {}
        #: Streams in which the child is ahead and whose writer is unknown, so it could be upstream or downstream.
        self._unknown_writers: set[StreamId] = set()
        #: The positions at which the child is ahead, by upstream writer, and the number of that writer's keys known at
        #: the time. The comparison ignores positions that are signed with an unknown key.
        self._child_ahead_positions: dict[str, list[PeerPosition]] = {}
        self._key_counts: dict[str, int] = {}
        #: True if batches were declined at a time when this controller could not record the ID collision.
        self._has_unrecorded_collision = False
        self._raised_end_count = scope.state.keys.raised_end_count
        self._scope = scope
        self._state = scope.state

    def record_position(self, stream: StreamId, position: sync_pb2.StreamPosition) -> None:
        """Compares one of the peer's positions with the local log, and records any difference."""
        state = self._state
        local_position = state.received(stream), state.chain_hash(stream)
        peer_is_parent = self._scope.peer_role is PeerRole.PARENT
        is_writer_known = bool(state.keys.list_granted_domains(stream.origin.controller))
        if not peer_is_parent and position.sequence > state.received(stream) and not is_writer_known:
            self._unknown_writers.add(stream)
        if (position.sequence, position.chain_hash) == local_position:
            return
        if not peer_is_parent and position.sequence > local_position[0] and state.limit(stream) is None:
            self._open_streams.add(stream)
        if not (peer_is_parent or (is_writer_known and self._scope.is_from_downstream(stream))):
            end = get_revoked_end(state, stream)
            if local_position[0] < (end.last if end else position.sequence):
                self._incomplete_streams[stream] = local_position[0]
        if resolves_forks(state, stream, self._scope.peer, peer_is_parent=peer_is_parent):
            self.differing.append(build_peer_position(stream, position))
            writer = stream.origin.controller
            if not peer_is_parent and writer != state.controller and position.sequence > local_position[0]:
                self._child_ahead_positions.setdefault(writer, []).append(self.differing[-1])
                if writer not in self._key_counts:
                    self._key_counts[writer] = state.keys.count_keys(writer)
        elif state.received(stream) and not self._is_restricted(stream):
            self._peer_resolved_positions[stream] = (
                build_peer_position(stream, position),
                get_revoked_end(state, stream),
            )

    @property
    def to_compare(self) -> list[PeerPosition]:
        """The mismatched peer positions for which this controller must run a fork search."""
        return [*self.differing, *(position for position, end in self._peer_resolved_positions.values() if end)]

    def record_ingested(self, streams: Iterable[StreamId]) -> None:
        """Checks the streams of newly ingested batches for ID collisions that were not recorded."""
        scope = self._scope
        self._has_unrecorded_collision |= any(
            scope.is_foreign(stream.domain) and not is_declined(self._state, scope.child_domain, stream.domain)
            for stream in streams
        )

    def await_key(self, stream: StreamId, signature: event_pb2.BatchSignature) -> None:
        """Records that the peer has sent events that were not stored, because their key is unknown."""
        self._awaited_keys.add(signature.key_id)
        self._awaited_ends[stream] = StreamHead(signature.sequence, signature.chain_hash)
        if stream.origin.controller == self._state.controller:
            self._occupied_streams.setdefault(stream, self._state.received(stream))

    @property
    def has_caught_up(self) -> bool:
        """Whether the local log has caught up with the peer's mismatched positions.

        The peer never sends void events, or the events of a domain with an ID collision.
        """
        return all(
            self._state.received(stream) >= sequence
            or ((limit := self._state.limit(stream)) and self._state.received(stream) >= limit.last)
            or not self._scope.is_unambiguous(stream.domain)
            for stream, sequence, *_ in self.differing
        )

    def needs_new_comparison(self, *, tree_changed: bool) -> bool:
        """Returns whether new keys, domains or revocations require the positions to be compared again."""
        return (
            self._has_new_upstream_writer()
            or self._has_new_upstream_key()
            or self._has_revalidated_events()
            or self._has_completed_revoked_stream()
            or self._has_awaited_key()
            or self._has_decided_batch()
            or self._has_forked_own_stream()
            or (tree_changed and self._has_unrecorded_collision)
            or (tree_changed and self._has_expired_collision())
            or (tree_changed and self._has_new_revocation())
            or (tree_changed and self._has_rejected_valid_events())
        )

    def _has_expired_collision(self) -> bool:
        scope = self._scope
        return any(
            scope.child_domain not in find_domains_with_collision(self._state, f"domains/{domain}")
            for domain in scope.declined_domains
        )

    def _has_awaited_key(self) -> bool:
        state = self._state
        return any(
            state.keys.has_key(writer, key_id)
            for key_id in self._awaited_keys
            for writer in (*self._scope.get_upstream_writers(), self._scope.peer)
        )

    def _has_decided_batch(self) -> bool:
        """Returns whether an operator's decision has made the key of an unstored batch unnecessary."""
        state = self._state
        return any(
            is_decided_range(self._scope.peer, stream, state.received(stream) + 1, end, state)
            for stream, end in self._awaited_ends.items()
        )

    def _has_forked_own_stream(self) -> bool:
        """Returns whether this controller has used sequence numbers at which the peer has unverifiable events.

        Those may be forged. The peer counts as having these positions, so it would not be sent the genuine events.
        """
        return any(self._state.received(stream) > sequence for stream, sequence in self._occupied_streams.items())

    def _has_revalidated_events(self) -> bool:
        """Returns whether a new key retirement may cover events from this peer that an earlier one has kept out."""
        state = self._state
        if self._raised_end_count == state.keys.raised_end_count:
            return False
        if any(
            (batch.reason, batch.peer) == (KEY_SUPERSEDED, self._scope.peer)
            and batch.last_sequence > state.received(stream)
            for stream, batches in state.evidence.items()
            for batch in batches.values()
        ):
            return True
        self._raised_end_count = state.keys.raised_end_count
        return False

    def _has_completed_revoked_stream(self) -> bool:
        """Returns whether the child can now replace a thief's fork of a revoked stream with the valid one.

        For example, a zone connects to its rebuilt region before the root has returned the region's old events.
        """
        state = self._state
        return any(
            compared_at < end.last <= state.received(stream)
            for stream, compared_at in self._incomplete_streams.items()
            if (end := get_revoked_end(state, stream))
        )

    def _has_rejected_valid_events(self) -> bool:
        """Returns whether events that a deferred revocation may have kept out have turned out to be valid."""
        state = self._state
        return any(
            state.validity.restrictions.list_deferring_controllers(stream, state.authority.is_within)
            for stream in self._open_streams
            if (limit := state.limit(stream)) and state.received(stream) < limit.last
        )

    def _has_new_revocation(self) -> bool:
        """Returns whether a newly received revocation requires fetching valid events that the peer may have."""
        state = self._state
        return any(
            state.received(stream) < end.last or stream in state.validity.discovered.contradicted
            for stream, (position, previous_end) in self._peer_resolved_positions.items()
            if (end := get_revoked_end(state, stream)) and end != previous_end and end.last <= position.sequence
        )

    def _is_restricted(self, stream: StreamId) -> bool:
        return stream.lane is Lane.TELEMETRY and bool(
            restricting_domain(self._state, OBSERVATIONS, stream.domain, self._scope.own_domain)
        )

    def _has_new_upstream_key(self) -> bool:
        """Returns whether a newly known upstream key may verify events that only the child still has."""
        state = self._state
        self._child_ahead_positions = {
            writer: positions
            for writer, positions in self._child_ahead_positions.items()
            if any(position.sequence > state.received(position.stream) for position in positions)
        }
        return any(state.keys.count_keys(writer) > self._key_counts[writer] for writer in self._child_ahead_positions)

    def _has_new_upstream_writer(self) -> bool:
        """Returns whether a previously unknown writer has turned out to be outside the child's subtree.

        The child may then have the only copy of that writer's events.
        """
        state, unknown_writers = self._state, self._unknown_writers
        identified_streams = {
            stream_id for stream_id in unknown_writers if state.keys.list_granted_domains(stream_id.origin.controller)
        }
        unknown_writers -= identified_streams
        return any(
            self._scope.is_unambiguous(stream.domain)
            and resolves_forks(state, stream, self._scope.peer, peer_is_parent=False)
            for stream in identified_streams
        )
