"""How a machine without a valid certificate gets one from an enrollment listener: by a token, or by its old one.

It must never send a token to a server that has not proved to be the controller of the token's domain, under a root that
the installer named. The key is made on this machine and stays here. It is kept while the machine waits for approval, so
that the program can be stopped and started again.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeVar

import click
import grpc
import grpc.aio
from cryptography import x509
from google.protobuf.message import Message
from google.rpc import error_details_pb2, status_pb2

from souverix.agent.v1 import join_pb2, join_pb2_grpc
from souverix.dial.dialer import Dialer, Unreachable
from souverix.dial.routes import Route
from souverix.node.errors import JoinRefused, JoinUnavailable, SettingsInvalid
from souverix.node.link.connection import channel_options
from souverix.trust import files
from souverix.trust.authority import new_request
from souverix.trust.certificates import (
    dns_names_of,
    fingerprint,
    parse_der,
    to_der,
    to_pem,
    verify_chain,
)
from souverix.trust.channels import ClientTls
from souverix.trust.errors import TrustError
from souverix.trust.identity import Kind, dns_name_of
from souverix.trust.keys import MAX_KEY_BYTES, TlsKey, new_tls_key, public_key_hash, read_tls_key
from souverix.trust.keys import to_pem as key_to_pem
from souverix.trust.renewal import sign

KEY_FILE = "enrolling-key.pem"
"""The key of a machine whose certificate is not issued yet."""

RETRY_S = 2.0
"""Pause, in seconds, between two rounds through the addresses if none answers."""

CALL_TIMEOUT_S = 120.0
"""Time limit for one call: a commit at the controller, over a slow link."""

OPTIONS = channel_options(256 * 1024)

DETAILS = "grpc-status-details-bin"
"""Metadata in which a server gives the reason of a refusal."""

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

    def of(self, offered: Sequence[x509.Certificate]) -> tuple[x509.Certificate, ...]:
        """The trusted roots among those that the server sent. Raises JoinRefused."""
        if self.roots:
            return self.roots
        found = tuple(root for root in offered if fingerprint(root) == self.fingerprint)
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


@dataclass(frozen=True, slots=True)
class PendingApproval:
    """Somebody must first approve this machine."""

    retry_after_s: float


@dataclass(frozen=True, slots=True)
class Issued:
    """A certificate that matches the key, and the roots that it depends on."""

    certificates: tuple[x509.Certificate, ...]
    roots: tuple[x509.Certificate, ...]


async def ask_controller(
    addresses: Sequence[str],
    domain: str,
    pinned: Pinned,
    question: Callable[[VerifiedController, Any], Awaitable[T]],
    now: Callable[[], datetime] = lambda: datetime.now(UTC),
) -> T:
    """Asks the listeners at the addresses until one answers. `question` gets each that has proved to be the domain's
    controller, and the stub of its JoinService. Raises JoinRefused, JoinUnavailable.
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


async def _verify(
    route: Route, certificate: bytes, domain: str, pinned: Pinned, now: datetime
) -> VerifiedController:
    """Checks that a server is a domain's controller. Sends no secrets. Raises JoinRefused, JoinUnavailable."""
    try:
        presented = parse_der(certificate)
        # Accept only this certificate first, because gRPC knows no root yet. Its chain is fetched and verified below.
        only = ClientTls(to_pem([presented]), next(iter(dns_names_of(presented)), None))
        async with _stub(route, only) as stub:
            reply = await _call(route, stub.GetTrustAnchors, join_pb2.GetTrustAnchorsRequest())
        roots = pinned.of([parse_der(root) for root in reply.roots])
        chain = verify_chain([parse_der(c) for c in reply.certificates], roots, now)
    except TrustError as error:
        raise JoinRefused(f"{route} is not trusted: {error}") from error
    peer = chain.identity
    if chain.leaf != presented or (peer.kind, peer.domain) != (Kind.CONTROLLER, domain):
        raise JoinRefused(
            f"{route} is {peer.principal} of domain {peer.domain}, not the controller of {domain}; nothing was sent"
        )
    name = dns_name_of(chain.path, peer.trust_domain)
    return VerifiedController(ClientTls(to_pem(roots), name), roots, chain.path, route)


async def _ask_own_controller(
    addresses: Sequence[str],
    own: files.Credentials,
    question: Callable[[VerifiedController, Any], Awaitable[T]],
) -> T:
    """Like `ask_controller`, for a machine that has a certificate. Any authority can name a domain below it like the
    machine's, so the whole path must be the same.
    """

    async def checked(verified: VerifiedController, stub: Any) -> T:
        if verified.path != own.path:
            raise JoinRefused(
                f"{verified.route} is the controller of {' > '.join(verified.path)}, not of {' > '.join(own.path)}; "
                "nothing was sent"
            )
        return await question(verified, stub)

    return await ask_controller(addresses, own.identity.domain, Pinned(roots=own.roots), checked)


async def enroll(
    addresses: Sequence[str], pinned: Pinned, token: str, node: str, key: TlsKey
) -> Issued | PendingApproval:
    """Requests a certificate with a token; may be repeated. Raises JoinRefused, JoinUnavailable."""

    async def ask(verified: VerifiedController, stub: Any) -> Issued | PendingApproval:
        request = join_pb2.EnrollRequest(token=token, node=node, request=new_request(key))
        answer = await _call(verified.route, stub.Enroll, request)
        if answer.HasField("pending"):
            retry_after_s = answer.pending.retry_after.ToTimedelta().total_seconds()
            return PendingApproval(max(1.0, retry_after_s))
        return check_issued(
            answer.issued, verified.roots, key, (Kind.NODE, Kind.RELAY), verified.path, node
        )

    return await ask_controller(addresses, token.partition(".")[0], pinned, ask)


async def recover(addresses: Sequence[str], old: files.Credentials, key: TlsKey) -> Issued:
    """Has an expired certificate issued again, for a new key. Raises JoinRefused, JoinUnavailable."""

    async def ask(verified: VerifiedController, stub: Any) -> Issued:
        route, identity = verified.route, old.identity
        challenge = await _call(route, stub.BeginRecovery, join_pb2.BeginRecoveryRequest())
        request = new_request(key)
        call_request = join_pb2.RecoverCertificateRequest(
            certificate=to_der(old.leaf),
            request=request,
            nonce=challenge.nonce,
            signature=sign(old.key, challenge.nonce, request),
        )
        answer = await _call(route, stub.RecoverCertificate, call_request)
        return check_issued(
            answer.issued, verified.roots, key, (identity.kind,), verified.path, identity.name
        )

    return await _ask_own_controller(addresses, old, ask)


async def wipe_order(addresses: Sequence[str], old: files.Credentials) -> str:
    """Returns the id of the order by which this node must wipe itself. Raises JoinRefused, also if there is none,
    and JoinUnavailable.
    """

    async def ask(verified: VerifiedController, stub: Any) -> str:
        request = join_pb2.GetWipeOrderRequest(certificate=to_der(old.leaf))
        return str((await _call(verified.route, stub.GetWipeOrder, request)).order)

    return await _ask_own_controller(addresses, old, ask)


async def confirm_wipe(
    addresses: Sequence[str],
    domain: str,
    roots: tuple[x509.Certificate, ...],
    confirmation: join_pb2.ConfirmWipeRequest,
) -> None:
    """Tells the domain's controller that this node is wiped. Raises JoinRefused, JoinUnavailable."""

    async def confirm(verified: VerifiedController, stub: Any) -> None:
        await _call(verified.route, stub.ConfirmWipe, confirmation)

    await ask_controller(addresses, domain, Pinned(roots=roots), confirm)


def check_issued(
    issued: join_pb2.IssuedCertificate,
    roots: tuple[x509.Certificate, ...],
    key: TlsKey,
    kinds: Sequence[Kind],
    path: tuple[str, ...],
    name: str,
) -> Issued:
    """Returns the issued certificate if it matches the request, and the path of its domain. Raises JoinRefused."""
    try:
        certificates = tuple(parse_der(c) for c in issued.certificates)
        chain = verify_chain(certificates, roots, datetime.now(UTC))
    except TrustError as error:
        raise JoinRefused(f"the issued certificate is invalid: {error}") from error
    identity = chain.identity
    if (
        identity.kind not in kinds
        or (chain.path, identity.name) != (path, name)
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
        raise JoinUnavailable(str(error)) from error
    async with connection:
        yield join_pb2_grpc.JoinServiceStub(connection.channel)


async def _call(route: Route, method: Any, request: Message) -> Any:
    """The answer to a call. Raises JoinRefused, JoinUnavailable."""
    try:
        return await method(request, timeout=CALL_TIMEOUT_S)
    except grpc.aio.AioRpcError as error:
        text = f"{route}: {refusal_text(error)}"
        if error.code() in _RETRYABLE_CODES:
            raise JoinUnavailable(text) from error
        raise JoinRefused(text) from error


def refusal_text(error: grpc.aio.AioRpcError) -> str:
    """The message of a refusal, with its reason."""
    reason = ""
    for key, value in error.trailing_metadata() or ():
        if key == DETAILS and isinstance(value, bytes):
            info = error_details_pb2.ErrorInfo()
            for detail in status_pb2.Status.FromString(value).details:
                if detail.Unpack(info):
                    reason = f" ({info.reason})"
    return f"{error.details() or error.code().name}{reason}"


# For the installer: afterwards a directory has a certificate.


def pinned_roots(directory: Path, fingerprint: str, roots: Path | None) -> Pinned:
    """The roots that the installer trusts: by fingerprint, from a file, or from roots.pem in the directory.

    Raises SettingsInvalid if there are none, FilesUnusable.
    """
    if fingerprint:
        plain = fingerprint.replace(":", "").lower()
        if len(plain) != 64 or any(c not in "0123456789abcdef" for c in plain):
            raise SettingsInvalid(
                "--root-fingerprint is the SHA-256 of the root, 64 hexadecimal digits, as it was given with the token"
            )
        return Pinned(fingerprint=plain)
    path = roots or directory / files.ROOTS_FILE
    if roots is None and not path.exists():
        raise SettingsInvalid(
            "no trusted root: give the --root-fingerprint that came with the token, or "
            f"--roots FILE, or put {files.ROOTS_FILE} into {directory}"
        )
    return Pinned(roots=files.read_roots(path))


async def enroll_into(
    directory: Path,
    addresses: Sequence[str],
    token: str,
    node: str,
    pinned: Pinned,
    timeout_s: float,
) -> None:
    """Enrolls the machine. Afterwards the directory has `identity.pem` and `roots.pem`.

    Waits for approval for up to `timeout_s`. Raises SettingsInvalid, JoinRefused, JoinUnavailable, TrustError.
    """
    if token.count(".") != 2:
        raise SettingsInvalid(
            "the token is not of the form DOMAIN.ID.SECRET; was all of it copied?"
        )
    domain = token.partition(".")[0]
    key = _load_or_create_key(directory)
    deadline_s = time.monotonic() + timeout_s
    has_announced = False

    def call() -> Awaitable[Issued | PendingApproval]:
        return enroll(addresses, pinned, token, node, key)

    while isinstance(outcome := await _first_answer(deadline_s, call), PendingApproval):
        if not has_announced:
            has_announced = True
            presented = public_key_hash(key.public_key()).hex()
            click.echo(
                f"{node} waits for approval; its key is {presented}. An operator approves it with:\n"
                f"  souverixctl pki approve {domain}/{node}"
            )
        if time.monotonic() + outcome.retry_after_s > deadline_s:
            raise JoinUnavailable(
                f"{node} still waits for approval; run the same command again to go on waiting"
            )
        await asyncio.sleep(outcome.retry_after_s)
    _write(directory, key, outcome)
    (directory / KEY_FILE).unlink(missing_ok=True)
    until = outcome.certificates[0].not_valid_after_utc
    click.echo(
        f"{node} is enrolled in {domain}: {directory / files.IDENTITY_FILE}, good until {until:%Y-%m-%d %H:%M} UTC"
    )


async def recover_in(directory: Path, addresses: Sequence[str], timeout_s: float) -> None:
    """Has the certificate in a directory issued again. Raises JoinRefused, JoinUnavailable, TrustError."""
    old = files.TrustFiles.in_directory(directory).read()
    key, deadline_s = new_tls_key(), time.monotonic() + timeout_s
    issued = await _first_answer(deadline_s, lambda: recover(addresses, old, key))
    _write(directory, key, issued)
    until = issued.certificates[0].not_valid_after_utc
    click.echo(
        f"the certificate of {old.identity.principal} is good until {until:%Y-%m-%d %H:%M} UTC"
    )


async def _first_answer(deadline_s: float, call: Callable[[], Awaitable[T]]) -> T:
    """Repeats a call until a controller answers. Raises JoinRefused, JoinUnavailable."""
    while True:
        try:
            return await call()
        except JoinUnavailable:
            if time.monotonic() + RETRY_S > deadline_s:
                raise
        await asyncio.sleep(RETRY_S)


def _load_or_create_key(directory: Path) -> TlsKey:
    """The key of an enrollment that was started here earlier, or a new one."""
    path = directory / KEY_FILE
    try:
        directory.mkdir(parents=True, exist_ok=True)
        if not path.exists():
            files.write_file(path, key_to_pem(new_tls_key()), private=True)
        return read_tls_key(path.read_bytes()[:MAX_KEY_BYTES])
    except OSError as error:
        raise SettingsInvalid(f"{path} cannot be used: {error.strerror}") from error


def _write(directory: Path, key: TlsKey, issued: Issued) -> None:
    """Writes the roots first, because a certificate is useless without them."""
    files.write_roots(directory, issued.roots)
    files.write_identity(directory, key_to_pem(key), issued.certificates)
