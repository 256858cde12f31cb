"""A simulated fleet in one process. Its agents are real (protocol, backlog, ledger); hosts and faults are simulated."""

import asyncio
import resource
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from copy import deepcopy
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from secrets import SystemRandom

from souverix.fleetsim.calls import SharedConnections, SimulatedRelay
from souverix.fleetsim.certificates import SimulatedCertificates
from souverix.fleetsim.faults import LABEL, SCENARIOS, FaultProfile, Misbehaviour, generate_faults
from souverix.fleetsim.faulty_calls import FleetCounters, with_faults
from souverix.fleetsim.host import SyntheticHost
from souverix.fleetsim.operator import USER, follow_versions, register
from souverix.node.agent import Agent
from souverix.node.clock import Clock, wait_for_any
from souverix.node.errors import SettingsInvalid, StateUnavailable
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.connection import Dialler
from souverix.node.logs import EventLog
from souverix.node.process import stop_on_signals
from souverix.node.settings import Settings
from souverix.node.storage.statedir import Database, StateDir, open_in_memory
from souverix.settings.applications import DEFAULT_COMPONENT
from souverix.tasks import spawn
from souverix.trust.channels import ClientTls
from souverix.trust.files import Credentials, TrustFiles
from souverix.trust.identity import Kind
from souverix.v1 import node_pb2

START_SPREAD_S = 1.0
"""Agents start at random times within this period, as in a real fleet, so that the controller is not overloaded."""

STARTS_PER_S = 500
"""The agent start rate for large fleets, which matches the rate at which agents can be created."""

PROGRESS_INTERVAL_S = 2.0
"""The interval between progress lines."""


@dataclass(frozen=True, slots=True)
class FleetSettings:
    """The settings for a simulated fleet.

    If `relays` is 0, each node has its own stream. If `state_dir` is None, no state is persisted.
    """

    shared: Settings
    nodes: Sequence[str]
    seed: int
    scenario: str
    relays: int
    state_dir: Path | None
    #: The spec to register the nodes with before they start, or None to skip registration.
    registered_spec: node_pb2.NodeSpec | None
    echo: Callable[[str], None]
    #: Directory with the relay certificate that all streams use. If `relays` is set, it has one subdirectory per relay
    #: ID.
    tls: Path | None = None
    #: Directory of the CA that issues the node certificates. Must be set if and only if `tls` is set.
    ca_dir: Path | None = None


class SimulatedNode:
    """One node of the fleet."""

    def __init__(
        self,
        settings: Settings,
        seed: int,
        faults: FaultProfile,
        database: Database,
        config_directory: Path,
        dialler: Dialler,
        credentials: Callable[[], Credentials] | None,
    ) -> None:
        host = SyntheticHost(settings.node, seed)
        self.version = settings.software_version or host.software_version
        settings = replace(settings, software_version=self.version)
        (self._component,) = settings.unmanaged_versions
        self.faults = faults
        self._is_upgrading = False
        self.agent = Agent(
            settings,
            database,
            config_directory,
            host,
            Clock(),
            SystemRandom().random,
            self._set_reported_version,
            dialler,
            credentials=credentials,
        )

    def build_spec(self, base_spec: node_pb2.NodeSpec) -> node_pb2.NodeSpec:
        """Returns a copy of the shared spec, labelled with this node's misbehaviour, if any."""
        spec = deepcopy(base_spec)
        if self.faults.misbehaviour is not Misbehaviour.NONE:
            spec.labels[LABEL] = self.faults.misbehaviour.value
        return spec

    def _set_reported_version(self, state: node_pb2.ActualState) -> None:
        for component in state.components:
            if component.name == self._component:
                component.version = self.version

    async def upgrade(self, version: str, stop: asyncio.Event) -> bool:
        """Switches to `version` after the node's upgrade delay.

        Returns False if the node never upgrades, is already upgrading, or already runs that version.
        """
        if self.faults.upgrade_after_s is None or self._is_upgrading or version == self.version:
            return False
        self._is_upgrading = True
        try:
            await wait_for_any(stop, timeout_s=self.faults.upgrade_after_s)
            self.version = version
            self.agent.report()
        finally:
            self._is_upgrading = False
        return True


async def run_fleet(settings: FleetSettings) -> None:
    """Runs a simulated fleet until SIGTERM or SIGINT. Raises OperatorActionRequired, StateUnavailable."""
    _raise_open_file_limit()
    with tempfile.TemporaryDirectory(prefix="souverix-fleet-") as temp_dir:
        directory = settings.state_dir or Path(temp_dir)
        state = StateDir.open(directory) if settings.state_dir else None
        database = state.database if state is not None else open_in_memory()
        try:
            await Fleet(settings, database, directory).run(stop_on_signals())
        finally:
            if state is not None:
                state.close()
            else:
                database.close()


class Fleet:
    """A simulated fleet whose agents share one database."""

    def __init__(self, settings: FleetSettings, database: Database, directory: Path) -> None:
        self._settings = settings
        self._database = database
        self._directory = directory
        self._log = EventLog()
        self._counters = FleetCounters()
        self._now_s = Clock().monotonic_s
        self._start_s = self._now_s()
        self._nodes: dict[str, SimulatedNode] = {}
        names = relay_names(settings.nodes, settings.relays)
        self._certificate = self._load_relay_certificate(names[0] if names else "")
        ca_dir = settings.ca_dir
        self._certificates = SimulatedCertificates(ca_dir) if ca_dir is not None else None

    async def run(self, stop: asyncio.Event) -> None:
        """Runs the fleet until `stop` is set."""
        async with self._open_diallers(stop) as get_dialler:
            scenario = SCENARIOS[self._settings.scenario]
            for node_index, node in enumerate(self._settings.nodes):
                faults = generate_faults(scenario, self._settings.seed, node)
                self._nodes[node] = SimulatedNode(
                    replace(self._settings.shared, node=node),
                    self._settings.seed,
                    faults,
                    self._database,
                    self._directory / "nodes" / node / "config",
                    with_faults(get_dialler(node_index), faults, self._counters, self._age_s),
                    partial(self._certificates.get_or_issue, node) if self._certificates else None,
                )
                if node_index % STARTS_PER_S == 0:
                    await asyncio.sleep(0)
            if (spec := self._settings.registered_spec) is not None:
                specs = {node: simulated_node.build_spec(spec) for node, simulated_node in self._nodes.items()}
                await register(self._settings.shared.controllers, specs, self._log, self._tls())
            self._start_s = self._now_s()
            await self._run_agents(stop)

    async def _run_agents(self, stop: asyncio.Event) -> None:
        spread_s = max(START_SPREAD_S, len(self._nodes) / STARTS_PER_S)
        random = SystemRandom().random
        progress_task = spawn(self._print_progress(stop), on_failure=None)
        upgrade_task = spawn(self._run_upgrades(stop), on_failure=None)
        try:
            async with asyncio.TaskGroup() as tasks:
                for node in self._nodes.values():
                    tasks.create_task(_start_later(node.agent, stop, spread_s * random()))
        finally:
            for task in (progress_task, upgrade_task):
                task.cancel()
            await asyncio.gather(progress_task, upgrade_task, return_exceptions=True)

    def _age_s(self) -> float:
        return self._now_s() - self._start_s

    # Connections to the controller.

    def _load_relay_certificate(self, relay: str) -> AgentCertificate | None:
        directory = self._settings.tls
        if directory is None:
            return None
        files = TrustFiles.in_directory(directory / relay if relay else directory)
        certificate = AgentCertificate(files, self._log)
        if relay and certificate.identity.name != relay:
            raise SettingsInvalid(f"tls: {files.certificate} does not belong to relay {relay}")
        return certificate

    def _tls(self) -> ClientTls | None:
        """Returns TLS settings with a user certificate, because relay certificates cannot call the API."""
        if self._certificates is None:
            return None
        credentials = self._certificates.get_or_issue(USER, Kind.USER)
        return ClientTls.from_credentials(credentials, credentials.controller_name())

    @asynccontextmanager
    async def _open_diallers(self, stop: asyncio.Event) -> AsyncIterator[Callable[[int], Dialler]]:
        """Yields a function that returns the dialler for the node with a given number."""
        controllers = self._settings.shared.controllers
        if not self._settings.relays:
            connections = SharedConnections(len(self._settings.nodes), self._certificate)
            try:
                yield lambda node_index: connections.dial
            finally:
                await connections.close()
            return
        relays = [
            SimulatedRelay(name, controllers, Clock(), SystemRandom().random, self._load_relay_certificate(name))
            for name in relay_names(self._settings.nodes, self._settings.relays)
        ]
        stop_relays = asyncio.Event()
        relay_tasks = [asyncio.create_task(relay.run(stop_relays)) for relay in relays]
        try:
            yield lambda node_index: relays[node_index % len(relays)].dial
        finally:
            stop_relays.set()
            await asyncio.gather(*relay_tasks)

    # Upgrades.

    async def _run_upgrades(self, stop: asyncio.Event) -> None:
        if not SCENARIOS[self._settings.scenario].upgrades:
            return
        async with asyncio.TaskGroup() as tasks:

            async def start_upgrade(node: str, version: str) -> None:
                tasks.create_task(self._upgrade(node, version, stop))

            nodes = frozenset(self._nodes)
            controllers = self._settings.shared.controllers
            component = self._settings.shared.component_type or DEFAULT_COMPONENT
            await follow_versions(controllers, start_upgrade, nodes, component, self._log, self._tls)

    async def _upgrade(self, node: str, version: str, stop: asyncio.Event) -> None:
        try:
            self._counters.upgrades += await self._nodes[node].upgrade(version, stop)
        except StateUnavailable as error:
            self._log.error("report_write_failed", of=node, cause=error)

    # Progress.

    async def _print_progress(self, stop: asyncio.Event) -> None:
        while not stop.is_set():
            previous_heartbeats, since_s = self._counters.heartbeats, self._now_s()
            await wait_for_any(stop, timeout_s=PROGRESS_INTERVAL_S)
            elapsed_s = max(self._now_s() - since_s, 1e-3)
            self._settings.echo(self._format_progress((self._counters.heartbeats - previous_heartbeats) / elapsed_s))

    def _format_progress(self, heartbeats_per_s: float) -> str:
        counters = self._counters
        age_s = self._age_s()
        offline_count = sum(node.faults.outage_end_s(age_s) is not None for node in self._nodes.values())
        parts = [
            datetime.now(UTC).strftime("%H:%M:%S"),
            f"connected {counters.linked}/{len(self._nodes)}",
            f"{heartbeats_per_s:,.0f} heartbeats/s",
            f"{counters.reports} reports",
            f"{counters.commands} commands",
        ]
        optional_counts = {
            "offline": offline_count,
            "upgraded": counters.upgrades,
            "violations": counters.violations,
            "closed by controller": counters.goodbyes,
        }
        parts += [f"{label} {count}" for label, count in optional_counts.items() if count]
        return "  ".join(parts)


def node_names(prefix: str, count: int) -> list[str]:
    """Generates node IDs from a prefix and a zero-padded number."""
    return [f"{prefix}{number:0{len(str(count))}}" for number in range(1, count + 1)]


def relay_names(nodes: Sequence[str], relay_count: int) -> list[str]:
    """Generates relay IDs from the first node's ID."""
    stem = nodes[0].rstrip("0123456789").rstrip("-") or "simulated"
    return [f"{stem[:48]}-relay-{number}" for number in range(1, relay_count + 1)]


async def _start_later(agent: Agent, stop: asyncio.Event, delay_s: float) -> None:
    await wait_for_any(stop, timeout_s=delay_s)
    if not stop.is_set():
        await agent.run(stop)


def _raise_open_file_limit() -> None:
    """Raises the open file limit to the hard limit, for the nodes' connections and configuration files."""
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft_limit != hard_limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
