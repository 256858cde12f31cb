"""Delivers commands to an agent's command handler and collects the results."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from souverix.agent.v1 import nodelink_pb2
from souverix.fleetsim.host import SyntheticHost
from souverix.node.scripts.runner import Scripts
from souverix.node.settings import DecommissioningSettings, Settings
from souverix.node.storage.backlog import Backlog
from souverix.node.storage.configuration import ConfigurationStore
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.ledger import Ledger
from souverix.node.updates.declaration import ScriptSettings
from souverix.node.work.actions import Workers
from souverix.node.work.applier import Applier
from souverix.node.work.collected_logs import CollectedLogs
from souverix.node.work.commands import Commands
from souverix.node.work.components import Components
from souverix.node.work.decommissioning import DecommissionHooks
from souverix.node.work.payloads import fetch
from souverix.node.work.reporter import Reporter
from souverix.payloads.download import download
from souverix.v1 import command_pb2, node_pb2
from tests.unit.node.agent_fixtures import NODE, ManualClock, open_database
from tools.lab.waiting import until


class CommandHarness:
    """A command handler with its dependencies, and the IDs of the finished commands."""

    def __init__(self, path: Path) -> None:
        store = open_database(path)
        identity = AgentIdentity(store, NODE)
        self.time = ManualClock()
        clock = self.time.clock()
        configuration = ConfigurationStore(path / "config", store, NODE)
        components = Components(path, {})
        self.backlog = Backlog(store, identity)
        self.log = path / "gateway.log"
        logs = CollectedLogs([str(self.log)], path)
        self.script_directory = path.with_name(f"{path.name}-scripts")
        scripts = Scripts(Settings(scripts=ScriptSettings(directories=(str(self.script_directory),))), path)
        reporter = Reporter(
            SyntheticHost(NODE, 1),
            identity,
            self.backlog,
            configuration,
            unmanaged_versions={},
            clock=clock,
            random_source=lambda: 0.5,
            on_append=lambda: None,
            components=components,
            max_report_age_s=3600.0,
            collected_logs=logs.read_archive,
        )
        applier = Applier(
            reporter, components, partial(fetch, source=partial(download, (), lambda: None)), lambda: True
        )
        self.finished: list[str] = []
        self.ledger = Ledger(store, NODE)
        programs = DecommissionHooks(DecommissioningSettings(), path, NODE)
        self.restarts = 0
        workers = Workers(applier, programs, scripts, logs, self.restart)
        self.commands = Commands(self.ledger, workers, self._on_result)

    def _on_result(self, command_id: str) -> None:
        result = self.commands.get_result(command_id)
        if result is not None and result.state != command_pb2.DELIVERY_STATE_DISPATCHED:
            self.finished.append(command_id)

    async def restart_agent(self) -> None:
        """Replaces the command handler, as a restart of the agent does."""
        self.commands = Commands(self.ledger, self.commands.workers, self._on_result)
        await self.commands.recover()

    def restart(self) -> None:
        self.restarts += 1

    def reported(self) -> node_pb2.ActualState:
        """The newest report of the actual state."""
        reports = [self.backlog.next_after(number) for number in range(self.backlog.waiting)]
        states = [report.actual_state for report in reports if report and report.HasField("actual_state")]
        return states[-1]

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        stop = asyncio.Event()
        work = asyncio.create_task(self.commands.run(stop))
        try:
            yield
        finally:
            stop.set()
            await work

    async def result_of(self, frame: nodelink_pb2.CommandFrame) -> nodelink_pb2.CommandResult:
        async with self.working():
            self.commands.receive(frame)
            await until(lambda: frame.command_id in self.finished)
        result = self.commands.get_result(frame.command_id)
        assert result is not None
        return result


@pytest.fixture
def harness(tmp_path: Path) -> CommandHarness:
    return CommandHarness(tmp_path)
