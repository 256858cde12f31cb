"""gRPC channels and listeners with TLS. The only module of this package that imports gRPC.

A client trusts the roots and requires a DNS name. By default this is the name of the domain whose controller it wants.
Because of name constraints, only the authority of that domain, or of one above it, can issue a server certificate with
this name. The dialled address proves nothing and may change.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import grpc
import grpc.aio
from cryptography import x509

from souverix.trust.certificates import parse_der
from souverix.trust.errors import FilesUnusable
from souverix.trust.files import Credentials, ReloadedCredentials

#: Time limit, in seconds, for connecting to a listener to read its certificate.
PROBE_TIMEOUT_S = 5.0

Options = Sequence[tuple[str, Any]]


@dataclass(frozen=True, slots=True)
class ClientTls:
    """A client's credentials, and the DNS name that it requires of the server; None: the name that it dials.

    Without key and chain the client does not authenticate, which is for servers that require no certificate.
    """

    roots_pem: bytes
    server_name: str | None
    key_pem: bytes | None = field(default=None, repr=False)
    chain_pem: bytes | None = None

    @classmethod
    def of(cls, credentials: Credentials, server_name: str | None) -> ClientTls:
        """TLS settings with the credentials of a client."""
        return cls(credentials.roots_pem, server_name, credentials.key_pem, credentials.chain_pem)

    def options(self) -> list[tuple[str, Any]]:
        """The channel options that are needed in addition to the credentials."""
        if self.server_name is None:
            return []
        return [("grpc.ssl_target_name_override", self.server_name)]

    def channel_credentials(self) -> grpc.ChannelCredentials:
        """Credentials for a new channel."""
        return grpc.ssl_channel_credentials(
            root_certificates=self.roots_pem,
            private_key=self.key_pem,
            certificate_chain=self.chain_pem,
        )


def open_channel(address: str, options: Options, tls: ClientTls | None) -> grpc.aio.Channel:
    """A channel for asyncio. Use it without TLS only if the connection stays on this machine."""
    if tls is None:
        return grpc.aio.insecure_channel(address, options=list(options))
    return grpc.aio.secure_channel(
        address, tls.channel_credentials(), options=[*options, *tls.options()]
    )


class ListenerTls:
    """The TLS side of a listener. It presents the newest certificate that was read from the files."""

    def __init__(
        self, credentials: ReloadedCredentials, *, require_certificates: bool = True
    ) -> None:
        self._credentials = credentials
        self._require_certificates = require_certificates

    def credentials(self) -> grpc.ServerCredentials:
        """Credentials for `add_secure_port`. New handshakes use the newest certificate; existing connections stay."""
        served = self._credentials.current

        def renewed() -> grpc.ServerCertificateConfiguration | None:
            """The new configuration, or None if nothing has changed.

            gRPC calls this at every handshake, in its own thread. It must be quick. It must not fail, because gRPC
            would then keep the old certificate without an error. A returned configuration replaces the one that other
            handshakes are using. gRPC's core was seen to abort when this happened at every handshake, hence None.
            """
            nonlocal served
            current = self._credentials.current
            if current is served:
                return None
            configuration = _configuration(current)
            served = current
            return configuration

        return grpc.dynamic_ssl_server_credentials(
            _configuration(served),
            renewed,  # type: ignore[arg-type]  # the stubs do not allow None, which gRPC accepts
            require_client_authentication=self._require_certificates,
        )


def served_certificate(address: str, timeout_s: float = PROBE_TIMEOUT_S) -> x509.Certificate:
    """The unverified certificate of a listener. Raises `OSError`, `FilesUnusable`, `CertificateRefused`."""
    host, _, port = address.rpartition(":")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with (
        socket.create_connection((host.strip("[]"), int(port)), timeout_s) as plain,
        context.wrap_socket(plain) as secured,
    ):
        found = secured.getpeercert(binary_form=True)
    if found is None:
        raise FilesUnusable(f"{address} shows no certificate")
    return parse_der(found)


def _configuration(credentials: Credentials) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration(
        [(credentials.key_pem, credentials.chain_pem)],
        root_certificates=credentials.roots_pem,
    )
