"""The ASGI application: routes, authentication and security headers."""

import base64
import hashlib
from collections.abc import Awaitable, Callable

from starlette.applications import Starlette
from starlette.datastructures import MutableHeaders
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.middleware.trustedhost import TrustedHostMiddleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Mount, Route, Router, request_response
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from souverix.client import audit_reason
from souverix.console.app import PAGES, Console, sanitize_local_url
from souverix.console.authentication import Authenticator
from souverix.console.bundles.handlers import BUNDLE_ROUTES, BundleHandler, BundleRequest
from souverix.console.frame import STATIC, STYLES
from souverix.console.navigation import select_domain

_STYLE_SOURCES = " ".join(
    f"'sha256-{base64.b64encode(hashlib.sha256(style.encode()).digest()).decode()}'" for style in STYLES.values()
)

#: Blocks third-party scripts, fonts and images, and inline scripts. Only the style sheets in `STYLES` are allowed.
CONTENT_SECURITY_POLICY = (
    "default-src 'none'; base-uri 'none'; frame-ancestors 'none'; form-action 'self'; "
    f"style-src {_STYLE_SOURCES}; " + "; ".join(f"{kind}-src 'self'" for kind in ("connect", "font", "img", "script"))
)

HEADERS = {
    # Pages depend on the user's permissions, so they must not be cached.
    "Cache-Control": "no-store",
    "Content-Security-Policy": CONTENT_SECURITY_POLICY,
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


def create_app(authenticator: Authenticator) -> Starlette:
    """Creates the ASGI application."""

    def require_auth(
        handle: Callable[[Console, Request], Awaitable[Response]],
    ) -> Callable[[Request], Awaitable[Response]]:
        async def respond(request: Request) -> Response:
            result = await authenticator.authenticate(request)
            return await handle(result, request) if isinstance(result, Console) else result

        return respond

    def bundle_route(method: str, path: str, handle: BundleHandler) -> Route:
        async def respond(console: Console, request: Request) -> Response:
            bundle_request = BundleRequest(console, request, authenticator.session_key(request))
            return await console.show_result(request, handle(bundle_request))

        return Route(path, require_auth(respond), methods=[method])

    routes = [
        Route("/live", require_auth(Console.update)),
        Route("/menu-counts", require_auth(Console.update_menu)),
        Route("/select-domain", select_domain),
        Route("/theme", _set_theme),
        Route("/do/{action}", require_auth(Console.handle_action), methods=["GET", "POST"]),
        *(bundle_route(*route) for route in BUNDLE_ROUTES),
        *authenticator.routes,
        *(Route(path, require_auth(Console.show)) for path in PAGES),
    ]
    pages = Router(routes, default=request_response(require_auth(Console.show_not_found)))
    files = StaticFiles(directory=STATIC)
    return Starlette(
        routes=[
            # Compress only static files. The compressed size of a page could leak its secrets to an eavesdropper
            # (BREACH).
            Mount("/static", files, middleware=[Middleware(GZipMiddleware)]),
            Mount("", pages, middleware=[Middleware(_HeadersMiddleware)]),
        ],
        middleware=[Middleware(TrustedHostMiddleware, allowed_hosts=authenticator.hosts, www_redirect=False)],
    )


class _HeadersMiddleware:
    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(HEADERS)
            await send(message)

        with audit_reason("", "console"):  # Some reads are audited, too.
            await self._app(scope, receive, send_with_headers)


async def _set_theme(request: Request) -> Response:
    response = RedirectResponse(sanitize_local_url(request.query_params.get("back", "")), 303)
    theme = "dark" if request.query_params.get("to") == "dark" else "light"
    response.set_cookie("theme", theme, samesite="strict")
    return response
