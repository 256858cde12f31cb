"""Serves a shared console."""

from __future__ import annotations

import asyncio
import logging
import os
import ssl
from pathlib import Path

import httpx
import uvicorn

from souverix.client import Context
from souverix.console.app import Renderer
from souverix.console.login_codes import LoginCodes
from souverix.console.oidc import Provider
from souverix.console.routes import application
from souverix.console.sessions import Sessions
from souverix.console.settings import ConsoleSettings, TlsSection
from souverix.console.sign_in import RETURN_PATH, SignInAuthenticator
from souverix.dial.proxies import httpx_options
from souverix.tasks import restart_on_failure, spawn

#: Requests that still run are cut after this time when the program ends.
GRACE_S = 1

#: Longest wait for an answer of the provider.
PROVIDER_TIMEOUT_S = 5

#: For how long a page waits for a controller. Then it says so, and asks again each second.
RETRY_FOR_S = 5

#: Time between two reads of the certificate's files.
CERTIFICATE_RELOAD_INTERVAL_S = 60

_log = logging.getLogger(__name__)


class SharedConsole:
    """A shared console with these settings. Raises `OSError`, `BadInput` if a file cannot be used."""

    def __init__(self, settings: ConsoleSettings) -> None:
        self.settings = settings
        controller, sign_in = settings.controller, settings.sign_in
        file = sign_in.client_secret_file if sign_in is not None else ""
        self._secret = Path(file).read_text("utf-8").strip() if file else ""
        self._provider_tls = _read_roots(sign_in.ca if sign_in is not None else "")
        self._context = Context(
            server=",".join(controller.addresses),
            ca=str(controller.ca),
            server_name=controller.server_name,
            # Controllers take the person's name from the token.
            principal="user:console",
            retry_for_s=RETRY_FOR_S,
        )
        self._context.credentials()
        self._tls = _read_certificate(settings.tls) if settings.tls is not None else None

    async def serve(self) -> None:
        """Serves until SIGTERM or SIGINT."""
        url, session_s = self.settings.public_url, self.settings.session_s
        renderer = Renderer()
        sign_in = self.settings.sign_in
        proxy = httpx_options(sign_in.issuer if sign_in else "", os.environ)
        async with httpx.AsyncClient(
            verify=self._provider_tls, timeout=PROVIDER_TIMEOUT_S, **proxy
        ) as http:
            provider = self._provider(http)
            sessions = Sessions(provider, self._context, renderer, session_s)
            authenticator = SignInAuthenticator(
                url, provider, LoginCodes(self._context), sessions, renderer
            )
            host, _, port = self.settings.listen.rpartition(":")
            tls = self._tls
            config = uvicorn.Config(
                application(authenticator),
                host.strip("[]"),
                int(port),
                # Addresses of requests are not logged: one of them has the provider's code.
                log_level="warning",
                timeout_graceful_shutdown=GRACE_S,
                ssl_context_factory=None if tls is None else lambda *_: tls,
            )
            renewal = spawn(restart_on_failure(self._reload_certificate), on_failure=None)
            try:
                await uvicorn.Server(config).serve()
            finally:
                renewal.cancel()
                await sessions.close()

    def _provider(self, http: httpx.AsyncClient) -> Provider | None:
        sign_in = self.settings.sign_in
        if sign_in is None:
            return None
        redirect_url = self.settings.public_url + RETURN_PATH
        return Provider(
            http, sign_in.issuer, sign_in.client_id, self._secret, redirect_url, sign_in.scopes
        )

    async def _reload_certificate(self) -> None:
        """Uses a new certificate for new connections, without a restart."""
        while self._tls is not None and self.settings.tls is not None:
            await asyncio.sleep(CERTIFICATE_RELOAD_INTERVAL_S)
            try:
                # Tried first: files that do not match would also spoil the certificate in use.
                _read_certificate(self.settings.tls)
                self._tls.load_cert_chain(self.settings.tls.certificate, self.settings.tls.key)
            except OSError as error:
                _log.error("failed to reload the TLS certificate: %s", error)


def _read_roots(file: str) -> ssl.SSLContext:
    """Returns the TLS settings for the provider. Without a file, they trust this host's roots. Raises `OSError`."""
    try:
        return ssl.create_default_context(cafile=file or None)
    except OSError as error:  # It does not name the file.
        raise OSError(f"sign_in.ca {file}: {error}") from error


def _read_certificate(files: TlsSection) -> ssl.SSLContext:
    """Returns the TLS settings for browsers. Raises `OSError`."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        tls.load_cert_chain(files.certificate, files.key)
    except OSError as error:  # It does not name the file.
        raise OSError(f"{files.certificate} with {files.key}: {error}") from error
    return tls
