"""Fetches an OIDC provider's signing keys (OpenID Connect Discovery 1.0) and caches them on disk for offline use."""

import asyncio
import hashlib
import json
import logging
import os
import ssl
import time
from contextlib import suppress
from pathlib import Path

lazy import httpx

from souverix.dial.proxies import httpx_options
from souverix.files import write_durably
from souverix.formatting import quote_truncated
from souverix.settings.addresses import is_private_url
from souverix.trust.errors import FilesUnusable
from souverix.trust.tokens import MAX_ERROR_CHARS, MAX_KEYS_BYTES, TokenKeys, parse_keys, read_keys

# Imported lazily: slow to load, and most controllers do not use OIDC.

_log = logging.getLogger(__name__)

#: Interval between fetches. Tokens signed with a key that the provider has removed are rejected within this time.
FETCH_INTERVAL_S = 600.0

#: Delay before a failed fetch is retried.
RETRY_S = 60.0

#: Minimum interval between fetches. Any client can trigger a fetch by sending a token with an unknown key ID.
MIN_PAUSE_S = 10.0

#: Total timeout for fetching the discovery document and the key set.
TIMEOUT_S = 30.0

MAX_PORT = 65535


class _FetchFailed(Exception):
    """The provider returned an unusable response."""


class FetchedKeys:
    """The signing keys of one OIDC provider.

    `ca` is the path of the CA bundle that verifies the provider, or empty to use the system trust store. The
    constructor raises `OSError` if the bundle cannot be loaded.
    """

    def __init__(self, issuer: str, ca: str, data_dir: Path) -> None:
        self._issuer = issuer
        self._tls = ssl.create_default_context(cafile=ca or None)
        # The file name depends on the issuer, so that a previously configured provider's keys are never trusted.
        self.path = data_dir / f"oidc-keys-{hashlib.sha256(issuer.encode()).hexdigest()[:16]}.json"
        self.current = TokenKeys({})
        with suppress(FilesUnusable):
            self.current = read_keys(self.path)
        #: The error from the last fetch. Empty if it succeeded.
        self.problem = ""
        self._is_stored = bool(self.current)
        self._keys_at_last_reload = self.current
        self._fetch_requested = asyncio.Event()
        self._is_rate_limited = False

    def reload(self) -> bool:
        """Returns whether `current` has changed since the last call."""
        previous_keys, self._keys_at_last_reload = self._keys_at_last_reload, self.current
        return previous_keys is not self.current

    def request_fetch(self) -> bool:
        """Requests a fetch. Returns whether the fetch can run immediately and is likely to succeed."""
        self._fetch_requested.set()
        return not (self._is_rate_limited or self.problem)

    async def run(self) -> None:
        """Fetches the keys periodically until cancelled."""
        while True:
            await self._update()
            self._fetch_requested.clear()
            due_s = time.monotonic() + (RETRY_S if self.problem else FETCH_INTERVAL_S)
            self._is_rate_limited = True
            await asyncio.sleep(MIN_PAUSE_S)
            self._is_rate_limited = False
            with suppress(TimeoutError):
                await asyncio.wait_for(self._fetch_requested.wait(), due_s - time.monotonic())

    async def _update(self) -> None:
        """Fetches the keys and caches them on disk. Errors are recorded in `problem` instead of being raised."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                data = await self._fetch()
            keys = parse_keys(data)
            if keys != self.current:
                self.current, self._is_stored = keys, False
            if not self._is_stored:
                await asyncio.to_thread(write_durably, self.path, data, private=True)
                self._is_stored = True
        except (_FetchFailed, FilesUnusable, httpx.HTTPError, httpx.InvalidURL, OSError, ValueError) as error:
            problem = str(error)[:MAX_ERROR_CHARS] or "the OIDC provider did not respond"
            if problem != self.problem:
                _log.error("failed to fetch the OIDC signing keys", extra={"error": problem})
            self.problem = problem
        else:
            self.problem = ""

    async def _fetch(self) -> bytes:
        """Downloads the provider's JWKS from the URL in its discovery document."""
        url = f"{self._issuer.rstrip('/')}/.well-known/openid-configuration"
        try:
            document = json.loads(await _get(url, self._tls))
            issuer, keys_url = document["issuer"], str(document["jwks_uri"])
        except (ValueError, RecursionError, LookupError, TypeError) as error:
            raise _FetchFailed(f"{url} did not return a valid OIDC discovery document") from error
        if issuer != self._issuer:
            raise _FetchFailed(
                f"issuer {quote_truncated(issuer, 200)} in the discovery document does not match access.oidc.issuer"
            )
        if not is_private_url(keys_url):
            raise _FetchFailed(f"the provider's jwks_uri {quote_truncated(keys_url, 200)} does not use TLS")
        return await _get(keys_url, self._tls)


async def _get(url: str, tls: ssl.SSLContext) -> bytes:
    """Downloads up to `MAX_KEYS_BYTES` from `url`, without following redirects or decompressing the body."""
    if not 0 <= (httpx.URL(url).port or 0) <= MAX_PORT:  # httpx does not check the range.
        raise _FetchFailed(f"URL {quote_truncated(url, 200)} has an invalid port")
    async with (
        httpx.AsyncClient(verify=tls, timeout=TIMEOUT_S, **httpx_options(url, os.environ)) as http,
        http.stream("GET", url, headers={"Accept-Encoding": "identity"}) as response,
    ):
        if not response.is_success:
            raise _FetchFailed(f"{url} returned HTTP status {response.status_code}")
        body = b""
        async for chunk in response.aiter_raw():
            body += chunk
            if len(body) > MAX_KEYS_BYTES:
                raise _FetchFailed(f"the response from {url} exceeds {MAX_KEYS_BYTES} bytes")
        return body
