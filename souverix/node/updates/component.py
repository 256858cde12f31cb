"""The state machine that reconciles one component with its target.

Invariants:

- Each state is written to disk before its work starts, so a crash or power loss only repeats that work.
- An update succeeds only if an inspection confirms it. A zero exit code is never enough.
- A hook that was called with `before-change` is later called with `after-change` or `cancel-change`, at least once.
- A soak is never replaced, so a rollback target has always finished its own soak. A new target waits until the soak has
  passed or failed. If the controller interrupts the soak, the component rolls back before the new target is applied.
- No change starts after its target's deadline. A change that has started, a rollback and a drift repair have none.

Example: an update from 1.0 to 2.0 runs `stage`, records APPLYING, and loses power during `apply`. After the reboot,
`apply` runs again. If inspections then show 2.0 as healthy for `healthy_s`, the update runs `commit`. If 2.0 is still
unhealthy after `start_timeout_s`, the update runs `rollback` and verifies 1.0 in the same way. A definite failure or a
new target starts that rollback early, but never interrupts a verb.

`states` lists all transitions. The design is specific to Souverix.
"""

import fcntl
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType

from souverix.node.errors import StateDirUnusable
from souverix.node.logs import EventLog
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.storage.state_format import needs_migration
from souverix.node.updates.comparison import (
    advance_update,
    describe_difference,
    find_downgrade_blocker,
    find_reached,
    find_rollback_blocker,
    interrupts,
    is_health_acceptable,
    is_reverted_repeatedly,
    is_update_needed,
    new_update,
    supersedes,
)
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY, WIPE_FILE, ComponentSettings
from souverix.node.updates.group import GroupMember, UpdateGroup
from souverix.node.updates.records import (
    HEARTBEAT_FILE,
    RECORD_FILE,
    RESTART_LOCK_FILE,
    RUNNING_FILE,
    TARGET_FILE,
    ComponentRecord,
    Drain,
    Measurement,
    ReleaseRejection,
    Target,
    Update,
    VerificationGrade,
    add_to_history,
    encode_record,
    parse_record,
)
from souverix.node.updates.release_scripts import read_release_scripts, write_release_scripts
from souverix.node.updates.reserve import DiskReserve
from souverix.node.updates.runner import UpdaterRunner
from souverix.node.updates.soak import SoakMonitor
from souverix.node.updates.states import FAILED_STATES, FINAL_STATES, VERBS, StateOutcome, UpdateState
from souverix.node.updates.updater import EXIT_REJECTED, EXIT_TEMPFAIL, CallResult, kill_orphans
from souverix.node.updates.verification import ReleaseGate, ReleaseRejected, VerificationUnavailable
from souverix.node.updates.work_directory import PayloadUnusable, WorkDirectory
from souverix.trust.errors import SecretUnreadable

# Imported lazily to save memory.
lazy from souverix.node.updates.config_files.wiping import wipe_config_files

CHECK_INTERVAL_S = 1.0
"""Interval between inspections while a component starts."""

TEMPFAIL_RETRY_S = 30.0
"""Delay before retrying a verb that reported a temporary failure."""

DISK_RETRY_S = 5.0
"""Delay before retrying after a disk error."""

HEALTH_GRACE_S = 60.0
"""How long an inspection can be overdue before the health is unknown. Covers a retry delay and a slow inspection."""

MAX_TEMPFAIL_S = 86_400.0
"""How long an updater, a hook or an incomplete group can postpone an update before the update fails."""

SHORT_TEMPFAIL_S = 600.0
"""The shorter limit for an update requested by a command, which blocks the node's other commands, and for an updater
that keeps getting killed. It does not apply to hooks, because the agent decides how long a postponed command waits.
"""

MAX_INTERRUPTIONS = 5
"""Maximum number of times a verb is retried after this process was terminated while running it. Without a limit, an
updater that restarts this process would loop forever.
"""

#: The update states during which a drain continues. In any other state, the component can return to service.
_DRAINED_STATES = (UpdateState.STAGING, UpdateState.APPLYING, UpdateState.VERIFYING, UpdateState.ROLLING_BACK)


class Component:
    """Reconciles one component. Its target and record are in `state_dir`, and its updater's files in `work_dir`.

    The agent can write to `state_dir`, so its contents are untrusted. The two directories may be the same.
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
        members: Mapping[str, GroupMember] = MappingProxyType({}),
        calls: Callable[..., UpdaterRunner] = UpdaterRunner,
        secrets_directory: str = "",
    ) -> None:
        """Loads the component's record. `members` contains all of the node's components by name. Raises OSError."""
        self.name = name
        self._settings, self._members = settings, members
        self._agent_files = AgentFiles(state_dir, COMPONENTS_DIRECTORY, name)
        self._work_path = work_dir / COMPONENTS_DIRECTORY / name
        self._work = WorkDirectory(self._work_path, self._agent_files, secrets_directory)
        self._wall_us, self._monotonic_s = wall_us, monotonic_s
        if not self._agent_files.exists():
            self._erase()
            self._agent_files.create()
        self._reserve = DiskReserve(work_dir)
        self._expire_health()  # The node may have rebooted since the last inspection.
        self._log = EventLog(component=name)
        self.record = self._read(ComponentRecord) or ComponentRecord()
        self._gate = ReleaseGate(name, pins_file, state_dir, work_dir, self.record.verification)
        self._record_version = self._agent_files.file_version(RECORD_FILE)
        self._runner = calls(name, settings, self._agent_files, self._work, self._gate, monotonic_s)
        self._runner.problem, self._runner.scripts = self.record.problem, read_release_scripts(self._work_path)
        self._target: Target | None = None
        self._target_version: tuple[int, int] | None = None
        self._next_step_s = 0.0
        self._soak_monitor = SoakMonitor(settings, monotonic_s())
        #: When the next inspection is due while a staged update waits.
        self._next_inspection_s = 0.0
        #: When the hook may next be told that its drain has ended.
        self._next_drain_end_s = 0.0
        #: When the hooks may next be asked whether the soak can be interrupted.
        self._next_interruption_s = 0.0
        #: The target key and verification inputs of the last adoption attempt.
        self._last_adoption = ("", "")
        #: Progress in the current state: its start time, whether its verb has finished, and since when the component
        #: has been healthy and on target.
        self._state_start_s = monotonic_s()
        self.is_verb_done = False
        self._healthy_since_s: float | None = None
        self._gate.refresh()
        if self._agent_files.file_version(RUNNING_FILE) is not None:
            self._clean_up()

    def _erase(self) -> None:
        """Erases the work directory. A wipe, unlike a lost state directory, also deletes the configuration files."""
        if (self._agent_files.state_dir / WIPE_FILE).exists():
            wipe_config_files(self._settings, self._work.generations)
        self._work.erase()

    def _clean_up(self) -> None:
        """Kills the processes left behind by an interrupted updater command, and records the interruption."""
        kill_orphans(self._agent_files.read(RUNNING_FILE).decode(errors="replace"))
        update = self.record.update
        if update is not None:
            interrupted_update = replace(update, interruptions=update.interruptions + 1)
            self._write(replace(self.record, update=interrupted_update))
        self._agent_files.remove(RUNNING_FILE)

    def step(self) -> float:
        """Runs at most one updater command and any due inspections. Returns the seconds until the next step is due.

        After a disk error, the step is retried with a delay.
        """
        try:
            if not self._agent_files.exists():  # The node was wiped.
                self._reserve.cover(())
                self._erase()
                return DISK_RETRY_S
            pins_versions = self._gate.pins_versions
            inputs_changed = self._reload_target() | self._gate.refresh()
            if self._gate.pins_versions != pins_versions:
                self._publish_scripts()
            if not self._restore_secrets():
                return CHECK_INTERVAL_S
            self._reserve.cover(self._list_rollback_directories())
            if self._monotonic_s() >= self._next_step_s or (inputs_changed and not self._is_changing):
                self._next_step_s = self._monotonic_s() + self._reconcile(self.record.update)
            self._end_drain_if_due()
            if self._soaking_update is not None:
                self._soak(self._soaking_update)
        except (OSError, SecretUnreadable, StateDirUnusable) as error:
            self._log.error("disk_write_failed", cause=error)
            self._next_step_s = self._soak_monitor.next_s = self._monotonic_s() + DISK_RETRY_S
            self._next_drain_end_s = self._next_step_s
        next_s = (
            self._next_step_s if self._soaking_update is None else min(self._next_step_s, self._soak_monitor.next_s)
        )
        return max(0.0, next_s - self._monotonic_s())

    def _list_rollback_directories(self) -> list[Path]:
        """Returns the known directories that a rollback would write to, or none if no update can roll back."""
        if not (self._is_changing or self.record.soaking):
            return []
        names = (self._settings.environment.get("DIRECTORY"), self._settings.config_directory)
        return [self._agent_files.path, *map(Path, filter(None, names))]

    @property
    def is_healthy(self) -> bool:
        """Whether the last soak inspection passed."""
        return self._soak_monitor.is_healthy

    @property
    def is_interrupting(self) -> bool:
        """Whether the component's target interrupts its soak."""
        soaking = self.record.soaking
        target = self._target or Target()
        return soaking is not None and interrupts(target, soaking) and not self._is_late(target, self.record)

    def _is_late(self, target: Target, record: ComponentRecord) -> bool:
        """Returns whether it is too late to start a change to `target`. That is no failure, and a new deadline ends it.

        A component that has matched the target only repairs its drift, which a disconnected node does at any time.
        """
        if target.deadline is None or record.reached == target.key_with_labels or not target.deadline.has_passed():
            return False
        return not UpdateGroup(self.name, Update(target=target, previous=Target()), self._members).has_started

    def run_before_change_hook(self) -> str:
        """Runs the before-change hook. Returns its reason for postponing, or an empty string. Raises OSError."""
        update, soaking, drain = self.record.update, self.record.soaking, self.record.drain
        next_target = update.target if update else soaking.previous if soaking else None
        if next_target is None or not self._runner.has_hook():
            return ""
        if drain is None or drain.is_ending:
            self._write(replace(self.record, drain=Drain()))
        self._next_drain_end_s = 0.0
        reason = self._runner.run_hook("before-change", next_target.version)
        self._write(replace(self.record, drain=Drain(reason=reason)))
        return reason

    def _end_drain_if_due(self) -> None:
        """Tells the hook that its change is over or was cancelled, until the hook stops asking to be called again."""
        drain, measurement = self.record.drain, self.record.measured
        if drain is None or not drain.is_ending or self._monotonic_s() < self._next_drain_end_s:
            return
        verb = "after-change" if drain.has_started else "cancel-change"
        reason = self._runner.run_hook(verb, measurement.version if measurement else "")
        self._next_drain_end_s = self._monotonic_s() + TEMPFAIL_RETRY_S
        self._write(replace(self.record, drain=replace(drain, reason=reason) if reason else None))

    def _restore_secrets(self) -> bool:
        """Restores secret files after a reboot, and returns whether they are available. Waiting resets the timeouts."""
        runner, record = self._runner, self.record
        if error := runner.open_secrets(self._target or Target(), record):
            degraded_measurement = replace(record.measured or Measurement(), health="degraded", reason=error)
            self._write(replace(record, measured=degraded_measurement))
        if error or (runner.is_restart_due and runner.restart_with_secrets(record)):
            self._state_start_s = self._next_step_s = self._monotonic_s()
            self._soak_monitor, self.is_verb_done = SoakMonitor(self._settings, self._state_start_s), False
        return not error

    def _reload_target(self) -> bool:
        """Reloads the target if its file has changed. Returns whether it was reloaded."""
        version = self._agent_files.file_version(TARGET_FILE)
        if version in (None, self._target_version):
            return False
        self._target, self._target_version = self._read(Target), version
        return True

    def _reconcile(self, update: Update | None) -> float:
        """Advances the update, or inspects the component if there is none. Returns the seconds until the next call."""
        if update is None:
            return self._start_update_if_needed(self._target or Target())
        group = UpdateGroup(self.name, update, self._members)
        if update.state is UpdateState.STAGING:
            return self._stage(update, group)
        if update.state is UpdateState.VERIFYING and (failed_update := group.find_member_failure()):
            return self._advance_state(failed_update, StateOutcome.FAILED)
        if update.state is UpdateState.ROLLING_BACK and not self.is_verb_done:
            if blocker := find_rollback_blocker(update):
                annotated_update = replace(update, reason=f"{update.reason}; {blocker}")
                return self._advance_state(annotated_update, StateOutcome.FAILED)
            if not group.can_roll_back:
                self._state_start_s = self._monotonic_s()
                return CHECK_INTERVAL_S
        if update.state is UpdateState.COMMITTING and self.record.soaking is not None:
            # `commit` would discard the rollback target of the soaking update.
            return self._advance_state(replace(update, reason=""), StateOutcome.DONE)
        if not self.is_verb_done and update.state in VERBS:
            with self._reserve.borrow():
                return self._call_verb(update, VERBS[update.state])
        return self._verify_change(update)

    # Starting an update.

    def _start_update_if_needed(self, target: Target) -> float:
        """Inspects the component and starts an update if needed. During a soak, only a restart can start."""
        measurement = self._adopt(target, self._measure(target))
        record = replace(self.record, measured=measurement, compared_with=target.key)
        if not target.is_restart:
            record = replace(record, reached=find_reached(target, record))
        if (record.soaking is not None and not target.is_restart) or self._is_late(target, record):
            self._write(record)
            return self._settings.inspect_interval_s
        if record.soaking is None:  # During a soak, this would discard the rollback target.
            self._gate.verify_installed(target, measurement)
        if target.attempt and measurement is not None:
            record = replace(record, compared_attempt=target.attempt)
        if not is_update_needed(target, record, self._gate.input_digest(target), self._wall_us()):
            self._write(record)
            return self._settings.inspect_interval_s
        # Use a single write, so that the agent never sees the comparison without the resulting update.
        self._enter_state(new_update(target, record, self._wall_us()), record)
        return 0.0

    def _stage(self, update: Update, group: UpdateGroup) -> float:
        """Stages an update, and moves on to APPLYING once its group and the before-change hooks allow it."""
        self._withdraw_abandoned_command()
        target = self._target or update.target
        is_replaced = target.key != update.target.key or target.attempt not in ("", update.target.attempt)
        if failed_update := group.find_member_failure():
            return self._advance_state(failed_update, StateOutcome.FAILED)
        if (is_replaced or self._is_late(target, self.record)) and not group.has_started:
            self._write(_without_staging(self.record))
            self._work.remove_copies()
            self._log.info("update_replaced", version=update.target.version)
            return 0.0
        if not is_replaced and (reason := find_downgrade_blocker(target, self.record)):
            rejected_update = replace(update, reason=reason, rejection_digest=self._gate.input_digest(target))
            return self._advance_state(rejected_update, StateOutcome.FAILED)
        if is_reverted_repeatedly(update.target, self.record, self._wall_us()):
            return self._advance_state(update, StateOutcome.UNDONE)
        # A restart has nothing to stage, and `stage` could discard the rollback target of the soaking update.
        if not (self.is_verb_done or self.record.soaking):
            return self._call_verb(update, VERBS[update.state])
        if awaited_member := group.find_blocking_member(open_attempt=target.attempt):
            if group.is_busy(awaited_member):  # That member has its own, possibly longer, timeouts.
                self._state_start_s = self._monotonic_s()
            timeout_s = SHORT_TEMPFAIL_S if update.target.command else MAX_TEMPFAIL_S
            return self._postpone(update, f"waiting for component {awaited_member}", CHECK_INTERVAL_S, timeout_s)
        if not group.has_started:
            if reason := self.run_before_change_hook() or group.run_before_change_hooks():
                return self._postpone(update, reason, TEMPFAIL_RETRY_S, MAX_TEMPFAIL_S)
            # The update may have been withdrawn while the hooks ran.
            if self._reload_target() or self._withdraw_abandoned_command() or self._is_late(target, self.record):
                return 0.0
        # Exclude waiting time, because the controller uses update durations to estimate future updates.
        start_us = self._wall_us() if update.reason else update.start_us
        return self._advance_state(replace(update, reason="", start_us=start_us), StateOutcome.DONE)

    def _withdraw_abandoned_command(self) -> bool:
        """Drops the target of a command for which the agent no longer waits. Returns whether it did."""
        if self._target is None or not self._target.command:
            return False
        # The commands of state format 4 have no lock file until the agent's migration creates it.
        is_migrated = not needs_migration(self._agent_files.state_dir)
        try:
            with self._agent_files.open(RESTART_LOCK_FILE) as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        except FileNotFoundError:
            if is_migrated:
                return False
        self._target = self._target.persistent or Target()
        return True

    def _postpone(self, update: Update, reason: str, pause_s: float, timeout_s: float) -> float:
        """Postpones a staged update by `pause_s`, and fails it once it has waited longer than `timeout_s`."""
        now_s = self._monotonic_s()
        if now_s - self._state_start_s > timeout_s:
            return self._advance_state(replace(update, reason=f"{reason}; timed out"), StateOutcome.FAILED)
        if reason != update.reason or now_s >= self._next_inspection_s:
            self._next_inspection_s = now_s + self._settings.inspect_interval_s
            self._retry_later(update, update.target, reason)
        return pause_s

    def _adopt(self, target: Target, measured: Measurement | None) -> Measurement | None:
        """Checks once per target whether pre-installed software matches the target's payload, without restarting it."""
        attempt_key = (target.key, self._gate.input_digest(target))
        if measured is None or not measured.is_adoptable or self._last_adoption == attempt_key:
            return measured
        if not (target.payload and measured.has_release(target)):
            return measured
        self._last_adoption = attempt_key
        if not self._gate.is_signed(target):
            return measured
        self._runner.adopt(target)
        return self._measure(target)

    # Running verbs.

    def _call_verb(self, update: Update, verb: str) -> float:
        """Runs the updater command (`verb`) for the current state, and advances the state if the result is conclusive.

        Returns the seconds until the next step is due.
        """
        if update.interruptions > MAX_INTERRUPTIONS:
            summary = f"{verb} was interrupted {update.interruptions} times"
            message = f"{summary}; check whether it restarts the updater service"
            reason = "; ".join(filter(None, (update.reason, message)))
            return self._advance_state(replace(update, reason=reason), StateOutcome.FAILED)
        desired_target = update.previous if update.state is UpdateState.ROLLING_BACK else update.target
        if update.target.is_restart and update.state is UpdateState.APPLYING:
            desired_target = replace(desired_target, version="", payload="", release=None, config="")
        is_installed = update.previous.version == desired_target.version and not update.reinstalls
        if update.state is UpdateState.STAGING and is_installed:
            desired_target = replace(desired_target, version="", payload="", release=None)
        try:
            desired_target = self._gate.admit(
                update, desired_target, lambda: self._measure(update.target), is_soaking=self.record.soaking is not None
            )
            payload_failure = self._runner.provide_payload(update.state, desired_target)
            result = payload_failure or self._runner.change(verb, desired_target, update)
        except ReleaseRejected as rejection:
            return self._reject_release(update, str(rejection))
        except VerificationUnavailable as error:
            result = CallResult(EXIT_TEMPFAIL, str(error))
        except PayloadUnusable as payload_error:
            if not desired_target.command:
                # The agent downloads the payload again as soon as a controller is reachable.
                self._work.discard_download(desired_target)
                return self._retry_later(update, desired_target, str(payload_error))
            result = CallResult(EXIT_REJECTED, str(payload_error))
        if update.state is UpdateState.STAGING:
            update = replace(update, label_names=self._runner.label_names)
        # An updater that was killed by a signal, for example by the OOM killer, does not indicate a bad version.
        is_retryable = result.exit_code == EXIT_TEMPFAIL or result.exit_code < 0
        may_wait_long = result.exit_code == EXIT_TEMPFAIL and not desired_target.command
        retry_timeout_s = MAX_TEMPFAIL_S if may_wait_long else SHORT_TEMPFAIL_S
        if is_retryable and self._monotonic_s() - self._state_start_s <= retry_timeout_s:
            return self._retry_later(update, desired_target, result.reason)
        has_failed = result.exit_code != 0
        reason = f"{verb}: {result.reason}" if has_failed else ""
        if update.state is UpdateState.STAGING and not has_failed:
            if desired_target.version:
                self._gate.mark_staged()
            self.is_verb_done = True
            self._write(replace(self.record, update=replace(update, reason="")))
            return 0.0
        if update.state in (UpdateState.STAGING, UpdateState.COMMITTING):
            outcome = StateOutcome.FAILED if has_failed else StateOutcome.DONE
            return self._advance_state(replace(update, reason=reason), outcome)
        # The verb may have changed the component regardless of its exit code, so an inspection decides the outcome.
        self.is_verb_done = True
        self._state_start_s = self._monotonic_s()  # The health wait excludes the verb's duration.
        if update.state is UpdateState.APPLYING:
            measurement = self._measure(update.target)
            is_applied = measurement is not None and measurement.matches(update.target)
            # An inspection can override a failed exit code only if the change is observable. A restart is not, and
            # rendered files prove nothing because this process wrote them.
            changes_config = update.target.config not in ("", update.previous.config)
            is_visible = (update.changes_release or changes_config) and not update.target.is_restart
            is_proven = is_applied and is_visible
            outcome = StateOutcome.FAILED if has_failed and not is_proven else StateOutcome.DONE
            self._advance_state(replace(update, reason=reason), outcome)
        elif has_failed:
            annotated_update = replace(update, reason=f"{update.reason}; {reason}")
            self._write(replace(self.record, update=annotated_update))
        return 0.0

    def _reject_release(self, update: Update, reason: str) -> float:
        """Fails an update whose release did not pass verification. The component is unchanged."""
        target = update.target
        self._gate.rejection = ReleaseRejection(
            version=target.version, payload=target.payload, reason=reason, time_us=self._wall_us()
        )
        rejected_update = replace(
            update, reason=f"release rejected by the node: {reason}", rejection_digest=self._gate.input_digest(target)
        )
        return self._advance_state(rejected_update, StateOutcome.FAILED)

    def _retry_later(self, update: Update, desired_target: Target, reason: str) -> float:
        """Records why an updater command was postponed and inspects the component. Returns the retry delay in
        seconds.
        """
        deferred_update = replace(update, reason=reason)
        self._write(replace(self.record, measured=self._measure(desired_target), update=deferred_update))
        return TEMPFAIL_RETRY_S

    def _verify_change(self, update: Update) -> float:
        """Inspects the component after a change, and leaves the state once it is stable or waiting is pointless."""
        desired_target = update.previous if update.state is UpdateState.ROLLING_BACK else update.target
        measurement, now_s = self._measure(desired_target), self._monotonic_s()
        self._write(replace(self.record, measured=measurement))
        problem = self._runner.problem if measurement is None else describe_difference(measurement, update)
        if measurement is not None and not problem:
            self._healthy_since_s = now_s if self._healthy_since_s is None else self._healthy_since_s
            if now_s - self._healthy_since_s >= self._settings.healthy_s:
                if update.is_interrupted:
                    return self._advance_state(update, StateOutcome.INTERRUPTED)
                needs_soak = update.state is UpdateState.VERIFYING and (update.target.soak_s or update.target.group)
                return self._advance_state(update, StateOutcome.DONE_SO_FAR if needs_soak else StateOutcome.DONE)
            return CHECK_INTERVAL_S
        self._healthy_since_s = None
        reason = "; ".join(filter(None, (update.reason, problem)))
        waited_s = now_s - self._state_start_s
        if waited_s > self._settings.start_timeout_s or self._has_failed_definitely(update):
            return self._advance_state(replace(update, reason=reason), StateOutcome.FAILED)
        if self._should_yield(update, waited_s):
            superseded_update = replace(
                update,
                reason=f"{reason}; stopped waiting because the target changed",
                is_superseded=update.is_superseded or update.state is UpdateState.VERIFYING,
            )
            return self._advance_state(superseded_update, StateOutcome.FAILED)
        return CHECK_INTERVAL_S

    def _has_failed_definitely(self, update: Update) -> bool:
        """Returns whether the last inspection shows that the component will never be healthy enough for `update`."""
        measurement = self.record.measured
        if measurement is None or self._runner.is_restart_pending:
            return False
        return measurement.is_final and not is_health_acceptable(measurement, update)

    def _should_yield(self, update: Update, waited_s: float) -> bool:
        """Returns whether to stop waiting for an unhealthy component, so that a new target can be applied."""
        has_new_target = supersedes(self._target or Target(), update, self.record.measured)
        if update.state is UpdateState.ROLLING_BACK:
            # Let the restored release start, because the next update is judged against its health.
            can_start_update = has_new_target and self.record.measured is not None
            is_known_good = update.is_interrupted and not update.was_unhealthy
            return can_start_update and not is_known_good and waited_s > self._settings.healthy_s
        # An irreversible release may be migrating its data while it starts.
        return has_new_target and not update.irreversible_reason

    def _measure(self, expected_target: Target) -> Measurement | None:
        return self._runner.measure(expected_target, self._target or Target(), self.record)

    # Soaking.

    @property
    def _is_changing(self) -> bool:
        return self.record.update is not None and self.record.update.state is not UpdateState.STAGING

    @property
    def _soaking_update(self) -> Update | None:
        """The soaking update, or None while the component is being restarted."""
        return None if self._is_changing else self.record.soaking

    def _soak(self, update: Update) -> None:
        """Runs the soak inspection if it is due, and ends the soak once it has passed, failed or been interrupted."""
        group = UpdateGroup(self.name, update, self._members)
        if failed_update := group.find_member_failure():
            self._advance_state(failed_update, StateOutcome.FAILED)
        elif group.is_committed:
            self._advance_state(update, StateOutcome.DONE)
        elif self.is_interrupting and not group.is_reversible:
            self._advance_state(update, StateOutcome.DONE)  # There is no rollback target that a wait would protect.
        elif self.is_interrupting and self._has_drained(group):
            interrupted_update = replace(update, reason="the controller interrupted the soak", is_interrupted=True)
            self._advance_state(interrupted_update, StateOutcome.INTERRUPTED)
        elif group.has_member_starting:
            # This component may depend on the member that is restarting, so the soak starts when all members are up.
            self._soak_monitor = SoakMonitor(self._settings, self._monotonic_s() + CHECK_INTERVAL_S)
        elif self._monotonic_s() >= self._soak_monitor.next_s:
            measurement, now_s = self._measure(update.target), self._monotonic_s()
            problem = self._runner.problem if measurement is None else describe_difference(measurement, update)
            if problem:
                self._soak_monitor.record_failure(now_s)
            else:
                update = self._soak_monitor.record_success(update, now_s)
            self._write(replace(self.record, measured=measurement, soaking=update))
            if self._soak_monitor.has_failed:
                self._advance_state(replace(update, reason=problem), StateOutcome.FAILED)
            elif not problem and update.soaked_s >= update.target.soak_s and group.has_soaked:
                self._advance_state(update, StateOutcome.DONE)

    def _has_drained(self, group: UpdateGroup) -> bool:
        """Returns whether the group's hooks allow an interruption, which restarts components that are serving."""
        if self._monotonic_s() < self._next_interruption_s:
            return False
        if self.run_before_change_hook() or group.run_before_change_hooks():
            self._next_interruption_s = self._monotonic_s() + TEMPFAIL_RETRY_S
            return False
        return self.is_interrupting  # The deadline may have passed while the hooks ran.

    def _awaits_interruption(self, record: ComponentRecord) -> bool:
        """Returns whether the component soaks, and is about to roll back because its group's soak is interrupted."""
        if record.soaking is None or record.update is not None:
            return False
        return self.is_interrupting or UpdateGroup(self.name, record.soaking, self._members).is_interrupting

    # Persistence.

    def _read[T](self, kind: type[T]) -> T | None:
        """Reads the target file or the component record. Returns None if it is missing, or renames it if it is
        corrupt.
        """
        name = TARGET_FILE if kind is Target else RECORD_FILE
        try:
            return parse_record(self._agent_files.read(name), kind, self._agent_files.path / name)
        except FileNotFoundError:
            return None
        except ValueError as error:
            self._agent_files.rename(name, f"{Path(name).stem}.damaged")
            self._log.error("file_damaged", cause=error)
            return None

    def _advance_state(self, update: Update, outcome: StateOutcome) -> float:
        """Transitions to the next state. Returns 0, because that state's work is due immediately."""
        record, now_us = self.record, self._wall_us()
        if update.state is UpdateState.SOAKING:
            record = replace(_without_staging(record), soaking=None)
        if update.is_interrupted:
            record = replace(record, compared_attempt="")  # The group must wait for this component's next update.
        self._enter_state(advance_update(update, outcome, now_us), record)
        return 0.0

    def _enter_state(self, update: Update, record: ComponentRecord) -> None:
        """Persists an update's new state and resets the per-state timers."""
        now_s = self._monotonic_s()
        if update.state in FINAL_STATES:
            if record.soaking is None:
                with self._reserve.borrow():
                    self._gate.finish()
            history = add_to_history(record.history, update)
            self._write(replace(record, update=None, history=history))
            self._work.remove_copies()
        elif update.state is UpdateState.SOAKING:
            self._write(replace(record, update=None, soaking=update))
        else:
            self._write(replace(record, update=update))
        if update.state is UpdateState.SOAKING or self._is_changing:
            self._soak_monitor = SoakMonitor(self._settings, now_s, is_up=True)
        self._state_start_s = self._next_step_s = now_s
        self.is_verb_done, self._healthy_since_s = False, None
        log = self._log.warning if update.state in FAILED_STATES else self._log.info
        log("update", state=update.state, version=update.target.version, reason=update.reason)

    def _write(self, record: ComponentRecord) -> None:
        """Persists the record if it has changed, and sends a heartbeat if it contains a new inspection."""
        is_inspected = record.measured is not self.record.measured
        record = replace(
            record,
            drain=record.drain if self._awaits_interruption(record) else _advance_drain(record.drain, record.update),
            problem=self._runner.problem,
            verification=self._gate.report(record.measured),
            health_ttl_s=self._settings.inspect_interval_s + HEALTH_GRACE_S,
        )
        # Before the record, because the agent lists the scripts when it sees the record change.
        self._publish_scripts()
        # Also rewrite the file if it was corrupted or deleted, because the agent depends on it.
        if record != self.record or self._agent_files.file_version(RECORD_FILE) != self._record_version:
            try:
                with self._reserve.borrow():
                    self._agent_files.write(RECORD_FILE, encode_record(record))
            except OSError:
                self._expire_health()
                raise
            self.record, self._record_version = record, self._agent_files.file_version(RECORD_FILE)
        if is_inspected:
            # A missed heartbeat only makes the health unknown, and must not prevent a rollback.
            with suppress(OSError), self._reserve.borrow():
                self._agent_files.touch(HEARTBEAT_FILE)

    def _publish_scripts(self) -> None:
        """Records the scripts of the installed release, and whether the effective pins allow them to run."""
        if release := self._runner.scripts:
            grade = self._gate.report(Measurement(version=release.version, digest=release.digest)).grade
            problem = ""
            if not release.digest:
                problem = f"release {release.version} is corrupt, or was not installed from an artifact"
            elif self._gate.is_pinned and grade not in (VerificationGrade.SIGNATURE, VerificationGrade.STATEMENT):
                problem = f"release {release.version} is not verified against the node's pinned signers"
            release = replace(release, problem=problem, pins_versions=self._gate.pins_versions)
        try:
            with self._reserve.borrow():
                write_release_scripts(self._work_path, release)
        except OSError as error:  # Unavailable scripts must not prevent a rollback.
            self._log.error("disk_write_failed", cause=error)

    def _expire_health(self) -> None:
        """Makes the agent report the health as unknown until the next inspection is recorded."""
        with suppress(OSError):  # On a read-only disk, the heartbeat expires instead.
            self._agent_files.remove(HEARTBEAT_FILE)


def _advance_drain(drain: Drain | None, update: Update | None) -> Drain | None:
    """Returns the drain to record together with `update`, so that a crash cannot separate the two."""
    if drain is None or drain.is_ending:
        return drain
    if update is None or update.state not in _DRAINED_STATES:
        return replace(drain, is_ending=True)
    return drain if update.state is UpdateState.STAGING else Drain(has_started=True)


def _without_staging(record: ComponentRecord) -> ComponentRecord:
    """Returns the record without its staging update, so that the same target can be requested again."""
    if record.update is None:
        return record
    return replace(record, update=None, compared_with="", compared_attempt="")
