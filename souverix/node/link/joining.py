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
from souverix.trust.channels import ClientTls, open_channel, served_certificate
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


@dataclass(frozen=True, slots=True)
class PendingApproval:
    """Somebody must first approve this machine."""

    retry_after_s: float


@dataclass(frozen=True, slots=True)
class Issued:
    """A certificate that matches the key, and the roots that it depends on."""

    certificates: tuple[x509.Certificate, ...]
    roots: tuple[x509.Certificate, ...]


async def verify_controller(
    address: str,
    domain: str,
    pinned: Pinned,
    now: Callable[[], datetime] = lambda: datetime.now(UTC),
) -> VerifiedController:
    """Checks that a server is a domain's controller. Sends no secrets. Raises JoinRefused, JoinUnavailable."""
    try:
        presented = await asyncio.to_thread(served_certificate, address)
        # Accept only this certificate first, because gRPC knows no root yet. Its chain is fetched and verified below.
        only = ClientTls(to_pem([presented]), next(iter(dns_names_of(presented)), None))
        async with _stub(address, only) as stub:
            reply = await _call(address, stub.GetTrustAnchors, join_pb2.GetTrustAnchorsRequest())
        roots = pinned.of([parse_der(root) for root in reply.roots])
        chain = verify_chain([parse_der(c) for c in reply.certificates], roots, now())
    except OSError as error:
        raise JoinUnavailable(f"{address}: {error.strerror or error}") from error
    except TrustError as error:
        raise JoinRefused(f"{address} is not trusted: {error}") from error
    peer = chain.identity
    if chain.leaf != presented or (peer.kind, peer.domain) != (Kind.CONTROLLER, domain):
        raise JoinRefused(
            f"{address} is {peer.principal} of domain {peer.domain}, not the controller of {domain}; nothing was sent"
        )
    name = dns_name_of(chain.path, peer.trust_domain)
    return VerifiedController(ClientTls(to_pem(roots), name), roots, chain.path)


async def _own_controller(address: str, own: files.Credentials) -> VerifiedController:
    """Like `verify_controller`, for a machine that has a certificate. Any authority can name a domain below it like the
    machine's, so the whole path must be the same.
    """
    verified = await verify_controller(address, own.identity.domain, Pinned(roots=own.roots))
    if verified.path != own.path:
        raise JoinRefused(
            f"{address} is the controller of {' > '.join(verified.path)}, not of {' > '.join(own.path)}; nothing "
            "was sent"
        )
    return verified


async def enroll(
    address: str, pinned: Pinned, token: str, node: str, key: TlsKey
) -> Issued | PendingApproval:
    """Requests a certificate with a token; may be repeated. Raises JoinRefused, JoinUnavailable."""
    domain = token.partition(".")[0]
    verified = await verify_controller(address, domain, pinned)
    request = join_pb2.EnrollRequest(token=token, node=node, request=new_request(key))
    async with _stub(address, verified.tls) as stub:
        answer = await _call(address, stub.Enroll, request)
    if answer.HasField("pending"):
        return PendingApproval(max(1.0, answer.pending.retry_after.ToTimedelta().total_seconds()))
    return check_issued(
        answer.issued, verified.roots, key, (Kind.NODE, Kind.RELAY), verified.path, node
    )


async def recover(address: str, old: files.Credentials, key: TlsKey) -> Issued:
    """Has an expired certificate issued again, for a new key. Raises JoinRefused, JoinUnavailable."""
    identity = old.identity
    verified = await _own_controller(address, old)
    async with _stub(address, verified.tls) as stub:
        challenge = await _call(address, stub.BeginRecovery, join_pb2.BeginRecoveryRequest())
        request = new_request(key)
        call_request = join_pb2.RecoverCertificateRequest(
            certificate=to_der(old.leaf),
            request=request,
            nonce=challenge.nonce,
            signature=sign(old.key, challenge.nonce, request),
        )
        answer = await _call(address, stub.RecoverCertificate, call_request)
    return check_issued(
        answer.issued, verified.roots, key, (identity.kind,), verified.path, identity.name
    )


async def wipe_order(address: str, old: files.Credentials) -> str:
    """Returns the id of the order by which this node must wipe itself. Raises JoinRefused, also if there is none,
    and JoinUnavailable.
    """
    verified = await _own_controller(address, old)
    async with _stub(address, verified.tls) as stub:
        request = join_pb2.GetWipeOrderRequest(certificate=to_der(old.leaf))
        answer = await _call(address, stub.GetWipeOrder, request)
    return str(answer.order)


async def confirm_wipe(
    addresses: Sequence[str],
    domain: str,
    roots: tuple[x509.Certificate, ...],
    confirmation: join_pb2.ConfirmWipeRequest,
) -> None:
    """Tells the domain's controller that this node is wiped. Raises JoinRefused, JoinUnavailable."""

    async def confirm(address: str) -> None:
        verified = await verify_controller(address, domain, Pinned(roots=roots))
        async with _stub(address, verified.tls) as stub:
            await _call(address, stub.ConfirmWipe, confirmation)

    await _first_answer(addresses, time.monotonic(), confirm)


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
async def _stub(address: str, tls: ClientTls) -> Any:
    async with open_channel(address, OPTIONS, tls) as channel:
        yield join_pb2_grpc.JoinServiceStub(channel)


async def _call(address: str, method: Any, request: Message) -> Any:
    """The answer to a call. Raises JoinRefused, JoinUnavailable."""
    try:
        return await method(request, timeout=CALL_TIMEOUT_S)
    except grpc.aio.AioRpcError as error:
        text = f"{address}: {refusal_text(error)}"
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

    def call(address: str) -> Awaitable[Issued | PendingApproval]:
        return enroll(address, pinned, token, node, key)

    while isinstance(outcome := await _first_answer(addresses, deadline_s, call), PendingApproval):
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
    issued = await _first_answer(addresses, deadline_s, lambda address: recover(address, old, key))
    _write(directory, key, issued)
    until = issued.certificates[0].not_valid_after_utc
    click.echo(
        f"the certificate of {old.identity.principal} is good until {until:%Y-%m-%d %H:%M} UTC"
    )


async def _first_answer(
    addresses: Sequence[str], deadline_s: float, call: Callable[[str], Awaitable[T]]
) -> T:
    """The first answer from any of the addresses. Raises JoinRefused, JoinUnavailable."""
    while True:
        for address in addresses:
            try:
                return await call(address)
            except JoinUnavailable as error:
                last = error
        if time.monotonic() + RETRY_S > deadline_s:
            raise last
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
