"""How to reach an etcd cluster: endpoints, TLS files and credentials."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import grpc

from controller.eventlog.etcd.errors import EtcdRefused
from souverix.settings.addresses import host_of, is_loopback


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """PEM files. Give both `certificate` and `key`, or neither."""

    authority: Path
    certificate: Path | None = None
    key: Path | None = None

    def read(self) -> grpc.ChannelCredentials:
        """Read the files again, so that the next connection uses a renewed certificate.

        Raises EtcdRefused, which names the file that cannot be read.
        """
        try:
            return grpc.ssl_channel_credentials(
                root_certificates=self.authority.read_bytes(),
                private_key=self.key.read_bytes() if self.key else None,
                certificate_chain=self.certificate.read_bytes() if self.certificate else None,
            )
        except OSError as error:
            raise EtcdRefused(
                f"cannot read {error.filename}: {error.strerror}; check the etcd TLS settings"
            ) from error


@dataclass(frozen=True, slots=True)
class Password:
    """Name and password of an etcd user."""

    user: str
    password: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class Access:
    """The endpoints of the members, and the credentials for them.

    `endpoints` are `host:port` or URLs with http or https. Without TLS, only loopback is allowed: commits and passwords
    would cross the network unencrypted.
    """

    endpoints: Sequence[str]
    tls: TlsFiles | None = None
    password: Password | None = None
    accept_lossy_versions: bool = False

    def addresses(self) -> tuple[str, ...]:
        """Return the endpoints as gRPC targets. Raises EtcdRefused, which names the mistake."""
        if not self.endpoints:
            raise EtcdRefused("no etcd endpoint given; name at least one as host:port")
        return tuple(self._address(endpoint) for endpoint in self.endpoints)

    def _address(self, endpoint: str) -> str:
        scheme, separator, rest = endpoint.rpartition("://")
        if separator and scheme != ("https" if self.tls else "http"):
            raise EtcdRefused(
                f"etcd endpoint {endpoint}: TLS is {'on' if self.tls else 'off'}; "
                "use https with TLS files, http without"
            )
        address = rest.rstrip("/")
        host = host_of(address)
        if not host:
            raise EtcdRefused(f"etcd endpoint {endpoint}: expected host:port")
        if self.tls is None and not is_loopback(host):
            raise EtcdRefused(
                f"etcd endpoint {endpoint} is not on this machine; "
                "give TLS files, because traffic must not cross a network unencrypted"
            )
        return address
