"""Client for a controller's enrollment listener, used by callers that have no valid certificate.

A token is sent only after the server has proved that it is the controller of the token's domain, with a certificate
that chains to a root CA pinned by the operator, through CAs that are no older than the token.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import click
import grpc
import grpc.aio
from cryptography import x509
from google.protobuf.message import Message

from souverix.agent.v1 import join_pb2, join_pb2_grpc
from souverix.dial.attempts import CONNECTION_CLOSED
from souverix.dial.dialer import Dialer, Unreachable
from souverix.dial.routes import MAX_TARGETS, Route
from souverix.dial.status import get_error_info
from souverix.join.errors import JoinRejected, JoinUnavailable
from souverix.join.token import Token
from souverix.trust.anchors import build_anchor
from souverix.trust.ca_pins import CaPins, CaRef
from souverix.trust.certificates import fingerprint, get_dns_names, parse_der, to_pem, verify_chain
from souverix.trust.channels import ClientTls
from souverix.trust.errors import TrustError
from souverix.trust.identity import Kind
from souverix.trust.keys import TlsKey
from souverix.trust.moves import apply_move_notices
from souverix.trust.root_ca_rotation import MAX_ROTATIONS, Rotation, find_reachable_roots
from souverix.v1.trust_pb2 import TrustBundle

RETRY_INTERVAL_S = 2.0
"""Seconds to wait before retrying when no address responds."""

SLOW_RESPONSE_NOTICE_S = 5.0
"""Seconds without a response after which a progress message is printed."""

_WRONG_PORT = "this address is not an enrollment listener; use the controller's listen.enrollment_address"

CALL_TIMEOUT_S = 120.0
"""RPC timeout, long enough for a controller commit over a slow link."""

OPTIONS = (("grpc.max_receive_message_length", 256 * 1024), ("grpc.max_send_message_length", 256 * 1024))

_RETRYABLE_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.RESOURCE_EXHAUSTED)
"""Status codes after which a retry, or another address, may help."""


@dataclass(frozen=True, slots=True)
class PinnedRoots:
    """The root CAs that the operator trusts, given as certificates or as a single fingerprint."""

    roots: tuple[x509.Certificate, ...] = ()
    fingerprint: str = ""
    #: The domain path from the root domain to the controller's domain. Empty if unknown.
    path: tuple[str, ...] = ()
    #: When the caller obtained its certificate for `path`. If set, later domain moves signed by its CA are followed.
    since: datetime | None = None
    #: The CA generations that the controller must have reached.
    cas: CaPins = field(default_factory=CaPins, compare=False)

    @classmethod
    def from_token(cls, token: Token) -> PinnedRoots:
        """Returns the root fingerprint, domain path and CA generations pinned by a token."""
        details, cas = token.details, CaPins()
        cas.learn([CaRef(*ca) for ca in zip(details.path, details.ca_generations, strict=False)])
        return cls(fingerprint=details.root_sha256.hex(), path=tuple(details.path), cas=cas)

    def select_trusted(
        self, offered_roots: Sequence[x509.Certificate], rotations: Sequence[Rotation] = ()
    ) -> tuple[x509.Certificate, ...]:
        """Returns the offered root CAs that are pinned or are successors of a pinned root.

        Raises JoinRejected, CertificateRejected.
        """
        if self.roots and not rotations:
            return self.roots
        known_roots = (*offered_roots, *(parse_der(rotation.previous) for rotation in rotations[-MAX_ROTATIONS:]))
        pinned_roots = self.roots or [root for root in known_roots if fingerprint(root) == self.fingerprint]
        successor_roots = find_reachable_roots(pinned_roots, rotations)
        trusted_roots = tuple(root for root in offered_roots if root in successor_roots) or self.roots
        if not trusted_roots:
            offered_fingerprints = ", ".join(fingerprint(root) for root in offered_roots) or "none"
            raise JoinRejected(
                f"the server has no root CA with fingerprint {self.fingerprint} (found: {offered_fingerprints}). "
                "It belongs to another federation, or the connection is being intercepted. No "
                "credentials were sent; contact the token's issuer"
            )
        return trusted_roots


@dataclass(frozen=True, slots=True)
class VerifiedController:
    """A controller whose identity has been verified."""

    tls: ClientTls
    roots: tuple[x509.Certificate, ...]
    #: The domain path from the root domain to the controller's domain.
    path: tuple[str, ...]
    #: The route over which the controller was reached.
    route: Route
    #: The root CAs to trust and the intermediate CAs to present in the controller's domain.
    bundle: TrustBundle


@dataclass(frozen=True, slots=True)
class IssuedChain:
    """An issued certificate chain that matches the private key, and its root CAs."""

    certificates: tuple[x509.Certificate, ...]
    roots: tuple[x509.Certificate, ...]


async def call_controller[T](
    addresses: Sequence[str],
    domain: str | None,
    pinned_roots: PinnedRoots,
    call: Callable[[VerifiedController, Any], Awaitable[T]],
    now: Callable[[], datetime] = lambda: datetime.now(UTC),
) -> T:
    """Tries each enrollment listener until a verified controller responds, and returns the result of `call`.

    Args:
        addresses: Enrollment listeners, as HOST:PORT.
        domain: The domain that the controller must serve, or None to accept any domain.
        pinned_roots: The trusted root CAs and the expected domain path.
        call: Called with the verified controller and its JoinService stub.
        now: Returns the time at which certificates must be valid.

    Raises:
        JoinRejected: If the controller rejects the request or no server is trusted.
        JoinUnavailable: If no controller is available.
    """
    async with Dialer(OPTIONS) as dialer:
        failure: JoinRejected | JoinUnavailable | None = None
        while True:
            try:
                # A token lacks the trust domain, so the controller's name is known only from its certificate.
                route, server_certificate = await dialer.fetch_certificate(addresses, server_name=None)
            except Unreachable as error:
                raise failure or JoinUnavailable(str(error)) from error
            controller = None
            try:
                controller = await _verify_controller(route, server_certificate, domain, pinned_roots, now())
                async with _open_stub(route, controller.tls) as stub:
                    return await call(controller, stub)
            except (JoinRejected, JoinUnavailable) as error:
                # Only a rejection by the verified controller is final. An untrusted server at one address must not
                # prevent trying the other addresses.
                is_final = controller is not None and isinstance(error, JoinRejected)
                if is_final or not dialer.record_rejection(route):
                    raise
                failure = error


async def call_token_issuer[T](
    token: Token, call: Callable[[VerifiedController, Any], Awaitable[T]], wait_s: float
) -> T:
    """Like `call_controller`, but calls the controller that issued `token` and retries for `wait_s` seconds."""
    addresses, pinned_roots = token.details.enrollment_addresses, PinnedRoots.from_token(token)
    return await retry_until_available(
        time.monotonic() + wait_s, lambda: call_controller(addresses, token.domain, pinned_roots, call)
    )


async def _verify_controller(
    route: Route, certificate: bytes, domain: str | None, pinned_roots: PinnedRoots, now: datetime
) -> VerifiedController:
    """Verifies that a server is the domain's controller, without sending secrets. Raises JoinRejected,
    JoinUnavailable.
    """
    try:
        server_certificate = parse_der(certificate)
        # No root CA is available yet, so trust only the presented certificate. Its chain is fetched and verified next.
        leaf_tls = ClientTls(to_pem([server_certificate]), next(iter(get_dns_names(server_certificate)), None))
        async with _open_stub(route, leaf_tls) as stub:
            reply = await call_join_method(route, stub.GetTrustAnchors, join_pb2.GetTrustAnchorsRequest())
        roots = pinned_roots.select_trusted([parse_der(root) for root in reply.roots], reply.rotations)
        chain = verify_chain([parse_der(der) for der in reply.certificates], roots, now)
    except TrustError as error:
        raise JoinRejected(f"failed to verify the certificate of {route}: {error}") from error
    peer, path = chain.identity, pinned_roots.path
    if pinned_roots.since is not None and chain.path != path:
        path = apply_move_notices(
            path, reply.moves, (*pinned_roots.roots, *roots), pinned_roots.since, pinned_roots.cas
        )
        domain = path[-1]
    if domain is None:
        domain = peer.domain
    if (peer.kind, peer.domain) != (Kind.CONTROLLER, domain):
        raise JoinRejected(
            f"{route} is {peer.principal} of domain {peer.domain}, not the controller of {domain}; no "
            "credentials were sent"
        )
    # Compare the full path, because any CA can create a child domain with the same name as the token's domain.
    if path and chain.path != path:
        raise JoinRejected(
            f"{route} is the controller of {' > '.join(chain.path)}, not of {' > '.join(path)}; no "
            "credentials were sent"
        )
    try:
        anchor = build_anchor(chain.certificates[1:])
        pinned_roots.cas.require(anchor.cas)
    except TrustError as error:
        raise JoinRejected(f"{route} is not trusted: {error}; no credentials were sent") from error
    if chain.leaf != server_certificate:
        # This must be retryable, because a genuine controller can renew its certificate just after the handshake.
        raise JoinUnavailable(
            f"{route} returned a different certificate than in its TLS handshake, so it has just renewed its "
            "certificate or the connection is being intercepted; no credentials were sent"
        )
    # Trust only this CA, because a different server could answer the next connection.
    tls = ClientTls(anchor.pem.encode(), anchor.server_name)
    bundle = TrustBundle(
        roots=reply.roots if reply.rotations else (), rotations=reply.rotations, authorities=reply.certificates[1:]
    )
    return VerifiedController(tls, roots, chain.path, route, bundle)


def verify_issued_certificate(
    issued_certificate: join_pb2.IssuedCertificate,
    roots: tuple[x509.Certificate, ...],
    key: TlsKey,
    kinds: Sequence[Kind],
    path: tuple[str, ...],
    name: str | None,
) -> IssuedChain:
    """Verifies that an issued certificate matches the request, and returns it. Raises JoinRejected.

    Args:
        issued_certificate: The controller's response.
        roots: The trusted root CAs.
        key: The private key that the certificate must match.
        kinds: The acceptable identity kinds.
        path: The expected domain path.
        name: The expected identity name, or None if the controller chooses it.
    """
    try:
        certificates = tuple(parse_der(der) for der in issued_certificate.certificates)
        chain = verify_chain(certificates, roots, datetime.now(UTC))
    except TrustError as error:
        raise JoinRejected(f"the issued certificate is invalid: {error}") from error
    identity = chain.identity
    if (
        identity.kind not in kinds
        or chain.path != path
        or name not in (None, identity.name)
        or chain.leaf.public_key() != key.public_key()
    ):
        raise JoinRejected(f"the issued certificate is for {identity}, not the requested identity")
    return IssuedChain(certificates, roots)


@asynccontextmanager
async def _open_stub(route: Route, tls: ClientTls) -> Any:
    """Connects over a route and yields a JoinService stub. Raises JoinUnavailable."""
    try:
        connection = await Dialer(OPTIONS).reopen(route, tls)
    except Unreachable as error:
        # The server just completed a TLS handshake, so a closed connection suggests that it requires mTLS.
        advice = f"; if the error persists, the server requires a client certificate, so {_WRONG_PORT}"
        raise JoinUnavailable(f"{error}{advice if CONNECTION_CLOSED.search(str(error)) else ''}") from error
    async with connection:
        yield join_pb2_grpc.JoinServiceStub(connection.channel)


async def call_join_method(route: Route, method: Any, request: Message) -> Any:
    """Calls a JoinService method and returns the response. Raises JoinRejected, JoinUnavailable."""
    try:
        return await method(request, timeout=CALL_TIMEOUT_S)
    except grpc.aio.AioRpcError as error:
        is_first_call = isinstance(request, join_pb2.GetTrustAnchorsRequest)
        raise to_join_error(route, error, f"; {_WRONG_PORT}" if is_first_call else "") from error


def to_join_error(route: Route, error: grpc.aio.AioRpcError, advice: str = "") -> JoinRejected | JoinUnavailable:
    """Converts an RPC error to a join error. `advice` is appended if the error is not retryable."""
    text = f"{route}: {format_rpc_error(error)}"
    return JoinUnavailable(text) if error.code() in _RETRYABLE_CODES else JoinRejected(text + advice)


def format_rpc_error(error: grpc.aio.AioRpcError) -> str:
    """Formats an RPC error with its reason code and the controller's suggested next step."""
    info, text = get_error_info(error), error.details() or error.code().name
    if info.reason:
        text += f" ({info.reason})"
    if next_step := info.metadata.get("next_step"):
        text += f"; next step: {next_step}"
    return text


async def retry_until_available[T](deadline_s: float, call: Callable[[], Awaitable[T]]) -> T:
    """Retries `call` until a controller responds or the monotonic `deadline_s` passes.

    Prints each distinct failure cause to standard error once. Raises JoinRejected, JoinUnavailable.
    """
    printed_causes: deque[str] = deque(maxlen=MAX_TARGETS)

    def print_once(cause: str) -> None:
        if cause not in printed_causes:
            printed_causes.append(cause)
            click.echo(f"{cause}; still trying", err=True)

    slow_message = f"no response after {SLOW_RESPONSE_NOTICE_S:g} s (slow link, firewall or wrong address)"
    while True:
        timer = asyncio.get_running_loop().call_later(SLOW_RESPONSE_NOTICE_S, print_once, slow_message)
        try:
            return await call()
        except JoinUnavailable as error:
            if time.monotonic() + RETRY_INTERVAL_S > deadline_s:
                raise
            print_once(str(error))
        finally:
            timer.cancel()
        await asyncio.sleep(RETRY_INTERVAL_S)
