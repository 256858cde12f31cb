"""Renews machine and user certificates. Certificate recovery uses the same issuing logic."""

import time
from datetime import datetime, timedelta

import grpc
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey

from controller.auth.active_calls import ClientRejected
from controller.auth.caller import Caller
from controller.auth.client_identity import CertificateAuthenticator, get_current_client
from controller.auth.identities import ClientIdentity
from controller.errors.exceptions import ServiceError
from controller.features.enrollment.attempts import AttemptLimiter
from controller.fleet.attestation.bindings import binding_if_active, encode_ec_point, read_binding_record
from controller.fleet.audit.entries import write_audit
from controller.fleet.enrollment.enrollments import read_issued_certificate
from controller.fleet.enrollment.errors import CertificateRequestRejected, EnrollmentRejected
from controller.fleet.state_view import StateView
from controller.pki.issuing import Issuer
from controller.replica.replica import Replica
from controller.rpc.services import ServicePart
from souverix.agent.v1 import join_pb2, renewal_pb2
from souverix.trust.ca import EARLIEST_RENEWAL_FRACTION, LEAF_LIFETIMES, compute_renewal_time, issue_time, verify_csr
from souverix.trust.certificates import fingerprint, parse_der, parse_pem, to_der
from souverix.trust.errors import CertificateRejected
from souverix.trust.identity import Kind
from souverix.trust.renewal import is_valid_proof
from souverix.v1 import enrollment_pb2

#: Burst size and rate (one per ten minutes) of certificates issued to one identity. The burst allows for responses lost
#: on a poor link, and the rate keeps a faulty machine from flooding the audit log.
ISSUES_BURST = 6
ISSUES_PER_S = 1 / 600
#: The rate is raised to at least this many certificates per lifetime, so that short-lived certificates can always be
#: renewed.
ISSUES_PER_LIFETIME = 3


class CertificateRenewals:
    """Issues replacement certificates, with proof of possession of the old key, rate limiting and auditing."""

    def __init__(self, replica: Replica, issuer: Issuer, authenticator: CertificateAuthenticator) -> None:
        self._replica = replica
        self._issuer = issuer
        self._authenticator = authenticator
        regular_per_s = ISSUES_PER_LIFETIME / issuer.machine_lifetime.total_seconds()
        self._rate_limiter = AttemptLimiter(max(ISSUES_PER_S, regular_per_s), ISSUES_BURST)

    def check_due(self, client: ClientIdentity) -> None:
        """Raises `EnrollmentRejected` if it is too early to renew a certificate.

        A certificate lists only its most recent predecessors, so rapid renewals could be used to escape a revocation.
        """
        certificate = parse_pem(client.leaf)[0]
        renewable_at = compute_renewal_time(certificate, EARLIEST_RENEWAL_FRACTION)
        if self._issuer.now() < renewable_at and not self._issuer.has_ca_changed_since(certificate):
            raise EnrollmentRejected(
                "RENEWAL_TOO_EARLY",
                f"the certificate of {client.identity.principal} cannot be renewed before "
                f"{renewable_at:%Y-%m-%dT%H:%M:%SZ}",
            )

    async def issue(
        self,
        client: ClientIdentity,
        nonce: bytes,
        request: bytes,
        signature: bytes,
        action: str,
        caller: Caller,
        user_lifetime: timedelta | None = None,
    ) -> join_pb2.IssuedCertificate:
        """Issues a replacement certificate for the same identity.

        Args:
            client: The identity and certificate being renewed.
            nonce: The recovery nonce, or empty for a regular renewal.
            request: The certificate signing request (CSR) for the new key.
            signature: The current key's signature over `nonce` and `request`.
            action: The action to record in the audit log.
            caller: The sender of the RPC, which may be a relay.
            user_lifetime: The lifetime of a user certificate. If None, only nodes and relays are accepted.

        Raises:
            EnrollmentRejected: If the proof is invalid, or the renewal is not allowed or is rate-limited.
            ClientRejected: If the new certificate would not be accepted.
            CaUnavailable: If the CA cannot be used.
            JournalError: If the audit entry cannot be written.
        """
        identity, own_domain = client.identity, self._issuer.own_domain
        if identity.domain != own_domain:
            # This controller also accepts certificates from downstream domains, but reissuing them with its own CA
            # would widen their scope.
            raise EnrollmentRejected(
                "RENEWAL_WRONG_DOMAIN",
                f"the certificate of {identity.principal} was issued by domain {identity.domain}, but "
                f"this controller serves {own_domain}; renew it with the issuing domain's controller",
                domain=own_domain,
            )
        if user_lifetime is None and identity.kind not in (Kind.NODE, Kind.RELAY):
            raise EnrollmentRejected(
                "RENEWAL_NOT_A_MACHINE",
                f"{identity.principal} is not a node or relay; renew user certificates with `souverixctl auth renew`",
            )
        current_certificate = parse_pem(client.leaf)[0]
        if not is_valid_proof(current_certificate, nonce, request, signature):
            raise EnrollmentRejected(
                "RENEWAL_PROOF_INVALID",
                f"the renewal request for {identity.principal} is not signed with the current certificate's key",
            )
        key = parse_csr_key(request)

        def check_allowed() -> None:
            if identity.kind is not Kind.USER:
                check_not_superseded(self._replica.state, client)
                self._check_keeps_bound_key(client, key)
            self._check_rate(identity.principal)

        check_allowed()
        leaf = await self._issuer.renew(key, current_certificate, user_lifetime)
        check_allowed()  # Check again, because other RPCs may have run while a PKCS#11 token was signing.
        self._authenticator.authenticate_der(to_der(leaf))
        record = caller._replace(principal=identity.principal).audit_record(
            action,
            resource=f"domains/{identity.domain}/{identity.kind}s/{identity.name}",
            details={"fingerprint": fingerprint(leaf), "replaces": client.fingerprint},
        )
        # Omitted for machines, which renew often; `details` has the same information.
        if identity.kind is Kind.USER:
            record.changes.add(field="fingerprint", old_value=client.fingerprint, new_value=fingerprint(leaf))
        journal = self._replica.journal()
        # Count the certificate before awaiting the commit, so that concurrent RPCs cannot exceed the rate limit.
        self._rate_limiter.record(identity.principal, time.monotonic())
        await journal.submit(lambda proposal: write_audit(proposal, record, domain=identity.domain))
        return self._issuer.to_message(leaf)

    def _check_keeps_bound_key(self, client: ClientIdentity, key: EllipticCurvePublicKey) -> None:
        """Raises `EnrollmentRejected` if a TPM-bound node requests a certificate for a different key."""
        node = client.identity.name
        binding = binding_if_active(read_binding_record(self._replica.state, node, client.domain))
        if binding is not None and encode_ec_point(key) != binding.tls_key:
            raise EnrollmentRejected(
                "RENEWAL_KEY_NOT_BOUND",
                f"node {node} is bound to a TPM, so its certificate can only be renewed for the same key",
                subject=f"nodes/{node}",
            )

    def _check_rate(self, principal: str) -> None:
        wait_s = self._rate_limiter.wait_s(principal, time.monotonic())
        if wait_s > 0:
            raise EnrollmentRejected(
                "RENEWAL_TOO_EARLY",
                f"too many certificates issued to {principal} (burst limit {ISSUES_BURST}); retry in {wait_s:.0f}s",
            )


class RenewalService(ServicePart):
    """Implements the RenewalService RPCs. All requests are rejected if `issuer` is None."""

    def __init__(
        self,
        own_domain: str,
        issuer: Issuer | None,
        authenticator: CertificateAuthenticator | None,
        renewals: CertificateRenewals | None,
    ) -> None:
        self._own_domain = own_domain
        self._issuer = issuer
        self._authenticator = authenticator
        self._renewals = renewals

    async def renew_certificate(
        self, request: renewal_pb2.RenewCertificateRequest, caller: Caller
    ) -> renewal_pb2.RenewCertificateResponse:
        """Issues a certificate for the same identity and a new key.

        Raises `EnrollmentRejected` if renewal is not due yet, or `ServiceError` if this controller has no CA.
        """
        if self._issuer is None or self._authenticator is None or self._renewals is None:
            raise no_ca_error(self._own_domain)
        client = self._authenticator.authenticate_der(request.certificate)
        _check_requester(client, get_current_client())
        self._renewals.check_due(client)
        issued_certificate = await self._renewals.issue(
            client, b"", request.request, request.signature, "certificate.renewed", caller
        )
        return renewal_pb2.RenewCertificateResponse(issued=issued_certificate)


def check_not_superseded(state_view: StateView, client: ClientIdentity) -> None:
    """Raises `EnrollmentRejected` if the node has been re-enrolled since the client's certificate was issued."""
    identity = client.identity
    latest_certificate = read_issued_certificate(state_view, identity.domain, identity.name)
    if latest_certificate and client.not_before < parse_der(latest_certificate).not_valid_before_utc:
        raise EnrollmentRejected(
            "RENEWAL_SUPERSEDED",
            f"{identity.name} was re-enrolled after this certificate was issued; if this is the "
            "correct machine, enroll it again with a new join token",
            subject=f"nodes/{identity.name}",
        )


def no_ca_error(domain: str) -> ServiceError:
    """Builds the error for a renewal request to a controller that has no CA."""
    # Use UNIMPLEMENTED, which is not audited as a rejection: in a domain whose certificates are managed manually, every
    # machine still makes this request.
    return ServiceError(
        grpc.StatusCode.UNIMPLEMENTED,
        "CA_UNAVAILABLE",
        f"this controller has no CA for domain {domain}; renew the certificate manually (souverixctl "
        "pki issue --replace) or configure [ca]",
        {"domain": domain},
    )


def parse_csr_key(request: bytes) -> EllipticCurvePublicKey:
    """Returns the public key from a CSR. Raises `CertificateRequestRejected` if the CSR is invalid."""
    try:
        return verify_csr(request)
    except CertificateRejected as error:
        raise CertificateRequestRejected(error) from error


def _check_requester(client: ClientIdentity, requester: ClientIdentity | None) -> None:
    """Raises `ClientRejected` unless the requester is the certificate's owner or a relay in the same domain."""
    subject, requester_identity = client.identity, requester.identity if requester is not None else None
    is_relayed = requester_identity is not None and (requester_identity.kind, requester_identity.domain) == (
        Kind.RELAY,
        subject.domain,
    )
    if requester_identity != subject and not is_relayed:
        requester_name = (
            requester_identity.principal if requester_identity is not None else "a client without a certificate"
        )
        raise ClientRejected(
            grpc.StatusCode.PERMISSION_DENIED,
            "IDENTITY_MISMATCH",
            f"{requester_name} is not allowed to renew the certificate of {subject.principal}",
        )


class UserRenewal(ServicePart):
    """Implements the RenewUserCertificate RPC. All requests are rejected if `renewals` is None.

    Revoked certificates and users without a role are rejected before the handler runs.
    """

    def __init__(
        self, replica: Replica, authenticator: CertificateAuthenticator | None, renewals: CertificateRenewals | None
    ) -> None:
        super().__init__(replica)
        self._authenticator = authenticator
        self._renewals = renewals

    async def renew_user_certificate(
        self, request: enrollment_pb2.RenewUserCertificateRequest, caller: Caller
    ) -> enrollment_pb2.RenewUserCertificateResponse:
        """Renews the caller's user certificate with a new key.

        Raises `EnrollmentRejected` if the renewal is not allowed, or `ServiceError` if this controller has no CA.
        """
        if self._authenticator is None or self._renewals is None:
            raise no_ca_error(self._own_domain)
        client = get_current_client()
        if client is None or client.identity.kind is not Kind.USER:
            raise EnrollmentRejected("RENEWAL_NOT_A_USER", f"{caller.principal} did not present a user certificate")
        self._renewals.check_due(client)
        # A renewal would escape a revocation by serial number, and outlast one that expires with the certificate.
        caller.require_restore_proof("renew a user certificate")
        ca_certificates = self._authenticator.trusted_cas(client.domain)
        lifetime = _get_renewal_lifetime(parse_pem(client.leaf)[0], [ca.not_valid_after_utc for ca in ca_certificates])
        issued_certificate = await self._renewals.issue(
            client, b"", request.request, request.signature, "certificate.renewed", caller, lifetime
        )
        return enrollment_pb2.RenewUserCertificateResponse(certificates=issued_certificate.certificates)


def _get_renewal_lifetime(leaf: x509.Certificate, ca_expiry_times: list[datetime]) -> timedelta:
    """Returns a certificate's original lifetime, or the default lifetime if its CA's expiry shortened it."""
    if leaf.not_valid_after_utc in ca_expiry_times:
        return LEAF_LIFETIMES[Kind.USER]
    return leaf.not_valid_after_utc - issue_time(leaf)
