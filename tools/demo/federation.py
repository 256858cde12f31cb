"""The demo's processes: four controllers, their nodes and the console."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import tomlkit

from souverix.fleetsim.fleet import node_names
from souverix.fleetsim.operator import USER as SIMULATOR_USER
from souverix.trust.identity import Kind
from souverix.v1 import controller_pb2, node_pb2
from tools.demo.appliances import SEED, ApplianceHost
from tools.demo.ferries import FERRIES
from tools.demo.releases import CHECK_COMMAND, COMPONENT
from tools.demo.zone_nodes import DEPARTURE_SIGNAL, PAIR, RELAY, SIMULATOR
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S, wait_until

ROOT, REGION, ZONE, ISLAND = "global", "region-a", "zone-a1", "island"

#: Parents come before their children.
TREE = (
    DomainPlan(ROOT),
    DomainPlan(REGION, ROOT, kind="region", level="regional"),
    DomainPlan(ISLAND, ROOT, level="autonomous", sync_mode="manual", air_gapped=True),
    DomainPlan(ZONE, REGION),
)

#: The number of simulated nodes in each zone.
SIMULATED = {ZONE: 20, ISLAND: 6}

#: The node in `ZONE` whose agent reports on this machine.
HOST_NODE = "edge-7"

#: The number of nodes of all kinds in each zone.
NODE_COUNTS = SIMULATED | {ZONE: SIMULATED[ZONE] + len([HOST_NODE, RELAY, *PAIR, *FERRIES])}
NODE_COUNT = sum(NODE_COUNTS.values())

#: A second administrator, whose changes the demo's user can approve.
COLLEAGUE = "colleague"

#: Both timers are short enough to watch, and long enough for a busy laptop that stalls a process for seconds.
HEARTBEAT_INTERVAL_S = 5.0
LEASE_TTL_S = 10.0


@dataclass(frozen=True, slots=True)
class Demo:
    """A running demo."""

    federation: LocalFederation
    #: The proxy through which `ZONE` reaches its parent.
    uplink: LinkProxy

    @property
    def uses_etcd(self) -> bool:
        """Whether the event logs are in etcd rather than SQLite."""
        return self.federation.plan(ROOT).log == "etcd"

    @property
    def stick(self) -> Path:
        """The directory that stands in for a USB stick."""
        return self.federation.directory / "stick"

    def console_url(self) -> str:
        """Waits for the console, and returns its URL. Raises `AssertionError` if the console fails to start."""
        log = self.federation.processes["agent/console"].log_path
        wait_until(lambda: "\n" in log.read_text(), "the console's URL")
        url = log.read_text().split()[0]
        assert url.startswith("http://"), f"the console failed to start: {log.read_text()}"
        return url

    def sync(self, domain: str) -> None:
        """Waits until a domain is in sync with its parent. Raises `ClientError` or `AssertionError` otherwise."""
        request = controller_pb2.SyncNowRequest(timeout={"seconds": int(DEADLINE_S)})
        with self.federation.client(domain) as client:
            *_, last = client.stream(request)
        assert last.in_sync, f"{domain} did not sync with its parent"

    def start_island_nodes(self) -> None:
        """Registers the nodes of `ISLAND` and starts their agents."""
        count = len(self._register_simulated_nodes(ISLAND))
        self.federation.start_simulated_agents(ISLAND, count, SEED, "--scenario=upgrades")

    def start_zone_nodes(self) -> None:
        """Registers the nodes of `ZONE`, except for `HOST_NODE`, and starts their agents."""
        federation, directory = self.federation, self.federation.directory / "zone-nodes"
        directory.mkdir()

        def configure(name: str, kind: Kind, **settings: object) -> None:
            settings |= {
                "node": name,
                "controllers": federation.addresses(ZONE),
                "state_dir": str(directory / name),
                "tls": str(federation.enroll(ZONE, kind, name)),
            }
            (directory / f"{name}.toml").write_text(tomlkit.dumps(settings))

        def register_appliance(node: str, tag: str, **labels: str) -> None:
            spec = node_pb2.NodeSpec(
                kind=node_pb2.NODE_KIND_GATEWAY,
                tags=[tag],
                labels=labels,
                hardware=ApplianceHost(node).delivery_record(),
            )
            federation.create_nodes(ZONE, [node], spec)

        federation.create_nodes(ZONE, [RELAY], node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_RELAY))
        configure(RELAY, Kind.RELAY, listen=federation.relay_address(RELAY), report_interval_s=30)
        for node in FERRIES:
            register_appliance(node, "ferry")
            configure(node, Kind.NODE, software_version=ApplianceHost(node).software_version)
        for node in PAIR:
            register_appliance(node, COMPONENT, pair=COMPONENT)
            (files := directory / f"{node}-files").mkdir()
            environment = {"DIRECTORY": str(files), "CHECK": CHECK_COMMAND}
            component = {"updater": "files", "environment": environment, "healthy_s": 0.1}
            configure(node, Kind.NODE, components={COMPONENT: component})
        configure(SIMULATOR, Kind.RELAY)

        command = [sys.executable, "-P", "-m", "tools.demo.zone_nodes"]
        command += [str(directory), str(federation.certificates.authority(ZONE))]
        federation.start_program("zone-nodes", command + self._register_simulated_nodes(ZONE))

    def start_voyages(self) -> None:
        """Lets the ferries leave port. Call it after they have reported, because some go offline at once."""
        self.federation.processes["agent/zone-nodes"].process.send_signal(DEPARTURE_SIGNAL)

    def _register_simulated_nodes(self, zone: str) -> list[str]:
        """Registers a zone's simulated nodes and returns their names. The first four have the tag `radio`."""
        federation, edge = self.federation, node_pb2.NODE_KIND_EDGE
        names = node_names(f"{zone}-n", SIMULATED[zone])
        for site, tags, nodes in (
            ("harbour", ["gateway", "radio"], names[:4]),
            ("depot", ["gateway", "depot"], names[4:]),
        ):
            spec = node_pb2.NodeSpec(kind=edge, tags=tags, labels={"site": site})
            federation.create_nodes(zone, nodes, spec)
        return names

    def start_host_node(self) -> None:
        """Registers `HOST_NODE` and starts its agent, which serves its log file instead of systemd's journal."""
        federation = self.federation
        spec = node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_EDGE, display_name="this machine")
        federation.create_nodes(ZONE, [HOST_NODE], spec)
        config = federation.directory / f"agent-{HOST_NODE}.toml"
        logs = {"souverix": str(config.with_suffix(".log"))}
        config.write_text(tomlkit.dumps({"tunnels": {"logs": logs}}))
        federation.start_agent(ZONE, HOST_NODE, f"--config={config}")


@contextlib.contextmanager
def running_demo(directory: Path, log: str) -> Iterator[Demo]:
    """Starts the controllers and the console in `directory`, and stops all processes when the block ends.

    `log` is "etcd" or "sqlite". Raises `TimeoutError` or `AssertionError` if a controller fails to start.
    """
    # The zone's second replica is only configured here. The first failover starts it.
    plans = [replace(plan, log=log, replicas=2 if (plan.domain, log) == (ZONE, "etcd") else 1) for plan in TREE]
    federation = LocalFederation(
        directory,
        plans,
        # Creating the keys in advance saves several runs of `init`, `join` and related commands.
        setup=Setup.OFFLINE_CA,
        enrolling=[plan.domain for plan in plans],
        lease_ttl_s=LEASE_TTL_S,
        heartbeat_interval_s=HEARTBEAT_INTERVAL_S,
        admins=[f"user:{SIMULATOR_USER}", f"user:{COLLEAGUE}"],
    )
    with LinkProxy(federation.address(REGION)) as uplink:
        federation.parent_addresses[federation.plan(ZONE).controller] = [uplink.endpoint]
        with federation:
            for plan in plans:
                federation.start_etcd(plan.domain)
            # The console loads while the root starts. Every other controller has to wait for its parent.
            root = federation.context(ROOT)
            cli = [sys.executable, "-P", "-m", "souverix.cli.main"]
            federation.start_program("console", [*cli, "--server", root.server, "--tls", root.tls, "console"])
            for plan in plans:
                federation.start_controller(plan.domain)
            yield Demo(federation, uplink)
