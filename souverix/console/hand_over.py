"""Takes over people who have a certificate, from `souverixctl console login` to their browser."""

from __future__ import annotations

import asyncio
import secrets
import time
from dataclasses import replace

from souverix.client import AsyncClient, BadInput, Context
from souverix.console.oidc import Tokens
from souverix.v1 import access_pb2

#: Time for opening the address in a browser.
CODE_S = 60

#: Codes that wait for a browser. Above it, the oldest ends.
MAX_CODES = 100

#: Tokens that the controller checks at once.
MAX_QUESTIONS = 4


class HandOver:
    """Gives a code for each token, with which a browser fetches it once."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._waiting: dict[str, tuple[float, Tokens]] = {}
        #: Anybody can send tokens, and each costs the controller a connection.
        self._asking = asyncio.Semaphore(MAX_QUESTIONS)

    async def take(self, token: str) -> str:
        """Returns the code for a token that somebody signed with a certificate. Raises `ClientError`."""
        if not token or not token.isascii():
            raise BadInput("there is no token")
        async with self._asking, AsyncClient(replace(self._context, token=token)) as client:
            who = await client.call(access_pb2.WhoAmIRequest())
        kind, _, name = who.principal.partition(":")
        if kind != "user":
            raise BadInput(f"{who.principal} has no certificate")
        # People of two domains can have the same name.
        person = f"with a certificate: {name} of {who.issued_by}"
        tokens = Tokens(token, "", person, name, who.expire_time.ToMicroseconds() / 1e6)
        if len(self._waiting) >= MAX_CODES:
            del self._waiting[next(iter(self._waiting))]
        code = secrets.token_urlsafe()
        self._waiting[code] = time.monotonic() + CODE_S, tokens
        return code

    def person(self, code: str) -> str:
        """Returns what the person with this code is called, or an empty text if it is not valid any more."""
        end_s, tokens = self._waiting.get(code, (0.0, None))
        return tokens.name if tokens is not None and time.monotonic() < end_s else ""

    def fetch(self, code: str) -> Tokens | None:
        """Returns the token for this code, once."""
        is_valid = bool(self.person(code))
        _, tokens = self._waiting.pop(code, (0.0, None))
        return tokens if is_valid else None
