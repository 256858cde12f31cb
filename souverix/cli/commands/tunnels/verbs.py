"""`logs` and `port-forward`: looking into a node."""

from __future__ import annotations

import asyncio
import codecs
import os
import signal
import socket
import sys
from contextlib import suppress

import click

from souverix.cli.commands.tunnels.call import Tunnel
from souverix.cli.options import reason_of_calls
from souverix.cli.output.output import escape_unprintable
from souverix.cli.output.times import time_ago
from souverix.cli.session import Session, Verb
from souverix.client import Client
from souverix.client.errors import BadInput, ClientError
from souverix.payloads.files import PIECE_BYTES
from souverix.settings.options import option
from souverix.tunnels.endpoint import Local, local_socket
from souverix.v1 import tunnel_pb2

# A whole log can take hours on a thin link.
DEFAULT_LINES = 200

# When ssh is done, it sends SIGHUP to its proxy. The tunnel then has so many seconds to end in order.
HANG_UP_GRACE_S = 5


@click.command(cls=Verb)
@click.argument("node", metavar="NODE")
@click.argument("component", default="", metavar="[COMPONENT]")
@click.option("-f", "--follow", is_flag=True, help="Go on with new lines until you interrupt it.")
@option(
    "--since TIME",
    "Only lines since a time, or since so long ago, such as 2h. Not for a log in a file.",
)
@option(
    "--tail N",
    f"Only the last N lines, in place of --since. Default: {DEFAULT_LINES}.",
    type=click.IntRange(0, 2**31 - 1),
)
@reason_of_calls
def logs(
    session: Session, node: str, component: str, follow: bool, since: str | None, tail: int | None
) -> None:
    """Print a log of a node.

    COMPONENT is a component, or a log that the node's owner has named. Without it, you get the agent's own log. It
    needs the role log-reader, and is audited. Control characters are escaped. The exit code is 0 only if all lines have
    arrived.

    \b
    souverixctl logs a1-gw-1
    souverixctl logs a1-gw-1 redis --since 2h -f
    """
    if since and tail is not None:
        raise BadInput("--since and --tail both say where to begin", "remove one of them")
    query = tunnel_pb2.LogQuery(
        component=component,
        follow=follow,
        start_time=time_ago(since) if since else None,
        tail_lines=DEFAULT_LINES if tail is None and not since else tail,
    )
    decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")

    async def nothing() -> bytes:
        return b""

    async def show(data: bytes) -> None:
        lines = decoder.decode(data, final=not data).split("\n")
        sys.stdout.write(
            "\n".join("\t".join(map(escape_unprintable, each.split("\t"))) for each in lines)
        )
        sys.stdout.flush()

    first = tunnel_pb2.ReadLogsRequest(node=node, logs=query)
    asyncio.run(Tunnel(session.connection, first).run(Local(nothing, show)))


@click.command("port-forward", cls=Verb)
@click.argument("node", metavar="NODE")
@click.argument("port", metavar="PORT")
@option(
    "--local-port N",
    "Listen on this port of 127.0.0.1. Default: a free one.",
    type=click.IntRange(1, 65535),
)
@click.option("--stdio", is_flag=True, help="Carry one connection over stdin and stdout, for ssh.")
@reason_of_calls
def port_forward(
    session: Session, node: str, port: str, local_port: int | None, stdio: bool
) -> None:
    """Reach a local port of a node.

    PORT is the name that the node's owner has given it. It needs the role port-forwarder, and each connection is
    audited. The command tries the port once, prints its own address, and listens until you interrupt it. Every user
    of this machine can connect there.

    \b
    souverixctl port-forward a1-gw-1 web --local-port 8080
    ssh -o ProxyCommand='souverixctl port-forward %h ssh --stdio' admin@a1-gw-1
    """
    if stdio and local_port:
        raise BadInput("--stdio listens on no port", "remove --local-port or --stdio")
    first = tunnel_pb2.ForwardPortRequest(node=node, port=port)
    if stdio:
        signal.signal(signal.SIGHUP, lambda *_: signal.alarm(HANG_UP_GRACE_S))
        asyncio.run(Tunnel(session.connection, first).run(Local(_read_stdin, _write_stdout)))
    else:
        asyncio.run(_listen(session, session.connection, first, local_port or 0))


async def _listen(
    session: Session, client: Client, first: tunnel_pb2.ForwardPortRequest, port: int
) -> None:
    async def forward(connection: socket.socket) -> None:
        try:
            with local_socket(connection) as local:
                await Tunnel(client, first).run(local)
        except ClientError as error:
            session.output.error(error)
        except OSError as error:
            session.output.note(f"a local connection has ended: {error.strerror}")

    async with Tunnel(client, first).opened():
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
    with suppress(PermissionError):  # A file cannot be waited for, and is always ready.
        loop.add_reader(stdin, is_ready.set)
        try:
            await is_ready.wait()
        finally:
            loop.remove_reader(stdin)
    return os.read(stdin, PIECE_BYTES)


async def _write_stdout(data: bytes) -> None:
    stdout = sys.stdout.fileno()
    if not data:  # The reader must see the end while the other direction goes on.
        os.dup2(os.open(os.devnull, os.O_WRONLY), stdout)
    while data:
        data = data[await asyncio.to_thread(os.write, stdout, data) :]
