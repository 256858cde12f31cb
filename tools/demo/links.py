"""`demo-link`: cuts and heals the link of a domain to its parent. The demo owns the links, and takes orders on a
socket.
"""

from __future__ import annotations

import contextlib
import socket
import socketserver
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path

import click

from souverix.client import Client, ClientError, Context
from souverix.v1 import controller_pb2
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S

_DONE = "done"


@contextlib.contextmanager
def serve_links(path: Path, links: Mapping[str, LinkProxy]) -> Iterator[None]:
    """Takes the orders of `demo-link` on a Unix socket, until the block ends. `links` are by the child's domain."""

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            action, _, domain = self.rfile.readline().decode().strip().partition(" ")
            if link := links.get(domain):
                (link.cut if action == "cut" else link.heal)()
            answer = (
                _DONE
                if link
                else f"{domain} is not a domain with a parent; choose from {', '.join(links)}"
            )
            self.wfile.write(answer.encode())

    with socketserver.UnixStreamServer(str(path), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


@click.command(options_metavar="", context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("path", metavar="")
@click.argument("action", type=click.Choice(["cut", "heal"]))
@click.argument("domain")
def main(path: str, action: str, domain: str) -> None:
    """Cut the link of DOMAIN to its parent, or heal it and wait until both are in sync."""
    try:
        with socket.socket(socket.AF_UNIX) as demo:
            demo.connect(path)
            demo.sendall(f"{action} {domain}\n".encode())
            answer = demo.makefile().read()
        if answer != _DONE:
            raise click.ClickException(answer)
        click.echo(f"{domain} is cut off from its parent" if action == "cut" else _sync(domain))
    except OSError as error:
        raise click.ClickException("the demo is not running; start it with `make demo`") from error
    except ClientError as error:
        raise click.ClickException(
            f"the link is back, but {domain} has not synced: {error}"
        ) from error


def _sync(domain: str) -> str:
    state = "in sync" if sync_now(Context.load(domain)) else "still catching up"
    return f"{domain} is connected again, and {state}"


def sync_now(context: Context) -> bool:
    """Makes a controller dial its parent without the usual pause. Returns whether they are in sync.

    Raises `ClientError`.
    """
    request = controller_pb2.SyncNowRequest()
    request.timeout.FromSeconds(int(DEADLINE_S))
    with Client(context) as client:
        *_, last = client.stream(request)
    return last.in_sync


if __name__ == "__main__":
    main(prog_name="demo-link")
