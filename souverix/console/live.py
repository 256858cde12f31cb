"""Keeps open pages up to date. They ask each second, and all that show the same address share one rendering."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

#: Least time between two renderings of a page.
TICK_S = 1.0

#: Most of the time that one page keeps the controller busy, such as that of a rollout to 100,000 nodes. Yet no page
#: waits for more than `MAX_TICKS`.
BUSY_SHARE = 0.2
MAX_TICKS = 5

#: Longest wait for a rendering. The request takes one of the six connections that all windows of a browser share.
WAIT_S = 0.25

#: For how long the content of a page that nobody asks for is kept: longer than the slowest turn of a browser.
KEEP_S = 10.0


@dataclass
class _Page:
    rendering: asyncio.Future[str]
    started_s: float
    asked_s: float
    #: The result of the rendering before. A page that is slower than `WAIT_S` is sent from here.
    previous: str = ""
    took_s: float = 0.0

    def note_end(self, _: object) -> None:
        self.took_s = time.monotonic() - self.started_s

    def is_due(self, now_s: float) -> bool:
        period_s = min(max(TICK_S, self.took_s / BUSY_SHARE), MAX_TICKS * TICK_S)
        return self.rendering.done() and now_s - self.started_s >= period_s


class LivePages:
    """The pages that browsers show now, by address. `render` returns the content of a page."""

    def __init__(self, render: Callable[[str], Awaitable[str]]) -> None:
        self._render = render
        self._pages: dict[str, _Page] = {}

    async def content(self, address: str) -> str:
        """Returns the newest content of a page, or an empty text if there is none yet."""
        now_s = time.monotonic()
        for closed in [key for key, each in self._pages.items() if now_s - each.asked_s > KEEP_S]:
            self.forget(closed)
        page = self._pages.get(address)
        if page is None or page.is_due(now_s):
            previous = _result(self._pages.pop(address).rendering) if page else ""
            rendering = asyncio.ensure_future(self._render(address))
            page = self._pages[address] = _Page(rendering, now_s, now_s, previous)
            rendering.add_done_callback(page.note_end)
        page.asked_s = now_s
        await asyncio.wait([page.rendering], timeout=max(0, page.started_s + WAIT_S - now_s))
        return _result(page.rendering) or page.previous

    def forget(self, address: str) -> None:
        """Drops what is known of a page, so that it cannot replace something newer in a browser."""
        if (page := self._pages.pop(address, None)) is not None:
            page.rendering.cancel()


def _result(rendering: asyncio.Future[str]) -> str:
    # It is also cancelled if the person has signed out, so that the client was closed.
    return rendering.result() if rendering.done() and not rendering.cancelled() else ""
