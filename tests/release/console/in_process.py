"""Shows an in-process fleet in a real browser, for states that are transient or costly with real processes.

Playwright intercepts the browser's requests, and the real console answers them on the fleet's event loop. The virtual
clock stands still between requests, so a state lasts until the test advances the clock.
"""

# ruff: noqa: SLF001 asyncio has no public functions to suspend a loop or a task
import asyncio
import re
from collections.abc import Awaitable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import Browser, Locator, Page, Route, expect

from souverix.console.frame import STATIC
from tests.fleet.console import console_client
from tests.fleet.fleet import ADMIN, Controller, Fleet
from tests.fleet.runtime import simulated_hosts
from tests.process.console.windows import BARRIERS, open_console_page
from tests.support.confinement import confined
from tools.lab.browser import PHONE, WIDE


@contextmanager
def run_fleet(directory: Path) -> Iterator[Fleet]:
    """Runs a new federation. The browser must already be running, because the block cannot start processes."""
    with pytest.MonkeyPatch.context() as patch:
        _allow_nested_loops(patch)
        with confined(patch), simulated_hosts(patch) as clock, Fleet(directory, clock) as fleet:
            fleet.init()
            yield fleet


def _allow_nested_loops(patch: pytest.MonkeyPatch) -> None:
    """Lets the fleet's event loop run, although Playwright's suspended loop is marked as running in this thread."""
    run_until_complete = asyncio.BaseEventLoop.run_until_complete

    def run_nested(loop: asyncio.BaseEventLoop, work: Awaitable[Any]) -> Any:
        with ExitStack() as stack:
            if suspended := asyncio._get_running_loop():
                # The current task belongs to the thread, and a route handler runs inside one of Playwright's tasks.
                if task := asyncio.current_task():
                    asyncio._leave_task(suspended, task)
                    stack.callback(asyncio._enter_task, suspended, task)
                asyncio._set_running_loop(None)
                stack.callback(asyncio._set_running_loop, suspended)
            return run_until_complete(loop, work)

    patch.setattr(asyncio.BaseEventLoop, "run_until_complete", run_nested)


@contextmanager
def open_console(browser: Browser, fleet: Fleet, user: str = ADMIN, at: Controller | None = None) -> Iterator[Page]:
    """Opens `user`'s console for `at`, or the root. After a redirect, the page keeps the URL that it requested."""
    stack = AsyncExitStack()
    client = fleet.clock.run(stack.enter_async_context(console_client(fleet, user=user, at=at)))

    def serve(route: Route) -> None:
        request = route.request
        if (path := urlsplit(request.url).path).startswith("/static/"):
            # Starlette reads files in threads that the virtual clock would not wait for.
            route.fulfill(path=STATIC / path.removeprefix("/static/"))
            return
        # The client keeps the cookies, including the access key.
        headers = {name: value for name, value in request.headers.items() if name != "cookie"}
        forwarded = client.build_request(request.method, request.url, headers=headers, content=request.post_data_buffer)
        # Playwright does not intercept the request that follows a redirect.
        response = fleet.clock.run(client.send(forwarded, follow_redirects=True))
        route.fulfill(status=response.status_code, headers=dict(response.headers), body=response.content)

    try:
        with open_console_page(browser, str(client.base_url), serve=serve) as page:
            page.set_viewport_size(WIDE)
            yield page
            page.goto("about:blank")  # Stops the polling for updates.
    finally:
        fleet.clock.run(stack.aclose())


def open_details(page: Page, title: str) -> Locator:
    """Opens a collapsed section of a page, and returns it."""
    summary = page.locator("summary").filter(has_text=re.compile(f"^{title}$"))
    summary.click()
    return summary.locator("..")


def expect_visible_text(element: Locator, *patterns: str) -> None:
    """Asserts that an element's visible text matches each regular expression. A space matches any white space."""
    expect(element).to_be_visible()
    for pattern in patterns:
        expected = re.compile(pattern.replace(" ", r"\s+"), re.IGNORECASE)
        expect(element).to_contain_text(expected, use_inner_text=True)


def assert_accessible(page: Page) -> None:
    """Asserts that a page passes axe and fits the screen, on a phone in dark mode and on a laptop in light mode."""
    page.evaluate(AXE_SCRIPT)
    for size in (PHONE, WIDE):
        page.set_viewport_size(size)
        page.emulate_media(color_scheme="dark" if size is PHONE else "light")
        assert page.evaluate(BARRIERS) == []
