"""Tests real agents, a relay and a controller over high-latency and low-bandwidth links, using a virtual clock."""

import asyncio
import contextlib
import random
import zlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from controller.config.sections import AgentsSection, ConnectivitySection
from controller.nodelink.reports import get_inventory_chunk_digests
from federation.events.aspects import ACTUAL_STATE, INVENTORY, LINK_STATE
from souverix.agent.v1 import nodelink_pb2, nodelink_pb2_grpc
from souverix.fleetsim.host import SyntheticHost
from souverix.node.agent import Agent
from souverix.node.clock import Clock
from souverix.node.host.packages import Packages, PythonPackage
from souverix.node.link.dialling import DialPlan
from souverix.node.relay.server import MAX_CONCURRENT_UPLOADS, RelayServer
from souverix.node.relay.store import SCHEMA, RelayStore
from souverix.node.storage.backlog import Backlog
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.statedir import StateDir, open_database
from souverix.v1 import connectivity_pb2, node_pb2
from tests.support.builders.components import app, app_state
from tests.support.fakes.memory_controller import ROOT
from tests.support.fakes.slow_memory_link import SlowMemoryLink
from tests.unit.controller import agent_controllers
from tests.unit.controller.agent_controllers import ControllerDirectory, link_state
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.command_steps import SUCCEEDED, duration, issue_command, list_deliveries
from tests.unit.controller.nodelink.drift_steps import write_records
from tests.unit.node.agent_fixtures import agent_settings, state_report

THIN, FAR, FAST = (4_000, 0.6), (32_000, 5.0), (10_000_000, 0.001)
LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE
DELAYED = connectivity_pb2.CONNECTIVITY_MODE_DELAYED
AUTONOMOUS = connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS

#: The location of the slow link.
PLACES = ["direct", "above the relay", "below the relay"]


def noise(size_bytes: int, seed: int = 0) -> str:
    return random.Random(seed).randbytes(size_bytes // 2).hex()


class LargeHost(SyntheticHost):
    """A host whose list of packages takes over half a minute at 32 kbit/s."""

    def packages(self) -> Packages:
        return Packages((), tuple(PythonPackage(noise(200, n), "1") for n in range(600)))


@dataclass
class SlowLinkHarness:
    """A controller, a slow link, and the address that agents dial."""

    controller: Controller
    path: Path
    stack: contextlib.AsyncExitStack
    line: SlowMemoryLink
    address: str
    store: RelayStore | None = None
    modes: dict[str, list[int]] = field(default_factory=dict)

    def run(self, work: Callable[[asyncio.Event], Any]) -> None:
        stop = asyncio.Event()
        running = asyncio.create_task(work(stop))
        self.stack.push_async_callback(asyncio.wait_for, running, None)
        self.stack.callback(stop.set)

    def start_agent(
        self, node: str, host: type[SyntheticHost] = SyntheticHost, reports: tuple[nodelink_pb2.Report, ...] = ()
    ) -> Agent:
        state = StateDir.open(self.path / node)
        self.stack.callback(state.close)
        backlog = Backlog(state.database, AgentIdentity(state.database, node))
        for report in reports:
            backlog.append(report, {})
        chosen = replace(agent_settings(self.address), node=node, report_interval_s=3600.0, max_report_age_s=0.0)
        config = self.path / node / "config"
        agent = Agent(chosen, state.database, config, host(node, 1), Clock(), lambda: 0.5)
        self.run(agent.run)
        return agent

    async def start_relay(self, controller: str) -> str:
        database = open_database(self.path / "relay.db", SCHEMA, "reports")
        self.stack.callback(database.close)
        store = self.store = RelayStore(database, "relay-1")
        relay = RelayServer("relay-1", DialPlan([controller], lambda: 0.5), store, Clock(), None)
        server = grpc.aio.server()
        nodelink_pb2_grpc.add_NodeLinkServiceServicer_to_server(relay, server)
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        self.stack.push_async_callback(server.stop, None)
        self.run(relay.upstream.run)
        self.stack.callback(asyncio.create_task(relay.run()).cancel)
        return f"127.0.0.1:{port}"

    def note_modes(self, applied: Any) -> None:
        for key in applied.select_keys(LINK_STATE):
            node = key.subject.removeprefix("nodes/")
            self.modes.setdefault(node, []).append(link_state(self.controller, node).mode)

    async def until(self, is_done: Callable[[], Any], cut_every_s: int = 10_000) -> None:
        for second in range(1, 1_500):
            result = is_done()
            if await result if asyncio.iscoroutine(result) else result:
                return
            await self.controller.clock.advance(seconds=1)
            if second % cut_every_s == 0:
                self.line.reset()
        raise AssertionError(f"not done after {self.line.calls} calls: {self.modes}")

    async def configure(self, node: str, size_bytes: int, cut_every_s: int = 10_000) -> None:
        text = noise(size_bytes, size_bytes)
        override = node_pb2.DesiredState(components=app(configuration={"text": text}))
        await write_records(self.controller, f"nodes/{node}", desired_state=override)
        await self.until(lambda: self.reported_text(node) == text, cut_every_s)

    async def ping(self, node: str) -> None:
        command = await issue_command(self.controller, node, ttl=duration(3_600))

        async def has_succeeded() -> bool:
            return [delivery.state for delivery in await list_deliveries(self.controller, command.name)] == [SUCCEEDED]

        await self.until(has_succeeded)

    def reported_text(self, node: str) -> Any:
        return dict(app_state(self.controller.body(ROOT, f"nodes/{node}", ACTUAL_STATE)).configuration).get("text")

    def inventory(self, node: str) -> Any:
        return self.controller.body(ROOT, f"nodes/{node}", INVENTORY)


@pytest.fixture(autouse=True)
def _default_thresholds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent_controllers, "CONNECTIVITY", ConnectivitySection())


@contextlib.asynccontextmanager
async def site_with(path: Path, place: str, speed: tuple[float, float]) -> AsyncIterator[SlowLinkHarness]:
    directory = ControllerDirectory(
        path / "controller", enrollment="open", heartbeat_interval_s=AgentsSection().heartbeat_interval_s
    )
    async with directory.serve() as controller, contextlib.AsyncExitStack() as stack:
        line = SlowMemoryLink(controller.address, *speed)
        site = SlowLinkHarness(controller, path, stack, line, line.address)
        if place == "above the relay":
            site.address = await site.start_relay(line.address)
        elif place == "below the relay":
            site.line = SlowMemoryLink(await site.start_relay(controller.address), *speed)
            site.address = site.line.address
        stack.enter_context(controller.replica.changes.listen(site.note_modes))
        yield site


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(("speed", "cut_every_s"), [(THIN, 30), (FAR, 45)])
async def test_large_frames_resume_across_repeated_disconnects(
    tmp_path: Path, place: str, speed: tuple[float, float], cut_every_s: int
) -> None:
    async with site_with(tmp_path, place, speed) as site:
        large = state_report("large")
        app_state(large.actual_state).configuration.update({"text": noise(130_000, 1)})
        reports = (*(state_report(noise(60, n)) for n in range(50)), large)
        site.start_agent("n1", LargeHost, reports)
        await site.until(lambda: site.inventory("n1"), cut_every_s)
        inventory = site.inventory("n1")
        blobs = site.controller.host.node_links.link_manager.blobs
        assert await blobs.missing(get_inventory_chunk_digests(inventory)) == []
        assert AUTONOMOUS not in site.modes["n1"]
        await site.configure("n1", 60_000, cut_every_s)
        new_bytes = sum(report.ByteSize() for report in reports) + 2 * 60_000
        for digest in get_inventory_chunk_digests(inventory):
            new_bytes += len(zlib.compress(await blobs.get(digest) or b""))
        assert site.line.calls > 1
        assert new_bytes >= 0.7 * site.line.sent_bytes
        true, false = (LIVE, DELAYED) if speed is THIN else (DELAYED, LIVE)
        assert true in site.modes["n1"]
        assert false not in site.modes["n1"]


@pytest.mark.parametrize("place", PLACES)
async def test_links_survive_a_bandwidth_drop(tmp_path: Path, place: str) -> None:
    async with site_with(tmp_path, place, FAST) as site:
        nodes = ["n1", "n2"] if place == "above the relay" else ["n1"]
        for node in nodes:
            site.start_agent(node, LargeHost)
        await site.until(lambda: all(map(site.inventory, nodes)))
        await site.configure("n1", 60_000)
        links = list(site.controller.host.node_links.links)
        site.line.bytes_per_s, site.line.round_trip_s = THIN
        await site.configure("n1", 180_000)
        await site.controller.clock.advance(seconds=120)
        assert [link.end_reason for link in links] == [None] * len(nodes)


@pytest.mark.parametrize("place", PLACES)
async def test_a_result_does_not_wait_for_the_first_inventory(tmp_path: Path, place: str) -> None:
    async with site_with(tmp_path, place, THIN) as site:
        await site.controller.clock.advance(seconds=10)  # The relay connects.
        site.start_agent("n1", LargeHost)
        await site.until(lambda: site.line.sent_bytes > 15_000)
        await site.ping("n1")
        assert site.line.sent_bytes < 60_000, "the first chunk was still on its way"
        await site.until(lambda: site.inventory("n1"))


async def test_large_frames_from_one_node_do_not_block_others_on_its_relay(tmp_path: Path) -> None:
    async with site_with(tmp_path, "above the relay", THIN) as site:
        site.start_agent("n2")
        await site.until(lambda: site.inventory("n2"))
        link = site.controller.host.node_links.links.get("n2")
        site.start_agent("n1", LargeHost)
        await site.controller.clock.advance(seconds=20)
        await site.ping("n2")
        assert site.inventory("n1") is None
        await site.until(lambda: site.inventory("n1"))
        assert link is not None
        assert link.is_open


@pytest.mark.parametrize("place", PLACES)
async def test_dead_peer_on_a_fast_link_is_detected_after_the_base_timeout(tmp_path: Path, place: str) -> None:
    async with site_with(tmp_path, place, FAST) as site:
        site.start_agent("n1", LargeHost)
        await site.until(lambda: site.inventory("n1"))
        [link] = links = site.controller.host.node_links.links
        calls, site.line.round_trip_s = site.line.calls, 10_000.0
        await site.controller.clock.advance(seconds=links.timing.leader_silence_s + 1)
        assert site.line.calls > calls
        await site.controller.clock.advance(seconds=2 * links.timing.interval_s)
        assert not link.is_open


async def test_high_latency_nodes_do_not_wait_for_the_relay_to_drain_its_buffer(tmp_path: Path) -> None:
    async with site_with(tmp_path, "above the relay", FAR) as site:
        nodes, store = [f"n{number}" for number in range(3 * MAX_CONCURRENT_UPLOADS)], site.store
        assert store is not None
        agents = [site.start_agent(node) for node in nodes]
        await site.until(lambda: all(map(site.inventory, nodes)))
        site.line.cut()
        site.line.reset()
        for agent in agents:
            agent.report()
        await site.until(lambda: len(store.get_stored_batches()) == len(nodes))
        site.line.heal()
        await site.until(lambda: len(store.get_stored_batches()) < len(nodes))
        await site.controller.clock.advance(seconds=1.9 * site.line.round_trip_s)
        assert len(site.controller.host.node_links.links) >= len(nodes) - MAX_CONCURRENT_UPLOADS
        await site.until(lambda: not store.get_stored_batches())
