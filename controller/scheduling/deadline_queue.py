"""A queue of keys, ordered by deadline."""

import heapq
import itertools

#: The heap is compacted when stale entries outnumber live entries by this much. Waiting for them to come due is not
#: enough, because a key may be rescheduled often and have a deadline a year away.
MAX_STALE_ENTRIES = 1024


class DeadlineQueue[K]:
    """A priority queue with at most one deadline per key. The caller chooses the time unit."""

    def __init__(self) -> None:
        self._deadlines: dict[K, float] = {}
        #: A min-heap with lazy deletion: an entry is stale if its deadline differs from `_deadlines`. The sequence
        #: number breaks ties, because keys may not be comparable.
        self._heap: list[tuple[float, int, K]] = []
        self._insertion_counter = itertools.count()

    def __contains__(self, key: object) -> bool:
        return key in self._deadlines

    @property
    def heap_size(self) -> int:
        """The number of heap entries, including stale entries."""
        return len(self._heap)

    def put(self, key: K, deadline: float) -> None:
        """Sets a key's deadline, replacing any previous deadline."""
        self._deadlines[key] = deadline
        heapq.heappush(self._heap, (deadline, next(self._insertion_counter), key))
        self._compact()

    def put_earliest(self, key: K, deadline: float) -> None:
        """Sets a key's deadline unless the key is due sooner, so that repeated calls cannot postpone the key."""
        if key not in self._deadlines or deadline < self._deadlines[key]:
            self.put(key, deadline)

    def drop(self, key: K) -> None:
        """Removes a key."""
        if self._deadlines.pop(key, None) is not None:
            self._compact()

    def next_deadline(self) -> float | None:
        """Returns the earliest deadline, or None if the queue is empty."""
        while self._heap and self._is_stale(self._heap[0]):
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def pop_due(self, now: float) -> K | None:
        """Removes and returns the next key that is due, or None."""
        deadline = self.next_deadline()
        if deadline is None or deadline > now:
            return None
        _, _, key = heapq.heappop(self._heap)
        del self._deadlines[key]
        return key

    def pop_all_due(self, now: float) -> list[K]:
        """Removes and returns all keys that are due, earliest first."""
        keys = []
        while (key := self.pop_due(now)) is not None:
            keys.append(key)
        return keys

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
        self._heap = [(deadline, next(self._insertion_counter), key) for key, deadline in self._deadlines.items()]
        heapq.heapify(self._heap)
