"""The identities that a certificate or a token proves."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime
from typing import ClassVar

from controller.fleet.revocation.targets import Issued
from souverix.trust.authority import BACKDATED
from souverix.trust.identity import Identity
from souverix.trust.lineage import Lineage


@dataclass(frozen=True, slots=True)
class ClientIdentity:
    """The identity that a certificate proves, and the certificate's validity."""

    identity: Identity
    fingerprint: str
    #: The certificate, in PEM.
    leaf: bytes = field(repr=False)
    not_before: datetime
    not_after: datetime
    #: The certificate and the authorities above it, without the root.
    issued_chain: tuple[Issued, ...] = ()
    #: The earlier certificates that this one was renewed from, as far as it names them.
    lineage: Lineage | None = None
    #: SHA-256 of the key that signed the certificate.
    issuer_key: bytes = b""
    #: What a controller has sent with its call (`controller.auth.key_proofs`), unchecked.
    key_proofs: tuple[bytes, ...] = field(default=(), repr=False)
    #: Certificates name no groups.
    groups: ClassVar[tuple[str, ...]] = ()

    @property
    def renewed_from(self) -> tuple[bytes, ...]:
        """SHA-256 of the certificates that this one was renewed from, the latest first."""
        return self.lineage.renewed_from if self.lineage is not None else ()

    @property
    def issue_time(self) -> datetime:
        """When this certificate was issued. It is valid from an earlier time."""
        return (self.lineage.life_began if self.lineage else self.not_before) + BACKDATED

    @property
    def began_s(self) -> int:
        """When the first certificate of this line of renewals was issued, in seconds since the epoch."""
        first = self.lineage.began if self.lineage is not None else self.not_before
        return int((first + BACKDATED).timestamp())

    @property
    def principal(self) -> str:
        """The principal, such as `user:alice`."""
        return self.identity.principal

    @property
    def domain(self) -> str:
        """Domain whose authority issued the certificate. The client has no permissions outside its subtree."""
        return self.identity.domain


@dataclass(frozen=True, slots=True)
class TokenIdentity:
    """The identity that an OIDC token proves."""

    #: For example `oidc:alice@corp`.
    principal: str
    #: For example `group:noc@corp`.
    groups: tuple[str, ...]
    issuer: str
    not_after: datetime
    #: Domain of the controller that accepted the token. The client has no permissions outside its subtree.
    domain: str
    token: str = field(repr=False)


#: What authenticates a caller.
VerifiedIdentity = ClientIdentity | TokenIdentity
