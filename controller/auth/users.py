"""Authenticates requests on the user listener, which uses bearer tokens instead of mTLS.

A token is either issued by an OIDC provider or signed with the private key of the user's certificate.
"""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from datetime import datetime
from typing import Any

import grpc

from controller.auth.active_calls import ClientRejected
from controller.auth.client_identity import CertificateAuthenticator
from controller.auth.identities import ClientIdentity, TokenIdentity, VerifiedIdentity
from controller.auth.oidc import OidcAuthenticator, extract_bearer_token
from controller.scheduling.steady_clock import utc_now
from souverix.trust.certificate_tokens import extract_token_certificate, verify_certificate_token
from souverix.trust.errors import CertificateRejected, TokenReason, TokenRejected
from souverix.trust.identity import Kind


class UserAuthenticator:
    """Authenticates a replica's users by token. OIDC tokens are rejected if `oidc` is None."""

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

    def authenticate(self, context: Any) -> VerifiedIdentity:
        """Authenticates an RPC by its bearer token. Raises `ClientRejected`."""
        token = extract_bearer_token(context)
        certificate = extract_token_certificate(token)
        if certificate is not None:
            return self._authenticate_self_signed(token, certificate)
        if self._oidc is None:
            raise ClientRejected(
                grpc.StatusCode.UNAUTHENTICATED,
                TokenReason.ISSUER.value,
                "this controller does not accept OIDC tokens: [access.oidc] is not configured",
            )
        return self._oidc.authenticate_token(token)

    def track(self, identity: Any) -> AbstractAsyncContextManager[None]:
        """Returns a context manager that raises `ClientRejected` when the token expires or becomes invalid."""
        if self._oidc is not None and isinstance(identity, TokenIdentity):
            return self._oidc.track(identity)
        return self._certificates.track(identity)

    def _authenticate_self_signed(self, token: str, certificate: bytes) -> ClientIdentity:
        try:
            not_after = verify_certificate_token(token, certificate, self._domain, self._now())
        except (TokenRejected, CertificateRejected) as error:
            raise ClientRejected(grpc.StatusCode.UNAUTHENTICATED, error.reason.value, str(error)) from error
        client = self._certificates.authenticate_der(certificate)
        if client.identity.kind is not Kind.USER:
            raise ClientRejected(
                grpc.StatusCode.UNAUTHENTICATED,
                TokenReason.IDENTITY_MISSING.value,
                f"the token belongs to {client.principal}, but only users may authenticate with tokens",
            )
        return replace(client, not_after=min(client.not_after, not_after))
