"""Spreads the work of many tasks that become ready at once over several iterations of the event loop."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Iterator
from itertools import islice


class Turns:
    """Lets about `per_iteration` tasks continue in each iteration of the event loop, in order of arrival."""

    def __init__(self, per_iteration: int) -> None:
        self._per_iteration = self._remaining = per_iteration
        self._waiters: deque[asyncio.Future[None]] = deque()

    async def wait(self) -> None:
        """Waits for a turn, which lasts until the caller next yields to the event loop."""
        if self._remaining:
            self._remaining -= 1
            return
        loop = asyncio.get_running_loop()
        if not self._waiters:
            loop.call_soon(self._refill)
        self._waiters.append(waiter := loop.create_future())
        await waiter

    async def iter_batches[T](self, items: Iterator[T], size: int) -> AsyncGenerator[list[T]]:
        """Yields `items` in batches of up to `size`, and waits for a turn before it reads each batch."""
        while True:
            await self.wait()
            if batch := list(islice(items, size)):
                yield batch
            if len(batch) < size:
                return

    def _refill(self) -> None:
        self._remaining = self._per_iteration
        while self._waiters and self._remaining:
            if not (waiter := self._waiters.popleft()).cancelled():
                waiter.set_result(None)
                self._remaining -= 1
        if self._waiters:
            asyncio.get_running_loop().call_soon(self._refill)
