"""The fleet simulator against a real controller: nodes by streams and through relays, cut off, upgraded, unruly."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from souverix.fleetsim.faults import LABEL, SCENARIOS, faults_of
from souverix.v1 import command_pb2, connectivity_pb2, node_pb2
from tools.lab.clients import PRINCIPAL, Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

ZONE = "edge-zone"

#: On a busy machine, heartbeats of many nodes are late, and their links count as delayed.
LINKED = (
    connectivity_pb2.CONNECTIVITY_MODE_LIVE,
    connectivity_pb2.CONNECTIVITY_MODE_DELAYED,
)

#: Nodes report twice a second, even if nothing has changed.
OFTEN = ("--report-interval", "0.5", "--max-report-age", "0.01")


@dataclass
class Controller:
    """A running controller."""

    federation: LocalFederation
    zone: Clients

    @contextmanager
    def fleet(self, prefix: str, *options: str) -> Iterator[subprocess.Popen[str]]:
        """A made-up fleet that lives while the block runs."""
        command = [sys.executable, "-m", "souverix.fleetsim.main", "--prefix", prefix]
        process = subprocess.Popen(
            [*command, "--controller", self.federation.server(ZONE), "--register", *options],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        try:
            yield process
        finally:
            process.kill()
            process.communicate()

    def nodes(self, prefix: str) -> list[node_pb2.Node]:
        """The twins whose ids begin with the prefix."""
        request = node_pb2.ListNodesRequest(filter=f'id = "{prefix}*"', page_size=1000)
        return list(self.zone.stub.ListNodes(request, timeout=DEADLINE_S).nodes)

    def linked(self, prefix: str) -> list[node_pb2.Node]:
        return [n for n in self.nodes(prefix) if n.connectivity.link.mode in LINKED]

    def ping(self, nodes: list[str]) -> str:
        request = command_pb2.IssueCommandRequest(
            targets=command_pb2.Targets(nodes=nodes),
            action=command_pb2.Action(ping=command_pb2.Ping(payload="hello")),
        )
        request.ttl.FromSeconds(60)
        issued = self.zone.stub.IssueCommand(request, timeout=DEADLINE_S, metadata=PRINCIPAL)
        return str(issued.command.name)

    def succeeded(self, command: str) -> int:
        request = command_pb2.GetCommandRequest(name=command)
        found = self.zone.stub.GetCommand(request, timeout=DEADLINE_S).command
        return int(found.deliveries.succeeded)


@pytest.fixture(scope="module")
def controller(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Controller]:
    plans = [DomainPlan(ZONE, kind="global", level="global", log="sqlite")]
    # A link ends after a lease of silence. A fleet in one process may well be silent for the default of two seconds.
    federation = LocalFederation(tmp_path_factory.mktemp("federation"), plans, lease_ttl_s=30.0)
    with federation, Clients(federation.address(ZONE)) as zone:
        path = federation.config_path(ZONE)
        path.write_text(path.read_text() + "[connectivity]\nautonomous_after_s = 1.0\n")
        federation.start_all()
        yield Controller(federation, zone)


@pytest.mark.parametrize(("way", "relays"), [(("--relays", "3"), 3), (("--streams",), 0)])
def test_two_hundred_nodes_are_linked_report_and_carry_out_a_command(
    controller: Controller, way: tuple[str, ...], relays: int
) -> None:
    prefix = f"fleet{relays}-"
    with controller.fleet(prefix, "--nodes", "200", *way) as fleet:
        wait_until(lambda: len(controller.linked(prefix)) == 200, "all nodes linked")
        nodes = controller.nodes(prefix)
        through = {node.connectivity.link.relay for node in nodes}
        assert through == ({f"fleet{relays}-relay-{n}" for n in (1, 2, 3)} if relays else {""})
        wait_until(
            lambda: all(n.actual_state.reported_version for n in controller.nodes(prefix)),
            "a version of each",
        )
        ids = [node.id for node in nodes[::10]]
        command = controller.ping(ids)
        wait_until(lambda: controller.succeeded(command) == len(ids), "the command done")
        fleet.terminate()
        told, _ = fleet.communicate(timeout=DEADLINE_S)
        assert fleet.returncode == 0
        assert "linked 200/200" in told
        assert "400 reports" in told


def test_nodes_are_cut_off_and_come_back_as_the_seed_says(controller: Controller) -> None:
    ids = [f"cut-{number:02}" for number in range(1, 31)]
    fleets = {n: [faults_of(SCENARIOS["outages"], n, node) for node in ids] for n in range(20)}
    seed = min(
        fleets, key=lambda n: min(t.cut_at_s + t.cut_for_s for t in fleets[n] if t.cut_every_s)
    )
    profiles = dict(zip(ids, fleets[seed], strict=True))
    cut = {node for node, faults in profiles.items() if faults.cut_every_s}
    assert 5 < len(cut) < 25
    options = ("--nodes", "30", "--seed", str(seed), "--scenario", "outages", "--relays", "1")
    with controller.fleet("cut-", *options):
        wait_until(lambda: len(controller.linked("cut-")) >= 25, "most nodes live")
        away = wait_until(lambda: _away(controller.nodes("cut-")), "a node cut off")
        assert away <= cut
        wait_until(
            lambda: away & {node.id for node in controller.linked("cut-")},
            "one of them back",
            2 * DEADLINE_S,
        )


def _away(nodes: list[node_pb2.Node]) -> set[str]:
    autonomous = connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS
    return {node.id for node in nodes if node.connectivity.link.mode == autonomous}


def test_a_declared_version_comes_into_force(controller: Controller) -> None:
    ids = [f"up-{number:02}" for number in range(1, 21)]
    profiles = {node: faults_of(SCENARIOS["upgrades"], 1, node) for node in ids}
    quick, *others = sorted(ids, key=lambda node: profiles[node].upgrade_after_s or DEADLINE_S)
    with controller.fleet("up-", "--nodes", "20", "--seed", "1", "--scenario", "upgrades"):
        wait_until(lambda: len(controller.linked("up-")) == 20, "all nodes linked")
        request = node_pb2.UpdateNodeRequest(
            node=node_pb2.Node(
                name=f"nodes/{quick}",
                desired_state=node_pb2.DesiredState(target_version="souverix-rempart-9.9.9"),
            )
        )
        controller.zone.stub.UpdateNode(request, timeout=DEADLINE_S, metadata=PRINCIPAL)

        def versions() -> dict[str, str]:
            return {n.id: n.actual_state.reported_version for n in controller.nodes("up-")}

        wait_until(lambda: versions()[quick] == "souverix-rempart-9.9.9", "the new version")
        assert "souverix-rempart-9.9.9" not in {versions()[node] for node in others}


@pytest.mark.parametrize("way", [("--relays", "1"), ("--streams",)])
def test_unruly_nodes_are_labelled_and_harm_nobody_else(
    controller: Controller, way: tuple[str, ...]
) -> None:
    prefix = f"unruly{len(way)}-"
    options = ("--nodes", "60", "--seed", "5", "--scenario", "unruly", *OFTEN)
    with controller.fleet(prefix, *options, *way) as fleet:
        wait_until(lambda: len(controller.linked(prefix)) >= 50, "the orderly nodes live")
        labelled = [n for n in controller.nodes(prefix) if LABEL in n.spec.labels]
        assert 0 < len(labelled) < 20
        orderly = [n.id for n in controller.nodes(prefix) if LABEL not in n.spec.labels]
        command = controller.ping(orderly)
        wait_until(lambda: controller.succeeded(command) == len(orderly), "the command done")
        fleet.terminate()
        told, _ = fleet.communicate(timeout=DEADLINE_S)
        assert "violations" in told
        assert "sent away" in told
        assert fleet.returncode == 0


def test_help_teaches() -> None:
    shown = subprocess.run(
        [sys.executable, "-m", "souverix.fleetsim.main", "--help"],
        capture_output=True,
        text=True,
        check=True,
        timeout=DEADLINE_S,
    ).stdout
    for scenario in SCENARIOS:
        assert f"  {scenario} " in shown
    assert "souverix-fleetsim --nodes 100 --seed 7" in shown
