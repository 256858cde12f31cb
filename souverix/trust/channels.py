"""TLS credentials for gRPC channels and listeners. This is the only module in the package that imports gRPC.

A client verifies the server against its pinned CA and a DNS name, which is normally the target domain's name. Name
constraints ensure that only that domain's CA or an ancestor CA can issue a certificate with this name. The server's
network address is therefore irrelevant to authentication, and may change.
"""

import warnings
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import grpc
import grpc.aio
import grpc.experimental

from souverix.tpm.errors import TpmError
from souverix.trust.anchors import DomainVerifier
from souverix.trust.files import Credentials, ReloadedCredentials
from souverix.trust.keys import sign_with_tls_key

if TYPE_CHECKING:
    from souverix.dial.verifiers import ServerVerifier
    from souverix.tpm.keys import NodeKeys

_signing_channels = 0


@dataclass(frozen=True, slots=True)
class ClientTls:
    """A client's TLS configuration. If `server_name` is None, the dialled host name is verified instead.

    Omit the key and chain for servers that do not require a client certificate.
    """

    roots_pem: bytes
    server_name: str | None
    key_pem: bytes | None = field(default=None, repr=False)
    chain_pem: bytes | None = None
    #: Used instead of `key_pem` if the key is in a TPM.
    tpm_keys: NodeKeys | None = field(default=None, repr=False, compare=False)
    #: Narrows `roots_pem` to the server's pinned CA.
    verifier: ServerVerifier | None = field(default=None, repr=False, compare=False)

    @classmethod
    def from_credentials(cls, credentials: Credentials, server_name: str | None) -> ClientTls:
        """Creates a TLS configuration from client credentials."""
        key_pem = None if credentials.tpm_keys else credentials.key_pem
        verifier = DomainVerifier(credentials.roots, credentials.pins, server_name) if server_name else None
        return cls(credentials.roots_pem, server_name, key_pem, credentials.chain_pem, credentials.tpm_keys, verifier)

    def channel_credentials(self, anchor_pem: str = "") -> grpc.ChannelCredentials:
        """Creates gRPC credentials for a new channel, which trusts only `anchor_pem` if it is set."""
        trusted_pem = anchor_pem.encode() or self.roots_pem
        if self.tpm_keys is not None:
            return _tpm_channel_credentials(self, self.tpm_keys, trusted_pem)
        return grpc.ssl_channel_credentials(
            root_certificates=trusted_pem, private_key=self.key_pem, certificate_chain=self.chain_pem
        )


def tpm_channel_count() -> int:
    """Returns how many channels with a TPM key this process has created.

    gRPC 1.85 leaks some memory for each one. It also starts a thread that prevents Python from exiting while the
    channel is open or while anything, such as a traceback, references one of its calls.
    """
    return _signing_channels


def _tpm_channel_credentials(tls: ClientTls, keys: NodeKeys, trusted_pem: bytes) -> grpc.ChannelCredentials:
    """Creates channel credentials that sign with a TPM. This is the only use of gRPC's experimental custom signer."""
    global _signing_channels
    _signing_channels += 1

    def start_signing(
        message: bytes, _algorithm: object, done: Callable[[bytes | Exception], None]
    ) -> Callable[[], object]:
        """Starts signing and returns a cancel function. Runs on a gRPC network thread, so it must not block."""

        def sign() -> None:
            try:
                signature = sign_with_tls_key(keys.tls, message)
            except TpmError as error:
                done(error)
            else:
                done(signature)

        future = keys.tpm.submit(sign)
        if future.done():
            future.result()  # Raises if the TPM queue is full, which aborts the handshake.
        return future.cancel

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", grpc.experimental.ExperimentalApiWarning)
        credentials: grpc.ChannelCredentials = grpc.experimental.ssl_channel_credentials_with_custom_signer(
            private_key_sign_fn=start_signing, root_certificates=trusted_pem, certificate_chain=tls.chain_pem
        )
    return credentials


class ListenerTls:
    """A listener's TLS configuration, which always serves the most recently loaded certificate."""

    def __init__(self, credentials: ReloadedCredentials, *, require_certificates: bool = True) -> None:
        self._credentials = credentials
        self._require_certificates = require_certificates

    def credentials(self) -> grpc.ServerCredentials:
        """Returns credentials for `add_secure_port`. A renewed certificate affects only new connections."""
        served = self._credentials.current

        def fetch_configuration() -> grpc.ServerCertificateConfiguration | None:
            """Returns the new configuration, or None if the credentials are unchanged.

            gRPC calls this on its own thread for every handshake, so it must be fast. It must not raise, because gRPC
            would silently keep the old certificate. Returning a configuration replaces the one that concurrent
            handshakes use, and doing so on every handshake can crash gRPC core.
            """
            nonlocal served
            current = self._credentials.current
            if current is served:
                return None
            configuration = _server_configuration(current)
            served = current
            return configuration

        return grpc.dynamic_ssl_server_credentials(
            _server_configuration(served),
            fetch_configuration,  # type: ignore[arg-type]  # the stubs do not allow None, which gRPC accepts
            require_client_authentication=self._require_certificates,
        )


def _server_configuration(credentials: Credentials) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration(
        [(credentials.key_pem, credentials.chain_pem)], root_certificates=credentials.roots_pem
    )
