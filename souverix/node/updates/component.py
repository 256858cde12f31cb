"""Brings one component to its target, step by step.

Each step is written down before it begins. After a crash or a power cut, the step is repeated. What an updater measures
decides whether an update succeeded, never an exit code.
"""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import TypeVar

from souverix.node.logs import EventLog
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.updates.comparison import content_variables, difference, new_update
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY, SHIPPED, ComponentSettings
from souverix.node.updates.file_list import FileChecker
from souverix.node.updates.records import (
    RECORD_FILE,
    RUNNING_FILE,
    TARGET_FILE,
    Measured,
    Record,
    Refusal,
    Target,
    Update,
    encode_record,
    parse_record,
    with_finished,
)
from souverix.node.updates.states import FINAL, TRANSITIONS, VERBS, Outcome, State
from souverix.node.updates.updater import (
    EXIT_REFUSED,
    EXIT_TEMPFAIL,
    RUN_VARIABLE,
    CallResult,
    call,
    kill_orphans,
    measured_in,
)
from souverix.node.updates.verification import ReleaseGate, ReleaseRefused, VerifyLater
from souverix.node.updates.work_directory import ImageRefused, PayloadUnusable, WorkDirectory
from souverix.trust.errors import SecretUnreadable

INSPECT_TIMEOUT_S = 30.0
"""How long an inspection may take."""

CHECK_PAUSE_S = 1.0
"""Pause between two inspections while a component comes up."""

TEMPFAIL_PAUSE_S = 30.0
"""Pause before a verb is called again whose updater said "not now"."""

DISK_PAUSE_S = 5.0
"""Pause after the disk refused."""

MAX_TEMPFAIL_S = 86_400.0
"""How long an updater may say "not now" before the verb has failed."""

SHORT_TEMPFAIL_S = 600.0
"""The same for an update that a command asked for, because the node's other commands wait for its end, and for an
updater that is killed again and again."""

MAX_REPEATS = 5
"""Most updates to the same target within an hour, so that two programs that undo each other's changes do not restart
the component all the time."""

MAX_INTERRUPTIONS = 5
"""How often the work of a state is begun again after this process was ended in the middle of it. Otherwise, an updater
that restarts this process would do so for ever."""

NOTHING: Mapping[str, str] = MappingProxyType({})

T = TypeVar("T")

US_PER_S = 1_000_000
HOUR_US = 3_600 * US_PER_S


class Component:
    """One component. Its target and its record are below `state_dir`, the files for its updater below `work_dir`.

    The agent can change what is in `state_dir`, so all of it is only input. Both may be the same directory.
    """

    def __init__(
        self,
        name: str,
        settings: ComponentSettings,
        state_dir: Path,
        work_dir: Path,
        wall_us: Callable[[], int] = lambda: time.time_ns() // 1_000,
        monotonic_s: Callable[[], float] = lambda: time.monotonic(),
        pins_file: Path | None = None,
    ) -> None:
        """Raises OSError."""
        self.name = name
        self._settings = settings
        self._shared = AgentFiles(state_dir, COMPONENTS_DIRECTORY, name)
        self._work = WorkDirectory(work_dir / COMPONENTS_DIRECTORY / name, self._shared)
        self._wall_us, self._monotonic_s = wall_us, monotonic_s
        if not self._shared.exists():
            self._work.erase()
            self._shared.create()
        self._log = EventLog(component=name)
        self._secrets = NodeSecrets(state_dir)
        self._record = self._read(Record) or Record()
        self._gate = ReleaseGate(name, pins_file, state_dir, work_dir, self._record.verification)
        self._record_version = self._shared.version_of(RECORD_FILE)
        #: Why the component could not be inspected the last time; empty if it could.
        self._problem = self._record.problem
        self._target: Target | None = None
        self._target_version: tuple[int, int] | None = None
        self._next_s = 0.0
        self._files = FileChecker(monotonic_s)
        #: The last target with whose content the updater was to compare what is installed, and how it was verified.
        self._adopted = ("", "")
        #: For the present state: when it began, whether its verb is done, and since when the component is as
        #: it should be.
        self._start_s = monotonic_s()
        self._verb_done = False
        self._good_since_s: float | None = None
        self._gate.refresh()
        if self._shared.version_of(RUNNING_FILE) is not None:
            self._clean_up()

    def _clean_up(self) -> None:
        """Ends what is left of a call that was interrupted, and counts it."""
        kill_orphans(self._shared.read(RUNNING_FILE).decode(errors="replace"))
        update = self._record.update
        if update is not None:
            counted = replace(update, interruptions=update.interruptions + 1)
            self._write(replace(self._record, update=counted))
        self._shared.remove(RUNNING_FILE)

    def step(self) -> float:
        """Does what is due: at most one call of the updater, or two. Returns the seconds until more is due.

        If the disk refuses, the step is repeated after a pause.
        """
        try:
            if not self._shared.exists():  # The node was wiped.
                self._work.erase()
                return DISK_PAUSE_S
            changed = self._reload_target() | self._gate.refresh()
            if self._monotonic_s() >= self._next_s or (changed and self._record.update is None):
                self._next_s = self._monotonic_s() + self._act(self._record.update)
        except OSError as error:
            self._log.error("disk_write_failed", cause=error)
            self._next_s = self._monotonic_s() + DISK_PAUSE_S
        return max(0.0, self._next_s - self._monotonic_s())

    def _reload_target(self) -> bool:
        """Reads the target again if its file was replaced. Returns whether it was."""
        version = self._shared.version_of(TARGET_FILE)
        if version in (None, self._target_version):
            return False
        self._target, self._target_version = self._read(Target), version
        return True

    def _act(self, update: Update | None) -> float:
        """Goes on with the update, or inspects the component. Returns the pause until the next act."""
        if update is None:
            target = self._target or Target()
            measured = self._adopt(target, self._measure(target))
            self._gate.recognise(target, measured)
            record = replace(self._record, measured=measured, compared_with=target.key)
            if not self._is_needed(target, record):
                self._write(record)
                return self._settings.inspect_interval_s
            # One write: the agent must not see a comparison without the update that follows from it.
            self._enter(new_update(target, record, self._wall_us()), record)
            return 0.0
        is_replaced = self._target is not None and self._target.key != update.target.key
        if update.state is State.STAGING and is_replaced:
            # It was never tried, so nothing is remembered: the same may be desired again.
            self._write(replace(self._record, update=None))
            self._work.remove_copies()
            self._log.info("update_replaced", version=update.target.version)
            return 0.0
        if update.state is State.STAGING and self._is_undone_often(update.target):
            self._end_state(update, Outcome.UNDONE)
            return 0.0
        if update.state is State.ROLLING_BACK and update.previous.is_empty:
            annotated = replace(update, reason=f"{update.reason}; there was nothing before it")
            self._end_state(annotated, Outcome.FAILED)
            return 0.0
        if not self._verb_done and update.state in VERBS:
            return self._call_verb(update, VERBS[update.state])
        return self._check(update)

    # Beginning.

    def _is_needed(self, target: Target, record: Record) -> bool:
        """Whether the component differs from the target, and an update to it may begin now."""
        measured = record.measured
        if target.is_empty or measured is None:
            return False
        if measured.fits(target) and not (target.is_restart or measured.needs_content(target)):
            return False
        last = next((each for each in record.history if each.target.key == target.key), None)
        if last is None:
            return True
        if last.state is State.UNDONE:
            return not self._is_undone_often(target)
        may_pass_now = last.refused_with not in ("", self._gate.inputs_of(target))
        return (last.state is State.SUCCEEDED or may_pass_now) and not target.command

    def _is_undone_often(self, target: Target) -> bool:
        """Whether the component was brought to the target so often that others must undo it."""
        now_us = self._wall_us()
        done = (
            update.target.key == target.key
            and update.state is State.SUCCEEDED
            # An update with a later time began when the clock was wrong.
            and now_us - HOUR_US < update.start_us <= now_us
            for update in self._record.history
        )
        return sum(done) >= MAX_REPEATS

    def _adopt(self, target: Target, measured: Measured | None) -> Measured | None:
        """Has the updater compare what it did not install with the target's content, once. Nothing restarts."""
        attempt = (target.key, self._gate.inputs_of(target))
        if measured is None or not measured.is_adoptable or self._adopted == attempt:
            return measured
        if not (target.payload and measured.has_release(target)):
            return measured
        self._adopted = attempt
        if not self._gate.is_signed(target):
            return measured
        with contextlib.suppress(PayloadUnusable, OSError):  # The content stays unknown.
            self._work.provide_payload(target)
            self._call("adopt", replace(target, config=""), self._settings.verb_timeout_s)
        self._work.remove_copies()
        return self._measure(target)

    # Doing.

    def _call_verb(self, update: Update, verb: str) -> float:
        """Calls the verb of the present state, and ends the state if that decides it."""
        if update.interruptions > MAX_INTERRUPTIONS:
            times = f"{verb} was interrupted {update.interruptions} times"
            why = f"{times}; does it restart the process that updates?"
            reason = "; ".join(filter(None, (update.reason, why)))
            self._end_state(replace(update, reason=reason), Outcome.FAILED)
            return 0.0
        desired = update.previous if update.state is State.ROLLING_BACK else update.target
        if update.target.is_restart and update.state is State.APPLYING:
            desired = replace(desired, version="", payload="", release=None, config="")
        is_installed = update.previous.version == desired.version and not update.reinstalls
        if update.state is State.STAGING and is_installed:
            desired = replace(desired, version="", payload="", release=None)
        try:
            desired = self._gate.admit(update, desired, lambda: self._measure(update.target))
            result = self._provide_payload(update.state, desired) or self._change(verb, desired)
        except ReleaseRefused as refusal:
            return self._refuse(update, str(refusal))
        except VerifyLater as error:
            result = CallResult(EXIT_TEMPFAIL, str(error))
        except PayloadUnusable as damage:
            if not desired.command:
                # The agent fetches it again, as soon as a controller answers.
                self._work.discard_fetched(desired)
                return self._wait(update, desired, str(damage))
            result = CallResult(EXIT_REFUSED, str(damage))
        # Whoever killed the updater, such as a kernel without memory, has nothing against the version.
        is_retryable = result.exit_code == EXIT_TEMPFAIL or result.exit_code < 0
        may_wait_long = result.exit_code == EXIT_TEMPFAIL and not desired.command
        max_later_s = MAX_TEMPFAIL_S if may_wait_long else SHORT_TEMPFAIL_S
        if is_retryable and self._monotonic_s() - self._start_s <= max_later_s:
            return self._wait(update, desired, result.reason)
        failed = result.exit_code != 0
        reason = f"{verb}: {result.reason}" if failed else ""
        if update.state is State.STAGING and not failed:
            self._gate.note_staged()
        if update.state in (State.STAGING, State.COMMITTING):
            outcome = Outcome.FAILED if failed else Outcome.DONE
            self._end_state(replace(update, reason=reason), outcome)
            return 0.0
        # The verb changed the component, whatever its exit code says. A measurement decides.
        self._verb_done = True
        if update.state is State.APPLYING:
            measured = self._measure(update.target)
            is_applied = measured is not None and measured.fits(update.target)
            # A component that has not restarted looks the same.
            is_proven = is_applied and not update.target.is_restart
            outcome = Outcome.FAILED if failed and not is_proven else Outcome.DONE
            self._end_state(replace(update, reason=reason), outcome)
        elif failed:
            annotated = replace(update, reason=f"{update.reason}; {reason}")
            self._write(replace(self._record, update=annotated))
        return 0.0

    def _refuse(self, update: Update, reason: str) -> float:
        """Ends an update whose release the node does not accept. Nothing was changed."""
        target = update.target
        self._gate.refusal = Refusal(
            version=target.version, payload=target.payload, reason=reason, time_us=self._wall_us()
        )
        refused = replace(
            update,
            reason=f"the node refuses it: {reason}",
            refused_with=self._gate.inputs_of(target),
        )
        self._end_state(refused, Outcome.FAILED)
        return 0.0

    def _wait(self, update: Update, desired: Target, reason: str) -> float:
        """Notes why a verb is called later. Meanwhile, the component is inspected."""
        waiting = replace(update, reason=reason)
        self._write(replace(self._record, measured=self._measure(desired), update=waiting))
        return TEMPFAIL_PAUSE_S

    def _check(self, update: Update) -> float:
        """Inspects the component after a change, and ends the state once it is decided."""
        desired = update.previous if update.state is State.ROLLING_BACK else update.target
        measured, now_s = self._measure(desired), self._monotonic_s()
        self._write(replace(self._record, measured=measured))
        problem = self._problem if measured is None else difference(measured, update)
        if measured is not None and not problem:
            self._good_since_s = now_s if self._good_since_s is None else self._good_since_s
            if now_s - self._good_since_s >= self._settings.healthy_s:
                self._end_state(update, Outcome.DONE)
                return 0.0
            return CHECK_PAUSE_S
        self._good_since_s = None
        if now_s - self._start_s > self._settings.start_timeout_s:
            reason = "; ".join(filter(None, (update.reason, problem)))
            self._end_state(replace(update, reason=reason), Outcome.FAILED)
            return 0.0
        return CHECK_PAUSE_S

    def _measure(self, expected: Target) -> Measured | None:
        """Inspects the component, which should be like `expected`. None: nothing is known of it now."""
        result = self._call("inspect", self._target or Target(), INSPECT_TIMEOUT_S)
        measured, problem = None, result.reason
        if result.exit_code == 0:
            try:
                measured = self._without_secrets(measured_in(result.output, self._files), expected)
                problem = ""
            except (ValueError, SecretUnreadable) as error:
                problem = str(error)
        if problem and problem != self._problem:
            self._log.warning("inspect_failed", reason=problem)
        self._problem = problem
        return measured

    def _without_secrets(self, measured: Measured, expected: Target) -> Measured:
        """Encrypts the secret values in a measured configuration, because it is written down and reported.

        Equal values get the texts of `expected`, so that the configurations are equal, too. Raises SecretUnreadable.
        """
        update, last = self._record.update, self._record.measured
        known = [expected.config, last.config if last else ""]
        if update is not None:
            known += [update.target.config, update.previous.config]
        return replace(measured, config=self._secrets.hidden(measured.config, known))

    def _provide_payload(self, state: State, desired: Target) -> CallResult | None:
        """Provides the version's content. Returns what counts as the result of the verb if it cannot be called.

        Raises PayloadUnusable while staging. Later, the agent may have deleted the content, and most updaters have
        their own copy.
        """
        if not desired.payload:
            if state is State.STAGING and desired.version and desired.requires_content:
                return CallResult(EXIT_REFUSED, "the version has no content, and must have one")
            return None
        if state is not State.STAGING:
            if not self._work.payload_file(desired).exists():
                with contextlib.suppress(PayloadUnusable, OSError):
                    self._work.provide_payload(desired)
            return None
        try:
            self._work.provide_payload(desired)
        except ImageRefused as error:
            return CallResult(EXIT_REFUSED, str(error))
        except OSError as error:
            return CallResult(EXIT_TEMPFAIL, f"the content cannot be copied: {error.strerror}")
        return None

    def _change(self, verb: str, desired: Target) -> CallResult:
        """Calls a verb that changes the component. Only now, the secret values in its configuration are decrypted."""
        try:
            config = self._secrets.decrypted(desired.config)
        except SecretUnreadable as error:
            return CallResult(EXIT_REFUSED, str(error))
        run = secrets.token_hex(8)
        self._shared.write(RUNNING_FILE, run.encode())
        if config:
            self._work.write_config(config)
        result = self._call(verb, desired, self._settings.verb_timeout_s, {RUN_VARIABLE: run})
        self._shared.remove(RUNNING_FILE)
        return result

    def _call(
        self, verb: str, desired: Target, timeout_s: float, more: Mapping[str, str] = NOTHING
    ) -> CallResult:
        directory = self._work.updater_directory()
        payload = self._work.payload_file(desired) if desired.payload else ""
        environment = {
            **self._settings.environment,
            "SOUVERIX_COMPONENT": self.name,
            "SOUVERIX_VERSION": desired.version,
            "SOUVERIX_PAYLOAD": str(payload),
            "SOUVERIX_IMAGE_ID": desired.image_id,
            "SOUVERIX_CONFIG": str(self._work.config_file) if desired.config else "",
            "SOUVERIX_DIR": str(directory),
            "SOUVERIX_UPDATERS": str(SHIPPED),
            **content_variables(verb, desired, self._gate.trusted(self._record.update, desired)),
            **more,
        }
        return call(self._settings.program, verb, environment, directory, timeout_s)

    # Writing down.

    def _read(self, kind: type[T]) -> T | None:
        """Reads the target or the record. A damaged file is moved away: what it said is measured or sent again."""
        name = TARGET_FILE if kind is Target else RECORD_FILE
        try:
            return parse_record(self._shared.read(name), kind, self._shared.path / name)
        except FileNotFoundError:
            return None
        except ValueError as error:
            self._shared.rename(name, f"{Path(name).stem}.damaged")
            self._log.error("file_damaged", cause=error)
            return None

    def _end_state(self, update: Update, outcome: Outcome) -> None:
        transition = TRANSITIONS[update.state, outcome]
        reason = transition.description if outcome is Outcome.UNDONE else update.reason
        now_us = self._wall_us()
        update = replace(
            update, state=transition.to, reason=reason, change_us=now_us, interruptions=0
        )
        self._enter(update, self._record)

    def _enter(self, update: Update, record: Record) -> None:
        """Writes down the new state of an update, and prepares for its work."""
        if update.state in FINAL:
            self._gate.finish()
            history = with_finished(record.history, update)
            self._write(replace(record, update=None, history=history))
            self._work.remove_copies()
        else:
            self._write(replace(record, update=update))
        self._start_s, self._verb_done, self._good_since_s = self._monotonic_s(), False, None
        is_bad = update.state in FINAL - {State.SUCCEEDED}
        log = self._log.warning if is_bad else self._log.info
        log("update", state=update.state, version=update.target.version, reason=update.reason)

    def _write(self, record: Record) -> None:
        verification = self._gate.report(record.measured)
        record = replace(record, problem=self._problem, verification=verification)
        # Somebody may have damaged or deleted the file, and the agent needs it.
        if record != self._record or self._shared.version_of(RECORD_FILE) != self._record_version:
            self._shared.write(RECORD_FILE, encode_record(record))
            self._record, self._record_version = record, self._shared.version_of(RECORD_FILE)
