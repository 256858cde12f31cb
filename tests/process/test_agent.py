"""A real agent: inventory, backlog across partitions, command ledger across crashes, and command delivery with offline
nodes, expiry, cancellation and failover.
"""

import contextlib
import io
import json
import os
import platform
import signal
import sqlite3
import subprocess
import sys
import tarfile
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.json_format import MessageToDict

from controller.eventlog.encoding import ChainVerifier
from controller.pki.signing import Ed25519Signer
from souverix.agent.v1 import nodelink_pb2, nodelink_pb2_grpc
from souverix.internal.v1 import event_pb2
from souverix.node.work.event_socket import send_event
from souverix.protojson import parse_message
from souverix.trust.channels import ClientTls
from souverix.trust.files import TrustFiles
from souverix.trust.identity import Kind
from souverix.v1 import command_pb2, node_pb2, observation_pb2
from tests.support.processes import forked_programs
from tools.lab.channels import open_blocking_channel
from tools.lab.clients import PRINCIPAL, STEADY_LEASE_TTL_S, Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S, eventually, wait_until

TOP = "region-a"
#: Its controller has two replicas.
ZONE = "edge-zone-a1"
#: This zone's controller accepts only registered nodes.
STRICT_ZONE = "edge-zone-a2"
NODE = "host-1"

AT_MOST_ONCE = command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE
State = command_pb2.DeliveryState


@dataclass
class Fleet:
    """This module's controllers. The agent of `NODE` reaches the zone over a link that tests can partition."""

    federation: LocalFederation
    link: LinkProxy
    root: Clients

    def start_agent(self, node: str = NODE) -> None:
        """Starts the agent, with the state directory it had."""
        server, options = "", ["--report-interval", "0.2", "--max-report-age", "0.01"]
        if node == NODE:
            server = self.link.endpoint
            options += ["--event-socket", str(self.event_socket)]
        self.federation.start_agent(ZONE, node, *options, server=server)

    @property
    def event_socket(self) -> Path:
        """The socket on which the agent of `NODE` receives local events."""
        return self.federation.directory / "events.sock"

    def observe(self, event_type: str, program: str) -> subprocess.CompletedProcess[str]:
        """Submits a local event, as a script would."""
        command = [sys.executable, "-m", "souverix.node.main", "observe", event_type]
        options = ["--program", program, "--socket", str(self.event_socket)]
        return forked_programs.run([*command, *options])

    def events(self) -> list[observation_pb2.LocalEvent]:
        """Returns the node's local events at the root, oldest first."""
        request = node_pb2.ListEventsRequest(node=NODE, aspects=["local_event"], page_size=1000)
        found = self.root.stub.ListEvents(request, timeout=DEADLINE_S).events
        return [parse_message(MessageToDict(e.record.document), observation_pb2.LocalEvent()) for e in reversed(found)]

    def signal_agent(self, number: signal.Signals, node: str = NODE) -> None:
        self.federation.processes[f"agent/{node}"].process.send_signal(number)

    def status(self, node: str = NODE) -> dict[str, Any]:
        """Returns the output of `souverix-node status`."""
        directory = self.federation.directory / f"agent-{node}"
        command = [sys.executable, "-m", "souverix.node.main", "status", "--json"]
        printed = forked_programs.run([*command, "--state-dir", directory])
        assert printed.returncode == 0, printed.stderr
        found = json.loads(printed.stdout)
        return dict(found[0] if isinstance(found, list) else found)

    def node(self, node: str = NODE) -> node_pb2.Node | None:
        """Returns the node's twin at the root."""
        request = node_pb2.GetNodeRequest(name=f"nodes/{node}")
        try:
            found: node_pb2.Node = self.root.stub.GetNode(request, timeout=DEADLINE_S).node
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                return None
            raise
        return found

    def issue(self, node: str = NODE, ttl_s: float = 60, **fields: Any) -> str:
        """Issues a command at the root, by default a ping, and returns its name."""
        fields.setdefault("action", command_pb2.Action(ping=command_pb2.Ping(payload="hello")))
        request = command_pb2.IssueCommandRequest(targets=command_pb2.Targets(nodes=[node]), **fields)
        request.ttl.FromMilliseconds(int(ttl_s * 1000))
        issued = self.root.stub.IssueCommand(request, timeout=DEADLINE_S, metadata=PRINCIPAL)
        return str(issued.command.name)

    def delivery(self, command: str) -> command_pb2.Delivery:
        """Returns a command's delivery, as seen at the root."""
        return self.root.deliveries(command)[0]

    def wait_for(self, command: str, state: command_pb2.DeliveryState) -> command_pb2.Delivery:
        """Waits until a command is in a state."""

        def check() -> command_pb2.Delivery:
            delivery = self.delivery(command)
            assert State.Name(delivery.state) == State.Name(state), delivery
            return delivery

        return eventually(check)

    def reports(self) -> dict[int, list[int]]:
        """Returns the node's report numbers by lane, in the order of the root's log."""
        path = self.federation.data_dir(TOP) / "log.sqlite"
        with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
            rows = database.execute("SELECT log_offset, stored FROM commits ORDER BY log_offset")
            chain = ChainVerifier(0)
            commits = [event_pb2.Commit.FromString(chain.verify_next(*row)[1]) for row in rows]
        found: dict[int, list[int]] = {}
        for batch in (batch for commit in commits for batch in commit.batches):
            for event in map(event_pb2.Event.FromString, batch.events):
                if event.report_sequence and event.subject == f"nodes/{NODE}":
                    found.setdefault(batch.stream.lane, []).append(event.report_sequence)
        return found


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory, etcd_binary: Path) -> Iterator[Fleet]:
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="sqlite"),
        DomainPlan(ZONE, TOP, replicas=2),
        DomainPlan(STRICT_ZONE, TOP, log="sqlite"),
    ]
    federation = LocalFederation(tmp_path_factory.mktemp("federation"), plans)
    with federation, federation.clients(TOP) as root:
        federation.configure(STRICT_ZONE, 'agents.enrollment = "known"')
        # The last test waits for this lease to expire.
        federation.configure(ZONE, f"log.lease_ttl_s = {STEADY_LEASE_TTL_S}")
        federation.start_etcd(ZONE)
        for domain, replica in ((TOP, 1), (ZONE, 1), (STRICT_ZONE, 1)):
            federation.start_controller(domain, replica)
        for domain in (TOP, ZONE, STRICT_ZONE):
            federation.wait_for_leader(domain)
            federation.wait_for_authority(domain)
        with LinkProxy(federation.address(ZONE, 1)) as link:
            running = Fleet(federation, link, root)
            running.start_agent()
            wait_until(lambda: _has_inventory(running, NODE), "the host's inventory at the top")
            yield running


def _has_inventory(fleet: Fleet, node: str) -> bool:
    twin = fleet.node(node)
    return twin is not None and twin.HasField("inventory")


def test_root_shows_the_hosts_inventory(fleet: Fleet) -> None:
    twin = fleet.node()
    assert twin is not None
    inventory = twin.inventory
    memory = dict(line.split(":", 1) for line in Path("/proc/meminfo").read_text().splitlines() if ":" in line)
    assert inventory.memory_bytes == int(memory["MemTotal"].split()[0]) * 1024
    assert inventory.cpu.logical_processors == os.cpu_count()
    assert inventory.architecture == platform.machine()
    assert platform.release() in inventory.kernel
    assert inventory.os.id == platform.freedesktop_os_release()["ID"]
    assert [value.name for value in inventory.blobs] == ["packages", "sbom"]
    assert any(filesystem.mount_point == "/" for filesystem in inventory.filesystems)


def test_applied_configuration_is_persisted_and_reported(fleet: Fleet) -> None:
    node = node_pb2.Node(name=f"nodes/{NODE}")
    document = node.desired_state.components["app"].configuration
    document.update({"log": {"level": "debug"}})
    fleet.root.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=node), timeout=DEADLINE_S, metadata=PRINCIPAL)

    def is_reported() -> bool:
        twin = fleet.node()
        return twin is not None and document in [state.configuration for state in twin.actual_state.components]

    wait_until(is_reported, "the configuration at the root")
    kept = fleet.federation.directory / f"agent-{NODE}" / "config" / "app.json"
    assert json.loads(kept.read_text()) == {"log": {"level": "debug"}}


def test_offline_reports_arrive_once_and_in_order(fleet: Fleet) -> None:
    fleet.link.cut()
    cut_at = _count(fleet)
    wait_until(lambda: fleet.status()["backlog"]["waiting"] >= 10, "a backlog at the node")
    fleet.signal_agent(signal.SIGKILL)
    fleet.federation.processes[f"agent/{NODE}"].kill()
    fleet.start_agent()
    waiting = wait_until(lambda: fleet.status()["backlog"]["waiting"], "the backlog still there")
    assert waiting >= 10
    fleet.link.swallow_replies()
    wait_until(lambda: fleet.link.swallowed_bytes, "acknowledgements lost")
    fleet.link.heal()
    wait_until(lambda: _count(fleet) >= cut_at + waiting, "the backlog at the top")

    def has_all_once() -> bool:
        """One lane may reach the root before another, so there can be temporary gaps."""
        everything = sorted(number for numbers in fleet.reports().values() for number in numbers)
        return everything == list(range(1, len(everything) + 1))

    wait_until(has_all_once, "each report once at the top")
    assert all(numbers == sorted(numbers) for numbers in fleet.reports().values())
    wait_until(lambda: fleet.status()["backlog"]["waiting"] <= 2, "the backlog acknowledged to the node")


def test_offline_events_arrive_in_order_and_floods_are_limited(fleet: Fleet) -> None:
    fleet.link.cut()
    assert fleet.observe("first", "backup").returncode == 0
    for number in range(60):
        send_event(str(fleet.event_socket), program="noisy", type=f"flood-{number}")
    rejection = fleet.observe("too-much", "noisy")
    assert rejection.returncode == 1
    assert "too many events from noisy" in rejection.stderr
    assert fleet.observe("second", "backup").returncode == 0
    wait_until(lambda: _reports_refused(fleet), "the agent told of the refused event")
    fleet.federation.processes[f"agent/{NODE}"].kill()
    fleet.start_agent()
    wait_until(lambda: fleet.observe("third", "backup").returncode == 0, "the agent is back")
    fleet.link.heal()
    wait_until(lambda: any(e.type == "third" for e in fleet.events()), "the events at the top")
    local_events = fleet.events()
    assert [e.type for e in local_events if e.program == "backup"] == ["first", "second", "third"]
    assert [e.type for e in local_events if e.program == "noisy"] == [f"flood-{n}" for n in range(60)]
    assert [dict(e.values) for e in local_events if e.type == "events_refused"] == [{"noisy": "1"}]
    times = [e.event_time.ToNanoseconds() for e in local_events]
    assert times == sorted(times)


def _reports_refused(fleet: Fleet) -> bool:
    path = fleet.federation.directory / f"agent-{NODE}" / "agent.db"
    with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        [count] = database.execute("SELECT COUNT(*) FROM report WHERE kind = 'event souverix-node'").fetchone()
    return bool(count)


def _count(fleet: Fleet) -> int:
    return sum(map(len, fleet.reports().values()))


def test_agent_starts_from_persisted_state_without_a_controller(fleet: Fleet) -> None:
    fleet.link.cut()
    fleet.federation.processes[f"agent/{NODE}"].stop()
    before = fleet.status()
    fleet.start_agent()
    numbered = before["backlog"]["numbered"]
    wait_until(
        lambda: fleet.status()["backlog"]["waiting"] > before["backlog"]["waiting"],
        "reports while no controller answers",
    )
    now = fleet.status()
    assert (now["source"], now["domain"], now["fence"]) == (before["source"], before["domain"], before["fence"])
    assert now["config"] == before["config"]
    assert now["backlog"]["numbered"] == numbered
    fleet.link.heal()
    fleet.wait_for(fleet.issue(), State.DELIVERY_STATE_SUCCEEDED)


def test_an_at_most_once_command_lost_with_its_agent_is_not_sent_again(fleet: Fleet) -> None:
    fleet.signal_agent(signal.SIGSTOP)
    command = fleet.issue(semantics=AT_MOST_ONCE)
    fleet.wait_for(command, State.DELIVERY_STATE_DISPATCHED)
    fleet.federation.processes[f"agent/{NODE}"].kill()
    fleet.start_agent()
    fleet.wait_for(fleet.issue(), State.DELIVERY_STATE_SUCCEEDED)
    delivery = fleet.wait_for(command, State.DELIVERY_STATE_INDETERMINATE)
    assert (delivery.reason, delivery.attempts) == ("NO_RECORD", 1)


def test_at_least_once_command_is_delivered_after_the_agent_reconnects(fleet: Fleet) -> None:
    fleet.signal_agent(signal.SIGSTOP)
    command = fleet.issue()
    fleet.wait_for(command, State.DELIVERY_STATE_DISPATCHED)
    fleet.federation.processes[f"agent/{NODE}"].kill()
    fleet.start_agent()
    delivery = fleet.wait_for(command, State.DELIVERY_STATE_SUCCEEDED)
    assert delivery.attempts >= 2


def test_an_agent_restarts_by_command_and_collects_logs(fleet: Fleet, tmp_path: Path) -> None:
    log, settings = tmp_path / "gateway.log", tmp_path / "node.toml"
    log.write_text("all is well\n")
    settings.write_text(f'logs = ["{log}"]\n')
    process = fleet.federation.start_agent(ZONE, "host-9", "--config", str(settings))
    wait_until(lambda: _has_inventory(fleet, "host-9"), "the restarting host's inventory at the top")

    restart = command_pb2.Action(restart=command_pb2.Restart())
    command = fleet.issue("host-9", action=restart, semantics=AT_MOST_ONCE)
    fleet.wait_for(command, State.DELIVERY_STATE_SUCCEEDED)
    assert process.process.poll() is None
    assert process.log_path.read_text().count(" agent_started ") == 2

    collect = command_pb2.Action(collect_logs=command_pb2.CollectLogs())
    answer = fleet.wait_for(fleet.issue("host-9", action=collect), State.DELIVERY_STATE_SUCCEEDED).output

    def download() -> bytes:
        request = node_pb2.DownloadBlobRequest(digest=str(answer["digest"]))
        try:
            parts = fleet.root.stub.DownloadBlob(request, timeout=DEADLINE_S)
            return b"".join(part.data for part in parts)
        except grpc.RpcError:  # Not replicated yet.
            return b""

    wait_until(lambda: download() != b"", "the logs at the top")
    with tarfile.open(fileobj=io.BytesIO(download())) as archive:
        content = archive.extractfile(str(log).lstrip("/"))
        assert content is not None
        assert content.read() == log.read_bytes()


def test_duplicate_agent_is_rejected(fleet: Fleet) -> None:
    fleet.wait_for(fleet.issue(), State.DELIVERY_STATE_SUCCEEDED)
    second = fleet.federation.start_agent(ZONE, NODE, name="second")

    @eventually
    def _() -> None:
        assert f"authentication failed for node {NODE}" in second.log_path.read_text()

    second.stop()
    fleet.wait_for(fleet.issue(), State.DELIVERY_STATE_SUCCEEDED)


def _greet(federation: LocalFederation, domain: str, node: str) -> nodelink_pb2.LinkGoodbye:
    """Sends an agent handshake, and returns the immediate goodbye."""
    hello = nodelink_pb2.AgentHello(
        node=node,
        agent_version="0",
        source=uuid.uuid4().hex,
        public_key=Ed25519Signer.generate().public_key,
        agent_instance_id=uuid.uuid4().hex,
    )
    own = TrustFiles.in_directory(federation.certificates.leaf(domain, Kind.NODE, node)).read()
    tls = ClientTls.from_credentials(own, own.controller_name())
    with open_blocking_channel(federation.address(domain), (), tls) as channel:
        stub = nodelink_pb2_grpc.NodeLinkServiceStub(channel)
        request = nodelink_pb2.ConnectRequest(hello=hello)
        [answer] = stub.Connect(iter([request]), timeout=DEADLINE_S)
    goodbye: nodelink_pb2.LinkGoodbye = answer.goodbye
    return goodbye


def test_commands_to_an_offline_node_expire_or_are_cancelled_before_delivery(fleet: Fleet) -> None:
    create = node_pb2.CreateNodeRequest(domain=ZONE, node_id="absent-1")
    fleet.root.stub.CreateNode(create, timeout=DEADLINE_S, metadata=PRINCIPAL)
    wait_until(lambda: fleet.node("absent-1"), "the node at the top")
    expiring = fleet.issue("absent-1", ttl_s=0.3)
    cancelled = fleet.issue("absent-1")
    cancel = command_pb2.CancelCommandRequest(name=cancelled)
    fleet.root.stub.CancelCommand(cancel, timeout=DEADLINE_S, metadata=PRINCIPAL)
    delivery = fleet.wait_for(expiring, State.DELIVERY_STATE_EXPIRED)
    assert (delivery.reason, delivery.attempts) == ("NOT_SENT", 0)
    delivery = fleet.wait_for(cancelled, State.DELIVERY_STATE_CANCELLED)
    assert (delivery.reason, delivery.attempts) == ("CANCELLED_BEFORE_DISPATCH", 0)


def test_closed_enrollment_accepts_only_known_nodes(fleet: Fleet) -> None:
    goodbye = _greet(fleet.federation, STRICT_ZONE, "host-2")
    assert goodbye.reason == nodelink_pb2.LINK_END_UNKNOWN_NODE
    assert "enrollment is not open" in goodbye.message
    fleet.federation.start_agent(STRICT_ZONE, "host-2")
    create = node_pb2.CreateNodeRequest(domain=STRICT_ZONE, node_id="host-2")
    fleet.root.stub.CreateNode(create, timeout=DEADLINE_S, metadata=PRINCIPAL)
    wait_until(lambda: _has_inventory(fleet, "host-2"), "the known host's inventory at the top")
    fleet.federation.processes["agent/host-2"].stop()


def test_the_agent_decides_the_outcome_of_an_at_most_once_command_after_a_failover(fleet: Fleet) -> None:
    fleet.federation.start_controller(ZONE, 2)
    fleet.start_agent("host-3")
    wait_until(lambda: _has_inventory(fleet, "host-3"), "the third host's inventory at the top")
    fleet.signal_agent(signal.SIGSTOP, "host-3")
    command = fleet.issue("host-3", semantics=AT_MOST_ONCE)
    fleet.wait_for(command, State.DELIVERY_STATE_DISPATCHED)
    wait_until(lambda: fleet.federation.status(ZONE, 2), "the second replica stands by")
    fleet.federation.processes[f"{ZONE}/r1"].kill()
    assert fleet.federation.wait_for_leader(ZONE) == 2
    fleet.signal_agent(signal.SIGCONT, "host-3")
    fleet.wait_for(fleet.issue("host-3"), State.DELIVERY_STATE_SUCCEEDED)
    delivery = fleet.delivery(command)
    # The agent runs the command only if it reads it from the old connection before it notices that this is closed.
    assert (delivery.state, delivery.attempts) in (
        (State.DELIVERY_STATE_REJECTED, 1),
        (State.DELIVERY_STATE_SUCCEEDED, 1),
    )
