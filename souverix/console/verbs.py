"""Starts the console, which shows the fleet in a browser, or signs in at a shared one."""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import click

from souverix.cli.session import Session, Verb
from souverix.client import AsyncClient, Context
from souverix.client.errors import BadInput
from souverix.dial.proxies import httpx_options
from souverix.settings.addresses import is_private_url
from souverix.settings.options import option
from souverix.trust.certificate_tokens import sign_token
from souverix.trust.files import TrustFiles
from souverix.v1 import controller_pb2

#: Open pages keep a connection. It is cut after this time when the console ends.
GRACE_S = 1

_NO_ANSWER = "check the address; if its certificate is of your own authority, name the file of roots in SSL_CERT_FILE"


@click.command("console", cls=Verb)
@option(
    "--port N",
    "Port on this host, to which only this host can connect. Default: a free one.",
    type=click.IntRange(0, 65535),
    default=0,
)
def console(session: Session, port: int) -> None:
    """Show the fleet in a browser. The console runs until interrupted; open the address that is printed.

    It has your rights, and does everything in your name. Its address contains a key: do not pass it on.

    \b
    souverixctl console
    """
    context = session.connection.context
    try:
        listener = socket.create_server(("127.0.0.1", port))
    except OSError as error:
        raise BadInput(
            f"port {port} cannot be used: {error.strerror}", "give another --port"
        ) from error
    # Accepted connections inherit this. Otherwise, a browser waits 40 ms for the end of each file.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with listener:
        asyncio.run(_serve(context, listener, session.output.line))


async def _serve(
    context: Context, listener: socket.socket, show_url: Callable[[str], None]
) -> None:
    with _console_installed():
        import uvicorn

        from souverix.console.app import Console, Renderer
        from souverix.console.authentication import KeyAuthenticator
        from souverix.console.routes import application
    key = secrets.token_urlsafe(24)
    show_url(f"http://127.0.0.1:{listener.getsockname()[1]}/?key={key}")
    async with AsyncClient(context) as client:
        renderer = Renderer()
        authenticator = KeyAuthenticator(Console(client, renderer), renderer, key)
        config = uvicorn.Config(
            application(authenticator), log_level="warning", timeout_graceful_shutdown=GRACE_S
        )
        await uvicorn.Server(config).serve(sockets=[listener])


@click.command("login", cls=Verb)
@click.argument("url")
def login(session: Session, url: str) -> None:
    """Sign in at a shared console with your certificate. Open the address that is printed, within a minute.

    The console gets a token with your rights for an hour, and not your key. --server must name a controller of the
    domain that the console shows.

    \b
    souverixctl auth login https://console.example.net
    """
    context = session.connection.context
    if context.tls:
        files = TrustFiles.in_directory(Path(context.tls))
    elif context.cert:
        files = TrustFiles(Path(context.cert), Path(context.key), Path(context.ca))
    else:
        raise BadInput("this needs your certificate", "give it with --tls")
    if not is_private_url(url):
        raise BadInput(f"{url} is not an address https://…", "give the address of the console")
    status = session.connection.call(controller_pb2.GetStatusRequest())
    token = sign_token(files.read(), status.domain, datetime.now(UTC))
    url = url.rstrip("/")
    session.output.line(f"{url}/enter?code={_request_login_code(url, token)}")


def _request_login_code(url: str, token: str) -> str:
    """Gives a token to a shared console, and returns the code for the browser. Raises BadInput."""
    with _console_installed():
        import httpx
    ssl_context = ssl.create_default_context()
    headers = {"Authorization": f"Bearer {token}"}
    try:
        proxy = httpx_options(url, os.environ)
        response = httpx.post(f"{url}/hand-over", headers=headers, verify=ssl_context, **proxy)
    except (httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
        raise BadInput(f"{url} does not answer: {error}", _NO_ANSWER) from error
    if not response.is_success:
        raise BadInput(
            f"{url} refuses: {response.text:.500}",
            "--server must name a controller of the domain that the console shows, and the console must reach it",
        )
    return response.text


@contextmanager
def _console_installed() -> Iterator[None]:
    """Explains imports that fail. Raises BadInput."""
    try:
        yield
    except ImportError as error:
        raise BadInput(
            f"the console is not installed ({error})",
            "reinstall from the clone with the console extra: pip install '.[console]'",
        ) from error
