"""The federation of the demo: its tree, its nodes, and what they are busy with."""

from __future__ import annotations

import contextlib
import json
import shlex
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from souverix.client import Client, Context
from souverix.fleetsim.fleet import node_names
from souverix.fleetsim.operator import USER as SIMULATOR_USER
from souverix.trust.identity import Kind
from souverix.v1 import node_pb2
from tools.demo.links import serve_links
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.processes import find_program
from tools.lab.waiting import wait_until

ROOT = "global"
USER = "operator"

#: Zones that sync whenever their link is there.
_OPPORTUNISTIC = DomainPlan("", level="autonomous", sync_mode="opportunistic")

#: Parents before children.
TREE = (
    DomainPlan(ROOT),
    DomainPlan("region-a", ROOT, kind="region", level="regional"),
    DomainPlan("edge-zone-a1", "region-a"),
    DomainPlan("edge-zone-a2", "region-a"),
    DomainPlan("region-b", ROOT, kind="region", level="regional"),
    replace(_OPPORTUNISTIC, domain="edge-zone-b1", parent="region-b"),
    replace(_OPPORTUNISTIC, domain="edge-zone-c", parent=ROOT),
)

#: Domain -> number of simulated nodes, their scenario (`souverix-fleetsim --help`), and their label `site`.
SIMULATED = {
    "edge-zone-a1": (24, "upgrades", "harbour"),
    "edge-zone-a2": (25, "mixed", "airport"),
    "region-b": (32, "upgrades", "depot"),
    "edge-zone-b1": (8, "upgrades", "mine"),
    "edge-zone-c": (15, "outages", "island"),
}

#: The node that is this machine, with the real agent.
HOST_NODE, HOST_ZONE = "edge-7", "edge-zone-a1"

NODES = sum(count for count, _, _ in SIMULATED.values()) + 1

#: Short enough to show the simulated outages, and long enough for a laptop that pauses a process for seconds.
HEARTBEAT_INTERVAL_S = 3.0


@dataclass(frozen=True, slots=True)
class Demo:
    """A running demo."""

    federation: LocalFederation
    #: Commands for a shell that make `souverixctl` and `demo-link` work.
    shell_setup: str
    console_url: str
    uses_etcd: bool


@contextlib.contextmanager
def running_demo(directory: Path) -> Iterator[Demo]:
    """Runs the federation until the block ends. The block begins when all nodes are known at the root.

    Raises `TimeoutError` or `AssertionError` if a part does not start.
    """
    uses_etcd = _has_etcd()
    plans = [replace(plan, log="etcd" if uses_etcd else "sqlite") for plan in TREE]
    federation = LocalFederation(
        directory,
        plans,
        heartbeat_interval_s=HEARTBEAT_INTERVAL_S,
        admins=[f"user:{SIMULATOR_USER}"],
    )
    with contextlib.ExitStack() as stack:
        links = {}
        for plan in plans[1:]:
            links[plan.domain] = stack.enter_context(LinkProxy(federation.address(plan.parent)))
            federation.parent_addresses[plan.controller] = [links[plan.domain].endpoint]
        stack.enter_context(federation)
        stack.enter_context(serve_links(directory / "links.sock", links))
        tls = str(federation.certificates.leaf(ROOT, Kind.USER, USER))
        federation.start_all()
        _start_nodes(federation)
        console_url = _start_console(federation, tls)
        _wait_for_nodes(federation, tls)
        yield Demo(federation, _write_shell_files(federation, tls), console_url, uses_etcd)


def _has_etcd() -> bool:
    try:
        find_program("etcd")
    except FileNotFoundError:
        return False
    return True


def _start_nodes(federation: LocalFederation) -> None:
    edge = node_pb2.NODE_KIND_EDGE
    host = node_pb2.NodeSpec(kind=edge, display_name="this machine", labels={"site": "harbour"})
    federation.create_nodes(HOST_ZONE, [HOST_NODE], host)
    federation.start_agent(HOST_ZONE, HOST_NODE)
    for seed, (domain, (count, scenario, site)) in enumerate(SIMULATED.items()):
        spec = node_pb2.NodeSpec(kind=edge, tags=["gateway"], labels={"site": site})
        federation.create_nodes(domain, node_names(f"{domain}-n", count), spec)
        federation.start_simulated_agents(domain, count, seed, "--scenario", scenario)


def _start_console(federation: LocalFederation, tls: str) -> str:
    """Starts the console, and returns its address."""
    program = [sys.executable, "-P", "-m", "souverix.cli.main"]
    console = federation.start_program(
        "console", [*program, "--server", federation.server(ROOT), "--tls", tls, "console"]
    )
    wait_until(lambda: "\n" in console.log_path.read_text(), "the address of the console")
    url = console.log_path.read_text().split()[0]
    assert url.startswith("http://"), f"the console has not started: {console.log_path.read_text()}"
    return url


def _wait_for_nodes(federation: LocalFederation, tls: str) -> None:
    """Raises `AssertionError`, with the domains that lack nodes, if the root does not learn of all in time."""
    with Client(Context(server=federation.server(ROOT), tls=tls)) as client:
        try:
            wait_until(lambda: not _missing_nodes(client), f"{NODES} nodes at {ROOT}")
        except AssertionError as error:
            if missing := _missing_nodes(client):
                raise AssertionError(f"{error}; missing: {', '.join(missing)}") from None


def _missing_nodes(client: Client) -> list[str]:
    """Returns how many nodes the root has not seen connect yet, by domain: "8 in edge-zone-b1"."""
    connected = client.fetch_all(
        node_pb2.ListNodesRequest(domain=ROOT, include_subtree=True, filter="phase != PROVISIONING")
    ).nodes
    missing = Counter({domain: count for domain, (count, _, _) in SIMULATED.items()})
    missing[HOST_ZONE] += 1
    missing -= Counter(node.domain for node in connected)
    return [f"{count} in {domain}" for domain, count in missing.items()]


def _write_shell_files(federation: LocalFederation, tls: str) -> str:
    """Writes a context for each controller, and the program `demo-link`. Returns what a shell needs to find them."""
    directory = federation.directory
    contexts = [f'default = "{ROOT}"']
    for plan in federation.plans:
        server = federation.server(plan.domain)
        contexts += [
            f"[contexts.{plan.domain}]",
            f'server = "{server}"',
            f"tls = {json.dumps(tls)}",
        ]
    (directory / "contexts.toml").write_text("\n".join(contexts) + "\n")

    command = [sys.executable, "-P", "-m", "tools.demo.links", str(directory / "links.sock")]
    program = directory / "bin" / "demo-link"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    program.chmod(0o755)

    path = shlex.quote(f"{program.parent}:{Path(sys.executable).parent}")
    return (
        "unset SOUVERIX_SERVER SOUVERIX_CONTEXT SOUVERIX_TLS\n"
        f"export SOUVERIX_CONTEXTS={shlex.quote(str(directory / 'contexts.toml'))}\n"
        f'export PATH={path}:"$PATH"\n'
    )
