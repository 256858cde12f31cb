"""The items that a watch has yet to send.

A watch sends an item's latest state, so an item is queued only once, however often it changes. The backlog is therefore
bounded by the number of items, and a slow client skips intermediate states instead of being disconnected.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple


class Position(NamedTuple):
    """How far a watch has progressed through the log."""

    #: The changes from all commits before this offset have been sent.
    next_offset: int
    #: Where to resume. It precedes `next_offset` while the effects of an earlier commit are still outstanding.
    resume_offset: int


class Backlog:
    """A queue of distinct items, in the order of their oldest unsent change."""

    def __init__(self, head: Position) -> None:
        #: The position that the watch reaches by sending all queued items.
        self.head = head
        self._items: set[str] = set()
        #: Each batch of items, with the position that preceded its changes.
        self._batches: deque[tuple[Position, deque[str]]] = deque()

    def __len__(self) -> int:
        return len(self._items)

    def add(self, items: Iterable[str]) -> None:
        """Queues items that changed after `head`."""
        if new_items := deque(item for item in dict.fromkeys(items) if item not in self._items):
            self._items.update(new_items)
            self._batches.append((self.head, new_items))

    def discard(self, items: Iterable[str]) -> None:
        """Removes items because their latest state is being sent."""
        self._items.difference_update(items)

    def take(self, limit: int) -> list[str]:
        """Removes and returns up to `limit` of the oldest items."""
        items: list[str] = []
        while len(items) < limit and self._skip_discarded():
            _, batch = self._batches[0]
            items.append(batch.popleft())
            self._items.remove(items[-1])
        return items

    def find_position(self) -> Position:
        """Returns the watch's position, provided that all removed items have been sent."""
        return self._batches[0][0] if self._skip_discarded() else self.head

    def _skip_discarded(self) -> bool:
        """Advances to the oldest queued item, and returns whether there is one."""
        while self._batches:
            _, batch = self._batches[0]
            while batch:
                if batch[0] in self._items:
                    return True
                batch.popleft()
            self._batches.popleft()
        return False
