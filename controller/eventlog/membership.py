"""What makes a controller's own etcd a member of one cluster of all its replicas.

The members trust an authority of their own. It is not the domain's: that also certifies nodes, and its rotation needs
the log. Every member has its key, as every replica has all keys of its controller. So certificates need no end, and a
wrong clock cannot part the members.
"""

from __future__ import annotations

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
from souverix.dial.proxies import ip_of, split
from souverix.trust.certificates import to_pem
from souverix.trust.durable_files import write_durably
from souverix.trust.keys import TlsKey, new_tls_key
from souverix.trust.keys import to_pem as key_to_pem

FILE = "membership.json"

#: From 1970 to "no well-defined expiration date" (RFC 5280, 4.1.2.5).
_VALID_FROM, _VALID_UNTIL = (
    datetime(1970, 1, 1, tzinfo=UTC),
    datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC),
)


@dataclass(frozen=True, slots=True)
class Membership:
    """The cluster to which a member belongs. It is secret."""

    #: The authority of the cluster: its key and its certificate, in PEM.
    authority: str
    #: HOST:PORT of the other members when this one was added. etcd reads them only at its first start.
    peers: list[str]
    #: Set until a new cluster has started once. It makes the cluster's id unique.
    founding_token: str = ""

    @classmethod
    def of_new_cluster(cls) -> Membership:
        """Returns the membership of a cluster's first member."""
        key = new_tls_key()
        constraints = x509.BasicConstraints(ca=True, path_length=0)
        certificate = _certificate("authority", key, key, [(constraints, True)])
        return cls((key_to_pem(key) + certificate).decode(), [], secrets.token_hex(16))

    @classmethod
    def read(cls, directory: Path) -> Membership | None:
        """Returns the membership in a member's directory, or None. Raises `OSError`, `ValueError`."""
        try:
            return cls(**json.loads((directory / FILE).read_bytes()))
        except FileNotFoundError:
            return None

    def to_json(self) -> bytes:
        """Returns the content of its file."""
        return json.dumps(asdict(self)).encode()

    def write(self, directory: Path) -> None:
        """Stores it durably in a member's directory. Raises `OSError`."""
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_durably(directory / FILE, self.to_json(), private=True)

    def issue(self, address: str, directory: Path) -> TlsFiles:
        """Writes a new certificate for the member at HOST:PORT, and for its controller. Raises `OSError`."""
        pem, key, (host, _) = self.authority.encode(), new_tls_key(), split(address)
        ip = ip_of(host)
        names = [
            x509.DNSName(host) if ip is None else x509.IPAddress(ip),
            x509.IPAddress(ip_address("127.0.0.1")),
        ]
        uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        extensions = [
            (x509.SubjectAlternativeName(names), False),
            (x509.ExtendedKeyUsage(uses), False),
        ]
        issuer_key: Any = serialization.load_pem_private_key(pem, None)
        directory.mkdir(mode=0o700, exist_ok=True)
        for name, content in (
            ("ca.pem", to_pem(x509.load_pem_x509_certificates(pem))),
            ("cert.pem", _certificate("member", key, issuer_key, extensions)),
            ("key.pem", key_to_pem(key)),
        ):
            write_durably(directory / name, content, private=True)
        return TlsFiles(directory / "ca.pem", directory / "cert.pem", directory / "key.pem")


@dataclass(frozen=True, slots=True)
class ClusterMember:
    """How one replica takes part in the cluster."""

    name: str
    #: HOST:PORT at which the others reach it.
    address: str
    #: The IP address and the port that it binds.
    listener: str
    membership: Membership

    def flags(self) -> list[str]:
        """Returns the options of etcd that say who it is."""
        token, own = self.membership.founding_token, f"https://{self.address}"
        # etcd matches the others by their addresses. Their names only have to differ.
        peers = [f"peer.{i}=https://{each}" for i, each in enumerate(self.membership.peers)]
        return [
            f"--name={self.name}",
            f"--listen-peer-urls=https://{self.listener}",
            f"--initial-advertise-peer-urls={own}",
            f"--initial-cluster={','.join([f'{self.name}={own}', *peers])}",
            f"--initial-cluster-token={token}" if token else "--initial-cluster-state=existing",
            # A member that was cut off does not depose the etcd leader when it returns.
            "--pre-vote",
        ]


def _certificate(
    name: str, key: TlsKey, issuer_key: TlsKey, extensions: list[tuple[Any, bool]]
) -> bytes:
    def named(role: str) -> x509.Name:
        return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"souverix etcd {role}")])

    builder = x509.CertificateBuilder(
        named("authority"),
        named(name),
        key.public_key(),
        x509.random_serial_number(),
        _VALID_FROM,
        _VALID_UNTIL,
    )
    for extension, is_critical in extensions:
        builder = builder.add_extension(extension, is_critical)
    return to_pem([builder.sign(issuer_key, hashes.SHA256())])
