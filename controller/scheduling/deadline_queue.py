"""A queue of keys, ordered by deadline."""

from __future__ import annotations

import heapq
import itertools
from typing import Generic, TypeVar

K = TypeVar("K")

#: Outdated entries are removed in bulk, once they exceed the valid ones by this many. A key can be rescheduled or
#: dropped much more often than it comes due, which may be in a year.
MAX_STALE_ENTRIES = 1024


class DeadlineQueue(Generic[K]):
    """Holds at most one deadline for each key. Deadlines are numbers, in a unit that the caller chooses."""

    def __init__(self) -> None:
        self._deadlines: dict[K, float] = {}
        #: A heap. An entry is outdated if `_deadlines` does not have the same deadline for its key.
        #: Entries are numbered, so that keys with the same deadline are not compared: their types may differ.
        self._heap: list[tuple[float, int, K]] = []
        self._numbers = itertools.count()

    def __contains__(self, key: object) -> bool:
        return key in self._deadlines

    @property
    def heap_size(self) -> int:
        """Number of entries held, outdated ones included."""
        return len(self._heap)

    def put(self, key: K, deadline: float) -> None:
        """Sets the deadline of a key, in place of any earlier one."""
        self._deadlines[key] = deadline
        heapq.heappush(self._heap, (deadline, next(self._numbers), key))
        self._compact()

    def drop(self, key: K) -> None:
        """Removes a key."""
        if self._deadlines.pop(key, None) is not None:
            self._compact()

    def next_at(self) -> float | None:
        """Returns the earliest deadline, or None if the queue is empty."""
        while self._heap and self._is_stale(self._heap[0]):
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def take(self, now: float) -> K | None:
        """Removes and returns the next key that is due, or None."""
        deadline = self.next_at()
        if deadline is None or deadline > now:
            return None
        _, _, key = heapq.heappop(self._heap)
        del self._deadlines[key]
        return key

    def clear(self) -> None:
        """Removes all keys."""
        self._deadlines.clear()
        self._heap.clear()

    def _is_stale(self, entry: tuple[float, int, K]) -> bool:
        deadline, _, key = entry
        return self._deadlines.get(key) != deadline

    def _compact(self) -> None:
        if len(self._heap) <= 2 * len(self._deadlines) + MAX_STALE_ENTRIES:
            return
        self._heap = [
            (deadline, next(self._numbers), key) for key, deadline in self._deadlines.items()
        ]
        heapq.heapify(self._heap)
