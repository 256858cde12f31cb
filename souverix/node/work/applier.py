"""Applies the node's desired state, and repairs or restarts components on command.

The updater service changes managed components (`souverix.node.work.components`). For a component without an updater,
the agent only stores the configuration as a file (`souverix.node.storage.configuration`).
"""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from souverix.agent.v1 import action_pb2
from souverix.node.clock import wait_for_any
from souverix.node.errors import AgentError, CommandRejected, UpdateFailed
from souverix.node.logs import EventLog
from souverix.node.storage.configuration import ActivePolicy
from souverix.node.storage.declared_values import Declaration
from souverix.node.updates.deadline import Deadline
from souverix.node.updates.records import RESTART_PREFIX, Target, Update
from souverix.node.updates.states import UpdateState
from souverix.node.work.components import POLL_S, Components
from souverix.node.work.local_events import WARNING
from souverix.node.work.received_secrets import ReceivedSecrets
from souverix.node.work.reporter import Reporter
from souverix.node.work.targets import build_targets, check_supported, convert_deadlines
from souverix.payloads.errors import PayloadError, PayloadNotFound, PayloadPostponed, PayloadUnavailable
from souverix.tasks import first_done
from souverix.trust.documents import Json
from souverix.trust.secret_messages import desired_state_digest

RECONCILE_INTERVAL_S = 30.0
"""Interval between reconciliations of the desired state."""

MAX_IDLE_S = 120.0
"""How long a repair waits while the node is connected and nothing is being downloaded or updated."""

MAX_REPAIR_S = 3600.0
"""How long a repair waits in total. The node keeps applying its desired state after the command has failed."""

Output = dict[str, Json]

#: Downloads a payload by digest into a directory. Raises PayloadError or OSError.
Fetch = Callable[[str, Path], Awaitable[object]]


class _DownloadInterrupted(UpdateFailed):
    """A payload is temporarily unavailable, so the next reconciliation may succeed."""


class Applier:
    """Applies commands and desired state to one node."""

    def __init__(
        self,
        reporter: Reporter,
        components: Components,
        fetch: Fetch,
        is_linked: Callable[[], bool],
        secrets: ReceivedSecrets | None = None,
    ) -> None:
        self.reporter = reporter
        self._components = components
        #: Whether the desired state has changed since the node last started to reconcile it.
        self.has_new_state = False
        self.secrets = secrets or ReceivedSecrets(reporter.configuration, components)
        self._fetch = fetch
        self._is_linked = is_linked
        self._log = EventLog(reporter.identity.node)
        self._desired_state: action_pb2.ResolvedConfig | None = None
        #: The start deadlines of the desired state, by component.
        self._deadlines: dict[str, Deadline] = {}
        self._state_received = asyncio.Event()
        #: Serializes changes, so that reconciliation cannot replace the target of a running command.
        #: Held while components are being changed.
        self.lock = asyncio.Lock()
        self._is_report_due = False
        #: Why the last reconciliation failed, if it did.
        self._error: AgentError | None = None

    @property
    def has_desired_state(self) -> bool:
        """Whether the node is enforcing a desired state, including one received before a restart."""
        if self._desired_state is not None:
            return bool(self._desired_state.ByteSize())
        return any(map(self._components.persistent_target, self._components.names))

    @property
    def desired_state_digest(self) -> bytes:
        """The digest of the last received desired state. Empty if there is none or it must be sent again."""
        desired_state = None if self.secrets.has_decryption_errors else self._desired_state
        return b"" if desired_state is None else desired_state_digest(desired_state)

    @property
    def is_working(self) -> bool:
        """Whether a change is in progress, or a new desired state is waiting to be processed."""
        return self.lock.locked() or self._state_received.is_set()

    async def repair(self, names: Collection[str], command: str) -> Output:
        """Has the controller resend the specs of components, and waits until they are applied.

        The update itself is an ordinary reconciliation, so the controller decides when it may start. `command` is an ID
        that is stable across restarts. Raises StateUnavailable or UpdateFailed.
        """
        declared_values = self.reporter.configuration.declared_values
        deadline_s, idle_s = time.monotonic() + MAX_REPAIR_S, 0.0
        # A repair changes the targets, which would cancel an update that is being staged.
        while self._components.is_updating() and time.monotonic() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        declared_values.request_repair(names, command)
        self.reporter.report_actual_state()
        self._state_received.set()
        while waiting_names := self._find_unrepaired(names):
            is_active = (
                self.is_working or isinstance(self._error, _DownloadInterrupted) or self._components.is_updating()
            )
            idle_s = 0.0 if is_active else idle_s + POLL_S * self._is_linked()
            if idle_s > MAX_IDLE_S or time.monotonic() > deadline_s:
                cause = self._error or "changes to the node are blocked, or its updater service is busy or down"
                if any(map(self._components.is_soaking, {*waiting_names} & {*self._components.names})):
                    cause = "an earlier update is soaking, and the repair follows when the soak has ended"
                raise UpdateFailed(f"timed out waiting for {', '.join(waiting_names)}: {cause}")
            await asyncio.sleep(POLL_S)
        repaired_names = sorted(filter(declared_values.is_applied, names))
        if not repaired_names:
            raise _build_no_updater_error(names)
        await self._restart_failed(repaired_names, command)
        output: Output = {"components": [*repaired_names]}
        if ignored_names := sorted({*names} - {*repaired_names}):
            output["ignored_components"] = [*ignored_names]
        return output

    def _find_unrepaired(self, names: Collection[str]) -> list[str]:
        """Returns the components that a repair still waits for. Raises UpdateFailed if one cannot be repaired."""
        is_applied = self.reporter.configuration.declared_values.is_applied
        unapplied_names = sorted(name for name in names if not is_applied(name))
        if self.is_working or self._desired_state is None:
            return unapplied_names
        received_names = [name for name in unapplied_names if name in self._desired_state.components]
        if received_names and self._error and not isinstance(self._error, _DownloadInterrupted):
            raise UpdateFailed(str(self._error))
        absent_names = {*received_names} - {*self._components.names}
        if failures := [
            f"{name}: {failure}"
            for name in received_names
            if name not in absent_names and (failure := self._components.find_failure(name))
        ]:
            raise UpdateFailed("; ".join(failures))
        return [name for name in unapplied_names if name not in absent_names]

    async def restart(self, name: str, command: str, unlock: Callable[[], None] = lambda: None) -> None:
        """Restarts a component once through its updater. `command` is an ID that is stable across restarts.

        The caller must hold `lock`, which `unlock` releases. Raises CommandRejected, StateUnavailable or UpdateFailed.
        """
        if name not in self._components.names:
            available_names = ", ".join(self._components.names) or "none"
            raise CommandRejected(f"this node has no component {name[:63]!r} (available: {available_names})")
        update = await self._start_restart(name, command)
        unlock()
        await self._finish_restart(name, update)

    async def _restart_failed(self, names: Collection[str], command: str) -> None:
        """Restarts components that are installed as desired, but are down. Raises UpdateFailed if one stays down."""
        restarts: dict[str, Update] = {}

        async def start(name: str, command: str) -> None:
            if name in self._components.names and self._components.has_failed(name):
                restarts[name] = await self._start_restart(name, command)

        async with self.lock:
            # A rollout evaluates health itself, and must not disturb the components that it does not change.
            if not (self._desired_state and self._desired_state.terms.attempt):
                await _change_concurrently(dict.fromkeys(names, command), start)
        await _change_concurrently(dict(sorted(restarts.items())), self._finish_restart)

    async def _start_restart(self, name: str, command: str) -> Update:
        """Restarts a component, then restores the target from the desired state. The caller must hold `lock`.

        A new desired state may be the fix for a component that does not come up, so it must not wait for the health
        timeout. The returned update is then unfinished. Raises UpdateFailed.
        """
        current_target, persistent_target = self._components.target(name), self._components.persistent_target(name)
        base_target = current_target if self._components.matches(name, current_target) else Target()
        restart = replace(
            base_target.without_rollout(),
            command=f"{RESTART_PREFIX}{command}",
            repair="",
            persistent=persistent_target,
            deadline=None,
        )
        update = await self._components.update_to(name, restart, lambda: self.has_new_state)
        if persistent_target is not None:
            self._components.set_target(name, persistent_target)
        if update is None:
            raise UpdateFailed(f"the updater service did not restart {name}")
        return update

    async def _finish_restart(self, name: str, update: Update) -> None:
        """Waits for the result of a restart, without holding `lock`. Raises UpdateFailed if it has failed."""
        update = await self._components.wait_for_result(name, update)
        if not update.has_passed_verification:
            raise UpdateFailed(f"{update.state}: {update.reason}")

    def receive(self, desired_state: action_pb2.ResolvedConfig, controller_now_s: float = 0.0) -> None:
        """Sets the desired state to enforce. An empty message stops enforcement.

        `controller_now_s` is needed only if the state has deadlines; see `convert_deadlines`.
        """
        if desired_state != self._desired_state:
            self.has_new_state |= self.has_desired_state or bool(desired_state.ByteSize())
            self._desired_state = desired_state
            self._deadlines = convert_deadlines(desired_state.start_deadlines, controller_now_s)
            self._state_received.set()

    async def run(self, stop: asyncio.Event) -> None:
        """Reconciles the node with its desired state until `stop` is set."""
        last_cause = ""
        while not stop.is_set():
            self._state_received.clear()
            if self._desired_state is not None:
                cause, self._error = "", None
                try:
                    async with self.lock:
                        self.has_new_state = False
                        # A download can take hours, so cancel it when the desired state changes.
                        interruption = wait_for_any(stop, self._state_received, timeout_s=None)
                        await first_done(self._reconcile(self._desired_state), interruption)
                except AgentError as error:
                    cause, self._error = str(error), error
                    self._log.error("desired_state_not_applied", cause=cause)
                if cause and cause != last_cause:
                    events = self.reporter.events
                    events.emit("desired_state_not_applied", cause, severity=WARNING)
                last_cause = cause
            await wait_for_any(stop, self._state_received, timeout_s=RECONCILE_INTERVAL_S)

    async def _reconcile(self, desired_state: action_pb2.ResolvedConfig) -> None:
        """Updates the components that differ from the desired state."""
        check_supported(desired_state, "the desired state")
        await self.secrets.receive(desired_state)
        rejection = self._admit_applications(desired_state)
        targets = self._build_targets(desired_state)
        # While the node is connected, the controller decides when its redundancy group allows a repair.
        for name in desired_state.offline_components if self._is_linked() else ():
            targets.pop(name, None)
        empty_targets = dict.fromkeys(self._components.names, Target())
        with self._applying(desired_state, targets):
            get_repair = self.reporter.configuration.declared_values.get_repair
            targets = {
                name: target if target.attempt else replace(target, repair=get_repair(name))
                for name, target in targets.items()
            }
            await self._change_all(empty_targets | targets)
        if rejection:
            raise UpdateFailed(rejection)

    @contextmanager
    def _applying(self, request: action_pb2.ResolvedConfig, declared_targets: Mapping[str, Target]) -> Iterator[None]:
        """Records `declared_targets` before a change and the policy after it, and reports the result once."""
        store = self.reporter.configuration
        existing_components = {*self._components.names, *self.reporter.unmanaged_names()}
        declarations = {
            name: Declaration(
                bool(target.version), target.config_hash if target.config else "", target.is_removal, target.spec_digest
            )
            for name, target in declared_targets.items()
        }
        self._is_report_due |= store.declared_values.record(
            declarations, existing_components, self._compute_config_hash
        )
        try:
            yield
            policy = ActivePolicy(request.policy, request.policy_version) if request.policy else None
            if (policy or request.components) and policy != store.last_applied()[0]:
                store.set_active_policy(policy, self.reporter.clock.wall_us())
                self._is_report_due = True
        finally:
            self._is_report_due |= store.declared_values.mark_applied(self._components.has_reached)
            if self._is_report_due:
                self.reporter.report_actual_state()
                self._is_report_due = False

    def _compute_config_hash(self, name: str) -> str:
        has_updater = name in self._components.names
        return (self._components if has_updater else self.reporter.configuration).config_hash(name)

    async def _change_all(self, targets: Mapping[str, Target]) -> None:
        """Applies all targets concurrently. Components without an updater only have their configuration stored."""

        async def change(name: str, target: Target) -> None:
            if name in self._components.names:
                await self._set_target(name, target)
            else:
                self._store_document(name, target)

        await _change_concurrently(targets, change)

    def _admit_applications(self, request: action_pb2.ResolvedConfig) -> str:
        """Registers the applications that a request adds. Returns any rejection reasons as one string."""
        updaters = {name: component.updater for name, component in request.components.items() if component.updater}
        self._components.forget_purged(
            {name: Target(updater=requested_updater) for name, requested_updater in updaters.items()}
        )
        rejection = self._components.applications.admit(updaters)
        for name, updater in updaters.items():
            if self._components.accepted_target(name, Target(updater=updater)) == Target():
                rejection = rejection or (
                    f"{name}: the application was installed with a different updater; remove it first"
                )
        return rejection

    def _build_targets(self, request: action_pb2.ResolvedConfig) -> dict[str, Target]:
        """Returns the targets of this node's components, including any rollout parameters. Raises CommandRejected."""
        requested_targets, terms = build_targets(request), request.terms
        for name in self._deadlines.keys() & requested_targets.keys():
            requested_targets[name] = replace(requested_targets[name], deadline=self._deadlines[name])
        accepted_targets = {
            name: self._components.accepted_target(name, requested_targets[name]) for name in sorted(requested_targets)
        }
        targets = {name: target for name, target in accepted_targets.items() if target is not None}
        rollout_components = dict.fromkeys(terms.components)
        group = tuple(name for name in rollout_components if name in targets and not targets[name].is_empty)
        for name in group if terms.attempt else ():
            targets[name] = replace(
                targets[name],
                attempt=terms.attempt,
                soak_s=max(0.0, terms.soak_time.ToMilliseconds() / 1000),
                group=group if len(group) > 1 else (),
            )
        return targets | {
            name: target for name, target in requested_targets.items() if self._is_for_unmanaged(name, target)
        }

    def _is_for_unmanaged(self, name: str, target: Target) -> bool:
        """Returns whether a target is for a component without an updater, or creates one."""
        if target.updater and not target.is_removal:
            return False
        may_create = bool(target.config) and not self._components.is_enabled
        return may_create or name in self.reporter.unmanaged_names()

    async def _set_target(self, name: str, target: Target) -> None:
        current_target = self._components.target(name)
        try:
            target = self._without_blocked_version(name, target)
            self._require_secrets(name, target)
        except UpdateFailed:
            if not current_target.is_empty:
                self._components.set_target(name, Target())
            raise
        if target != current_target or self._components.needs_download(name, target):
            target = await self._download_payloads(name, target)
        self._components.pending_updates.pop(name, None)
        if target != current_target:
            self._components.set_target(name, target)

    def _require_secrets(self, name: str, target: Target) -> None:
        """Raises UpdateFailed if a secret is unavailable. The update stays pending, because the secret may arrive
        later.
        """
        if reason := self.secrets.find_missing_reason(target.config):
            self._components.pending_updates[name] = replace(self._get_pending_update(name, target), reason=reason)
            raise UpdateFailed(reason)

    def _get_pending_update(self, name: str, target: Target) -> Update:
        """Returns the placeholder update that is reported until the target can be passed to the updater service."""
        update = self._components.pending_updates.get(name)
        if update is None or update.target != target:
            now_us = self.reporter.clock.wall_us()
            update = Update(target=target, previous=Target(), start_us=now_us, change_us=now_us)
            self._components.pending_updates[name] = update
        return update

    def _store_document(self, name: str, target: Target) -> None:
        """Writes or removes the configuration file of a component that has no updater."""
        store = self.reporter.configuration
        if target.deadline and target.deadline.has_passed() and not store.declared_values.is_applied(name):
            return
        if target.is_removal:
            if name in store.names:
                store.remove(name)
                self._is_report_due = True
        elif target.config and target.config_hash != store.config_hash(name):
            if reason := self.secrets.find_missing_reason(target.config):
                raise UpdateFailed(reason)
            document = json.loads(target.config, parse_int=float)
            store.apply(name, document, self.reporter.clock.wall_us())
            self._is_report_due = True
            values = {"component": name, "config_hash": target.config_hash}
            self.reporter.events.emit("configuration_applied", name, values)
        self._is_report_due |= store.declared_values.mark_applied(lambda *spec: spec[:2] == (name, target.spec_digest))

    def _without_blocked_version(self, name: str, target: Target) -> Target:
        """Removes the version from a target if the controller withholds that version from this node.

        Raises UpdateFailed unless the version is already running, because the target's configuration may not suit any
        other version.
        """
        if target.release is None or not target.release.refusal:
            return target
        if self._components.matches(name, Target(version=target.version)):
            return replace(target, version="", payload="", release=None, irreversible_reason="")
        reason = f"version {target.version} is blocked: {target.release.refusal}"
        reported_update = self._components.pending_updates.get(name)
        if reported_update is None or reported_update.target != target:
            now_us = self.reporter.clock.wall_us()
            self._components.pending_updates[name] = Update(
                target=target,
                previous=Target(),
                state=UpdateState.FAILED,
                reason=reason,
                start_us=now_us,
                change_us=now_us,
            )
        raise UpdateFailed(reason)

    async def _download_payloads(self, name: str, target: Target) -> Target:
        """Downloads a target's payloads if the component needs them. Raises UpdateFailed.

        If a payload was never uploaded and is optional, returns the target without it, so that the updater can obtain
        the version itself.
        """
        if not target.payload or not self._components.needs_content(name, target):
            return target
        self._components.remove_old_payloads(name, target)
        pending_update = self._get_pending_update(name, target)
        try:
            for digest in target.payloads:
                await self._fetch(digest, self._components.payload_directory(name))
        except (PayloadError, OSError) as error:
            if isinstance(error, PayloadNotFound) and not target.requires_content:
                return replace(target, payload="")
            reason = f"failed to download version {target.version}: {error}"
            self._components.pending_updates[name] = replace(pending_update, reason=reason)
            is_temporary = isinstance(error, PayloadUnavailable) and not isinstance(error, PayloadPostponed)
            raise (_DownloadInterrupted if is_temporary else UpdateFailed)(reason) from error
        return target


def _build_no_updater_error(names: Collection[str]) -> UpdateFailed:
    return UpdateFailed(f"this node has no updater for {', '.join(sorted(names))}")


async def _change_concurrently[T](targets: Mapping[str, T], change: Callable[[str, T], Awaitable[object]]) -> None:
    """Applies `change` to all components concurrently, because a download can take hours.

    Raises one UpdateFailed that lists all failed components. Other exceptions propagate unchanged.
    """
    changes = (change(name, target) for name, target in targets.items())
    failures = []
    results = await asyncio.gather(*changes, return_exceptions=True)
    for name, result in zip(targets, results, strict=True):
        if isinstance(result, UpdateFailed):
            failures.append(f"{name}: {result}")
        elif isinstance(result, BaseException):
            raise result
    if failures:
        errors = (result for result in results if isinstance(result, UpdateFailed))
        is_temporary = all(isinstance(error, _DownloadInterrupted) for error in errors)
        raise (_DownloadInterrupted if is_temporary else UpdateFailed)("; ".join(failures))
