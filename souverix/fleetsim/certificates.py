"""Certificates of simulated nodes. The domain's authority issues them, in memory, when they are needed.

For tests and demonstrations only: a real agent must never have an authority's key.
"""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

from souverix.node.errors import SettingsInvalid
from souverix.trust.authority import Authority
from souverix.trust.errors import CertificateRefused, TrustError
from souverix.trust.files import Credentials, read_authority
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key


class SimulatedCertificates:
    """The certificates of one domain's simulated nodes. Raises SettingsInvalid if the authority cannot be used."""

    def __init__(self, authority: Path) -> None:
        try:
            self._authority: Authority = read_authority(authority, None, datetime.now(UTC))
        except (TrustError, CertificateRefused) as error:
            raise SettingsInvalid(f"authority: {error}") from error
        self._issued: dict[tuple[Kind, str], Credentials] = {}

    def of(self, name: str, kind: Kind = Kind.NODE) -> Credentials:
        """The certificate of a node or user, which is renewed after half of its lifetime."""
        now = datetime.now(UTC)
        current = self._issued.get((kind, name))
        if current is not None:
            begun, ends = current.leaf.not_valid_before_utc, current.leaf.not_valid_after_utc
            if now < begun + (ends - begun) / 2:
                return current
        key = new_tls_key()
        leaf = self._authority.issue(key.public_key(), kind, name, now)
        chain = (leaf, *self._authority.intermediates)
        fresh = Credentials(key, chain, self._authority.certificates[-1:])
        self._issued[kind, name] = fresh
        return fresh
