"""Agents, hosts and clocks for tests of the node agent."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.agent.v1 import action_pb2, nodelink_pb2
from souverix.fleetsim.host import SyntheticHost
from souverix.node.agent import Agent
from souverix.node.clock import Clock
from souverix.node.settings import Settings
from souverix.node.storage.statedir import Database, StateDir
from souverix.v1 import command_pb2, node_pb2, observation_pb2
from tests.support.builders.components import APP, Document, running_app

NODE = "edge-7"

#: Resources to close after the current test.
AFTER_TEST = ExitStack()

NOW_US = 1_800_000_000_000_000
LATER_US = NOW_US + 60_000_000


@dataclass
class ManualClock:
    """A clock that tests set."""

    monotonic_s: float = 100.0
    wall_us: int = NOW_US

    def clock(self) -> Clock:
        return Clock(monotonic_s=lambda: self.monotonic_s, wall_us=lambda: self.wall_us)


def open_database(path: Path) -> Database:
    return AFTER_TEST.enter_context(closing(StateDir.open(path))).database


def agent_settings(*addresses: str) -> Settings:
    return Settings(
        node=NODE,
        controllers=addresses,
        heartbeat_s=0.2,
        report_interval_s=3600.0,
        software_version="souverix-rempart-1.4.7",
    )


@asynccontextmanager
async def running_agent(
    path: Path,
    *addresses: str,
    report_interval_s: float = 3600.0,
    max_report_age_s: float = 3600.0,
    host: SyntheticHost | None = None,
    measured_files: tuple[str, ...] = (),
    event_socket: str = "",
    **more: Any,
) -> AsyncIterator[Database]:
    """Runs an agent of NODE with the state directory `path`, and returns its database.

    By default its host has just started. `more` are further arguments of `Agent`.
    """
    state = StateDir.open(path)
    stop = asyncio.Event()
    chosen = replace(
        agent_settings(*addresses),
        report_interval_s=report_interval_s,
        max_report_age_s=max_report_age_s,
        measured_files=measured_files,
        event_socket=event_socket,
    )
    agent = Agent(chosen, state.database, path / "config", host or SyntheticHost(NODE, 1), Clock(), lambda: 0.0, **more)
    running = asyncio.create_task(agent.run(stop))
    try:
        yield state.database
    finally:
        stop.set()
        try:
            async with asyncio.timeout(60):
                await running
        finally:
            state.close()


def command_frame(
    command_id: str, *, at_most_once: bool = False, expire_us: int = LATER_US, left_us: int = 60_000_000, **action: Any
) -> nodelink_pb2.CommandFrame:
    """Returns a command frame, sent a given time before it expires. By default it is a ping."""
    expire_time, send_time = Timestamp(), Timestamp()
    expire_time.FromMicroseconds(expire_us)
    send_time.FromMicroseconds(expire_us - left_us)
    semantics = (
        command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE if at_most_once else command_pb2.DELIVERY_SEMANTICS_AT_LEAST_ONCE
    )
    return nodelink_pb2.CommandFrame(
        command_id=command_id,
        action=action_pb2.ResolvedAction(**(action or {"ping": command_pb2.Ping(payload="hello")})),
        semantics=semantics,
        expire_time=expire_time,
        send_time=send_time,
        attempt=1,
    )


def state_report(version: str) -> nodelink_pb2.Report:
    return nodelink_pb2.Report(actual_state=node_pb2.ActualState(components=running_app(version)))


def inventory_report(hostname: str) -> nodelink_pb2.Report:
    return nodelink_pb2.Report(inventory=observation_pb2.Inventory(hostname=hostname))


def config_only_spec(document: Document, name: str = APP) -> action_pb2.ResolvedConfig:
    """Returns a spec with only the configuration of one component."""
    spec = action_pb2.ResolvedConfig()
    spec.components[name].document.update(dict(document.items()))
    spec.components[name].document.SetInParent()
    return spec
