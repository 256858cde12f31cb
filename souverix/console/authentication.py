"""Finds the console of the user who sends a request.

`KeyAuthenticator` is for a console with one user. `sign_in.SignInAuthenticator` is for a shared one.
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from typing import Protocol

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from souverix.console.app import Console, Renderer
from souverix.console.view import View


class Authenticator(Protocol):
    """Maps the requests of browsers to the consoles of their users."""

    #: Names under which browsers reach the program. A foreign name that leads here is refused.
    hosts: Sequence[str]
    #: What everybody can reach, such as the address for signing in.
    routes: Sequence[Route]

    async def authenticate(self, request: Request) -> Console | Response:
        """Returns the console of the person who sends a request, or the response to somebody unknown."""


class KeyAuthenticator:
    """Opens one console to whoever has the key.

    The key is in the first address, and then in a cookie, which other sites cannot use.
    """

    hosts: Sequence[str] = ("127.0.0.1", "localhost", "[::1]")
    routes: Sequence[Route] = ()

    def __init__(self, console: Console, renderer: Renderer, key: str) -> None:
        self._console = console
        self._renderer = renderer
        self._key = key

    async def authenticate(self, request: Request) -> Console | Response:
        """See `Authenticator`."""
        # Browsers send a cookie to all ports of a host, where other consoles may be.
        cookie = f"key-{request.url.port}"
        if self._is_key(request.query_params.get("key", "")):
            response = RedirectResponse(request.url.path, 303)
            response.set_cookie(cookie, self._key, httponly=True, samesite="strict")
            return response
        if self._is_key(request.cookies.get(cookie, "")):
            return self._console
        return self._renderer.page(request, View("locked", "Locked", {}), 403)

    def _is_key(self, key: str) -> bool:
        return hmac.compare_digest(key.encode(), self._key.encode())
