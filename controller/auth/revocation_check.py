"""Refuses revoked clients. `controller.fleet.revocation` decides who is revoked."""

from __future__ import annotations

from datetime import UTC, datetime

import grpc

from controller.auth.active_calls import ClientRefused
from controller.auth.identities import ClientIdentity
from controller.fleet.revocation.entries import Entry, Revocations
from souverix.trust.errors import Reason


class RevocationCheck:
    """Checks the clients of one replica against the revocations."""

    def __init__(self, revocations: Revocations) -> None:
        self._revocations = revocations

    def check(self, client: ClientIdentity) -> None:
        """Raises `ClientRefused` if a certificate that the client relies on is revoked.

        A revocation normally ends when the revoked certificate expires. For an expired certificate, which may be
        presented to recover it, ended revocations count as well.
        """
        identity = client.identity
        has_expired = client.not_after.timestamp() * 1000 <= self._revocations.now_ms()
        entry = self._revocations.find(
            client.issued_chain,
            identity.domain,
            identity.principal,
            client.began_s,
            client.renewed_from,
            ever=has_expired,
        )
        if entry is not None:
            is_direct = any(entry.key in each.keys for each in client.issued_chain)
            raise ClientRefused(
                grpc.StatusCode.UNAUTHENTICATED,
                Reason.REVOKED.value,
                f"the certificate of {identity.principal} of domain {identity.domain} "
                f"{format_revocation(entry, renewed=not is_direct)}",
                {"revocation": f"domains/{entry.domain}/{entry.subject}"},
            )


def format_revocation(entry: Entry, *, renewed: bool) -> str:
    """Formats a revocation's time, author and reason. `renewed`: an ancestor of the certificate was revoked."""
    at = datetime.fromtimestamp(entry.revoke_ms / 1000, UTC)
    verdict = "was renewed from one that was revoked" if renewed else "was revoked"
    if entry.issued_before_s is not None:
        before = datetime.fromtimestamp(entry.issued_before_s, UTC)
        verdict = (
            f"is older than {before:%Y-%m-%dT%H:%M:%SZ}, or was renewed from one that is, and was revoked with all "
            "such"
        )
    return f"{verdict} at {at:%Y-%m-%dT%H:%M:%SZ} by {entry.by}: {entry.reason}"
