"""Calls the enrollment listener of a controller, for a caller without a valid certificate.

A token must never go to a server that has not proved to be the controller of the token's domain, under a root that the
installer named.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, TypeVar

import click
import grpc
import grpc.aio
from cryptography import x509
from google.protobuf.message import Message

from souverix.agent.v1 import join_pb2, join_pb2_grpc
from souverix.dial.attempts import CLOSED
from souverix.dial.dialer import Dialer, Unreachable
from souverix.dial.routes import MAX_TARGETS, Route
from souverix.dial.status import error_info_of
from souverix.join.errors import JoinRefused, JoinUnavailable
from souverix.join.token import Token
from souverix.trust.certificates import (
    dns_names_of,
    fingerprint,
    parse_der,
    to_pem,
    verify_chain,
)
from souverix.trust.channels import ClientTls
from souverix.trust.errors import TrustError
from souverix.trust.identity import Kind, dns_name_of
from souverix.trust.keys import TlsKey
from souverix.trust.moves import path_after
from souverix.trust.succession import MAX_SUCCESSIONS, Succession, successors
from souverix.v1.trust_pb2 import TrustBundle

RETRY_S = 2.0
"""Pause, in seconds, between two rounds through the addresses if none answers."""

SILENCE_NOTE_S = 5.0
"""After so many seconds without an answer, the person who waits is told."""

_WRONG_PORT = "it is no listener for enrollment: give the controller's listen.enrollment_address"

CALL_TIMEOUT_S = 120.0
"""Time limit for one call: a commit at the controller, over a slow link."""

OPTIONS = (
    ("grpc.max_receive_message_length", 256 * 1024),
    ("grpc.max_send_message_length", 256 * 1024),
)

_RETRYABLE_CODES = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
)
"""Status codes after which a retry, or another address, may help."""


T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Pinned:
    """The roots that the installer trusts: the certificates themselves, or the fingerprint of one."""

    roots: tuple[x509.Certificate, ...] = ()
    fingerprint: str = ""
    #: The domains from the root's down to the controller's. Empty: they are not known.
    path: tuple[str, ...] = ()
    #: Since when the caller has a certificate of that path. It then follows the moves that its authority has signed.
    since: datetime | None = None

    @classmethod
    def by(cls, token: Token) -> Pinned:
        """What a token says of its controller."""
        return cls(fingerprint=token.details.root_sha256.hex(), path=tuple(token.details.path))

    def of(
        self, offered: Sequence[x509.Certificate], successions: Sequence[Succession] = ()
    ) -> tuple[x509.Certificate, ...]:
        """The trusted roots among those that the server sent, also those that have followed a pinned one.

        Raises JoinRefused, CertificateRefused.
        """
        if self.roots and not successions:
            return self.roots
        known = (*offered, *(parse_der(each.previous) for each in successions[-MAX_SUCCESSIONS:]))
        pinned = self.roots or [root for root in known if fingerprint(root) == self.fingerprint]
        reached = successors(pinned, successions)
        found = tuple(root for root in offered if root in reached) or self.roots
        if not found:
            presented = ", ".join(fingerprint(root) for root in offered) or "none"
            raise JoinRefused(
                f"no root there has the fingerprint {self.fingerprint} (they are: {presented}); this is another "
                "federation, or somebody in between. Nothing was sent; ask whoever made the token"
            )
        return found


@dataclass(frozen=True, slots=True)
class VerifiedController:
    """A controller that has proved its identity."""

    tls: ClientTls
    roots: tuple[x509.Certificate, ...]
    #: The domains from the root's down to the controller's.
    path: tuple[str, ...]
    #: How it is reached.
    route: Route
    #: What the holders of its domain's certificates should trust and present.
    bundle: TrustBundle


@dataclass(frozen=True, slots=True)
class Issued:
    """A certificate that matches the key, and the roots that it depends on."""

    certificates: tuple[x509.Certificate, ...]
    roots: tuple[x509.Certificate, ...]


async def ask_controller(
    addresses: Sequence[str],
    domain: str | None,
    pinned: Pinned,
    question: Callable[[VerifiedController, Any], Awaitable[T]],
    now: Callable[[], datetime] = lambda: datetime.now(UTC),
) -> T:
    """Asks the listeners at the addresses until one answers. `question` gets each that has proved to be the domain's
    controller, and the stub of its JoinService. Without `domain`, that of any domain will do.

    Raises JoinRefused, JoinUnavailable.
    """
    async with Dialer(OPTIONS) as dialer:
        failure: JoinRefused | JoinUnavailable | None = None
        while True:
            try:
                route, presented = await dialer.certificate(addresses)
            except Unreachable as error:
                raise failure or JoinUnavailable(str(error)) from error
            verified = None
            try:
                verified = await _verify(route, presented, domain, pinned, now())
                async with _stub(route, verified.tls) as stub:
                    return await question(verified, stub)
            except (JoinRefused, JoinUnavailable) as error:
                # Only the controller's own refusal is final. A stranger at one address must not hide the others.
                is_final = verified is not None and isinstance(error, JoinRefused)
                if is_final or not dialer.refused(route):
                    raise
                failure = error


async def ask_issuer(
    token: Token, question: Callable[[VerifiedController, Any], Awaitable[T]], wait_s: float
) -> T:
    """Like `ask_controller`, for the controller that has made a token. Tries again for `wait_s`."""
    addresses, pinned = token.details.enrollment_addresses, Pinned.by(token)
    return await first_answer(
        time.monotonic() + wait_s, lambda: ask_controller(addresses, token.domain, pinned, question)
    )


async def _verify(
    route: Route, certificate: bytes, domain: str | None, pinned: Pinned, now: datetime
) -> VerifiedController:
    """Checks that a server is a domain's controller. Sends no secrets. Raises JoinRefused, JoinUnavailable."""
    try:
        presented = parse_der(certificate)
        # Accept only this certificate first, because gRPC knows no root yet. Its chain is fetched and verified below.
        only = ClientTls(to_pem([presented]), next(iter(dns_names_of(presented)), None))
        async with _stub(route, only) as stub:
            reply = await answer_of(route, stub.GetTrustAnchors, join_pb2.GetTrustAnchorsRequest())
        roots = pinned.of([parse_der(root) for root in reply.roots], reply.successions)
        chain = verify_chain([parse_der(c) for c in reply.certificates], roots, now)
    except TrustError as error:
        raise JoinRefused(f"{route} is not trusted: {error}") from error
    peer, path = chain.identity, pinned.path
    if pinned.since is not None and chain.path != path:
        path = path_after(path, reply.moves, (*pinned.roots, *roots), pinned.since)
        domain = path[-1]
    if domain is None:
        domain = peer.domain
    if chain.leaf != presented or (peer.kind, peer.domain) != (Kind.CONTROLLER, domain):
        raise JoinRefused(
            f"{route} is {peer.principal} of domain {peer.domain}, not the controller of {domain}; nothing was sent"
        )
    # Any authority can name a domain below it like the token's.
    if path and chain.path != path:
        raise JoinRefused(
            f"{route} is the controller of {' > '.join(chain.path)}, not of {' > '.join(path)}; nothing was sent"
        )
    name = dns_name_of(chain.path, peer.trust_domain)
    bundle = TrustBundle(
        roots=reply.roots if reply.successions else (),
        successions=reply.successions,
        authorities=reply.certificates[1:],
    )
    return VerifiedController(ClientTls(to_pem(roots), name), roots, chain.path, route, bundle)


def check_issued(
    issued: join_pb2.IssuedCertificate,
    roots: tuple[x509.Certificate, ...],
    key: TlsKey,
    kinds: Sequence[Kind],
    path: tuple[str, ...],
    name: str | None,
) -> Issued:
    """Returns the issued certificate if it matches the request, and the path of its domain. Raises JoinRefused.

    `name` is None if the controller chooses it.
    """
    try:
        certificates = tuple(parse_der(c) for c in issued.certificates)
        chain = verify_chain(certificates, roots, datetime.now(UTC))
    except TrustError as error:
        raise JoinRefused(f"the issued certificate is invalid: {error}") from error
    identity = chain.identity
    if (
        identity.kind not in kinds
        or chain.path != path
        or name not in (None, identity.name)
        or chain.leaf.public_key() != key.public_key()
    ):
        raise JoinRefused(f"the issued certificate is for {identity}, not the requested identity")
    return Issued(certificates, roots)


@asynccontextmanager
async def _stub(route: Route, tls: ClientTls) -> Any:
    """Raises JoinUnavailable."""
    try:
        connection = await Dialer(OPTIONS).reopen(route, tls)
    except Unreachable as error:
        # It has just shown its certificate, so it closes the connection because we show none.
        advice = f"; if it stays so, it requires a certificate, and {_WRONG_PORT}"
        raise JoinUnavailable(f"{error}{advice if CLOSED.search(str(error)) else ''}") from error
    async with connection:
        yield join_pb2_grpc.JoinServiceStub(connection.channel)


async def answer_of(route: Route, method: Any, request: Message) -> Any:
    """The answer to a call. Raises JoinRefused, JoinUnavailable."""
    try:
        return await method(request, timeout=CALL_TIMEOUT_S)
    except grpc.aio.AioRpcError as error:
        is_first = isinstance(request, join_pb2.GetTrustAnchorsRequest)
        raise failure_of(route, error, f"; {_WRONG_PORT}" if is_first else "") from error


def failure_of(
    route: Route, error: grpc.aio.AioRpcError, advice: str = ""
) -> JoinRefused | JoinUnavailable:
    """What a failed call means for its caller. `advice` is added to a refusal."""
    text = f"{route}: {refusal_text(error)}"
    return JoinUnavailable(text) if error.code() in _RETRYABLE_CODES else JoinRefused(text + advice)


def refusal_text(error: grpc.aio.AioRpcError) -> str:
    """Returns the message of a rejected call, with its reason and the next step that the controller suggests."""
    info, text = error_info_of(error), error.details() or error.code().name
    if info.reason:
        text += f" ({info.reason})"
    if next_step := info.metadata.get("next_step"):
        text += f"; next step: {next_step}"
    return text


async def first_answer(deadline_s: float, call: Callable[[], Awaitable[T]]) -> T:
    """Repeats a call until a controller answers. Raises JoinRefused, JoinUnavailable.

    Meanwhile, it says on standard error why none has answered, whenever the cause is a new one.
    """
    said: deque[str] = deque(maxlen=MAX_TARGETS)

    def say(cause: str) -> None:
        if cause not in said:
            said.append(cause)
            click.echo(f"{cause}; still trying", err=True)

    silence = f"no answer within {SILENCE_NOTE_S:g} s: the link is slow, a firewall drops it, or the address is wrong"
    while True:
        note = asyncio.get_running_loop().call_later(SILENCE_NOTE_S, say, silence)
        try:
            return await call()
        except JoinUnavailable as error:
            if time.monotonic() + RETRY_S > deadline_s:
                raise
            say(str(error))
        finally:
            note.cancel()
        await asyncio.sleep(RETRY_S)
