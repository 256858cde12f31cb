"""Live updates for open pages. Browsers poll every second, and a user's tabs with the same URL share one render."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

#: Minimum interval between renders of a page.
TICK_S = 1.0

#: Expensive pages, such as a rollout to 100,000 nodes, are refreshed less often, so that rendering takes at most this
#: fraction of the time. The interval is capped at `MAX_TICKS` ticks.
MAX_BUSY_FRACTION = 0.2
MAX_TICKS = 5

#: How long a poll waits for a render. It is short because all browser tabs share six connections per host.
WAIT_S = 0.25

#: How long a page stays cached after its last poll. This must exceed a browser's slowest polling cycle.
IDLE_TTL_S = 10.0


@dataclass
class _LivePage:
    rendering: asyncio.Future[str]
    started_s: float
    last_poll_s: float
    #: The previous render, which is served if the current one takes longer than `WAIT_S`.
    previous: str = ""
    duration_s: float = 0.0

    def record_duration(self, _: object) -> None:
        self.duration_s = time.monotonic() - self.started_s

    def is_due(self, now_s: float) -> bool:
        period_s = min(max(TICK_S, self.duration_s / MAX_BUSY_FRACTION), MAX_TICKS * TICK_S)
        return self.rendering.done() and now_s - self.started_s >= period_s


class LivePages:
    """Caches the content of currently open pages by URL. `render` produces the content for a URL."""

    def __init__(self, render: Callable[[str], Awaitable[str]]) -> None:
        self._render = render
        self._pages: dict[str, _LivePage] = {}

    async def content(self, url: str) -> str:
        """Returns a page's latest content, or an empty string if its first render has not finished."""
        now_s = time.monotonic()
        for idle_url in [key for key, entry in self._pages.items() if now_s - entry.last_poll_s > IDLE_TTL_S]:
            self.evict(idle_url)
        page = self._pages.get(url)
        if page is None or page.is_due(now_s):
            previous_html = _result_if_ready(self._pages.pop(url).rendering) if page else ""
            render_task = asyncio.ensure_future(self._render(url))
            page = self._pages[url] = _LivePage(render_task, now_s, now_s, previous_html)
            render_task.add_done_callback(page.record_duration)
        page.last_poll_s = now_s
        await asyncio.wait([page.rendering], timeout=max(0, page.started_s + WAIT_S - now_s))
        return _result_if_ready(page.rendering) or page.previous

    def evict(self, url: str) -> None:
        """Evicts a page and cancels its render, so that stale content cannot replace newer content in a browser."""
        if (page := self._pages.pop(url, None)) is not None:
            page.rendering.cancel()


def _result_if_ready(render_task: asyncio.Future[str]) -> str:
    # A render is also cancelled when the user signs out, which closes the client.
    return render_task.result() if render_task.done() and not render_task.cancelled() else ""
