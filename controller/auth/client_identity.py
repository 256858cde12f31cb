"""Authenticates clients by their mTLS certificates.

The TLS handshake verifies the chain up to the root CA, but not that the issuer is entitled to issue certificates for
the client's domain. This module therefore also requires the issuer to be a known CA of that domain. CAs are read from
the event log (`controller.fleet.trust`). If the log has no CA for a domain, the CAs in this controller's own chain are
used.

Permissions are checked in `controller.auth.authorizer`.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cache
from typing import Any

import grpc
from cryptography import x509

from controller.auth.active_calls import ActiveCalls, ClientRejected
from controller.auth.former_domains import FormerDomains
from controller.auth.identities import ClientIdentity, TokenIdentity, VerifiedIdentity
from controller.auth.key_proofs import extract_proof, has_valid_key_proof
from controller.config.moves import PastMove
from controller.fleet.revocation.targets import CertificateRef, iter_certificate_refs
from controller.fleet.state_view import StateView
from controller.fleet.trust import WithdrawnCa, has_rotated, read_domain_trust, read_root_trust, resolve_issuer_chain
from controller.scheduling.steady_clock import utc_now
from federation.events.aspects import CERTIFICATE_AUTHORITY, RETIREMENT, REVOCATION, STREAM_REVOKED, TPM_BINDING
from federation.state.applied import AppliedCommit, listens_to
from federation.state.lockout import lockout_message
from federation.state.retirement import retirement_message
from federation.state.state import FederationState
from souverix.trust.certificates import (
    certificate_identity,
    check_issued,
    compute_certificate_key_hash,
    find_issuer,
    fingerprint,
    parse_der,
    parse_pem,
    to_der,
    to_pem,
)
from souverix.trust.errors import CertificateRejected, Reason
from souverix.trust.files import Credentials, ReloadedCredentials
from souverix.trust.generations import get_generation
from souverix.trust.identity import Identity, Kind
from souverix.trust.lineage import get_lineage
from souverix.v1.trust_pb2 import TrustBundle

#: Capacity of the verified certificate cache, which is cleared when full. Exceeds any controller's connection count.
MAX_CACHED = 65_536

#: Metadata key in which clients send OIDC tokens (RFC 6750).
AUTHORIZATION = "authorization"

#: gRPC auth context keys for the peer's PEM certificate and the connection's transport security.
_LEAF = "x509_pem_cert"
_SECURITY = "transport_security_type"

#: A certificate's domain, identity kind and issuer key, which together determine the CA that it is verified against.
_IssuerKey = tuple[str, Kind, bytes]

_IDENTITY: ContextVar[VerifiedIdentity | None] = ContextVar("identity", default=None)


def get_current_identity() -> VerifiedIdentity | None:
    """Returns the verified identity of the current RPC's caller, or None without TLS."""
    return _IDENTITY.get()


def get_current_client() -> ClientIdentity | None:
    """Returns the certificate identity of the current RPC's caller, or None without TLS.

    Raises `ClientRejected` if the caller authenticated with a token.
    """
    identity = _IDENTITY.get()
    if isinstance(identity, TokenIdentity):
        raise ClientRejected(
            grpc.StatusCode.UNAUTHENTICATED,
            "CERTIFICATE_MISSING",
            f"{identity.principal} presented a token; machines must authenticate with certificates",
        )
    return identity


def check_client(kind: Kind, name: str, domain: str) -> None:
    """Raises `ClientRejected` unless the client certificate matches the given identity. Does nothing without TLS."""
    client = get_current_client()
    if client is None:
        return
    identity = client.identity
    if (identity.kind, identity.name, identity.domain) != (kind, name, domain):
        raise ClientRejected(
            grpc.StatusCode.PERMISSION_DENIED,
            "IDENTITY_MISMATCH",
            f"the caller claims to be {kind}:{name} in domain {domain}, but its certificate was "
            f"issued to {identity.principal} in domain {identity.domain}",
        )


def uses_tls(context: Any) -> bool:
    """Returns whether the RPC uses TLS."""
    return b"ssl" in context.auth_context().get(_SECURITY, ())


def has_token(context: Any) -> bool:
    """Returns whether the RPC has an `authorization` header, valid or not."""
    return any(key == AUTHORIZATION for key, _ in context.invocation_metadata() or ())


class CertificateAuthenticator:
    """Authenticates the clients of one replica by certificate."""

    def __init__(
        self,
        credentials: ReloadedCredentials,
        state: FederationState,
        now: Callable[[], datetime] = utc_now,
        moves: Sequence[PastMove] = (),
        awaits_own_grant: Callable[[], bool] = lambda: False,
    ) -> None:
        self._awaits_own_grant = awaits_own_grant
        self.credentials = credentials
        self._own_domain = credentials.current.identity.domain
        self.former_domains = FormerDomains(state, self._own_domain, moves)
        self._state = state
        self.now = now
        self._identity_cache: dict[bytes, ClientIdentity] = {}
        #: The cache size at which expired certificates are next removed.
        self._purge_size = 0
        #: The CA chain of every issuer that has been accepted since the CAs last changed.
        self._ca_chains: dict[_IssuerKey, tuple[CertificateRef, ...]] = {}
        self._calls = ActiveCalls(now, self._recheck_client)
        #: Additional checks that run on every authentication and recheck. A check fails by raising `ClientRejected`.
        self.checks: list[Callable[[ClientIdentity], None]] = []
        #: Called when one of `checks` rejects a client that has a valid certificate, or its CA is withdrawn or unknown.
        self.on_rejection: list[Callable[[Identity, ClientRejected], None]] = []
        #: Called after CAs or revocations change, possibly before all active RPCs have been rechecked.
        self.on_recheck: list[Callable[[], None]] = []

    def authenticate(self, context: Any) -> ClientIdentity:
        """Authenticates an RPC by its client certificate. Raises `ClientRejected`."""
        if has_token(context):
            raise ClientRejected(
                grpc.StatusCode.UNAUTHENTICATED,
                "TOKEN_NOT_ACCEPTED",
                "this listener accepts only certificates; send tokens to the controller's listen.user_address",
            )
        peer_certificates = context.auth_context().get(_LEAF)
        if not peer_certificates:
            raise ClientRejected(
                grpc.StatusCode.UNAUTHENTICATED, "CERTIFICATE_MISSING", "this listener requires a client certificate"
            )
        try:
            client = self._verify_cached(peer_certificates[0])
        except ClientRejected as rejection:
            if rejection.reason in (Reason.WITHDRAWN.value, Reason.UNKNOWN_ISSUER.value):
                self._report(certificate_identity(parse_pem(peer_certificates[0])[0]), rejection)
            raise
        if client.identity.kind is Kind.CONTROLLER:
            client = replace(client, key_proof=extract_proof(context.invocation_metadata() or ()))
        return self._run_checks(client)

    def authenticate_pem(self, leaf_pem: bytes) -> ClientIdentity:
        """Verifies a PEM certificate and returns its identity, without requiring proof of possession of the key.

        Raises `ClientRejected`.
        """
        if leaf_pem in self._identity_cache:
            return self._authenticate_leaf(leaf_pem)
        try:
            # Normalise the PEM, so that surrounding text cannot create additional cache entries.
            leaf_pem = to_pem(parse_pem(leaf_pem, limit=1))
        except CertificateRejected as error:
            raise _to_client_error(error) from error
        return self._authenticate_leaf(leaf_pem)

    def _authenticate_leaf(self, leaf_pem: bytes) -> ClientIdentity:
        return self._run_checks(self._verify_cached(leaf_pem))

    def _run_checks(self, client: ClientIdentity) -> ClientIdentity:
        """Checks a client whose certificate is valid, and notifies the `on_rejection` listeners if it is rejected."""
        try:
            self._check(client)
        except ClientRejected as rejection:
            rejection.client = client
            self._report(client.identity, rejection)
            raise
        return client

    def _report(self, identity: Identity, rejection: ClientRejected) -> None:
        for listener in self.on_rejection:
            listener(identity, rejection)

    def rejection_reason(self, client: ClientIdentity) -> str:
        """Returns why a previously accepted client would now be rejected, or "" if it is still valid."""
        try:
            self._recheck_client(client)
        except ClientRejected as rejection:
            return str(rejection)
        return ""

    def _verify_cached(self, leaf_pem: bytes) -> ClientIdentity:
        client = self._identity_cache.get(leaf_pem)
        if client is None or not client.not_before <= self.now() <= client.not_after:
            client = self._verify(leaf_pem)
        return client

    def _recheck_client(self, client: ClientIdentity) -> None:
        """Rechecks a previously accepted client.

        Signatures cannot become invalid, so full verification is repeated for only one client per issuer.
        """
        ca_chain = self._ca_chains.get(_issuer_key(client))
        if ca_chain is not None and client.leaf not in self._identity_cache:
            chain = (client.issued_chain[0], *ca_chain)
            self._cache(replace(client, issued_chain=chain, key_proof=b""))
        self._check(replace(self._verify_cached(client.leaf), key_proof=client.key_proof))

    def _check(self, client: ClientIdentity) -> None:
        """Raises `ClientRejected` if the client's domain is not trusted here, its CA is compromised, or a registered
        check fails.
        """
        self._check_domain(client.domain)
        if not client.issuer_key and not has_valid_key_proof(self._state, client):
            raise ClientRejected(
                grpc.StatusCode.UNAUTHENTICATED,
                Reason.UNKNOWN_ISSUER.value,
                f"{client.identity} was not issued by a known CA of domain {client.domain}",
            )
        if client.identity.kind is Kind.CONTROLLER:
            trust = read_domain_trust(self._state, client.domain)
            if trust and client.issuer_key in trust.withdrawn and not has_valid_key_proof(self._state, client):
                raise ClientRejected(
                    grpc.StatusCode.UNAUTHENTICATED,
                    Reason.WITHDRAWN.value,
                    f"the CA of domain {client.domain} was compromised; until {client.principal} "
                    "switches to the new CA, it is restricted to sync links authenticated with its "
                    "signing key",
                )
        for check in self.checks:
            check(client)
        self._reject_downstream_user(client.identity)

    def _check_domain(self, domain: str) -> None:
        if message := retirement_message(self._state, domain):
            raise ClientRejected(grpc.StatusCode.UNAUTHENTICATED, Reason.DOMAIN_RETIRED.value, message)
        if message := lockout_message(self._state, self._own_domain, domain):
            raise ClientRejected(grpc.StatusCode.UNAUTHENTICATED, Reason.REVOKED.value, message)

    def _reject_downstream_user(self, identity: Identity) -> None:
        """Rejects a descendant's user, whose writes here would outlive the revocation of that descendant."""
        domain, own_domain = identity.domain, self._own_domain
        if identity.kind is Kind.USER and domain != own_domain and self._state.authority.is_within(domain, own_domain):
            raise ClientRejected(
                grpc.StatusCode.UNAUTHENTICATED,
                "CERTIFICATE_FROM_DOWNSTREAM",
                f"the certificate of {identity.principal} was issued by domain {domain}, which is "
                f"downstream of {own_domain}; connect to the controller of {domain}",
            )

    def authenticate_der(
        self, der: bytes, recovery_period: timedelta = timedelta(0), withdrawn_ca: x509.Certificate | None = None
    ) -> ClientIdentity:
        """Verifies a certificate that was sent in a request body instead of the TLS handshake.

        A machine from a domain that this controller served before a move is treated as a member of the current domain.

        Args:
            der: The certificate, in DER.
            recovery_period: How far outside its validity period the certificate is still accepted. This applies at both
                ends, because the issuer's clock may have been ahead.
            withdrawn_ca: A withdrawn CA to accept as the issuer. Pass it only if the client has given other proof of
                its identity.

        Raises:
            ClientRejected: If the certificate is not accepted.
        """
        try:
            certificate = parse_der(der)
            now = self.now()
            verify_time = min(max(now, certificate.not_valid_before_utc), certificate.not_valid_after_utc)
            verify_time = verify_time if abs(verify_time - now) <= recovery_period else now
            issuer = withdrawn_ca or self.former_domains.find_issuer(certificate)
            client = self._build_identity(certificate, to_pem([certificate]), verify_time, issuer)
        except CertificateRejected as error:
            raise _to_client_error(error) from error
        return self._run_checks(self.former_domains.map_to_current_domain(client))

    def _verify(self, leaf_pem: bytes) -> ClientIdentity:
        """Verifies a PEM certificate and caches its identity. Raises `ClientRejected`."""
        try:
            client = self._build_identity(parse_pem(leaf_pem)[0], leaf_pem, self.now())
        except CertificateRejected as error:
            # A new site that reuses a retired domain's ID has a different CA. Report the actual cause.
            if error.reason is Reason.UNKNOWN_ISSUER:
                domain = certificate_identity(parse_pem(leaf_pem)[0]).domain
                if domain in self._state.authority.retired:
                    raise ClientRejected(
                        grpc.StatusCode.UNAUTHENTICATED,
                        Reason.DOMAIN_RETIRED.value,
                        f"domain {domain} is retired, and domain IDs cannot be reused",
                    ) from error
            raise _to_client_error(error) from error
        self._ca_chains[_issuer_key(client)] = client.issued_chain[1:]
        self._cache(client)
        return client

    def _cache(self, client: ClientIdentity) -> None:
        if len(self._identity_cache) >= self._purge_size:
            # Every renewal adds an entry, so even a small zone would eventually fill the cache.
            now = self.now()
            self._identity_cache = {
                leaf: cached for leaf, cached in self._identity_cache.items() if now <= cached.not_after
            }
            self._purge_size = 2 * len(self._identity_cache)
        if len(self._identity_cache) >= MAX_CACHED:
            self._identity_cache.clear()
            self._purge_size = 0
        self._identity_cache[client.leaf] = client

    def trusted_cas(self, domain: str) -> list[x509.Certificate]:
        """Returns the CAs that may issue certificates to members of a domain."""
        local_cas = [
            local_ca
            for local_ca in self.credentials.current.ca_chain
            if certificate_identity(local_ca).domain == domain
        ]
        trust = read_domain_trust(self._state, domain)
        if trust is None:
            return local_cas
        roots = trust.roots or [ca for ca in local_cas if certificate_identity(ca).is_root]
        listed_cas = [ca for ca in (*trust.certificates, *roots) if not trust.is_withdrawn(ca)]
        if (
            domain == self._own_domain
            and local_cas
            and trust.is_foreign_key(compute_certificate_key_hash(local_cas[0]))
        ):
            # While a rebuilt controller resyncs its event log, the log still lists the CA of the replaced host.
            if self._awaits_own_grant():
                return local_cas
            # The CA in use is orphaned (see `controller.features.rotation.orphans`). If the voided rotation raised the
            # generation, the listed CAs are compromised.
            if self._was_parent_revoked():
                generation = get_generation(local_cas[0])
                return [*local_cas, *(ca for ca in listed_cas if get_generation(ca) >= generation)]
        return listed_cas

    def _was_parent_revoked(self) -> bool:
        records, restrictions = self._state.authority.records, self._state.validity.restrictions
        record = records.get(self._own_domain)
        parent = records.get(record.parent) if record else None
        return parent is not None and bool(restrictions.revoked_incarnation(parent.controller))

    def find_withdrawn_issuer(self, der: bytes) -> WithdrawnCa | None:
        """Returns the withdrawn CA that issued a certificate, or None if there is none or `der` is malformed."""
        with contextlib.suppress(CertificateRejected):
            certificate = parse_der(der)
            domain = certificate_identity(certificate).domain
            trust, former_domain_cas = (
                read_domain_trust(self._state, domain),
                self.former_domains.withdrawn_cas(domain),
            )
            for withdrawn_ca in former_domain_cas + (list(trust.withdrawn.values()) if trust is not None else []):
                if find_issuer(certificate, [withdrawn_ca.certificate]):
                    return withdrawn_ca
        return None

    def trust_bundle(self) -> TrustBundle | None:
        """Returns the trust bundle for this domain's clients, or None if no CA has ever been rotated."""
        return build_trust_bundle(self._state, self.credentials.current)

    def published_cas(self, domain: str) -> list[x509.Certificate]:
        """Returns the CAs that an authorised controller has published for a domain in the event log."""
        return published_cas(self._state, domain)

    def _build_identity(
        self,
        certificate: x509.Certificate,
        leaf_pem: bytes,
        verify_time: datetime,
        issuer_override: x509.Certificate | None = None,
    ) -> ClientIdentity:
        """Verifies a certificate as of `verify_time` and returns its identity. Raises `CertificateRejected`."""
        identity = certificate_identity(certificate)
        issuer = self._find_issuer(certificate, verify_time, issuer_override)
        # Without a known issuer, the leaf stands in for it, so that revocations of the leaf still apply.
        chain = (certificate, *(self._walk_ca_chain(issuer) if issuer else [certificate]))
        return ClientIdentity(
            identity,
            fingerprint(certificate),
            leaf_pem,
            certificate.not_valid_before_utc,
            certificate.not_valid_after_utc,
            # A withdrawn CA may also be revoked. Omit it from the chain, so that its nodes can still recover.
            tuple(iter_certificate_refs(chain))[: None if issuer_override is None else 1],
            get_lineage(certificate),
            compute_certificate_key_hash(issuer) if issuer else b"",
        )

    def _find_issuer(
        self, certificate: x509.Certificate, verify_time: datetime, issuer_override: x509.Certificate | None
    ) -> x509.Certificate | None:
        """Returns the trusted CA that issued a certificate. Raises `CertificateRejected`.

        Returns None for a child controller whose CA may be orphaned (see `controller.features.rotation.orphans`).
        `_check` then requires proof of its signing key.
        """
        identity = certificate_identity(certificate)
        trusted_cas = self.trusted_cas(identity.domain) if issuer_override is None else [issuer_override]
        record = self._state.authority.records.get(identity.domain)
        is_child = identity.kind is Kind.CONTROLLER and record and record.parent == self._own_domain
        if is_child:
            # A child whose CA was compromised needs its sync link to receive the new CA. `_check` requires proof of its
            # signing key in that case.
            trusted_cas += self.published_cas(identity.domain)
        try:
            return check_issued(certificate, trusted_cas, verify_time)
        except CertificateRejected as error:
            withdrawn_ca = self.find_withdrawn_issuer(to_der(certificate))
            if error.reason is not Reason.UNKNOWN_ISSUER:
                raise
            if withdrawn_ca is None:
                if is_child and self._has_replaced_stolen_controller():
                    return None
                raise
            ca_status = "withdrawn" if withdrawn_ca.compromised_ms is None else "compromised"
            advice = (
                "if it does not recover automatically, run `souverix-node recover` on its host"
                if identity.kind in (Kind.NODE, Kind.RELAY)
                else "ask an administrator for a new certificate"
            )
            raise CertificateRejected(
                Reason.WITHDRAWN,
                f"the certificate of {identity.principal} was issued by a {ca_status} CA of domain "
                f"{identity.domain}; {advice}",
            ) from error

    def _has_replaced_stolen_controller(self) -> bool:
        state = self._state
        trust = read_domain_trust(state, self._own_domain)
        was_revoked = state.validity.restrictions.revoked_incarnation(state.controller)
        return bool(was_revoked and trust and trust.compromised_cas)

    def build_chain(self, client: ClientIdentity) -> list[x509.Certificate]:
        """Returns the client's certificate chain, up to the root or the last CA known to this controller."""
        leaf = parse_pem(client.leaf)[0]
        issuer = find_issuer(leaf, self.trusted_cas(client.domain))
        return [leaf, *self._walk_ca_chain(issuer)]

    def _walk_ca_chain(self, issuer: x509.Certificate | None) -> Iterator[x509.Certificate]:
        if issuer is not None:
            yield issuer
            # This controller's own CA chain is available even before the domain tree has been synced.
            yield from resolve_issuer_chain(self._state, issuer, self.credentials.current.ca_chain)

    # Long-running RPCs.

    def track(self, client: ClientIdentity) -> AbstractAsyncContextManager[None]:
        """Returns a context manager that raises `ClientRejected` when the certificate expires or becomes invalid."""
        return self._calls.track(
            client,
            client.not_after,
            ClientRejected(
                grpc.StatusCode.UNAUTHENTICATED,
                Reason.EXPIRED.value,
                f"the certificate of {client.principal} expired at {client.not_after:%Y-%m-%dT%H:%M:%SZ}",
            ),
        )

    def get_active_clients(self) -> list[ClientIdentity]:
        """Returns the client identity of every active RPC."""
        return self._calls.identities()

    @property
    def clients_version(self) -> int:
        """A number that changes whenever the result of `get_active_clients` changes."""
        return self._calls.version

    def recheck(self) -> None:
        """Applies reloaded credentials: immediately for new RPCs, and in the background for active RPCs."""
        self._identity_cache.clear()
        self._ca_chains.clear()
        self._recheck_calls()

    @listens_to(CERTIFICATE_AUTHORITY, REVOCATION, RETIREMENT, STREAM_REVOKED, TPM_BINDING)
    def on_commit(self, applied_commit: AppliedCommit) -> None:
        """Rechecks the active RPCs whose credentials a commit may have invalidated."""
        if domains := {key.domain for key in applied_commit.select_keys(CERTIFICATE_AUTHORITY)}:
            self._recheck_subtrees(domains)
        if applied_commit.select_keys(REVOCATION, RETIREMENT, STREAM_REVOKED):
            self._recheck_calls()
        elif nodes := {key.subject.partition("/")[2] for key in applied_commit.select_keys(TPM_BINDING)}:
            self._calls.recheck(only=lambda client: client.identity.name in nodes)

    def _recheck_subtrees(self, roots: set[str]) -> None:
        """Applies a change to the CAs of some domains. A chain depends only on the CAs of its domain and ancestors."""

        @cache
        def is_affected(domain: str) -> bool:
            path = self._state.authority.get_path(domain)
            return path is None or not roots.isdisjoint(path)

        self._identity_cache = {
            leaf: client for leaf, client in self._identity_cache.items() if not is_affected(client.domain)
        }
        self._ca_chains = {issuer: chain for issuer, chain in self._ca_chains.items() if not is_affected(issuer[0])}
        self._recheck_calls(only=lambda client: is_affected(client.domain))

    def _recheck_calls(self, only: Callable[[ClientIdentity], bool] = lambda _: True) -> None:
        self._calls.recheck(only)
        for listener in self.on_recheck:
            listener()


def build_trust_bundle(state_view: StateView, credentials: Credentials) -> TrustBundle | None:
    """Builds the trust bundle for this domain's clients. Returns None if no CA has ever been rotated."""
    domain = credentials.identity.domain
    if not has_rotated(state_view, domain):
        return None
    bundle, trust = TrustBundle(), read_domain_trust(state_view, domain)
    own_key = compute_certificate_key_hash(credentials.ca_chain[0])
    # During a rotation, the controller issues from the new CA before its own certificate has been reissued. Its own
    # chain is outdated until then and must not be distributed.
    if not (trust and trust.is_rotating) or own_key in map(compute_certificate_key_hash, trust.certificates[:1]):
        bundle.authorities.extend(
            to_der(certificate) for certificate in credentials.certificates[1:] if certificate not in credentials.roots
        )
    if (root_trust := read_root_trust(state_view, domain)) is not None:
        bundle.roots.extend(root_trust.record.roots)
        bundle.rotations.extend(root_trust.record.rotations)
    return bundle


def _issuer_key(client: ClientIdentity) -> _IssuerKey:
    return client.domain, client.identity.kind, client.issuer_key


def _to_client_error(error: CertificateRejected) -> ClientRejected:
    return ClientRejected(grpc.StatusCode.UNAUTHENTICATED, error.reason.value, str(error))


def set_current_identity(identity: VerifiedIdentity) -> None:
    """Sets the caller's identity for the rest of the enclosing `identity_scope` block."""
    _IDENTITY.set(identity)


@contextlib.contextmanager
def identity_scope(identity: VerifiedIdentity | None = None) -> Iterator[None]:
    """Scopes the value of `get_current_identity` to the block, which handles one RPC."""
    token = _IDENTITY.set(identity)
    try:
        yield
    finally:
        _IDENTITY.reset(token)


def published_cas(state: FederationState, domain: str) -> list[x509.Certificate]:
    """Returns the CAs published for a domain by its ancestors, excluding certificates for any other domain."""
    trust = read_domain_trust(state, domain)
    return [] if trust is None else list(trust.certificates)
