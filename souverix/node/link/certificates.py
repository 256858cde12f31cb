"""Manages an agent's or relay's certificate: its files, its TLS configurations, and signing with its key.

Relays also use this module to verify their agents' certificates. It never closes a stream. Instead it signals when the
server has accepted a renewed certificate, so that the new connection is known to work before the old one is closed.
"""

import asyncio
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import grpc
import grpc.aio

from souverix.agent.v1 import nodelink_pb2
from souverix.dial.dialer import Dialer
from souverix.dial.routes import Route
from souverix.node.errors import SettingsInvalid
from souverix.node.logs import EventLog
from souverix.trust.anchors import get_ca_refs
from souverix.trust.certificates import compute_certificate_key_hash, parse_pem, to_der, verify_chain
from souverix.trust.channels import ClientTls, ListenerTls
from souverix.trust.errors import CertificateRejected, FilesUnusable, TrustError
from souverix.trust.files import Credentials, ReloadedCredentials, TrustFiles
from souverix.trust.identity import Identity, Kind, get_node_server_name
from souverix.trust.keys import sign_with_tls_key
from souverix.trust.root_ca_rotation import (
    apply_trust_bundle,
    keep_generations,
    must_renew,
    summarize_installed_trust,
    write_credentials,
)
from souverix.v1.trust_pb2 import InstalledTrust, TrustBundle

POLL_S = 5.0
"""Interval in seconds for checking the files for a renewed certificate."""

PROBE_TIMEOUT_S = 120.0
"""Timeout for testing a renewed certificate, long enough for a congested high-latency link."""

_LEAF_PROPERTY, _CHAIN_PROPERTY = "x509_pem_cert", "x509_pem_cert_chain"
"""gRPC auth context keys for the client's PEM leaf certificate and the rest of its chain."""

_PROBE_METHOD = "/grpc.health.v1.Health/Check"
"""The RPC used to test whether a server accepts a certificate. The response is ignored."""

_REJECTED_CODES = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.UNAUTHENTICATED,
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
)


class AgentCertificate:
    """A node or relay certificate loaded from files. Raises SettingsInvalid if the files are unusable."""

    def __init__(self, files: TrustFiles, log: EventLog) -> None:
        self.files = files
        self._log = log
        #: Set while the controller's current issuing CA differs from this certificate's issuer.
        self.is_outdated = asyncio.Event()
        #: Set while connection attempts fail, which may mean that this machine missed a CA rotation.
        self.is_connect_failing = asyncio.Event()
        try:
            self._credentials = ReloadedCredentials(files)
            self.identity: Identity = self._credentials.current.identity
        except (FilesUnusable, CertificateRejected) as error:
            raise SettingsInvalid(f"tls: {error}") from error

    def current(self) -> Credentials:
        """Returns the current credentials, reloading changed files. Invalid files are logged and ignored."""
        try:
            if self._credentials.reload():
                expiry = self._credentials.current.leaf.not_valid_after_utc.isoformat()
                self._log.info("certificate_renewed", valid_until=expiry)
        except TrustError as error:
            self._log.error("certificate_unreadable", cause=error)
        return self._credentials.current

    def agent_tls(self) -> ClientTls:
        """Returns the TLS configuration that an agent uses to connect to its controller or a relay."""
        credentials = self.current()
        return ClientTls.from_credentials(credentials, get_node_server_name(credentials.controller_name()))

    def controller_tls(self) -> ClientTls:
        """Returns the TLS configuration that a relay uses to connect to its controller."""
        credentials = self.current()
        return ClientTls.from_credentials(credentials, credentials.controller_name())

    def server_credentials(self) -> grpc.ServerCredentials:
        """Returns the server credentials for a relay's agent listener."""
        return ListenerTls(self._credentials).credentials()

    async def wait_for_renewal(self, active_tls: ClientTls, route: Route) -> None:
        """Waits until the certificate or root CAs differ from `active_tls` and the server at `route` accepts the
        change.
        """
        while True:
            await asyncio.sleep(POLL_S)
            credentials = self.current()
            if (credentials.chain_pem, credentials.roots_pem) == (active_tls.chain_pem, active_tls.roots_pem):
                continue
            renewed_tls = ClientTls.from_credentials(credentials, active_tls.server_name)
            if await _is_accepted(renewed_tls, route):
                return
            self._log.warning("certificate_rejected", controller=route.address)

    def replace(self, credentials: Credentials) -> None:
        """Installs new credentials, replacing the key and chain atomically. Raises FilesUnusable,
        CertificateRejected.
        """
        current = self.current()
        if credentials.leaf != current.leaf:  # A relay may have obtained it from a stolen CA.
            current.pins.require(get_ca_refs(credentials.ca_chain))
        write_credentials(self.files, current, keep_generations(current, credentials))
        self.is_outdated.clear()
        self.current()

    def apply_trust_bundle(self, bundle: TrustBundle) -> None:
        """Installs the root and intermediate CAs that the controller sent. Failures are logged."""
        try:
            self.replace(credentials := apply_trust_bundle(self.current(), bundle))
            if must_renew(credentials, bundle):
                self.is_outdated.set()
        except TrustError as error:
            self._log.error("trust_update_failed", cause=error)

    def installed_trust(self) -> InstalledTrust:
        """Returns a summary of the installed CAs, which the agent reports to its controller."""
        return summarize_installed_trust(self.current())

    @property
    def is_replaceable(self) -> bool:
        """Whether the key and chain share one file and can therefore be replaced atomically."""
        return self.files.certificate == self.files.key

    def check_agent(self, context: Any, node: str = "") -> str:
        """Verifies the client certificate of an agent that calls a relay. Returns the problem, or "" if it is valid.

        The certificate must belong to `node` or to a relay in this domain. If `node` is empty, any node in the domain
        is accepted.
        """
        auth_context = context.auth_context()
        leaf, intermediates = auth_context.get(_LEAF_PROPERTY), auth_context.get(_CHAIN_PROPERTY, [b""])
        if not leaf:
            return "no client certificate was presented"
        credentials = self._credentials.current
        try:
            certificates = dict.fromkeys(parse_pem(leaf[0] + intermediates[0]))
            chain = verify_chain(tuple(certificates), credentials.roots, datetime.now(UTC))
            # Compare the domain path rather than the issuer, because agents present certificates from both CAs during a
            # rotation. The controller decides which are valid when it checks the certificate that endorses the agent
            # key.
            if chain.path != credentials.path:
                return f"{chain.identity} was issued under {' > '.join(chain.path)}, not {' > '.join(credentials.path)}"
        except CertificateRejected as error:
            return str(error)
        identity = chain.identity
        if identity.kind is Kind.RELAY or (identity.kind, identity.name) == (Kind.NODE, node or identity.name):
            return ""
        return f"the certificate belongs to {identity.principal}, not to {node or 'a node'}"


def sign_key_binding(credentials: Credentials, message: bytes) -> nodelink_pb2.KeyBinding:
    """Signs a key binding message with the certificate's private key."""
    return nodelink_pb2.KeyBinding(
        certificate=to_der(credentials.leaf), signature=sign_with_tls_key(credentials.key, message)
    )


def caller_key_hash(context: Any) -> bytes:
    """Returns the SHA-256 hash of the caller's public key. The caller must have passed `check_agent`."""
    return compute_certificate_key_hash(parse_pem(context.auth_context()[_LEAF_PROPERTY][0])[0])


def load_agent_certificate(files: TrustFiles, name: str, kinds: Sequence[Kind]) -> AgentCertificate:
    """Loads a node or relay certificate. Raises SettingsInvalid if its name or kind does not match."""
    certificate = AgentCertificate(files, EventLog(name))
    identity = certificate.identity
    if identity.name != name or identity.kind not in kinds:
        raise SettingsInvalid(f"tls: the certificate belongs to {identity}, expected {' or '.join(kinds)} {name}")
    return certificate


async def _is_accepted(tls: ClientTls, route: Route) -> bool:
    try:
        async with await Dialer().reopen(route, tls) as connection:
            await connection.channel.unary_unary(_PROBE_METHOD)(b"", timeout=PROBE_TIMEOUT_S)
    except grpc.aio.AioRpcError as error:
        return error.code() not in _REJECTED_CODES
    return True
