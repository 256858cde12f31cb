"""The controller as a process: startup, signals and exit codes."""

import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
from click.testing import CliRunner
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from controller.auth.methods import API_MODULES
from controller.main import EXIT_CONFIG, EXIT_TEMPFAIL, main
from controller.replica.data_format import DATA_FORMAT
from souverix.v1 import node_pb2
from tests.support.processes.starter import READY_WITHIN_S, ProcessStarter, RunningProcess, free_port
from tests.unit.controller.root_files import ROOT, edit_config, write_invalid_genesis
from tests.unit.controller.root_files import root_layout as root_layout
from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.waiting import DEADLINE_S, wait_until


def start(start_process: ProcessStarter, federation: LocalFederation, domain: str = "global") -> RunningProcess:
    command = [sys.executable, "-m", "controller.main", "run", "--config"]
    root = Path(__file__).resolve().parents[3]
    path = federation.config_path(domain)
    return start_process(f"{domain}-controller", [*command, path], cwd=root)


def test_invalid_configuration_exits_with_the_configuration_error_code(
    root_layout: LocalFederation, start_process: ProcessStarter
) -> None:
    write_invalid_genesis(root_layout)
    process = start(start_process, root_layout)
    assert process.wait_for_exit(within_s=DEADLINE_S) == EXIT_CONFIG
    assert "souverix-controller: trust.genesis" in process.log()
    assert "Traceback" not in process.log()


def test_port_conflict_exits_and_reports_the_address(
    root_layout: LocalFederation, start_process: ProcessStarter
) -> None:
    host, _, port = root_layout.address("global").rpartition(":")
    with socket.socket() as other:
        other.bind((host, int(port)))
        other.listen()
        process = start(start_process, root_layout)
        assert process.wait_for_exit(within_s=DEADLINE_S) == EXIT_TEMPFAIL
    assert f"listen.address {host}:{port} cannot be bound" in process.log()
    assert "Traceback" not in process.log()


def test_unreadable_log_exits_with_an_error_message(
    root_layout: LocalFederation, start_process: ProcessStarter
) -> None:
    directory = root_layout.data_dir("global")
    DATA_FORMAT.mark(directory)
    (directory / "log.sqlite").write_bytes(b"no database at all, " * 500)
    process = start(start_process, root_layout)
    assert process.wait_for_exit(within_s=DEADLINE_S) == 1
    assert "souverix-controller: event log error: " in process.log()


def test_every_service_is_exposed_through_reflection_and_health_checks(
    root_layout: LocalFederation, start_process: ProcessStarter
) -> None:
    process = start(start_process, root_layout)
    process.wait_for_log('"serving"')
    with grpc.insecure_channel(root_layout.address("global")) as channel:
        request = reflection_pb2.ServerReflectionRequest(list_services="")
        reflection: Any = reflection_pb2_grpc.ServerReflectionStub(channel)
        reflected = reflection.ServerReflectionInfo(iter([request]), timeout=DEADLINE_S)
        services = [service.name for service in next(reflected).list_services_response.service]
        ours = [name for name in services if name.startswith("souverix.")]
        assert set(ours) == {
            service.full_name
            for file in API_MODULES
            for service in file.DESCRIPTOR.services_by_name.values()
            if service.name != "JoinService"
        }
        health: Any = health_pb2_grpc.HealthStub(channel)
        for name in ours:
            asked_of = health_pb2.HealthCheckRequest(service=name)
            reply = health.Check(asked_of, timeout=DEADLINE_S)
            assert reply.status == health_pb2.HealthCheckResponse.SERVING
        unknown: Callable[..., bytes] = channel.unary_unary(f"/{ours[0]}/NoSuchMethod")
        with pytest.raises(grpc.RpcError) as exc_info:
            unknown(b"", timeout=DEADLINE_S)
        assert exc_info.value.code() is grpc.StatusCode.UNIMPLEMENTED


def test_health_command_exit_code_reflects_readiness(
    root_layout: LocalFederation, start_process: ProcessStarter
) -> None:
    arguments = ["health", "--config", str(root_layout.config_path("global"))]
    process = start(start_process, root_layout)
    serves = CliRunner().invoke(main, [*arguments, "--wait", str(READY_WITHIN_S)])
    assert (serves.exit_code, serves.stdout) == (0, "replica is ready\n")
    process.stop()
    silent = CliRunner().invoke(main, arguments)
    assert silent.exit_code == 1
    assert silent.stdout.startswith(f"no response from {root_layout.address('global')}: ")
    assert silent.stdout.count("\n") == 1


def test_replica_without_its_log_is_live_but_not_ready(
    root_layout: LocalFederation, start_process: ProcessStarter
) -> None:
    health = f"127.0.0.1:{free_port()}"
    edit_config(root_layout, "[listen]", f'[listen]\nhealth_address = "{health}"')
    edit_config(root_layout, 'kind = "sqlite"', f'endpoints = ["127.0.0.1:{free_port()}"]')  # nothing listens
    process = start(start_process, root_layout)
    process.wait_for_port(int(health.rpartition(":")[2]))
    arguments = ["health", "--config", str(root_layout.config_path("global"))]
    lives = CliRunner().invoke(main, [*arguments, "--liveness"])
    assert (lives.exit_code, lives.stdout) == (0, "replica is running\n")
    serves = CliRunner().invoke(main, arguments)
    assert (serves.exit_code, serves.stdout) == (75, "replica is running but cannot read its event log\n")


def test_shutdown_is_clean_with_open_sessions_watches_and_node_links(
    tmp_path: Path, start_process: ProcessStarter
) -> None:
    plans = [ROOT, DomainPlan("zone", "global", log="sqlite")]
    with LocalFederation(tmp_path / "files", plans, setup=Setup.PLAINTEXT) as federation:
        top = start(start_process, federation)
        federation.start_controller("zone")
        federation.wait_for_authority("zone")
        federation.start_simulated_agents("global", 5)
        with Clients(federation.address("global")) as clients:

            def live_nodes() -> int:
                request = node_pb2.ListNodesRequest(domain="global")
                return len(clients.stub.ListNodes(request, timeout=DEADLINE_S).nodes)

            wait_until(lambda: live_nodes() == 5, "the agents' links")
            watches = [clients.stub.WatchNodes(node_pb2.WatchNodesRequest(domain="global")) for _ in range(5)]
            for watch in watches:
                next(watch)
            assert top.stop() == 0
            for watch in watches:
                with suppress(grpc.RpcError):
                    for _ in watch:
                        pass
        assert "Traceback" not in top.log()
        assert "was destroyed" not in top.log()


def test_acknowledged_writes_survive_shutdown_under_load(
    root_layout: LocalFederation, start_process: ProcessStarter
) -> None:
    process = start(start_process, root_layout)
    acknowledged: list[str] = []
    go_on = threading.Event()
    go_on.set()

    def write(writer: int) -> None:
        with Clients(root_layout.address("global")) as clients:
            for number in range(10_000):
                if not go_on.is_set():
                    return
                clients.create_policy("global", f"p-{writer}-{number}", "v1")
                acknowledged.append(f"p-{writer}-{number}")

    process.wait_for_log('"serving"')
    with Clients(root_layout.address("global")) as clients:

        def has_begun() -> bool:
            with suppress(grpc.RpcError):
                clients.create_policy("global", "first", "v1")
                return True
            return False

        process.wait_until(has_begun, "a first write")
    with ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(write, number) for number in range(4)]

        def has_acknowledged(count: int) -> bool:
            for writer in writers:
                if writer.done():
                    writer.result()  # No write may fail before the shutdown.
            return len(acknowledged) > count

        try:
            # Each step has its own deadline, so that a stall fails the test, but a busy machine does not.
            for count in range(20, 201, 20):
                process.wait_until(partial(has_acknowledged, count), f"{count} writes")
            assert process.stop() == 0
        finally:
            go_on.clear()
    for writer in writers:
        with suppress(grpc.RpcError):
            writer.result()
    assert "Traceback" not in process.log()

    again = start(start_process, root_layout)
    again.wait_for_log('"serving"')
    with Clients(root_layout.address("global")) as clients:
        found: set[str] = set()
        token = ""
        while True:
            page = clients.list_policies("global", token)
            found |= {policy.id for policy in page.policies}
            token = page.next_page_token
            if not token:
                break
    assert set(acknowledged) <= found


def test_an_embedded_etcd_starts_serves_and_stops_with_its_controller(
    root_layout: LocalFederation, start_process: ProcessStarter, etcd_binary: Path
) -> None:
    edit_config(root_layout, 'kind = "sqlite"', f'kind = "etcd"\netcd_binary = "{etcd_binary}"')
    process = start(start_process, root_layout)
    process.wait_for_log("started embedded etcd")
    process.wait_for_log('"serving"')
    with Clients(root_layout.address("global")) as clients:
        wait_until(
            lambda: root_layout.status("global") is not None and root_layout.status("global").leader, "the leadership"
        )
        clients.create_policy("global", "p", "v1")
        status = root_layout.status("global")
        assert status is not None
        assert status.log_kind == "etcd"
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    assert children
    assert process.stop() == 0
    wait_until(lambda: not any(Path(f"/proc/{c}").exists() for c in children), "the end of etcd")


@pytest.mark.parametrize(
    ("module", "needless"),
    [
        ("controller.main", {"controller.app", "controller.features.backup", "numpy"}),
        # Only some configurations need them.
        ("controller.app", {"httpx", "obstore", "opentelemetry", "prometheus_client"}),
    ],
)
def test_libraries_are_imported_lazily(module: str, needless: set[str]) -> None:
    loaded = subprocess.run(
        [sys.executable, "-c", f"import sys, {module}; print(*sys.modules)"],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert module in loaded.stdout.split()
    assert not needless & set(loaded.stdout.split())
