"""How a machine without a valid certificate gets one from an enrollment listener: by a token, or by its old one.

The key is made on this machine and stays here. It is kept while the machine waits for approval, so that the program can
be stopped and started again.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import click
from cryptography import x509

from souverix.agent.v1 import join_pb2
from souverix.join.errors import JoinUnavailable
from souverix.join.listener import (
    IssuedChain,
    PinnedRoots,
    VerifiedController,
    call_controller,
    call_join_method,
    check_issued,
    retry_until_available,
)
from souverix.join.pending_key import KEY_FILE, TPM_KEYS_FILE, load_or_create_pending_key
from souverix.node.errors import SettingsInvalid
from souverix.node.link.signing import next_key, with_key
from souverix.node.storage.identity import Identity
from souverix.node.storage.statedir import open_to_read
from souverix.tpm.errors import TpmError
from souverix.trust import files
from souverix.trust.authority import new_csr
from souverix.trust.certificates import (
    key_hash_of,
    parse_der,
    to_der,
)
from souverix.trust.identity import Kind
from souverix.trust.keys import TlsKey, public_key_hash
from souverix.trust.keys import to_pem as key_to_pem
from souverix.trust.renewal import pinned_key_message, sign
from souverix.trust.succession import must_renew, write_credentials

T = TypeVar("T")

Sign = Callable[[bytes], bytes]
"""Signs a message with the agent's key, which its controller has pinned."""


@dataclass(frozen=True, slots=True)
class PendingApproval:
    """Somebody must first approve this machine."""

    retry_after_s: float
    #: Why, and how it is approved. Empty: the controller does not say.
    message: str = ""

    @classmethod
    def of(cls, pending: join_pb2.EnrollmentPending) -> PendingApproval:
        """What a controller's answer says."""
        return cls(max(1.0, pending.retry_after.ToTimedelta().total_seconds()), pending.message)


async def ask_own_controller(
    addresses: Sequence[str],
    own: files.Credentials,
    question: Callable[[VerifiedController, Any], Awaitable[T]],
    root_fingerprint: str = "",
) -> T:
    """Like `call_controller`, for a machine that has a certificate. It follows the moves of its domain."""
    roots = () if root_fingerprint else own.roots
    pinned = PinnedRoots(roots, root_fingerprint, own.path, since=own.leaf.not_valid_before_utc)
    return await call_controller(addresses, own.identity.domain, pinned, question)


async def enroll(
    addresses: Sequence[str],
    pinned: PinnedRoots,
    token: str,
    node: str,
    key: TlsKey,
    is_relay: bool = False,
) -> IssuedChain | PendingApproval:
    """Requests a certificate with a token; may be repeated. Raises JoinRefused, JoinUnavailable."""

    async def ask(verified: VerifiedController, stub: Any) -> IssuedChain | PendingApproval:
        request = join_pb2.EnrollRequest(
            token=token, node=node, request=new_csr(key), is_relay=is_relay
        )
        answer = await call_join_method(verified.route, stub.Enroll, request)
        if answer.HasField("pending"):
            return PendingApproval.of(answer.pending)
        return check_issued(
            answer.issued, verified.roots, key, (Kind.NODE, Kind.RELAY), verified.path, node
        )

    return await call_controller(addresses, token.partition(".")[0], pinned, ask)


async def own_controller(addresses: Sequence[str], own: files.Credentials) -> VerifiedController:
    """Returns the controller of this machine's domain, or of its successor. Raises JoinRefused, JoinUnavailable."""

    async def take(verified: VerifiedController, stub: Any) -> VerifiedController:
        return verified

    return await ask_own_controller(addresses, own, take)


async def signed_request(old: files.Credentials, key: TlsKey, nonce: bytes) -> tuple[bytes, bytes]:
    """Returns the request for a certificate for `key`, and the old key's proof. Raises JoinUnavailable."""

    def build() -> tuple[bytes, bytes]:
        request = new_csr(key)
        return request, sign(old.key, nonce, request)

    try:
        return await with_key(old, build)
    except TpmError as error:
        raise JoinUnavailable(str(error)) from error


async def recover(
    addresses: Sequence[str],
    old: files.Credentials,
    key: TlsKey,
    sign_as_agent: Sign | None = None,
    root_fingerprint: str = "",
) -> IssuedChain:
    """Has a certificate issued again, for `key`. It may have expired, or its domain may have moved.

    If its authority is withdrawn, this needs `sign_as_agent`. `root_fingerprint` names a root to trust in place of the
    old ones. Raises JoinRefused, JoinUnavailable.
    """

    async def ask(verified: VerifiedController, stub: Any) -> IssuedChain:
        route, identity = verified.route, old.identity
        challenge = await call_join_method(
            route, stub.BeginRecovery, join_pb2.BeginRecoveryRequest()
        )
        request, signature = await signed_request(old, key, challenge.nonce)
        call_request = join_pb2.RecoverCertificateRequest(
            certificate=to_der(old.leaf),
            request=request,
            nonce=challenge.nonce,
            signature=signature,
        )
        if sign_as_agent is not None and _has_other_authority(old, verified):
            call_request.agent_signature = sign_as_agent(
                pinned_key_message(challenge.nonce, request)
            )
        answer = await call_join_method(route, stub.RecoverCertificate, call_request)
        return check_issued(
            answer.issued, verified.roots, key, (identity.kind,), verified.path, identity.name
        )

    return await ask_own_controller(addresses, old, ask, root_fingerprint)


def _has_other_authority(old: files.Credentials, verified: VerifiedController) -> bool:
    """Tells whether another key issues this machine's certificates now. A move alone keeps the key."""
    if verified.path == old.path:
        return must_renew(old, verified.bundle)
    return key_hash_of(parse_der(verified.bundle.authorities[0])) != key_hash_of(old.authorities[0])


async def wipe_order(addresses: Sequence[str], old: files.Credentials) -> tuple[str, str]:
    """Returns the id of the order by which this node must wipe itself, and the domain that gives it.

    Raises JoinRefused, also if there is none, and JoinUnavailable.
    """

    async def ask(verified: VerifiedController, stub: Any) -> tuple[str, str]:
        request = join_pb2.GetWipeOrderRequest(certificate=to_der(old.leaf))
        return (
            await call_join_method(verified.route, stub.GetWipeOrder, request)
        ).order, verified.path[-1]

    return await ask_own_controller(addresses, old, ask)


async def confirm_wipe(
    addresses: Sequence[str],
    domain: str,
    roots: tuple[x509.Certificate, ...],
    confirmation: join_pb2.ConfirmWipeRequest,
) -> None:
    """Tells the domain's controller that this node is wiped. Raises JoinRefused, JoinUnavailable."""

    async def confirm(verified: VerifiedController, stub: Any) -> None:
        await call_join_method(verified.route, stub.ConfirmWipe, confirmation)

    await call_controller(addresses, domain, PinnedRoots(roots=roots), confirm)


# For the installer: afterwards a directory has a certificate.


def pinned_roots(directory: Path, fingerprint: str, roots: Path | None) -> PinnedRoots:
    """The roots that the installer trusts: by fingerprint, from a file, or from roots.pem in the directory.

    Raises SettingsInvalid if there are none, FilesUnusable.
    """
    if fingerprint:
        plain = fingerprint.replace(":", "").lower()
        if len(plain) != 64 or any(c not in "0123456789abcdef" for c in plain):
            raise SettingsInvalid(
                "--root-fingerprint is the SHA-256 of the root, 64 hexadecimal digits, as it was given with the token"
            )
        return PinnedRoots(fingerprint=plain)
    path = roots or directory / files.ROOTS_FILE
    if roots is None and not path.exists():
        raise SettingsInvalid(
            "no trusted root: give the --root-fingerprint that came with the token or the join command, or "
            f"--roots FILE, or put {files.ROOTS_FILE} into {directory}"
        )
    return PinnedRoots(roots=files.read_roots(path))


async def enroll_into(
    directory: Path,
    addresses: Sequence[str],
    token: str,
    node: str,
    pinned: PinnedRoots,
    timeout_s: float,
    is_relay: bool = False,
) -> None:
    """Enrolls the machine. Afterwards the directory has `identity.pem` and `roots.pem`.

    Waits for approval for up to `timeout_s`. Raises SettingsInvalid, JoinRefused, JoinUnavailable, TrustError.
    """
    if token.count(".") != 2:
        raise SettingsInvalid(
            "the token is not of the form DOMAIN.ID.SECRET; was all of it copied?"
        )
    domain = token.partition(".")[0]
    key = load_or_create_pending_key(directory)
    deadline_s = time.monotonic() + timeout_s
    has_announced = False

    def call() -> Awaitable[IssuedChain | PendingApproval]:
        return enroll(addresses, pinned, token, node, key, is_relay)

    while isinstance(outcome := await retry_until_available(deadline_s, call), PendingApproval):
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
    for pending in (KEY_FILE, TPM_KEYS_FILE):
        (directory / pending).unlink(missing_ok=True)
    until = outcome.certificates[0].not_valid_after_utc
    click.echo(
        f"{node} is enrolled in {domain}: {directory / files.IDENTITY_FILE}, good until {until:%Y-%m-%d %H:%M} UTC"
    )


async def recover_in(
    directory: Path,
    addresses: Sequence[str],
    timeout_s: float,
    state_dir: str = "",
    root_fingerprint: str = "",
) -> None:
    """Does `recover` for the certificate in a directory, also while the agent runs.

    Raises JoinRefused, JoinUnavailable, TrustError; SettingsInvalid or StateDirUnusable if the agent's key is needed.
    """

    def sign_as_agent(message: bytes) -> bytes:
        if not state_dir:
            raise SettingsInvalid(
                "the authority was replaced, so the agent's key must sign: add --state-dir DIR"
            )
        with closing(open_to_read(Path(state_dir))) as database:
            return Identity(database, old.identity.name).sign(message)

    paths = files.TrustFiles.in_directory(directory)
    old = paths.read()
    key, deadline_s = next_key(old), time.monotonic() + timeout_s
    issued = await retry_until_available(
        deadline_s, lambda: recover(addresses, old, key, sign_as_agent, root_fingerprint)
    )
    write_credentials(
        paths, old, files.Credentials(key, issued.certificates, issued.roots, old.tpm_keys)
    )
    until = issued.certificates[0].not_valid_after_utc
    click.echo(
        f"the certificate of {old.identity.principal} is good until {until:%Y-%m-%d %H:%M} UTC"
    )


def _write(directory: Path, key: TlsKey, issued: IssuedChain) -> None:
    """Writes the roots first, because a certificate is useless without them."""
    files.write_roots(directory, issued.roots)
    files.write_identity(directory, key_to_pem(key), issued.certificates)
