"""Obtains a certificate from an enrollment listener, using either a token or the machine's previous certificate.

The private key is generated locally and never leaves the machine. It is stored while approval is pending, so that
enrollment can resume after a restart.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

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
    retry_until_available,
    verify_issued_certificate,
)
from souverix.join.pending_key import KEY_FILE, TPM_KEYS_FILE, load_or_create_pending_key
from souverix.node.errors import SettingsInvalid
from souverix.node.link.signing import next_key, run_with_key
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.statedir import open_read_only
from souverix.tpm.errors import TpmError
from souverix.trust import files
from souverix.trust.ca import new_csr
from souverix.trust.ca_pins import CaPins
from souverix.trust.certificates import compute_certificate_key_hash, parse_der, to_der
from souverix.trust.identity import Kind
from souverix.trust.keys import TlsKey, public_key_hash
from souverix.trust.keys import to_pem as key_to_pem
from souverix.trust.renewal import build_pinned_key_message, sign
from souverix.trust.root_ca_rotation import must_renew, write_credentials

Sign = Callable[[bytes], bytes]
"""Signs a message with the agent key that the controller has pinned."""


@dataclass(frozen=True, slots=True)
class PendingApproval:
    """The enrollment is waiting for an operator's approval."""

    retry_after_s: float
    #: The controller's explanation of why approval is needed and how to grant it. May be empty.
    message: str = ""

    @classmethod
    def from_proto(cls, pending: join_pb2.EnrollmentPending) -> PendingApproval:
        """Converts the controller's response."""
        return cls(max(1.0, pending.retry_after.ToTimedelta().total_seconds()), pending.message)


async def call_own_controller[T](
    addresses: Sequence[str],
    credentials: files.Credentials,
    call: Callable[[VerifiedController, Any], Awaitable[T]],
    root_fingerprint: str = "",
) -> T:
    """Like `call_controller`, for a machine that already has a certificate. Follows moves of the machine's domain.

    The controller is verified against the root CAs in `credentials`, or against `root_fingerprint` if it is set.
    """
    # The thief of a root CA can issue any generation, so generations are not carried over to a manually chosen root.
    roots, pins = ((), CaPins()) if root_fingerprint else (credentials.roots, credentials.pins)
    pinned_roots = PinnedRoots(
        roots, root_fingerprint, credentials.path, since=credentials.leaf.not_valid_before_utc, cas=pins
    )
    return await call_controller(addresses, credentials.identity.domain, pinned_roots, call)


async def enroll(
    addresses: Sequence[str], pinned_roots: PinnedRoots, token: str, node: str, key: TlsKey, is_relay: bool = False
) -> IssuedChain | PendingApproval:
    """Requests a certificate with a token. Safe to retry. Raises JoinRejected, JoinUnavailable.

    Args:
        addresses: Enrollment listeners, as HOST:PORT.
        pinned_roots: The trusted root CAs.
        token: The token, as DOMAIN.ID.SECRET.
        node: The ID to enroll under.
        key: The private key to certify.
        is_relay: Whether the machine is configured as a relay.
    """

    async def send_request(controller: VerifiedController, stub: Any) -> IssuedChain | PendingApproval:
        request = join_pb2.EnrollRequest(token=token, node=node, request=new_csr(key), is_relay=is_relay)
        response = await call_join_method(controller.route, stub.Enroll, request)
        if response.HasField("pending"):
            return PendingApproval.from_proto(response.pending)
        return verify_issued_certificate(
            response.issued, controller.roots, key, (Kind.NODE, Kind.RELAY), controller.path, node
        )

    return await call_controller(addresses, token.partition(".")[0], pinned_roots, send_request)


async def find_own_controller(addresses: Sequence[str], credentials: files.Credentials) -> VerifiedController:
    """Finds and verifies this machine's controller, following domain moves. Raises JoinRejected, JoinUnavailable."""

    async def return_controller(controller: VerifiedController, stub: Any) -> VerifiedController:
        return controller

    return await call_own_controller(addresses, credentials, return_controller)


async def build_signed_request(old_credentials: files.Credentials, key: TlsKey, nonce: bytes) -> tuple[bytes, bytes]:
    """Returns a CSR for `key`, and a signature over it made with the old key. Raises JoinUnavailable."""

    def build() -> tuple[bytes, bytes]:
        request = new_csr(key)
        return request, sign(old_credentials.key, nonce, request)

    try:
        return await run_with_key(old_credentials, build)
    except TpmError as error:
        raise JoinUnavailable(str(error)) from error


async def recover(
    addresses: Sequence[str],
    old_credentials: files.Credentials,
    key: TlsKey,
    sign_as_agent: Sign | None = None,
    root_fingerprint: str = "",
) -> IssuedChain:
    """Obtains a new certificate for `key` after the old certificate expired or its domain moved.

    `sign_as_agent` is required if the old certificate's CA was withdrawn. `root_fingerprint` selects a root CA to trust
    instead of the old roots. Raises JoinRejected, JoinUnavailable.
    """

    async def send_request(verified: VerifiedController, stub: Any) -> IssuedChain:
        route, identity = verified.route, old_credentials.identity
        challenge = await call_join_method(route, stub.BeginRecovery, join_pb2.BeginRecoveryRequest())
        request, signature = await build_signed_request(old_credentials, key, challenge.nonce)
        call_request = join_pb2.RecoverCertificateRequest(
            certificate=to_der(old_credentials.leaf), request=request, nonce=challenge.nonce, signature=signature
        )
        if sign_as_agent is not None and _has_ca_changed(old_credentials, verified):
            call_request.agent_signature = sign_as_agent(build_pinned_key_message(challenge.nonce, request))
        response = await call_join_method(route, stub.RecoverCertificate, call_request)
        return verify_issued_certificate(
            response.issued, verified.roots, key, (identity.kind,), verified.path, identity.name
        )

    return await call_own_controller(addresses, old_credentials, send_request, root_fingerprint)


def _has_ca_changed(old_credentials: files.Credentials, controller: VerifiedController) -> bool:
    """Returns whether the issuing CA's key has changed. A domain move alone does not change the key."""
    if controller.path == old_credentials.path:
        return must_renew(old_credentials, controller.bundle)
    return compute_certificate_key_hash(parse_der(controller.bundle.authorities[0])) != compute_certificate_key_hash(
        old_credentials.ca_chain[0]
    )


async def fetch_wipe_order(addresses: Sequence[str], credentials: files.Credentials) -> tuple[str, str]:
    """Returns the ID of this node's wipe order and the domain that issued it.

    Raises JoinRejected (including when there is no order) or JoinUnavailable.
    """

    async def send_request(controller: VerifiedController, stub: Any) -> tuple[str, str]:
        request = join_pb2.GetWipeOrderRequest(certificate=to_der(credentials.leaf))
        response = await call_join_method(controller.route, stub.GetWipeOrder, request)
        return response.order, controller.path[-1]

    return await call_own_controller(addresses, credentials, send_request)


async def confirm_wipe(
    addresses: Sequence[str],
    domain: str,
    roots: tuple[x509.Certificate, ...],
    confirmation: join_pb2.ConfirmWipeRequest,
) -> None:
    """Reports to the controller that this node has been wiped. Raises JoinRejected, JoinUnavailable.

    Args:
        addresses: Enrollment listeners, as HOST:PORT.
        domain: The domain that ordered the wipe.
        roots: The root CAs for verifying the controller.
        confirmation: The confirmation to send.
    """

    async def confirm(controller: VerifiedController, stub: Any) -> None:
        await call_join_method(controller.route, stub.ConfirmWipe, confirmation)

    await call_controller(addresses, domain, PinnedRoots(roots=roots), confirm)


# Helpers for the commands that write a certificate to a directory.


def load_pinned_roots(directory: Path, fingerprint: str, roots: Path | None, cas: CaPins | None = None) -> PinnedRoots:
    """Returns the trusted root CAs from a fingerprint, a file, or roots.pem in `directory`, in that order.

    `cas` has a token's CA generations. Raises SettingsInvalid if no root is available, or FilesUnusable.
    """
    if fingerprint:
        hex_digest = fingerprint.replace(":", "").lower()
        if len(hex_digest) != 64 or any(digit not in "0123456789abcdef" for digit in hex_digest):
            raise SettingsInvalid(
                "--root-fingerprint must be the root CA's SHA-256 fingerprint (64 hexadecimal digits)"
            )
        return PinnedRoots(fingerprint=hex_digest, cas=cas or CaPins())
    path = roots or directory / files.ROOTS_FILE
    if roots is None and not path.exists():
        raise SettingsInvalid(
            "no trusted root CA; pass the --root-fingerprint from the token or join command, pass "
            f"--roots FILE, or copy {files.ROOTS_FILE} to {directory}"
        )
    return PinnedRoots(roots=files.read_roots(path), cas=cas or CaPins())


async def enroll_into_directory(
    directory: Path,
    addresses: Sequence[str],
    token: str,
    node: str,
    pinned_roots: PinnedRoots,
    timeout_s: float,
    is_relay: bool = False,
) -> None:
    """Enrolls the machine and writes `identity.pem` and `roots.pem` to `directory`.

    Waits up to `timeout_s` seconds for approval. Raises SettingsInvalid, JoinRejected, JoinUnavailable, TrustError.
    """
    if token.count(".") != 2:
        raise SettingsInvalid("invalid token: expected DOMAIN.ID.SECRET; check that it was copied completely")
    domain = token.partition(".")[0]
    key = load_or_create_pending_key(directory)
    deadline_s = time.monotonic() + timeout_s
    has_announced = False

    def call() -> Awaitable[IssuedChain | PendingApproval]:
        return enroll(addresses, pinned_roots, token, node, key, is_relay)

    while isinstance(outcome := await retry_until_available(deadline_s, call), PendingApproval):
        if not has_announced:
            has_announced = True
            key_fingerprint = public_key_hash(key.public_key()).hex()
            click.echo(
                f"{node} is waiting for approval; its key fingerprint is {key_fingerprint}. An operator can "
                f"approve it with:\n  souverixctl pki approve {domain}/{node}"
            )
        if time.monotonic() + outcome.retry_after_s > deadline_s:
            raise JoinUnavailable(f"{node} is still waiting for approval; run the same command again to keep waiting")
        await asyncio.sleep(outcome.retry_after_s)
    _write_issued(directory, key, outcome)
    for pending_key_file in (KEY_FILE, TPM_KEYS_FILE):
        (directory / pending_key_file).unlink(missing_ok=True)
    expiry = outcome.certificates[0].not_valid_after_utc
    click.echo(
        f"{node} is enrolled in {domain}: {directory / files.IDENTITY_FILE}, valid until {expiry:%Y-%m-%d %H:%M} UTC"
    )


async def recover_in_directory(
    directory: Path, addresses: Sequence[str], timeout_s: float, state_dir: str = "", root_fingerprint: str = ""
) -> None:
    """Recovers the certificate in a directory (see `recover`). Safe to use while the agent is running.

    Args:
        directory: The directory that contains `identity.pem` and `roots.pem`.
        addresses: Enrollment listeners, as HOST:PORT.
        timeout_s: How long to retry, in seconds.
        state_dir: The agent state directory. Its agent key is required if the CA was replaced.
        root_fingerprint: A root CA to trust instead of the installed roots.

    Raises JoinRejected, JoinUnavailable or TrustError. Raises SettingsInvalid or StateDirUnusable if the agent key is
    required but unavailable.
    """

    def sign_as_agent(message: bytes) -> bytes:
        if not state_dir:
            raise SettingsInvalid("the CA was replaced, so recovery requires the agent key; pass --state-dir DIR")
        with closing(open_read_only(Path(state_dir))) as database:
            return AgentIdentity(database, old_credentials.identity.name).sign(message)

    paths = files.TrustFiles.in_directory(directory)
    old_credentials = paths.read()
    key, deadline_s = next_key(old_credentials), time.monotonic() + timeout_s
    issued_chain = await retry_until_available(
        deadline_s, lambda: recover(addresses, old_credentials, key, sign_as_agent, root_fingerprint)
    )
    write_credentials(
        paths,
        old_credentials,
        files.Credentials(key, issued_chain.certificates, issued_chain.roots, old_credentials.tpm_keys),
    )
    expiry = issued_chain.certificates[0].not_valid_after_utc
    click.echo(f"the certificate of {old_credentials.identity.principal} is valid until {expiry:%Y-%m-%d %H:%M} UTC")


def _write_issued(directory: Path, key: TlsKey, issued_chain: IssuedChain) -> None:
    """Writes the root CAs and then the certificate, which would be unusable without them."""
    files.write_roots(directory, issued_chain.roots)
    files.write_identity(directory, key_to_pem(key), issued_chain.certificates)
