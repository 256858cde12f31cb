"""Authenticates clients by their certificates.

TLS has already checked the chain up to the root. That does not show that the issuer may name members of this domain. So
this module also requires that the certificate was issued by a known authority of the domain it names. The authorities
are known from the log (`controller.fleet.trust`). Only for a domain of which the log has none, those in the own
certificate chain count.

Permissions are checked in `controller.auth.authorizer`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

import grpc
from cryptography import x509

from controller.auth.active_calls import ActiveCalls, ClientRefused
from controller.auth.former_domains import FormerDomains
from controller.auth.identities import ClientIdentity, TokenIdentity, VerifiedIdentity
from controller.auth.key_proofs import is_proven, proofs_in
from controller.auth.trust_bundle import trust_bundle_of
from controller.config.moved import PastMove
from controller.fleet.revocation.targets import Issued, issued_along
from controller.fleet.trust import Withdrawn, chain_above, trust_of
from controller.scheduling.steady_clock import utc_now
from federation.events.aspects import CERTIFICATE_AUTHORITY, RETIREMENT, REVOCATION, TPM_BINDING
from federation.state.retirement import why_retired
from federation.state.state import Applied, State
from souverix.trust.certificates import (
    check_issued,
    fingerprint,
    identity_of,
    issuer_among,
    key_hash_of,
    parse_der,
    parse_pem,
    to_der,
    to_pem,
)
from souverix.trust.errors import CertificateRefused, Reason
from souverix.trust.files import ReloadedCredentials
from souverix.trust.identity import Kind
from souverix.trust.lineage import lineage_of
from souverix.v1.trust_pb2 import TrustBundle

#: Bound of the cache of checked certificates: more than the connections of any controller. The cache is cleared when it
#: is full.
MAX_CACHED = 65_536

#: Metadata key in which clients send OIDC tokens (RFC 6750).
AUTHORIZATION = "authorization"

#: gRPC's keys for the peer's certificate, in PEM, and for the transport security of a connection.
_LEAF = "x509_pem_cert"
_SECURITY = "transport_security_type"

#: Domain, kind and issuing key of a certificate. Only these decide which CA it is verified against.
_IssuerKey = tuple[str, Kind, bytes]

_IDENTITY: ContextVar[VerifiedIdentity | None] = ContextVar("identity", default=None)


def current_identity() -> VerifiedIdentity | None:
    """Returns the certificate or token of the current call's caller, or None without TLS."""
    return _IDENTITY.get()


def current_client() -> ClientIdentity | None:
    """Returns the call's client certificate, or None without TLS. Raises `ClientRefused` if it presents a token."""
    identity = _IDENTITY.get()
    if isinstance(identity, TokenIdentity):
        raise ClientRefused(
            grpc.StatusCode.UNAUTHENTICATED,
            "CERTIFICATE_MISSING",
            f"{identity.principal} presented a token; machines must authenticate with certificates",
        )
    return identity


def check_client(kind: Kind, name: str, domain: str) -> None:
    """Raises `ClientRefused` unless the client certificate names this identity. Without TLS every caller passes."""
    client = current_client()
    if client is None:
        return
    identity = client.identity
    if (identity.kind, identity.name, identity.domain) != (kind, name, domain):
        raise ClientRefused(
            grpc.StatusCode.PERMISSION_DENIED,
            "IDENTITY_MISMATCH",
            f"the certificate is of {identity.principal} of domain {identity.domain}, and the caller says it is "
            f"{kind}:{name} of domain {domain}",
        )


def is_secured(context: Any) -> bool:
    """Returns whether a call came over TLS."""
    return b"ssl" in context.auth_context().get(_SECURITY, ())


def token_presented(context: Any) -> bool:
    """Returns whether a call has an `authorization` header, whatever is in it."""
    return any(key == AUTHORIZATION for key, _ in context.invocation_metadata() or ())


class CertificateAuthenticator:
    """Authenticates the clients of one replica by certificate."""

    def __init__(
        self,
        credentials: ReloadedCredentials,
        state: State,
        now: Callable[[], datetime] = utc_now,
        moves: Sequence[PastMove] = (),
        awaits_own_grant: Callable[[], bool] = lambda: False,
    ) -> None:
        self._awaits_own_grant = awaits_own_grant
        self.credentials = credentials
        self._own_domain = credentials.current.identity.domain
        self.former_domains = FormerDomains(state, self._own_domain, moves)
        self._state = state
        self._now = now
        self._verified: dict[bytes, ClientIdentity] = {}
        #: The CA chain of every issuer that has been accepted since the CAs last changed.
        self._ca_chains: dict[_IssuerKey, tuple[Issued, ...]] = {}
        self._calls = ActiveCalls(now, self._check_again)
        #: Further checks of a client, run each time the client is checked. Each raises `ClientRefused`.
        self.checks: list[Callable[[ClientIdentity], None]] = []
        #: Called for each client with a valid certificate that one of `checks` refused.
        self.on_refusal: list[Callable[[ClientIdentity, ClientRefused], None]] = []
        #: Called when CAs or revocations have changed. Active calls may still be waiting for their recheck.
        self.on_recheck: list[Callable[[], None]] = []

    def of_call(self, context: Any) -> ClientIdentity:
        """Returns the client identity of a call. Raises `ClientRefused`."""
        if token_presented(context):
            raise ClientRefused(
                grpc.StatusCode.UNAUTHENTICATED,
                "TOKEN_NOT_ACCEPTED",
                "this listener accepts only certificates; send tokens to the controller's "
                "listen.user_address",
            )
        presented = context.auth_context().get(_LEAF)
        if not presented:
            raise ClientRefused(
                grpc.StatusCode.UNAUTHENTICATED,
                "CERTIFICATE_MISSING",
                "this listener requires a client certificate",
            )
        client = self._of_leaf(presented[0])
        if client.identity.kind is Kind.CONTROLLER:
            client = replace(client, key_proofs=proofs_in(context.invocation_metadata() or ()))
        return self._run_checks(client)

    def of_certificate(self, leaf: bytes) -> ClientIdentity:
        """Returns the identity in a PEM certificate, without proof of the private key. Raises `ClientRefused`."""
        if leaf in self._verified:
            return self._admit(leaf)
        try:
            # Normalised, so that extra text in the PEM does not create further cache entries.
            leaf = to_pem(parse_pem(leaf, limit=1))
        except CertificateRefused as error:
            raise _refused(error) from error
        return self._admit(leaf)

    def _admit(self, leaf: bytes) -> ClientIdentity:
        return self._run_checks(self._of_leaf(leaf))

    def _run_checks(self, client: ClientIdentity) -> ClientIdentity:
        try:
            self._check(client)
        except ClientRefused as refusal:
            refusal.client = client
            for listener in self.on_refusal:
                listener(client, refusal)
            raise
        return client

    def has_expired(self, client: ClientIdentity) -> bool:
        """Returns whether a client's certificate has expired since it was checked."""
        return self._now() > client.not_after

    def refusal_reason(self, client: ClientIdentity) -> str:
        """Returns why a client that was accepted earlier would be refused now. Empty: it would be accepted."""
        try:
            self._check_again(client)
        except ClientRefused as refusal:
            return str(refusal)
        return ""

    def _of_leaf(self, leaf: bytes) -> ClientIdentity:
        client = self._verified.get(leaf)
        if client is None or not client.not_before <= self._now() <= client.not_after:
            client = self._verify(leaf)
        return client

    def _check_again(self, client: ClientIdentity) -> None:
        """Rechecks an accepted client. Its signature stays valid, so only one client per issuer is verified again."""
        ca_chain = self._ca_chains.get(_issuer_key(client))
        if ca_chain is not None and client.leaf not in self._verified:
            chain = (client.issued_chain[0], *ca_chain)
            self._cache(replace(client, issued_chain=chain, key_proofs=()))
        self._check(replace(self._of_leaf(client.leaf), key_proofs=client.key_proofs))

    def _check(self, client: ClientIdentity) -> None:
        self._check_not_retired(client.domain)
        if client.identity.kind is Kind.CONTROLLER:
            trust = trust_of(self._state, client.domain)
            if (
                trust
                and client.issuer_key in trust.withdrawn
                and not is_proven(self._state, client)
            ):
                raise ClientRefused(
                    grpc.StatusCode.UNAUTHENTICATED,
                    Reason.WITHDRAWN.value,
                    f"the authority of {client.domain} was stolen; until {client.principal} has the new one, only "
                    "its sync link is accepted, and only with proof of its signing key",
                )
        for check in self.checks:
            check(client)

    def _check_not_retired(self, domain: str) -> None:
        if why := why_retired(self._state, domain):
            raise ClientRefused(grpc.StatusCode.UNAUTHENTICATED, Reason.DOMAIN_RETIRED.value, why)

    def of_presented(
        self,
        der: bytes,
        recovery: timedelta = timedelta(0),
        withdrawn: x509.Certificate | None = None,
    ) -> ClientIdentity:
        """Returns the client identity of a certificate that was sent in a request, not through TLS.

        Raises `ClientRefused`.

        The certificate may have expired up to `recovery` ago. It may also become valid up to `recovery` from now,
        because a clock ran ahead when it was issued. It may be of the authority `withdrawn`, if the caller has other
        proof. A machine of a domain that this controller has served before counts as one of the present domain.
        """
        try:
            certificate = parse_der(der)
            now = self._now()
            at = min(max(now, certificate.not_valid_before_utc), certificate.not_valid_after_utc)
            at = at if abs(at - now) <= recovery else now
            issuer = withdrawn or self.former_domains.issuer_of(certificate)
            client = self._client_of(certificate, to_pem([certificate]), at, issuer)
        except CertificateRefused as error:
            raise _refused(error) from error
        return self._run_checks(self.former_domains.adopted(client))

    def _verify(self, leaf: bytes) -> ClientIdentity:
        try:
            client = self._client_of(parse_pem(leaf)[0], leaf, self._now())
        except CertificateRefused as error:
            # A new site with the id of a retired one has another authority.
            if error.reason is Reason.UNKNOWN_ISSUER:
                domain = identity_of(parse_pem(leaf)[0]).domain
                if domain in self._state.authority.retired:
                    raise ClientRefused(
                        grpc.StatusCode.UNAUTHENTICATED,
                        Reason.DOMAIN_RETIRED.value,
                        f"domain {domain} is retired, and ids are never used again",
                    ) from error
            raise _refused(error) from error
        self._ca_chains[_issuer_key(client)] = client.issued_chain[1:]
        self._cache(client)
        return client

    def _cache(self, client: ClientIdentity) -> None:
        if len(self._verified) >= MAX_CACHED:
            self._verified.clear()
        self._verified[client.leaf] = client

    def authorities_of(self, domain: str) -> list[x509.Certificate]:
        """Returns the authorities that may issue certificates for members of a domain."""
        own = [c for c in self.credentials.current.authorities if identity_of(c).domain == domain]
        trust = trust_of(self._state, domain)
        if trust is None:
            return own
        # While a rebuilt controller's log is refilled, the log still names the CA of the host that was replaced.
        is_refilling = domain == self._own_domain and self._awaits_own_grant()
        if is_refilling and own and trust.never_had(key_hash_of(own[0])):
            return own
        roots = trust.roots or [each for each in own if identity_of(each).is_root]
        return [each for each in (*trust.certificates, *roots) if not trust.is_withdrawn(each)]

    def withdrawn_issuer(self, der: bytes) -> Withdrawn | None:
        """Returns the withdrawn authority that has issued a certificate. None if none has, or it is no certificate."""
        with contextlib.suppress(CertificateRefused):
            certificate = parse_der(der)
            domain = identity_of(certificate).domain
            trust, former = trust_of(self._state, domain), self.former_domains.withdrawn(domain)
            for each in former + (list(trust.withdrawn.values()) if trust is not None else []):
                if issuer_among(certificate, [each.certificate]):
                    return each
        return None

    def trust_bundle(self) -> TrustBundle | None:
        """Returns what the holders of this domain's certificates should have. None if nothing was ever rotated."""
        return trust_bundle_of(self._state, self.credentials.current)

    def published_authorities(self, domain: str) -> list[x509.Certificate]:
        """Returns the authorities of a domain that an authorised controller declared in the log."""
        return published_authorities(self._state, domain)

    def _client_of(
        self,
        certificate: x509.Certificate,
        leaf: bytes,
        at: datetime,
        withdrawn: x509.Certificate | None = None,
    ) -> ClientIdentity:
        """Returns the identity of a certificate that is valid at `at`. Raises `CertificateRefused`."""
        identity = identity_of(certificate)
        issuer = self._issuer_of(certificate, at, withdrawn)
        chain = (certificate, *self._authorities_above(issuer))
        return ClientIdentity(
            identity,
            fingerprint(certificate),
            leaf,
            certificate.not_valid_before_utc,
            certificate.not_valid_after_utc,
            # A withdrawn authority may be revoked as well. That must not stop its nodes from returning.
            tuple(issued_along(chain))[: None if withdrawn is None else 1],
            lineage_of(certificate),
            key_hash_of(issuer),
        )

    def _issuer_of(
        self, certificate: x509.Certificate, at: datetime, withdrawn: x509.Certificate | None
    ) -> x509.Certificate:
        """Returns the accepted authority that has issued a certificate. Raises `CertificateRefused`."""
        identity = identity_of(certificate)
        accepted = self.authorities_of(identity.domain) if withdrawn is None else [withdrawn]
        record = self._state.authority.records.get(identity.domain)
        if identity.kind is Kind.CONTROLLER and record and record.parent == self._own_domain:
            # After a theft, a child needs its link to get the new authority. `_check` demands its signing key.
            accepted += self.published_authorities(identity.domain)
        try:
            return check_issued(certificate, accepted, at)
        except CertificateRefused as error:
            found = self.withdrawn_issuer(to_der(certificate))
            if error.reason is not Reason.UNKNOWN_ISSUER or found is None:
                raise
            why = "withdrawn" if found.stolen_ms is None else "stolen"
            raise CertificateRefused(
                Reason.WITHDRAWN,
                f"the authority of {identity.domain} that issued the certificate of {identity.principal} was {why}; "
                "a machine gets another by `souverix-node recover`, and a person from an administrator",
            ) from error

    def chain_of(self, client: ClientIdentity) -> list[x509.Certificate]:
        """Returns the client's certificate and the authorities up to the root, as far as they are known here."""
        leaf = parse_pem(client.leaf)[0]
        issuer = issuer_among(leaf, self.authorities_of(client.domain))
        return [leaf, *self._authorities_above(issuer)]

    def _authorities_above(self, issuer: x509.Certificate | None) -> Iterator[x509.Certificate]:
        if issuer is not None:
            yield issuer
            # The own authorities are known even before the domain tree is.
            yield from chain_above(self._state, issuer, self.credentials.current.authorities)

    # Long-running calls.

    def track(self, client: ClientIdentity) -> AbstractAsyncContextManager[None]:
        """Lets the block run until the certificate expires. Raises `ClientRefused` then."""
        return self._calls.track(
            client,
            client.not_after,
            ClientRefused(
                grpc.StatusCode.UNAUTHENTICATED,
                Reason.EXPIRED.value,
                f"the certificate of {client.principal} ended at {client.not_after:%Y-%m-%dT%H:%M:%SZ}",
            ),
        )

    def active_clients(self) -> list[ClientIdentity]:
        """Returns the client identities of the active calls, one for each call."""
        return self._calls.identities()

    def recheck(self) -> None:
        """Applies a change of the CAs: to new calls immediately, and to active calls in slices."""
        self._verified.clear()
        self._ca_chains.clear()
        self._recheck_calls()

    def note(self, applied: Applied) -> None:
        """Rechecks the active calls that a commit may have invalidated."""
        if applied.of(CERTIFICATE_AUTHORITY):
            self.recheck()
        elif applied.of(REVOCATION, RETIREMENT):
            self._recheck_calls()
        elif nodes := {key.subject.partition("/")[2] for key in applied.of(TPM_BINDING)}:
            self._calls.recheck(only=lambda client: client.identity.name in nodes)

    def _recheck_calls(self) -> None:
        self._calls.recheck()
        for listener in self.on_recheck:
            listener()


def _issuer_key(client: ClientIdentity) -> _IssuerKey:
    return client.domain, client.identity.kind, client.issuer_key


def _refused(error: CertificateRefused) -> ClientRefused:
    return ClientRefused(grpc.StatusCode.UNAUTHENTICATED, error.reason.value, str(error))


def set_current_identity(identity: VerifiedIdentity) -> None:
    """Sets the caller's certificate or token for the rest of the `serving` block."""
    _IDENTITY.set(identity)


@contextlib.contextmanager
def serving(identity: VerifiedIdentity | None = None) -> Iterator[None]:
    """Context of one call: `current_identity` returns the caller's certificate or token only within the block."""
    token = _IDENTITY.set(identity)
    try:
        yield
    finally:
        _IDENTITY.reset(token)


def published_authorities(state: State, domain: str) -> list[x509.Certificate]:
    """Returns the authorities of a domain, as declared above it. Leaves out certificates that name another domain."""
    trust = trust_of(state, domain)
    return [] if trust is None else list(trust.certificates)
