"""Sessions for a shared console. They are stored in memory, so a restart signs out all users."""

import asyncio
import logging
import secrets
import time
from dataclasses import dataclass, replace

from souverix.client import AsyncClient, Context
from souverix.console.app import Console, Renderer
from souverix.console.oidc import OidcClient, SignInFailed, UserTokens
from souverix.tasks import spawn

#: Maximum number of sessions. At the limit, the oldest session is evicted. 100 users need about 12 MiB.
MAX_SESSIONS = 1000

#: Limits sessions per user, so that one user cannot evict everyone else's sessions.
MAX_SESSIONS_PER_USER = 20

#: The delay before retrying a failed token renewal.
RENEW_RETRY_S = 30

_log = logging.getLogger(__name__)


@dataclass
class _BrowserSession:
    """A signed-in browser."""

    console: Console
    tokens: UserTokens
    expires_s: float
    renew_s: float
    #: The latest renewal task. Only one runs at a time, because refresh tokens may be single-use.
    renewal: asyncio.Task[None] | None = None


class SessionStore:
    """Stores sessions by their secret keys.

    All of a user's sessions share one `Console`, which uses the token that expires last. Rendered pages are therefore
    shared between a user's browsers, but never between users.
    """

    def __init__(self, provider: OidcClient | None, context: Context, renderer: Renderer, session_s: float) -> None:
        self._provider = provider
        self._context = context
        self._renderer = renderer
        self._session_s = session_s
        self._sessions: dict[str, _BrowserSession] = {}

    async def create(self, tokens: UserTokens) -> str:
        """Creates a session and returns its secret key."""
        now_s = time.time()
        user_keys = [key for key, session in self._sessions.items() if session.tokens.user_id == tokens.user_id]
        if len(user_keys) >= MAX_SESSIONS_PER_USER:
            await self.end(user_keys[0])
        for key, session in list(self._sessions.items()):  # Oldest first.
            if session.expires_s <= now_s or len(self._sessions) >= MAX_SESSIONS:
                await self.end(key)
        existing_consoles = (
            session.console for session in self._sessions.values() if session.tokens.user_id == tokens.user_id
        )
        console = next(existing_consoles, None) or Console(AsyncClient(self._context), self._renderer, tokens.name)
        key = secrets.token_urlsafe()
        self._sessions[key] = _BrowserSession(console, tokens, now_s + self._session_s, _compute_renewal_time_s(tokens))
        self._use_newest_token(console)
        return key

    async def get_console(self, key: str) -> Console | None:
        """Returns the console for a session key, or None if the session is unknown or expired. Renews its token
        if due.
        """
        session = self._sessions.get(key)
        if session is None or session.expires_s <= time.time():
            return None
        is_due = session.tokens.refresh_token and session.renew_s <= time.time()
        if self._provider and is_due and (session.renewal is None or session.renewal.done()):
            # Renew in a separate task, so that the new token is not lost if the browser cancels the request.
            session.renewal = spawn(self._renew(self._provider, session), on_failure=None)
        if session.renewal is not None and session.tokens.expires_s <= time.time():
            await asyncio.shield(session.renewal)
        return session.console if session.tokens.expires_s > time.time() else None

    async def end(self, key: str) -> None:
        """Ends a session, if it exists, and discards its bundle files."""
        session = self._sessions.pop(key, None)
        if session is None:
            return
        session.console.transfers.discard_session(key)
        if not self._use_newest_token(session.console):
            await session.console.client.close()

    async def close(self) -> None:
        """Ends all sessions."""
        for key in list(self._sessions):
            await self.end(key)

    async def _renew(self, provider: OidcClient, session: _BrowserSession) -> None:
        try:
            session.tokens = await provider.renew(session.tokens)
            session.renew_s = _compute_renewal_time_s(session.tokens)
        except SignInFailed as error:
            _log.warning("failed to renew the token of %s: %s", session.console.user_name, error)
            session.renew_s = time.time() + RENEW_RETRY_S
        self._use_newest_token(session.console)

    def _use_newest_token(self, console: Console) -> bool:
        """Switches a console to the user's token with the latest expiry. Returns False if the user has no sessions
        left.
        """
        user_tokens = [session.tokens for session in self._sessions.values() if session.console is console]
        newest_tokens = max(user_tokens, key=lambda tokens: tokens.expires_s, default=None)
        token = newest_tokens.token if newest_tokens else ""
        console.client.context = replace(console.client.context, token=token)
        return bool(user_tokens)


def _compute_renewal_time_s(tokens: UserTokens) -> float:
    """Returns the Unix time at which to renew a token: after two thirds of its remaining lifetime."""
    now_s = time.time()
    return now_s + (tokens.expires_s - now_s) * 2 / 3
