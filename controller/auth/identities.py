"""Caller identities verified from a certificate or a token."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import ClassVar

from controller.fleet.revocation.targets import CertificateRef
from souverix.internal.v1.records_pb2 import IssuerCertificate
from souverix.trust.ca import BACKDATE_MARGIN
from souverix.trust.identity import Identity
from souverix.trust.lineage import Lineage


@dataclass(frozen=True, slots=True)
class ClientIdentity:
    """The identity and validity period from a verified client certificate."""

    identity: Identity
    fingerprint: str
    #: The certificate, in PEM.
    leaf: bytes = field(repr=False)
    not_before: datetime
    not_after: datetime
    #: The certificate and its intermediate CAs, excluding the root.
    issued_chain: tuple[CertificateRef, ...] = ()
    #: The renewal history recorded in the certificate, if any.
    lineage: Lineage | None = None
    #: SHA-256 of the key that signed the certificate. Empty if only `key_proof` can authenticate the client.
    issuer_key: bytes = b""
    #: The unverified signing key proof from a controller's request metadata (`controller.auth.key_proofs`).
    key_proof: bytes = field(default=b"", repr=False)
    #: Always empty, because only tokens carry groups.
    groups: ClassVar[tuple[str, ...]] = ()

    @property
    def renewed_from(self) -> tuple[bytes, ...]:
        """The SHA-256 digests of this certificate's predecessors, newest first."""
        return self.lineage.renewed_from if self.lineage is not None else ()

    @property
    def issue_time(self) -> datetime:
        """When the certificate was issued. This is later than `not_before`, which is backdated."""
        return (self.lineage.lifetime_start if self.lineage else self.not_before) + BACKDATE_MARGIN

    @property
    def lineage_start_s(self) -> int:
        """When the first certificate in the renewal lineage was issued, in seconds since the epoch."""
        start_time = self.lineage.lineage_start if self.lineage is not None else self.not_before
        return int((start_time + BACKDATE_MARGIN).timestamp())

    @property
    def principal(self) -> str:
        """The principal, such as `user:alice`."""
        return self.identity.principal

    @property
    def domain(self) -> str:
        """The domain whose CA issued the certificate. The client has no permissions outside its subtree."""
        return self.identity.domain

    def to_issuer_certificate(self) -> IssuerCertificate:
        """Returns the identifiers that a command or job records, so that a later revocation can stop it."""
        chain = [
            IssuerCertificate.Link(
                domain=link.domain,
                fingerprint=bytes.fromhex(link.fingerprint),
                serial_number=bytes.fromhex("0" * (len(link.serial) % 2) + link.serial),
            )
            for link in self.issued_chain
        ]
        return IssuerCertificate(
            principal=self.principal,
            chain=chain,
            renewed_from=self.renewed_from,
            lineage_start_time={"seconds": self.lineage_start_s},
            ca_key_hash=self.issuer_key,
        )


@dataclass(frozen=True, slots=True)
class TokenIdentity:
    """The identity from a verified OIDC token."""

    #: For example `oidc:alice@corp`.
    principal: str
    #: For example `group:noc@corp`.
    groups: tuple[str, ...]
    issuer: str
    not_after: datetime
    #: Domain of the controller that accepted the token. The client has no permissions outside its subtree.
    domain: str
    token: str = field(repr=False)


#: The identity of an authenticated caller.
VerifiedIdentity = ClientIdentity | TokenIdentity
