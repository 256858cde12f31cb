"""Ensures that updaters receive only releases signed by the node's pinned signers (docs/security/supply-chain.md).

Invariant: a pinned component's updater is told to activate a version only if this process admitted and staged that
exact release, or measured that version before the update. A compromised agent can forge both the target and the update
record, so admitted releases are recorded in a ledger that only the updater service can write, and every verb is checked
against it.

Example: the agent forges a record that shows an unsigned version 9.9 as APPLYING, to skip verification. The ledger has
no staged entry for 9.9, so `apply` runs without a version and the installed release remains active.

`verifier` checks the signatures. The design is specific to Souverix.
"""

import contextlib
import hashlib
import json
import math
import os
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from souverix.files import write_durably
from souverix.inputs.text import decode_text
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.updates.pin_files import (
    OFFERED_FILE,
    VERIFICATION_DIRECTORY,
    encode_rotations,
    find_unsafe_permissions,
    get_pins_version,
    parse_rotations,
)
from souverix.node.updates.records import (
    EffectivePins,
    Measurement,
    Release,
    ReleaseRejection,
    Target,
    Update,
    Verification,
    VerificationGrade,
)
from souverix.node.updates.states import UpdateState
from souverix.node.updates.updater import MAX_REASON_CHARS
from souverix.node.updates.verifier_protocol import ReleaseProof, VerifierRequest, VerifierResponse
from souverix.settings.declaration import from_table
from souverix.settings.stored import from_stored_table

MAX_RECENT = 3
"""Number of releases that count as recently run: the active release and two predecessors."""

VERIFY_TIMEOUT_S = 120.0
"""Verifier timeout. Verification takes a fraction of a second, but a small machine may be heavily loaded."""

RETRY_S = 30.0
"""Delay before retrying after a verifier failure."""

_VERIFIER = (sys.executable, "-P", "-m", "souverix.node.updates.verifier")


class ReleaseRejected(Exception):
    """The release must not be installed."""


class VerificationUnavailable(Exception):
    """Verification failed temporarily and should be retried."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _PendingChange:
    """The update in progress."""

    #: Has grade NONE if the component was not pinned when the release was staged.
    proof: ReleaseProof
    #: The rollback target, as measured by this process before the update.
    previous_version: str = ""
    previous_digest: str = ""
    #: Whether `stage` has succeeded. Until then, `apply` could activate an unverified release.
    is_staged: bool = False
    #: Whether the updater was told to activate the release, and has not been told to roll it back.
    is_applied: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class _Ledger:
    """The trusted history of the releases that have run on this node."""

    highest_counter: int = 0
    #: Newest first.
    recent: tuple[ReleaseProof, ...] = ()
    change: _PendingChange | None = None

    def finalize(self) -> _Ledger:
        """Returns the ledger with the current update finalized. A rolled-back release does not count as having run."""
        if not (self.change and self.change.is_applied) or self.change.proof.grade is VerificationGrade.NONE:
            return replace(self, change=None)
        proof = self.change.proof
        others = (other for other in self.recent if other.identity != proof.identity)
        highest = max(self.highest_counter, proof.counter)
        return _Ledger(highest_counter=highest, recent=(proof, *others)[:MAX_RECENT])


class ReleaseGate:
    """Verifies the releases of one component. Admits every release if the component is not pinned."""

    def __init__(
        self,
        component: str,
        pins_file: Path | None,
        state_dir: Path,
        work_dir: Path,
        last_verification: Verification | None,
    ) -> None:
        """`last_verification` is the last verification status from before this process started."""
        self._component = component
        #: If true, the component counts as pinned whenever the node has pins, even if they do not list it.
        self.is_application = False
        self._pins_file = pins_file
        self._agent_files = AgentFiles(state_dir)
        self._is_service = work_dir != state_dir
        # Outside the component's work directory, which the agent can cause to be erased.
        self._directory = work_dir / VERIFICATION_DIRECTORY
        self._accepted_file = self._directory / "rotations"
        self._ledger_file = self._directory / f"{component}.json"
        self._ledger = _Ledger()
        self._pins = EffectivePins()
        self._key_digests: tuple[str, ...] = ()
        #: The latest rejection, cleared when a release is accepted.
        self.rejection: ReleaseRejection | None = last_verification.refusal if last_verification else None
        self._versions: object = None
        #: The version of the pins file that was last loaded, by path. Empty if no pins file is configured.
        self.pins_versions: dict[str, str] = {}
        #: When to retry after a verifier failure.
        self._retry_s = math.inf
        #: The input digest of the last already-installed target that was verified.
        self._verified_inputs = ""

    @property
    def is_pinned(self) -> bool:
        """Whether the component accepts only verified releases."""
        return self._pins.is_pinned

    def refresh(self) -> bool:
        """Reloads the pinned signers if their files have changed. Returns whether the signers changed."""
        if self._pins_file is not None:
            self.pins_versions = {str(self._pins_file): get_pins_version(self._pins_file)}
        previous_pins, versions = self._pins, self._file_versions()
        if versions != self._versions or time.monotonic() > self._retry_s:
            self._versions, self._retry_s = versions, math.inf
            try:
                self._verify(None)
            except VerificationUnavailable as error:
                is_pinned = previous_pins.is_pinned or not previous_pins.name
                self._pins = replace(previous_pins, is_pinned=is_pinned, problem=str(error))
                self._retry_s = time.monotonic() + RETRY_S
        return self._pins != previous_pins

    def input_digest(self, target: Target) -> str:
        """Returns a digest of a target's verification inputs. A rejected target is verified again when it changes."""
        irreversible = sorted(target.irreversible_versions)
        inputs = (target.version, target.release, irreversible, self._pins, self._versions)
        return hashlib.sha256(ascii(inputs).encode()).hexdigest()

    def admit(
        self,
        update: Update,
        desired_target: Target,
        measure: Callable[[], Measurement | None],
        *,
        is_soaking: bool = False,
    ) -> Target:
        """Returns the target to pass to the updater for an update's next verb.

        A release that was not admitted is stripped from the target, so that the updater keeps the installed version.

        Args:
            update: The update in progress, from the untrusted record.
            desired_target: The update's target, or its rollback target during a rollback.
            measure: Inspects the component, to establish a trusted rollback target.
            is_soaking: Whether `update` restarts a soaking component, whose rollback target must be kept.

        Raises:
            ReleaseRejected: While staging, if the release fails verification.
            VerificationUnavailable: While staging, if verification should be retried.
            OSError: If the ledger cannot be written.
        """
        if update.state is UpdateState.STAGING:
            if not is_soaking:
                self.finish()
            if desired_target.version:
                return self._admit_for_staging(update, desired_target, measure)
        if not self._pins.is_pinned:
            return desired_target
        change = self._ledger.change
        if change is None:
            return _without_release(desired_target)
        if update.state is UpdateState.ROLLING_BACK:
            return self._admit_rollback(desired_target, change)
        if not (change.is_staged and change.proof.matches(desired_target)):
            return _without_release(desired_target)
        self._write(replace(self._ledger, change=replace(change, is_applied=True)))
        return _with_required_content(desired_target)

    def mark_staged(self) -> None:
        """Records that the updater has staged the admitted release. Raises OSError."""
        if change := self._ledger.change:
            self._write(replace(self._ledger, change=replace(change, is_staged=True)))

    def with_trusted_digest(self, update: Update | None, desired_target: Target) -> Update | None:
        """Returns the update with its rollback digest taken from the ledger instead of the untrusted record."""
        if update is None or not self._pins.is_pinned:
            return update
        change = self._ledger.change
        return replace(update, previous_digest=change.previous_digest if change and desired_target.version else "")

    def is_signed(self, target: Target) -> bool:
        """Returns whether the target is verified or needs no verification, so that the updater may read its payload."""
        with contextlib.suppress(VerificationUnavailable):
            return not self._pins.is_pinned or self._verify(target).proof is not None
        return False

    def verify_installed(self, target: Target, measured: Measurement | None) -> None:
        """Verifies the signature of an already installed release. Raises OSError.

        This covers signers that were pinned, and signatures that arrived, after the installation.
        """
        is_installed = measured is not None and (measured.version, measured.digest) == (target.version, target.payload)
        if not (self._pins.is_pinned and target.payload and is_installed) or self._verified_inputs == self.input_digest(
            target
        ):
            return
        with contextlib.suppress(VerificationUnavailable):
            proof, self._verified_inputs = self._verify(target).proof, self.input_digest(target)
            if proof is not None and not proof.image_id:
                change = _PendingChange(proof=proof, is_applied=True)
                self._write(replace(self._ledger.finalize(), change=change).finalize())

    def finish(self) -> None:
        """Records that the update has finished. Raises OSError."""
        self._write(self._ledger.finalize())

    def report(self, measured: Measurement | None) -> Verification:
        """Returns the verification status of the measured release."""
        ledger = self._ledger.finalize()
        if not self._pins.is_pinned:
            return Verification(pins=self._pins)
        report = Verification(pins=self._pins, highest_counter=ledger.highest_counter, refusal=self.rejection)
        if measured is None or self._pins.problem:
            return replace(report, grade=VerificationGrade.UNSPECIFIED)
        proofs = [
            proof
            for proof in ledger.recent
            if proof.version == measured.version and proof.key_digest in self._key_digests
        ]
        for proof in proofs:
            if measured.digest == (proof.image_id or proof.payload):
                return replace(report, grade=proof.grade, signer=proof.signer, counter=proof.counter)
        return replace(report, grade=VerificationGrade.UNSPECIFIED) if proofs and not measured.digest else report

    def _admit_for_staging(
        self, update: Update, desired_target: Target, measure: Callable[[], Measurement | None]
    ) -> Target:
        """Verifies a release's signature and records the rollback target before the release is staged."""
        response = self._verify(desired_target)
        if not response.pins.is_pinned:
            # Record the change anyway, so that the update can still apply or roll back if pins are added meanwhile.
            change = _PendingChange(
                proof=ReleaseProof.from_target(desired_target),
                previous_version=update.previous.version,
                previous_digest=update.previous_digest,
            )
            self._write(replace(self._ledger.finalize(), change=change))
            return desired_target
        if response.proof is None:
            reason = response.refusal or f"failed to load the signer pins: {response.pins.problem}"
            raise ReleaseRejected(reason[:MAX_REASON_CHARS])
        measurement = measure()
        if measurement is None:
            raise VerificationUnavailable("failed to inspect the component, so the rollback target is unknown")
        change = _PendingChange(
            proof=response.proof, previous_version=measurement.version, previous_digest=measurement.digest
        )
        self._write(replace(self._ledger.finalize(), change=change))
        self.rejection = None
        return _with_required_content(desired_target)

    def _admit_rollback(self, desired_target: Target, change: _PendingChange) -> Target:
        """Returns the rollback target, stripped of any version or artifact that did not run before the update."""
        # The first installation is being undone.
        if desired_target.is_removal and not change.previous_version:
            self._write(replace(self._ledger, change=replace(change, is_applied=False)))
        if not desired_target.version or desired_target.version != change.previous_version:
            return _without_release(desired_target)
        self._write(replace(self._ledger, change=replace(change, is_applied=False)))
        is_verified = any(proof.matches(desired_target) for proof in self._ledger.recent)
        if change.previous_digest:
            # An unsigned manifest could list different layers for the same image ID.
            is_content_trusted = is_verified or not desired_target.image_id
            has_run = is_content_trusted and desired_target.installed_digest == change.previous_digest
        else:
            has_run = is_verified
        trusted_target = desired_target if has_run else replace(desired_target, payload="", release=None)
        return _with_required_content(trusted_target)

    def _verify(self, target: Target | None) -> VerifierResponse:
        """Reloads the pinned signers and verifies `target`, if given. Raises `VerificationUnavailable`."""
        try:
            response = self._query_verifier(target)
        except (OSError, ValueError) as error:
            response = VerifierResponse(pins=EffectivePins(is_pinned=True, problem=str(error)))
        self._pins = replace(response.pins, problem=response.pins.problem[:MAX_REASON_CHARS])
        self._key_digests = response.key_digests
        return response

    def _query_verifier(self, target: Target | None) -> VerifierResponse:
        """Queries the verifier. Raises `VerificationUnavailable`, or OSError or ValueError for bad pins or ledger."""
        file = self._pins_file
        if file is None or _file_version(file) is None:
            # Keep the counters in case pins are added later.
            with contextlib.suppress(OSError, ValueError):
                self._load_state()
            return VerifierResponse(pins=EffectivePins())
        accepted_rotations = self._load_state()
        if self._is_service and (problem := find_unsafe_permissions(file, os.geteuid())):
            raise ValueError(problem)
        ledger = self._ledger.finalize()
        request = VerifierRequest(
            component=self._component,
            pins=decode_text(file.read_bytes()),
            accepted=accepted_rotations,
            offered=self._read_offered_rotations(),
            target=target and replace(target, config="", persistent=None),
            highest_counter=ledger.highest_counter,
            recent=ledger.recent,
        )
        response = _run_verifier(request)
        if new_rotations := [rotation for rotation in response.followed if rotation not in accepted_rotations]:
            try:
                self._store(self._accepted_file, encode_rotations((*accepted_rotations, *new_rotations)))
            except OSError as error:
                raise VerificationUnavailable(f"failed to store a signer pin update: {error.strerror}") from error
        if self.is_application and not response.pins.is_pinned:
            refusal = f"no signer is pinned for {self._component}"
            return replace(response, pins=replace(response.pins, is_pinned=True), refusal=refusal)
        return response

    def _load_state(self) -> tuple[str, ...]:
        """Loads the verified release history and returns the accepted signer key rotations. Raises OSError,
        ValueError.
        """
        ledger = _Ledger()
        accepted_rotations: tuple[str, ...] = ()
        try:
            with contextlib.suppress(FileNotFoundError):
                ledger = from_stored_table(_Ledger, json.loads(self._ledger_file.read_bytes()))
            self._ledger = ledger
            with contextlib.suppress(FileNotFoundError):
                accepted_rotations = parse_rotations(self._accepted_file.read_bytes())
        except (ValueError, TypeError) as error:
            raise ValueError(f"a file in {self._directory} is corrupt: {error}") from error
        return accepted_rotations

    def _read_offered_rotations(self) -> tuple[str, ...]:
        """Returns the unverified signer key rotation documents that the controller sent."""
        with contextlib.suppress(OSError, ValueError):
            return parse_rotations(self._agent_files.read(OFFERED_FILE))
        return ()

    def _file_versions(self) -> object:
        if self._pins_file is None:
            return ()
        files = (self._pins_file, self._pins_file.resolve(), self._agent_files.path / OFFERED_FILE)
        try:
            return [_file_version(path) for path in (*files, self._accepted_file)]
        except OSError as error:
            return error.errno

    def _write(self, ledger: _Ledger) -> None:
        if ledger != self._ledger:
            self._store(self._ledger_file, json.dumps(asdict(ledger), indent=1).encode())
            self._ledger = ledger

    def _store(self, file: Path, content: bytes) -> None:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_durably(file, content, private=True)


def _run_verifier(request: VerifierRequest) -> VerifierResponse:
    """Runs the verifier subprocess. Raises `VerificationUnavailable` if it fails."""
    try:
        result = subprocess.run(
            _VERIFIER,
            input=json.dumps(asdict(request)).encode(),
            capture_output=True,
            timeout=VERIFY_TIMEOUT_S,
            check=False,
        )
        if result.returncode != 0:
            last_line = result.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            raise ValueError(last_line[:MAX_REASON_CHARS] or f"exit code {result.returncode}")
        return from_table(VerifierResponse, json.loads(result.stdout))
    except (OSError, ValueError, subprocess.TimeoutExpired) as error:
        raise VerificationUnavailable(f"the release verifier failed: {error}") from error


def _file_version(file: Path) -> tuple[int, int] | None:
    """Returns a value that changes with a file's content, owner or mode; None if there is no file. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        file_stat = file.lstat()
        return file_stat.st_ino, file_stat.st_ctime_ns
    return None


def _without_release(target: Target) -> Target:
    return replace(target, version="", payload="", release=Release(content_required=True))


def _with_required_content(target: Target) -> Target:
    return replace(target, release=replace(target.release or Release(), content_required=True))
