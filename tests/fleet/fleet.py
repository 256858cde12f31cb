"""A federation in one process, installed the way users install one: `init`, join tokens, mTLS, RBAC, default timers.

zone = fleet.add_controller("zone")
fleet.partition(zone)
zone.ctl("create", "policy", "zone/sip", "--config", "app:port=5060", "--yes")
fleet.heal(zone)
fleet.advance(seconds=30)
assert "sip" in fleet.root.ctl("get", "policies", "zone").out
"""

import asyncio
import shlex
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Self
from unittest import mock

import click
import grpc

from controller import app
from controller.config.file import load_config
from controller.main import main as souverix_controller
from federation.sync.backoff import Backoff
from souverix.cli import invocation
from souverix.cli.exit_codes import ExitCode
from souverix.node.main import main as souverix_node
from souverix.node.process import run_node
from souverix.node.relay.process import run_relay
from souverix.node.settings import AGENT_REQUIRES, DEFAULT_REPORT_INTERVAL_S, RELAY_REQUIRES, load_settings
from souverix.trust.channels import ClientTls
from souverix.trust.files import TrustFiles
from souverix.v1 import attention_pb2, node_pb2
from tests.fleet.runtime import Host, Output, run_command
from tests.support.clock import Clock
from tests.support.fakes.memory_channel import PORTS
from tools.lab.channels import open_blocking_channel
from tools.lab.stubs import Stub

ROOT, TRUST_DOMAIN, ADMIN = "global", "fleet.example", "alice"
LOOPBACK = "127.0.0.1"

#: Time for a new controller or node to connect, and for every level to learn about it.
JOIN_TIME_S = 3.0

#: Time for a controller to find its parent again and catch up, even after its longest backoff.
RECONNECT_TIME_S = Backoff().maximum_ms / 1000 + JOIN_TIME_S

Settings = Mapping[str, Any]


class _Souverixctl(click.Command):
    """Adapts the entry point of `souverixctl`, which handles its own errors, to click's test runner."""

    def main(self, args: Any = None, *_: Any, **__: Any) -> Any:
        sys.exit(invocation.run(args))


async def _serve_controller(settings_file: Path) -> None:
    await app.serve(load_config(settings_file), settings_file)


async def serve_agent(settings_file: Path) -> None:
    await run_node(load_settings(settings_file, {}, *AGENT_REQUIRES), settings_file)


async def serve_relay(settings_file: Path) -> None:
    await run_relay(load_settings(settings_file, {}, *RELAY_REQUIRES))


class Controller(Host):
    """The host of one domain's controller. Its `name` is the domain ID. Users reach it even during a partition."""

    def __init__(self, fleet: Fleet, domain: str, parent: Controller | None, *, host: str = "") -> None:
        self._fleet = fleet
        self._port, self._enrollment_port = next(PORTS), next(PORTS)
        super().__init__(
            domain, fleet.directory / (host or domain), _serve_controller, parent, f"{LOOPBACK}:{self._port}"
        )
        self.id = f"{domain}-control"
        self.enrollment_address = f"{LOOPBACK}:{self._enrollment_port}"
        self.server_name: str = f"{domain}.{parent.server_name if parent else TRUST_DOMAIN}"
        #: The user on whose behalf `ctl` and `api` act by default.
        self.admin = ADMIN

    def run(self, *arguments: object, code: int | None = 0) -> Output:
        """Runs `souverix-controller`."""
        return run_command(souverix_controller, arguments, code)

    def install(self, *arguments: object, log: str = "sqlite", code: int | None = 0) -> Output:
        """Runs `souverix-controller init` or `join` with this host's ports and directories."""
        output = self.run(
            *arguments,
            f"--log={log}",
            f"--host={LOOPBACK}",
            f"--port={self._port}",
            f"--enrollment-port={self._enrollment_port}",
            f"--config-dir={self.directory}",
            f"--data-root={self.data_dir.parent}",
            f"--backup-dir={self.directory / 'backups'}",
            code=code,
        )
        if self.settings_file.exists():
            # A scheduled backup is verified by a child process.
            self.configure({"backup.directory": ""})
        return output

    def ctl(self, *arguments: object, user: str = "", code: int | None = 0, stdin: str | bytes | None = None) -> Output:
        """Runs `souverixctl` against this controller, and asserts its exit code unless `code` is None.

        The first argument may contain several words, which are split as in a shell.
        """
        return self._fleet.ctl(
            f"--server={self.address}",
            f"--server-name={self.server_name}",
            f"--tls={self._fleet.credentials_of(user or self.admin)}",
            *shlex.split(str(arguments[0])),
            *arguments[1:],
            code=code,
            stdin=stdin,
        )

    def watch(self, *arguments: object, meanwhile: Callable[[], object]) -> str:
        """Runs `souverixctl ... --watch`, calls `meanwhile`, presses Ctrl-C, and returns the standard output."""

        def interrupt() -> None:
            raise KeyboardInterrupt

        with self._fleet.meanwhile(meanwhile, interrupt):
            return self.ctl(*arguments, "--watch", code=ExitCode.INTERRUPTED).out

    def client_tls(self, user: str = "") -> ClientTls:
        """Returns the TLS settings with which a user connects to this controller."""
        files = TrustFiles.in_directory(self._fleet.credentials_of(user or self.admin))
        return ClientTls.from_credentials(files.read(), self.server_name)

    def channel(self, user: str = "") -> grpc.Channel:
        """Returns a blocking channel that presents a user's current certificate."""
        return open_blocking_channel(self.address, (), self.client_tls(user))

    @property
    def api(self) -> Stub:
        """A blocking stub for all services, authenticated as the administrator."""
        return Stub(self.channel())

    def node(self, node_id: str, **fields: Any) -> node_pb2.Node:
        """Returns this controller's view of a node. `fields` are those of `GetNodeRequest`."""
        request = node_pb2.GetNodeRequest(name=f"nodes/{node_id}", **fields)
        node: node_pb2.Node = self.api.GetNode(request).node
        return node

    def node_ids(self, node_filter: str = "", **fields: Any) -> list[str]:
        """Returns the IDs of the nodes that match a filter. `fields` are those of `ListNodesRequest`."""
        request = node_pb2.ListNodesRequest(filter=node_filter, page_size=1000, **fields)
        return [node.id for node in self.api.ListNodes(request).nodes]

    def attention(self, kind: str, **fields: Any) -> list[attention_pb2.AttentionItem]:
        """Returns the open attention items of a kind, such as `NODE_DRIFT`."""
        request = attention_pb2.ListAttentionItemsRequest(kinds=[f"ATTENTION_KIND_{kind}"], **fields)
        return list(self.api.ListAttentionItems(request).items)

    def create_token(self, *options: object) -> str:
        """Returns a new join token for this domain. `options` are those of `souverixctl create token`.

        Presents the restore proof if the controller asks for it.
        """
        command = ("create", "token", self.name, *options, "-o", "json")
        output = self.ctl(*command, code=None)
        if "RESTORE_PROOF_REQUIRED" in output.err:
            output = self.ctl(*command, self.restore_proof_option())
        assert output.code == 0, output.err
        return str(output.json["fullToken"])

    def join_by_files(self, token: str) -> None:
        """Joins without a network, and issues a certificate to the local administrator."""
        assert isinstance(self.upstream, Controller)
        directory = Path(tempfile.mkdtemp(prefix="join-", dir=self._fleet.directory))
        request, answer = directory / "request", directory / "answer"
        self.install("join", token, "--request-out", request)
        self.upstream.ctl("pki", "admit", request, "--out", answer)
        self.install("join", token, "--answer", answer, "--admin", self.admin)
        self.issue_admin_certificate()

    def issue_admin_certificate(self) -> None:
        """Runs `souverix-controller issue-user` for the administrator, and replaces any earlier certificate."""
        credentials = self._fleet.credentials_of(self.admin)
        shutil.rmtree(credentials, ignore_errors=True)
        self.run("issue-user", self.admin, "--config", self.settings_file, "--out", credentials)

    def change_key(self, *, by_bundle: bool = False) -> str:
        """Performs a planned signing key change, and returns the new public key."""
        public_key = self.ctl("federation change-key").out.strip()
        self.grant_key(public_key)
        if by_bundle:
            assert isinstance(self.upstream, Controller)
            self.upstream.send_bundle(self)
        self._fleet.advance(seconds=JOIN_TIME_S)
        return public_key

    def grant_key(
        self, public_key: str, *genesis_options: object, root_key: Path | None = None, code: int | None = 0
    ) -> Output:
        """Grants this controller's next key at its parent, or with the offline root key."""
        command = f"federation change-key {self.id} --grant {public_key}"
        if isinstance(self.upstream, Controller):
            return self.upstream.ctl(command, code=code)
        offline = self._fleet.offline_dir
        genesis = offline / "last-genesis.bin"
        files = ("--root-key", root_key or offline / "root-key.pem", "--previous", genesis, "--out", genesis)
        arguments = ("genesis", "--grant", public_key, *files, *genesis_options)
        signed = run_command(souverix_controller, (*arguments, "--passphrase-file", offline / "passphrase"), 0)
        assert f"{command} --genesis {genesis}" in signed.out
        return self.ctl(command, "--genesis", genesis, code=code)

    def back_up(self) -> Path:
        """Runs `souverixctl backup create`, and returns the backup file."""
        file = Path(tempfile.mkdtemp(prefix="backup-", dir=self._fleet.directory)) / "backup.age"
        self.ctl("backup create --out", file)
        return file

    def restore(self, backup: Path) -> Output:
        """Erases this host, restores a backup, and starts the controller. Returns the output of `restore`."""
        self.stop()
        # Two restores in the same virtual millisecond would get their incarnations in random order.
        self._fleet.advance(seconds=0.002)
        shutil.rmtree(self.directory)
        key = self._fleet.offline_dir / "backup-key.txt"
        output = self.run("restore", backup, "--config", self.settings_file, "--key-file", key)
        self.start()
        return output

    def restore_proof_option(self) -> str:
        """Prints the restore proof on this host, and returns it as an option for `souverixctl`."""
        proof = self.run("restore", "--print-proof", "--config", self.settings_file).out
        return f"--restore-proof={proof.strip()}"

    def confirm_membership(self, *options: object, code: int | None = 0) -> Output:
        """Runs `souverixctl federation confirm-membership`, which ends recovery mode."""
        return self.ctl(
            "federation confirm-membership --reason reviewed --yes", self.restore_proof_option(), *options, code=code
        )

    def export_bundle(self, to: Controller, *options: object) -> list[Path]:
        """Runs `souverixctl bundle export` for a peer, and returns the bundle's files."""
        directory = Path(tempfile.mkdtemp(prefix="bundle-", dir=self._fleet.directory))
        self.ctl("bundle", "export", "--to", to.id, "--out", directory, *options)
        return sorted(directory.iterdir())

    def send_bundle(self, to: Controller, *options: object, code: int | None = 0) -> Output:
        """Exports a bundle with `options` and imports it at a peer. Returns the import's output."""
        return to.ctl("bundle", "import", *self.export_bundle(to, *options), code=code)


class Fleet:
    """The hosts and users of one federation. Leaving its context stops all daemons."""

    def __init__(self, directory: Path, clock: Clock) -> None:
        self.directory = directory
        self.clock = clock
        #: The root keys and the backup key, as `init` writes them.
        self.offline_dir = directory / "offline"
        self.hosts: list[Host] = []
        self.root = Controller(self, ROOT, None)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with ExitStack() as stack:
            for host in self.hosts:
                stack.callback(host.stop)

    def init(self) -> None:
        """Creates the federation, starts its root controller, and enrolls the first administrator."""
        token = self.root.install(
            "init", ROOT, f"--trust-domain={TRUST_DOMAIN}", f"--admin={ADMIN}", f"--offline-dir={self.offline_dir}"
        ).out.strip()
        self.launch(self.root)
        self.ctl("--context", ADMIN, "auth", "join", token)

    def add_controller(
        self, domain: str, parent: Controller | None = None, *, level: str = "", settings: Settings | None = None
    ) -> Controller:
        """Joins a new or declared domain to `parent`, or to the root, and starts its controller."""
        parent = parent or self.root
        controller = Controller(self, domain, parent)
        controller.install("join", parent.create_token("--child", domain, *(("--level", level) if level else ())))
        self.launch(controller, settings)
        return controller

    def add_air_gapped_controller(self, domain: str, parent: Controller | None = None) -> Controller:
        """Joins an autonomous zone by files. It has a local administrator, and has not imported any bundle yet."""
        parent = parent or self.root
        zone = Controller(self, domain, parent)
        zone.admin = f"{domain}-admin"
        zone.join_by_files(parent.create_token("--child", domain, "--level", "autonomous"))
        self.partition(zone)
        self.launch(zone)
        return zone

    def add_node(
        self,
        name: str,
        controller: Controller | None = None,
        *token_options: object,
        relay: Host | None = None,
        settings: Settings | None = None,
    ) -> Host:
        """Enrolls a node at `controller`, or at the root, and starts its agent, which dials `relay` if given."""
        controller = controller or self.root
        upstream = relay or controller
        node = Host(name, self.directory / name, serve_agent, upstream)
        token = controller.create_token("--node", name, *token_options)
        files = ("--config", node.settings_file, "--state-dir", node.data_dir)
        run_command(souverix_node, ("join", token, *files, "--controller", upstream.address))
        self.launch(node, settings)
        return node

    def add_relay(self, name: str, controller: Controller | None = None) -> Host:
        """Enrolls a relay at `controller`, or at the root, and starts it."""
        controller = controller or self.root
        relay = Host(name, self.directory / name, serve_relay, controller, f"{LOOPBACK}:{next(PORTS)}")
        relay.directory.mkdir()
        relay.settings_file.touch()
        settings = {
            "node": name,
            "listen": relay.address,
            "controllers": [controller.address],
            "enrollment": [controller.enrollment_address],
            "state_dir": str(relay.data_dir),
            "tls": str(relay.directory / "tls"),
        }
        relay.configure(settings)
        token = controller.create_token("--node", name, "--relay")
        run_command(souverix_node, ("enroll", "--config", relay.settings_file, "--token", token))
        self.launch(relay)
        return relay

    def add_user(self, name: str, role: str = "", domain: str = ROOT) -> str:
        """Enrolls a user at the root, optionally with a role in a domain. Returns the name."""
        self.ctl("--context", name, "auth", "join", self.root.create_token("--user", name))
        if role:
            self.root.ctl("create", "role-binding", domain, "--role", role, "--member", f"user:{name}")
            self.advance(seconds=JOIN_TIME_S)
        return name

    def use_local_admin(self, controller: Controller) -> None:
        """Enrolls a domain administrator at `controller`, and makes it that controller's default user.

        A controller forwards writes upstream only for users who were enrolled in its own subtree.
        """
        name = f"{controller.name}-admin"
        self.ctl("--context", name, "auth", "join", controller.create_token("--user", name))
        controller.ctl("create role-binding", controller.name, "--role=domain-admin", f"--member=user:{name}")
        controller.admin = name
        self.advance(seconds=JOIN_TIME_S)

    def launch(self, host: Host, settings: Settings | None = None) -> None:
        """Adds an installed host to the fleet, starts it, and gives it time to connect."""
        if settings:
            host.configure(settings)
        self.hosts.append(host)
        host.start()
        self.advance(seconds=JOIN_TIME_S)

    def credentials_of(self, user: str) -> Path:
        """Returns the directory with a user's certificate and key."""
        return self.directory / "users" / user

    def ctl(self, *arguments: object, code: int | None = 0, stdin: str | bytes | None = None) -> Output:
        """Runs `souverixctl`. Each user has a context of the same name; the administrator's is the default."""
        environment = {"SOUVERIX_CONTEXTS": str(self.directory / "users" / "contexts.toml"), "COLUMNS": "200"}
        return run_command(_Souverixctl("souverixctl"), arguments, code, environment, stdin)

    def advance(self, *, seconds: float) -> None:
        """Runs the fleet for a period of virtual time. Raises the exception of any daemon that has crashed."""
        self.clock.run(self.clock.advance(seconds=seconds))
        for host in self.hosts:
            host.raise_if_crashed()

    def record_reports(self, *nodes: Host, count: int) -> None:
        """Makes running agents record reports: drains their batteries, and skips to each next inspection."""
        for _ in range(count):
            for node in nodes:
                node.hardware.battery_pct = (node.hardware.battery_pct or 100) - 5
            self.clock.block(seconds=DEFAULT_REPORT_INTERVAL_S)
            self.advance(seconds=1)

    @contextmanager
    def meanwhile(self, *steps: Callable[[], object]) -> Iterator[None]:
        """Acts as a second terminal: runs one step every three seconds while a command in the block is waiting."""
        run, remaining, interval_s = self.clock.run, list(steps), 3
        due_s = time.monotonic() + interval_s

        async def spawn(coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
            return asyncio.create_task(coroutine)

        def run_with_steps(coroutine: Coroutine[Any, Any, Any]) -> Any:
            nonlocal due_s
            if threading.current_thread() is not threading.main_thread():
                return run(coroutine)
            task = run(spawn(coroutine))
            try:
                while remaining and not task.done():
                    run(asyncio.wait([task], timeout=due_s - time.monotonic()))
                    if not task.done():
                        with mock.patch.object(self.clock, "run", run):
                            remaining.pop(0)()
                        due_s = time.monotonic() + interval_s
                return run(asyncio.wait_for(task, None))
            finally:
                task.cancel()

        with mock.patch.object(self.clock, "run", run_with_steps):
            yield
        assert not remaining, "the command finished before the last step"

    def partition(self, host: Host) -> None:
        """Disconnects a host from its upstream."""
        assert host.upstream is not None
        host.disconnect(host.upstream)

    def heal(self, host: Host) -> None:
        """Ends a partition. The host reconnects at its next attempt."""
        assert host.upstream is not None
        host.reconnect(host.upstream)
