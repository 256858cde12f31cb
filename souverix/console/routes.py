"""The web application: its routes, behind an `Authenticator`, and its security headers."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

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

from souverix.console.app import PAGES, STYLE, Console, local_address
from souverix.console.authentication import Authenticator
from souverix.console.live import sse_event

_STYLE_DIGEST = base64.b64encode(hashlib.sha256(STYLE.encode()).digest()).decode()

#: Without scripts, fonts or pictures of others, and without inline code. The styles are exactly those of `STYLE`.
CONTENT_SECURITY_POLICY = (
    "default-src 'none'; base-uri 'none'; frame-ancestors 'none'; form-action 'self'; "
    f"style-src 'sha256-{_STYLE_DIGEST}'; "
    + "; ".join(f"{kind}-src 'self'" for kind in ("connect", "font", "img", "script"))
)

HEADERS = {
    # A page shows what one person may see, so nobody keeps a copy.
    "Cache-Control": "no-store",
    "Content-Security-Policy": CONTENT_SECURITY_POLICY,
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


def application(authenticator: Authenticator) -> Starlette:
    """Returns the web application for an ASGI server."""

    def authenticated(
        handle: Callable[[Console, Request], Awaitable[Response]],
    ) -> Callable[[Request], Awaitable[Response]]:
        async def respond(request: Request) -> Response:
            found = await authenticator.authenticate(request)
            return await handle(found, request) if isinstance(found, Console) else found

        return respond

    async def follow(console: Console, request: Request) -> Response:
        async def events() -> AsyncIterator[str]:
            async for html in console.follow(local_address(request.query_params.get("page", ""))):
                if await authenticator.authenticate(request) is not console:
                    return
                yield sse_event(html)

        # Asks web servers in between to pass on each event at once.
        headers = {"X-Accel-Buffering": "no"}
        return StreamingResponse(events(), headers=headers, media_type="text/event-stream")

    routes = [
        Route("/live", authenticated(follow)),
        Route("/theme", _choose_theme),
        Route("/find", authenticated(Console.find)),
        Route("/do/{action}", authenticated(Console.act), methods=["GET", "POST"]),
        *authenticator.routes,
        *(Route(path, authenticated(Console.show)) for path in PAGES),
    ]
    files = StaticFiles(directory=Path(__file__).parent / "static")
    return Starlette(
        routes=[
            # Pages are not compressed: their size could tell somebody in between what they contain.
            Mount("/static", files, middleware=[Middleware(GZipMiddleware)]),
            Mount("", routes=routes, middleware=[Middleware(_WithHeaders)]),
        ],
        middleware=[
            Middleware(TrustedHostMiddleware, allowed_hosts=authenticator.hosts, www_redirect=False)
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
    response = RedirectResponse(local_address(request.query_params.get("back", "")), 303)
    theme = "dark" if request.query_params.get("to") == "dark" else "light"
    response.set_cookie("theme", theme, samesite="strict")
    return response
