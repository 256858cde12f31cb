"""`souverixctl logs` and `souverixctl port-forward`."""

import asyncio
import codecs
import os
import signal
import socket
import sys
from contextlib import suppress

import click

from souverix.cli.commands.tunnels.client import Tunnel
from souverix.cli.options import metadata_reason_option
from souverix.cli.output.output import escape_unprintable
from souverix.cli.output.times import time_ago
from souverix.cli.session import Session, Verb
from souverix.client import Client
from souverix.client.errors import BadInput, ClientError
from souverix.payloads.files import CHUNK_BYTES
from souverix.settings.options import option
from souverix.tunnels.endpoint import LocalIO, local_socket
from souverix.v1 import tunnel_pb2

# Transferring an entire log can take hours on a slow link.
DEFAULT_LINES = 200

# ssh sends SIGHUP to its proxy command on exit. The tunnel then has this long to close cleanly.
HANG_UP_GRACE_S = 5


@click.command(cls=Verb)
@click.argument("node", metavar="NODE")
@click.argument("component", default="", metavar="[COMPONENT]")
@click.option("-f", "--follow", is_flag=True, help="Stream new lines until interrupted.")
@option(
    "--since TIME",
    "Show only lines since a timestamp or a relative duration such as 2h. Not supported for file-based logs.",
)
@option(
    "--tail N",
    f"Show only the last N lines. Cannot be combined with --since. Default: {DEFAULT_LINES}.",
    type=click.IntRange(0, 2**31 - 1),
)
@metadata_reason_option
def logs(session: Session, node: str, component: str, follow: bool, since: str | None, tail: int | None) -> None:
    """Print a node's logs.

    COMPONENT is a component name or a log defined in the node's agent configuration, and defaults to the agent's own
    log. Reading logs requires the log-reader role and is audited. Control characters are escaped. The exit code is 0
    only if all lines were received.

    \b
    souverixctl logs a1-gw-1
    souverixctl logs a1-gw-1 redis --since 2h -f
    """
    if since and tail is not None:
        raise BadInput("--since and --tail are mutually exclusive")
    query = tunnel_pb2.LogQuery(
        component=component,
        follow=follow,
        start_time=time_ago(since) if since else None,
        tail_lines=DEFAULT_LINES if tail is None and not since else tail,
    )
    decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")

    async def read_no_input() -> bytes:
        return b""

    async def print_chunk(data: bytes) -> None:
        lines = decoder.decode(data, final=not data).split("\n")
        sys.stdout.write("\n".join("\t".join(map(escape_unprintable, line.split("\t"))) for line in lines))
        sys.stdout.flush()

    request = tunnel_pb2.ReadLogsRequest(node=node, logs=query)
    asyncio.run(Tunnel(session.connection, request).run(LocalIO(read_no_input, print_chunk)))


@click.command("port-forward", cls=Verb)
@click.argument("node", metavar="NODE")
@click.argument("port", metavar="PORT")
@option(
    "--local-port N", "Local port to listen on at 127.0.0.1. Default: any free port.", type=click.IntRange(1, 65535)
)
@click.option(
    "--stdio", is_flag=True, help="Forward a single connection over stdin and stdout, for use as an ssh ProxyCommand."
)
@metadata_reason_option
def port_forward(session: Session, node: str, port: str, local_port: int | None, stdio: bool) -> None:
    """Forward a local port to a port on a node.

    PORT is a port name defined in the node's agent configuration. Forwarding requires the port-forwarder role, and each
    connection is audited. The command tests the port, prints the local address, and listens until interrupted. Any user
    on this machine can connect to that address.

    \b
    souverixctl port-forward a1-gw-1 web --local-port 8080
    ssh -o ProxyCommand='souverixctl port-forward %h ssh --stdio' admin@a1-gw-1
    """
    if stdio and local_port:
        raise BadInput("--stdio and --local-port are mutually exclusive")
    request = tunnel_pb2.ForwardPortRequest(node=node, port=port)
    if stdio:
        signal.signal(signal.SIGHUP, lambda *_: signal.alarm(HANG_UP_GRACE_S))
        asyncio.run(Tunnel(session.connection, request).run(LocalIO(_read_stdin, _write_stdout)))
    else:
        asyncio.run(_listen(session, session.connection, request, local_port or 0))


async def _listen(session: Session, client: Client, request: tunnel_pb2.ForwardPortRequest, port: int) -> None:
    async def forward(connection: socket.socket) -> None:
        try:
            with local_socket(connection) as local:
                await Tunnel(client, request).run(local)
        except ClientError as error:
            session.output.error(error)
        except OSError as error:
            session.output.note(f"local connection closed: {error.strerror}")

    async with Tunnel(client, request).connect():
        listener = socket.create_server(("127.0.0.1", port))
    with listener:
        listener.setblocking(False)
        click.echo(f"127.0.0.1:{listener.getsockname()[1]}")
        async with asyncio.TaskGroup() as tasks:
            while True:
                connection, _ = await asyncio.get_running_loop().sock_accept(listener)
                tasks.create_task(forward(connection))


async def _read_stdin() -> bytes:
    loop, is_ready, stdin = asyncio.get_running_loop(), asyncio.Event(), sys.stdin.fileno()
    with suppress(PermissionError):  # Regular files cannot be polled, and are always readable.
        loop.add_reader(stdin, is_ready.set)
        try:
            await is_ready.wait()
        finally:
            loop.remove_reader(stdin)
    return os.read(stdin, CHUNK_BYTES)


async def _write_stdout(data: bytes) -> None:
    stdout = sys.stdout.fileno()
    if not data:  # Signal EOF to the reader while the other direction stays open.
        os.dup2(os.open(os.devnull, os.O_WRONLY), stdout)
    while data:
        data = data[await asyncio.to_thread(os.write, stdout, data) :]
