"""Brings one component to its target, step by step.

Each step is written down before it begins. After a crash or a power cut, the step is repeated. What an updater measures
decides whether an update succeeded, never an exit code.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import TypeVar

from souverix.node.logs import EventLog
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.updates.calls import Calls
from souverix.node.updates.comparison import (
    after_outcome,
    difference,
    is_needed,
    is_undone_often,
    new_update,
    why_forbidden,
    why_irreversible_reason,
)
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY, ComponentSettings
from souverix.node.updates.group import Group, Member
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
from souverix.node.updates.soak import Watch, is_replaced_by, standing_for, with_way_back_of
from souverix.node.updates.states import FINAL, VERBS, Outcome, State
from souverix.node.updates.updater import EXIT_REFUSED, EXIT_TEMPFAIL, CallResult, kill_orphans
from souverix.node.updates.verification import ReleaseGate, ReleaseRefused, VerifyLater
from souverix.node.updates.work_directory import PayloadUnusable, WorkDirectory
from souverix.trust.errors import SecretUnreadable

CHECK_PAUSE_S = 1.0
"""Pause between two inspections while a component comes up."""

TEMPFAIL_PAUSE_S = 30.0
"""Pause before a verb is called again whose updater said "not now"."""

DISK_PAUSE_S = 5.0
"""Pause after the disk refused."""

MAX_TEMPFAIL_S = 86_400.0
"""How long an updater or an application may say "not now", or a group be incomplete, before the update has failed."""

SHORT_TEMPFAIL_S = 600.0
"""The same for an update that a command asked for, because the node's other commands wait for its end, and for an
updater that is killed again and again."""

MAX_INTERRUPTIONS = 5
"""How often the work of a state is begun again after this process was ended in the middle of it. Otherwise, an updater
that restarts this process would do so for ever."""

T = TypeVar("T")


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
        members: Mapping[str, Member] = MappingProxyType({}),
        calls: Callable[..., Calls] = Calls,
        secrets_directory: str = "",
    ) -> None:
        """`members` are the node's components, by name. Raises OSError."""
        self.name = name
        self._settings, self._members = settings, members
        self._shared = AgentFiles(state_dir, COMPONENTS_DIRECTORY, name)
        work = work_dir / COMPONENTS_DIRECTORY / name
        self._work = WorkDirectory(work, self._shared, secrets_directory)
        self._wall_us, self._monotonic_s = wall_us, monotonic_s
        if not self._shared.exists():
            self._work.erase()
            self._shared.create()
        self._log = EventLog(component=name)
        self.record = self._read(Record) or Record()
        self._gate = ReleaseGate(name, pins_file, state_dir, work_dir, self.record.verification)
        self._record_version = self._shared.version_of(RECORD_FILE)
        self._calls = calls(name, settings, self._shared, self._work, self._gate, monotonic_s)
        self._calls.problem = self.record.problem
        self._target: Target | None = None
        self._target_version: tuple[int, int] | None = None
        self._next_s = 0.0
        self._watch = Watch(settings, monotonic_s())
        #: When an update that waits for its group inspects the component again.
        self._inspect_s = 0.0
        #: The last target with whose content the updater was to compare what is installed, and how it was verified.
        self._adopted = ("", "")
        #: For the present state: when it began, whether its verb is done, and since when the component is as
        #: it should be.
        self._start_s = monotonic_s()
        self.is_verb_done = False
        self._good_since_s: float | None = None
        self._gate.refresh()
        if self._shared.version_of(RUNNING_FILE) is not None:
            self._clean_up()

    def _clean_up(self) -> None:
        """Ends what is left of a call that was interrupted, and counts it."""
        kill_orphans(self._shared.read(RUNNING_FILE).decode(errors="replace"))
        update = self.record.update
        if update is not None:
            counted = replace(update, interruptions=update.interruptions + 1)
            self._write(replace(self.record, update=counted))
        self._shared.remove(RUNNING_FILE)

    def step(self) -> float:
        """Does what is due: at most one verb, and some inspections. Returns the seconds until more is due.

        If the disk refuses, the step is repeated after a pause.
        """
        try:
            if not self._shared.exists():  # The node was wiped.
                self._work.erase()
                return DISK_PAUSE_S
            changed = self._reload_target() | self._gate.refresh()
            if not self._has_secrets():
                return CHECK_PAUSE_S
            if self._monotonic_s() >= self._next_s or (changed and not self._is_changing):
                self._next_s = self._monotonic_s() + self._act(self.record.update)
            if self._watched is not None:
                self._soak(self._watched)
        except (OSError, SecretUnreadable) as error:
            self._log.error("disk_write_failed", cause=error)
            self._next_s = self._watch.next_s = self._monotonic_s() + DISK_PAUSE_S
        next_s = self._next_s if self._watched is None else min(self._next_s, self._watch.next_s)
        return max(0.0, next_s - self._monotonic_s())

    @property
    def is_well(self) -> bool:
        """Whether the last inspection of its soak was good."""
        return self._watch.is_well

    def why_not_now(self) -> str:
        """Asks the application whether it may be changed. Returns why not; empty if it may. Raises OSError."""
        update = self.record.update
        return self._calls.why_not_now(update.target.version if update else "")

    def _has_secrets(self) -> bool:
        """Brings the files with secrets back after a boot. The time until then counts against no update."""
        calls, record = self._calls, self.record
        if why := calls.open_secrets(self._target or Target(), record):
            waiting = replace(record.measured or Measured(), health="degraded", reason=why)
            self._write(replace(record, measured=waiting))
        if why or (calls.is_restart_due and calls.restart_with_secrets(record)):
            self._start_s = self._next_s = self._monotonic_s()
            self._watch, self.is_verb_done = Watch(self._settings, self._start_s), False
        return not why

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
            return self._compare(self._target or Target())
        group = Group(self.name, update, self._members)
        if update.state is State.STAGING:
            return self._stage(update, group)
        if update.state is State.VERIFYING and (given_up := group.given_up()):
            return self._end_state(given_up, Outcome.FAILED)
        if update.state is State.ROLLING_BACK and not self.is_verb_done:
            if why := why_irreversible_reason(update):
                annotated = replace(update, reason=f"{update.reason}; {why}")
                return self._end_state(annotated, Outcome.FAILED)
            if not group.may_go_back:
                self._start_s = self._monotonic_s()
                return CHECK_PAUSE_S
        if update.state is State.COMMITTING and self.record.soaking is not None:
            # `commit` would give up the way back of the update that soaks.
            return self._end_state(replace(update, reason=""), Outcome.DONE)
        if not self.is_verb_done and update.state in VERBS:
            return self._call_verb(update, VERBS[update.state])
        return self._check(update)

    # Beginning.

    def _compare(self, target: Target) -> float:
        """Inspects the component, and begins an update if it needs one."""
        measured = self._adopt(target, self._measure(target))
        if self.record.soaking is None:  # It would give up the way back.
            self._gate.recognise(target, measured)
        record = replace(self.record, measured=measured, compared_with=target.key)
        if target.attempt and measured is not None:
            record = replace(record, compared_attempt=target.attempt)
        if not is_needed(target, record, self._gate.inputs_of(target), self._wall_us()):
            self._write(replace(record, soaking=standing_for(record.soaking, target, measured)))
            return self._settings.inspect_interval_s
        # One write: the agent must not see a comparison without the update that follows from it.
        self._enter(new_update(target, record, self._wall_us()), record)
        return 0.0

    def _stage(self, update: Update, group: Group) -> float:
        """Prepares an update, and lets it change the component once its group and its application are ready."""
        target = self._target or update.target
        is_replaced = target.key != update.target.key or target.attempt not in (
            "",
            update.target.attempt,
        )
        if given_up := group.given_up():
            return self._end_state(given_up, Outcome.FAILED)
        if is_replaced and not group.has_begun:
            self._write(_without_staging(self.record))
            self._work.remove_copies()
            self._log.info("update_replaced", version=update.target.version)
            return 0.0
        if not is_replaced and (why := why_forbidden(target, self.record)):
            refused = replace(update, reason=why, refused_with=self._gate.inputs_of(target))
            return self._end_state(refused, Outcome.FAILED)
        if is_undone_often(update.target, self.record, self._wall_us()):
            return self._end_state(update, Outcome.UNDONE)
        # A restart has nothing to prepare, and `stage` may forget the way back of the update that soaks.
        if not (self.is_verb_done or (update.target.is_restart and self.record.soaking)):
            return self._call_verb(update, VERBS[update.state])
        if awaited := group.awaited_to_change(open_attempt=target.attempt):
            if group.is_at_work(awaited):  # Its own limits apply, and they can be longer.
                self._start_s = self._monotonic_s()
            return self._hold(update, f"it waits for {awaited}", CHECK_PAUSE_S)
        if not group.has_begun and (why := self.why_not_now() or group.why_not_now()):
            return self._hold(update, why, TEMPFAIL_PAUSE_S)
        # The controller learns from the times of an update how long the next one will take.
        start_us = self._wall_us() if update.reason else update.start_us
        return self._end_state(replace(update, reason="", start_us=start_us), Outcome.DONE)

    def _hold(self, update: Update, reason: str, pause_s: float) -> float:
        """Keeps a staged update waiting, for a limited time."""
        now_s = self._monotonic_s()
        if now_s - self._start_s > (SHORT_TEMPFAIL_S if update.target.command else MAX_TEMPFAIL_S):
            return self._end_state(
                replace(update, reason=f"{reason}; that took too long"), Outcome.FAILED
            )
        if reason != update.reason or now_s >= self._inspect_s:
            self._inspect_s = now_s + self._settings.inspect_interval_s
            self._wait(update, update.target, reason)
        return pause_s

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
        self._calls.adopt(target)
        return self._measure(target)

    # Doing.

    def _call_verb(self, update: Update, verb: str) -> float:
        """Calls the verb of the present state, and ends the state if that decides it."""
        if update.interruptions > MAX_INTERRUPTIONS:
            times = f"{verb} was interrupted {update.interruptions} times"
            why = f"{times}; does it restart the process that updates?"
            reason = "; ".join(filter(None, (update.reason, why)))
            return self._end_state(replace(update, reason=reason), Outcome.FAILED)
        desired = update.previous if update.state is State.ROLLING_BACK else update.target
        if update.target.is_restart and update.state is State.APPLYING:
            desired = replace(desired, version="", payload="", release=None, config="")
        is_installed = update.previous.version == desired.version and not update.reinstalls
        if update.state is State.STAGING and is_installed:
            desired = replace(desired, version="", payload="", release=None)
        try:
            desired = self._gate.admit(
                update,
                desired,
                lambda: self._measure(update.target),
                is_soaking=self.record.soaking is not None,
            )
            unusable = self._calls.provide_payload(update.state, desired)
            result = unusable or self._calls.change(verb, desired, update)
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
        if update.state is State.STAGING:
            update = replace(update, label_names=self._calls.label_names)
        # Whoever killed the updater, such as a kernel without memory, has nothing against the version.
        is_retryable = result.exit_code == EXIT_TEMPFAIL or result.exit_code < 0
        may_wait_long = result.exit_code == EXIT_TEMPFAIL and not desired.command
        max_later_s = MAX_TEMPFAIL_S if may_wait_long else SHORT_TEMPFAIL_S
        if is_retryable and self._monotonic_s() - self._start_s <= max_later_s:
            return self._wait(update, desired, result.reason)
        failed = result.exit_code != 0
        reason = f"{verb}: {result.reason}" if failed else ""
        if update.state is State.STAGING and not failed:
            if desired.version:
                self._gate.note_staged()
            self.is_verb_done = True
            self._write(replace(self.record, update=replace(update, reason="")))
            return 0.0
        if update.state in (State.STAGING, State.COMMITTING):
            outcome = Outcome.FAILED if failed else Outcome.DONE
            return self._end_state(replace(update, reason=reason), outcome)
        # The verb changed the component, whatever its exit code says. A measurement decides.
        self.is_verb_done = True
        if update.state is State.APPLYING:
            measured = self._measure(update.target)
            is_applied = measured is not None and measured.fits(update.target)
            # A component that has not restarted looks the same. So do the files, which this process has written.
            changes_config = update.target.config not in ("", update.previous.config)
            is_visible = (update.changes_release or changes_config) and not update.target.is_restart
            is_proven = is_applied and is_visible
            outcome = Outcome.FAILED if failed and not is_proven else Outcome.DONE
            self._end_state(replace(update, reason=reason), outcome)
        elif failed:
            annotated = replace(update, reason=f"{update.reason}; {reason}")
            self._write(replace(self.record, update=annotated))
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
        return self._end_state(refused, Outcome.FAILED)

    def _wait(self, update: Update, desired: Target, reason: str) -> float:
        """Notes why a verb is called later. Meanwhile, the component is inspected."""
        waiting = replace(update, reason=reason)
        self._write(replace(self.record, measured=self._measure(desired), update=waiting))
        return TEMPFAIL_PAUSE_S

    def _check(self, update: Update) -> float:
        """Inspects the component after a change, and ends the state once it is decided."""
        desired = update.previous if update.state is State.ROLLING_BACK else update.target
        measured, now_s = self._measure(desired), self._monotonic_s()
        self._write(replace(self.record, measured=measured))
        problem = self._calls.problem if measured is None else difference(measured, update)
        if measured is not None and not problem:
            self._good_since_s = now_s if self._good_since_s is None else self._good_since_s
            if now_s - self._good_since_s >= self._settings.healthy_s:
                soaks = update.state is State.VERIFYING and (
                    update.target.soak_s or update.target.group
                )
                return self._end_state(update, Outcome.DONE_SO_FAR if soaks else Outcome.DONE)
            return CHECK_PAUSE_S
        self._good_since_s = None
        if now_s - self._start_s > self._settings.start_timeout_s:
            reason = "; ".join(filter(None, (update.reason, problem)))
            return self._end_state(replace(update, reason=reason), Outcome.FAILED)
        return CHECK_PAUSE_S

    def _measure(self, expected: Target) -> Measured | None:
        return self._calls.measure(expected, self._target or Target(), self.record)

    # Soaking.

    @property
    def _is_changing(self) -> bool:
        return self.record.update is not None and self.record.update.state is not State.STAGING

    @property
    def _watched(self) -> Update | None:
        """The update that soaks, unless a later one is changing the component."""
        return None if self._is_changing else self.record.soaking

    def _soak(self, update: Update) -> None:
        """Inspects the component if that is due, and ends the soak once it is decided."""
        group = Group(self.name, update, self._members)
        if given_up := group.given_up():
            self._end_state(given_up, Outcome.FAILED)
        elif group.is_committed:
            self._end_state(update, Outcome.DONE)
        elif group.is_coming_up:
            # It may need the one that restarts. The soak time of a group begins when all are up.
            self._watch = Watch(self._settings, self._monotonic_s() + CHECK_PAUSE_S)
        elif self._monotonic_s() >= self._watch.next_s:
            measured, now_s = self._measure(update.target), self._monotonic_s()
            problem = self._calls.problem if measured is None else difference(measured, update)
            if problem:
                self._watch.note_problem(now_s)
            else:
                update = self._watch.note_well(update, now_s)
            self._write(replace(self.record, measured=measured, soaking=update))
            if self._watch.has_failed:
                self._end_state(replace(update, reason=problem), Outcome.FAILED)
            elif not problem and update.soaked_s >= update.target.soak_s and group.has_soaked:
                self._end_state(update, Outcome.DONE)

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

    def _end_state(self, update: Update, outcome: Outcome) -> float:
        """Goes to the next state. Returns the pause until its work is due: none."""
        record, now_us = self.record, self._wall_us()
        if update.state is State.SOAKING:
            record = replace(_without_staging(record), soaking=None)
        update = after_outcome(update, outcome, now_us)
        soaking = record.soaking
        if soaking is not None and is_replaced_by(soaking, update, record.measured):
            history = with_finished(record.history, after_outcome(soaking, Outcome.UNDONE, now_us))
            record = replace(record, soaking=None, history=history)
            update = with_way_back_of(soaking, update)
        self._enter(update, record)
        return 0.0

    def _enter(self, update: Update, record: Record) -> None:
        """Writes down the new state of an update, and prepares for its work."""
        now_s = self._monotonic_s()
        if update.state in FINAL:
            if record.soaking is None:
                self._gate.finish()
            history = with_finished(record.history, update)
            self._write(replace(record, update=None, history=history))
            self._work.remove_copies()
        elif update.state is State.SOAKING:
            self._write(replace(record, update=None, soaking=update))
        else:
            self._write(replace(record, update=update))
        if update.state is State.SOAKING or self._is_changing:
            self._watch = Watch(self._settings, now_s, is_up=True)
        self._start_s = self._next_s = now_s
        self.is_verb_done, self._good_since_s = False, None
        is_bad = update.state in FINAL - {State.SUCCEEDED}
        log = self._log.warning if is_bad else self._log.info
        log("update", state=update.state, version=update.target.version, reason=update.reason)

    def _write(self, record: Record) -> None:
        verification = self._gate.report(record.measured)
        record = replace(record, problem=self._calls.problem, verification=verification)
        # Somebody may have damaged or deleted the file, and the agent needs it.
        if record != self.record or self._shared.version_of(RECORD_FILE) != self._record_version:
            self._shared.write(RECORD_FILE, encode_record(record))
            self.record, self._record_version = record, self._shared.version_of(RECORD_FILE)


def _without_staging(record: Record) -> Record:
    """Forgets an update that has changed nothing. It was never tried, so the same may be desired again."""
    if record.update is None:
        return record
    return replace(record, update=None, compared_with="", compared_attempt="")
