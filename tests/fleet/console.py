"""Requests pages from the web console without a socket."""

import html
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx

from souverix.client import AsyncClient, Context
from souverix.console.app import Console, Renderer
from souverix.console.authentication import KeyAuthenticator
from souverix.console.routes import create_app
from tests.fleet.fleet import ADMIN, Controller, Fleet

#: Shared, so that each template is compiled only once.
_RENDERER = Renderer()

#: Browsers do not submit unchecked checkboxes.
_UNCHECKED = re.compile(r'<input type="checkbox"[^>]*(?<! checked)>')


@asynccontextmanager
async def console_client(
    fleet: Fleet, *, user: str = ADMIN, at: Controller | None = None
) -> AsyncIterator[httpx.AsyncClient]:
    """Starts `user`'s console for `at`, or for the root, and yields an HTTP client that has the access key."""
    context = Context(server=(at or fleet.root).address, tls=str(fleet.credentials_of(user)))
    async with AsyncClient(context) as client:
        app = create_app(KeyAuthenticator(Console(client, _RENDERER), _RENDERER, "key"))
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1/") as browser:
            await browser.get("/?key=key")
            yield browser


def console_page(
    fleet: Fleet,
    path: str,
    *submissions: dict[str, str],
    user: str = ADMIN,
    selected_domain: str = "",
    at: Controller | None = None,
) -> httpx.Response:
    """Returns a page of the console of `at`, or of the root, as `user` sees it after picking `selected_domain`.

    Each of `submissions` fills in fields of the form on the current page, and submits it.
    """

    async def get() -> httpx.Response:
        async with console_client(fleet, user=user, at=at) as browser:
            if selected_domain:
                await browser.get(f"/domains/{selected_domain}/nodes")
            page = await browser.get(path, follow_redirects=True)
            for typed in submissions:
                text = _UNCHECKED.sub("", page.text)
                fields = re.findall(r' name="([^"]+)"[^>]* value="([^"]*)"', text)
                fields += re.findall(r'<textarea[^>]* name="([^"]+)"[^>]*>([^<]*)', text)
                form = {name: html.unescape(value) for name, value in fields} | typed
                page = await browser.post(page.url.path, data=form, follow_redirects=True)
            return page

    return fleet.clock.run(get())
