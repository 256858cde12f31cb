"""Authenticates users by OIDC token. Token validation is implemented in `souverix.trust.tokens`.

Permissions are checked in `controller.auth.authorizer`.
"""

import asyncio
import hashlib
import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager
from datetime import datetime, timedelta
from typing import Any, Final

import grpc

from controller.auth.active_calls import ActiveCalls, ClientRejected
from controller.auth.client_identity import AUTHORIZATION
from controller.auth.identities import TokenIdentity
from controller.auth.provider_keys import FetchedKeys
from controller.fleet.attention.signals import ProviderKeysSignal
from controller.scheduling.steady_clock import utc_now
from souverix.trust.errors import TokenReason, TokenRejected, TrustError
from souverix.trust.tokens import ReloadedTokenKeys, TokenRules, TokenUser, verify_token

_log = logging.getLogger(__name__)

#: Capacity of the validated token cache, which is cleared when full. Exceeds any controller's user count.
MAX_CACHED: Final = 4096

#: Interval between checks of the key file. Tokens signed with a removed key are rejected within this time.
RELOAD_INTERVAL_S: Final = 1.0

#: The retry delay suggested to callers while keys are being fetched. A nearby provider responds within this time.
FETCH_RETRY_MS: Final = 500

#: How long a token signed with an unknown key continues to be reported to the attention queue.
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
        #: Keyed by token digest, so that the cache contains no usable tokens. A token is retained only during its RPC.
        self._user_cache: dict[bytes, TokenUser] = {}
        self._calls: ActiveCalls[TokenIdentity] = ActiveCalls(
            now, lambda identity: self.authenticate_token(identity.token)
        )
        self._logged_problem = ""
        #: When a token with an unknown key was last seen. Reset to None when the keys change.
        self._unknown_key_at: datetime | None = None

    def signals(self) -> Iterator[ProviderKeysSignal]:
        """Yields the status of the provider's signing keys for the attention queue."""
        keys, unknown_key_at = self._keys, self._unknown_key_at
        is_fetched = isinstance(keys, FetchedKeys)
        yield ProviderKeysSignal(
            is_fetched,
            keys.problem if isinstance(keys, FetchedKeys) else self._logged_problem,
            rejects_tokens=not keys.current
            or (unknown_key_at is not None and self._now() - unknown_key_at < UNKNOWN_KEY_NOTICE),
        )

    def authenticate(self, context: Any) -> TokenIdentity:
        """Authenticates an RPC by its bearer token. Raises `ClientRejected`."""
        return self.authenticate_token(extract_bearer_token(context))

    def track(self, identity: TokenIdentity) -> AbstractAsyncContextManager[None]:
        """Returns a context manager that raises `ClientRejected` when the token expires or becomes invalid."""
        return self._calls.track(
            identity,
            identity.not_after,
            ClientRejected(
                grpc.StatusCode.UNAUTHENTICATED,
                TokenReason.EXPIRED.value,
                f"the token for {identity.principal} expired during the request; obtain a new token",
            ),
        )

    async def run(self) -> None:
        """Keeps the provider's keys up to date until cancelled, and aborts RPCs whose token key was removed."""
        self._log_skipped_keys()
        async with asyncio.TaskGroup() as tasks:
            if isinstance(self._keys, FetchedKeys):
                tasks.create_task(self._keys.run())
            while True:
                await asyncio.sleep(RELOAD_INTERVAL_S)
                self._reload_keys()

    def _reload_keys(self) -> None:
        try:
            keys_changed = self._keys.reload()
        except TrustError as error:
            if str(error) != self._logged_problem:
                self._logged_problem = str(error)
                _log.error("failed to reload the OIDC signing keys", extra={"error": str(error)})
            return
        self._logged_problem = ""
        if keys_changed:
            _log.info("reloaded the OIDC signing keys", extra={"file": str(self._keys.path)})
            self._log_skipped_keys()
            self._user_cache.clear()
            self._calls.recheck()
            self._unknown_key_at = None

    def authenticate_token(self, token: str) -> TokenIdentity:
        """Validates a token and returns its identity. Raises `ClientRejected`."""
        digest = hashlib.sha256(token.encode()).digest()
        user = self._user_cache.get(digest)
        if user is None or self._now() > user.not_after:
            user = self._verify(token)
            if len(self._user_cache) >= MAX_CACHED:
                self._user_cache.clear()
            self._user_cache[digest] = user
        return TokenIdentity(user.principal, user.groups, user.issuer, user.not_after, self._domain, token)

    def _verify(self, token: str) -> TokenUser:
        try:
            return verify_token(token, self._keys.current, self._rules, self._now())
        except TokenRejected as error:
            if error.reason is TokenReason.UNKNOWN_KEY:
                self._unknown_key_at = self._now()
                if isinstance(self._keys, FetchedKeys) and self._keys.request_fetch():
                    raise ClientRejected(
                        grpc.StatusCode.UNAVAILABLE,
                        "TOKEN_KEY_PENDING",
                        "the token is signed with an unknown key; retry after the controller has "
                        "fetched the OIDC provider's current keys",
                        retry_after_ms=FETCH_RETRY_MS,
                    ) from error
            raise ClientRejected(grpc.StatusCode.UNAUTHENTICATED, error.reason.value, str(error)) from error

    def _log_skipped_keys(self) -> None:
        for reason in self._keys.current.skipped:
            _log.warning("skipping an unusable OIDC signing key", extra={"reason": reason})


def extract_bearer_token(context: Any) -> str:
    """Returns the RPC's bearer token. Raises `ClientRejected` unless there is exactly one."""
    headers = [value for key, value in context.invocation_metadata() or () if key == AUTHORIZATION]
    if not headers:
        raise ClientRejected(
            grpc.StatusCode.UNAUTHENTICATED,
            "TOKEN_MISSING",
            "this listener requires a bearer token; with souverixctl, pass --token-file FILE",
        )
    text = headers[0] if isinstance(headers[0], str) else headers[0].decode(errors="replace")
    if len(headers) > 1 or not text.isascii() or text[: len(_SCHEME)].lower() != _SCHEME:
        raise ClientRejected(
            grpc.StatusCode.UNAUTHENTICATED,
            TokenReason.MALFORMED.value,
            f"invalid {AUTHORIZATION} header: expected exactly one value of the form `Bearer TOKEN`",
        )
    return text[len(_SCHEME) :].strip()
