"""Connection settings for an etcd cluster: endpoints, TLS files and credentials."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import grpc

from controller.eventlog.etcd.errors import EtcdRequestRejected
from souverix.settings.addresses import is_loopback, parse_host


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """Paths of the PEM files for TLS. `certificate` and `key` must be set together."""

    ca_certificate: Path
    certificate: Path | None = None
    key: Path | None = None

    def read(self) -> grpc.ChannelCredentials:
        """Load the credentials from disk. They are not cached, so new connections pick up renewed certificates.

        Raises EtcdRequestRejected if a file cannot be read.
        """
        try:
            return grpc.ssl_channel_credentials(
                root_certificates=self.ca_certificate.read_bytes(),
                private_key=self.key.read_bytes() if self.key else None,
                certificate_chain=self.certificate.read_bytes() if self.certificate else None,
            )
        except OSError as error:
            raise EtcdRequestRejected(
                f"cannot read {error.filename}: {error.strerror}; check the etcd TLS settings"
            ) from error


@dataclass(frozen=True, slots=True)
class EtcdPassword:
    """Name and password of an etcd user."""

    user: str
    password: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class EtcdAccess:
    """The endpoints of an etcd cluster and the credentials to use for them.

    `endpoints` are `host:port` pairs or HTTP(S) URLs. Without TLS, only loopback addresses are allowed, so that commits
    and passwords never cross the network in plaintext.
    """

    endpoints: Sequence[str]
    tls: TlsFiles | None = None
    password: EtcdPassword | None = None
    accept_lossy_versions: bool = False

    def addresses(self) -> tuple[str, ...]:
        """Return the endpoints as gRPC targets. Raises EtcdRequestRejected if they are missing or invalid."""
        if not self.endpoints:
            raise EtcdRequestRejected("no etcd endpoint is configured; specify at least one as host:port")
        return tuple(self._parse_endpoint(endpoint) for endpoint in self.endpoints)

    def _parse_endpoint(self, endpoint: str) -> str:
        scheme, separator, rest = endpoint.rpartition("://")
        if separator and scheme != ("https" if self.tls else "http"):
            raise EtcdRequestRejected(
                f"etcd endpoint {endpoint} has the wrong scheme because TLS is "
                f"{'on' if self.tls else 'off'}; use https if TLS files are configured, and http "
                "otherwise"
            )
        address = rest.rstrip("/")
        host = parse_host(address)
        if not host:
            raise EtcdRequestRejected(f"etcd endpoint {endpoint}: expected host:port")
        if self.tls is None and not is_loopback(host):
            raise EtcdRequestRejected(
                f"etcd endpoint {endpoint} is not a loopback address and requires TLS; configure the etcd TLS files"
            )
        return address
