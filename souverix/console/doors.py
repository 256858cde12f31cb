"""The web application, and who may see what.

A door leads each browser to the console of its person. `KeyDoor` is that of a console with one person, and
`souverix.console.sign_in` has that of a shared one.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Protocol

from starlette.applications import Starlette
from starlette.datastructures import MutableHeaders
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.middleware.trustedhost import TrustedHostMiddleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from souverix.console.app import PAGES, STYLE, Console, Renderer, local
from souverix.console.live import event
from souverix.console.view import View

_STYLE_DIGEST = base64.b64encode(hashlib.sha256(STYLE.encode()).digest()).decode()

#: Without scripts, fonts or pictures of others, and without inline code. The styles are exactly those of `STYLE`.
POLICY = (
    "default-src 'none'; base-uri 'none'; frame-ancestors 'none'; form-action 'self'; "
    f"style-src 'sha256-{_STYLE_DIGEST}'; "
    + "; ".join(f"{kind}-src 'self'" for kind in ("connect", "font", "img", "script"))
)

HEADERS = {
    # A page shows what one person may see, so nobody keeps a copy.
    "Cache-Control": "no-store",
    "Content-Security-Policy": POLICY,
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class Door(Protocol):
    """Leads browsers to consoles."""

    #: Names under which browsers reach the program. A foreign name that leads here is refused.
    hosts: Sequence[str]
    #: What everybody can reach, such as the address for signing in.
    routes: Sequence[Route]

    async def admit(self, request: Request) -> Console | Response:
        """Returns the console of the person who sends a request, or the response to somebody unknown."""


class KeyDoor:
    """Opens one console to whoever has the key.

    The key is in the first address, and then in a cookie, which other sites cannot use.
    """

    hosts: Sequence[str] = ("127.0.0.1", "localhost", "[::1]")
    routes: Sequence[Route] = ()

    def __init__(self, console: Console, renderer: Renderer, key: str) -> None:
        self._console = console
        self._renderer = renderer
        self._key = key

    async def admit(self, request: Request) -> Console | Response:
        """See `Door`."""
        # Browsers send a cookie to all ports of a host, where other consoles may be.
        cookie = f"key-{request.url.port}"
        if self._opens(request.query_params.get("key", "")):
            response = RedirectResponse(request.url.path, 303)
            response.set_cookie(cookie, self._key, httponly=True, samesite="strict")
            return response
        if self._opens(request.cookies.get(cookie, "")):
            return self._console
        return self._renderer.page(request, View("locked", "Locked", {}), 403)

    def _opens(self, key: str) -> bool:
        return hmac.compare_digest(key.encode(), self._key.encode())


def application(door: Door) -> Starlette:
    """Returns the web application behind a door, for a server."""

    def admitted(
        handle: Callable[[Console, Request], Awaitable[Response]],
    ) -> Callable[[Request], Awaitable[Response]]:
        async def respond(request: Request) -> Response:
            found = await door.admit(request)
            return await handle(found, request) if isinstance(found, Console) else found

        return respond

    async def follow(console: Console, request: Request) -> Response:
        async def events() -> AsyncIterator[str]:
            async for html in console.follow(local(request.query_params.get("page", ""))):
                if await door.admit(request) is not console:
                    return
                yield event(html)

        # Asks web servers in between to pass on each event at once.
        headers = {"X-Accel-Buffering": "no"}
        return StreamingResponse(events(), headers=headers, media_type="text/event-stream")

    routes = [
        Route("/live", admitted(follow)),
        Route("/theme", _choose_theme),
        Route("/find", admitted(Console.find)),
        Route("/do/{action}", admitted(Console.act), methods=["GET", "POST"]),
        *door.routes,
        *(Route(path, admitted(Console.show)) for path in PAGES),
    ]
    files = StaticFiles(directory=Path(__file__).parent / "static")
    return Starlette(
        routes=[
            # Pages are not compressed: their size could tell somebody in between what they contain.
            Mount("/static", files, middleware=[Middleware(GZipMiddleware)]),
            Mount("", routes=routes, middleware=[Middleware(_WithHeaders)]),
        ],
        middleware=[
            Middleware(TrustedHostMiddleware, allowed_hosts=door.hosts, www_redirect=False)
        ],
    )


class _WithHeaders:
    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(HEADERS)
            await send(message)

        await self._app(scope, receive, send_with_headers)


async def _choose_theme(request: Request) -> Response:
    response = RedirectResponse(local(request.query_params.get("back", "")), 303)
    theme = "dark" if request.query_params.get("to") == "dark" else "light"
    response.set_cookie("theme", theme, samesite="strict")
    return response
