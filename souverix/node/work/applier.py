"""Puts configurations, policies and versions in force: by command, or because the node's domain corrects drift.

Components are changed by their updating process (`souverix.node.work.components`). If the node's own version and
configuration belong to none of them, the configuration is kept as a file for other programs
(`souverix.node.storage.configuration`).
"""

from __future__ import annotations

import asyncio
import base64
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from pathlib import Path

from google.protobuf.struct_pb2 import Struct

from souverix.agent.v1 import action_pb2
from souverix.node.clock import first_set, timestamp
from souverix.node.errors import AgentError, CommandRefused, UpdateFailed
from souverix.node.logs import EventLog
from souverix.node.storage.configuration import DEFAULT_NAME, Policy, check_document
from souverix.node.updates.records import RESTART, PayloadRef, Release, Target, Update
from souverix.node.updates.states import State
from souverix.node.updates.updater import MAX_REASON
from souverix.node.work.components import Components
from souverix.node.work.local_events import WARNING
from souverix.node.work.payloads import held_bytes
from souverix.node.work.reporter import Reporter
from souverix.node.work.sent_secrets import SentSecrets
from souverix.payloads.errors import (
    PayloadAbsent,
    PayloadError,
    PayloadPostponed,
    PayloadUnavailable,
)
from souverix.payloads.files import is_digest
from souverix.tasks import first_done
from souverix.trust.documents import Json, document_of, sha256_digest
from souverix.trust.secret_messages import desired_state_digest

CHECK_S = 30.0
"""Seconds between two checks whether the node still has its desired state."""

MAX_FETCH_PAUSE_S = 15.0
"""Longest pause before a command asks again for content that did not arrive. The first one is a second."""

MAX_STALL_S = 600.0
"""How long a command waits for the next byte of content while the node is linked. Later commands wait behind it."""

MAX_OUTAGE_S = 3600.0
"""The same while the node is cut off. It learns of no freeze meanwhile, and its maintenance window may end."""

MAX_NAME_BYTES = 128
"""Longest id of a policy, and longest version, in bytes, by the protocol."""

Output = dict[str, Json]

#: What is wanted of the node itself, or of one component.
Part = action_pb2.ResolvedConfig | action_pb2.ResolvedComponent

#: Brings a payload (its digest) into a directory. Raises PayloadError, OSError.
Fetch = Callable[[str, Path], Awaitable[object]]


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
        has_files = not self._components.main and (request.HasField("document") or request.policy)
        async with self._lock:
            refusal = self._admit_applications(request)
            known = self._targets(request, command)
            if not (known or has_files or any(e.updater for e in request.components.values())):
                raise UpdateFailed("this node has no component whose version could change")
            await self.secrets.wait_for(request)
            for target in known.values():
                self._check_secrets(target.config)
            if has_files:
                self._store_files(request)
            # No member of a group can begin without the content of the others.
            await _for_each(
                {name: each for name, each in known.items() if each.group}, self._fetched
            )
            await _for_each(known, self._update)
        if refusal:
            raise UpdateFailed(refusal)
        return self._output(request)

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
            restart = replace(base.without_terms(), command=f"{RESTART}{command}")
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
                        replaced = first_set(stop, self._received, timeout_s=None)
                        await first_done(self._reconcile(self._desired), replaced)
                except AgentError as error:
                    cause = str(error)
                    self._log.error("desired_state_not_applied", cause=cause)
                if cause and cause != last_cause:
                    events = self.reporter.events
                    events.emit("desired_state_not_applied", cause, severity=WARNING)
                last_cause = cause
            await first_set(stop, self._received, timeout_s=CHECK_S)

    async def _reconcile(self, desired: action_pb2.ResolvedConfig) -> None:
        """Brings the node to its desired state where it differs."""
        await self.secrets.take(desired)
        if not self._components.main:
            self._reconcile_files(desired)
        refusal = self._admit_applications(desired)
        targets = self._targets(desired)
        request = {name: targets.get(name, Target()) for name in self._components.names}
        await _for_each(request, self._set_target)
        if refusal:
            raise UpdateFailed(refusal)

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
        main, terms = self._components.main, request.terms
        wanted = targets_of(request, main, command)
        followed = {name: self._components.followed(name, wanted[name]) for name in sorted(wanted)}
        targets = {name: each for name, each in followed.items() if each is not None}
        named = dict.fromkeys(name or main for name in terms.components)
        group = tuple(name for name in named if name in targets and not targets[name].is_empty)
        for name in group if terms.attempt else ():
            targets[name] = replace(
                targets[name],
                attempt=terms.attempt,
                soak_s=max(0.0, terms.soak_time.ToMilliseconds() / 1000),
                group=group if len(group) > 1 else (),
            )
        return targets

    async def _set_target(self, name: str, target: Target) -> None:
        current = self._components.target(name)
        try:
            target = self._without_refused_version(name, target)
            self._await_secrets(name, target)
        except UpdateFailed:
            if not current.is_empty:
                self._components.set_target(name, Target())
            raise
        if target != current or self._components.lacks_content(name, target):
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

    def _reconcile_files(self, desired: action_pb2.ResolvedConfig) -> None:
        store, policy = self.reporter.configuration, _policy_of(desired)
        is_followed = store.last_applied()[0] == policy
        if desired.HasField("document"):
            name = _name_in(desired)
            if not (store.has(name, canonical_document(desired.document, name)) and is_followed):
                self._store_files(desired)
        elif policy is not None and not is_followed:
            self._store_files(desired)

    def _store_files(self, request: action_pb2.ResolvedConfig) -> None:
        """Stores a configuration and its policy as files, and reports them."""
        store, policy = self.reporter.configuration, _policy_of(request)
        now_us = self.reporter.clock.wall_us()
        if request.HasField("document"):
            name = _name_in(request)
            self._check_secrets(canonical_document(request.document, name).decode())
            store.apply(name, document_of(request.document), now_us, policy)
        elif policy is not None:
            store.follow(policy, now_us)
        output = self._output(request)
        name = str(output.get("config_name") or request.policy)
        self.reporter.events.emit("configuration_applied", name, output)
        self.reporter.report_actual_state()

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
            return replace(target, version="", payload="", release=None, no_way_back="")
        reason = f"version {target.version} is held back: {target.release.refusal}"
        refused = self._components.fetching.get(name)
        if refused is None or refused.target != target:
            now_us = self.reporter.clock.wall_us()
            self._components.fetching[name] = Update(
                target=target,
                previous=Target(),
                state=State.FAILED,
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
                reached = -len(missing), sum(held_bytes(each, directory) for each in missing)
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

    def _output(self, request: action_pb2.ResolvedConfig) -> Output:
        output: Output = {"apply_time": timestamp(self.reporter.clock.wall_us()).ToJsonString()}
        if request.HasField("document"):
            name = _name_in(request)
            canonical = canonical_document(request.document, name)
            output |= {"config_name": name, "config_hash": sha256_digest(canonical)}
        if request.policy:
            output |= {"policy": request.policy, "policy_version": request.policy_version}
        if request.target_version and self._components.main:
            output["version"] = request.target_version
        ignored = sorted(
            name
            for name, each in request.components.items()
            if not (each.updater or self._components.followed(name, Target()))
        )
        if ignored:
            output["ignored_components"] = [*ignored]
        return output


async def _for_each(
    targets: Mapping[str, Target], change: Callable[[str, Target], Awaitable[object]]
) -> None:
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


def check_apply_config(request: action_pb2.ResolvedConfig) -> None:
    """Raises CommandRefused if a configuration, policy or version cannot be applied by any node."""
    if not (_is_about_node(request) or request.components):
        raise CommandRefused("apply_config needs a document; an empty one is {}")
    parts: list[Part] = [request, *request.components.values()]
    for part in parts:
        if part.HasField("document"):
            canonical_document(part.document, _name_in(request))
    _check_names(request)


def _check_names(request: action_pb2.ResolvedConfig) -> None:
    """Raises CommandRefused if a name or version cannot be passed on to an updater, or names a file outside of its
    directory.
    """
    parts: list[Part] = [request, *request.components.values()]
    for text in (request.policy, request.policy_version, *(part.target_version for part in parts)):
        if len(text.encode()) > MAX_NAME_BYTES or not text.isprintable():
            raise CommandRefused(
                f"policies and versions have at most {MAX_NAME_BYTES} bytes each, all printable"
            )
    for part in parts:
        content = part.release.content
        named = filter(None, (part.payload_digest, part.release.digest, content.image_id))
        for digest in (*named, *(payload.digest for payload in content.payloads)):
            if not is_digest(digest):
                raise CommandRefused(f"{digest[:80]!r} is not a digest of a payload")


def canonical_document(document: Struct, name: str) -> bytes:
    """The canonical JSON of a document. Raises CommandRefused."""
    try:
        return check_document(name, document_of(document))
    except ValueError as error:
        raise CommandRefused(f"the document cannot be kept: {error}") from error


def targets_of(
    request: action_pb2.ResolvedConfig, main: str, command: str = ""
) -> dict[str, Target]:
    """What the components should be, by name. Raises CommandRefused.

    What is wanted of the node itself is for the main component, unless something is wanted of that by its name.
    """
    _check_names(request)
    parts: dict[str, Part] = {**request.components}
    if main and _is_about_node(request):
        parts.setdefault(main, request)
    name = _name_in(request)
    return {
        component: Target(
            version=part.target_version,
            payload=part.payload_digest,
            updater=getattr(part, "updater", ""),
            release=_release_in(part),
            no_way_back=part.release.no_way_back[:MAX_REASON],
            config=canonical_document(part.document, name).decode()
            if part.HasField("document")
            else "",
            config_name=name if part.HasField("document") else "",
            labels=dict(request.labels.values) if request.HasField("labels") else None,
            command=command,
            policy=request.policy,
            policy_version=request.policy_version,
        )
        for component, part in parts.items()
    }


def _release_in(part: Part) -> Release | None:
    if not part.HasField("release"):
        return None
    release = part.release
    return Release(
        digest=release.digest,
        image_id=release.content.image_id,
        payloads=tuple(
            PayloadRef(digest=payload.digest, size_bytes=payload.size_bytes)
            for payload in release.content.payloads
        ),
        platform_list=release.platform_list,
        signatures=tuple(base64.b64encode(document).decode() for document in release.signatures),
        content_required=release.content_required,
        refusal=release.refusal,
    )


def _is_about_node(request: action_pb2.ResolvedConfig) -> bool:
    return request.HasField("document") or bool(request.policy or request.target_version)


def _name_in(request: action_pb2.ResolvedConfig) -> str:
    return request.config_name or DEFAULT_NAME


def _policy_of(request: action_pb2.ResolvedConfig) -> Policy | None:
    return Policy(request.policy, request.policy_version) if request.policy else None
