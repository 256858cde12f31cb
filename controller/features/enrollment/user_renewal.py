"""Lets users renew their own certificates. Revoked certificates and users without a role are rejected earlier."""

from __future__ import annotations

from datetime import datetime, timedelta

from cryptography import x509

from controller.auth.caller import Caller
from controller.auth.client_identity import CertificateAuthenticator, current_client
from controller.features.enrollment.renewal import CertificateRenewals, no_ca_error
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.replica.replica import Replica
from controller.rpc.services import ServicePart
from souverix.trust.authority import LEAF_LIFETIMES, issue_time
from souverix.trust.certificates import parse_pem
from souverix.trust.identity import Kind
from souverix.v1 import enrollment_pb2


class UserRenewal(ServicePart):
    """Implements the RenewUserCertificate RPC. All requests are rejected if `renewals` is None."""

    def __init__(
        self,
        replica: Replica,
        authenticator: CertificateAuthenticator | None,
        renewals: CertificateRenewals | None,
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
        client = current_client()
        if client is None or client.identity.kind is not Kind.USER:
            raise EnrollmentRejected(
                "RENEWAL_NOT_A_USER", f"{caller.principal} did not present a user certificate"
            )
        self._renewals.check_due(client)
        ca_certificates = self._authenticator.authorities_of(client.domain)
        lifetime = _renewal_lifetime(
            parse_pem(client.leaf)[0], [ca.not_valid_after_utc for ca in ca_certificates]
        )
        issued = await self._renewals.issue(
            client,
            b"",
            request.request,
            request.signature,
            "certificate.renewed",
            caller,
            lifetime,
        )
        return enrollment_pb2.RenewUserCertificateResponse(certificates=issued.certificates)


def _renewal_lifetime(leaf: x509.Certificate, ca_expiry_times: list[datetime]) -> timedelta:
    """Returns a certificate's original lifetime, or the default lifetime if its CA's expiry shortened it."""
    if leaf.not_valid_after_utc in ca_expiry_times:
        return LEAF_LIFETIMES[Kind.USER]
    return leaf.not_valid_after_utc - issue_time(leaf)
