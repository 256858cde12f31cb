"""The components of this node as the agent sees them: what they are, what they should be, and their updating process.

The process itself is `souverix.node.updates`. The agent gives it targets, and reads its records.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from typing import TypeVar

from souverix.node.clock import timestamp, wait_for_any
from souverix.node.errors import DiskUnwritable, StateUnavailable, UpdateFailed
from souverix.node.logs import EventLog
from souverix.node.updates.declaration import (
    COMPONENTS_DIRECTORY,
    PAYLOADS_DIRECTORY,
    ComponentSettings,
)
from souverix.node.updates.records import (
    ComponentRecord,
    Target,
    Update,
    read_record,
    retained_releases,
    write_record,
)
from souverix.node.work.applications import ApplicationNames
from souverix.node.work.pins import verification_message
from souverix.payloads.files import name_of
from souverix.settings.applications import PURGED, REMOVALS
from souverix.trust.documents import document_to_struct, sha256_digest
from souverix.trust.durable_files import write_durably
from souverix.v1 import node_pb2

T = TypeVar("T")

POLL_S = 1.0
"""Seconds between two reads of the records."""

MAX_UPDATER_DOWN_S = 60.0
"""How long a command waits for an updating process. The agent starts one again after seconds, a service manager too."""

INSPECTION_WAIT_S = 10.0
"""How long an attestation waits until a component can be inspected. A challenge is valid for 30 s."""

STEADY_S = 300.0
"""A measured value that was the same for so long is reported at once when it changes. Others wait for the next report:
a counter or a temperature would cause one after each inspection."""

MAX_REPORTED_UPDATES = 3
"""Newest updates of a component in a report."""

_OK, _UNKNOWN = node_pb2.RUNTIME_HEALTH_OK, node_pb2.RUNTIME_HEALTH_UNKNOWN

_HEALTH = {
    "ok": _OK,
    "degraded": node_pb2.RUNTIME_HEALTH_DEGRADED,
    "failed": node_pb2.RUNTIME_HEALTH_FAILED,
}

_WORST_FIRST = (
    node_pb2.RUNTIME_HEALTH_FAILED,
    node_pb2.RUNTIME_HEALTH_DEGRADED,
    _UNKNOWN,
    _OK,
)


class Components:
    """The components that the settings declare, and the applications. Without any, nothing here has an effect."""

    def __init__(
        self,
        state_dir: Path,
        declared: Mapping[str, ComponentSettings],
        updaters: Sequence[str] = (),
    ) -> None:
        self._directory = state_dir / COMPONENTS_DIRECTORY
        #: For each component, when the last update began whose end was reported.
        self._reported_file = state_dir / "told_updates.json"
        self._own = sorted(declared)
        self.applications = ApplicationNames(state_dir, declared, updaters)
        #: Whether the node has components, or may get some.
        self.is_used = bool(self.names or updaters)
        #: For each component, the update for which the content is not here yet.
        self.fetching: dict[str, Update] = {}
        #: For each component, the version whose content is fetched ahead (`souverix.node.work.upcoming`).
        self.upcoming: dict[str, Target] = {}
        self._log = EventLog()

    @property
    def names(self) -> list[str]:
        """The names of all components, in order."""
        return sorted((*self._own, *self.applications.names))

    def followed(self, name: str, target: Target) -> Target | None:
        """What the node follows of a target. None: nothing, because it neither has the component nor may add it.

        What is installed ignores another updater. Otherwise that would be a way to keep an enforced version off.
        """
        if name not in self.names:
            return None
        if name in self._own:
            return replace(target, updater="")
        measured, allowed = self._record(name).measured, self.applications.updaters
        if measured is None or measured.updater in REMOVALS:
            is_taken = target.updater in (*allowed, *REMOVALS) or not (measured or target.updater)
            return target if allowed and is_taken else None
        return (
            target
            if target.updater in (measured.updater, *REMOVALS)
            else replace(target, updater="")
        )

    def forget_purged(self, wanted: Mapping[str, Target]) -> None:
        """Forgets the applications of which nothing is there, unless they are to be added."""
        for name in self.applications.names:
            record, targets = (
                self._complete_record(name),
                (wanted.get(name), self.persistent_target(name)),
            )
            is_wanted = any(each and each.updater and not each.is_removal for each in targets)
            is_purged = record == ComponentRecord() or self.fits(name, Target(updater=PURGED))
            if is_purged and not (is_wanted or record.update or record.soaking):
                self.applications.forget(name)
                self.fetching.pop(name, None)

    def target(self, name: str) -> Target:
        """What a component should be. Raises StateUnavailable."""
        return self._read(name, Target) or Target()

    def persistent_target(self, name: str) -> Target | None:
        """What a component should be until something else is desired; after a command, if one is in progress.

        None: nothing.
        """
        target = self._known_target(name)
        persistent = target.standing if target.command else target
        return None if persistent is None or persistent.is_empty else persistent

    def missing_content(self, name: str, target: Target) -> bool:
        """Whether a component may need the content of a target, and does not have it."""
        if not target.payload or not self.needs_content(name, target):
            return False
        return bool(self.missing_payloads(name, target))

    def missing_payloads(self, name: str, target: Target) -> list[str]:
        """The payloads of a target that have not arrived."""
        directory = self.payloads(name)
        return [each for each in target.payloads if not (directory / name_of(each)).exists()]

    def needs_content(self, name: str, target: Target) -> bool:
        """Whether the content of a target may have to be installed, also to repair the version that is there."""
        measured = self._record(name).measured
        return measured is None or measured.needs_content(target)

    def fits(self, name: str, target: Target) -> bool:
        """Whether a component is like a target, whatever has happened to its files."""
        measured = self._record(name).measured
        return measured is not None and replace(measured, files=None).fits(target)

    def match_targets(self) -> bool:
        """Returns whether every component that has a target matches it."""
        targets = ((name, self._known_target(name)) for name in self.names)
        return all(target.is_empty or self.fits(name, target) for name, target in targets)

    def config_hash(self, name: str) -> str:
        """Returns the hash of a component's configuration, or an empty string if none is known."""
        measured = self._record(name).measured
        return sha256_digest(measured.config.encode()) if measured and measured.config else ""

    async def configurations(self) -> dict[str, str | None]:
        """Returns each component's last inspected configuration in canonical JSON, or an empty string if it has none.

        Waits up to INSPECTION_WAIT_S for pending inspections. A component that is still unknown maps to None.
        """
        end_s = time.monotonic() + INSPECTION_WAIT_S
        while True:
            found = {
                name: record.measured.config if record.measured else None
                for name, record in self._records().items()
            }
            if None not in found.values() or time.monotonic() > end_s:
                return found
            await asyncio.sleep(POLL_S)

    def configurations_in_use(self) -> Iterator[str]:
        """Yields the configurations that the components have, are to get, or may go back to. Some are empty."""
        for name, record in self._records().items():
            target = self._known_target(name)
            yield from (each.config for each in (target, target.standing, record.measured) if each)
            for update in filter(None, (record.update, record.soaking)):
                yield from (update.target.config, update.previous.config)

    def payloads(self, name: str) -> Path:
        """The directory for the content of a component's versions."""
        return self._directory / name / PAYLOADS_DIRECTORY

    def remove_old_payloads(self, name: str, next_target: Target) -> None:
        """Deletes the content of versions to which a component will not be brought again.

        Of the next target, a part may be here already. The last releases stay for the way back, and for the layers
        that images share.
        """
        record = self._record(name)
        needed = [next_target, self.target(name), *retained_releases(record.history)]
        needed.append(self.upcoming.get(name, next_target))
        # An undo by the name of a version has no payload of its own, but the update after it knows that one.
        installed = [each for each in record.history if each.has_come_up and each.changes_release]
        for update in filter(None, (record.update, record.soaking, *installed[:1])):
            needed += [update.target, update.previous]
        in_use = {name_of(digest) for target in needed for digest in target.payloads}
        with contextlib.suppress(OSError):  # The next time, then.
            for file in self.payloads(name).iterdir():
                if file.stem not in in_use:
                    file.unlink()

    def set_target(self, name: str, target: Target) -> None:
        """Sets what a component should be; durable on return. Raises DiskUnwritable."""
        directory = self._directory / name
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_record(directory, target)
        except OSError as error:
            raise DiskUnwritable(f"{directory} cannot be written: {error.strerror}") from error

    async def update_to(self, name: str, target: Target) -> Update | None:
        """Sets what a component should be, and waits until that was tried, but not for a soak. None: it was so already.

        Raises DiskUnwritable, and UpdateFailed if it cannot be tried now. Then it is not tried later either.
        """
        self.set_target(name, target)
        updated_s = time.monotonic()
        while True:
            record = self._complete_record(name)
            if record.compared_with == target.key and record.update is None:
                tried = record.last_try(target)
                if tried or record.measured is not None:
                    return tried
                problem = f"the component cannot be inspected: {record.problem}"
                break
            # A process that was started with other settings never looks at the component.
            is_seen = record != ComponentRecord() or any(
                each.update for each in map(self._complete_record, self.names)
            )
            if is_seen and self._is_updater_running():
                updated_s = time.monotonic()
            elif time.monotonic() - updated_s > MAX_UPDATER_DOWN_S:
                problem = "no process updates the components"
                break
            await asyncio.sleep(POLL_S)
        self.set_target(name, target.standing or Target())
        raise UpdateFailed(problem)

    def is_updating(self) -> bool:
        """Whether the updating process changes a component, or is about to compare one with a new target."""
        for name in self.names:
            record, target = self._complete_record(name), self._known_target(name)
            is_new = not target.is_empty and record.compared_with != target.key
            if record.update is not None or (is_new and record.measured is not None):
                return self._is_updater_running()
        return False

    def describe(self, state: node_pb2.ActualState) -> None:
        """Adds the components to a report."""
        state.applications.CopyFrom(
            node_pb2.AllowedApplications(updaters=self.applications.updaters)
        )
        if not self.is_used:
            return
        is_updater_running = self._is_updater_running()
        for name in self.names:
            record = self._record(name)
            component = state.components.add(name=name, is_application=name not in self._own)
            _fill(component, record)
            if not is_updater_running:
                component.digest = ""  # Nobody would notice a change.
                component.health = _UNKNOWN
                component.health_reason = "no process updates the components"
            last = record.soaking or next(iter(record.history), None)
            if last and last.change_us > state.last_applied_time.ToMicroseconds():
                state.last_applied_time.CopyFrom(timestamp(last.change_us))
        _aggregate_health(state)

    async def run(
        self, stop: asyncio.Event, changed: Callable[[], None], ended: Callable[[str, Update], None]
    ) -> None:
        """Watches the components until `stop` is set.

        Calls `changed` whenever something is worth a report at once, and `ended` with the name of a component whose
        update has ended, also if the agent did not run then.
        """
        records = self._records()
        known, values = self._fingerprint(records), SteadyValues(_values_in(records))
        self._report_ended(records, ended)
        while self.is_used and not stop.is_set():
            await wait_for_any(stop, timeout_s=POLL_S)
            if self.applications.updaters:
                self.applications.reload()
            records = self._records()
            fingerprint = self._fingerprint(records)
            has_new_value = values.have_changed(_values_in(records), time.monotonic())
            if fingerprint == known and not has_new_value:
                continue
            known = fingerprint
            self._report_ended(records, ended)
            changed()

    def _report_ended(
        self, records: Mapping[str, ComponentRecord], ended: Callable[[str, Update], None]
    ) -> None:
        """Calls `ended` for each update that has ended since the last call, also while the agent did not run."""
        reported: dict[str, int] = {}
        with contextlib.suppress(OSError, ValueError):  # None was reported yet.
            reported = json.loads(self._reported_file.read_bytes())
        newest = dict(reported)
        for name, record in records.items():
            for update in reversed(_since(record.history, reported.get(name))):
                ended(name, update)
                newest[name] = update.start_us
        if newest != reported:
            with contextlib.suppress(OSError):  # They are reported again at the next change.
                write_durably(self._reported_file, json.dumps(newest).encode())

    def _records(self) -> dict[str, ComponentRecord]:
        return {name: self._record(name) for name in self.names}

    def _fingerprint(self, records: Mapping[str, ComponentRecord]) -> object:
        """What is always reported at once when it changes."""
        return self._is_updater_running(), [
            (
                record.measured and replace(record.measured, values={}),
                record.update,
                record.soaking and replace(record.soaking, soaked_s=0.0),
                record.history,
                record.verification,
            )
            for record in records.values()
        ]

    def _read(self, name: str, kind: type[T]) -> T | None:
        try:
            return read_record(self._directory / name, kind)
        except (OSError, ValueError) as error:
            raise StateUnavailable(f"component {name}: {error}") from error

    def _known_target(self, name: str) -> Target:
        """The target of a component; an empty one if it cannot be read. The updating process then removes it."""
        try:
            return self.target(name)
        except StateUnavailable:
            return Target()

    def _record(self, name: str) -> ComponentRecord:
        """What is known of a component. Its restarts are no updates."""
        record = self._complete_record(name)
        update = record.update or self.fetching.get(name)
        return replace(
            record,
            update=None if update is None or update.target.is_restart else update,
            history=tuple(each for each in record.history if not each.target.is_restart),
        )

    def _complete_record(self, name: str) -> ComponentRecord:
        if not self.applications.updaters and name in self.applications.names:
            return ComponentRecord(problem="the node's settings allow no applications any more")
        try:
            return self._read(name, ComponentRecord) or ComponentRecord()
        except StateUnavailable as error:
            self._log.error("record_unreadable", component=name, cause=error)
            return ComponentRecord()

    def _is_updater_running(self) -> bool:
        """Whether an updating process runs: it holds the lock."""
        try:
            with (self._directory / "lock").open() as lock:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        except OSError:
            return False
        return False


class SteadyValues:
    """Tells the changes of values that rarely change from those of values that always do."""

    def __init__(self, values: Mapping[tuple[str, str], str]) -> None:
        #: Each value, and when it last changed.
        self._previous = {name: (value, -math.inf) for name, value in values.items()}

    def have_changed(self, values: Mapping[tuple[str, str], str], now_s: float) -> bool:
        """Whether one of the present values has changed since the last call, after it was the same for STEADY_S."""
        before, self._previous = self._previous, {}
        has_changed = False
        for name, value in values.items():
            known, changed_s = before.get(name, (value, -math.inf))
            if value != known:
                has_changed = has_changed or now_s - changed_s >= STEADY_S
                changed_s = now_s
            self._previous[name] = value, changed_s
        return has_changed


def _since(history: Sequence[Update], reported_us: int | None) -> list[Update]:
    """The updates after the one that began at `reported_us`, the newest first."""
    return list(takewhile(lambda update: update.start_us != reported_us, history))


def _values_in(records: Mapping[str, ComponentRecord]) -> dict[tuple[str, str], str]:
    """The measured values, by component and name."""
    return {
        (name, key): text
        for name, record in records.items()
        if record.measured is not None
        for key, text in record.measured.values.items()
    }


def _fill(component: node_pb2.ComponentState, record: ComponentRecord) -> None:
    measured = record.measured
    if measured is None:
        why = f": {record.problem}" if record.problem else " yet"
        component.health, component.health_reason = _UNKNOWN, f"it cannot be inspected{why}"
    else:
        component.version, component.digest = measured.version, measured.digest
        component.damage = measured.damage
        component.updater = measured.updater
        component.health = _HEALTH.get(measured.health, node_pb2.RUNTIME_HEALTH_UNSPECIFIED)
        component.health_reason = measured.reason
        component.values.update(measured.values)
        if files := measured.files:
            component.files.paths.extend(files.paths)
            component.files.changed_paths.extend(
                files.paths if files.is_stale else files.changed_paths
            )
            component.files.label_names.extend(files.label_names)
            component.files.labels.update(files.labels)
        if measured.config:
            component.configuration.CopyFrom(document_to_struct(json.loads(measured.config)))
            component.config_hash = sha256_digest(measured.config.encode())
    if record.verification is not None:
        component.verification.CopyFrom(verification_message(record.verification))
    for update in record.updates[:MAX_REPORTED_UPDATES]:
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
        )


def _aggregate_health(state: node_pb2.ActualState) -> None:
    """Sets the node's health to the worst of its host's and its components'."""
    healths = [(state.runtime.health, state.runtime.health_reason)]
    healths += [(each.health, f"{each.name}: {each.health_reason}") for each in state.components]
    known = [each for each in healths if each[0] in _WORST_FIRST]
    worst = min(known, key=lambda each: _WORST_FIRST.index(each[0]), default=healths[0])
    state.runtime.health, state.runtime.health_reason = worst
