"""Rules for when the agent sends a report."""

import asyncio
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from souverix.fleetsim.host import SyntheticHost
from souverix.node.clock import US_PER_S, duration
from souverix.node.storage.backlog import Backlog
from souverix.node.storage.configuration import ConfigurationStore
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.statedir import Database
from souverix.node.work.components import Components
from souverix.node.work.reporter import Reporter
from souverix.v1 import node_pb2, observation_pb2
from tests.unit.node.agent_fixtures import NODE, ManualClock, open_database
from tools.lab.waiting import until

DAY_S = 86_400
UPTIME_S = 1000.0


class Machine(SyntheticHost):
    """A host that can be updated, and whose clock can be set."""

    firmware_version = "1.0"
    started_s = -UPTIME_S
    free_pct = 50.0

    def __init__(self, clock: ManualClock) -> None:
        super().__init__(NODE, 1)
        self._clock, self._begun_s = clock, clock.monotonic_s

    def inventory(self) -> observation_pb2.Inventory:
        """See `Host`."""
        found = super().inventory()
        found.firmware_version = self.firmware_version
        for filesystem in found.filesystems:
            filesystem.available_bytes = int(filesystem.capacity_bytes * self.free_pct / 100)
        return found

    def runtime(self) -> node_pb2.RuntimeState:
        """See `Host`."""
        return node_pb2.RuntimeState(uptime=duration(self._clock.monotonic_s - self._begun_s - self.started_s))


@dataclass
class ReporterHarness:
    """A node with a reporter, and inputs that a test can change."""

    path: Path
    store: Database
    clock: ManualClock = field(default_factory=ManualClock)
    state: node_pb2.ActualState = field(default_factory=node_pb2.ActualState)

    def __post_init__(self) -> None:
        self.machine = Machine(self.clock)
        self.restart()

    def restart(self) -> None:
        """Restarts the agent."""
        self.identity = AgentIdentity(self.store, NODE)
        self.backlog = Backlog(self.store, self.identity)
        self.reporter = Reporter(
            self.machine,
            self.identity,
            self.backlog,
            ConfigurationStore(self.path / "config", self.store, NODE),
            unmanaged_versions={},
            clock=self.clock.clock(),
            random_source=lambda: 0.5,
            on_append=lambda: None,
            components=Components(self.path, {}),
            max_report_age_s=DAY_S,
            describe=lambda state: state.MergeFrom(self.state),
        )

    def passes(self, seconds: float) -> None:
        """Advances time."""
        self.clock.monotonic_s += seconds
        self.clock.wall_us += round(seconds * US_PER_S)

    def states_waiting(self) -> int:
        """Returns the number of state reports in the backlog."""
        return self.store.query_int("SELECT COUNT(*) FROM report WHERE kind = 'actual_state'")

    def reports(self) -> bool:
        """Inspects the node, and returns whether its state was reported."""
        before = self.backlog.waiting
        self.reporter.report_actual_state()
        return self.backlog.waiting > before


@pytest.fixture
def node(tmp_path: Path) -> ReporterHarness:
    return ReporterHarness(tmp_path, open_database(tmp_path))


def test_an_unchanged_state_is_reported_again_only_after_a_long_time(node: ReporterHarness) -> None:
    assert node.reports()
    for _ in range(9):
        node.passes(DAY_S / 10)
        assert not node.reports()
        node.restart()
    node.passes(DAY_S / 10)
    assert node.reports()
    assert not node.reports()


def test_each_significant_change_is_reported_once(node: ReporterHarness) -> None:
    component = node.state.components.add(name="gateway")
    assert node.reports()
    component.values["sessions"] = "1"
    assert node.reports()
    component.health = node_pb2.RUNTIME_HEALTH_FAILED
    assert node.reports()
    node.state.relay.missing_payloads.add(digest="sha256:1")
    assert node.reports()
    assert not node.reports()


def test_small_fluctuations_are_reported_when_they_accumulate(node: ReporterHarness) -> None:
    node.state.runtime.battery_pct = 100
    node.state.link_quality.bandwidth_kbps = 1000
    node.state.link_quality.loss_pct = 0.5
    assert node.reports()
    received = []
    for _ in range(10):
        node.state.runtime.battery_pct -= 1
        node.state.link_quality.bandwidth_kbps += 5
        node.state.link_quality.loss_pct = 2.0 - node.state.link_quality.loss_pct
        received.append(node.reports())
    assert received == [False] * 4 + [True] + [False] * 4 + [True]
    node.state.link_quality.loss_pct = 20.0
    assert node.reports()
    node.state.runtime.ClearField("battery_pct")
    assert node.reports()


def test_reboots_and_clock_changes_are_reported(node: ReporterHarness) -> None:
    assert node.reports()
    node.passes(3600)
    node.machine.started_s += 3600
    assert node.reports()
    node.clock.wall_us -= 365 * DAY_S * US_PER_S
    assert node.reports()
    node.clock.wall_us += 10 * US_PER_S
    assert not node.reports()


async def test_free_space_that_hovers_is_reported_only_if_it_changes_the_health(node: ReporterHarness) -> None:
    reported = []
    for free_pct in (30.1, 29.9, 30.2, 29.5, 29.0, 27.0, 5.1, 4.9, 4.8, 5.2):
        node.machine.free_pct, before = free_pct, node.backlog.waiting
        await node.reporter.report_inventory()
        if node.backlog.waiting > before:
            reported.append(free_pct)
    assert reported == [30.1, 29.0, 5.1, 4.9, 5.2]


async def test_everything_is_reported_again_when_the_controller_has_lost_reports(node: ReporterHarness) -> None:
    await node.reporter.report_inventory()
    assert node.reports()
    assert not node.reports()
    node.backlog.reset_sequence()
    node.restart()
    before = node.backlog.waiting
    await node.reporter.report_inventory()
    assert node.reports()
    assert node.backlog.waiting == before + 2


async def test_report_is_sent_after_a_long_disconnection(node: ReporterHarness) -> None:
    stop = asyncio.Event()
    running = asyncio.create_task(node.reporter.run(stop, 3600.0))
    await until(lambda: node.states_waiting() == 1)
    node.reporter.events.start_outage("silence")
    node.passes(3600)
    node.reporter.on_reconnected()
    await until(lambda: node.states_waiting() == 2)
    stop.set()
    await running


async def test_offline_clock_change_is_reported_on_connect(node: ReporterHarness) -> None:
    stop = asyncio.Event()
    looking = asyncio.create_task(node.reporter.run(stop, DAY_S))
    await until(lambda: node.states_waiting() == 1, "the first report")
    node.clock.wall_us += 3600 * US_PER_S
    node.reporter.on_reconnected()
    await until(lambda: node.states_waiting() == 2, "a report with the right time")
    stop.set()
    await looking


async def test_new_firmware_is_reported_once_even_across_a_restart(node: ReporterHarness) -> None:
    async def start() -> None:
        node.restart()
        await node.reporter.report_inventory(force=True)

    await start()
    assert node.backlog.count_pending_events().total() == 0
    node.machine.firmware_version = "1.1"
    await start()
    await start()
    reports = [node.backlog.next_after(number) for number in range(node.backlog.waiting)]
    [event] = [report.local_event for report in reports if report and report.HasField("local_event")]
    assert (event.type, dict(event.values)) == ("firmware_updated", {"version": "1.1", "previous_version": "1.0"})
