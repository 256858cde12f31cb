"""Authenticates people at the listener where they need no certificate of their own for the connection.

They present a token: either from an OpenID provider, or signed with the key of their certificate.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from datetime import datetime
from typing import Any

import grpc

from controller.auth.active_calls import ClientRefused
from controller.auth.client_identity import CertificateAuthenticator
from controller.auth.identities import ClientIdentity, TokenIdentity, VerifiedIdentity
from controller.auth.oidc import OidcAuthenticator, presented_token
from controller.scheduling.steady_clock import utc_now
from souverix.trust.certificate_tokens import certificate_in, verify_signed
from souverix.trust.errors import CertificateRefused, TokenReason, TokenRefused
from souverix.trust.identity import Kind


class PeopleAuthenticator:
    """Authenticates the people who call one replica. Without `oidc`, no provider's tokens are accepted."""

    def __init__(
        self,
        certificates: CertificateAuthenticator,
        oidc: OidcAuthenticator | None,
        domain: str,
        now: Callable[[], datetime] = utc_now,
    ) -> None:
        self._certificates = certificates
        self._oidc = oidc
        self._domain = domain
        self._now = now

    def of_call(self, context: Any) -> VerifiedIdentity:
        """Returns the identity in the token of a call. Raises `ClientRefused`."""
        token = presented_token(context)
        certificate = certificate_in(token)
        if certificate is not None:
            return self._of_signed(token, certificate)
        if self._oidc is None:
            raise ClientRefused(
                grpc.StatusCode.UNAUTHENTICATED,
                TokenReason.ISSUER.value,
                "no provider's tokens are accepted here: [access.oidc] is not configured",
            )
        return self._oidc.of_token(token)

    def track(self, identity: Any) -> AbstractAsyncContextManager[None]:
        """Lets the block run while the caller's token is accepted. Raises `ClientRefused` then."""
        if self._oidc is not None and isinstance(identity, TokenIdentity):
            return self._oidc.track(identity)
        return self._certificates.track(identity)

    def _of_signed(self, token: str, certificate: bytes) -> ClientIdentity:
        try:
            not_after = verify_signed(token, certificate, self._domain, self._now())
        except (TokenRefused, CertificateRefused) as error:
            raise ClientRefused(
                grpc.StatusCode.UNAUTHENTICATED, error.reason.value, str(error)
            ) from error
        client = self._certificates.of_presented(certificate)
        if client.identity.kind is not Kind.USER:
            raise ClientRefused(
                grpc.StatusCode.UNAUTHENTICATED,
                TokenReason.IDENTITY_MISSING.value,
                f"the token is of {client.principal}, and only users may present tokens",
            )
        return replace(client, not_after=min(client.not_after, not_after))
