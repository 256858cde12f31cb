"""Traverses the event history of a set of keys."""

from __future__ import annotations

import heapq
from collections.abc import AsyncGenerator, Iterable

from controller.auth.authorizer import DomainVisibility
from controller.readmodel.lineage import EventRef, causal_predecessors
from controller.rpc.past import HistoricalEvent, HistoryReader


class HistoryWalk:
    """Follows events back to the events that they replaced, newest commit first.

    Events in domains that the caller may not read are treated as missing.
    """

    def __init__(
        self, reader: HistoryReader, starts: Iterable[EventRef], can_read: DomainVisibility
    ) -> None:
        self._reader = reader
        self._sees = can_read
        self._known: set[EventRef] = set()
        self._heap: list[tuple[int, EventRef]] = []
        self._push(starts)

    @property
    def pending(self) -> list[EventRef]:
        """The events from which the traversal will continue."""
        return [ref for _, ref in self._heap]

    async def events(self) -> AsyncGenerator[HistoricalEvent, None]:
        """Yields events, newest first, after removing them from `pending`. Raises `ReadLimitExceeded` or `LogError`."""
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
