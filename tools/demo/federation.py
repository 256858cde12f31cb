"""The demo's processes: five controllers, their nodes and the console."""

import contextlib
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import click
import tomlkit

from souverix.fleetsim.operator import USER as SIMULATOR_USER
from souverix.trust.ca import MAX_LEAF_LIFETIME
from souverix.trust.identity import Kind
from souverix.v1 import controller_pb2, node_pb2
from tools.demo.appliances import ApplianceHost
from tools.demo.ferries import FERRIES
from tools.demo.forking import running_fork_server
from tools.demo.nodes import DEPARTURE_SIGNAL, PAIR, RELAY, simulated_node_names
from tools.demo.releases import CHECK_COMMAND, COMPONENT
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S, wait_until

ROOT, REGION, ISLAND = "global", "region-a", "island"

#: The zone that the `demo` command partitions and fails over. It has the redundant pair and `HOST_NODE`.
ZONE = "zone-a1"

#: The zone that stays connected. It has the relay and the ferries.
HARBOUR_ZONE = "zone-a2"

#: Parents come before their children.
TREE = (
    DomainPlan(ROOT),
    DomainPlan(REGION, ROOT, kind="region", level="regional"),
    DomainPlan(ISLAND, ROOT, level="autonomous", sync_mode="manual", air_gapped=True),
    DomainPlan(ZONE, REGION),
    DomainPlan(HARBOUR_ZONE, REGION),
)

#: The number of simulated nodes in each zone.
SIMULATED = {ZONE: 10, HARBOUR_ZONE: 10, ISLAND: 6}

#: The node in `ZONE` whose agent reports on this machine.
HOST_NODE = "edge-7"

NODE_COUNT = sum(SIMULATED.values()) + len([HOST_NODE, RELAY, *PAIR, *FERRIES])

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
    def agent_directory(self) -> Path:
        """The directory with the settings and the state of the demo's agents."""
        return self.federation.directory / "nodes"

    @property
    def stick(self) -> Path:
        """The directory that stands in for a USB stick."""
        return self.federation.directory / "stick"

    @property
    def advisories(self) -> Path:
        """The OSV archive that the user imports in the quick start."""
        return self.federation.directory / "sample-advisories.zip"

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

    def register_nodes(self) -> None:
        """Registers all nodes, with one write per zone. Raises `ClientError` or `AssertionError` on a failure."""
        for zone in SIMULATED:
            items = [
                node_pb2.CreateNodeRequest(domain=zone, node_id=node, spec=spec) for node, spec in _node_specs(zone)
            ]
            with self.federation.client(zone) as client:
                results = client.call(node_pb2.BatchCreateNodesRequest(items=items)).results
            assert not any(result.status.code for result in results), f"failed to register nodes: {results}"

    def start_agents(self) -> None:
        """Starts the agents of all nodes. Only `HOST_NODE` has a process of its own."""
        federation, directory = self.federation, self.agent_directory
        directory.mkdir()
        scripts = {"directories": [str(_install_scripts(directory / "scripts"))]}

        def configure(zone: str, name: str, kind: Kind, **settings: object) -> None:
            # Most of these agents run without a renewer. With the default lifetime, they would fail within a day.
            tls = federation.certificates.issue(zone, kind, name, lifetime=MAX_LEAF_LIFETIME)
            settings |= {
                "node": name,
                "controllers": federation.addresses(zone),
                "state_dir": str(directory / name),
                "tls": str(tls),
            }
            (directory / f"{name}.toml").write_text(tomlkit.dumps(settings))

        configure(HARBOUR_ZONE, RELAY, Kind.RELAY, listen=federation.relay_address(RELAY), report_interval_s=30)
        for node in FERRIES:
            configure(
                HARBOUR_ZONE, node, Kind.NODE, software_version=ApplianceHost(node).software_version, scripts=scripts
            )
        for node in PAIR:
            (files := directory / f"{node}-files").mkdir()
            environment = {"DIRECTORY": str(files), "CHECK": CHECK_COMMAND}
            component = {"updater": "files", "environment": environment, "healthy_s": 0.1}
            configure(ZONE, node, Kind.NODE, components={COMPONENT: component}, scripts=scripts)

        command = [sys.executable, "-P", "-m", "tools.demo.nodes", str(directory)]
        for zone, count in SIMULATED.items():
            # A zone's simulated nodes share a configuration and a relay certificate, which are named after the zone.
            configure(zone, zone, Kind.RELAY)
            command += ["--simulate", zone, str(count), str(federation.certificates.authority(zone))]
        federation.start_program("nodes", command)

        # This agent serves its own log file instead of systemd's journal.
        config = federation.directory / f"agent-{HOST_NODE}.toml"
        tunnels = {"logs": {"souverix": str(config.with_suffix(".log"))}}
        config.write_text(tomlkit.dumps({"tunnels": tunnels, "scripts": scripts}))
        federation.start_agent(ZONE, HOST_NODE, f"--config={config}")

    def start_voyages(self) -> None:
        """Sends the ferries that are in port on one voyage."""
        self.federation.processes["agent/nodes"].process.send_signal(DEPARTURE_SIGNAL)


def _install_scripts(directory: Path) -> Path:
    """Copies the demo's scripts to a new directory. Agents would ignore them in a clone that a group can write."""
    directory.mkdir(mode=0o755)
    for source in (Path(__file__).parent / "scripts").iterdir():
        (directory / source.name).write_bytes(source.read_bytes())
        (directory / source.name).chmod(0o644 if source.suffix else 0o755)
    return directory


def _node_specs(zone: str) -> Iterator[tuple[str, node_pb2.NodeSpec]]:
    """Yields the ID and spec of each node in a zone. The first four simulated nodes have the tag `radio`."""

    def appliance(node: str, tag: str, **labels: str) -> tuple[str, node_pb2.NodeSpec]:
        hardware = ApplianceHost(node).delivery_record()
        return node, node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_GATEWAY, tags=[tag], labels=labels, hardware=hardware)

    for index, node in enumerate(simulated_node_names(zone, SIMULATED[zone])):
        tag, site = ("radio", "harbour") if index < 4 else ("depot", "depot")
        yield node, node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_EDGE, tags=["gateway", tag], labels={"site": site})
    if zone == ZONE:
        yield HOST_NODE, node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_EDGE, display_name="this machine")
        yield from (appliance(node, COMPONENT, pair=COMPONENT) for node in PAIR)
    if zone == HARBOUR_ZONE:
        yield RELAY, node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_RELAY)
        yield from (appliance(node, "ferry") for node in FERRIES)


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
    # Until its first bundle brings this strategy, the island would dial its parent and record the failure.
    federation.configure(ISLAND, 'sync.mode = "manual"')
    with running_fork_server() as fork_server, LinkProxy(federation.address(REGION)) as uplink:
        federation.parent_addresses[federation.plan(ZONE).controller] = [uplink.endpoint]
        with federation:
            for plan in plans:
                federation.start_etcd(plan.domain)
            # The console loads while the root starts. Every other controller has to wait for its parent.
            root = federation.context(ROOT)
            cli = [sys.executable, "-P", "-m", "souverix.cli.main"]
            federation.start_program("console", [*cli, "--server", root.server, "--tls", root.tls, "console"])
            for number, plan in enumerate(plans, 1):
                click.echo(f"Starting controller {number} of {len(plans)}: {plan.domain} ...")
                fork_server.start_controller(federation, plan.domain)
            yield Demo(federation, uplink)
