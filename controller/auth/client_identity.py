"""Authenticates clients by their certificates.

TLS has already checked the chain up to the root. That does not show that the issuer may name members of this domain. So
this module also requires that the certificate was issued by a known authority of the domain it names. The authorities
of the own domain and of the domains above are known from the own certificate chain. All authorities are known from
facts written by the controllers above them (aspect `certificate_authority`). While an authority is being replaced, the
old and the new one are both known.

Permissions are checked in `controller.auth.authorizer`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from typing import Any

import grpc
from cryptography import x509

from controller.auth.active_calls import ActiveCalls, ClientRefused
from controller.auth.identities import ClientIdentity, Proof, TokenIdentity
from controller.fleet.revocation.targets import Issued
from federation.events.aspects import CERTIFICATE_AUTHORITY, REVOCATION
from federation.events.identifiers import Key
from federation.state.state import Applied, State
from souverix.trust.certificates import (
    check_issued,
    fingerprint,
    identity_of,
    issuer_among,
    issuers_above,
    parse_der,
    parse_pem,
    to_pem,
)
from souverix.trust.errors import CertificateRefused, Reason
from souverix.trust.files import ReloadedCredentials
from souverix.trust.identity import Kind
from souverix.trust.lineage import lineage_of

#: Bound of the cache of checked certificates: more than the connections of any controller. The cache is cleared when it
#: is full.
MAX_CACHED = 65_536

#: Metadata key in which clients send OIDC tokens (RFC 6750).
AUTHORIZATION = "authorization"

#: gRPC's keys for the peer's certificate, in PEM, and for the transport security of a connection.
_LEAF = "x509_pem_cert"
_SECURITY = "transport_security_type"


_PROOF: ContextVar[Proof | None] = ContextVar("proof", default=None)


def current_proof() -> Proof | None:
    """Returns the certificate or token of the current call's caller, or None without TLS."""
    return _PROOF.get()


def current_client() -> ClientIdentity | None:
    """Returns the call's client certificate, or None without TLS. Raises `ClientRefused` if it shows a token."""
    proof = _PROOF.get()
    if isinstance(proof, TokenIdentity):
        raise ClientRefused(
            grpc.StatusCode.UNAUTHENTICATED,
            "CERTIFICATE_MISSING",
            f"{proof.principal} shows a token, and machines prove themselves by certificates",
        )
    return proof


def check_client(kind: Kind, name: str, domain: str) -> None:
    """Raises `ClientRefused` unless the client certificate names this identity. Without TLS every caller passes."""
    bearer = current_client()
    if bearer is None:
        return
    found = bearer.identity
    if (found.kind, found.name, found.domain) != (kind, name, domain):
        raise ClientRefused(
            grpc.StatusCode.PERMISSION_DENIED,
            "IDENTITY_MISMATCH",
            f"the certificate is of {found.principal} of domain {found.domain}, and the caller says it is "
            f"{kind}:{name} of domain {domain}",
        )


def is_secured(context: Any) -> bool:
    """Returns whether a call came over TLS."""
    return b"ssl" in context.auth_context().get(_SECURITY, ())


def token_presented(context: Any) -> bool:
    """Returns whether a call has an `authorization` header, whatever is in it."""
    return any(key == AUTHORIZATION for key, _ in context.invocation_metadata() or ())


class CertificateAuthentication:
    """Authenticates the clients of one replica by certificate."""

    def __init__(
        self,
        held: ReloadedCredentials,
        state: State,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self.held = held
        self._state = state
        self._now = now
        self._verified: dict[bytes, ClientIdentity] = {}
        self._calls: ActiveCalls[ClientIdentity] = ActiveCalls(now)
        #: Further checks of a client, run each time the client is checked. Each raises `ClientRefused`.
        self.checks: list[Callable[[ClientIdentity], None]] = []
        #: Called for each client with a valid certificate that one of `checks` refused.
        self.on_refusal: list[Callable[[ClientIdentity, ClientRefused], None]] = []
        #: Called after the clients of active calls were checked again.
        self.on_recheck: list[Callable[[], None]] = []

    def of_call(self, context: Any) -> ClientIdentity:
        """Returns the client identity of a call. Raises `ClientRefused`."""
        if token_presented(context):
            raise ClientRefused(
                grpc.StatusCode.UNAUTHENTICATED,
                "TOKEN_NOT_TAKEN",
                "a token was shown, and this listener takes certificates alone; tokens are taken at the controller's "
                "listen.people_address",
            )
        presented = context.auth_context().get(_LEAF)
        if not presented:
            raise ClientRefused(
                grpc.StatusCode.UNAUTHENTICATED,
                "CERTIFICATE_MISSING",
                "no certificate was shown, and this listener demands one",
            )
        return self._admit(presented[0])

    def of_certificate(self, leaf: bytes) -> ClientIdentity:
        """Returns the client of a PEM certificate; it may not have the private key. Raises `ClientRefused`."""
        try:
            # Normalised, so that extra text in the PEM does not create further cache entries.
            leaf = to_pem(parse_pem(leaf, limit=1))
        except CertificateRefused as error:
            raise _refused(error) from error
        return self._admit(leaf)

    def _admit(self, leaf: bytes) -> ClientIdentity:
        return self._let_in(self._of_leaf(leaf))

    def _let_in(self, bearer: ClientIdentity) -> ClientIdentity:
        try:
            self._check(bearer)
        except ClientRefused as refusal:
            refusal.bearer = bearer
            for listener in self.on_refusal:
                listener(bearer, refusal)
            raise
        return bearer

    def has_ended(self, bearer: ClientIdentity) -> bool:
        """Returns whether a client's certificate has expired since it was checked."""
        return self._now() > bearer.not_after

    def why_refused(self, bearer: ClientIdentity) -> str:
        """Returns why a client that was accepted earlier would be refused now. Empty: it would be accepted."""
        try:
            self._check(self._of_leaf(bearer.leaf))
        except ClientRefused as refusal:
            return str(refusal)
        return ""

    def _of_leaf(self, leaf: bytes) -> ClientIdentity:
        bearer = self._verified.get(leaf)
        if bearer is None or not bearer.not_before <= self._now() <= bearer.not_after:
            bearer = self._verify(leaf)
        return bearer

    def _check(self, bearer: ClientIdentity) -> None:
        for check in self.checks:
            check(bearer)

    def of_presented(self, der: bytes, recovery: timedelta = timedelta(0)) -> ClientIdentity:
        """Returns the client identity of a certificate that was sent in a request, not through TLS.

        Raises `ClientRefused`.

        The certificate may have expired up to `recovery` ago. It may also become valid up to `recovery` from now,
        because a clock ran ahead when it was issued.
        """
        try:
            certificate = parse_der(der)
            now = self._now()
            at = min(max(now, certificate.not_valid_before_utc), certificate.not_valid_after_utc)
            at = at if abs(at - now) <= recovery else now
            bearer = self._bearer(certificate, to_pem([certificate]), at)
        except CertificateRefused as error:
            raise _refused(error) from error
        return self._let_in(bearer)

    def _verify(self, leaf: bytes) -> ClientIdentity:
        try:
            bearer = self._bearer(parse_pem(leaf)[0], leaf, self._now())
        except CertificateRefused as error:
            raise _refused(error) from error
        if len(self._verified) >= MAX_CACHED:
            self._verified.clear()
        self._verified[leaf] = bearer
        return bearer

    def authorities_of(self, domain: str) -> list[x509.Certificate]:
        """Returns the authorities that may issue certificates for members of a domain."""
        known = [c for c in self.held.current.authorities if identity_of(c).domain == domain]
        return known + self.stated_authorities(domain)

    def stated_authorities(self, domain: str) -> list[x509.Certificate]:
        """Returns the authorities of a domain that an authorised controller declared in the log."""
        return stated_authorities(self._state, domain)

    def _bearer(self, certificate: x509.Certificate, leaf: bytes, at: datetime) -> ClientIdentity:
        """Returns the identity of a certificate that is valid at `at`. Raises `CertificateRefused`."""
        identity = identity_of(certificate)
        issuer = check_issued(certificate, self.authorities_of(identity.domain), at)
        return ClientIdentity(
            identity,
            fingerprint(certificate),
            leaf,
            certificate.not_valid_before_utc,
            certificate.not_valid_after_utc,
            tuple(self._rests_on(certificate, issuer)),
            lineage_of(certificate),
        )

    def chain_of(self, bearer: ClientIdentity) -> list[x509.Certificate]:
        """Returns the client's certificate and the authorities up to the root, as far as they are known here."""
        leaf = parse_pem(bearer.leaf)[0]
        issuer = issuer_among(leaf, self.authorities_of(bearer.domain))
        return [leaf, *self._authorities_above(leaf, issuer)]

    def _rests_on(
        self, certificate: x509.Certificate, issuer: x509.Certificate | None
    ) -> Iterator[Issued]:
        """Yields the certificates from the client's to the one below the root, each with its issuer's domain."""
        for authority in self._authorities_above(certificate, issuer):
            domain = identity_of(authority).domain
            yield Issued(domain, fingerprint(certificate), f"{certificate.serial_number:x}")
            certificate = authority

    def _authorities_above(
        self, certificate: x509.Certificate, issuer: x509.Certificate | None
    ) -> Iterator[x509.Certificate]:
        # The own authorities are known even before the domain tree is. Those of domains below come from facts, together
        # with the tree.
        known = list(self.held.current.authorities)
        for domain in self._state.authority.path_of(identity_of(certificate).domain) or ():
            known += stated_authorities(self._state, domain)
        if issuer is not None:
            yield issuer
            yield from issuers_above(issuer, known)

    # Long-running calls.

    def standing(self, bearer: ClientIdentity) -> AbstractAsyncContextManager[None]:
        """Lets the block run until the certificate expires. Raises `ClientRefused` then."""
        return self._calls.standing(
            bearer,
            bearer.not_after,
            ClientRefused(
                grpc.StatusCode.UNAUTHENTICATED,
                Reason.EXPIRED.value,
                f"the certificate of {bearer.principal} ended at {bearer.not_after:%Y-%m-%dT%H:%M:%SZ}",
            ),
        )

    def linked(self) -> list[ClientIdentity]:
        """Returns the client identities of the active calls, one for each call."""
        return self._calls.proofs()

    def recheck(self) -> None:
        """Checks the clients of active calls again, as authorities have changed, and ends calls of refused ones."""
        self._verified.clear()
        self._calls.recheck(lambda bearer: self._check(self._of_leaf(bearer.leaf)))
        self._notify_rechecked()

    def note(self, applied: Applied) -> None:
        """Checks active calls again after changes of authorities; after revocations, without their signatures."""
        if applied.of(CERTIFICATE_AUTHORITY):
            self.recheck()
        elif applied.of(REVOCATION):
            self._calls.recheck(self._check)
            self._notify_rechecked()

    def _notify_rechecked(self) -> None:
        for listener in self.on_recheck:
            listener()


def _refused(error: CertificateRefused) -> ClientRefused:
    return ClientRefused(grpc.StatusCode.UNAUTHENTICATED, error.reason.value, str(error))


def now_serving(proof: Proof) -> None:
    """Sets the caller's certificate or token for the rest of the `serving` block."""
    _PROOF.set(proof)


@contextlib.contextmanager
def serving(proof: Proof | None = None) -> Iterator[None]:
    """Context of one call: `current_proof` returns the caller's certificate or token only within the block."""
    token = _PROOF.set(proof)
    try:
        yield
    finally:
        _PROOF.reset(token)


def stated_authorities(state: State, domain: str) -> list[x509.Certificate]:
    """Returns the authorities of a domain, as declared above it. Leaves out certificates that name another domain."""
    write = state.winner(Key(domain, f"domains/{domain}", CERTIFICATE_AUTHORITY))
    if write is None:
        return []
    found = []
    for der in write.body().certificates:
        with contextlib.suppress(CertificateRefused):
            certificate = parse_der(der)
            if identity_of(certificate).domain == domain:
                found.append(certificate)
    return found
