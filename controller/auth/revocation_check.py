"""Rejects clients whose certificates are revoked according to `controller.fleet.revocation`."""

from datetime import UTC, datetime

import grpc

from controller.auth.active_calls import ClientRejected
from controller.auth.identities import ClientIdentity
from controller.fleet.revocation.entries import RevocationEntry, Revocations
from souverix.trust.errors import Reason


class RevocationCheck:
    """Checks a replica's clients against the revocation list."""

    def __init__(self, revocations: Revocations) -> None:
        self._revocations = revocations

    def check(self, client: ClientIdentity) -> None:
        """Raises `ClientRejected` if the client's certificate, a predecessor or a CA in its chain is revoked.

        A revocation normally expires with its certificate. Expired certificates can be presented for recovery, so they
        are also checked against expired revocations.
        """
        identity = client.identity
        has_expired = client.not_after.timestamp() * 1000 <= self._revocations.now_ms()
        entry = self._revocations.find(
            client.issued_chain,
            identity.domain,
            identity.principal,
            client.lineage_start_s,
            client.renewed_from,
            include_expired=has_expired,
        )
        if entry is not None:
            is_direct = any(entry.key in certificate.keys for certificate in client.issued_chain)
            raise ClientRejected(
                grpc.StatusCode.UNAUTHENTICATED,
                Reason.REVOKED.value,
                f"the certificate of {identity.principal} in domain {identity.domain} "
                f"{format_revocation(entry, renewed=not is_direct)}",
                {"revocation": f"domains/{entry.domain}/{entry.subject}"},
            )


def format_revocation(entry: RevocationEntry, *, renewed: bool) -> str:
    """Formats a revocation's time, author and reason. `renewed` means that a predecessor certificate was revoked."""
    revoke_time = datetime.fromtimestamp(entry.revoke_ms / 1000, UTC)
    description = "was renewed from a certificate that was revoked" if renewed else "was revoked"
    if entry.issued_before_s is not None:
        cutoff = datetime.fromtimestamp(entry.issued_before_s, UTC)
        description = f"was revoked (with all certificates first issued before {cutoff:%Y-%m-%dT%H:%M:%SZ})"
    return f"{description} at {revoke_time:%Y-%m-%dT%H:%M:%SZ} by {entry.revoked_by}: {entry.reason}"
