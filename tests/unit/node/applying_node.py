"""A node's applier, with scripted components."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from souverix.agent.v1 import action_pb2
from souverix.fleetsim.host import SyntheticHost
from souverix.node.clock import wait_for_any
from souverix.node.storage.backlog import Backlog
from souverix.node.storage.configuration import ConfigurationStore
from souverix.node.storage.identity import AgentIdentity
from souverix.node.updates.declaration import ComponentSettings
from souverix.node.updates.records import ComponentRecord, Measurement, write_record
from souverix.node.work.applier import Applier
from souverix.node.work.components import Components
from souverix.node.work.reporter import Reporter
from souverix.payloads.errors import PayloadError
from souverix.v1 import node_pb2
from tests.unit.node.agent_fixtures import NODE, ManualClock, open_database
from tools.lab.waiting import until

SLOW, QUICK = (f"sha256:{letter * 64}" for letter in "ab")


class Node:
    """A node that never receives one of its two payloads."""

    def __init__(self, path: Path, *others: str) -> None:
        store = open_database(path)
        identity = AgentIdentity(store, NODE)
        self.components = Components(path, dict.fromkeys(("gateway", *others), ComponentSettings(updater="files")))
        self.backlog = Backlog(store, identity)
        reporter = Reporter(
            SyntheticHost(NODE, 1),
            identity,
            self.backlog,
            ConfigurationStore(path / "config", store, NODE),
            unmanaged_versions={},
            clock=ManualClock().clock(),
            random_source=lambda: 0.5,
            on_append=lambda: None,
            components=self.components,
            max_report_age_s=3600.0,
        )
        self.applier = Applier(reporter, self.components, self._fetch, lambda: self.is_linked)
        self.is_linked = True
        self.error: PayloadError | None = None
        self.fails_after_s = 0.0
        self.asked: list[str] = []

    async def _fetch(self, digest: str, directory: Path) -> None:
        self.asked.append(digest)
        if self.error:
            await wait_for_any(asyncio.Event(), timeout_s=self.fails_after_s)
            raise self.error
        if digest == SLOW:
            await asyncio.Event().wait()

    async def deliver(self, desired: action_pb2.ResolvedConfig) -> None:
        """Delivers a desired state to the applier."""
        self.applier.receive(desired)
        async with self.running():
            await until(lambda: not self.applier.is_working)

    def report(self, **measured: Measurement) -> node_pb2.ActualState:
        """Returns the node's report after these components were inspected."""
        for name, measurement in measured.items():
            directory = self.components.payload_directory(name).parent
            directory.mkdir(parents=True, exist_ok=True)
            write_record(directory, ComponentRecord(measured=measurement))
        states: list[node_pb2.ActualState] = []
        self.applier.reporter.describe = states.append
        self.applier.reporter.report_actual_state(force=True)
        return states[0]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        stop = asyncio.Event()
        work = asyncio.create_task(self.applier.run(stop))
        try:
            yield
        finally:
            stop.set()
            await work


def gateway_config(version: str, digest: str) -> action_pb2.ResolvedConfig:
    gateway = action_pb2.ResolvedComponent(target_version=version, payload_digest=digest)
    return action_pb2.ResolvedConfig(components={"gateway": gateway})
