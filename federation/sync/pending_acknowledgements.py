"""Delays the acknowledgement of received events until their blobs are here.

An event that refers to a blob is acknowledged once the blob's chunks are as durable as the event. Only the
acknowledgement is delayed: the events are durable and in effect, and their credit was returned.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable

from federation.events.identifiers import Lane, StreamId

#: Largest number of missing chunks in one session. At 128 KiB each, this is twice the size of a controller's blob
#: store.
MAX_CHUNKS = 65_536


class PendingAcknowledgements:
    """The missing chunks of one session.

    `known` is False until the events received before the session were checked for missing chunks.
    """

    def __init__(self, *, known: bool) -> None:
        self.known = known
        #: chunk -> events that wait for it.
        self._waiting: dict[Hashable, set[tuple[StreamId, int]]] = {}
        #: stream -> event number -> number of missing chunks.
        self._events: dict[StreamId, dict[int, int]] = {}
        #: stream -> first event beyond the limit. From this event on, nothing is acknowledged in this session.
        self._overflow: dict[StreamId, int] = {}

    def hold(self, stream: StreamId, sequence: int, chunks: Iterable[Hashable]) -> None:
        """Delays the acknowledgement of an event, and of all later ones, until these chunks are settled."""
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
        """Settles a chunk that arrived or is lost. Returns the streams that can be acknowledged further."""
        gained = set()
        for stream, sequence in self._waiting.pop(chunk, ()):
            missing = self._events[stream]
            missing[sequence] -= 1
            if missing[sequence] == 0:
                del missing[sequence]
                gained.add(stream)
            if not missing:
                del self._events[stream]
        return gained

    def durable(self, stream: StreamId, received: int) -> int:
        """Returns how far a stream can be acknowledged that is received up to event `received`."""
        if stream.lane is not Lane.TELEMETRY:
            return received
        if not self.known:
            return 0
        first = received + 1
        for sequence in self._events.get(stream, ()):
            first = min(first, sequence)
        return min(first, self._overflow.get(stream, first)) - 1
