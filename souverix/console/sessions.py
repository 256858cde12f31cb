"""Who is signed in at a shared console. Everything is in memory, so a restart signs everybody out."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from dataclasses import dataclass, replace

from souverix.client import AsyncClient, Context
from souverix.console.app import Console, Renderer
from souverix.console.oidc import Provider, SignInFailed, Tokens
from souverix.tasks import spawn

#: Sessions at once. Above it, the oldest one ends. 100 people need about 12 MiB.
MAX_SESSIONS = 1000

#: Sessions of one person at once, so that nobody can sign out all others.
MAX_SESSIONS_PER_USER = 20

#: Time between two attempts to renew a token.
RENEW_RETRY_S = 30

_log = logging.getLogger(__name__)


@dataclass
class _Session:
    """A browser in which a person has signed in."""

    console: Console
    tokens: Tokens
    expires_s: float
    renew_s: float
    #: The last renewal. There is one at a time: a provider may accept a refresh token only once.
    renewal: asyncio.Task[None] | None = None


class Sessions:
    """Sessions by their secret keys.

    The sessions of one person share a console, which uses the newest of this person's tokens. So pages are rendered
    once for all browsers of a person, and never shared between people.
    """

    def __init__(
        self,
        provider: Provider | None,
        context: Context,
        renderer: Renderer,
        session_s: float,
    ) -> None:
        self._provider = provider
        self._context = context
        self._renderer = renderer
        self._session_s = session_s
        self._sessions: dict[str, _Session] = {}

    async def begin(self, tokens: Tokens) -> str:
        """Begins a session, and returns its key."""
        now_s = time.time()
        own = [key for key, each in self._sessions.items() if each.tokens.person == tokens.person]
        if len(own) >= MAX_SESSIONS_PER_USER:
            await self.end(own[0])
        for key, each in list(self._sessions.items()):  # The oldest first.
            if each.expires_s <= now_s or len(self._sessions) >= MAX_SESSIONS:
                await self.end(key)
        known = (
            each.console for each in self._sessions.values() if each.tokens.person == tokens.person
        )
        console = next(known, None) or Console(
            AsyncClient(self._context), self._renderer, tokens.name
        )
        key = secrets.token_urlsafe()
        self._sessions[key] = _Session(console, tokens, now_s + self._session_s, _renewal_s(tokens))
        self._use_newest_token(console)
        return key

    async def console_of(self, key: str) -> Console | None:
        """Returns the console of the person with this key, or None if nobody is signed in with it."""
        session = self._sessions.get(key)
        if session is None or session.expires_s <= time.time():
            return None
        is_due = session.tokens.refresh_token and session.renew_s <= time.time()
        if self._provider and is_due and (session.renewal is None or session.renewal.done()):
            # A task of its own: the new token must not be lost if the browser leaves the page meanwhile.
            session.renewal = spawn(self._renew(self._provider, session), on_failure=None)
        if session.renewal is not None and session.tokens.expires_s <= time.time():
            await asyncio.shield(session.renewal)
        return session.console if session.tokens.expires_s > time.time() else None

    async def end(self, key: str) -> None:
        """Ends a session, if there is one with this key."""
        session = self._sessions.pop(key, None)
        if session is not None and not self._use_newest_token(session.console):
            await session.console.client.close()

    async def close(self) -> None:
        """Ends all sessions."""
        for key in list(self._sessions):
            await self.end(key)

    async def _renew(self, provider: Provider, session: _Session) -> None:
        try:
            session.tokens = await provider.renew(session.tokens)
            session.renew_s = _renewal_s(session.tokens)
        except SignInFailed as error:
            _log.warning("failed to renew the token of %s: %s", session.console.person, error)
            session.renew_s = time.time() + RENEW_RETRY_S
        self._use_newest_token(session.console)

    def _use_newest_token(self, console: Console) -> bool:
        """Returns False if the person has no session any more."""
        held = [each.tokens for each in self._sessions.values() if each.console is console]
        newest = max(held, key=lambda tokens: tokens.expires_s, default=None)
        token = newest.token if newest else ""
        console.client.context = replace(console.client.context, token=token)
        return bool(held)


def _renewal_s(tokens: Tokens) -> float:
    """Returns when to renew tokens: after two thirds of the time that is left."""
    now_s = time.time()
    return now_s + (tokens.expires_s - now_s) * 2 / 3
