"""`souverixctl logs` and `port-forward` through the root, a region, a zone and a relay, with mTLS and RBAC."""

import getpass
import os
import shlex
import socket
import socketserver
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import pytest

from controller.features.tunnels.api import MAX_TUNNELS_PER_CALLER_AND_NODE
from souverix.cli.exit_codes import ExitCode
from souverix.client.errors import ClientError
from souverix.payloads.limited_link import read_usage
from souverix.v1 import audit_pb2
from souverix.v1.tunnel_pb2 import ReadLogsRequest
from tests.process.ctl import Ctl, CtlOutput
from tests.support.processes import forked_programs
from tools.lab.federation import LocalFederation
from tools.lab.link_proxy import LinkProxy
from tools.lab.processes import free_port
from tools.lab.tunnels import (
    REGION,
    RELAY,
    ROOT,
    TREE,
    ZONE,
    ctl_command,
    grant_tunnel_roles,
    start_node,
    user_client,
    wait_for_node,
)
from tools.lab.waiting import DEADLINE_S, eventually, wait_until

MIB = 1024 * 1024


class Echo(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        with suppress(OSError):
            while data := self.request.recv(MIB):
                self.request.sendall(data)
            self.request.sendall(b"bye")


@dataclass
class TunnelSite:
    federation: LocalFederation
    settings: dict[str, Any]
    log: Path

    def ctl(self, line: str, code: int = 0, user: str = "alice", **where: str) -> CtlOutput:
        return Ctl("")(*ctl_command(self.federation, user, **where)[4:], *line.split(), code=code)

    def admin(self, line: str, at: str = ZONE) -> None:
        self.ctl(line, user="operator", at=at)

    def add(self, node: str, server: str = "", **more: object) -> None:
        start_node(self.federation, node, self.settings | more, server)
        wait_for_node(self.federation, node)

    @contextmanager
    def running(self, line: str, user: str = "alice") -> Iterator[Any]:
        command = [*ctl_command(self.federation, user), *line.split()]
        program = forked_programs.start_process(self.federation.directory, os.urandom(4).hex(), command)
        try:
            yield program
        finally:
            program.stop()

    @contextmanager
    def echo(self, node: str, user: str = "alice") -> Iterator[tuple[socket.socket, Any]]:
        """Yields a connection that has transferred a byte, and the program that forwards it."""
        port = free_port(())
        with self.running(f"port-forward {node} echo --local-port {port}", user) as program:
            wait_for_text(program, f"127.0.0.1:{port}")
            with socket.create_connection(("127.0.0.1", port), DEADLINE_S) as connection:
                connection.sendall(b"?")
                assert connection.recv(1) == b"?"
                yield connection, program

    @contextmanager
    def following(self, node: str, user: str, *frames: Any) -> Iterator[Iterator[Any]]:
        """Yields the replies to a client of a log that sends only these frames."""
        first = ReadLogsRequest(node=node, logs={"component": "app", "follow": True})
        requests = [first, *(ReadLogsRequest(frame=frame) for frame in frames)]
        done: Any = threading.Event()
        with user_client(self.federation, user=user) as client:
            try:
                # A call is cancelled when it is garbage-collected.
                replies = client.stream(lambda: chain(requests, iter(done.wait, True)))
                yield replies
            finally:
                done.set()

    def ends(self, at: str, user: str) -> list[audit_pb2.AuditRecord]:
        request = audit_pb2.ListAuditEntriesRequest(domain=ZONE, principal=f"user:{user}", reason="TUNNEL_CLOSED")
        with user_client(self.federation, at) as client:
            return [entry.record for entry in client.call(request).entries if entry.controller.startswith(at)]


def wait_for_text(program: Any, text: str) -> None:
    with suppress(AssertionError):
        wait_until(lambda: text in program.log_path.read_text() or program.process.poll(), text)
    assert text in program.log_path.read_text()


def assert_is_reset(connection: socket.socket) -> None:
    with pytest.raises(ConnectionResetError):
        connection.recv(1)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TunnelSite]:
    directory = tmp_path_factory.mktemp("tunnels")
    with (
        socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo) as echo,
        LocalFederation(directory / "federation", TREE) as federation,
    ):
        settings = {
            "tunnels.ports.echo": echo.server_address[1],
            "tunnels.ports.ssh": free_port(()),
            "tunnels.ports.closed": free_port(()),
            "tunnels.logs.app": str(directory / "app.log"),
            "tunnels.logs.gone": str(directory / "gone.log"),
        }
        site = TunnelSite(federation, settings, directory / "app.log")
        site.log.touch()
        federation.start_all()
        federation.start_relay(ZONE, RELAY)
        grant_tunnel_roles(federation, "alice")
        site.add("n1")
        threading.Thread(target=echo.serve_forever).start()
        yield site
        echo.shutdown()
        for process in federation.processes.values():
            assert "Traceback" not in process.log_path.read_text(), process.log_path


def test_ssh_from_global_reaches_sshd_behind_a_relay(site: TunnelSite, tmp_path: Path) -> None:
    key, known = tmp_path / "key", tmp_path / "known_hosts"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    known.write_text(f"n1 {key.with_suffix('.pub').read_text()}")
    if os.geteuid() == 0:
        Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
    server = f"""/usr/sbin/sshd -D -e -f /dev/null -h {key} -oAuthorizedKeysFile={key}.pub -oStrictModes=no
        -oListenAddress=127.0.0.1:{site.settings["tunnels.ports.ssh"]}
        -oPidFile=none -oAuthenticationMethods=publickey"""
    sshd = site.federation.start_program("sshd", server.split())
    proxy = shlex.join([*ctl_command(site.federation, "alice"), "port-forward", "%h", "ssh", "--stdio"])
    client = f"ssh -F /dev/null -i {key} -oBatchMode=yes -oUserKnownHostsFile={known} -l {getpass.getuser()}"
    content = os.urandom(3 * MIB)
    try:
        wait_for_text(sshd, "Server listening")
        command = [*client.split(), f"-oProxyCommand={proxy}", "n1", "cat; exit 7"]
        done = subprocess.run(command, input=content, capture_output=True, timeout=60, check=False)
    finally:
        sshd.stop()
    assert (done.returncode, done.stdout == content) == (7, True), done.stderr

    @eventually
    def _() -> None:
        for at in (ROOT, ZONE):
            assert (ends := site.ends(at, "alice"))
            assert ends[0].message.endswith(": complete")


def test_a_port_answers_after_a_half_close_and_both_ends_audit_it(site: TunnelSite) -> None:
    content = b"not for the log " * (MIB // 3)
    command = [*ctl_command(site.federation, "alice"), "port-forward", "n1", "echo", "--stdio", "--reason=ticket 7"]
    done = subprocess.run(command, input=content, capture_output=True, timeout=60, check=False)
    assert (done.returncode, done.stdout == content + b"bye", done.stderr) == (0, True, b"")

    def ends(at: str) -> list[audit_pb2.AuditRecord]:
        return [record for record in site.ends(at, "alice") if record.justification == "ticket 7"]

    for at in (ROOT, ZONE):
        (end,) = wait_until(partial(ends, at), f"the audit entry at {at}")
        assert (end.verb, end.resource, end.details["port"]) == ("port-forward", "nodes/n1", "echo")
        assert end.message.endswith(f"sent to the node, {len(content) + 3} received: complete")
        assert float(end.details["duration_s"]) > 0
        assert int(end.details["to_node_bytes"]) == int(end.details["from_node_bytes"]) - 3 == len(content)
    assert subprocess.run(["grep", "-rqs", "not for the log", site.federation.directory], check=False).returncode


@pytest.mark.parametrize("at", [ROOT, REGION, ZONE])
def test_a_log_is_read_at_any_level_and_cannot_control_the_terminal(site: TunnelSite, at: str) -> None:
    site.log.write_bytes("old\nschön\tand\n\x1b[2J\r\x9b".encode() + b"\xff\n")
    assert site.ctl("logs n1 app --tail 2", at=at).out == "schön\tand\n\\x1b[2J\\r\\x9b\\xff\n"


@pytest.mark.parametrize(
    ("line", "code", "cause"),
    [
        ("logs n1 /etc/hostname", "NOT_FOUND", "available logs: app, gone, souverix"),
        ("logs n1 gone", "UNAVAILABLE", "No such file"),
        ("logs n1 app --since 1h", "USAGE", "is a plain file"),
        ("port-forward n1 22", "NOT_FOUND", "available ports: closed, echo, ssh"),
        ("port-forward relay-1 ssh", "NOT_FOUND", "available ports: none"),
        ("port-forward n1 closed", "UNAVAILABLE", "port closed on n1: Connection refused"),
        ("logs nobody", "DENIED", "not allowed to view it"),
    ],
)
def test_rejection_includes_its_reason(site: TunnelSite, line: str, code: str, cause: str) -> None:
    wait_for_node(site.federation, RELAY)
    assert cause in site.ctl(line, ExitCode[code]).err


def test_tunnel_roles_are_independent_of_all_other_roles(site: TunnelSite) -> None:
    assert "log-reader" in site.ctl("logs n1 app", ExitCode.DENIED, "operator").err
    assert "port-forwarder" in site.ctl("port-forward n1 echo", ExitCode.DENIED, "operator").err
    site.ctl("get node n1", ExitCode.DENIED)


def test_idle_tunnels_close_when_the_role_or_certificate_is_lost(site: TunnelSite) -> None:
    grant_tunnel_roles(site.federation, "bob")
    site.log.write_text("first\n")
    with site.running("logs n1 app -f", "bob") as follower, site.echo("n1", "bob") as (connection, forwarder):
        wait_for_text(follower, "first")
        site.admin(f"delete role-binding {ZONE}/bob-ports")
        assert_is_reset(connection)
        wait_for_text(forwarder, "requires the port-forwarder role")
        with site.log.open("a") as log:
            log.write("second\n")
        wait_for_text(follower, "second")
        site.admin(f"pki revoke user:bob --domain {ROOT} --reason left", ROOT)
        assert follower.process.wait(DEADLINE_S) == ExitCode.DENIED
    wait_until(lambda: len(site.ends(ZONE, "bob")) == len(site.ends(ROOT, "bob")) == 3, "the entries")
    wait_until(lambda: subprocess.run(["pgrep", "-f", site.log], check=False).returncode, "the reader's end")


def test_one_caller_cannot_exhaust_a_nodes_tunnels(site: TunnelSite) -> None:
    grant_tunnel_roles(site.federation, "dave")
    with ExitStack() as tunnels:
        for _ in range(MAX_TUNNELS_PER_CALLER_AND_NODE):
            next(tunnels.enter_context(site.following("n1", "dave")))
        assert "close a tunnel and retry" in site.ctl("logs n1 app", ExitCode.UNAVAILABLE, "dave", at=REGION).err
        site.ctl("logs n1 app")
    wait_until(
        lambda: len(site.ends(ZONE, "dave")) == len(site.ends(ROOT, "dave")) == MAX_TUNNELS_PER_CALLER_AND_NODE,
        "the ends",
    )
    assert all(record.message.endswith("the caller disconnected") for record in site.ends(ROOT, "dave"))
    site.ctl("logs n1 app", user="dave")


def test_data_policy_closes_tunnels_that_leave_the_domain(site: TunnelSite) -> None:
    with site.echo("n1") as (connection, _):
        site.admin(f"set domain {ZONE} --restrict-data observations")
        assert_is_reset(connection)
    assert "data policy" in site.ctl("logs n1 app", ExitCode.DENIED, at=ZONE).err
    site.ctl("logs n1 app", at=ZONE, of=ZONE)
    site.admin(f"set domain {ZONE} --restrict-data none --wait-durable {ROOT}")


def test_quarantine_blocks_port_forwarding_but_allows_logs(site: TunnelSite) -> None:
    site.add("suspect")
    with site.echo("suspect") as (connection, _):
        site.admin("set lifecycle suspect quarantine --reason seal --exit-condition checked")
        assert_is_reset(connection)
    assert "only its logs" in site.ctl("port-forward suspect echo", ExitCode.CONFLICT).err
    site.ctl("logs suspect app")


def test_tunnel_closes_when_its_node_is_revoked(site: TunnelSite) -> None:
    site.add("stolen")
    with site.echo("stolen") as (connection, _forwarder):
        site.admin(f"pki revoke node:stolen --domain {ZONE} --reason stolen")
        assert_is_reset(connection)

    @eventually
    def _logs_are_unavailable() -> None:
        printed = site.ctl("logs stolen", ExitCode.UNAVAILABLE)
        assert f"stolen is not connected to {ZONE}-control" in printed.err


@pytest.mark.usefixtures("same_day")
def test_tunnel_counts_against_the_daily_quota(site: TunnelSite) -> None:
    site.add("metered", site.federation.server(ZONE), **{"uplink.max_mib_per_day": 0.1})
    site.log.write_text("a line of the log\n" * 100_000)
    printed = site.ctl("logs metered app --tail 100000", ExitCode.UNAVAILABLE)
    assert "blocked by the uplink limits of metered" in printed.err
    # The agent records it after the caller has received the error.
    state_dir = site.federation.directory / "agent-metered"

    @eventually
    def _() -> None:
        assert 0.1 * MIB <= read_usage(state_dir).carried_bytes < MIB


@pytest.mark.usefixtures("same_day")
def test_empty_frames_count_against_the_quota(site: TunnelSite) -> None:
    site.add("padded", site.federation.server(ZONE), **{"uplink.max_mib_per_day": 0.1})
    padding, not_granted = [{"end": {"message": "x" * 100_000}}] * 3, {"data": bytes(MIB // 2)}
    with (
        site.following("padded", "alice", *padding, not_granted) as replies,
        pytest.raises(ClientError, match="blocked by the uplink limits"),
    ):
        list(replies)


def test_stalled_tunnel_closes_when_its_certificate_becomes_invalid(site: TunnelSite) -> None:
    grant_tunnel_roles(site.federation, "carol")
    site.log.write_text("a line of the log\n" * 1_000_000)
    grant = {"grant": {"total_bytes": 2**60, "chunk_bytes": MIB}}
    with site.following("n1", "carol", grant) as replies:
        next(reply for reply in replies if reply.frame.data)
        site.admin(f"pki revoke user:carol --domain {ROOT} --reason left", ROOT)
        wait_until(lambda: site.ends(ROOT, "carol") and site.ends(ZONE, "carol"), "the ends")
        wait_until(lambda: subprocess.run(["pgrep", "-f", site.log], check=False).returncode, "the reader's end")


@pytest.mark.usefixtures("same_day")
def test_large_log_does_not_fill_the_queue_on_a_slow_link(site: TunnelSite) -> None:
    bytes_per_s = 50_000
    site.log.write_text("a line of the log\n" * 500_000)
    with LinkProxy(site.federation.address(ZONE)) as link:
        site.add("far", link.endpoint, **{"uplink.max_mib_per_day": 100})
        link.slow(bytes_per_s)
        with site.running("logs far app --tail 500000") as reader:
            wait_until(lambda: reader.log_path.stat().st_size > 2 * bytes_per_s, "some lines")
        state_dir = site.federation.directory / "agent-far"
        sent_bytes = wait_until(lambda: read_usage(state_dir).carried_bytes, "the tunnel's end")
        site.federation.processes["agent/far"].stop()
    # Without pacing, the node would be ahead by gRPC's window: 80 s of this link.
    assert sent_bytes - reader.log_path.stat().st_size < 10 * bytes_per_s


def test_intermediate_crash_returns_an_error_that_identifies_the_hop(site: TunnelSite) -> None:
    with site.echo("n1") as (connection, forwarder):
        site.federation.processes[f"{ZONE}/r1"].kill()
        assert_is_reset(connection)
        wait_for_text(forwarder, f"{ZONE}-control")

    @eventually
    def _() -> None:
        printed = site.ctl("logs n1 app", ExitCode.UNAVAILABLE)
        assert f"{REGION}-control has no continuous link to {ZONE}-control" in printed.err

    site.federation.start_controller(ZONE)
    eventually(lambda: site.ctl("logs n1 app"))
