"""Keeps open pages up to date. All browsers that show the same page share one rendering at a time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import NamedTuple

#: Seconds between two renderings of a page.
TICK_S = 1.0


class _Rendering(NamedTuple):
    started_s: float
    html: asyncio.Future[str]


class LivePages:
    """The pages that browsers show now, by address. `render` returns the content of a page."""

    def __init__(self, render: Callable[[str], Awaitable[str]]) -> None:
        self._render = render
        self._last: dict[str, _Rendering] = {}

    async def follow(self, address: str) -> AsyncIterator[str]:
        """Yields the page each time that it has changed. Until then, it yields an empty text each second."""
        shown = ""
        while True:
            rendering = self._rendering(address)
            # A rendering takes long if the controller does not answer. One browser that leaves does not end it for the
            # others.
            while not (await asyncio.wait([rendering], timeout=TICK_S))[0]:
                yield ""
            if rendering.cancelled():  # The person has signed out, so the client was closed.
                return
            html = rendering.result()
            yield "" if html == shown else html
            shown = html
            await asyncio.sleep(TICK_S)

    def _rendering(self, address: str) -> asyncio.Future[str]:
        now_s = time.monotonic()
        last = self._last.get(address)
        if last is None or now_s - last.started_s >= TICK_S:
            self._last = {
                name: each
                for name, each in self._last.items()
                if now_s - each.started_s < 2 * TICK_S
            }
            last = _Rendering(now_s, asyncio.ensure_future(self._render(address)))
            self._last[address] = last
        return last.html


def sse_event(html: str) -> str:
    """Returns the message for a browser. Without a change, it only shows that the console is there."""
    if not html:
        return "event: alive\ndata:\n\n"
    lines = "\n".join(f"data: {line}" for line in html.splitlines())
    return f"{lines}\n\n"
