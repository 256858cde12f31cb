"""Fetches the public keys of an OpenID provider (OpenID Connect Discovery 1.0), and keeps them for a cut-off site."""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import os
import ssl
import time
from contextlib import suppress
from pathlib import Path

from souverix.dial.proxies import httpx_options
from souverix.settings.addresses import is_private_url
from souverix.trust.durable_files import write_durably
from souverix.trust.errors import FilesUnusable
from souverix.trust.tokens import MAX_ERROR_CHARS, MAX_KEYS_BYTES, TokenKeys, parse_keys, read_keys

_log = logging.getLogger(__name__)

#: Seconds between two fetches. Tokens of a key that the provider has withdrawn are refused within this time.
FETCH_INTERVAL_S = 600.0

#: Seconds until the next fetch after a failure.
RETRY_S = 60.0

#: Least time between two fetches, in seconds. Anybody can cause one, with a token that names an unknown key.
MIN_PAUSE_S = 10.0

#: Time limit for both requests of a fetch, in seconds.
TIMEOUT_S = 30.0

MAX_PORT = 65535


class _FetchFailed(Exception):
    """The provider's answer cannot be used."""


class FetchedKeys:
    """The keys of one provider. `ca` is a file with its roots; empty: the host's. Raises `OSError` about that."""

    def __init__(self, issuer: str, ca: str, data_dir: Path) -> None:
        self._issuer = issuer
        self._tls = ssl.create_default_context(cafile=ca or None)
        # The keys of an earlier provider must not count for this one.
        self.path = data_dir / f"oidc-keys-{hashlib.sha256(issuer.encode()).hexdigest()[:16]}.json"
        self.current = TokenKeys({})
        with suppress(FilesUnusable):
            self.current = read_keys(self.path)
        #: Why the last fetch failed. Empty: it did not.
        self.problem = ""
        self._is_stored = bool(self.current)
        self._reported = self.current
        self._wanted = asyncio.Event()
        self._is_pausing = False

    def reload(self) -> bool:
        """Returns whether `current` has changed since the last call."""
        before, self._reported = self._reported, self.current
        return before is not self.current

    def fetch_soon(self) -> bool:
        """Asks for a fetch. Returns whether one runs now, and is likely to succeed."""
        self._wanted.set()
        return not (self._is_pausing or self.problem)

    async def run(self) -> None:
        """Fetches the keys again and again, until cancelled."""
        while True:
            await self._update()
            self._wanted.clear()
            due_s = time.monotonic() + (RETRY_S if self.problem else FETCH_INTERVAL_S)
            self._is_pausing = True
            await asyncio.sleep(MIN_PAUSE_S)
            self._is_pausing = False
            with suppress(TimeoutError):
                await asyncio.wait_for(self._wanted.wait(), due_s - time.monotonic())

    async def _update(self) -> None:
        import httpx  # Not at the top: it is slow to load, and most controllers have no provider.

        try:
            async with asyncio.timeout(TIMEOUT_S):
                data = await self._fetch()
            keys = parse_keys(data)
            if keys != self.current:
                self.current, self._is_stored = keys, False
            if not self._is_stored:
                await asyncio.to_thread(write_durably, self.path, data, private=True)
                self._is_stored = True
        except (
            _FetchFailed,
            FilesUnusable,
            httpx.HTTPError,
            httpx.InvalidURL,
            OSError,
            ValueError,
        ) as error:
            problem = str(error)[:MAX_ERROR_CHARS] or "the provider does not answer"
            if problem != self.problem:
                _log.error("failed to fetch the OIDC signing keys", extra={"error": problem})
            self.problem = problem
        else:
            self.problem = ""

    async def _fetch(self) -> bytes:
        url = f"{self._issuer.rstrip('/')}/.well-known/openid-configuration"
        try:
            document = json.loads(await _get(url, self._tls))
            issuer, keys_url = document["issuer"], str(document["jwks_uri"])
        except (ValueError, RecursionError, LookupError, TypeError) as error:
            raise _FetchFailed(f"{url} is no discovery document") from error
        if issuer != self._issuer:
            raise _FetchFailed(f"the provider calls itself {issuer!r:.200}")
        if not is_private_url(keys_url):
            raise _FetchFailed(f"the provider has its keys at {keys_url!r:.200}, without TLS")
        return await _get(keys_url, self._tls)


async def _get(url: str, tls: ssl.SSLContext) -> bytes:
    """Returns a body of bounded size. Follows no redirect, and unpacks nothing."""
    import httpx

    if not 0 <= (httpx.URL(url).port or 0) <= MAX_PORT:  # httpx passes it on to the socket.
        raise _FetchFailed(f"{url!r:.200} has no valid port")
    async with (
        httpx.AsyncClient(verify=tls, timeout=TIMEOUT_S, **httpx_options(url, os.environ)) as http,
        http.stream("GET", url, headers={"Accept-Encoding": "identity"}) as response,
    ):
        if not response.is_success:
            raise _FetchFailed(f"{url} answers {response.status_code}")
        body = b""
        async for piece in response.aiter_raw():
            body += piece
            if len(body) > MAX_KEYS_BYTES:
                raise _FetchFailed(f"{url} answers with more than {MAX_KEYS_BYTES} bytes")
        return body
