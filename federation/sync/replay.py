"""A child's place among those that may send a large backlog at the same time."""

from __future__ import annotations

from federation.sync.outbox import MAX_JOINED_BYTES
from federation.sync.settings import ReplayLimit

#: The places protect the processor. A child that has not had a full frame waiting here for this long is limited by its
#: link, and goes on without a place.
THIN_AFTER_MS = 10_000


class Replay:
    """The backlog that the peer announced in its hello. `limit` is None on the side that dials."""

    def __init__(self, limit: ReplayLimit | None, peer: str, events: int, now_ms: int) -> None:
        self._limit = limit
        self._peer = peer
        self._events = events
        self._busy_ms = now_ms

    def arrived(self, events: int, waiting_bytes: int, now_ms: int) -> None:
        """Counts the events of a frame. `waiting_bytes` of the peer's events are not durable here yet."""
        self._events -= events
        if waiting_bytes >= MAX_JOINED_BYTES:
            self._busy_ms = now_ms
        if self._events <= 0:
            self.end()

    def tick(self, waiting_bytes: int, now_ms: int) -> None:
        """Frees the place of a child on a thin link."""
        if waiting_bytes < MAX_JOINED_BYTES and now_ms - self._busy_ms >= THIN_AFTER_MS:
            self.end()

    def end(self) -> None:
        """Frees the place."""
        if self._limit is not None:
            self._limit.replayed(self._peer)
