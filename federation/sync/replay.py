"""A child's place among those that may send a large backlog at the same time."""

from __future__ import annotations

from federation.sync.outbox import MAX_JOINED_BYTES
from federation.sync.settings import ReplayLimit

#: Replay slots exist to limit CPU load. A child that has not had a full frame waiting to be processed for this long is
#: limited by its link, so it continues without a slot.
SLOW_LINK_AFTER_MS = 10_000


class ReplaySlot:
    """A child's slot among the limited number of peers that may replay a large backlog concurrently.

    `events` is the backlog size from the peer's hello. `limit` is None on the connecting side.
    """

    def __init__(self, limit: ReplayLimit | None, peer: str, events: int, now_ms: int) -> None:
        self._limit = limit
        self._peer = peer
        self._events = events
        self._busy_ms = now_ms

    def arrived(self, events: int, waiting_bytes: int, now_ms: int) -> None:
        """Deducts received events from the backlog. `waiting_bytes` is the amount received but not yet durable."""
        self._events -= events
        if waiting_bytes >= MAX_JOINED_BYTES:
            self._busy_ms = now_ms
        if self._events <= 0:
            self.end()

    def tick(self, waiting_bytes: int, now_ms: int) -> None:
        """Releases the slot if the child is limited by a slow link."""
        if waiting_bytes < MAX_JOINED_BYTES and now_ms - self._busy_ms >= SLOW_LINK_AFTER_MS:
            self.end()

    def end(self) -> None:
        """Releases the slot."""
        if self._limit is not None:
            self._limit.replayed(self._peer)
