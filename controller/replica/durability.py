"""Tracks how far writes are durable beyond this controller, for each ancestor domain.

Every sync session rebuilds this information, so it is not stored.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence

from federation.events.identifiers import StreamId

Position = tuple[StreamId, int]


class Durability:
    """For each ancestor domain, the highest sequence number of each stream that is known to be durable there."""

    def __init__(self) -> None:
        self._vectors: dict[str, dict[StreamId, int]] = {}
        self._changed = asyncio.Condition()

    async def advance(self, domain: str, positions: Mapping[StreamId, int]) -> None:
        """Records an acknowledgement, and wakes the writes that wait for it."""
        vector = self._vectors.setdefault(domain, {})
        for stream, sequence in positions.items():
            if vector.get(stream, 0) < sequence:
                vector[stream] = sequence
        async with self._changed:
            self._changed.notify_all()

    def vectors(self) -> Mapping[str, Mapping[StreamId, int]]:
        """All known sequence numbers, by domain."""
        return self._vectors

    def reached(self, domain: str, stream: StreamId) -> int:
        """Returns the sequence number up to which a stream is known to be durable at a domain; 0 if none is known."""
        return self._vectors.get(domain, {}).get(stream, 0)

    def domains_holding(
        self, positions: Iterable[Position], candidates: Sequence[str]
    ) -> list[str]:
        """Returns those candidates at which all positions are durable."""
        wanted = list(positions)
        return [d for d in candidates if all(self.reached(d, stream) >= n for stream, n in wanted)]

    async def wait(self, domain: str, positions: Sequence[Position], timeout_s: float) -> bool:
        """Waits until all positions are durable at the domain. Returns False if the time passes first."""

        def is_reached() -> bool:
            return all(self.reached(domain, stream) >= n for stream, n in positions)

        if is_reached():
            return True
        try:
            async with self._changed:
                await asyncio.wait_for(self._changed.wait_for(is_reached), timeout_s)
        except TimeoutError:
            return False
        return True
