"""The certificate of an agent or a relay: its files, TLS settings for each peer, and signatures with its key.

A relay also checks its agents' certificates here. This module never closes a stream. It reports when the other side has
accepted a renewed certificate, so that the new connection is known to work before the old one is closed.
"""

from __future__ import annotations

import asyncio
import contextlib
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
from souverix.trust.certificates import key_hash_of, parse_der, parse_pem, to_der, verify_chain
from souverix.trust.channels import ClientTls, ListenerTls
from souverix.trust.errors import CertificateRefused, FilesUnusable, TrustError
from souverix.trust.files import Credentials, ReloadedCredentials, TrustFiles, write_file
from souverix.trust.identity import Identity, Kind, nodes_name_of
from souverix.trust.keys import sign_with_tls_key
from souverix.trust.succession import (
    MAX_WITHDRAWN_KEYS,
    adopted,
    check_not_withdrawn,
    held_by,
    must_renew,
    write_credentials,
)
from souverix.v1.trust_pb2 import InstalledTrust, TrustBundle

POLL_S = 5.0
"""How often the files are checked, in seconds: a renewed certificate is in use within this time."""

PROBE_TIMEOUT_S = 120.0
"""Time limit for the other side to accept a renewed certificate. It includes a new connection over a far, full line."""

WITHDRAWN_FILE = "withdrawn-keys"
"""Beside the roots: the hashes of the keys of withdrawn authorities, in hex, one on each line."""

_LEAF, _CHAIN = "x509_pem_cert", "x509_pem_cert_chain"
"""gRPC's names for the certificates that a client presented, in PEM: its leaf, and the chain above it."""

_PROBE_METHOD = "/grpc.health.v1.Health/Check"
"""Called to learn whether a certificate is accepted. The answer itself does not matter."""

_REJECTED_CODES = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.UNAUTHENTICATED,
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
)


class AgentCertificate:
    """The certificate of a node or relay, read from its files. Raises SettingsInvalid if they cannot be used."""

    def __init__(self, files: TrustFiles, log: EventLog) -> None:
        self.files = files
        self._log = log
        #: Set while the controller issues with another authority than the one of this certificate.
        self.is_outdated = asyncio.Event()
        #: Set while dials fail. A rotation that this machine has missed may be the cause.
        self.is_in_doubt = asyncio.Event()
        try:
            self._credentials = ReloadedCredentials(files)
            self.identity: Identity = self._credentials.current.identity
        except (FilesUnusable, CertificateRefused) as error:
            raise SettingsInvalid(f"tls: {error}") from error
        #: Hashes of the keys of withdrawn authorities. Without the file, the controller tells them again.
        self.withdrawn_keys: tuple[bytes, ...] = ()
        with contextlib.suppress(OSError, ValueError):
            lines = files.roots.with_name(WITHDRAWN_FILE).read_text().split()
            self.withdrawn_keys = tuple(map(bytes.fromhex, lines))

    def current(self) -> Credentials:
        """The credentials in use. Reads replaced files; files that cannot be used are logged and ignored."""
        try:
            if self._credentials.reload():
                until = self._credentials.current.leaf.not_valid_after_utc.isoformat()
                self._log.info("certificate_renewed", valid_until=until)
        except TrustError as error:
            self._log.error("certificate_unreadable", cause=error)
        return self._credentials.current

    def agent_tls(self) -> ClientTls:
        """For an agent: TLS settings to dial the controller of its domain, or a relay."""
        credentials = self.current()
        return ClientTls.of(credentials, nodes_name_of(credentials.controller_name()))

    def to_controller(self) -> ClientTls:
        """For a relay: TLS settings to dial the controller of its domain."""
        credentials = self.current()
        return ClientTls.of(credentials, credentials.controller_name())

    def listener(self) -> grpc.ServerCredentials:
        """For a relay: TLS settings of the listener for its agents."""
        return ListenerTls(self._credentials).credentials()

    async def renewed(self, used: ClientTls, route: Route) -> None:
        """Returns once there is a certificate or a root other than `used`, and the server at `route` accepts them."""
        while True:
            await asyncio.sleep(POLL_S)
            credentials = self.current()
            if (credentials.chain_pem, credentials.roots_pem) == (used.chain_pem, used.roots_pem):
                continue
            fresh = ClientTls.of(credentials, used.server_name)
            if await _is_accepted(fresh, route):
                return
            self._log.warning("certificate_rejected", controller=route.address)

    def replace(self, credentials: Credentials) -> None:
        """Replaces the roots, and key and chain both or neither. Raises FilesUnusable, CertificateRefused."""
        check_not_withdrawn(credentials.authorities, self.current(), self.withdrawn_keys)
        write_credentials(self.files, self.current(), credentials)
        self.is_outdated.clear()
        self.current()

    def follow(self, bundle: TrustBundle) -> None:
        """Takes the roots and authorities that the controller has sent. Failures are logged."""
        try:
            offered = map(parse_der, bundle.authorities)
            check_not_withdrawn(offered, self.current(), self.withdrawn_keys)
            self.replace(credentials := adopted(self.current(), bundle))
            if must_renew(credentials, bundle):
                self.is_outdated.set()
        except TrustError as error:
            self._log.error("trust_update_failed", cause=error)

    def refuse(self, withdrawn_keys: Sequence[bytes]) -> None:
        """Keeps the withdrawn keys that a sealed frame has named. Failures are logged."""
        if (keys := tuple(withdrawn_keys[:MAX_WITHDRAWN_KEYS])) != self.withdrawn_keys:
            self.withdrawn_keys, path = keys, self.files.roots.with_name(WITHDRAWN_FILE)
            try:
                write_file(path, "".join(f"{key.hex()}\n" for key in keys).encode(), private=False)
            except TrustError as error:
                self._log.error("trust_update_failed", cause=error)

    def held(self) -> InstalledTrust:
        """What an agent tells its controller about its trust."""
        return held_by(self.current(), self.withdrawn_keys)

    @property
    def is_replaceable(self) -> bool:
        """Whether key and chain are in one file, so that they can be replaced together."""
        return self.files.certificate == self.files.key

    def check_agent(self, context: Any, node: str = "") -> str:
        """For a relay: the reason why the calling agent is not that of `node` in this domain; empty if it is.

        Without `node`, it may be that of any node in this domain.
        """
        presented = context.auth_context()
        leaf, intermediates = presented.get(_LEAF), presented.get(_CHAIN, [b""])
        if not leaf:
            return "no certificate was shown"
        own = self._credentials.current
        try:
            certificates = dict.fromkeys(parse_pem(leaf[0] + intermediates[0]))
            chain = verify_chain(tuple(certificates), own.roots, datetime.now(UTC))
            # Compare the path, not the authority. While the domain's authority is replaced, leaves of both are
            # presented. The controller decides which of them are valid: it gets the certificate that vouches for the
            # agent's key.
            if chain.path != own.path:
                return f"{chain.identity} was issued by way of {' > '.join(chain.path)}, not {' > '.join(own.path)}"
        except CertificateRefused as error:
            return str(error)
        identity = chain.identity
        if identity.kind is Kind.RELAY or (identity.kind, identity.name) == (
            Kind.NODE,
            node or identity.name,
        ):
            return ""
        return f"the certificate is of {identity.principal}, not of {node or 'a node'}"


def sign_key_binding(credentials: Credentials, message: bytes) -> nodelink_pb2.KeyBinding:
    """Signs a message with the key of a certificate."""
    return nodelink_pb2.KeyBinding(
        certificate=to_der(credentials.leaf), signature=sign_with_tls_key(credentials.key, message)
    )


def caller_key_hash(context: Any) -> bytes:
    """Returns the SHA-256 of the public key of a caller that has passed `check_agent`."""
    return key_hash_of(parse_pem(context.auth_context()[_LEAF][0])[0])


def certificate_of(files: TrustFiles, name: str, kinds: Sequence[Kind]) -> AgentCertificate:
    """The certificate of a node or relay. Raises SettingsInvalid if it belongs to another name or kind."""
    certificate = AgentCertificate(files, EventLog(name))
    identity = certificate.identity
    if identity.name != name or identity.kind not in kinds:
        raise SettingsInvalid(
            f"tls: the certificate is of {identity}, and this is {' or '.join(kinds)} {name}"
        )
    return certificate


async def _is_accepted(tls: ClientTls, route: Route) -> bool:
    try:
        async with await Dialer().reopen(route, tls) as connection:
            await connection.channel.unary_unary(_PROBE_METHOD)(b"", timeout=PROBE_TIMEOUT_S)
    except grpc.aio.AioRpcError as error:
        return error.code() not in _REJECTED_CODES
    return True
