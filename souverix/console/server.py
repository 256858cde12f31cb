"""Serves a shared console."""

import asyncio
import logging
import os
import ssl
from pathlib import Path

import httpx
import uvicorn

from souverix.client import BadInput, Context
from souverix.console.app import Renderer
from souverix.console.login_codes import LoginCodes
from souverix.console.oidc import OidcClient
from souverix.console.routes import create_app
from souverix.console.sessions import SessionStore
from souverix.console.settings import ConsoleSettings, TlsSection
from souverix.console.sign_in import RETURN_PATH, SignInAuthenticator
from souverix.dial.proxies import httpx_options
from souverix.inputs.secrets import decode_token
from souverix.inputs.text import InputError
from souverix.tasks import restart_on_failure, spawn

#: The shutdown grace period for in-flight requests.
GRACE_S = 1

#: The timeout for requests to the OIDC provider.
PROVIDER_TIMEOUT_S = 5

#: How long a page load retries an unreachable controller before it shows an error.
RETRY_FOR_S = 5

#: How often the TLS certificate is reloaded from disk.
CERTIFICATE_RELOAD_INTERVAL_S = 60

_log = logging.getLogger(__name__)


class SharedConsole:
    """The server for a shared console. Raises `OSError` or `BadInput` if a configured file is unreadable or invalid."""

    def __init__(self, settings: ConsoleSettings) -> None:
        self.settings = settings
        controller, sign_in = settings.controller, settings.sign_in
        file = sign_in.client_secret_file if sign_in is not None else ""
        try:
            self._secret = decode_token(Path(file).read_bytes()) if file else ""
        except InputError as error:
            raise BadInput(f"{file}: {error}") from error
        self._provider_tls = _load_provider_tls(sign_in.ca if sign_in is not None else "")
        self._context = Context(
            server=",".join(controller.addresses),
            ca=str(controller.ca),
            ca_pins=str(settings.state_dir / "roots.pins.json"),
            server_name=controller.server_name,
            # A placeholder: controllers identify the user by the token.
            principal="user:console",
            retry_for_s=RETRY_FOR_S,
        )
        self._context.credentials()
        self._tls = _load_server_tls(settings.tls) if settings.tls is not None else None

    async def serve(self) -> None:
        """Serves until SIGTERM or SIGINT."""
        url, session_s = self.settings.public_url, self.settings.session_s
        renderer = Renderer()
        sign_in = self.settings.sign_in
        proxy_options = httpx_options(sign_in.issuer if sign_in else "", os.environ)
        async with httpx.AsyncClient(
            verify=self._provider_tls, timeout=PROVIDER_TIMEOUT_S, **proxy_options
        ) as http_client:
            provider = self._create_oidc_client(http_client)
            sessions = SessionStore(provider, self._context, renderer, session_s)
            authenticator = SignInAuthenticator(url, provider, LoginCodes(self._context), sessions, renderer)
            host, _, port = self.settings.listen.rpartition(":")
            tls = self._tls
            config = uvicorn.Config(
                create_app(authenticator),
                host.strip("[]"),
                int(port),
                # Suppress the access log, because the OIDC callback URL contains the authorization code.
                log_level="warning",
                timeout_graceful_shutdown=GRACE_S,
                ssl_context_factory=None if tls is None else lambda *_: tls,
            )
            reload_task = spawn(restart_on_failure(self._reload_certificate), on_failure=None)
            try:
                await uvicorn.Server(config).serve()
            finally:
                reload_task.cancel()
                await sessions.close()

    def _create_oidc_client(self, http: httpx.AsyncClient) -> OidcClient | None:
        sign_in = self.settings.sign_in
        if sign_in is None:
            return None
        redirect_url = self.settings.public_url + RETURN_PATH
        return OidcClient(http, sign_in.issuer, sign_in.client_id, self._secret, redirect_url, sign_in.scopes)

    async def _reload_certificate(self) -> None:
        """Periodically reloads the TLS certificate, so that a renewal takes effect without a restart."""
        while self._tls is not None and self.settings.tls is not None:
            await asyncio.sleep(CERTIFICATE_RELOAD_INTERVAL_S)
            try:
                # Validate the files first, because loading a mismatched certificate and key would break the live
                # context.
                _load_server_tls(self.settings.tls)
                self._tls.load_cert_chain(self.settings.tls.certificate, self.settings.tls.key)
            except OSError as error:
                _log.error("failed to reload the TLS certificate: %s", error)


def _load_provider_tls(file: str) -> ssl.SSLContext:
    """Returns a TLS client context that trusts the CAs in `file`, or the system CAs if `file` is empty.

    Raises:
        OSError: If the file cannot be loaded.
    """
    try:
        return ssl.create_default_context(cafile=file or None)
    except OSError as error:  # The original error does not include the path.
        raise OSError(f"failed to load sign_in.ca file {file}: {error}") from error


def _load_server_tls(files: TlsSection) -> ssl.SSLContext:
    """Returns the TLS server context. Raises `OSError` if the certificate or key cannot be loaded."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        tls.load_cert_chain(files.certificate, files.key)
    except OSError as error:  # The original error does not include the paths.
        raise OSError(f"failed to load TLS certificate {files.certificate} and key {files.key}: {error}") from error
    return tls
