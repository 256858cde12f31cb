"""Controllers, agents and relays keep working where possible on unwritable disks, and recover when space is freed."""

import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import grpc
import pytest

from souverix.node.errors import DiskUnwritable
from souverix.node.storage.statedir import RESERVED_BYTES, Database, StateDir
from souverix.v1 import attention_pb2, command_pb2, node_pb2
from tests.support.small_disk import MIB, SmallDisk, allow_writes, can_mount, fail_writes
from tools.lab.clients import PRINCIPAL, Clients, error_reason
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

DOMAIN = "global"
#: etcd preallocates two 64 MB WAL files.
DISK_BYTES = {"sqlite": 12 * MIB, "embedded": 220 * MIB}

#: The state of the node is reported twice a second, even if nothing has changed.
OFTEN = ("--report-interval", "0.5", "--max-report-age", "0.01")

#: The number of policies that a full disk may still accept, because files have space already allocated.
MAX_TAKEN = 500


@pytest.fixture(params=["sqlite"])
def federation(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[LocalFederation]:
    plan = DomainPlan(DOMAIN, kind="global", level="global", log=request.param)
    with LocalFederation(tmp_path / "federation", [plan]) as running:
        yield running


@pytest.fixture
def disk(federation: LocalFederation, tmp_path: Path) -> Iterator[SmallDisk]:
    """A small disk for the controller alone."""
    if not can_mount(tmp_path):
        pytest.skip("a disk to fill can be mounted by root only")
    installed = federation.data_dir(DOMAIN).rename(tmp_path / "installed")
    with SmallDisk(federation.data_dir(DOMAIN), DISK_BYTES[federation.plan(DOMAIN).log]) as mounted:
        shutil.copytree(installed, mounted.path, dirs_exist_ok=True)
        yield mounted
        federation.stop()


class DiskFault(NamedTuple):
    """A way to make the controller's disk unwritable."""

    begin: Callable[[], None]
    end: Callable[[], None]


@pytest.fixture
def disk_fault(request: pytest.FixtureRequest, federation: LocalFederation) -> DiskFault:
    if request.param == "full":
        disk: SmallDisk = request.getfixturevalue("disk")
        return DiskFault(disk.fill, disk.free_space)

    def pid() -> int:
        return federation.processes[f"{DOMAIN}/r1"].process.pid

    return DiskFault(lambda: fail_writes(pid()), lambda: allow_writes(pid()))


def try_write(client: Clients, policy: str) -> str:
    """Returns a write's rejection reason, or an empty string if it was accepted."""
    try:
        client.create_policy(DOMAIN, policy, "1")
    except grpc.RpcError as error:
        return error_reason(error)
    return ""


def write_until_rejected(client: Clients) -> list[str]:
    """Creates policies until a write is rejected, and returns the accepted ones."""
    taken: list[str] = []
    while not (reason := try_write(client, f"p{len(taken)}")):
        taken.append(f"p{len(taken)}")
        assert len(taken) < MAX_TAKEN
    assert reason == "LOG_UNAVAILABLE"
    return taken


def policies(client: Clients) -> list[str]:
    return sorted(policy.id for policy in client.list_policies(DOMAIN).policies)


def tells_of_the_disk(client: Clients) -> bool:
    request = attention_pb2.ListAttentionItemsRequest()
    items = client.stub.ListAttentionItems(request, timeout=DEADLINE_S).items
    return any(item.kind == attention_pb2.ATTENTION_KIND_DISK_FULL for item in items)


@pytest.mark.parametrize(
    ("federation", "disk_fault"), [("sqlite", "full"), ("sqlite", "failing"), ("embedded", "full")], indirect=True
)
def test_unwritable_disk_fails_only_writes(federation: LocalFederation, disk_fault: DiskFault) -> None:
    federation.start_all()
    controller = federation.processes[f"{DOMAIN}/r1"]
    agent = federation.start_agent(DOMAIN, "edge-7")
    with federation.clients(DOMAIN) as client:
        client.create_policy(DOMAIN, "before", "1")
        wait_until(lambda: " linked " in agent.log_path.read_text(), "the agent is linked")
        disk_fault.begin()
        taken = ["before", *write_until_rejected(client)]
        for number in range(5):
            assert try_write(client, f"refused{number}") == "LOG_UNAVAILABLE"
            assert client.policy_version(DOMAIN, "before") == "1"
        disk_fault.end()
        wait_until(lambda: try_write(client, "after") == "", "writes are taken again")
        taken.append("after")
        assert policies(client) == sorted(taken)
        assert "link_lost" not in agent.log_path.read_text()
    assert controller.process.poll() is None


@pytest.mark.parametrize("end", ["stopped", "killed"])
def test_controller_started_on_a_full_disk_serves_reads_and_later_accepts_writes(
    federation: LocalFederation, disk: SmallDisk, end: str
) -> None:
    federation.start_all()
    with federation.clients(DOMAIN) as client:
        disk.fill()
        taken = write_until_rejected(client)
    running = federation.processes[f"{DOMAIN}/r1"]
    running.stop() if end == "stopped" else running.kill()
    disk.fill()
    started = federation.start_controller(DOMAIN)
    with federation.clients(DOMAIN) as client:
        client.wait_until_connected()
        wait_until(lambda: tells_of_the_disk(client), "an item of attention")
        assert policies(client) == sorted(taken)
        wait_until(lambda: try_write(client, "during") == "LOG_UNAVAILABLE", "a leader on that disk")
        disk.free_space()
        wait_until(lambda: try_write(client, "after") == "", "writes are taken again")
        wait_until(lambda: not tells_of_the_disk(client), "the item has gone")
        assert policies(client) == sorted([*taken, "after"])
    assert started.process.poll() is None


@pytest.mark.parametrize("end", ["stopped", "killed"])
def test_controller_started_on_a_read_only_file_system_serves_reads(
    federation: LocalFederation, disk: SmallDisk, end: str
) -> None:
    federation.start_all()
    with federation.clients(DOMAIN) as client:
        client.create_policy(DOMAIN, "before", "1")
    running = federation.processes[f"{DOMAIN}/r1"]
    running.stop() if end == "stopped" else running.kill()
    disk.set_read_only(True)
    started = federation.start_controller(DOMAIN)
    with federation.clients(DOMAIN) as client:
        client.wait_until_connected()
        assert client.policy_version(DOMAIN, "before") == "1"
        wait_until(lambda: try_write(client, "during") == "LOG_UNAVAILABLE", "a leader on that disk")
        disk.set_read_only(False)
        wait_until(lambda: try_write(client, "after") == "", "writes are taken again")
    assert started.process.poll() is None


@pytest.mark.parametrize("federation", ["sqlite", "embedded"], indirect=True)
def test_controller_without_a_log_reports_the_full_disk(federation: LocalFederation, disk: SmallDisk) -> None:
    disk.fill()
    controller = federation.start_controller(DOMAIN)
    assert controller.process.wait(DEADLINE_S) == 75
    (line,) = controller.log_path.read_text().splitlines()
    assert str(federation.data_dir(DOMAIN)) in line
    assert line.endswith("free up disk space")


# Agents and relays.


@pytest.fixture
def node_disk(federation: LocalFederation, tmp_path: Path) -> Iterator[SmallDisk]:
    """A small disk for the agent of edge-7."""
    if not can_mount(tmp_path):
        pytest.skip("a disk to fill can be mounted by root only")
    with SmallDisk(federation.directory / "agent-edge-7", 4 * MIB) as mounted:
        yield mounted
        federation.stop()


def ping(client: Clients, node: str) -> None:
    """Sends a node a command, and waits until it succeeded."""
    command = client.stub.IssueCommand(
        command_pb2.IssueCommandRequest(
            targets=command_pb2.Targets(nodes=[node]), action=command_pb2.Action(ping=command_pb2.Ping())
        ),
        timeout=DEADLINE_S,
        metadata=PRINCIPAL,
    ).command

    def succeeded() -> bool:
        return [d.state for d in client.deliveries(command.name)] == [command_pb2.DELIVERY_STATE_SUCCEEDED]

    wait_until(succeeded, "the answer of the node")


def wait_for_report(client: Clients, node: str) -> None:
    """Waits for the next report."""
    request = node_pb2.GetNodeRequest(name=f"nodes/{node}")

    def reported_ms() -> int:
        found = client.stub.GetNode(request, timeout=DEADLINE_S).node
        return int(found.actual_state.report_time.ToMilliseconds())

    before_ms = reported_ms()
    wait_until(lambda: reported_ms() > before_ms, "a newer report")


def test_node_with_a_full_disk_sends_reports_and_accepts_commands(
    federation: LocalFederation, node_disk: SmallDisk
) -> None:
    federation.start_all()
    agent = federation.start_agent(DOMAIN, "edge-7", *OFTEN)
    with federation.clients(DOMAIN) as client:
        wait_until(lambda: " linked " in agent.log_path.read_text(), "the agent is linked")
        node_disk.fill()
        for _ in range(2):
            ping(client, "edge-7")
            wait_for_report(client, "edge-7")
            agent.kill()
            agent = federation.start_agent(DOMAIN, "edge-7", *OFTEN)


def test_agent_started_on_a_full_disk_waits_for_free_space(federation: LocalFederation, node_disk: SmallDisk) -> None:
    federation.start_all()
    node_disk.fill()
    agent = federation.start_agent(DOMAIN, "edge-7")
    wait_until(lambda: "waiting_for_disk" in agent.log_path.read_text(), "its word")
    node_disk.free_space()
    wait_until(lambda: " linked " in agent.log_path.read_text(), "the agent is linked")


def use_and_die(path: Path, writes: int, size_bytes: int = 3000) -> None:
    """Opens a state directory in a process that writes to it, and ends without closing it."""
    code = (
        "import os, pathlib, sys; from souverix.node.storage.statedir import StateDir\n"
        "database = StateDir.open(pathlib.Path(sys.argv[1])).database\n"
        "for _ in range(int(sys.argv[2])):\n"
        "    database.write('INSERT INTO chunk VALUES (?, ?)', os.urandom(8).hex(), bytes(int(sys.argv[3])))\n"
        "os._exit(0)"
    )
    subprocess.run([sys.executable, "-c", code, path, str(writes), str(size_bytes)], check=True)


@pytest.mark.parametrize("writes", [1, 2, 3, 5])
def test_a_start_on_a_full_disk_does_not_use_up_the_reserved_space(node_disk: SmallDisk, writes: int) -> None:
    use_and_die(node_disk.path, writes)
    node_disk.fill()
    with closing(StateDir.open(node_disk.path)) as directory:
        for number in range(200):
            directory.database.write("UPDATE chunk SET data = ?", bytes([number]))
        assert directory.database.query_int("SELECT count(*) FROM chunk") == writes


def fill_reserved_space(database: Database) -> None:
    """Stores chunks until the database accepts no more."""
    with suppress(DiskUnwritable):
        for number in range(MAX_TAKEN):
            database.write("INSERT INTO chunk VALUES (?, ?)", number, bytes(20_000))
        pytest.fail("the disk is not full")


def test_a_node_can_reuse_its_reserved_space_after_exhausting_it(node_disk: SmallDisk) -> None:
    with closing(StateDir.open(node_disk.path)) as directory:
        node_disk.fill()
        for _ in range(3):
            fill_reserved_space(directory.database)
            assert directory.database.write("DELETE FROM chunk WHERE digest = 0") == 1


def test_a_node_that_died_with_a_full_journal_writes_on_a_full_disk(node_disk: SmallDisk) -> None:
    use_and_die(node_disk.path, 1, size_bytes=2 * RESERVED_BYTES)
    node_disk.fill()
    with closing(StateDir.open(node_disk.path)) as directory:
        assert directory.database.write("INSERT INTO chunk VALUES ('small', x'00')") == 1
