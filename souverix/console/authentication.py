"""Authenticates browser requests and maps them to their users' consoles.

A single-user console uses `KeyAuthenticator`. A shared console uses `sign_in.SignInAuthenticator`.
"""

import hmac
from collections.abc import Sequence
from typing import Protocol

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from souverix.console.app import Console, Renderer
from souverix.console.view import PageView


class Authenticator(Protocol):
    """Maps a browser request to the console of the user who sent it."""

    #: Allowed values of the Host header. Other hosts are rejected to prevent DNS rebinding.
    hosts: Sequence[str]
    #: Routes that do not require authentication, such as the sign-in page.
    routes: Sequence[Route]

    async def authenticate(self, request: Request) -> Console | Response:
        """Returns the authenticated user's console, or a response to send instead, such as the sign-in page."""

    def session_key(self, request: Request) -> str:
        """Returns the secret that distinguishes an authenticated browser from the same user's other browsers."""


class KeyAuthenticator:
    """Grants access to a single-user console to any browser that presents the access key.

    The key is passed in the initial URL, and then stored in a SameSite cookie.
    """

    hosts: Sequence[str] = ("127.0.0.1", "localhost", "[::1]")
    routes: Sequence[Route] = ()

    def __init__(self, console: Console, renderer: Renderer, key: str) -> None:
        self._console = console
        self._renderer = renderer
        self._key = key

    async def authenticate(self, request: Request) -> Console | Response:
        """See `Authenticator`."""
        # Cookies are shared across ports, so include the port in the name to allow several consoles on one host.
        cookie_name = f"key-{request.url.port}"
        if self._is_key(request.query_params.get("key", "")):
            response = RedirectResponse(request.url.path, 303)
            response.set_cookie(cookie_name, self._key, httponly=True, samesite="strict")
            return response
        if self._is_key(request.cookies.get(cookie_name, "")):
            return self._console
        return self._renderer.render_page(request, PageView("locked", "Access key required", {}), 403)

    def session_key(self, request: Request) -> str:
        """See `Authenticator`. All browsers that have the access key share one session."""
        return self._key

    def _is_key(self, key: str) -> bool:
        return hmac.compare_digest(key.encode(), self._key.encode())
