"""Credentials and bootstrap settings for the embedded etcd cluster that a controller's replicas form.

The cluster has a dedicated CA. The domain CA is unsuitable because it also issues node certificates, and rotating it
requires a working log. Every member has the CA key, just as every replica has all of its controller's keys. Certificate
expiry would therefore add no security, and omitting it means that a wrong clock cannot partition the cluster.
"""

import json
import secrets
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from controller.eventlog.etcd.access import TlsFiles
from souverix.dial.proxies import parse_ip, split_host_port
from souverix.files import write_durably
from souverix.settings.stored import select_known_fields
from souverix.trust.certificates import to_pem
from souverix.trust.keys import TlsKey, new_tls_key
from souverix.trust.keys import to_pem as key_to_pem

MEMBERSHIP_FILE = "membership.json"

#: The fix for a member whose address has changed. etcd accepts a new peer address only with a quorum.
ADDRESS_CHANGE_ADVICE = (
    "if the other replicas still have a quorum, replace this replica; otherwise follow "
    "docs/deploy/high-availability.md#change-the-replicas-addresses"
)

#: From 1970 to "no well-defined expiration date" (RFC 5280, 4.1.2.5).
_VALID_FROM, _VALID_UNTIL = (datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))


@dataclass(frozen=True, slots=True)
class Membership:
    """The data that a member needs to join its etcd cluster. It contains the CA key and must be kept secret."""

    #: The cluster's CA key and certificate, in PEM format.
    authority: str
    #: The peer addresses (HOST:PORT) of the existing members when this one was added. Used only on the first start.
    peers: list[str]
    #: The initial cluster token, which makes the cluster ID unique. Cleared after the first successful start.
    founding_token: str = ""
    #: The peer address (HOST:PORT) under which the cluster knows this member. Set after the first successful start.
    address: str = ""

    @classmethod
    def for_new_cluster(cls) -> Membership:
        """Generates a CA and a bootstrap token for the first member of a new cluster."""
        key = new_tls_key()
        constraints = x509.BasicConstraints(ca=True, path_length=0)
        certificate = _create_certificate("authority", key, key, [(constraints, True)])
        return cls((key_to_pem(key) + certificate).decode(), [], secrets.token_hex(16))

    @classmethod
    def read(cls, directory: Path) -> Membership | None:
        """Reads the membership file in `directory`, or returns None if it is missing.

        Raises `OSError`, `ValueError`.
        """
        try:
            return cls(**select_known_fields(cls, json.loads((directory / MEMBERSHIP_FILE).read_bytes())))
        except FileNotFoundError:
            return None

    def to_json(self) -> bytes:
        """Serializes the membership as JSON."""
        return json.dumps(asdict(self)).encode()

    def write(self, directory: Path) -> None:
        """Durably writes the membership file to `directory`. Raises `OSError`."""
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_durably(directory / MEMBERSHIP_FILE, self.to_json(), private=True)

    def issue_certificate(self, address: str, directory: Path) -> TlsFiles:
        """Issues a server and client certificate for the member at `address` into `directory`. Raises `OSError`."""
        pem, key, (host, _) = self.authority.encode(), new_tls_key(), split_host_port(address)
        ip = parse_ip(host)
        names = [x509.DNSName(host) if ip is None else x509.IPAddress(ip), x509.IPAddress(ip_address("127.0.0.1"))]
        key_usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        extensions = [(x509.SubjectAlternativeName(names), False), (x509.ExtendedKeyUsage(key_usages), False)]
        issuer_key: Any = serialization.load_pem_private_key(pem, None)
        directory.mkdir(mode=0o700, exist_ok=True)
        for name, content in (
            ("ca.pem", to_pem(x509.load_pem_x509_certificates(pem))),
            ("cert.pem", _create_certificate("member", key, issuer_key, extensions)),
            ("key.pem", key_to_pem(key)),
        ):
            write_durably(directory / name, content, private=True)
        return TlsFiles(directory / "ca.pem", directory / "cert.pem", directory / "key.pem")


@dataclass(frozen=True, slots=True)
class ClusterMember:
    """The configuration of one replica's etcd member."""

    name: str
    #: The advertised peer address (HOST:PORT).
    address: str
    #: The peer listen address (IP:PORT).
    listener: str
    membership: Membership

    def flags(self) -> list[str]:
        """Returns the etcd flags for this member's identity and cluster bootstrap."""
        token, peer_url = self.membership.founding_token, f"https://{self.address}"
        # etcd matches peers by address, so their names only need to be unique.
        peers = [f"peer.{i}=https://{peer}" for i, peer in enumerate(self.membership.peers)]
        return [
            f"--name={self.name}",
            f"--listen-peer-urls=https://{self.listener}",
            f"--initial-advertise-peer-urls={peer_url}",
            f"--initial-cluster={','.join([f'{self.name}={peer_url}', *peers])}",
            f"--initial-cluster-token={token}" if token else "--initial-cluster-state=existing",
            # Prevents a partitioned member from deposing the etcd leader when it reconnects.
            "--pre-vote",
        ]


def _create_certificate(name: str, key: TlsKey, issuer_key: TlsKey, extensions: list[tuple[Any, bool]]) -> bytes:
    def build_name(role: str) -> x509.Name:
        return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"souverix etcd {role}")])

    builder = x509.CertificateBuilder(
        build_name("authority"),
        build_name(name),
        key.public_key(),
        x509.random_serial_number(),
        _VALID_FROM,
        _VALID_UNTIL,
    )
    for extension, is_critical in extensions:
        builder = builder.add_extension(extension, is_critical)
    return to_pem([builder.sign(issuer_key, hashes.SHA256())])
