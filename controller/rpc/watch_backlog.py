"""The items that a watch has yet to send.

A watch sends an item's latest state, so an item is queued only once, however often it changes. The backlog is therefore
bounded by the number of items, and a slow client skips intermediate states instead of being disconnected.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple


class Position(NamedTuple):
    """How far a watch has progressed through the log."""

    #: The changes from all commits before this offset have been sent.
    next_offset: int
    #: Where to resume. It precedes `next_offset` while the effects of an earlier commit are still outstanding.
    resume_offset: int


class ItemGroup(NamedTuple):
    """Items that are too many to list on the write path, such as a domain's nodes. They are listed as they are sent."""

    name: str
    #: Receives `name`, and returns an iterator that stays valid across commits. Pass the same function every time.
    iter_items: Callable[[str], Iterator[str]]


class Backlog:
    """A queue of distinct items and groups, in the order of their oldest unsent change."""

    def __init__(self, head: Position) -> None:
        #: The position that the watch reaches by sending all queued items.
        self.head = head
        #: Maps each entry to the position that preceded its change.
        self._queue: OrderedDict[str | ItemGroup, Position] = OrderedDict()
        #: The rest of a partly sent group. The group has left the queue, so another change queues all of it again.
        self._open_group: tuple[Position, Iterator[str]] | None = None

    def __bool__(self) -> bool:
        return bool(self._queue or self._open_group)

    def add(self, entries: Iterable[str | ItemGroup]) -> None:
        """Queues items and groups that changed after `head`."""
        for entry in entries:
            self._queue.setdefault(entry, self.head)

    def discard(self, items: Iterable[str]) -> None:
        """Removes items because their latest state is being sent. A queued group can still repeat them."""
        for item in items:
            self._queue.pop(item, None)

    def take(self, limit: int) -> list[str]:
        """Removes and returns up to `limit` of the oldest items."""
        items: list[str] = []
        while len(items) < limit and self:
            if self._open_group is None:
                entry, position = self._queue.popitem(last=False)
                if isinstance(entry, str):
                    items.append(entry)
                else:
                    self._open_group = position, entry.iter_items(entry.name)
            elif (item := next(self._open_group[1], None)) is not None:
                items.append(item)
            else:
                self._open_group = None
        return list(dict.fromkeys(items))

    def find_position(self) -> Position:
        """Returns the watch's position, provided that all removed items have been sent."""
        if self._open_group is not None:
            return self._open_group[0]
        return next(iter(self._queue.values()), self.head)
