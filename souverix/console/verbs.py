"""The souverixctl commands that start a single-user console or sign in to a shared console."""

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

#: The shutdown grace period for open browser connections.
GRACE_S = 1

_CONNECTION_HINT = "check the URL; if the console uses a private CA, set SSL_CERT_FILE to the CA certificate"


@click.command("console", cls=Verb)
@option(
    "--port N",
    "Port to listen on at 127.0.0.1. Defaults to a random free port.",
    type=click.IntRange(0, 65535),
    default=0,
)
def console(session: Session, port: int) -> None:
    """Start a local web console. Open the printed URL in a browser, and press Ctrl-C to stop.

    The console uses your credentials and permissions. Its URL contains an access key, so do not share it.

    \b
    souverixctl console
    """
    context = session.connection.context
    try:
        listener = socket.create_server(("127.0.0.1", port))
    except OSError as error:
        raise BadInput(f"cannot listen on port {port}: {error.strerror}", "choose another port with --port") from error
    # Accepted connections inherit TCP_NODELAY. Without it, the end of each response is delayed by 40 ms.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with listener:
        asyncio.run(_serve(context, listener, session.output.line))


async def _serve(context: Context, listener: socket.socket, show_url: Callable[[str], None]) -> None:
    with _require_console_extra():
        import uvicorn

        from souverix.console.app import Console, Renderer
        from souverix.console.authentication import KeyAuthenticator
        from souverix.console.routes import create_app
    key = secrets.token_urlsafe(24)
    show_url(f"http://127.0.0.1:{listener.getsockname()[1]}/?key={key}")
    async with AsyncClient(context) as client:
        renderer = Renderer()
        authenticator = KeyAuthenticator(Console(client, renderer), renderer, key)
        config = uvicorn.Config(create_app(authenticator), log_level="warning", timeout_graceful_shutdown=GRACE_S)
        await uvicorn.Server(config).serve(sockets=[listener])


@click.command("login", cls=Verb)
@click.argument("url")
def login(session: Session, url: str) -> None:
    """Sign in to a shared console with your certificate. Open the printed URL within one minute.

    The console receives a token that carries your permissions for one hour. Your private key is not sent. --server must
    point to a controller in the console's domain.

    \b
    souverixctl auth login https://console.example.net
    """
    context = session.connection.context
    if context.tls:
        files = TrustFiles.in_directory(Path(context.tls))
    elif context.cert:
        files = TrustFiles(Path(context.cert), Path(context.key), Path(context.ca))
    else:
        raise BadInput("signing in requires a client certificate", "specify your certificate directory with --tls")
    if not is_private_url(url):
        raise BadInput(f"{url} is not an HTTPS URL", "specify the console's public URL")
    status = session.connection.call(controller_pb2.GetStatusRequest())
    token = sign_token(files.read(), status.domain, datetime.now(UTC))
    url = url.rstrip("/")
    session.output.line(f"{url}/enter?code={_request_login_code(url, token)}")


def _request_login_code(url: str, token: str) -> str:
    """Exchanges a token for a one-time login code at a shared console. Raises `BadInput` on failure."""
    with _require_console_extra():
        import httpx
    ssl_context = ssl.create_default_context()
    headers = {"Authorization": f"Bearer {token}"}
    try:
        proxy_options = httpx_options(url, os.environ)
        response = httpx.post(f"{url}/hand-over", headers=headers, verify=ssl_context, **proxy_options)
    except (httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
        raise BadInput(f"failed to connect to {url}: {error}", _CONNECTION_HINT) from error
    if not response.is_success:
        raise BadInput(
            f"{url} rejected the sign-in: {response.text:.500}",
            "check that --server points to a controller in the console's domain, and that the "
            "console can reach its controller",
        )
    return response.text


@contextmanager
def _require_console_extra() -> Iterator[None]:
    """Converts an `ImportError` into a `BadInput` that explains how to install the console's dependencies."""
    try:
        yield
    except ImportError as error:
        raise BadInput(
            f"the console is not installed ({error})",
            "reinstall from the clone with the console extra: pip install '.[console]'",
        ) from error
