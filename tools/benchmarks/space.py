"""Benchmark: the yearly log growth that the reports of a 1,000-node zone cause.

Real agents inspect their hosts every 30 seconds, and a real zone and region store their reports. The agents' clock is
accelerated, so that one day for a sample of nodes takes a minute. The run ends early once there are enough reports to
determine their size. Each inspection waits for its report's acknowledgement, so each report has its own commit, as it
would at a steady 33 reports per second. On average, a node has a new component measurement every four hours.

The result counts the keys and values of the commits in etcd, before compression and without etcd's own overhead. It
does not depend on CPU or disk speed, so one run is enough. The baseline is a plain etcd with one key per inspection.
"""

import asyncio
import random
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc

from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd.client import Etcd, prefix_end
from controller.eventlog.etcd_layout import KeyLayout
from souverix.fleetsim.host import SyntheticHost
from souverix.internal.v1 import event_pb2
from souverix.node.agent import Agent
from souverix.node.clock import US_PER_S, Clock, duration
from souverix.node.settings import Settings
from souverix.node.storage.statedir import Database, open_in_memory
from souverix.v1 import controller_pb2, lifecycle_pb2, node_pb2
from tools.benchmarks.deployment import BenchmarkFederation
from tools.benchmarks.raw_etcd import BareEtcds, put_rate
from tools.benchmarks.report import build_report, print_progress, rounded
from tools.benchmarks.workload import actual_state
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.stubs import Stub
from tools.lab.waiting import until

REGION, ZONE = "region-a", "edge-zone-a1"

#: The size of the modeled zone. A sample of its nodes is simulated, for a day or up to a report limit.
NODES = 1_000
SIMULATED_NODES = 5
SIMULATED_S = 86_400
ENOUGH_REPORTS = 1_000
YEAR_S = 365 * 86_400

LOOK_S = 30

#: Average time between two changes of a node.
CHANGE_S = 4 * 3600

#: Real seconds until a report is acknowledged, or has reached the region.
TIMEOUT_S = 60.0

#: One hour of the agents' clock, in real seconds.
GAUGE_INTERVAL_S = 2.5

#: Keys read at a time.
PAGE = 500


class SimulatedDate:
    """The simulated nodes' wall clock. It ends at the present, because a future time would count as clock skew."""

    def __init__(self) -> None:
        self.now_us = time.time_ns() // 1000 - SIMULATED_S * US_PER_S


class Node(SyntheticHost):
    """A simulated host, and what its agent reports."""

    def __init__(self, name: str, address: str, database: Database, date: SimulatedDate) -> None:
        super().__init__(name, 1)
        self._date, self._started_us = date, date.now_us - 30 * 86_400 * US_PER_S
        self._chance = random.Random(name)
        self._state = actual_state(self._chance, 0)
        self._state.ClearField("runtime")
        self._state.ClearField("report_time")
        self.name, self.sessions = name, 0
        #: The result of each inspection, as an event.
        self.found: list[bytes] = []
        self.agent = Agent(
            Settings(node=name, controllers=(address,), report_interval_s=86_400.0),
            database,
            Path(tempfile.gettempdir()) / "no-configuration",
            self,
            Clock(wall_us=lambda: date.now_us),
            self._chance.random,
            self._describe,
        )

    def runtime(self) -> node_pb2.RuntimeState:
        """See `Host`."""
        return node_pb2.RuntimeState(uptime=duration((self._date.now_us - self._started_us) / US_PER_S))

    def look(self) -> None:
        """Inspects the host once, and occasionally finds a change."""
        self.sessions += self._chance.random() < LOOK_S / CHANGE_S
        self.agent.report()

    def _describe(self, state: node_pb2.ActualState) -> None:
        state.MergeFrom(self._state)
        state.components.add(name="gateway", values={"sessions": str(self.sessions)})
        event = event_pb2.Event(subject=f"nodes/{self.name}", principal=f"node:{self.name}", actual_state=state)
        self.found.append(event.SerializeToString())


def run() -> dict[str, Any]:
    """Returns the report: the yearly growth of the zone's log in gigabytes, and that of the region's."""
    plans = [DomainPlan(REGION, kind="region", level="regional"), DomainPlan(ZONE, parent=REGION)]
    with (
        tempfile.TemporaryDirectory(prefix="souverix-space-") as path,
        BenchmarkFederation(Path(path) / "federation", plans, setup=Setup.PLAINTEXT) as federation,
        BareEtcds(Path(path) / "bare", ["bare"]) as bare,
    ):
        federation.configure(ZONE, f"agents.gauge_interval_s = {GAUGE_INTERVAL_S}")
        federation.start_all()
        return asyncio.run(_measure(federation, bare.endpoint("bare")))


async def _measure(federation: LocalFederation, bare: str) -> dict[str, Any]:
    date, database = SimulatedDate(), open_in_memory()
    address = federation.address(ZONE)
    nodes = [Node(f"{ZONE}-n{n}", address, database, date) for n in range(1, SIMULATED_NODES + 1)]
    async with (
        grpc.aio.insecure_channel(address) as zone,
        grpc.aio.insecure_channel(federation.address(REGION)) as region,
        _running(nodes),
    ):
        stubs = {ZONE: Stub(zone), REGION: Stub(region)}
        await until(lambda: _are_active(stubs[REGION], nodes), "the nodes are active")
        begin, reports = [await _end(stub) for stub in stubs.values()], _count_reports(database)
        changes = sum(node.sessions for node in nodes)
        for node in nodes:
            node.found.clear()
        lasted_s = await _simulate_day(nodes, date, database, reports + ENOUGH_REPORTS)
        for node in nodes:
            node.sessions += 1
            node.agent.report()
        await until(lambda: _has_latest_reports(stubs[REGION], nodes), "the region knows all reports")
        end = [await _end(stub) for stub in stubs.values()]
        reports = _count_reports(database) - reports
        changes = sum(node.sessions for node in nodes) - changes
    sizes = [
        await _log_bytes(federation, domain, *between)
        for domain, between in zip(stubs, zip(begin, end, strict=True), strict=True)
    ]
    looks = [event for node in nodes for event in node.found]
    await put_rate(bare, looks, 64)
    plain = await _stored_bytes(bare, b"put/", prefix_end(b"put/"), len(looks))
    print_progress(f"space: {len(looks)} looks found {changes} changes, and made {reports} reports")

    def gb_a_year(size_bytes: int) -> float:
        return size_bytes * (NODES / SIMULATED_NODES) * (YEAR_S / lasted_s) / 1e9

    return build_report(
        "space",
        "GB a year",
        [gb_a_year(sizes[0])],
        {"one key for each look in etcd": [gb_a_year(plain)]},
        region_gb=rounded(gb_a_year(sizes[1])),
        looks=len(looks),
        changes=changes,
        reports=reports,
    )


@asynccontextmanager
async def _running(nodes: Sequence[Node]) -> AsyncIterator[None]:
    stop = asyncio.Event()
    running = [asyncio.create_task(node.agent.run(stop)) for node in nodes]
    try:
        yield
    finally:
        stop.set()
        await asyncio.gather(*running)


async def _simulate_day(nodes: Sequence[Node], date: SimulatedDate, database: Database, most: int) -> int:
    """Simulates a day, or stops early at report number `most`. Returns the simulated seconds."""
    for number in range(SIMULATED_S // LOOK_S):
        if _count_reports(database) >= most:
            return number * LOOK_S
        for node in nodes:
            date.now_us += LOOK_S * US_PER_S // len(nodes)
            node.look()
            # Yields to the agents' links.
            await asyncio.sleep(0)
            end_s = time.monotonic() + TIMEOUT_S
            while database.query_int("SELECT COUNT(*) FROM report"):
                if time.monotonic() > end_s:
                    raise TimeoutError(f"a report of {node.name} was not acknowledged")
                await asyncio.sleep(0.001)
    return SIMULATED_S


async def _are_active(region: Stub, nodes: Sequence[Node]) -> bool:
    phases = [node.lifecycle.phase for node in await _listed(region)]
    return phases == [lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE] * len(nodes)


async def _has_latest_reports(region: Stub, nodes: Sequence[Node]) -> bool:
    sessions = {twin.id: twin.actual_state.components[0].values["sessions"] for twin in await _listed(region)}
    return sessions == {node.name: str(node.sessions) for node in nodes}


async def _listed(region: Stub) -> Sequence[node_pb2.Node]:
    request = node_pb2.ListNodesRequest(domain=ZONE, include_subtree=True, view=node_pb2.NODE_VIEW_FULL)
    nodes: Sequence[node_pb2.Node] = (await region.ListNodes(request)).nodes
    return nodes


async def _end(stub: Stub) -> int:
    """Returns the offset of a log's next commit."""
    return int((await stub.GetStatus(controller_pb2.GetStatusRequest())).next_offset)


def _count_reports(database: Database) -> int:
    """Returns how many reports were sent so far."""
    return database.query_int("SELECT SUM(numbered) FROM node")


async def _log_bytes(federation: LocalFederation, domain: str, begin: int, end: int) -> int:
    """Returns the size of the commits in a half-open offset range."""
    layout = KeyLayout(federation.log_prefix(domain))
    first, last = layout.commit_key(begin), layout.commit_key(end)
    return await _stored_bytes(federation.etcd_endpoint(domain), first, last, end - begin)


async def _stored_bytes(endpoint: str, first: bytes, end: bytes, count: int) -> int:
    """Returns the size of `count` keys with their values. Raises `RuntimeError` if there are more or fewer."""
    size = key_count = 0
    async with Etcd(EtcdAccess([endpoint])) as etcd:
        while page := (await etcd.range(first, end, limit=PAGE)).kvs:
            size += sum(len(entry.key) + len(entry.value) for entry in page)
            key_count += len(page)
            first = page[-1].key + b"\0"
    if key_count != count:
        raise RuntimeError(f"{endpoint} holds {key_count} of {count} keys")
    return size
