"""Tracks how far each stream is durable on both sides of a sync session.

A peer's *position* shows which events it has, so that they are not sent again. A position normally also serves as an
acknowledgement. Telemetry is the exception, because an event may refer to a blob that has not arrived yet. Such an
event is stored and applied immediately, but is acknowledged only when the blob's chunks are durable too.
"""

from collections.abc import Hashable, Iterable, Mapping

from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import Lane, StreamId
from federation.state.state import FederationState
from federation.sync.comparison import POSITIONS_PER_FRAME
from federation.sync.lag import RateMeter, SyncDebt, compute_sync_debt, sync_debt
from federation.sync.link_scope import LinkScope
from federation.sync.outbox import Outbox
from souverix.internal.v1 import sync_pb2

#: Maximum missing chunks tracked per session. At 128 KiB each, this is twice the size of a controller's blob store.
MAX_CHUNKS = 65_536


class PendingAcknowledgements:
    """Delays the acknowledgement of received events until their blob chunks have arrived.

    `known` is false until the events received before this session have been checked for missing chunks.
    """

    def __init__(self, *, known: bool) -> None:
        self.known = known
        #: The events waiting for each missing chunk.
        self._events_by_chunk: dict[Hashable, set[tuple[StreamId, int]]] = {}
        #: The number of missing chunks, by stream and sequence number.
        self._missing_chunk_counts: dict[StreamId, dict[int, int]] = {}
        #: Each stream's first event that exceeded `MAX_CHUNKS`. This session acknowledges only earlier events.
        self._overflow: dict[StreamId, int] = {}

    def hold(self, stream: StreamId, sequence: int, chunks: Iterable[Hashable]) -> None:
        """Delays the acknowledgement of an event, and of all later ones, until `chunks` are resolved."""
        for chunk in chunks:
            events = self._events_by_chunk.get(chunk)
            if events is None:
                if len(self._events_by_chunk) >= MAX_CHUNKS:
                    first_sequence = self._overflow.get(stream, sequence)
                    self._overflow[stream] = min(first_sequence, sequence)
                    return
                events = self._events_by_chunk[chunk] = set()
            if (stream, sequence) not in events:
                events.add((stream, sequence))
                missing_counts = self._missing_chunk_counts.setdefault(stream, {})
                missing_counts[sequence] = missing_counts.get(sequence, 0) + 1

    def resolve(self, chunk: Hashable) -> set[StreamId]:
        """Stops waiting for a chunk that has arrived or is lost. Returns the streams with an unblocked event."""
        unblocked_streams = set()
        for stream, sequence in self._events_by_chunk.pop(chunk, ()):
            missing_counts = self._missing_chunk_counts[stream]
            missing_counts[sequence] -= 1
            if missing_counts[sequence] == 0:
                del missing_counts[sequence]
                unblocked_streams.add(stream)
            if not missing_counts:
                del self._missing_chunk_counts[stream]
        return unblocked_streams

    def durable_sequence(self, stream: StreamId, received_sequence: int) -> int:
        """Returns the last sequence number that can be acknowledged in a stream received up to `received_sequence`."""
        if stream.lane is not Lane.TELEMETRY:
            return received_sequence
        if not self.known:
            return 0
        first_blocked = received_sequence + 1
        for sequence in self._missing_chunk_counts.get(stream, ()):
            first_blocked = min(first_blocked, sequence)
        return min(first_blocked, self._overflow.get(stream, first_blocked)) - 1


class Acknowledgements:
    """The acknowledgements sent and received in one session by the controller of `domain`."""

    def __init__(
        self, state: FederationState, domain: str, scope: LinkScope, outbox: Outbox, *, stores_blobs: bool
    ) -> None:
        #: The highest sequence number in each stream that the peer has acknowledged.
        self.acked: dict[StreamId, int] = {}
        #: The acknowledged control streams, by domain.
        self._acked_control: dict[str, set[StreamId]] = {}
        self.pending = PendingAcknowledgements(known=not stores_blobs)
        #: Revoked streams that are not sent, because the peer has a different fork of them.
        self.withheld: set[StreamId] = set()
        #: The domains whose received batches were not acknowledged because of an ID collision.
        self._skipped_domains: set[str] = set()
        self._rate = RateMeter()
        #: The end of the log when the peer last had no debt. Only a commit can create new debt.
        self._debt_free_offset: int | None = None
        self._state = state
        self._domain = domain
        self._scope = scope
        self._outbox = outbox

    # Incoming acknowledgements.

    def record_peer_position(self, stream: StreamId, sequence: int) -> None:
        """Records that the peer has a stream up to `sequence`. For telemetry, it may still be missing blobs."""
        self._outbox.record_peer_position(stream, sequence)
        if stream.lane is not Lane.TELEMETRY:
            self._advance(stream, sequence)

    def record_received(self, stream: StreamId, sequence: int) -> None:
        """Records that the peer sent a stream up to `sequence`, which implies that it has the events and blobs."""
        self._outbox.record_peer_position(stream, sequence)
        self._advance(stream, sequence)

    def handle_ack(self, ack: sync_pb2.Ack, peer_domain: str, now_ms: int) -> dict[StreamId, int]:
        """Processes an acknowledgement, and returns its positions clamped to the local log.

        Raises:
            InvalidWrite: If a stream ID is malformed.
        """
        positions: dict[StreamId, int] = {}
        for entry in ack.streams:
            stream = stream_from_message(entry.stream)
            sequence = min(entry.sequence, self._state.received(stream))
            if sequence > 0:
                positions[stream] = sequence
        if ack.durable_at == peer_domain:
            newly_acked = sum(
                max(0, position - self.acked.get(stream_id, 0)) for stream_id, position in positions.items()
            )
            self._rate.add(newly_acked, now_ms)
            for stream, sequence in positions.items():
                self._advance(stream, sequence)
        return positions

    def has_common_control_stream(self, domain: str) -> bool:
        """Returns whether both sides share a control stream of `domain`, which rules out an ID collision."""
        return any(self._state.received(stream) for stream in self._acked_control.get(domain, ()))

    def sent_positions(self) -> dict[StreamId, int]:
        """Returns the peer's acknowledged positions in the outgoing streams, clamped to the local log."""
        return {
            stream: min(sequence, self._state.received(stream))
            for stream, sequence in self.acked.items()
            if self._scope.is_sent(stream)
        }

    @property
    def all_acknowledged(self) -> bool:
        """Whether the peer has acknowledged every event sent, and no events are being withheld."""
        if any(map(self._is_unacknowledged, self.withheld)):
            return False
        paused_lanes = self._outbox.paused_lanes
        if paused_lanes and any(
            paused_stream.lane in paused_lanes and self._is_unacknowledged(paused_stream)
            for paused_stream in self._state.streams
        ):
            return False
        sent = self._outbox.sent
        return all(
            self.acked.get(stream, 0) >= min(sent[stream], self._last_valid_sequence(stream))
            or not self._scope.is_unambiguous(stream.domain)
            for stream in self._outbox.unacknowledged
        )

    def debt(self, now_ms: int) -> SyncDebt:
        """Returns the peer's sync debt."""
        rate_events_per_s, end_offset = self._rate.rate_events_per_s, self._state.next_offset
        if self._debt_free_offset == end_offset:
            return sync_debt(None, {}, rate_events_per_s, now_ms)
        debt = compute_sync_debt(self._scope, self.acked, self._is_unacknowledged, rate_events_per_s, now_ms)
        if not debt.events and self._scope.peer:
            self._debt_free_offset = end_offset
        return debt

    # Outgoing acknowledgements.

    def build_ack_frames(self, streams: Iterable[StreamId]) -> list[sync_pb2.Frame]:
        """Builds frames that acknowledge `streams` up to the point where their events and blobs are durable."""
        positions = {}
        for stream in streams:
            if self._scope.is_unambiguous(stream.domain):
                positions[stream] = self.pending.durable_sequence(stream, self._state.received(stream))
            else:
                # The domain ID collides, so the local stream may not be the one that the peer sent.
                self._skipped_domains.add(stream.domain)
        return self._build_frames(self._domain, positions)

    @property
    def has_expired_collision(self) -> bool:
        """Whether a collision that prevented an acknowledgement has ended, so that the peer would wait forever.

        For example, a replacement stores a thief's collision record in one commit with the domain's events, and
        receives the key grant that expires the record afterwards.
        """
        return any(map(self._scope.is_unambiguous, self._skipped_domains))

    def telemetry_frames(self) -> list[sync_pb2.Frame]:
        """Builds acknowledgements for all telemetry streams. Returns nothing until the scan for missing blobs
        is done.
        """
        if not self.pending.known:
            return []
        return self.build_ack_frames(
            stream for stream in self._scope.get_shared_streams() if stream.lane is Lane.TELEMETRY
        )

    def upstream_ack_frames(
        self, domain: str, positions: Mapping[StreamId, int], child_domain: str
    ) -> list[sync_pb2.Frame]:
        """Builds frames that relay the upstream `domain`'s acknowledgements to a child, for the child's own subtree."""
        authority_table = self._state.authority
        subtree_positions = {
            stream: sequence
            for stream, sequence in positions.items()
            if authority_table.is_within(stream.domain, child_domain) and self._scope.is_unambiguous(stream.domain)
        }
        return self._build_frames(domain, subtree_positions)

    def _build_frames(self, durable_at: str, positions: Mapping[StreamId, int]) -> list[sync_pb2.Frame]:
        acks = [
            sync_pb2.StreamAck(stream=stream_to_message(stream), sequence=sequence)
            for stream, sequence in positions.items()
        ]
        pages = [acks[i : i + POSITIONS_PER_FRAME] for i in range(0, len(acks), POSITIONS_PER_FRAME)]
        return [sync_pb2.Frame(ack=sync_pb2.Ack(durable_at=durable_at, streams=page)) for page in pages]

    def _last_valid_sequence(self, stream: StreamId) -> int:
        """Returns the highest sequence number that the peer will accept. Peers reject revoked events."""
        received_sequence = self._state.received(stream)
        limit = self._state.limit(stream)
        return received_sequence if limit is None else min(received_sequence, limit.last)

    def _is_unacknowledged(self, stream: StreamId) -> bool:
        acked_sequence = self.acked.get(stream, 0)
        return self._scope.is_sent(stream) and acked_sequence < self._last_valid_sequence(stream)

    def _advance(self, stream: StreamId, sequence: int) -> None:
        if self.acked.get(stream, 0) < sequence:
            self.acked[stream] = sequence
            if sequence >= self._outbox.sent.get(stream, 0):
                self._outbox.unacknowledged.discard(stream)
            if stream.lane is Lane.CONTROL:
                self._acked_control.setdefault(stream.domain, set()).add(stream)
