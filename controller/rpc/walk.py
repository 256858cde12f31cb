"""Reads the history of some keys from the log, event by event."""

from __future__ import annotations

import heapq
from collections.abc import AsyncGenerator, Iterable

from controller.auth.authorizer import DomainVisibility
from controller.readmodel.lineage import EventRef, causal_predecessors
from controller.rpc.past import HistoricalEvent, HistoryReader


class Walk:
    """Follows events back to the events they replaced, newest commit first.

    Events of domains that the caller does not see count as missing.
    """

    def __init__(
        self, reader: HistoryReader, starts: Iterable[EventRef], sees: DomainVisibility
    ) -> None:
        self._reader = reader
        self._sees = sees
        self._known: set[EventRef] = set()
        self._heap: list[tuple[int, EventRef]] = []
        self._push(starts)

    @property
    def pending(self) -> list[EventRef]:
        """Returns the places at which the walk continues."""
        return [ref for _, ref in self._heap]

    async def events(self) -> AsyncGenerator[HistoricalEvent, None]:
        """Yields events back to the log's start; `pending` never includes them. Raises `OutOfReach` or `LogError`."""
        while self._heap:
            event = await self._reader.event(self._heap[0][1])
            _, ref = heapq.heappop(self._heap)
            if event is not None:
                self._push(causal_predecessors(ref, event.event))
                yield event

    def _push(self, refs: Iterable[EventRef]) -> None:
        for ref in refs:
            offset = self._reader.offset(ref) if self._sees(ref.key.domain) else None
            if offset is None:
                self._reader.missing += 1
            elif ref not in self._known:
                self._known.add(ref)
                heapq.heappush(self._heap, (-offset, ref))
