"""The certificates of a local federation: a root CA, a CA for each domain, and leaves for all processes.

The directories have the layout of `souverixctl pki`. The root's private key is kept in memory only.
"""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from souverix.trust.ca import IssuingCa, ServerNames, new_root
from souverix.trust.certificates import fingerprint
from souverix.trust.certificates import to_pem as certificates_to_pem
from souverix.trust.channels import ClientTls
from souverix.trust.files import ROOTS_FILE, TrustFiles, add_roots, read_roots, write_ca, write_file, write_identity
from souverix.trust.identity import Kind, get_domain_dns_name
from souverix.trust.keys import new_tls_key, to_pem

TRUST_DOMAIN = "souverix.local"

#: All processes listen on loopback. Proxies in between have other ports.
ON_LOOPBACK = ServerNames(ip=("127.0.0.1",))


#: The CAs are backdated by this much, so that they can issue expired leaves.
AGE = timedelta(days=180)


class LocalCertificates:
    """Issues the certificates of a tree of domains.

    `domains` are (domain, parent) pairs, parents first; a CA is created for each. `root` is an existing root CA. By
    default, a new one is created for the first domain.
    """

    def __init__(self, directory: Path, domains: Sequence[tuple[str, str]], root: IssuingCa | None = None) -> None:
        self._directory = directory
        made_at = datetime.now(UTC) - AGE
        self.root = root or new_root(new_tls_key(), TRUST_DOMAIN, domains[0][0], made_at)
        self._authorities: dict[str, IssuingCa] = {}
        for authority in _create_cas(self.root, domains, made_at).values():
            self.add(authority)

    def add(self, authority: IssuingCa) -> None:
        """Adds the CA of another domain."""
        domain = authority.identity.domain
        self._authorities[domain] = authority
        self.authority(domain).mkdir(parents=True)
        write_ca(self.authority(domain), authority.certificates, to_pem(authority.key))
        known = certificates_to_pem(authority.intermediates)
        write_file(self.authority_file(domain), known, private=False)

    def authority(self, domain: str) -> Path:
        """Returns a domain's CA directory, for `souverixctl pki issue --ca-dir`."""
        return self._directory / f"ca-{domain}"

    def issuer(self, domain: str) -> IssuingCa:
        """Returns a domain's CA, for issuing certificates in memory."""
        return self._authorities[domain]

    @property
    def root_fingerprint(self) -> str:
        """The root's fingerprint, which an installer needs."""
        return fingerprint(self.root.certificate)

    def authority_file(self, domain: str) -> Path:
        """Returns a domain's CA certificate file, for its parent's configuration.

        At the root, it is for the configuration of the domain's own controller.
        """
        return self._directory / f"known-{domain}.pem"

    def leaf_path(self, domain: str, kind: Kind, name: str) -> Path:
        """Returns a domain member's certificate directory, which need not exist."""
        return self._directory / f"{kind}-{domain}-{name}"

    def leaf(self, domain: str, kind: Kind, name: str) -> Path:
        """Returns a domain member's certificate directory. The first call issues the certificate."""
        directory = self.leaf_path(domain, kind, name)
        if not directory.exists():
            self.issue(domain, kind, name)
        return directory

    def issue(
        self, domain: str, kind: Kind, name: str, *, at: datetime | None = None, lifetime: timedelta | None = None
    ) -> Path:
        """Like `leaf`, but always issues a new certificate."""
        directory = self.leaf_path(domain, kind, name)
        directory.mkdir(exist_ok=True)
        authority, key = self._authorities[domain], new_tls_key()
        servers = ON_LOOPBACK if kind in (Kind.CONTROLLER, Kind.RELAY) else None
        certificate = authority.issue(
            key.public_key(), kind, name, at or datetime.now(UTC), lifetime=lifetime, servers=servers
        )
        add_roots(directory, read_roots(self.authority(domain) / ROOTS_FILE))
        write_identity(directory, to_pem(key), (certificate, *authority.intermediates))
        return directory

    def client_tls(self, domain: str, user: str = "operator", of: str = "") -> ClientTls:
        """Returns a user's TLS settings for a domain's controller.

        The user belongs to domain `of`, by default the same one.
        """
        directory = self.leaf(of or domain, Kind.USER, user)
        return ClientTls.from_credentials(TrustFiles.in_directory(directory).read(), self.server_name(domain))

    def server_name(self, domain: str) -> str:
        """Returns the DNS name in the certificate of a domain's controller."""
        return get_domain_dns_name(self._authorities[domain].path, TRUST_DOMAIN)


def _create_cas(root: IssuingCa, domains: Sequence[tuple[str, str]], now: datetime) -> dict[str, IssuingCa]:
    """Creates a CA for each domain."""
    authorities: dict[str, IssuingCa] = {}
    for domain, parent in domains:
        above = authorities[parent] if parent else root
        key = new_tls_key()
        certificate = above.issue_ca(key.public_key(), domain, now)
        authorities[domain] = IssuingCa(key, (certificate, *above.certificates))
    return authorities
