"""Gets a certificate for keys in a TPM: for a new node, for one with keys in files, and after a repair of its TPM.

The new keys are stored first, and replace the old ones together with the certificate. So each step can be repeated.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import click

from souverix.agent.v1 import join_pb2
from souverix.join.errors import JoinRefused, JoinUnavailable
from souverix.join.listener import (
    IssuedChain,
    PinnedRoots,
    VerifiedController,
    call_controller,
    call_join_method,
    check_issued,
    retry_until_available,
)
from souverix.join.pending_key import TPM_KEYS_FILE
from souverix.node.errors import SettingsInvalid
from souverix.node.link.addresses import AddressBook
from souverix.node.link.joining import PendingApproval, Sign, ask_own_controller
from souverix.node.link.signing import KEYS_LOST
from souverix.node.settings import Settings
from souverix.node.storage.identity import stored_agent_key
from souverix.tpm.device import Tpm, tpm_at
from souverix.tpm.errors import TpmError
from souverix.tpm.keys import NodeKeys
from souverix.trust import files
from souverix.trust.bounded_files import read_bounded
from souverix.trust.certificates import identity_of, to_der
from souverix.trust.errors import FilesUnusable
from souverix.trust.identity import Kind
from souverix.trust.keys import MAX_KEY_BYTES, sign_with_tls_key
from souverix.trust.renewal import tpm_claim_digest, tpm_claim_message
from souverix.trust.succession import write_credentials

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class TpmEnrollment:
    """The enrollment of one machine by its TPM."""

    tpm: Tpm
    settings: Settings
    #: Where the certificate is kept.
    paths: files.TrustFiles
    #: Enrollment listeners.
    addresses: Sequence[str]
    #: How the controller is recognised: by the node's present credentials, or else by what the installer says.
    trust: files.Credentials | PinnedRoots
    #: DOMAIN.ID.SECRET. Empty: a list or a person admits the TPM.
    token: str = ""
    #: None: the disk has no agent key.
    sign_as_agent: Sign | None = None
    #: Id of the run of the agent that asks. Empty: a command asks.
    run: str = ""

    @property
    def pending_file(self) -> Path:
        """The file with the keys that have no certificate yet."""
        return self.paths.key.with_name(TPM_KEYS_FILE)

    async def ask(self) -> files.Credentials | PendingApproval:
        """Asks once. Raises JoinRefused, JoinUnavailable (also for the TPM), TrustError."""
        keys = await self._in_tpm(self._pending_keys)

        async def prove(verified: VerifiedController, stub: Any) -> IssuedChain | PendingApproval:
            return await self._prove(keys, verified, stub)

        if isinstance(self.trust, PinnedRoots):
            domain = self.token.partition(".")[0] if self.token else None
            outcome = await call_controller(self.addresses, domain, self.trust, prove)
        else:
            outcome = await ask_own_controller(self.addresses, self.trust, prove)
        if isinstance(outcome, PendingApproval):
            return outcome
        return files.Credentials(keys.tls, outcome.certificates, outcome.roots, keys)

    async def _in_tpm(self, work: Callable[[], T]) -> T:
        try:
            return await self.tpm.run(work)
        except TpmError as error:
            raise JoinUnavailable(str(error)) from error

    def _pending_keys(self) -> NodeKeys:
        """Returns the first keys that this TPM can use: those of an earlier attempt, the present ones, or new ones."""
        present = None if isinstance(self.trust, PinnedRoots) else self.trust.tpm_keys
        for keys in (stored_keys(self.pending_file), present):
            if keys is not None and keys.tpm.path == self.tpm.path and _is_usable(keys):
                return keys
        keys = NodeKeys.create(self.tpm)
        files.write_file(self.pending_file, keys.to_pem(), private=True)
        return keys

    async def _prove(
        self, keys: NodeKeys, verified: VerifiedController, stub: Any
    ) -> IssuedChain | PendingApproval:
        old = None if isinstance(self.trust, PinnedRoots) else self.trust
        in_file = old if old and not old.tpm_keys else None
        node = old.identity.name if old else self.settings.node
        offered = await self._in_tpm(self.tpm.endorsement_keys)
        claim = join_pb2.TpmClaim(
            endorsement_keys=[
                {"public": each.public.data, "certificate": each.certificate} for each in offered
            ],
            attestation_key=keys.attestation.public.data,
            tls_key=keys.tls.public.data,
            secrets_key=keys.secrets.public.data,
            node=node,
            token=self.token,
            certificate=to_der(in_file.leaf) if in_file else b"",
            run=self.run,
        ).SerializeToString()
        beginning = join_pb2.BeginTpmEnrollmentRequest(claim=claim)
        challenge = await call_join_method(verified.route, stub.BeginTpmEnrollment, beginning)

        def answer_challenge() -> join_pb2.EnrollByTpmRequest:
            request = join_pb2.EnrollByTpmRequest(claim=claim, nonce=challenge.nonce)
            for each, sent in zip(offered, challenge.credentials, strict=False):
                request.activated.append(
                    self.tpm.activate(
                        each, keys.attestation.wrapped, sent.blob, sent.encrypted_seed
                    )
                )
            digest = tpm_claim_digest(challenge.nonce, claim)
            for key, proof in (
                (keys.tls, request.tls_certification),
                (keys.secrets, request.secrets_certification),
            ):
                proof.attest, proof.signature = self.tpm.certify(
                    key.wrapped, keys.attestation.wrapped, digest
                )
            return request

        request = await self._in_tpm(answer_challenge)
        message = tpm_claim_message(challenge.nonce, claim)
        if in_file:
            request.certificate_signature = sign_with_tls_key(in_file.key, message)
        if self.sign_as_agent:
            request.agent_signature = self.sign_as_agent(message)
        answer = await call_join_method(verified.route, stub.EnrollByTpm, request)
        if answer.HasField("pending"):
            return PendingApproval.of(answer.pending)
        issued = check_issued(
            answer.issued, verified.roots, keys.tls, (Kind.NODE,), verified.path, None
        )
        if node not in ("", given := identity_of(issued.certificates[0]).name):
            raise JoinRefused(
                f"the controller knows this TPM as {given}, not as {node}: name no node, or that one"
            )
        return issued


def stored_keys(path: Path) -> NodeKeys | None:
    """Returns the keys that wait for a certificate in a file, if it exists. Raises FilesUnusable."""
    return files.tpm_keys_in(path, read_bounded(path, MAX_KEY_BYTES)) if path.exists() else None


def _is_usable(keys: NodeKeys) -> bool:
    """Tells whether keys are of this TPM, and younger than its last clearing. Raises TpmError if it cannot tell."""
    try:
        keys.check()
    except KEYS_LOST:
        return False
    return True


@contextmanager
def only_enrollment(directory: Path) -> Iterator[None]:
    """Keeps a command and the agent from binding different keys at once. Raises JoinUnavailable, FilesUnusable."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(directory, os.O_RDONLY)
    except OSError as error:
        raise FilesUnusable(f"{directory} cannot be used: {error.strerror}") from error
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise JoinUnavailable(f"another process enrolls in {directory} now") from error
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
    """For the installer: enrolls the machine, and waits for up to `timeout_s` for TPM, controller and approval.

    Raises SettingsInvalid, StateDirUnusable, JoinRefused, JoinUnavailable, TrustError.
    """
    old = None if isinstance(trust, PinnedRoots) else trust
    if settings.listen or (old and old.identity.kind is not Kind.NODE):
        raise SettingsInvalid("a relay needs its key in a file, for its listener: leave out --tpm")
    agent = stored_agent_key(Path(settings.state_dir)) if settings.state_dir else None
    enrollment = TpmEnrollment(
        tpm=tpm_at(device),
        settings=settings,
        paths=paths,
        addresses=AddressBook(settings).enrollment,
        trust=trust,
        token=token,
        sign_as_agent=agent.sign if agent else None,
    )
    deadline_s, directory = time.monotonic() + timeout_s, paths.key.parent
    with ExitStack() as held:

        async def lock() -> None:
            held.enter_context(only_enrollment(directory))

        await retry_until_available(deadline_s, lock)
        try:
            new = await _approved(enrollment, deadline_s)
        except JoinRefused:
            enrollment.pending_file.unlink(missing_ok=True)  # Or the agent would go on asking.
            raise
        if old:
            write_credentials(paths, paths.read(), new)
        else:
            files.write_roots(directory, new.roots)
            files.write_identity(directory, new.key_pem, new.certificates)
        enrollment.pending_file.unlink(missing_ok=True)
    click.echo(
        f"{new.identity.name} is enrolled in {new.identity.domain}, with its keys in the TPM {device}: "
        f"{paths.certificate}, good until {new.leaf.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
    )


async def _approved(enrollment: TpmEnrollment, deadline_s: float) -> files.Credentials:
    said = ""
    while isinstance(
        outcome := await retry_until_available(deadline_s, enrollment.ask), PendingApproval
    ):
        if outcome.message != said:
            click.echo(said := outcome.message)
        if time.monotonic() + outcome.retry_after_s > deadline_s:
            raise JoinUnavailable(
                "the TPM still waits for approval; run the same command again to go on waiting"
            )
        await asyncio.sleep(outcome.retry_after_s)
    return outcome
