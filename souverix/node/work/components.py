"""The agent's view of the node's components: their targets, observed state and updates.

The agent writes targets for the updater service (`souverix.node.updates`) and reads the service's records.
"""

import asyncio
import contextlib
import fcntl
import json
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from typing import BinaryIO

from souverix.files import write_durably
from souverix.node.clock import timestamp, wait_for_any
from souverix.node.errors import ChangeWithdrawn, DiskUnwritable, StateUnavailable, UpdateFailed
from souverix.node.logs import EventLog
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY, PAYLOADS_DIRECTORY, ComponentSettings
from souverix.node.updates.records import (
    HEARTBEAT_FILE,
    RESTART_LOCK_FILE,
    RESTART_PREFIX,
    ComponentRecord,
    Target,
    Update,
    get_retained_releases,
    read_record,
    write_record,
)
from souverix.node.updates.states import FINAL_STATES, UpdateState
from souverix.node.work.applications import ApplicationNames
from souverix.node.work.pins import verification_message
from souverix.payloads.files import payload_file_name
from souverix.settings.applications import PURGED, REMOVALS
from souverix.trust.documents import document_to_struct, sha256_digest
from souverix.v1 import node_pb2

POLL_S = 1.0
"""Interval at which the records are polled."""

MAX_UPDATER_DOWN_S = 60.0
"""How long a command waits for the updater service, which is normally restarted within seconds."""

WITHDRAWAL_WAIT_S = 10.0
"""How long a starting agent waits for the updater service to drop a withdrawn restart."""

INSPECTION_WAIT_S = 10.0
"""How long an attestation waits until a component can be inspected. A challenge is valid for 30 s."""

MIN_STABLE_S = 300.0
"""A value that was stable for this long is reported immediately when it changes. Other values wait for the next report,
because a counter or temperature would otherwise trigger a report after every inspection.
"""

MAX_REPORTED_UPDATES = 3
"""Maximum number of recent updates per component in a report."""

_OK, _UNKNOWN = node_pb2.RUNTIME_HEALTH_OK, node_pb2.RUNTIME_HEALTH_UNKNOWN

_HEALTH = {"ok": _OK, "degraded": node_pb2.RUNTIME_HEALTH_DEGRADED, "failed": node_pb2.RUNTIME_HEALTH_FAILED}

_WORST_FIRST = (node_pb2.RUNTIME_HEALTH_FAILED, node_pb2.RUNTIME_HEALTH_DEGRADED, _UNKNOWN, _OK)


class Components:
    """The components from the configuration file, and the added applications. Does nothing if there are none."""

    def __init__(
        self,
        state_dir: Path,
        declared: Mapping[str, ComponentSettings],
        updaters: Sequence[str] = (),
        list_installed: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self._directory = state_dir / COMPONENTS_DIRECTORY
        #: Stores the start time of each component's last update that was reported as finished.
        self._reported_file = state_dir / "told_updates.json"
        self._configured_names = sorted(declared)
        self.applications = ApplicationNames(state_dir, declared, updaters, list_installed)
        #: Whether the node has components or allows applications to be added.
        self.is_enabled = bool(self.names or updaters)
        #: Each component's pending update while its payloads are not available yet.
        self.pending_updates: dict[str, Update] = {}
        #: Each component's upcoming target, whose payloads are prefetched (`souverix.node.work.prefetch`).
        self.upcoming: dict[str, Target] = {}
        #: The modification time of each component's heartbeat file, and the monotonic time when it was first seen.
        self._heartbeats: dict[str, tuple[int, float]] = {}
        #: The components whose postponed command `withdraw_command` has withdrawn, with the reason.
        self._withdrawal_reasons: dict[str, str] = {}
        self._log = EventLog()

    @property
    def names(self) -> list[str]:
        """The sorted names of all components."""
        return sorted((*self._configured_names, *self.applications.names))

    def accepted_target(self, name: str, target: Target) -> Target | None:
        """Returns the part of a target that applies, or None if the component is absent and cannot be added.

        For an installed component, a different updater is ignored rather than rejected. Otherwise, specifying one would
        be a way to evade an enforced version.
        """
        if name not in self.names:
            return None
        if name in self._configured_names:
            return replace(target, updater="")
        measurement, allowed_updaters = self._record(name).measured, self.applications.updaters
        if measurement is None or measurement.updater in REMOVALS:
            is_accepted = target.updater in (*allowed_updaters, *REMOVALS) or not (measurement or target.updater)
            return target if allowed_updaters and is_accepted else None
        return target if target.updater in (measurement.updater, *REMOVALS) else replace(target, updater="")

    def forget_purged(self, requested_targets: Mapping[str, Target]) -> None:
        """Drops applications that were purged or never installed, unless a target is about to add them."""
        for name in self.applications.names:
            record, targets = self._read_raw_record(name), (requested_targets.get(name), self.persistent_target(name))
            is_wanted = any(target and target.updater and not target.is_removal for target in targets)
            is_purged = record == ComponentRecord() or self.matches(name, Target(updater=PURGED))
            if is_purged and not (is_wanted or record.update or record.soaking):
                self.applications.forget(name)
                self._heartbeats.pop(name, None)
                self.pending_updates.pop(name, None)

    def target(self, name: str) -> Target:
        """Returns a component's target. Raises StateUnavailable."""
        return self._read(name, Target) or Target()

    def persistent_target(self, name: str) -> Target | None:
        """Returns the target that is enforced when no command overrides it, or None if there is none."""
        target = self._get_target_or_empty(name)
        persistent = target.persistent if target.command else target
        return None if persistent is None or persistent.is_empty else persistent

    def needs_download(self, name: str, target: Target) -> bool:
        """Returns whether the component may need the target's payloads and some are not downloaded yet."""
        if not target.payload or not self.needs_content(name, target):
            return False
        return bool(self.missing_payloads(name, target))

    def missing_payloads(self, name: str, target: Target) -> list[str]:
        """Returns the digests of the target's payloads that are not downloaded yet."""
        directory = self.payload_directory(name)
        return [digest for digest in target.payloads if not (directory / payload_file_name(digest)).exists()]

    def needs_content(self, name: str, target: Target) -> bool:
        """Returns whether the target's payload may have to be installed, either as an update or as a repair."""
        measurement = self._record(name).measured
        return measurement is None or measurement.needs_content(target)

    def matches(self, name: str, target: Target) -> bool:
        """Returns whether a component matches a target, ignoring its rendered files."""
        measurement = self._record(name).measured
        return measurement is not None and replace(measurement, files=None).matches(target)

    def was_updated(self, name: str) -> bool:
        """Returns whether the updater service has ever started an update of a component."""
        return bool(self._record(name).updates)

    def has_reached(self, name: str, spec_digest: str, repair: str) -> bool:
        """Returns whether a component's target has this spec digest and repair ID, and it is at rest there."""
        if name not in self.names:
            return False
        target, record = self._get_target_or_empty(name), self._read_raw_record(name)
        return (
            (target.spec_digest, target.key) == (spec_digest, record.compared_with)
            and (target.repair == repair or bool(target.attempt))
            and record.update is None
            and record.measured is not None
            and record.measured.matches(target)
            and not record.measured.needs_content(target)
        )

    def find_failure(self, name: str) -> str:
        """Returns why the updater service has given up on a component's target, or an empty string if it has not."""
        target, record = self._get_target_or_empty(name), self._read_raw_record(name)
        if target.is_empty or record.compared_with != target.key or record.update is not None:
            return ""
        if record.measured is None:
            return f"the component cannot be inspected: {record.problem}"
        update = record.find_last_update(target)
        if (
            update is None
            or update.has_passed_verification
            or self.has_reached(name, target.spec_digest, target.repair)
        ):
            return ""
        hint = "; retry the rollout to repeat this update" if update.target.attempt else ""
        return f"{update.state}: {update.reason}{hint}"

    def is_soaking(self, name: str) -> bool:
        """Returns whether a component is soaking, so that further changes to it wait."""
        return self._read_raw_record(name).soaking is not None

    def has_failed(self, name: str) -> bool:
        """Returns whether a component is installed, and the last inspection reported its health as failed."""
        measurement = self._record(name).measured
        return measurement is not None and measurement.health == "failed" and measurement.updater not in REMOVALS

    def all_match_targets(self) -> bool:
        """Returns whether every component that has a target matches it."""
        targets = ((name, self._get_target_or_empty(name)) for name in self.names)
        return all(target.is_empty or self.matches(name, target) for name, target in targets)

    def config_hash(self, name: str) -> str:
        """Returns the hash of a component's configuration, or an empty string if none is known."""
        measurement = self._record(name).measured
        return sha256_digest(measurement.config.encode()) if measurement and measurement.config else ""

    async def configurations(self) -> dict[str, str | None]:
        """Returns each component's last inspected configuration in canonical JSON, or an empty string if it has none.

        Waits up to INSPECTION_WAIT_S for pending inspections. A component that is still unknown maps to None.
        """
        deadline_s = time.monotonic() + INSPECTION_WAIT_S
        while True:
            configs = {
                name: record.measured.config if record.measured else None for name, record in self._records().items()
            }
            if None not in configs.values() or time.monotonic() > deadline_s:
                return configs
            await asyncio.sleep(POLL_S)

    def configurations_in_use(self) -> Iterator[str]:
        """Yields the current, desired and rollback configurations of all components. Some may be empty."""
        for name, record in self._records().items():
            target = self._get_target_or_empty(name)
            yield from (source.config for source in (target, target.persistent, record.measured) if source)
            for update in filter(None, (record.update, record.soaking)):
                yield from (update.target.config, update.previous.config)

    def payload_directory(self, name: str) -> Path:
        """Returns a component's payload directory."""
        return self._directory / name / PAYLOADS_DIRECTORY

    def remove_old_payloads(self, name: str, next_target: Target) -> None:
        """Deletes the payloads that a component no longer needs.

        Partial downloads for `next_target` are kept. So are the latest releases, for rollback and because images share
        layers.
        """
        record = self._record(name)
        needed_targets = [next_target, self.target(name), *get_retained_releases(record.history)]
        needed_targets.append(self.upcoming.get(name, next_target))
        # A rollback by version name has no payload of its own, but the following update records that payload.
        installations = [
            update for update in record.history if update.has_passed_verification and update.changes_release
        ]
        for update in filter(None, (record.update, record.soaking, *installations[:1])):
            needed_targets += [update.target, update.previous]
        in_use = {payload_file_name(digest) for target in needed_targets for digest in target.payloads}
        with contextlib.suppress(OSError):  # Retried on the next call.
            for file in self.payload_directory(name).iterdir():
                if file.stem not in in_use:
                    file.unlink()

    def set_target(self, name: str, target: Target) -> None:
        """Durably sets a component's target. Raises DiskUnwritable."""
        directory = self._directory / name
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_record(directory, target)
        except OSError as error:
            raise DiskUnwritable(f"failed to write to {directory}: {error.strerror}") from error

    async def update_to(
        self, name: str, target: Target, is_in_the_way: Callable[[], bool] = lambda: False
    ) -> Update | None:
        """Sets a component's target and waits until the update has finished or started soaking.

        Returns the finished update, if any. There is none if the component already matched the target.

        If the update `is_in_the_way` of another change while it waits for an unhealthy component, it is returned
        unfinished. The caller can then replace the target, and get the result from `wait_for_result`.

        Raises:
            ChangeWithdrawn: If `withdraw_command` stopped the update before it changed the component.
            DiskUnwritable: If the target cannot be written.
            UpdateFailed: If the update cannot be attempted now. The target is withdrawn, so it does not run later.
        """
        with self._lock_restart(name) if target.is_restart else contextlib.nullcontext():
            return await self._update_to(name, target, is_in_the_way)

    async def wait_for_result(self, name: str, update: Update) -> Update:
        """Returns the finished state of an update that `update_to` has returned. Raises UpdateFailed."""
        last_alive_s = time.monotonic()
        while update.state not in FINAL_STATES:
            await asyncio.sleep(POLL_S)
            if self._is_updater_running():
                last_alive_s = time.monotonic()
            elif time.monotonic() - last_alive_s > MAX_UPDATER_DOWN_S:
                raise UpdateFailed("the updater service is not running")
            updates = {other.target.key: other for other in reversed(self._read_raw_record(name).updates)}
            if update.target.key not in updates:
                raise UpdateFailed("the updater service has lost its record of the change")
            update = updates[update.target.key]
        return update

    def _lock_restart(self, name: str) -> BinaryIO:
        """Locks a component's `RESTART_LOCK_FILE` until the returned file is closed. Raises DiskUnwritable."""
        directory = self._directory / name
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock = (directory / RESTART_LOCK_FILE).open("ab")
        except OSError as error:
            raise DiskUnwritable(f"failed to write to {directory}: {error.strerror}") from error
        fcntl.flock(lock, fcntl.LOCK_SH)  # The updater service holds this lock only to probe it.
        return lock

    async def _update_to(self, name: str, target: Target, is_in_the_way: Callable[[], bool]) -> Update | None:
        self._withdrawal_reasons.pop(name, None)
        self.set_target(name, target)
        last_alive_s = time.monotonic()
        while True:
            record = self._read_raw_record(name)
            if name in self._withdrawal_reasons and not _is_staging(record, target):
                reason = self._withdrawal_reasons.pop(name)
                if all(update.target.key != target.key for update in record.updates):
                    raise ChangeWithdrawn(reason)
                # The drain ended before the updater service saw the withdrawal, so wait for the result.
                self.set_target(name, target)
            if _is_awaiting_health(record, target) and is_in_the_way():
                return record.update
            if record.compared_with == target.key and record.update is None:
                update = record.find_last_update(target)
                if update or record.measured is not None:
                    return update
                problem = f"the component cannot be inspected: {record.problem}"
                break
            # An updater service that was started with a different configuration never processes this component.
            is_known_to_service = record != ComponentRecord() or any(
                other_record.update for other_record in map(self._read_raw_record, self.names)
            )
            if is_known_to_service and self._is_updater_running():
                last_alive_s = time.monotonic()
            elif time.monotonic() - last_alive_s > MAX_UPDATER_DOWN_S:
                problem = "the updater service is not running, or does not manage this component"
                break
            await asyncio.sleep(POLL_S)
        self.set_target(name, target.persistent or Target())
        raise UpdateFailed(problem)

    def find_postponed_command(self) -> str:
        """Returns a hook's reason for postponing the change that a command requested, or an empty string."""
        drains = (_describe_drain(self._read_raw_record(name)) for name in self.names)
        return next((drain.reason for drain in drains if drain and drain.is_for_command), "")

    def withdraw_command(self, reason: str) -> None:
        """Withdraws the changes that a command requested and that have not started. Raises DiskUnwritable.

        Only the updater service can decide whether a change starts, so `update_to` reports the outcome.
        """
        for name in self.names:
            target, record = self._get_target_or_empty(name), self._read_raw_record(name)
            is_unseen = record.compared_with != target.key
            if target.command and (is_unseen or _is_staging(record, target)):
                self.set_target(name, target.persistent or Target())
                self._withdrawal_reasons[name] = reason

    async def confirm_restart_withdrawn(self, name: str, command: str) -> bool:
        """Returns whether a command's restart has had no effect and never will. Call it after `withdraw_command`.

        The updater service may be just about to start the restart, so this waits up to WITHDRAWAL_WAIT_S for it to
        decide. A service that is down reads the withdrawal when it starts.
        """
        deadline_s = time.monotonic() + WITHDRAWAL_WAIT_S
        while True:
            is_running = self._is_updater_running()
            updates = self._read_raw_record(name).updates if name in self.names else ()
            states = {update.state for update in updates if update.target.command == f"{RESTART_PREFIX}{command}"}
            if states - {UpdateState.STAGING} or time.monotonic() > deadline_s:
                return False
            if not (states and is_running):
                return True
            await asyncio.sleep(POLL_S)

    def is_updating(self) -> bool:
        """Returns whether the updater service is changing a component, or has a new target to process."""
        for name in self.names:
            record, target = self._read_raw_record(name), self._get_target_or_empty(name)
            is_new = not target.is_empty and record.compared_with != target.key
            if record.update is not None or (is_new and record.measured is not None):
                return self._is_updater_running()
        return False

    def describe(self, state: node_pb2.ActualState) -> None:
        """Adds the components to a report."""
        state.applications.CopyFrom(node_pb2.AllowedApplications(updaters=self.applications.updaters))
        if not self.is_enabled:
            return
        is_updater_running = self._is_updater_running()
        for name in self.names:
            record = self._record(name)
            component = state.components.add(name=name, is_application=name not in self._configured_names)
            _fill_component_state(component, record)
            if component.is_application and record.measured is None:
                component.is_uninspected_installation = name in self.applications.installed_names
            if record.drain and (drain := _describe_drain(self._read_raw_record(name))):
                component.drain.CopyFrom(drain)
            if not is_updater_running:
                component.digest = ""  # A change would go undetected.
                component.health = _UNKNOWN
                component.health_reason = "the updater service is not running"
            elif self._is_health_stale(name, record):
                component.health = _UNKNOWN
                component.health_reason = (
                    "no recent inspection: the updater service is busy or cannot write to its disk"
                )
            last_update = record.soaking or next(iter(record.history), None)
            if last_update and last_update.change_us > state.last_applied_time.ToMicroseconds():
                state.last_applied_time.CopyFrom(timestamp(last_update.change_us))
        _aggregate_health(state)

    async def run(
        self, stop: asyncio.Event, on_change: Callable[[], None], on_finished: Callable[[str, Update], None]
    ) -> None:
        """Watches the components until `stop` is set.

        Calls `on_change` whenever a change should be reported immediately. Calls `on_finished` with the component
        name and each finished update, including updates that finished while the agent was down.
        """
        records = self._records()
        last_fingerprint, values = self._fingerprint(records), StableValueWatcher(_collect_values(records))
        self._report_ended(records, on_finished)
        while self.is_enabled and not stop.is_set():
            await wait_for_any(stop, timeout_s=POLL_S)
            if self.applications.updaters:
                self.applications.reload()
            records = self._records()
            fingerprint = self._fingerprint(records)
            has_new_value = values.have_changed(_collect_values(records), time.monotonic())
            if fingerprint == last_fingerprint and not has_new_value:
                continue
            last_fingerprint = fingerprint
            self._report_ended(records, on_finished)
            on_change()

    def _report_ended(self, records: Mapping[str, ComponentRecord], on_finished: Callable[[str, Update], None]) -> None:
        """Calls `on_finished` for each update that finished since the last call, even before an agent restart."""
        reported_start_times: dict[str, int] = {}
        with contextlib.suppress(OSError, ValueError):  # Nothing has been reported yet.
            reported_start_times = json.loads(self._reported_file.read_bytes())
        latest_start_times = dict(reported_start_times)
        for name, record in records.items():
            for update in reversed(_updates_since(record.history, reported_start_times.get(name))):
                on_finished(name, update)
                latest_start_times[name] = update.start_us
        if latest_start_times != reported_start_times:
            # At worst, the updates are reported again on the next change.
            with contextlib.suppress(OSError):
                write_durably(self._reported_file, json.dumps(latest_start_times).encode())

    def _records(self) -> dict[str, ComponentRecord]:
        return {name: self._record(name) for name in self.names}

    def _fingerprint(self, records: Mapping[str, ComponentRecord]) -> object:
        """Returns the fields whose changes always trigger an immediate report."""
        return self._is_updater_running(), [
            (
                record.measured and replace(record.measured, values={}),
                record.compared_with,
                record.update,
                record.soaking and replace(record.soaking, soaked_s=0.0),
                record.history,
                record.verification,
                record.drain if record.drain and record.drain.reason else None,
                self._is_health_stale(name, record),
            )
            for name, record in records.items()
        ]

    def _is_health_stale(self, name: str, record: ComponentRecord) -> bool:
        """Returns whether a component's heartbeat is missing or has stopped. Setting the wall clock has no effect."""
        if record.measured is None or not record.health_ttl_s:
            return False
        try:
            modified_ns = (self._directory / name / HEARTBEAT_FILE).stat().st_mtime_ns
        except OSError:
            return True
        seen_ns, seen_s = self._heartbeats.get(name, (None, 0.0))
        if modified_ns != seen_ns:
            self._heartbeats[name] = modified_ns, time.monotonic()
            return False
        return time.monotonic() - seen_s > record.health_ttl_s

    def _read[T](self, name: str, kind: type[T]) -> T | None:
        try:
            return read_record(self._directory / name, kind)
        except (OSError, ValueError) as error:
            raise StateUnavailable(f"component {name}: {error}") from error

    def _get_target_or_empty(self, name: str) -> Target:
        """Returns a component's target, or an empty target if unreadable. The updater service removes corrupt files."""
        try:
            return self.target(name)
        except StateUnavailable:
            return Target()

    def _record(self, name: str) -> ComponentRecord:
        """Returns a component's record as reported: with any pending download, and without restarts."""
        record = self._read_raw_record(name)
        update = record.update or self.pending_updates.get(name)
        return replace(
            record,
            update=None if update is None or update.target.is_restart else update,
            history=tuple(entry for entry in record.history if not entry.target.is_restart),
        )

    def _read_raw_record(self, name: str) -> ComponentRecord:
        if not self.applications.updaters and name in self.applications.names:
            return ComponentRecord(problem="the node's configuration no longer allows applications")
        try:
            return self._read(name, ComponentRecord) or ComponentRecord()
        except StateUnavailable as error:
            self._log.error("record_unreadable", component=name, cause=error)
            return ComponentRecord()

    def _is_updater_running(self) -> bool:
        """Returns whether the updater service is running, by probing its lock file."""
        try:
            with (self._directory / "lock").open() as lock:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        except OSError:
            return False
        return False


class StableValueWatcher:
    """Detects changes in normally stable values, and ignores values that change constantly."""

    def __init__(self, values: Mapping[tuple[str, str], str]) -> None:
        #: Each value, and when it last changed.
        self._previous_values = {name: (value, -math.inf) for name, value in values.items()}

    def have_changed(self, values: Mapping[tuple[str, str], str], now_s: float) -> bool:
        """Returns whether a value has changed since the last call after being stable for at least `MIN_STABLE_S`."""
        previous, self._previous_values = self._previous_values, {}
        has_changed = False
        for name, value in values.items():
            previous_value, changed_s = previous.get(name, (value, -math.inf))
            if value != previous_value:
                has_changed = has_changed or now_s - changed_s >= MIN_STABLE_S
                changed_s = now_s
            self._previous_values[name] = value, changed_s
        return has_changed


def _is_awaiting_health(record: ComponentRecord, target: Target) -> bool:
    """Returns whether the update to `target` has been applied, and the component is not healthy."""
    update = record.update
    if update is None or update.target.key != target.key:
        return False
    is_unhealthy = record.measured is None or record.measured.health in ("degraded", "failed")
    return is_unhealthy and update.state in (UpdateState.VERIFYING, UpdateState.ROLLING_BACK)


def _is_staging(record: ComponentRecord, target: Target) -> bool:
    """Returns whether the component has an update to `target` that has not changed anything yet."""
    update = record.update
    return update is not None and update.state is UpdateState.STAGING and update.target.key == target.key


def _describe_drain(record: ComponentRecord) -> node_pb2.Drain | None:
    """Returns the drain to report, or None unless the hook has asked for more time."""
    drain, update = record.drain, record.update
    if drain is None or not drain.reason:
        return None
    return node_pb2.Drain(
        reason=drain.reason,
        is_ending=drain.is_ending,
        is_for_command=not drain.is_ending and update is not None and bool(update.target.command),
    )


def _updates_since(history: Sequence[Update], reported_us: int | None) -> list[Update]:
    """Returns the updates that are newer than the one that started at `reported_us`, newest first."""
    return list(takewhile(lambda update: update.start_us != reported_us, history))


def _collect_values(records: Mapping[str, ComponentRecord]) -> dict[tuple[str, str], str]:
    """Returns the measured values, keyed by component and value name."""
    return {
        (name, key): text
        for name, record in records.items()
        if record.measured is not None
        for key, text in record.measured.values.items()
    }


def _fill_component_state(component: node_pb2.ComponentState, record: ComponentRecord) -> None:
    measurement = record.measured
    if measurement is None:
        detail = f": {record.problem}" if record.problem else " yet"
        component.health, component.health_reason = _UNKNOWN, f"the component cannot be inspected{detail}"
    else:
        component.version, component.digest = measurement.version, measurement.digest
        component.damage = measurement.damage
        component.updater = measurement.updater
        component.health = _HEALTH.get(measurement.health, node_pb2.RUNTIME_HEALTH_UNSPECIFIED)
        component.health_reason = measurement.reason
        component.values.update(measurement.values)
        if files := measurement.files:
            component.files.paths.extend(files.paths)
            component.files.changed_paths.extend(files.paths if files.is_stale else files.changed_paths)
            component.files.label_names.extend(files.label_names)
            component.files.labels.update(files.labels)
        if measurement.exposed_files is not None:
            component.secret_files.CopyFrom(node_pb2.SecretFiles(exposed_paths=measurement.exposed_files))
        if measurement.config:
            component.configuration.CopyFrom(document_to_struct(json.loads(measurement.config)))
            component.config_hash = sha256_digest(measurement.config.encode())
    if record.verification is not None:
        component.verification.CopyFrom(verification_message(record.verification))
    for update in record.updates[:MAX_REPORTED_UPDATES]:
        soak_end_us = update.soak_start_us + round(update.target.soak_s * 1e6)
        component.updates.add(
            version=update.target.version,
            config_hash=update.target.config_hash,
            state=node_pb2.UpdateState.Value(f"UPDATE_STATE_{update.state}"),
            reason=update.reason,
            start_time=timestamp(update.start_us),
            update_time=timestamp(update.change_us),
            previous_version=update.previous.version,
            attempt=update.target.attempt,
            soak_start_time=timestamp(update.soak_start_us) if update.soak_start_us else None,
            soak_end_time=timestamp(soak_end_us) if update.soak_start_us else None,
            failed_component=update.fails_with,
        )


def _aggregate_health(state: node_pb2.ActualState) -> None:
    """Sets the node's health to the worst health among its host and components."""
    healths = [(state.runtime.health, state.runtime.health_reason)]
    healths += [(component.health, f"{component.name}: {component.health_reason}") for component in state.components]
    known_healths = [entry for entry in healths if entry[0] in _WORST_FIRST]
    worst = min(known_healths, key=lambda entry: _WORST_FIRST.index(entry[0]), default=healths[0])
    state.runtime.health, state.runtime.health_reason = worst
