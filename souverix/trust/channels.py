"""TLS for gRPC's channels and listeners. The only module of this package that imports gRPC.

A client trusts the roots and requires a DNS name. By default this is the name of the domain whose controller it wants.
Because of name constraints, only the authority of that domain, or of one above it, can issue a server certificate with
this name. The dialled address proves nothing and may change.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import grpc
import grpc.aio
import grpc.experimental

from souverix.tpm.errors import TpmError
from souverix.trust.files import Credentials, ReloadedCredentials
from souverix.trust.keys import sign_with_tls_key

if TYPE_CHECKING:
    from souverix.tpm.keys import NodeKeys

_signing_channels = 0


@dataclass(frozen=True, slots=True)
class ClientTls:
    """A client's credentials, and the DNS name that it requires of the server; None: the name that it dials.

    Without key and chain the client does not authenticate, which is for servers that require no certificate.
    """

    roots_pem: bytes
    server_name: str | None
    key_pem: bytes | None = field(default=None, repr=False)
    chain_pem: bytes | None = None
    #: In place of `key_pem`.
    tpm_keys: NodeKeys | None = field(default=None, repr=False, compare=False)

    @classmethod
    def of(cls, credentials: Credentials, server_name: str | None) -> ClientTls:
        """TLS settings with the credentials of a client."""
        key_pem = None if credentials.tpm_keys else credentials.key_pem
        return cls(
            credentials.roots_pem, server_name, key_pem, credentials.chain_pem, credentials.tpm_keys
        )

    def channel_credentials(self) -> grpc.ChannelCredentials:
        """Credentials for a new channel."""
        if self.tpm_keys is not None:
            return _signed_by_tpm(self, self.tpm_keys)
        return grpc.ssl_channel_credentials(
            root_certificates=self.roots_pem,
            private_key=self.key_pem,
            certificate_chain=self.chain_pem,
        )


def signing_channels() -> int:
    """Returns how many channels with a key in a TPM this process has made.

    For each, gRPC 1.85 loses some memory. It also starts a thread, which keeps Python from ending for as long as the
    channel is open or anything refers to one of its calls, such as a traceback.
    """
    return _signing_channels


def _signed_by_tpm(tls: ClientTls, keys: NodeKeys) -> grpc.ChannelCredentials:
    """The only use of gRPC's custom signer, whose interface is announced to change."""
    global _signing_channels
    _signing_channels += 1

    def begin(
        message: bytes, _algorithm: object, done: Callable[[bytes | Exception], None]
    ) -> Callable[[], object]:
        """Runs on one of gRPC's few network threads, so it must not wait. Returns how to cancel."""

        def sign() -> None:
            try:
                signature = sign_with_tls_key(keys.tls, message)
            except TpmError as error:
                done(error)
            else:
                done(signature)

        signing = keys.tpm.submit(sign)
        if signing.done():
            signing.result()  # Raises if too many calls wait. gRPC then ends the handshake.
        return signing.cancel

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", grpc.experimental.ExperimentalApiWarning)
        credentials: grpc.ChannelCredentials = (
            grpc.experimental.ssl_channel_credentials_with_custom_signer(
                private_key_sign_fn=begin,
                root_certificates=tls.roots_pem,
                certificate_chain=tls.chain_pem,
            )
        )
    return credentials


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


def _configuration(credentials: Credentials) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration(
        [(credentials.key_pem, credentials.chain_pem)],
        root_certificates=credentials.roots_pem,
    )
