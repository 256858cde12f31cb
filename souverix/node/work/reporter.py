"""Creates node state and host inventory reports, and queues them in the backlog whether or not the node is online."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from souverix.agent.v1 import nodelink_pb2
from souverix.known_good import extract_known_good_state
from souverix.node.clock import US_PER_S, Clock, timestamp, wait_for_any
from souverix.node.errors import StateUnavailable
from souverix.node.host.inventory import Host, ObservedInventory, change_digest, collect_inventory, evaluate_health
from souverix.node.host.packages import Blob
from souverix.node.logs import EventLog
from souverix.node.storage.backlog import Backlog
from souverix.node.storage.configuration import ConfigurationStore
from souverix.node.storage.identity import AgentIdentity
from souverix.node.work.components import Components
from souverix.node.work.local_events import LocalEvents
from souverix.node.work.reported_state import MIN_CLOCK_STEP_S, compute_fingerprint, find_new_components, needs_report
from souverix.node.work.script_catalog import build_catalog_blob
from souverix.trust.documents import document_to_struct
from souverix.v1 import node_pb2, script_pb2

INTERVAL_JITTER = 0.1
"""Random jitter, as a fraction of the interval, so that nodes that start together do not report together."""

MAX_STATE_BYTES = 240 * 1024
"""Maximum size of a reported state. Controllers reject reports above 252 KiB, which would block all later reports."""


@dataclass(eq=False)
class Reporter:
    """Creates one node's reports.

    An unchanged state is reported again after `max_report_age_s`. `on_append` is called after each report. `describe`
    lets other parts of the agent add to the reported state. `collected_logs` returns the blob of collected logs or
    None, and may block on disk I/O. `list_scripts` is None if the node allows no scripts.
    """

    host: Host
    identity: AgentIdentity
    backlog: Backlog
    configuration: ConfigurationStore
    #: The versions of the configured components that have no updater.
    unmanaged_versions: Mapping[str, str]
    clock: Clock
    random_source: Callable[[], float]
    on_append: Callable[[], None]
    components: Components
    max_report_age_s: float
    describe: Callable[[node_pb2.ActualState], None] = lambda state: None
    collected_logs: Callable[[], Blob | None] = lambda: None
    list_scripts: Callable[[], Awaitable[script_pb2.ScriptCatalog]] | None = None

    def __post_init__(self) -> None:
        self.events = LocalEvents(self.identity.node, self.backlog, self.clock, self.on_append)
        self._log = EventLog(self.identity.node)
        self._health = (node_pb2.RUNTIME_HEALTH_UNSPECIFIED, "")
        #: The free space in the last inventory that this process reported, by mount point.
        self._reported_free_bytes: dict[str, int] = {}
        self._report_requested = asyncio.Event()
        self._has_reconnected = False
        #: The result of `_clock_origin_s` at the last state check.
        self._seen_origin_s = self._clock_origin_s()
        #: Whether the node is being inspected.
        self.is_working = True

    async def run(self, stop: asyncio.Event, interval_s: float) -> None:
        """Inspects the node at startup, every `interval_s` and on request, until `stop` is set."""
        while not stop.is_set():
            has_reconnected, self._has_reconnected = self._has_reconnected, False
            self._report_requested.clear()
            self.is_working = True
            self.events.report_rejected()
            try:
                await self.report_inventory()
            except StateUnavailable as error:
                self._log.error("report_write_failed", cause=error)
            try:
                self.report_actual_state(force=has_reconnected)
            except StateUnavailable as error:
                self._log.error("report_write_failed", cause=error)
            self.is_working = False
            delay_s = interval_s * (1 + INTERVAL_JITTER * (2 * self.random_source() - 1))
            await wait_for_any(stop, self._report_requested, timeout_s=delay_s)

    def report_soon(self) -> None:
        """Triggers an inspection without waiting for the interval."""
        self._report_requested.set()

    def on_reconnected(self) -> None:
        """Triggers a report after a long outage, even if nothing has changed, or after a clock step.

        Upstream controllers learn only from events that the node is back. A host also often syncs its clock when its
        network returns, and its last report would otherwise keep showing clock skew.
        """
        if self.events.end_outage():
            self._has_reconnected = True
            self.report_soon()
        elif abs(self._clock_origin_s() - self._seen_origin_s) >= MIN_CLOCK_STEP_S:
            self.report_soon()

    def _clock_origin_s(self) -> float:
        """Returns the wall-clock time at which the monotonic clock was zero. It changes when the wall clock is set."""
        return self.clock.wall_us() / US_PER_S - self.clock.monotonic_s()

    async def report_inventory(self, *, force: bool = False) -> ObservedInventory:
        """Inspects the host, and reports its inventory if it changed or `force` is set. Raises StateUnavailable."""
        catalog = build_catalog_blob(await self.list_scripts()) if self.list_scripts else None
        observation = await asyncio.to_thread(self._observe, catalog)
        inventory = observation.inventory
        previous_health, self._health = self._health, evaluate_health(inventory)
        if self._health != previous_health:
            # The inventory must show the free space that explains the health, however small the change.
            self._reported_free_bytes.clear()
        digest = change_digest(inventory, self._reported_free_bytes)
        if force or digest != self.identity.get_reported_inventory():
            self._append(nodelink_pb2.Report(inventory=inventory), observation.chunks)
            self._report_firmware(inventory.firmware_version)
            self.identity.store_reported_inventory(change_digest(inventory), inventory.firmware_version)
            self._reported_free_bytes = {
                filesystem.mount_point: filesystem.available_bytes for filesystem in inventory.filesystems
            }
        return observation

    def _observe(self, catalog: Blob | None) -> ObservedInventory:
        observation = collect_inventory(self.host, self.clock.wall_us())
        for blob in (self.collected_logs(), catalog):
            if blob is not None:
                observation.inventory.blobs.append(blob.reference)
                observation.chunks.update(blob.chunks)
        return observation

    def _report_firmware(self, version: str) -> None:
        previous_version = self.identity.get_reported_firmware()
        if previous_version and version not in ("", previous_version):
            versions = {"version": version, "previous_version": previous_version}
            self.events.emit("firmware_updated", values=versions)

    def report_new_components(self) -> None:
        """Reports the state if the last report lacks a component. Raises StateUnavailable.

        Call this before connecting. The controller reads the backlog before it sends a desired state, and so cannot
        overwrite the component's configuration unseen.
        """
        components = self.components
        if names := find_new_components(components.names, self.identity.reported_state(), components.was_updated):
            # A configuration that the agent has merely stored was never applied to the component.
            self.configuration.declared_values.forget(names.intersection(self.configuration.names))
            self.report_actual_state()

    def report_actual_state(self, *, force: bool = False) -> None:
        """Reports the node's components and health if they changed or `force` is set. Raises StateUnavailable."""
        self._seen_origin_s = self._clock_origin_s()
        self.configuration.declared_values.mark_applied(self.components.has_reached)
        state = self._actual_state()
        self.configuration.declared_values.mark_configured(state)
        fingerprint = compute_fingerprint(state)
        if force or needs_report(fingerprint, self.identity.reported_state(), self.max_report_age_s):
            known_good = extract_known_good_state(state)
            if known_good is None and (known_good := self.identity.known_good()) is not None:
                state.last_known_good.CopyFrom(known_good)
            self._truncate(state)
            self._append(nodelink_pb2.Report(actual_state=state), {})
            self.identity.store_reported_state(fingerprint, known_good)

    def _actual_state(self) -> node_pb2.ActualState:
        health, reason = self._health
        state = node_pb2.ActualState(
            runtime=node_pb2.RuntimeState(health=health, health_reason=reason),
            report_time=timestamp(self.clock.wall_us()),
        )
        state.runtime.MergeFrom(self.host.runtime())
        self._describe_unmanaged(state)
        policy, applied_us = self.configuration.last_applied()
        if policy is not None and self.components.all_match_targets():
            state.policy, state.policy_version = policy.bundle, policy.version
        if applied_us is not None:
            state.last_applied_time.CopyFrom(timestamp(applied_us))
        self.components.describe(state)
        state.components.sort(key=lambda component: component.name)
        self.configuration.declared_values.describe(state)
        self.describe(state)
        return state

    def unmanaged_names(self) -> set[str]:
        """Returns the names of the components without an updater. Raises StateUnavailable."""
        return {*self.unmanaged_versions, *self.configuration.names} - {*self.components.names}

    def _describe_unmanaged(self, state: node_pb2.ActualState) -> None:
        """Adds the components that have no updater, and their stored configurations, to a state report."""
        state.stores_documents = not self.components.is_enabled
        for name in sorted(self.unmanaged_names()):
            version = self.unmanaged_versions.get(name, "")
            component = state.components.add(name=name, version=version, is_unmanaged=True)
            if name not in self.configuration.names:
                continue
            try:
                stored_config = self.configuration.read(name)
            except StateUnavailable as error:
                state.runtime.health = node_pb2.RUNTIME_HEALTH_DEGRADED
                state.runtime.health_reason = str(error)
                self._log.error("configuration_unreadable", cause=error)
            else:
                component.configuration.CopyFrom(document_to_struct(stored_config.document))
                component.config_hash = stored_config.digest

    def _truncate(self, state: node_pb2.ActualState) -> None:
        """Shrinks an oversized report: drops the largest configurations but not their hashes, then measured values."""
        size_bytes = state.ByteSize()
        if size_bytes <= MAX_STATE_BYTES:
            return
        for component in sorted(state.components, key=lambda component: -component.configuration.ByteSize()):
            if state.ByteSize() > MAX_STATE_BYTES:
                component.ClearField("configuration")
        if state.ByteSize() > MAX_STATE_BYTES:
            for component in state.components:
                component.ClearField("values")
        self._log.warning("report_truncated", size_bytes=size_bytes, left_bytes=state.ByteSize())

    def _append(self, report: nodelink_pb2.Report, chunks: Mapping[str, bytes]) -> None:
        report.time.CopyFrom(timestamp(self.clock.wall_us()))
        dropped_count = self.backlog.append(report, chunks)
        if dropped_count:
            self._log.warning("backlog_full", superseded=dropped_count, waiting=self.backlog.waiting)
        self.on_append()
