"""Lets an updater know only of releases that the node's pinned signers have signed (docs/security/supply-chain.md).

The agent can forge the target, and also the record of an update in progress. So what was verified is written down where
only the updating process can write, and each verb is compared with that. `verifier` checks the signatures.
"""

from __future__ import annotations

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

from souverix.node.storage.agent_files import AgentFiles
from souverix.node.updates.pin_files import (
    OFFERED_FILE,
    VERIFICATION_DIRECTORY,
    encode_successions,
    parse_successions,
    why_unprotected,
)
from souverix.node.updates.records import (
    Grade,
    Measured,
    PinsInForce,
    Refusal,
    Release,
    Target,
    Update,
    Verification,
)
from souverix.node.updates.states import State
from souverix.node.updates.updater import MAX_REASON
from souverix.node.updates.verdicts import Answer, Proof, Question
from souverix.settings.declaration import from_table
from souverix.trust.durable_files import write_durably

MAX_RECENT = 3
"""How many releases count as run lately: the one in force, and two before it."""

VERIFY_TIMEOUT_S = 120.0
"""How long the verifier may take. It needs a fraction of a second, but a small machine may be busy."""

RETRY_S = 30.0
"""Pause after the verifier has failed."""

_VERIFIER = (sys.executable, "-P", "-m", "souverix.node.updates.verifier")


class ReleaseRefused(Exception):
    """The release must not be installed. The text says why."""


class VerifyLater(Exception):
    """Nothing can be decided now. The text says why."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Change:
    """The update in progress."""

    #: Of the grade NONE if the component had no pins when it was staged.
    proof: Proof
    #: What this process measured before, for the way back.
    previous_version: str = ""
    previous_digest: str = ""
    #: True: `stage` has succeeded. Before that, `apply` would put in force whatever the updater has.
    is_staged: bool = False
    #: True: the updater was told to put it in force, and not to take it back.
    is_applied: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class _Ledger:
    """What has run."""

    highest_counter: int = 0
    #: The newest first.
    recent: tuple[Proof, ...] = ()
    change: _Change | None = None

    def settled(self) -> _Ledger:
        """Returns the ledger after the end of the update. A release that was taken back has not run."""
        if not (self.change and self.change.is_applied) or self.change.proof.grade is Grade.NONE:
            return replace(self, change=None)
        proof = self.change.proof
        others = (each for each in self.recent if each.identity != proof.identity)
        highest = max(self.highest_counter, proof.counter)
        return _Ledger(highest_counter=highest, recent=(proof, *others)[:MAX_RECENT])


class ReleaseGate:
    """Verifies the releases of one component. Without pins for it, everything passes."""

    def __init__(
        self,
        component: str,
        pins_file: Path | None,
        state_dir: Path,
        work_dir: Path,
        reported: Verification | None,
    ) -> None:
        """`reported` is the last report before this process started."""
        self._component = component
        #: True: any pins apply to it, also those that do not name it.
        self.is_application = False
        self._pins_file = pins_file
        self._agent_files = AgentFiles(state_dir)
        self._is_service = work_dir != state_dir
        # Not in the component's work directory: the agent can have that erased.
        self._directory = work_dir / VERIFICATION_DIRECTORY
        self._accepted_file = self._directory / "successions"
        self._ledger_file = self._directory / f"{component}.json"
        self._ledger = _Ledger()
        self._pins = PinsInForce()
        self._key_digests: tuple[str, ...] = ()
        #: The last release that was refused, until one is accepted.
        self.refusal: Refusal | None = reported.refusal if reported else None
        self._versions: object = None
        #: When to try again after the verifier has failed.
        self._retry_s = math.inf
        #: `inputs_of` the last target that was found installed.
        self._recognised = ""

    @property
    def is_pinned(self) -> bool:
        """Whether the component gets verified releases only."""
        return self._pins.is_pinned

    def refresh(self) -> bool:
        """Finds out which pins are in force, if one of their files has changed. Returns whether they are others now."""
        before, versions = self._pins, self._file_versions()
        if versions != self._versions or time.monotonic() > self._retry_s:
            self._versions, self._retry_s = versions, math.inf
            try:
                self._ask(None)
            except VerifyLater as error:
                is_pinned = before.is_pinned or not before.name
                self._pins = replace(before, is_pinned=is_pinned, problem=str(error))
                self._retry_s = time.monotonic() + RETRY_S
        return self._pins != before

    def inputs_of(self, target: Target) -> str:
        """Returns a digest of what decides about a target. If it changes, a refused target is verified again."""
        irreversible = sorted(target.irreversible_versions)
        inputs = (target.version, target.release, irreversible, self._pins, self._versions)
        return hashlib.sha256(ascii(inputs).encode()).hexdigest()

    def admit(
        self,
        update: Update,
        desired: Target,
        measure: Callable[[], Measured | None],
        *,
        is_soaking: bool = False,
    ) -> Target:
        """Returns what the updater may be told for an update's next verb: without a version, it keeps what it runs.

        While an earlier update `is_soaking`, its way back stays until another release is admitted.

        Raises ReleaseRefused and VerifyLater while staging, and OSError.
        """
        if update.state is State.STAGING:
            if not is_soaking:
                self.finish()
            if desired.version:
                return self._begin(update, desired, measure)
        if not self._pins.is_pinned:
            return desired
        change = self._ledger.change
        if change is None:
            return _without_release(desired)
        if update.state is State.ROLLING_BACK:
            return self._way_back(desired, change)
        if not (change.is_staged and change.proof.is_about(desired)):
            return _without_release(desired)
        self._write(replace(self._ledger, change=replace(change, is_applied=True)))
        return _with_required_content(desired)

    def note_staged(self) -> None:
        """Notes that the updater has staged what was admitted. Raises OSError."""
        if change := self._ledger.change:
            self._write(replace(self._ledger, change=replace(change, is_staged=True)))

    def trusted(self, update: Update | None, desired: Target) -> Update | None:
        """Returns an update with the digest for its way back as this process measured it, not as the record says."""
        if update is None or not self._pins.is_pinned:
            return update
        change = self._ledger.change
        return replace(
            update, previous_digest=change.previous_digest if change and desired.version else ""
        )

    def is_signed(self, target: Target) -> bool:
        """Returns whether the updater may see the content of a target outside of an update."""
        with contextlib.suppress(VerifyLater):
            return not self._pins.is_pinned or self._ask(target).proof is not None
        return False

    def recognise(self, target: Target, measured: Measured | None) -> None:
        """Verifies a file that is installed already, because pins or signatures can come later. Raises OSError."""
        is_installed = measured is not None and (measured.version, measured.digest) == (
            target.version,
            target.payload,
        )
        if not (
            self._pins.is_pinned and target.payload and is_installed
        ) or self._recognised == self.inputs_of(target):
            return
        with contextlib.suppress(VerifyLater):
            proof, self._recognised = self._ask(target).proof, self.inputs_of(target)
            if proof is not None and not proof.image_id:
                change = _Change(proof=proof, is_applied=True)
                self._write(replace(self._ledger.settled(), change=change).settled())

    def finish(self) -> None:
        """Notes that the update has ended. Raises OSError."""
        self._write(self._ledger.settled())

    def report(self, measured: Measured | None) -> Verification:
        """Returns what the node has proved of a component that was measured so."""
        ledger = self._ledger.settled()
        if not self._pins.is_pinned:
            return Verification(pins=self._pins)
        report = Verification(
            pins=self._pins, highest_counter=ledger.highest_counter, refusal=self.refusal
        )
        if measured is None or self._pins.problem:
            return replace(report, grade=Grade.UNSPECIFIED)
        proofs = [
            each
            for each in ledger.recent
            if each.version == measured.version and each.key_digest in self._key_digests
        ]
        for proof in proofs:
            if measured.digest == (proof.image_id or proof.payload):
                return replace(
                    report, grade=proof.grade, signer=proof.signer, counter=proof.counter
                )
        return (
            replace(report, grade=Grade.UNSPECIFIED) if proofs and not measured.digest else report
        )

    def _begin(
        self, update: Update, desired: Target, measure: Callable[[], Measured | None]
    ) -> Target:
        answer = self._ask(desired)
        if not answer.pins.is_pinned:
            # If pins come before its end, the update still needs its version and its way back.
            change = _Change(
                proof=Proof.of(desired),
                previous_version=update.previous.version,
                previous_digest=update.previous_digest,
            )
            self._write(replace(self._ledger.settled(), change=change))
            return desired
        if answer.proof is None:
            reason = answer.refusal or f"the pins are unusable: {answer.pins.problem}"
            raise ReleaseRefused(reason[:MAX_REASON])
        measured = measure()
        if measured is None:
            raise VerifyLater("the component cannot be inspected, so its way back is not known")
        change = _Change(
            proof=answer.proof, previous_version=measured.version, previous_digest=measured.digest
        )
        self._write(replace(self._ledger.settled(), change=change))
        self.refusal = None
        return _with_required_content(desired)

    def _way_back(self, desired: Target, change: _Change) -> Target:
        """Admits the version from before the update, and only the content that ran as this version."""
        if desired.is_removal and not change.previous_version:  # Its first release has not run.
            self._write(replace(self._ledger, change=replace(change, is_applied=False)))
        if not desired.version or desired.version != change.previous_version:
            return _without_release(desired)
        self._write(replace(self._ledger, change=replace(change, is_applied=False)))
        is_proved = any(each.is_about(desired) for each in self._ledger.recent)
        if change.previous_digest:
            # A manifest that nobody has signed can name the same image id with other layers.
            is_whole = is_proved or not desired.image_id
            has_run = is_whole and desired.installed_digest == change.previous_digest
        else:
            has_run = is_proved
        known = desired if has_run else replace(desired, payload="", release=None)
        return _with_required_content(known)

    def _ask(self, target: Target | None) -> Answer:
        """Brings the pins in force up to date, and verifies a target. Raises VerifyLater."""
        try:
            answer = self._answer(target)
        except (OSError, ValueError) as error:
            answer = Answer(pins=PinsInForce(is_pinned=True, problem=str(error)))
        self._pins = replace(answer.pins, problem=answer.pins.problem[:MAX_REASON])
        self._key_digests = answer.key_digests
        return answer

    def _answer(self, target: Target | None) -> Answer:
        """Raises OSError and ValueError if the pins or the ledger are unusable, and VerifyLater."""
        file = self._pins_file
        if file is None or _version_of(file) is None:
            with contextlib.suppress(OSError, ValueError):  # The counters stay for later pins.
                self._read_own_files()
            return Answer(pins=PinsInForce())
        accepted = self._read_own_files()
        if self._is_service and (problem := why_unprotected(file, os.geteuid())):
            raise ValueError(problem)
        ledger = self._ledger.settled()
        question = Question(
            component=self._component,
            pins=file.read_text("utf-8"),
            accepted=accepted,
            offered=self._offered(),
            target=target and replace(target, config="", standing=None),
            highest_counter=ledger.highest_counter,
            recent=ledger.recent,
        )
        answer = _run_verifier(question)
        if new := [each for each in answer.followed if each not in accepted]:
            try:
                self._store(self._accepted_file, encode_successions((*accepted, *new)))
            except OSError as error:
                raise VerifyLater(f"a succession cannot be stored: {error.strerror}") from error
        if self.is_application and not answer.pins.is_pinned:
            refusal = f"no signer is pinned for {self._component}"
            return replace(answer, pins=replace(answer.pins, is_pinned=True), refusal=refusal)
        return answer

    def _read_own_files(self) -> tuple[str, ...]:
        """Loads the ledger, and returns the accepted successions. Raises OSError and ValueError."""
        ledger = _Ledger()
        accepted: tuple[str, ...] = ()
        try:
            with contextlib.suppress(FileNotFoundError):
                ledger = from_table(_Ledger, json.loads(self._ledger_file.read_bytes()))
            self._ledger = ledger
            with contextlib.suppress(FileNotFoundError):
                accepted = parse_successions(self._accepted_file.read_bytes())
        except (ValueError, TypeError) as error:
            raise ValueError(f"a file in {self._directory} is damaged: {error}") from error
        return accepted

    def _offered(self) -> tuple[str, ...]:
        with contextlib.suppress(OSError, ValueError):
            return parse_successions(self._agent_files.read(OFFERED_FILE))
        return ()

    def _file_versions(self) -> object:
        if self._pins_file is None:
            return ()
        files = (self._pins_file, self._pins_file.resolve(), self._agent_files.path / OFFERED_FILE)
        try:
            return [_version_of(each) for each in (*files, self._accepted_file)]
        except OSError as error:
            return error.errno

    def _write(self, ledger: _Ledger) -> None:
        if ledger != self._ledger:
            self._store(self._ledger_file, json.dumps(asdict(ledger), indent=1).encode())
            self._ledger = ledger

    def _store(self, file: Path, content: bytes) -> None:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_durably(file, content, private=True)


def _run_verifier(question: Question) -> Answer:
    """Raises VerifyLater."""
    try:
        ended = subprocess.run(
            _VERIFIER,
            input=json.dumps(asdict(question)).encode(),
            capture_output=True,
            timeout=VERIFY_TIMEOUT_S,
            check=False,
        )
        if ended.returncode != 0:
            last_line = ended.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            raise ValueError(last_line[:MAX_REASON] or f"exit code {ended.returncode}")
        return from_table(Answer, json.loads(ended.stdout))
    except (OSError, ValueError, subprocess.TimeoutExpired) as error:
        raise VerifyLater(f"the verifier has failed: {error}") from error


def _version_of(file: Path) -> tuple[int, int] | None:
    """Returns a value that changes with a file's content, owner or mode; None if there is no file. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        found = file.lstat()
        return found.st_ino, found.st_ctime_ns
    return None


def _without_release(desired: Target) -> Target:
    return replace(desired, version="", payload="", release=Release(content_required=True))


def _with_required_content(desired: Target) -> Target:
    return replace(desired, release=replace(desired.release or Release(), content_required=True))
