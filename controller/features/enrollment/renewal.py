"""RenewalService: machines renew a certificate that is still valid. `Renewals` also replaces expired ones."""

from __future__ import annotations

import time
from datetime import timedelta

import grpc
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey

from controller.auth.active_calls import ClientRejected
from controller.auth.caller import Caller
from controller.auth.client_identity import CertificateAuthenticator, current_client
from controller.auth.identities import ClientIdentity
from controller.errors.exceptions import ServiceError
from controller.features.enrollment.attempts import Attempts
from controller.fleet.attestation.bindings import (
    binding_if_active,
    encode_ec_point,
    read_binding_record,
)
from controller.fleet.audit.entries import write_audit
from controller.fleet.enrollment.enrollments import read_issued_certificate
from controller.fleet.enrollment.errors import CertificateRequestRejected, EnrollmentRejected
from controller.fleet.facts import Facts
from controller.pki.issuing import Issuer
from controller.replica.replica import Replica
from controller.rpc.services import ServicePart
from souverix.agent.v1 import join_pb2, renewal_pb2
from souverix.trust.authority import RENEWABLE_AT, renewal_time, verify_csr
from souverix.trust.certificates import fingerprint, parse_der, parse_pem, to_der
from souverix.trust.errors import CertificateRefused
from souverix.trust.identity import Kind
from souverix.trust.renewal import is_proven

#: Certificates that one machine may get: at once, and then per second (one in ten minutes). On a bad link
#: some answers may be lost. A machine that asks more often is faulty, and each certificate adds an audit
#: entry.
ISSUES_BURST = 6
ISSUES_PER_S = 1 / 600
#: Short-lived certificates raise that rate, so that their regular renewals are never rejected.
ISSUES_PER_LIFETIME = 3


class Renewals:
    """Issues replacement certificates: checks the proof of the old key, limits the rate, and writes the audit entry."""

    def __init__(
        self, replica: Replica, issuer: Issuer, authenticator: CertificateAuthenticator
    ) -> None:
        self._replica = replica
        self._issuer = issuer
        self._authenticator = authenticator
        regular_per_s = ISSUES_PER_LIFETIME / issuer.machine_life.total_seconds()
        self._issues = Attempts(max(ISSUES_PER_S, regular_per_s), ISSUES_BURST)

    def check_due(self, client: ClientIdentity) -> None:
        """Raises `EnrollmentRejected` if a certificate is too young to be renewed.

        A certificate lists only its last predecessors. So quick renewals would shake off a revocation.
        """
        certificate = parse_pem(client.leaf)[0]
        due = renewal_time(certificate, RENEWABLE_AT)
        if self._issuer.now() < due and not self._issuer.has_replaced(certificate):
            raise EnrollmentRejected(
                "RENEWAL_TOO_EARLY",
                f"the certificate of {client.identity.principal} may be renewed from {due:%Y-%m-%dT%H:%M:%SZ} on",
            )

    async def issue(
        self,
        client: ClientIdentity,
        nonce: bytes,
        request: bytes,
        signature: bytes,
        action: str,
        caller: Caller,
        user_life: timedelta | None = None,
    ) -> join_pb2.IssuedCertificate:
        """Returns a certificate for the same identity and the key in the request. Audits it as `action`.

        `user_life` is the lifetime for a user. Without it, only machines get a certificate.
        Raises `EnrollmentRejected`, `ClientRejected`, `AuthorityNotHeld`, and the errors of the journal.
        """
        identity, own_domain = client.identity, self._issuer.own_domain
        if identity.domain != own_domain:
            # Certificates of domains below are known here, too. Issued here, they would be valid in a
            # larger scope.
            raise EnrollmentRejected(
                "RENEWAL_WRONG_DOMAIN",
                f"the certificate of {identity.principal} is of domain {identity.domain}, and this is the controller "
                f"of {own_domain}; ask that domain's",
                domain=own_domain,
            )
        if user_life is None and identity.kind not in (Kind.NODE, Kind.RELAY):
            raise EnrollmentRejected(
                "RENEWAL_NOT_A_MACHINE",
                f"{identity.principal} is no machine; users renew with `souverixctl auth renew`",
            )
        current = parse_pem(client.leaf)[0]
        if not is_proven(current, nonce, request, signature):
            raise EnrollmentRejected(
                "RENEWAL_PROOF_INVALID",
                f"the signature is not by the key of the certificate of {identity.principal}",
            )
        key = key_in(request)

        def check() -> None:
            if identity.kind is not Kind.USER:
                check_not_superseded(self._replica.state, client)
                self._check_keeps_bound_key(client, key)
            self._check_rate(identity.principal)

        check()
        leaf = await self._issuer.renew(key, current, user_life)
        check()  # Other calls went on while a PKCS#11 token signed.
        self._authenticator.of_presented(to_der(leaf))
        record = caller._replace(principal=identity.principal).audit_record(
            action,
            resource=f"domains/{identity.domain}/{identity.kind}s/{identity.name}",
            details={"fingerprint": fingerprint(leaf), "replaces": client.fingerprint},
        )
        if identity.kind is Kind.USER:  # Machines renew often, and `details` has the same.
            record.changes.add(
                field="fingerprint", old_value=client.fingerprint, new_value=fingerprint(leaf)
            )
        journal = self._replica.journal()
        # Count before waiting for the commit, so that parallel calls cannot exceed the rate.
        self._issues.note(identity.principal, time.monotonic())
        await journal.submit(lambda proposal: write_audit(proposal, record, domain=identity.domain))
        return self._issuer.answer(leaf)

    def _check_keeps_bound_key(self, client: ClientIdentity, key: EllipticCurvePublicKey) -> None:
        node = client.identity.name
        binding = binding_if_active(read_binding_record(self._replica.state, node, client.domain))
        if binding is not None and encode_ec_point(key) != binding.tls_key:
            raise EnrollmentRejected(
                "RENEWAL_KEY_NOT_BOUND",
                f"the keys of {node} are in its TPM, so its certificate is renewed only for the same key",
                subject=f"nodes/{node}",
            )

    def _check_rate(self, principal: str) -> None:
        wait_s = self._issues.wait_s(principal, time.monotonic())
        if wait_s > 0:
            raise EnrollmentRejected(
                "RENEWAL_TOO_EARLY",
                f"{principal} was issued {ISSUES_BURST} certificates in a row; the next one in {wait_s:.0f} s",
            )


class RenewalService(ServicePart):
    """The service of one replica. Without an issuer it renews nothing."""

    def __init__(
        self,
        own_domain: str,
        issuer: Issuer | None,
        authenticator: CertificateAuthenticator | None,
        renewals: Renewals | None,
    ) -> None:
        self._own_domain = own_domain
        self._issuer = issuer
        self._authenticator = authenticator
        self._renewals = renewals

    async def renew_certificate(
        self, request: renewal_pb2.RenewCertificateRequest, caller: Caller
    ) -> renewal_pb2.RenewCertificateResponse:
        """Issues a certificate for the same identity and a new key.

        Raises `EnrollmentRejected` if renewal is not due yet, and `ServiceError` if this controller holds no authority.
        """
        if self._issuer is None or self._authenticator is None or self._renewals is None:
            raise no_authority(self._own_domain)
        client = self._authenticator.of_presented(request.certificate)
        _check_requester(client, current_client())
        self._renewals.check_due(client)
        issued = await self._renewals.issue(
            client,
            b"",
            request.request,
            request.signature,
            "certificate.renewed",
            caller,
        )
        return renewal_pb2.RenewCertificateResponse(issued=issued)


def check_not_superseded(facts: Facts, client: ClientIdentity) -> None:
    """Raises `EnrollmentRejected` if the machine was replaced by a new enrollment but still has its key."""
    identity = client.identity
    last = read_issued_certificate(facts, identity.domain, identity.name)
    if last and client.not_before < parse_der(last).not_valid_before_utc:
        raise EnrollmentRejected(
            "RENEWAL_SUPERSEDED",
            f"{identity.name} was enrolled anew after this certificate was made; if this is the right machine, "
            "have a token made for it",
            subject=f"nodes/{identity.name}",
        )


def no_authority(domain: str) -> ServiceError:
    """Returns the error of a controller that cannot renew certificates."""
    # UNIMPLEMENTED is not audited as a refusal. Where certificates are renewed by files, every
    # machine makes this call, and the caller does nothing wrong.
    return ServiceError(
        grpc.StatusCode.UNIMPLEMENTED,
        "CA_UNAVAILABLE",
        f"this controller holds no certificate authority of {domain}; renew by files "
        "(souverixctl pki issue --replace), or configure [ca]",
        {"domain": domain},
    )


def key_in(request: bytes) -> EllipticCurvePublicKey:
    """Returns the key in a certificate request. Raises `CertificateRequestRejected`."""
    try:
        return verify_csr(request)
    except CertificateRefused as error:
        raise CertificateRequestRejected(error) from error


def _check_requester(client: ClientIdentity, requester: ClientIdentity | None) -> None:
    """Raises `ClientRejected` unless the machine itself asks for the renewal, or a relay of its domain does."""
    subject, requester_identity = (
        client.identity,
        requester.identity if requester is not None else None,
    )
    relayed = requester_identity is not None and (
        requester_identity.kind,
        requester_identity.domain,
    ) == (Kind.RELAY, subject.domain)
    if requester_identity != subject and not relayed:
        requester_name = (
            requester_identity.principal
            if requester_identity is not None
            else "somebody without a certificate"
        )
        raise ClientRejected(
            grpc.StatusCode.PERMISSION_DENIED,
            "IDENTITY_MISMATCH",
            f"{requester_name} asks for a certificate of {subject.principal}",
        )
