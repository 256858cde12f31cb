"""Puts configurations, policies and versions in force: by command, or because the node's domain corrects drift.

The updater service changes managed components (`souverix.node.work.components`). For a component without an updater,
the agent only stores the configuration as a file (`souverix.node.storage.configuration`).
"""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from souverix.agent.v1 import action_pb2
from souverix.node.clock import timestamp, wait_for_any
from souverix.node.errors import AgentError, CommandRefused, UpdateFailed
from souverix.node.logs import EventLog
from souverix.node.storage.configuration import Policy
from souverix.node.storage.declared_values import Declaration
from souverix.node.updates.records import RESTART_PREFIX, Target, Update
from souverix.node.updates.states import UpdateState
from souverix.node.work.components import Components
from souverix.node.work.local_events import WARNING
from souverix.node.work.payloads import stored_bytes
from souverix.node.work.reporter import Reporter
from souverix.node.work.sent_secrets import SentSecrets
from souverix.node.work.targets import targets_of
from souverix.payloads.errors import (
    PayloadAbsent,
    PayloadError,
    PayloadPostponed,
    PayloadUnavailable,
)
from souverix.tasks import first_done
from souverix.trust.documents import Json
from souverix.trust.secret_messages import desired_state_digest

CHECK_S = 30.0
"""Seconds between two checks whether the node still has its desired state."""

MAX_FETCH_PAUSE_S = 15.0
"""Longest pause before a command asks again for content that did not arrive. The first one is a second."""

MAX_STALL_S = 600.0
"""How long a command waits for the next byte of content while the node is linked. Later commands wait behind it."""

MAX_OUTAGE_S = 3600.0
"""The same while the node is cut off. It learns of no freeze meanwhile, and its maintenance window may end."""

Output = dict[str, Json]

#: Brings a payload (its digest) into a directory. Raises PayloadError, OSError.
Fetch = Callable[[str, Path], Awaitable[object]]

#: Brings the named component to a target.
Change = Callable[[str, Target], Awaitable[object]]


class Applier:
    """Applies what is wanted of one node."""

    def __init__(
        self,
        reporter: Reporter,
        components: Components,
        fetch: Fetch,
        is_linked: Callable[[], bool],
        secrets: SentSecrets | None = None,
    ) -> None:
        self.reporter = reporter
        self._components = components
        self.secrets = secrets or SentSecrets(reporter.configuration, components)
        self._fetch = fetch
        self._is_linked = is_linked
        self._log = EventLog(reporter.identity.node)
        self._desired: action_pb2.ResolvedConfig | None = None
        self._received = asyncio.Event()
        #: One change at a time: the desired state must not replace what a command is doing.
        self._lock = asyncio.Lock()
        self._is_report_due = False

    @property
    def has_desired_state(self) -> bool:
        """Whether the node keeps to a desired state that it received, also before a restart."""
        if self._desired is not None:
            return bool(self._desired.ByteSize())
        return any(map(self._components.persistent_target, self._components.names))

    @property
    def desired_state_digest(self) -> bytes:
        """The digest of the desired state that was received last; empty if none was, or it is needed again."""
        desired = None if self.secrets.was_undecrypted else self._desired
        return b"" if desired is None else desired_state_digest(desired)

    @property
    def is_working(self) -> bool:
        """Whether a change is being made, or a desired state has arrived that was not looked at yet."""
        return self._lock.locked() or self._received.is_set()

    async def apply(self, request: action_pb2.ResolvedConfig, command: str) -> Output:
        """Does what a command asks for, once. `command` identifies it, also after a restart.

        Raises CommandRefused, StateUnavailable, UpdateFailed.
        """
        async with self._lock:
            refusal = self._admit_applications(request)
            targets = self._targets(request, command)
            effective = {
                name: each
                for name, each in targets.items()
                if name in self._components.names or each.config
            }
            has_updater = any(each.updater for each in request.components.values())
            if not (effective or has_updater or request.policy):
                names = ", ".join(sorted(request.components))
                raise UpdateFailed(f"this node has no updater for {names}")
            await self.secrets.wait_for(request)
            for target in targets.values():
                self._check_secrets(target.config)
            with self._applying(request, targets if request.is_desired_state else {}):
                # No member of a group can begin without the content of the others.
                await _for_each(
                    {name: each for name, each in targets.items() if each.group}, self._fetched
                )
                await self._change_all(targets, self._update)
        if refusal:
            raise UpdateFailed(refusal)
        return self._output(request, effective)

    async def restart(self, name: str, command: str) -> None:
        """Has the updater of a component restart it, once. `command` identifies the command, also after a restart.

        Raises CommandRefused, StateUnavailable, UpdateFailed.
        """
        if name not in self._components.names:
            known = ", ".join(self._components.names) or "none"
            raise CommandRefused(f"this node has no component {name[:63]!r}; it has: {known}")
        async with self._lock:
            current = self._components.target(name)
            base = current if self._components.fits(name, current) else Target()
            restart = replace(base.without_terms(), command=f"{RESTART_PREFIX}{command}")
            update = await self._update(name, restart)
        if update is None:
            raise UpdateFailed(f"the updater service has not restarted {name}")

    def receive(self, desired: action_pb2.ResolvedConfig) -> None:
        """Takes the desired state to which the node keeps from now on. Empty: none."""
        if desired != self._desired:
            self._desired = desired
            self._received.set()

    async def run(self, stop: asyncio.Event) -> None:
        """Keeps the node to its desired state until `stop` is set."""
        last_cause = ""
        while not stop.is_set():
            self._received.clear()
            if self._desired is not None:
                cause = ""
                try:
                    async with self._lock:
                        # The content of a version can take hours to arrive.
                        replaced = wait_for_any(stop, self._received, timeout_s=None)
                        await first_done(self._reconcile(self._desired), replaced)
                except AgentError as error:
                    cause = str(error)
                    self._log.error("desired_state_not_applied", cause=cause)
                if cause and cause != last_cause:
                    events = self.reporter.events
                    events.emit("desired_state_not_applied", cause, severity=WARNING)
                last_cause = cause
            await wait_for_any(stop, self._received, timeout_s=CHECK_S)

    async def _reconcile(self, desired: action_pb2.ResolvedConfig) -> None:
        """Brings the node to its desired state where it differs."""
        await self.secrets.take(desired)
        refusal = self._admit_applications(desired)
        targets = self._targets(desired)
        withdrawn = dict.fromkeys(self._components.names, Target())
        with self._applying(desired, targets):
            await self._change_all(withdrawn | targets, self._set_target)
        if refusal:
            raise UpdateFailed(refusal)

    @contextmanager
    def _applying(
        self, request: action_pb2.ResolvedConfig, declared: Mapping[str, Target]
    ) -> Iterator[None]:
        """Records the `declared` targets before a change and the policy after it, and reports the result once."""
        store = self.reporter.configuration
        existing = {*self._components.names, *self.reporter.unmanaged_names()}
        declarations = {
            name: Declaration(
                bool(target.version), target.config_hash if target.config else "", target.is_removal
            )
            for name, target in declared.items()
        }
        self._is_report_due |= store.declared_values.record(
            declarations, existing, self._config_hash
        )
        try:
            yield
            policy = Policy(request.policy, request.policy_version) if request.policy else None
            if (policy or request.components) and policy != store.last_applied()[0]:
                store.follow(policy, self.reporter.clock.wall_us())
                self._is_report_due = True
        finally:
            if self._is_report_due:
                self.reporter.report_actual_state()
                self._is_report_due = False

    def _config_hash(self, name: str) -> str:
        is_managed = name in self._components.names
        return (self._components if is_managed else self.reporter.configuration).config_hash(name)

    async def _change_all(self, targets: Mapping[str, Target], change_managed: Change) -> None:
        async def change(name: str, target: Target) -> None:
            if name in self._components.names:
                await change_managed(name, target)
            else:
                self._store_document(name, target)

        await _for_each(targets, change)

    def _admit_applications(self, request: action_pb2.ResolvedConfig) -> str:
        """Takes the components that are to be added. Returns why some cannot be added or removed; empty if all can."""
        wanted = {name: each.updater for name, each in request.components.items() if each.updater}
        self._components.forget_purged({name: Target(updater=e) for name, e in wanted.items()})
        refusal = self._components.applications.admit(wanted)
        for name, updater in wanted.items():
            if self._components.followed(name, Target(updater=updater)) == Target():
                refusal = refusal or f"{name}: it is installed by another updater: remove it first"
        return refusal

    def _targets(self, request: action_pb2.ResolvedConfig, command: str = "") -> dict[str, Target]:
        """What those components should be that this node has, with the terms of a rollout. Raises CommandRefused."""
        wanted, terms = targets_of(request, command), request.terms
        followed = {name: self._components.followed(name, wanted[name]) for name in sorted(wanted)}
        targets = {name: each for name, each in followed.items() if each is not None}
        named = dict.fromkeys(terms.components)
        group = tuple(name for name in named if name in targets and not targets[name].is_empty)
        for name in group if terms.attempt else ():
            targets[name] = replace(
                targets[name],
                attempt=terms.attempt,
                soak_s=max(0.0, terms.soak_time.ToMilliseconds() / 1000),
                group=group if len(group) > 1 else (),
            )
        return targets | {
            name: each for name, each in wanted.items() if self._is_for_unmanaged(name, each)
        }

    def _is_for_unmanaged(self, name: str, target: Target) -> bool:
        """Returns whether a target is for a component without an updater, or creates one."""
        if target.updater and not target.is_removal:
            return False
        may_create = bool(target.config) and not self._components.is_used
        return may_create or name in self.reporter.unmanaged_names()

    async def _set_target(self, name: str, target: Target) -> None:
        current = self._components.target(name)
        try:
            target = self._without_refused_version(name, target)
            self._await_secrets(name, target)
        except UpdateFailed:
            if not current.is_empty:
                self._components.set_target(name, Target())
            raise
        if target != current or self._components.missing_content(name, target):
            target = await self._with_content(name, target)
        self._components.fetching.pop(name, None)
        if target != current:
            self._components.set_target(name, target)

    def _check_secrets(self, config: str) -> None:
        if reason := self.secrets.why_missing(config):
            raise UpdateFailed(reason)

    def _await_secrets(self, name: str, target: Target) -> None:
        """Raises UpdateFailed if a secret is missing. The update only waits, because a key may be on its way."""
        if reason := self.secrets.why_missing(target.config):
            self._components.fetching[name] = replace(self._waiting(name, target), reason=reason)
            raise UpdateFailed(reason)

    def _waiting(self, name: str, target: Target) -> Update:
        """Returns the update that is reported while the agent cannot hand a target over."""
        waiting = self._components.fetching.get(name)
        if waiting is None or waiting.target != target:
            now_us = self.reporter.clock.wall_us()
            waiting = Update(target=target, previous=Target(), start_us=now_us, change_us=now_us)
            self._components.fetching[name] = waiting
        return waiting

    def _store_document(self, name: str, target: Target) -> None:
        store = self.reporter.configuration
        if target.is_removal:
            if name in store.names:
                store.remove(name)
                self._is_report_due = True
        elif target.config and target.config_hash != store.config_hash(name):
            self._check_secrets(target.config)
            document = json.loads(target.config, parse_int=float)
            store.apply(name, document, self.reporter.clock.wall_us())
            self._is_report_due = True
            values = {"component": name, "config_hash": target.config_hash}
            self.reporter.events.emit("configuration_applied", name, values)

    async def _update(self, name: str, target: Target) -> Update | None:
        """Brings a component to a target once. Afterwards, the desired state of the domain holds again.

        Returns the update, or None if none was needed. Raises UpdateFailed.
        """
        persistent = self._components.persistent_target(name)
        target = await self._fetched(name, target)
        update = await self._components.update_to(name, replace(target, standing=persistent))
        if persistent is not None:
            self._components.set_target(name, persistent)
        if update is not None and not update.has_come_up:
            raise UpdateFailed(f"{update.state}: {update.reason}")
        return update

    async def _fetched(self, name: str, target: Target) -> Target:
        """Returns what a command can have of a target, once its content is here. Raises UpdateFailed."""
        try:
            return await self._wait_for_content(name, self._without_refused_version(name, target))
        finally:
            self._components.fetching.pop(name, None)

    def _without_refused_version(self, name: str, target: Target) -> Target:
        """Returns what is left of a target whose version the controller cannot give to this node.

        Raises UpdateFailed unless that version runs already: its configuration is not for another one.
        """
        if target.release is None or not target.release.refusal:
            return target
        if self._components.fits(name, Target(version=target.version)):
            return replace(target, version="", payload="", release=None, irreversible_reason="")
        reason = f"version {target.version} is held back: {target.release.refusal}"
        refused = self._components.fetching.get(name)
        if refused is None or refused.target != target:
            now_us = self.reporter.clock.wall_us()
            self._components.fetching[name] = Update(
                target=target,
                previous=Target(),
                state=UpdateState.FAILED,
                reason=reason,
                start_us=now_us,
                change_us=now_us,
            )
        raise UpdateFailed(reason)

    async def _wait_for_content(self, name: str, target: Target) -> Target:
        """Like `_with_content`, but outlasts a cut, or the restart of a relay or controller. Raises UpdateFailed."""
        directory = self._components.payloads(name)
        furthest, pause_s, stalled_s, progress_s = (-math.inf, 0), 0.0, 0.0, 0.0
        counted_s = time.monotonic()
        while True:
            try:
                return await self._with_content(name, target)
            except UpdateFailed as error:
                now_s = time.monotonic()
                stalled_s, counted_s = stalled_s + (now_s - counted_s) * self._is_linked(), now_s
                missing = self._components.missing_payloads(name, target)
                reached = -len(missing), sum(stored_bytes(each, directory) for each in missing)
                if reached > furthest:
                    furthest, pause_s, stalled_s, progress_s = reached, 0.5, 0.0, now_s
                is_over = stalled_s > MAX_STALL_S or now_s - progress_s > MAX_OUTAGE_S
                cause = error.__cause__
                may_come = isinstance(cause, PayloadUnavailable)
                if is_over or not may_come or isinstance(cause, PayloadPostponed):
                    raise
            pause_s = min(2 * pause_s, MAX_FETCH_PAUSE_S)
            await asyncio.sleep(pause_s)

    async def _with_content(self, name: str, target: Target) -> Target:
        """Fetches the content of a version that the component does not have.

        If nobody has uploaded it and it is not required, the target is returned without it: the updater may get it by
        itself. Raises UpdateFailed.
        """
        if not target.payload or not self._components.needs_content(name, target):
            return target
        self._components.remove_old_payloads(name, target)
        fetching = self._waiting(name, target)
        try:
            for digest in target.payloads:
                await self._fetch(digest, self._components.payloads(name))
        except (PayloadError, OSError) as error:
            if isinstance(error, PayloadAbsent) and not target.requires_content:
                return replace(target, payload="")
            reason = f"the content of {target.version} is not here: {error}"
            self._components.fetching[name] = replace(fetching, reason=reason)
            raise UpdateFailed(reason) from error
        return target

    def _output(self, request: action_pb2.ResolvedConfig, applied: Mapping[str, Target]) -> Output:
        components: Output = {}
        for name, target in applied.items():
            version = target.version if name in self._components.names else ""
            values = {"version": version, "config_hash": target.config_hash}
            components[name] = {key: value for key, value in values.items() if value}
        apply_time = timestamp(self.reporter.clock.wall_us()).ToJsonString()
        output: Output = {"apply_time": apply_time, "components": components}
        if request.policy:
            output |= {"policy": request.policy, "policy_version": request.policy_version}
        ignored = sorted(
            name
            for name, each in request.components.items()
            if not (each.updater or name in applied)
        )
        if ignored:
            output["ignored_components"] = [*ignored]
        return output


async def _for_each(targets: Mapping[str, Target], change: Change) -> None:
    """Changes components at the same time, because the content of a version can take hours to arrive.

    Raises UpdateFailed, which names those that failed, and other errors as they are.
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
        raise UpdateFailed("; ".join(failures))
