"""Obtains a certificate for TPM keys: for a new node, a node switching from key files, or after a TPM repair.

New keys are first saved to a pending file, and replace the old keys only together with their certificate. Every step
can therefore be retried.
"""

import asyncio
import fcntl
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from souverix.agent.v1 import join_pb2
from souverix.join.errors import JoinRejected, JoinUnavailable
from souverix.join.listener import (
    IssuedChain,
    PinnedRoots,
    VerifiedController,
    call_controller,
    call_join_method,
    retry_until_available,
    verify_issued_certificate,
)
from souverix.join.pending_key import TPM_KEYS_FILE
from souverix.node.errors import SettingsInvalid, StateDirUnusable
from souverix.node.link.addresses import AddressBook
from souverix.node.link.joining import PendingApproval, Sign, call_own_controller
from souverix.node.link.signing import KEY_LOSS_ERRORS
from souverix.node.settings import Settings
from souverix.node.storage.identity import read_agent_key
from souverix.node.storage.statedir import check_stored_owner
from souverix.tpm.device import Tpm, get_shared_tpm
from souverix.tpm.errors import TpmError
from souverix.tpm.keys import NodeKeys
from souverix.trust import files
from souverix.trust.bounded_files import read_bounded
from souverix.trust.certificates import certificate_identity, to_der
from souverix.trust.errors import FilesUnusable
from souverix.trust.identity import Kind
from souverix.trust.keys import MAX_KEY_BYTES, sign_with_tls_key
from souverix.trust.renewal import tpm_claim_digest, tpm_claim_message
from souverix.trust.root_ca_rotation import write_credentials


@dataclass(frozen=True, slots=True, kw_only=True)
class TpmEnrollment:
    """The TPM-based enrollment of one machine."""

    tpm: Tpm
    settings: Settings
    #: The certificate, key and root CA files.
    paths: files.TrustFiles
    #: Enrollment listeners.
    addresses: Sequence[str]
    #: How to verify the controller: with the node's current credentials, or with root CAs pinned by the operator.
    trust: files.Credentials | PinnedRoots
    #: DOMAIN.ID.SECRET. If empty, the TPM must be registered in advance or approved by an operator.
    token: str = ""
    #: Signs with the agent key. None if the node has no agent key.
    sign_as_agent: Sign | None = None
    #: The requesting agent's instance ID. Empty if the request comes from a CLI command.
    agent_instance_id: str = ""

    @property
    def pending_file(self) -> Path:
        """The file that stores the keys until their certificate is issued."""
        return self.paths.key.with_name(TPM_KEYS_FILE)

    async def request_certificate(self) -> files.Credentials | PendingApproval:
        """Makes one enrollment attempt. Raises JoinRejected, JoinUnavailable (including for TPM errors), TrustError."""
        keys = await self._run_on_tpm(self._load_or_create_keys)

        async def prove(controller: VerifiedController, stub: Any) -> IssuedChain | PendingApproval:
            return await self._prove(keys, controller, stub)

        if isinstance(self.trust, PinnedRoots):
            domain = self.token.partition(".")[0] if self.token else None
            outcome = await call_controller(self.addresses, domain, self.trust, prove)
        else:
            outcome = await call_own_controller(self.addresses, self.trust, prove)
        if isinstance(outcome, PendingApproval):
            return outcome
        return files.Credentials(keys.tls, outcome.certificates, outcome.roots, keys)

    async def _run_on_tpm[T](self, work: Callable[[], T]) -> T:
        try:
            return await self.tpm.run(work)
        except TpmError as error:
            raise JoinUnavailable(str(error)) from error

    def _load_or_create_keys(self) -> NodeKeys:
        """Returns keys that work with this TPM, preferring pending keys, then the current keys, then new keys."""
        current_keys = None if isinstance(self.trust, PinnedRoots) else self.trust.tpm_keys
        for keys in (read_pending_keys(self.pending_file), current_keys):
            if keys is not None and keys.tpm.path == self.tpm.path and _is_usable(keys):
                return keys
        keys = NodeKeys.create(self.tpm)
        files.write_file(self.pending_file, keys.to_pem(), private=True)
        return keys

    async def _prove(self, keys: NodeKeys, controller: VerifiedController, stub: Any) -> IssuedChain | PendingApproval:
        """Proves to the controller that the keys reside in this TPM, and requests a certificate for them."""
        old_credentials = None if isinstance(self.trust, PinnedRoots) else self.trust
        file_credentials = old_credentials if old_credentials and not old_credentials.tpm_keys else None
        node = old_credentials.identity.name if old_credentials else self.settings.node
        endorsement_keys = await self._run_on_tpm(self.tpm.endorsement_keys)
        intermediates = await self._run_on_tpm(self.tpm.read_intermediate_certificates)
        claim = join_pb2.TpmClaim(
            endorsement_keys=[
                {"public": endorsement_key.public.data, "certificate": endorsement_key.certificate}
                for endorsement_key in endorsement_keys
            ],
            intermediate_certificates=intermediates,
            attestation_key=keys.attestation.public.data,
            tls_key=keys.tls.public.data,
            secrets_key=keys.secrets.public.data,
            node=node,
            token=self.token,
            certificate=to_der(file_credentials.leaf) if file_credentials else b"",
            agent_instance_id=self.agent_instance_id,
        ).SerializeToString()
        start_request = join_pb2.BeginTpmEnrollmentRequest(claim=claim)
        challenge = await call_join_method(controller.route, stub.BeginTpmEnrollment, start_request)

        def answer_challenge() -> join_pb2.EnrollByTpmRequest:
            request = join_pb2.EnrollByTpmRequest(claim=claim, nonce=challenge.nonce)
            for endorsement_key, credential in zip(endorsement_keys, challenge.credentials, strict=False):
                request.activated.append(
                    self.tpm.activate(
                        endorsement_key, keys.attestation.wrapped, credential.blob, credential.encrypted_seed
                    )
                )
            digest = tpm_claim_digest(challenge.nonce, claim)
            for key, proof in ((keys.tls, request.tls_certification), (keys.secrets, request.secrets_certification)):
                proof.attest, proof.signature = self.tpm.certify(key.wrapped, keys.attestation.wrapped, digest)
            return request

        request = await self._run_on_tpm(answer_challenge)
        message = tpm_claim_message(challenge.nonce, claim)
        if file_credentials:
            request.certificate_signature = sign_with_tls_key(file_credentials.key, message)
        if self.sign_as_agent:
            request.agent_signature = self.sign_as_agent(message)
        response = await call_join_method(controller.route, stub.EnrollByTpm, request)
        if response.HasField("pending"):
            return PendingApproval.from_proto(response.pending)
        issued_chain = verify_issued_certificate(
            response.issued, controller.roots, keys.tls, (Kind.NODE,), controller.path, None
        )
        if node not in ("", issued_name := certificate_identity(issued_chain.certificates[0]).name):
            raise JoinRejected(
                f"this TPM is registered for node {issued_name}, not {node}; omit the node ID or use {issued_name}"
            )
        return issued_chain


def read_pending_keys(path: Path) -> NodeKeys | None:
    """Reads the keys that are waiting for a certificate, or returns None if there is no file. Raises FilesUnusable."""
    return files.parse_tpm_keys(path, read_bounded(path, MAX_KEY_BYTES)) if path.exists() else None


def _is_usable(keys: NodeKeys) -> bool:
    """Returns whether this TPM created the keys and has not been cleared since. Raises TpmError if the check fails."""
    try:
        keys.check()
    except KEY_LOSS_ERRORS:
        return False
    return True


@contextmanager
def lock_enrollment(directory: Path) -> Iterator[None]:
    """Locks `directory`, so that a CLI command and the agent cannot enroll different keys concurrently.

    Raises JoinUnavailable, FilesUnusable.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(directory, os.O_RDONLY)
    except OSError as error:
        raise FilesUnusable(f"cannot use directory {directory}: {error.strerror}") from error
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise JoinUnavailable(f"another enrollment is in progress in {directory}") from error
        yield
    finally:
        os.close(descriptor)


async def enroll_by_tpm(
    device: Path,
    settings: Settings,
    paths: files.TrustFiles,
    trust: files.Credentials | PinnedRoots,
    token: str,
    timeout_s: float,
) -> None:
    """Enrolls the machine from the command line, waiting up to `timeout_s` for the TPM, the controller and approval.

    Raises SettingsInvalid, StateDirUnusable, JoinRejected, JoinUnavailable, TrustError.
    """
    old_credentials = None if isinstance(trust, PinnedRoots) else trust
    if settings.listen or (old_credentials and old_credentials.identity.kind is not Kind.NODE):
        raise SettingsInvalid("--tpm is not supported for relays, because a relay's TLS listener requires a key file")
    agent_key = read_agent_key(Path(settings.state_dir)) if settings.state_dir else None
    enrollment = TpmEnrollment(
        tpm=get_shared_tpm(device),
        settings=settings,
        paths=paths,
        addresses=AddressBook(settings).enrollment,
        trust=trust,
        token=token,
        sign_as_agent=agent_key.sign if agent_key else None,
    )
    deadline_s, directory = time.monotonic() + timeout_s, paths.key.parent
    with ExitStack() as stack:

        async def lock() -> None:
            stack.enter_context(lock_enrollment(directory))

        await retry_until_available(deadline_s, lock)
        try:
            new_credentials = await _wait_for_approval(enrollment, deadline_s)
            if settings.state_dir:  # Without a node ID in the settings, only the certificate names the node.
                check_stored_owner(Path(settings.state_dir), new_credentials.identity.name)
        except JoinRejected, StateDirUnusable:
            enrollment.pending_file.unlink(missing_ok=True)  # Stop the agent from retrying.
            raise
        if old_credentials:
            write_credentials(paths, paths.read(), new_credentials)
        else:
            files.write_roots(directory, new_credentials.roots)
            files.write_identity(directory, new_credentials.key_pem, new_credentials.certificates)
        enrollment.pending_file.unlink(missing_ok=True)
    click.echo(
        f"{new_credentials.identity.name} is enrolled in {new_credentials.identity.domain} with keys in TPM {device}: "
        f"{paths.certificate}, valid until {new_credentials.leaf.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
    )


async def _wait_for_approval(enrollment: TpmEnrollment, deadline_s: float) -> files.Credentials:
    last_message = ""
    while isinstance(
        outcome := await retry_until_available(deadline_s, enrollment.request_certificate), PendingApproval
    ):
        if outcome.message != last_message:
            click.echo(last_message := outcome.message)
        if time.monotonic() + outcome.retry_after_s > deadline_s:
            raise JoinUnavailable("the TPM is still waiting for approval; run the same command again to keep waiting")
        await asyncio.sleep(outcome.retry_after_s)
    return outcome
