"""TLS for in-memory gRPC.

OpenSSL performs a real handshake between two buffers, so it verifies chains, name constraints, key usage and the server
name. OpenSSL cannot follow the virtual clock, so validity periods are checked here. Messages are not encrypted.
"""

import contextlib
import ssl
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

#: What `grpc.ServicerContext.auth_context` returns.
AuthContext = dict[str, list[bytes]]

#: OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which the `ssl` module has no name.
_NO_CHECK_TIME = 0x200000

#: The only detail that a gRPC client gets when the server rejects its certificate.
CLOSED_BY_SERVER = "Socket closed"


@dataclass(frozen=True)
class Credentials:
    """The PEM data of one side. Replaces `grpc.ssl_channel_credentials`."""

    root_certificates: bytes | None = None
    private_key: bytes | None = None
    certificate_chain: bytes | None = None

    @property
    def chain(self) -> list[x509.Certificate]:
        """The certificates that this side presents, leaf first."""
        pem = self.certificate_chain
        return x509.load_pem_x509_certificates(pem) if pem else []


def server_configuration(pairs: Sequence[tuple[bytes, bytes]], root_certificates: bytes | None = None) -> Credentials:
    """Replaces `grpc.ssl_server_certificate_configuration`."""
    ((private_key, certificate_chain),) = pairs
    return Credentials(root_certificates, private_key, certificate_chain)


@dataclass
class ServerCredentials:
    """Replaces `grpc.dynamic_ssl_server_credentials`."""

    served: Credentials
    fetch_renewed: Callable[[], Credentials | None]
    require_client_authentication: bool = False

    def current(self) -> Credentials:
        """Returns the credentials for a new handshake."""
        self.served = self.fetch_renewed() or self.served
        return self.served


def handshake(client: Credentials | None, listener: ServerCredentials | None, server_name: str) -> AuthContext:
    """Returns what the server learns about the client. None stands for a side that uses plaintext.

    Raises `ConnectionError` with the cause that the client sees.
    """
    if client is None and listener is None:
        return {}
    if client is None or listener is None:
        raise ConnectionError(CLOSED_BY_SERVER)
    server, is_mutual = listener.current(), listener.require_client_authentication
    if problem := _validity_problem(server):
        raise ConnectionError(problem)
    if problem := _handshake_problem(client, server, server_name, is_mutual):
        raise ConnectionError(problem)
    auth = {"transport_security_type": [b"ssl"]}
    if is_mutual:
        if _validity_problem(client):
            raise ConnectionError(CLOSED_BY_SERVER)
        leaf, *issuers = (certificate.public_bytes(Encoding.PEM) for certificate in client.chain)
        auth |= {"x509_pem_cert": [leaf], "x509_pem_cert_chain": [b"".join(issuers)]}
    return auth


def _validity_problem(credentials: Credentials) -> str | None:
    now = datetime.now(UTC)
    for certificate in credentials.chain:
        if now > certificate.not_valid_after_utc:
            return "certificate has expired"
        if now < certificate.not_valid_before_utc:
            return "certificate is not yet valid"
    return None


@lru_cache(maxsize=256)
def _handshake_problem(client: Credentials, server: Credentials, server_name: str, is_mutual: bool) -> str | None:
    """Returns why OpenSSL fails the handshake, if it does. Failures are cached too, because clients retry them."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server_context = _ssl_context(server, is_server=True)
    server_context.verify_mode = ssl.CERT_REQUIRED if is_mutual else ssl.CERT_NONE
    accepting = server_context.wrap_bio(to_server, to_client, server_side=True)
    client_context = _ssl_context(client, is_server=False)
    dialing = client_context.wrap_bio(to_client, to_server, server_hostname=server_name)
    # TLS 1.3: each side sends its hello, then each side verifies the other.
    for side in (dialing, accepting):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    for side in (dialing, accepting):
        try:
            side.do_handshake()
        except ssl.SSLError as error:
            return str(error) if side is dialing else CLOSED_BY_SERVER
    return None


@lru_cache(maxsize=64)
def _ssl_context(credentials: Credentials, *, is_server: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    # Like gRPC, accept any trusted certificate as the end of a chain, even if it is not self-signed.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME
    if credentials.root_certificates:
        context.load_verify_locations(cadata=credentials.root_certificates.decode())
    if credentials.certificate_chain and credentials.private_key:
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(credentials.certificate_chain + credentials.private_key)
            context.load_cert_chain(file.name)
    return context
