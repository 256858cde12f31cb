"""One-time codes that pass a sign-in by certificate from `souverixctl auth login` to the browser."""

from __future__ import annotations

import asyncio
import secrets
import time
from dataclasses import replace

from souverix.client import AsyncClient, BadInput, Context
from souverix.console.oidc import Tokens
from souverix.v1 import access_pb2

#: Time for opening the address in a browser.
CODE_TTL_S = 60

#: Codes that wait for a browser. Above it, the oldest ends.
MAX_CODES = 100

#: Tokens that the controller checks at once.
MAX_CONCURRENT_CHECKS = 4


class LoginCodes:
    """Issues a code for each token. A browser can redeem it once."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._pending: dict[str, tuple[float, Tokens]] = {}
        #: Anybody can send tokens, and each costs the controller a connection.
        self._check_limit = asyncio.Semaphore(MAX_CONCURRENT_CHECKS)

    async def issue(self, token: str) -> str:
        """Returns the code for a token that somebody signed with a certificate. Raises `ClientError`."""
        if not token or not token.isascii():
            raise BadInput("there is no token")
        async with self._check_limit, AsyncClient(replace(self._context, token=token)) as client:
            identity = await client.call(access_pb2.WhoAmIRequest())
        kind, _, name = identity.principal.partition(":")
        if kind != "user":
            raise BadInput(f"{identity.principal} has no certificate")
        # People of two domains can have the same name.
        person = f"with a certificate: {name} of {identity.issued_by}"
        tokens = Tokens(token, "", person, name, identity.expire_time.ToMicroseconds() / 1e6)
        if len(self._pending) >= MAX_CODES:
            del self._pending[next(iter(self._pending))]
        code = secrets.token_urlsafe()
        self._pending[code] = time.monotonic() + CODE_TTL_S, tokens
        return code

    def person(self, code: str) -> str:
        """Returns what the person with this code is called, or an empty text if it is not valid any more."""
        expires_s, tokens = self._pending.get(code, (0.0, None))
        return tokens.name if tokens is not None and time.monotonic() < expires_s else ""

    def redeem(self, code: str) -> Tokens | None:
        """Returns the token for this code, once."""
        is_valid = bool(self.person(code))
        _, tokens = self._pending.pop(code, (0.0, None))
        return tokens if is_valid else None
