"""One-time codes that transfer a certificate-based sign-in from `souverixctl auth login` to the browser."""

import asyncio
import secrets
import time
from dataclasses import replace

from souverix.client import AsyncClient, BadInput, Context
from souverix.console.oidc import UserTokens
from souverix.v1 import access_pb2

#: How long the user has to open the sign-in URL.
CODE_TTL_S = 60

#: Maximum number of unredeemed codes. At the limit, the oldest code is dropped.
MAX_CODES = 100

#: Maximum number of concurrent token verification requests to the controller.
MAX_CONCURRENT_CHECKS = 4


class LoginCodes:
    """Exchanges tokens for short-lived codes that a browser can redeem once."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._pending: dict[str, tuple[float, UserTokens]] = {}
        #: Unauthenticated clients can submit tokens, and each verification opens a connection to the controller.
        self._check_limit = asyncio.Semaphore(MAX_CONCURRENT_CHECKS)

    async def issue(self, token: str) -> str:
        """Verifies a token signed with a user certificate, and returns a code. Raises `ClientError` on failure."""
        if not token or not token.isascii():
            raise BadInput("the bearer token is missing or malformed")
        async with self._check_limit, AsyncClient(replace(self._context, token=token)) as client:
            identity = await client.call(access_pb2.WhoAmIRequest())
        kind, _, name = identity.principal.partition(":")
        if kind != "user":
            raise BadInput(f"{identity.principal} is not authenticated by a user certificate")
        # Include the issuer, because users in different domains can have the same name.
        user_id = f"certificate user {name} issued by {identity.issued_by}"
        tokens = UserTokens(token, "", user_id, name, identity.expire_time.ToMicroseconds() / 1e6)
        if len(self._pending) >= MAX_CODES:
            del self._pending[next(iter(self._pending))]
        code = secrets.token_urlsafe()
        self._pending[code] = time.monotonic() + CODE_TTL_S, tokens
        return code

    def get_user_name(self, code: str) -> str:
        """Returns the user name for a code, or an empty string if the code is unknown or has expired."""
        expires_s, tokens = self._pending.get(code, (0.0, None))
        return tokens.name if tokens is not None and time.monotonic() < expires_s else ""

    def redeem(self, code: str) -> UserTokens | None:
        """Consumes a code and returns its tokens, or None if the code is unknown or has expired."""
        is_valid = bool(self.get_user_name(code))
        _, tokens = self._pending.pop(code, (0.0, None))
        return tokens if is_valid else None
