"""People renew their own certificates. The call has been refused before if one is revoked, or its owner has no role."""

from __future__ import annotations

from datetime import datetime, timedelta

from cryptography import x509

from controller.auth.caller import Caller
from controller.auth.client_identity import CertificateAuthenticator, current_client
from controller.features.enrollment.renewal import Renewals, no_authority
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.replica.replica import Replica
from controller.rpc.services import ServicePart
from souverix.trust.authority import LEAF_LIFETIMES, issue_time
from souverix.trust.certificates import parse_pem
from souverix.trust.identity import Kind
from souverix.v1 import enrollment_pb2


class UserRenewal(ServicePart):
    """The method of one replica. Without `renewals`, it renews nothing."""

    def __init__(
        self,
        replica: Replica,
        authenticator: CertificateAuthenticator | None,
        renewals: Renewals | None,
    ) -> None:
        super().__init__(replica)
        self._authenticator = authenticator
        self._renewals = renewals

    async def renew_user_certificate(
        self, request: enrollment_pb2.RenewUserCertificateRequest, caller: Caller
    ) -> enrollment_pb2.RenewUserCertificateResponse:
        """Issues a certificate for the caller and a new key. Raises `EnrollmentRejected`, `ServiceError`."""
        if self._authenticator is None or self._renewals is None:
            raise no_authority(self._own_domain)
        client = current_client()
        if client is None or client.identity.kind is not Kind.USER:
            raise EnrollmentRejected(
                "RENEWAL_NOT_A_USER", f"{caller.principal} has not shown the certificate of a user"
            )
        self._renewals.check_due(client)
        authorities = self._authenticator.authorities_of(client.domain)
        life = _lifetime(
            parse_pem(client.leaf)[0], [each.not_valid_after_utc for each in authorities]
        )
        issued = await self._renewals.issue(
            client,
            b"",
            request.request,
            request.signature,
            "certificate.renewed",
            caller,
            life,
        )
        return enrollment_pb2.RenewUserCertificateResponse(certificates=issued.certificates)


def _lifetime(leaf: x509.Certificate, ends_of_authorities: list[datetime]) -> timedelta:
    """Returns the lifetime that was chosen for a certificate; the default if the end of its authority has cut it."""
    if leaf.not_valid_after_utc in ends_of_authorities:
        return LEAF_LIFETIMES[Kind.USER]
    return leaf.not_valid_after_utc - issue_time(leaf)
