"""Authenticates people by tokens of an OpenID provider. `souverix.trust.tokens` validates the tokens.
Permissions are checked in `controller.auth.authorizer`.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager
from datetime import datetime, timedelta
from typing import Any, Final

import grpc

from controller.auth.active_calls import ActiveCalls, ClientRefused
from controller.auth.client_identity import AUTHORIZATION
from controller.auth.identities import TokenIdentity
from controller.auth.provider_keys import FetchedKeys
from controller.fleet.attention.signals import ProviderKeysSignal
from controller.scheduling.steady_clock import utc_now
from souverix.trust.errors import TokenReason, TokenRefused, TrustError
from souverix.trust.tokens import Person, ReloadedTokenKeys, TokenRules, verify_token

_log = logging.getLogger(__name__)

#: Bound of the cache of validated tokens: more than the users of any controller. The cache is cleared when it is full.
MAX_CACHED: Final = 4096

#: Seconds between checks of the key file. Tokens of a removed key are refused within this time.
RELOAD_INTERVAL_S: Final = 1.0

#: When a caller should repeat its call while the keys are fetched, in milliseconds. A near provider answers sooner.
FETCH_RETRY_MS: Final = 500

#: For how long a token with an unknown key is reported.
UNKNOWN_KEY_NOTICE: Final = timedelta(minutes=15)

_SCHEME: Final = "bearer "


class OidcAuthenticator:
    """Authenticates the callers of one replica by token."""

    def __init__(
        self,
        keys: ReloadedTokenKeys | FetchedKeys,
        rules: TokenRules,
        domain: str,
        now: Callable[[], datetime] = utc_now,
    ) -> None:
        self._keys = keys
        self._rules = rules
        self._domain = domain
        self._now = now
        #: Keyed by the token's digest, so this cache holds no usable tokens. Tokens themselves are held only during
        #: their calls.
        self._verified: dict[bytes, Person] = {}
        self._calls: ActiveCalls[TokenIdentity] = ActiveCalls(
            now, lambda identity: self.of_token(identity.token)
        )
        self._logged_problem = ""
        #: When a token last named an unknown key; None if the keys have changed since.
        self._unknown_key_at: datetime | None = None

    def signals(self) -> Iterator[ProviderKeysSignal]:
        """Yields the state of the keys for the attention queue."""
        keys, at = self._keys, self._unknown_key_at
        is_fetched = isinstance(keys, FetchedKeys)
        yield ProviderKeysSignal(
            is_fetched,
            keys.problem if isinstance(keys, FetchedKeys) else self._logged_problem,
            refuses=not keys.current or (at is not None and self._now() - at < UNKNOWN_KEY_NOTICE),
        )

    def of_call(self, context: Any) -> TokenIdentity:
        """Returns the identity in the token of a call. Raises `ClientRefused`."""
        return self.of_token(presented_token(context))

    def track(self, identity: TokenIdentity) -> AbstractAsyncContextManager[None]:
        """Lets the block run until the token expires. Raises `ClientRefused` then."""
        return self._calls.track(
            identity,
            identity.not_after,
            ClientRefused(
                grpc.StatusCode.UNAUTHENTICATED,
                TokenReason.EXPIRED.value,
                f"the token of {identity.principal} expired during the call; get a new one",
            ),
        )

    async def run(self) -> None:
        """Follows the provider's keys until cancelled, and ends calls with tokens of removed keys."""
        self._log_skipped_keys()
        async with asyncio.TaskGroup() as tasks:
            if isinstance(self._keys, FetchedKeys):
                tasks.create_task(self._keys.run())
            while True:
                await asyncio.sleep(RELOAD_INTERVAL_S)
                self._reload_keys()

    def _reload_keys(self) -> None:
        try:
            replaced = self._keys.reload()
        except TrustError as error:
            if str(error) != self._logged_problem:
                self._logged_problem = str(error)
                _log.error("failed to reload the OIDC signing keys", extra={"error": str(error)})
            return
        self._logged_problem = ""
        if replaced:
            _log.info("reloaded the OIDC signing keys", extra={"file": str(self._keys.path)})
            self._log_skipped_keys()
            self._verified.clear()
            self._calls.recheck()
            self._unknown_key_at = None

    def of_token(self, token: str) -> TokenIdentity:
        """Returns the identity in a token. Raises `ClientRefused`."""
        digest = hashlib.sha256(token.encode()).digest()
        person = self._verified.get(digest)
        if person is None or self._now() > person.not_after:
            person = self._verify(token)
            if len(self._verified) >= MAX_CACHED:
                self._verified.clear()
            self._verified[digest] = person
        return TokenIdentity(
            person.principal, person.groups, person.issuer, person.not_after, self._domain, token
        )

    def _verify(self, token: str) -> Person:
        try:
            return verify_token(token, self._keys.current, self._rules, self._now())
        except TokenRefused as error:
            if error.reason is TokenReason.UNKNOWN_KEY:
                self._unknown_key_at = self._now()
                if isinstance(self._keys, FetchedKeys) and self._keys.fetch_soon():
                    raise ClientRefused(
                        grpc.StatusCode.UNAVAILABLE,
                        "TOKEN_KEY_PENDING",
                        "the token's key is not known yet; the controller asks the provider for it",
                        retry_after_ms=FETCH_RETRY_MS,
                    ) from error
            raise ClientRefused(
                grpc.StatusCode.UNAUTHENTICATED, error.reason.value, str(error)
            ) from error

    def _log_skipped_keys(self) -> None:
        for reason in self._keys.current.skipped:
            _log.warning("skipping an unusable OIDC signing key", extra={"reason": reason})


def presented_token(context: Any) -> str:
    """Returns the token of a call. Raises `ClientRefused` if there is not exactly one."""
    presented = [v for key, v in context.invocation_metadata() or () if key == AUTHORIZATION]
    if not presented:
        raise ClientRefused(
            grpc.StatusCode.UNAUTHENTICATED,
            "TOKEN_MISSING",
            "this listener requires a token: souverixctl --token-file FILE",
        )
    text = presented[0] if isinstance(presented[0], str) else presented[0].decode(errors="replace")
    if len(presented) > 1 or not text.isascii() or text[: len(_SCHEME)].lower() != _SCHEME:
        raise ClientRefused(
            grpc.StatusCode.UNAUTHENTICATED,
            TokenReason.MALFORMED.value,
            f"the metadata {AUTHORIZATION} is not one entry of the form Bearer TOKEN",
        )
    return text[len(_SCHEME) :].strip()
