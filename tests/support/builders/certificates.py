"""Real CAs and certificates for a small federation, created once per test run."""

import itertools
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509

from souverix.trust.ca import IssuingCa, ServerNames, new_root
from souverix.trust.files import TrustFiles, write_identity, write_roots
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, to_pem

TRUST_DOMAIN = "souverix.test"

#: Domain -> its parent: global > region-a > two zones; region-b > one zone.
TREE = {
    "global": "",
    "region-a": "global",
    "edge-zone-a1": "region-a",
    "edge-zone-a2": "region-a",
    "region-b": "global",
    "edge-zone-b1": "region-b",
}

ON_LOOPBACK = ServerNames(dns=(), ip=("127.0.0.1", "::1"))


def create_child_ca(above: IssuingCa, domain: str, at: datetime, generation: int = 0) -> IssuingCa:
    """Creates a child domain's CA."""
    key = new_tls_key()
    return IssuingCa(key, (above.issue_ca(key.public_key(), domain, at, generation=generation), *above.certificates))


class CertificateTree:
    """A root CA, a CA for each domain, and leaf certificates in subdirectories of `directory`."""

    def __init__(self, directory: Path, domains: Mapping[str, str] = TREE) -> None:
        self.made_at = datetime.now(UTC)
        self._directory = directory
        self._numbers = itertools.count(1)
        root_domain = next(domain for domain, parent in domains.items() if not parent)
        self.root = new_root(new_tls_key(), TRUST_DOMAIN, root_domain, self.made_at)
        self.authorities: dict[str, IssuingCa] = {}
        for domain, parent in domains.items():
            above = self.authorities[parent] if parent else self.root
            self.authorities[domain] = create_child_ca(above, domain, self.made_at)

    def leaf(
        self,
        domain: str,
        kind: Kind,
        name: str,
        *,
        at: datetime | None = None,
        lifetime: timedelta | None = None,
        into: Path | None = None,
        authority: IssuingCa | None = None,
        renewed_from: x509.Certificate | None = None,
    ) -> TrustFiles:
        """Issues a certificate and returns its files. `authority` is by default the domain's own. Replaces the files
        in `into`.
        """
        issuer = authority or self.authorities[domain]
        key = new_tls_key()
        servers = ON_LOOPBACK if kind in (Kind.CONTROLLER, Kind.RELAY) else None
        certificate = issuer.issue(
            key.public_key(),
            kind,
            name,
            at or self.made_at,
            lifetime=lifetime,
            servers=servers,
            renewed_from=renewed_from,
        )
        directory = into or self._directory / f"{next(self._numbers)}-{domain}-{kind}-{name}"
        directory.mkdir(parents=True, exist_ok=True)
        write_identity(directory, to_pem(key), (certificate, *issuer.intermediates))
        write_roots(directory, self.root.certificates)
        return TrustFiles.in_directory(directory)

    def controller(self, domain: str) -> TrustFiles:
        """Returns the files of a domain's controller."""
        return self.leaf(domain, Kind.CONTROLLER, f"{domain}-control")
