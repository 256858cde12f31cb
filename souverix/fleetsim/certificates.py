"""Issues certificates for simulated nodes on demand, in memory, using the domain CA.

For tests and demos only: a real agent must never have access to a CA key.
"""

from datetime import UTC, datetime
from pathlib import Path

from souverix.node.errors import SettingsInvalid
from souverix.trust.ca import MAX_LEAF_LIFETIME, IssuingCa
from souverix.trust.errors import CertificateRejected, TrustError
from souverix.trust.files import Credentials, read_ca
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key


class SimulatedCertificates:
    """The certificates for one domain's simulated nodes. Raises SettingsInvalid if the CA cannot be loaded."""

    def __init__(self, ca_dir: Path) -> None:
        try:
            self._ca: IssuingCa = read_ca(ca_dir, None, datetime.now(UTC))
        except (TrustError, CertificateRejected) as error:
            raise SettingsInvalid(f"failed to load the CA: {error}") from error
        self._issued_credentials: dict[tuple[Kind, str], Credentials] = {}

    def get_or_issue(self, name: str, kind: Kind = Kind.NODE) -> Credentials:
        """Returns the credentials for a node or user, reissuing them once half of their lifetime has passed."""
        now = datetime.now(UTC)
        current = self._issued_credentials.get((kind, name))
        if current is not None:
            not_before, not_after = current.leaf.not_valid_before_utc, current.leaf.not_valid_after_utc
            if now < not_before + (not_after - not_before) / 2:
                return current
        key = new_tls_key()
        # A simulated node presents a new certificate only when it reconnects, so a short one would expire in use.
        leaf = self._ca.issue(key.public_key(), kind, name, now, lifetime=MAX_LEAF_LIFETIME)
        chain = (leaf, *self._ca.intermediates)
        credentials = Credentials(key, chain, self._ca.certificates[-1:])
        self._issued_credentials[kind, name] = credentials
        return credentials
