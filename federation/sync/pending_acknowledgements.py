"""Delays the acknowledgement of received events until their blobs are here.

An event that refers to a blob is acknowledged once the blob's chunks are as durable as the event. Only the
acknowledgement is delayed: the events are durable and in effect, and their credit was returned.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable

from federation.events.identifiers import Lane, StreamId

#: Maximum missing chunks tracked per session. At 128 KiB each, this is twice the size of a controller's blob store.
MAX_CHUNKS = 65_536


class PendingAcknowledgements:
    """Delays the acknowledgement of received events until their blob chunks have arrived.

    `known` is false until the events received before this session have been checked for missing chunks.
    """

    def __init__(self, *, known: bool) -> None:
        self.known = known
        #: The events waiting for each missing chunk.
        self._waiting: dict[Hashable, set[tuple[StreamId, int]]] = {}
        #: The number of missing chunks, by stream and sequence number.
        self._events: dict[StreamId, dict[int, int]] = {}
        #: Each stream's first event that exceeded `MAX_CHUNKS`. This session acknowledges only earlier events.
        self._overflow: dict[StreamId, int] = {}

    def hold(self, stream: StreamId, sequence: int, chunks: Iterable[Hashable]) -> None:
        """Delays the acknowledgement of an event, and of all later ones, until `chunks` are resolved."""
        for chunk in chunks:
            events = self._waiting.get(chunk)
            if events is None:
                if len(self._waiting) >= MAX_CHUNKS:
                    first = self._overflow.get(stream, sequence)
                    self._overflow[stream] = min(first, sequence)
                    return
                events = self._waiting[chunk] = set()
            if (stream, sequence) not in events:
                events.add((stream, sequence))
                missing = self._events.setdefault(stream, {})
                missing[sequence] = missing.get(sequence, 0) + 1

    def settle(self, chunk: Hashable) -> set[StreamId]:
        """Stops waiting for a chunk that has arrived or is lost. Returns the streams with an unblocked event."""
        unblocked_streams = set()
        for stream, sequence in self._waiting.pop(chunk, ()):
            missing = self._events[stream]
            missing[sequence] -= 1
            if missing[sequence] == 0:
                del missing[sequence]
                unblocked_streams.add(stream)
            if not missing:
                del self._events[stream]
        return unblocked_streams

    def durable(self, stream: StreamId, received: int) -> int:
        """Returns the last sequence number that can be acknowledged in a stream received up to `received`."""
        if stream.lane is not Lane.TELEMETRY:
            return received
        if not self.known:
            return 0
        first_blocked = received + 1
        for sequence in self._events.get(stream, ()):
            first_blocked = min(first_blocked, sequence)
        return min(first_blocked, self._overflow.get(stream, first_blocked)) - 1
