"""Tracks how far streams are durable on both sides of one session.

A position says what a peer holds, so that this is not sent again. For telemetry, a position is not an acknowledgement,
because an event may refer to a blob that has not arrived yet (see `federation.sync.pending_acknowledgements`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import Lane, StreamId
from federation.state.state import FederationState
from federation.sync.comparison import POSITIONS_PER_FRAME
from federation.sync.lag import RateMeter, SyncDebt, debt_of
from federation.sync.link_scope import LinkScope
from federation.sync.outbox import Outbox
from federation.sync.pending_acknowledgements import PendingAcknowledgements
from souverix.internal.v1 import sync_pb2


class Acknowledgements:
    """Both directions of one session between the domain `domain` and its peer."""

    def __init__(
        self,
        state: FederationState,
        domain: str,
        scope: LinkScope,
        outbox: Outbox,
        *,
        keeps_values: bool,
    ) -> None:
        #: Last event of each stream that the peer has acknowledged.
        self.acked: dict[StreamId, int] = {}
        #: The control streams among them, by domain.
        self._acked_control: dict[str, set[StreamId]] = {}
        self.pending = PendingAcknowledgements(known=not keeps_values)
        #: Revoked streams that are not sent, because they do not continue the peer's version.
        self.withheld: set[StreamId] = set()
        self._rate = RateMeter()
        self._state = state
        self._domain = domain
        self._scope = scope
        self._outbox = outbox

    # What the peer holds.

    def position(self, stream: StreamId, sequence: int) -> None:
        """Records that the peer holds a stream up to this event. For telemetry, the blobs may still be missing."""
        self._outbox.peer_holds(stream, sequence)
        if stream.lane is not Lane.TELEMETRY:
            self._advance(stream, sequence)

    def peer_sent(self, stream: StreamId, sequence: int) -> None:
        """Records that the peer sent a stream up to this event. It holds the events and their blobs."""
        self._outbox.peer_holds(stream, sequence)
        self._advance(stream, sequence)

    def take(self, ack: sync_pb2.Ack, peer_domain: str, now_ms: int) -> dict[StreamId, int]:
        """Returns the positions in an acknowledgement, none beyond what is held here. Raises `InvalidWrite`."""
        positions: dict[StreamId, int] = {}
        for entry in ack.streams:
            stream = stream_from_message(entry.stream)
            sequence = min(entry.sequence, self._state.received(stream))
            if sequence > 0:
                positions[stream] = sequence
        if ack.durable_at == peer_domain:
            gained = sum(max(0, n - self.acked.get(s, 0)) for s, n in positions.items())
            self._rate.add(gained, now_ms)
            for stream, sequence in positions.items():
                self._advance(stream, sequence)
        return positions

    def agree_on(self, domain: str) -> bool:
        """Tells whether both sides hold events of one control stream of a domain. Then they mean the same domain."""
        return any(self._state.received(each) for each in self._acked_control.get(domain, ()))

    def sent_positions(self) -> dict[StreamId, int]:
        """Returns the peer's acknowledged positions of streams sent to it, none beyond what is held here."""
        return {
            stream: min(sequence, self._state.received(stream))
            for stream, sequence in self.acked.items()
            if self._scope.is_sent(stream)
        }

    @property
    def all_acknowledged(self) -> bool:
        """Tells whether the peer has acknowledged everything sent, and nothing is held back."""
        if any(map(self._is_unacknowledged, self.withheld)):
            return False
        lanes = self._outbox.held_lanes
        if lanes and any(
            s.lane in lanes and self._is_unacknowledged(s) for s in self._state.streams
        ):
            return False
        return all(
            self.acked.get(stream, 0) >= min(sent, self._last_valid(stream))
            or not self._scope.may_hold(stream.domain)
            for stream, sent in self._outbox.sent.items()
        )

    def debt(self, now_ms: int) -> SyncDebt:
        """Returns how far the peer is behind."""
        return debt_of(
            self._state.streams,
            self.acked,
            self._is_unacknowledged,
            self._rate.rate_events_per_s,
            now_ms,
        )

    # What the peer is told.

    def frames(self, streams: Iterable[StreamId]) -> list[sync_pb2.Frame]:
        """Returns frames that acknowledge how far streams are durable here, blobs included."""
        return self._frames(
            self._domain,
            {
                stream: self.pending.durable(stream, self._state.received(stream))
                for stream in streams
                # What is held here under a declined name is not what the peer has sent.
                if self._scope.may_hold(stream.domain)
            },
        )

    def telemetry_frames(self) -> list[sync_pb2.Frame]:
        """Like `frames`, for all telemetry. Empty while it is unknown which blobs are here."""
        if not self.pending.known:
            return []
        return self.frames(
            stream
            for stream in self._state.streams
            if stream.lane is Lane.TELEMETRY and self._scope.is_shared(stream.domain)
        )

    def upstream_ack_frames(
        self, domain: str, positions: Mapping[StreamId, int], below: str
    ) -> list[sync_pb2.Frame]:
        """Returns frames that tell how far streams of the subtree `below` are durable at a higher level."""
        table = self._state.authority
        announced = {
            stream: sequence
            for stream, sequence in positions.items()
            if table.is_within(stream.domain, below) and self._scope.may_hold(stream.domain)
        }
        return self._frames(domain, announced)

    def _frames(self, durable_at: str, positions: Mapping[StreamId, int]) -> list[sync_pb2.Frame]:
        acks = [
            sync_pb2.StreamAck(stream=stream_to_message(stream), sequence=sequence)
            for stream, sequence in positions.items()
        ]
        pages = [
            acks[i : i + POSITIONS_PER_FRAME] for i in range(0, len(acks), POSITIONS_PER_FRAME)
        ]
        return [
            sync_pb2.Frame(ack=sync_pb2.Ack(durable_at=durable_at, streams=page)) for page in pages
        ]

    def _last_valid(self, stream: StreamId) -> int:
        """Returns the last event that a peer must take. Peers that know a stream's limit refuse later events."""
        received = self._state.received(stream)
        limit = self._state.limit(stream)
        return received if limit is None else min(received, limit.last)

    def _is_unacknowledged(self, stream: StreamId) -> bool:
        acked = self.acked.get(stream, 0)
        return self._scope.is_sent(stream) and acked < self._last_valid(stream)

    def _advance(self, stream: StreamId, sequence: int) -> None:
        if self.acked.get(stream, 0) < sequence:
            self.acked[stream] = sequence
            if stream.lane is Lane.CONTROL:
                self._acked_control.setdefault(stream.domain, set()).add(stream)
