"""A node is decommissioned by its controller and its agent: in order, and in an emergency."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from souverix.trust.identity import Kind
from souverix.v1 import audit_pb2, lifecycle_pb2, node_pb2, revocation_pb2
from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.processes import RunningProcess
from tools.lab.waiting import DEADLINE_S, wait_until

ROOT = "global"

#: The owner's program. It works in the test's directories only. Its first export and its first wipe never end.
PROGRAM = """\
#!/bin/sh
set -eu
echo "$1" >>calls
if [ "$1" = export-data ]; then
    [ "$(grep -c export-data calls)" != 1 ] || sleep 3600
    printf "all that it knew" >export
    echo file=export
fi
if [ "$1" = wipe-data ]; then
    [ -e "$0.wiping" ] || { touch "$0.wiping"; sleep 3600; }
    rm "$0.data"
fi
"""


@dataclass
class Fleet:
    """A controller with its nodes."""

    federation: LocalFederation
    clients: Clients
    program: Path
    settings: Path
    certificates: dict[str, Path] = field(default_factory=dict)

    def start(self, node: str) -> RunningProcess:
        """Starts an agent with the certificate that the node has, which may be wiped."""
        listener = self.federation.enrollment_address(ROOT)
        options = ("--config", str(self.settings), "--enrollment", listener)
        return self.federation.start_agent(ROOT, node, *options, tls=self.tls(node))

    def tls(self, node: str) -> Path:
        if node not in self.certificates:
            self.certificates[node] = self.federation.certificates.issue(ROOT, Kind.NODE, node)
        return self.certificates[node]

    def files(self, node: str) -> Path:
        """The directory in which the owner's programs of a node run."""
        return self.federation.directory / f"agent-{node}" / "decommissioning"

    def lifecycle(self, node: str) -> lifecycle_pb2.LifecycleState:
        request = node_pb2.GetNodeRequest(name=f"nodes/{node}")
        found: node_pb2.Node = self.clients.stub.GetNode(request, timeout=DEADLINE_S).node
        return found.lifecycle

    def move(self, node: str, transition: str) -> None:
        request = node_pb2.TransitionNodeRequest(
            name=f"nodes/{node}",
            transition=f"LIFECYCLE_TRANSITION_{transition}",
            reason="end of life",
        )
        self.clients.stub.TransitionNode(request, timeout=DEADLINE_S)

    def wait_until_in(self, node: str, phase: str) -> None:
        number = lifecycle_pb2.LifecyclePhase.Value(f"LIFECYCLE_PHASE_{phase}")
        wait_until(lambda: self.lifecycle(node).phase == number, f"{node} in {phase}")


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    directory = tmp_path_factory.mktemp("federation")
    program, settings = directory / "program", directory / "node.toml"
    program.write_text(PROGRAM)
    program.chmod(0o700)
    settings.write_text(
        f'[decommissioning]\nmove_workload = "{program}"\nexport_data = "{program}"\nwipe_data = "{program}"\n'
        f'[components.gateway]\nupdater = "{program}"\n'
    )
    plans = [DomainPlan(ROOT, kind="global", level="global", log="sqlite")]
    federation = LocalFederation(
        directory, plans, secured=True, admins=["user:operator"], enrolling=[ROOT]
    )
    with federation:
        federation.start_all()
        with Clients(federation.address(ROOT), federation.client_tls(ROOT)) as clients:
            clients.wait_until_connected()
            yield Fleet(federation, clients, program, settings)


def test_a_node_leaves_by_itself_although_its_agent_is_killed(fleet: Fleet) -> None:
    agent = fleet.start("edge-7")
    wait_until(lambda: "edge-7" in _nodes(fleet), "the node enrolled")
    fleet.wait_until_in("edge-7", "ACTIVE")
    fleet.move("edge-7", "BEGIN_DECOMMISSION")
    calls = fleet.files("edge-7") / "calls"
    both = ["move-workload", "export-data"]
    wait_until(lambda: calls.exists() and calls.read_text().split() == both, "the export begun")
    agent.kill()
    fleet.start("edge-7")
    fleet.wait_until_in("edge-7", "RETIRED")
    assert calls.read_text().split() == [*both, "export-data"]

    request = audit_pb2.ListAuditEntriesRequest(domain=ROOT)
    entries = fleet.clients.stub.ListAuditEntries(request, timeout=DEADLINE_S).entries
    records = [entry.record for entry in entries]
    steps = {r.reason: r.details for r in records if r.action == "node.decommission_step"}
    assert len(steps) == 4
    digest = hashlib.sha256(b"all that it knew").hexdigest()
    assert steps["DECOMMISSION_STEP_DATA_EXPORTED"]["digest"] == f"sha256:{digest}"
    revoked = fleet.clients.stub.ListRevocations(revocation_pb2.ListRevocationsRequest())
    assert [each.id for each in revoked.revocations] == ["identity-node-edge-7"]


def test_a_lost_node_wipes_itself_although_its_agent_is_killed(fleet: Fleet) -> None:
    data, wiping = (fleet.program.with_name(f"program.{name}") for name in ("data", "wiping"))
    data.write_text("all that it knew")
    agent = fleet.start("edge-8")
    wait_until(lambda: "edge-8" in _nodes(fleet), "the node enrolled")
    fleet.wait_until_in("edge-8", "ACTIVE")
    fleet.move("edge-8", "BEGIN_EMERGENCY_DECOMMISSION")
    revoked = fleet.clients.stub.ListRevocations(revocation_pb2.ListRevocationsRequest())
    assert "identity-node-edge-8" in [each.id for each in revoked.revocations]
    assert fleet.lifecycle("edge-8").wipe_not_confirmed

    wait_until(wiping.exists, "the owner's program called")
    state_dir = fleet.federation.directory / "agent-edge-8"
    assert not (fleet.tls("edge-8") / "identity.pem").exists()
    assert not (state_dir / "agent.db").exists()
    assert fleet.lifecycle("edge-8").wipe_not_confirmed
    agent.kill()
    agent = fleet.start("edge-8")
    fleet.wait_until_in("edge-8", "RETIRED")
    assert not fleet.lifecycle("edge-8").wipe_not_confirmed
    assert not data.exists()
    assert agent.process.wait(DEADLINE_S) == 0
    agent.kill()
    assert {path.name for path in state_dir.iterdir()} == {"lock", "wipe.json"}
    assert fleet.start("edge-8").process.wait(DEADLINE_S) == 2


def test_a_node_that_was_away_wipes_itself_when_it_comes_back(fleet: Fleet) -> None:
    """Its certificate has expired meanwhile."""
    fleet.program.with_name("program.wiping").touch()
    fleet.program.with_name("program.data").touch()
    fleet.clients.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="edge-9"))
    begun = datetime.now(UTC) - timedelta(days=30)
    fleet.certificates["edge-9"] = fleet.federation.certificates.issue(
        ROOT, Kind.NODE, "edge-9", at=begun, life=timedelta(days=1)
    )
    fleet.move("edge-9", "BEGIN_EMERGENCY_DECOMMISSION")
    fleet.start("edge-9")
    fleet.wait_until_in("edge-9", "RETIRED")
    assert not (fleet.tls("edge-9") / "identity.pem").exists()


def _nodes(fleet: Fleet) -> list[str]:
    listed = fleet.clients.stub.ListNodes(node_pb2.ListNodesRequest(), timeout=DEADLINE_S)
    return [node.id for node in listed.nodes]
