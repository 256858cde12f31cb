"""Visits many items as fast as possible without blocking the event loop."""

import asyncio
import heapq
from collections import OrderedDict
from collections.abc import AsyncGenerator, Callable, Hashable, Iterable, Iterator
from itertools import groupby, islice

#: Items per event loop iteration. At 2 ms per item, the cost of verifying a certificate chain, a slice takes 0.13 s.
SLICE_SIZE = 64

#: Slice size for work that handles only names, and reads no records. A slice takes a few milliseconds.
NAMES_PER_SLICE = 4096


async def iter_in_slices[Item](items: Iterable[Item], slice_size: int | None = None) -> AsyncGenerator[Item]:
    """Yields `items`, and lets other tasks run after each slice. The state can change between slices."""
    for count, item in enumerate(items, 1):
        yield item
        if count % (slice_size or SLICE_SIZE) == 0:
            await asyncio.sleep(0)


async def collect_in_slices(names: Iterable[str]) -> set[str]:
    """Returns `names` as a set, and lets other tasks run after each slice."""
    return {name async for name in iter_in_slices(names, NAMES_PER_SLICE)}


async def sort_in_slices(names: Iterable[str], after: str = "") -> Iterator[str]:
    """Returns the distinct names that follow `after`, in order, and lets other tasks run after each slice.

    The sorted slices are merged on demand, so consume the result in slices too.
    """
    remaining, sorted_slices = iter(names), list[list[str]]()
    while batch := list(islice(remaining, NAMES_PER_SLICE)):
        sorted_slices.append(sorted(name for name in batch if name > after))
        await asyncio.sleep(0)
    return (name for name, _ in groupby(heapq.merge(*sorted_slices)))


class SlicedScan[T: Hashable]:
    """Calls `visit` for queued items, one slice per iteration of the event loop.

    Unlike `TimeSlicer`, it does not slow down under load: use it for urgent work, such as enforcing a revocation.
    """

    def __init__(self, visit: Callable[[T], None]) -> None:
        self._visit = visit
        self._pending: OrderedDict[T, None] = OrderedDict()

    def add(self, items: Iterable[T]) -> None:
        """Queues items. If the scan was idle, visits the first slice before returning.

        An item that is already queued keeps its place, so frequent calls cannot starve it.
        """
        was_idle = not self._pending
        self._pending.update(dict.fromkeys(items))
        if was_idle:
            self._visit_slice()

    def defer(self, item: T) -> None:
        """Queues one item for a later iteration of the event loop, so that many separate calls are sliced too."""
        if not self._pending:
            asyncio.get_running_loop().call_soon(self._visit_slice)
        self._pending[item] = None

    def _visit_slice(self) -> None:
        try:
            for _ in range(min(SLICE_SIZE, len(self._pending))):
                item, _ = self._pending.popitem(last=False)
                self._visit(item)
        finally:
            if self._pending:
                asyncio.get_running_loop().call_soon(self._visit_slice)
