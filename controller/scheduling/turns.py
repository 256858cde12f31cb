"""Spreads the work of many tasks that become ready at once over several iterations of the event loop."""

from __future__ import annotations

import asyncio
from collections import deque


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

    def _refill(self) -> None:
        self._remaining = self._per_iteration
        while self._waiters and self._remaining:
            if not (waiter := self._waiters.popleft()).cancelled():
                waiter.set_result(None)
                self._remaining -= 1
        if self._waiters:
            asyncio.get_running_loop().call_soon(self._refill)
