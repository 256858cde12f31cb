"""Tracks which events each ancestor domain has acknowledged as durable.

This state is kept only in memory, because every sync session rebuilds it.
"""

import asyncio
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence

from federation.events.identifiers import StreamId

EventPosition = tuple[StreamId, int]


class DurabilityTracker:
    """For each ancestor domain, the highest sequence number of each stream that is known to be durable there."""

    def __init__(self) -> None:
        self._vectors: dict[str, dict[StreamId, int]] = {}
        self._changed = asyncio.Condition()
        self._waiters: set[Hashable] = set()
        self._waiter_listeners: list[Callable[[], None]] = []

    def add_waiter_listener(self, listener: Callable[[], None]) -> None:
        """Calls `listener` whenever `has_waiters` changes."""
        self._waiter_listeners.append(listener)

    @property
    def has_waiters(self) -> bool:
        """Whether a caller, here or downstream, is waiting for an acknowledgement."""
        return bool(self._waiters)

    def set_waiting(self, waiter: Hashable, *, is_waiting: bool) -> None:
        """Records whether `waiter`, such as a child's sync session, is waiting for an acknowledgement."""
        had_waiters = self.has_waiters
        if is_waiting:
            self._waiters.add(waiter)
        else:
            self._waiters.discard(waiter)
        if self.has_waiters != had_waiters:
            for listener in self._waiter_listeners:
                listener()

    async def advance(self, domain: str, positions: Mapping[StreamId, int]) -> None:
        """Records an acknowledgement from `domain`, and wakes any writes that are waiting for it."""
        vector = self._vectors.setdefault(domain, {})
        for stream, sequence in positions.items():
            if vector.get(stream, 0) < sequence:
                vector[stream] = sequence
        async with self._changed:
            self._changed.notify_all()

    def vectors(self) -> Mapping[str, Mapping[StreamId, int]]:
        """Returns the durable sequence numbers, keyed by domain and stream."""
        return self._vectors

    def durable_sequence(self, domain: str, stream: StreamId) -> int:
        """Returns the highest sequence number of `stream` that is known to be durable at `domain`, or 0."""
        return self._vectors.get(domain, {}).get(stream, 0)

    def durable_domains(self, positions: Iterable[EventPosition], candidates: Sequence[str]) -> list[str]:
        """Returns the domains among `candidates` at which all `positions` are durable."""
        required = list(positions)
        return [
            domain
            for domain in candidates
            if all(self.durable_sequence(domain, stream) >= sequence for stream, sequence in required)
        ]

    async def wait(self, domain: str, positions: Sequence[EventPosition], timeout_s: float) -> bool:
        """Waits until all `positions` are durable at `domain`. Returns False on timeout."""

        def is_reached() -> bool:
            return all(self.durable_sequence(domain, stream) >= sequence for stream, sequence in positions)

        if is_reached():
            return True
        waiter = object()
        self.set_waiting(waiter, is_waiting=True)
        try:
            async with self._changed:
                await asyncio.wait_for(self._changed.wait_for(is_reached), timeout_s)
        except TimeoutError:
            return False
        finally:
            self.set_waiting(waiter, is_waiting=False)
        return True
