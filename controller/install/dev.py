"""`souverix-controller dev`: a temporary controller, node and console for trying Souverix.

Each runs as a child process, because the Debian packages install the three programs into separate environments.

The API has no authentication, so every local user can send commands to the node. The node's settings therefore declare
no components, applications, scripts or forwarded ports, and no log but its own. The API cannot add any of these.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import socket
import sys
import tempfile
from collections.abc import AsyncIterator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

import click
import grpc
import tomlkit

from controller.eventlog import die_with_parent
from controller.pki.signing import Ed25519Signer
from controller.replica.continuity import permit_log_creation
from controller.replica.genesis import create_genesis
from federation.events.identifiers import get_controller_id_for_domain
from souverix.dial.dialer import Dialer
from souverix.settings.commands import StrictCommand
from souverix.settings.options import option
from souverix.tasks import first_done
from souverix.v1 import node_pb2, node_pb2_grpc

DOMAIN, NODE, HOST = "dev", "local", "127.0.0.1"

START_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 0.1

#: Number of log lines from a failed process to include in the error message.
LOG_TAIL_LINES = 10

_READY_BANNER = """\
Souverix is running in dev mode. Do not use it in production.

  API:      {address} (plaintext; every user of this host has full access)
  Console:  {console}
  Node:     {node}, in domain {domain}
  Data:     {directory} (SQLite and logs; deleted on exit)

Try these in another terminal:

{unset}\
  souverixctl --server {address} get nodes
  souverixctl --server {address} command ping {node} --wait
  grpcurl -plaintext {address} list
  grpcurl -plaintext -d '{{"domain": "{domain}"}}' {address} souverix.v1.NodeService/ListNodes

Press Ctrl-C to stop."""


@click.command("dev", cls=StrictCommand, short_help="Run a temporary controller and node to try out Souverix.")
@option("--port PORT", f"API port on {HOST}.", type=click.IntRange(1, 65535), default=7400)
def dev_command(port: int) -> None:
    """Run a temporary controller with this host as its node, and the console if it is installed.

    Dev mode needs no root and no configuration. It listens on loopback, without TLS or authentication, and deletes all
    data on exit. For production, use `init`.

    \b
    souverix-controller dev
    """
    try:
        socket.create_server((HOST, port)).close()
    except OSError as error:
        cause = os.strerror(error.errno or 0)
        raise click.ClickException(
            f"cannot listen on {HOST}:{port}: {cause}. Choose another port with --port."
        ) from error
    try:
        asyncio.run(_run_until_signal(f"{HOST}:{port}"))
    except OSError as error:
        raise click.ClickException(str(error)) from error


async def _run_until_signal(address: str) -> None:
    stop = asyncio.Event()
    for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(signal_number, stop.set)
    with tempfile.TemporaryDirectory(prefix="souverix-dev-") as directory:
        await first_done(stop.wait(), _run(Path(directory), address))


async def _run(directory: Path, address: str) -> None:
    """Runs the child processes until cancelled. Raises `click.ClickException` if the controller or node fails."""
    node_command = _find_program("souverix-node", "souverix.node")
    cli_command = _find_program("souverixctl", "souverix.cli")
    controller_command = _find_program("souverix-controller", "controller")
    _write_configs(directory, address)
    async with contextlib.AsyncExitStack() as stack:

        async def start(name: str, *command: str) -> _ChildProcess:
            return await stack.enter_async_context(_run_process(name, command, directory))

        controller = await start("controller", *controller_command, "run", "--config=controller.toml")
        console = await start("console", *cli_command, "console", f"--server={address}")
        # A node that starts before the controller would back off before its next attempt.
        await first_done(controller.fail_on_exit(), _wait_for_nodes(address, 0))
        node = await start("node", *node_command, "run", "--config=node.toml")
        await first_done(controller.fail_on_exit(), node.fail_on_exit(), _wait_for_nodes(address, 1))
        variables = " ".join(sorted(filter(_is_client_variable, os.environ)))
        click.echo(
            _READY_BANNER.format(
                address=address,
                console=await _console_status(console),
                node=NODE,
                domain=DOMAIN,
                directory=directory,
                unset=f"  unset {variables}\n" if variables else "",
            )
        )
        await first_done(controller.fail_on_exit(), node.fail_on_exit())


async def _console_status(console: _ChildProcess) -> str:
    """Returns the console's URL, or its explanation of why it did not start."""
    url = await console.first_line()
    return url or console.log_tail().removeprefix("error: ").replace("\n", "; ")


def _find_program(name: str, package: str) -> list[str]:
    """Returns the command line for a program, preferring the current Python environment over PATH."""
    if find_spec(package):
        return [sys.executable, "-P", "-m", f"{package}.main"]
    if path := shutil.which(name):
        return [os.path.abspath(path)]
    raise click.ClickException(f"dev mode requires {name}. Install the {name} package.")


def _is_client_variable(name: str) -> bool:
    """Whether a variable could make `souverixctl` use the address or credentials of a real fleet."""
    return name.startswith("SOUVERIX_")


def _write_configs(directory: Path, address: str) -> None:
    root, signer, controller_id = (
        Ed25519Signer.generate(),
        Ed25519Signer.generate(),
        get_controller_id_for_domain(DOMAIN),
    )
    signer.save(directory / "signing-key.pem")
    genesis = create_genesis(root, signer, controller_id, DOMAIN)
    (directory / "genesis.bin").write_bytes(genesis.SerializeToString())
    permit_log_creation(directory / "controller")
    controller = {
        "controller": {"id": controller_id, "domain": DOMAIN, "data_dir": "controller"},
        "listen": {"address": address},
        "log": {"kind": "sqlite"},
        "trust": {"root_public_key": root.public_key.hex(), "signing_key": "signing-key.pem", "genesis": "genesis.bin"},
        "agents": {"enrollment": "open"},
    }
    node = {
        "node": NODE,
        "controllers": [address],
        "state_dir": "node",
        # The default logs include the journal of a real agent on this host.
        "tunnels": {"default_logs": False, "logs": {"souverix": str(directory / "node.log")}},
    }
    for name, settings in (("controller", controller), ("node", node)):
        (directory / f"{name}.toml").write_text(tomlkit.dumps(settings), encoding="utf-8")


async def _wait_for_nodes(address: str, node_count: int) -> None:
    """Waits until the controller responds and has at least `node_count` connected nodes."""
    request = node_pb2.ListNodesRequest(domain=DOMAIN, filter="mode = LIVE")
    try:
        async with asyncio.timeout(START_TIMEOUT_S):
            while True:
                with contextlib.suppress(grpc.RpcError):
                    connection = await Dialer(environment={}).open([address], None, START_TIMEOUT_S)
                    async with connection.channel as channel:
                        reply = await node_pb2_grpc.NodeServiceStub(channel).ListNodes(request)
                    if len(reply.nodes) >= node_count:
                        return
                await asyncio.sleep(POLL_INTERVAL_S)
    except TimeoutError:
        raise click.ClickException(
            f"the {'node' if node_count else 'controller'} was not ready after {START_TIMEOUT_S:g} s"
        ) from None


@dataclass(frozen=True, slots=True)
class _ChildProcess:
    name: str
    process: asyncio.subprocess.Process
    log_path: Path

    async def fail_on_exit(self) -> None:
        exit_code = await self.process.wait()
        raise click.ClickException(f"the {self.name} exited with status {exit_code}:\n{self.log_tail()}")

    async def first_line(self) -> str:
        """Returns the first line of standard output, or an empty string if the process exits without any output."""
        assert self.process.stdout is not None  # noqa: S101 it is a pipe
        return (await self.process.stdout.readline()).decode().strip()

    def log_tail(self) -> str:
        return "\n".join(self.log_path.read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:])


@contextlib.asynccontextmanager
async def _run_process(name: str, command: tuple[str, ...], directory: Path) -> AsyncIterator[_ChildProcess]:
    """Runs a process for the duration of the block. No graceful shutdown is needed, because its data is temporary."""
    log_path = directory / f"{name}.log"
    with log_path.open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-I", die_with_parent.__file__, str(os.getpid()), *command),
            cwd=directory,
            env={key: value for key, value in os.environ.items() if not _is_client_variable(key)},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=log,
            start_new_session=True,  # Ctrl-C must reach only the parent.
        )
    try:
        yield _ChildProcess(name, process, log_path)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
