"""Manages the connection that a client's RPCs share, and diagnoses connection failures."""

import asyncio
import threading
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import grpc

from souverix.client.contexts import DEFAULT_TIMEOUT_S, EXPLICIT_SERVER_HINT, Context, TlsMaterial
from souverix.client.errors import BadInput
from souverix.client.pin_files import ContextVerifier
from souverix.dial.attempts import DENIED_BY_PROXY, LOCAL_CLOCK_SUFFIX, NO_TLS
from souverix.dial.dialer import Connection, Dialer, Unreachable
from souverix.dial.validity import CLIENT_CERTIFICATE_PREFIX
from souverix.trust.ca_pins import SERVER_NAME_MARKER, STOLEN_CA_SUFFIX

# A page of 1000 nodes with their inventories is a few MiB.
MAX_REPLY_BYTES = 32 * 1024 * 1024
# Allows ten round trips over a poor satellite link. A `timeout_s` below its default is used instead.
CONNECT_TIMEOUT_S = 60.0
# Enough for a nearby server to respond. A troubleshooting hint does not justify a longer wait.
PROBE_TIMEOUT_S = 2.0

_CHANNEL_OPTIONS = (
    ("grpc.max_receive_message_length", MAX_REPLY_BYTES),
    # Detects a dead peer during an idle watch or in the middle of a reply.
    ("grpc.keepalive_time_ms", 30_000),
)


@dataclass(frozen=True, slots=True)
class _Tls:
    material: TlsMaterial
    server_name: str | None
    verifier: ContextVerifier

    @property
    def chain_pem(self) -> bytes | None:
        return self.material.chain_pem

    def channel_credentials(self, anchor_pem: str = "") -> grpc.ChannelCredentials:
        return grpc.ssl_channel_credentials(
            anchor_pem.encode() or self.material.roots_pem, self.material.key_pem, self.chain_pem
        )


class _Credentials(NamedTuple):
    #: Read before the files' contents, so that a concurrent replacement causes another reload.
    version: object
    tls: _Tls | None


def _read_credentials_version(context: Context) -> object:
    """Returns a value that changes whenever a certificate, key or token file changes, or None if one is missing."""
    try:
        stats = [Path(file).stat() for file in (*context.tls_files(), context.token_file) if file]
    except OSError:
        return None
    return [(stat.st_ino, stat.st_mtime_ns, stat.st_size) for stat in stats]


def _load_tls(context: Context) -> _Tls | None:
    if (material := context.credentials()) is None:
        return None
    return _Tls(material, context.server_name or None, ContextVerifier(context, material))


class Connections:
    """Provides the current connection to each RPC. A replaced connection stays open until its last RPC ends.

    Raises `BadInput` if the context is invalid.
    """

    def __init__(self, context: Context, is_blocking: bool) -> None:
        self._context = context
        self._credentials = _Credentials(_read_credentials_version(context), _load_tls(context))
        self._addresses = context.addresses()
        #: The most recently connected address, or initially the first configured address.
        self.address = self._addresses[0]
        #: The duration of the last handshake, or 0 before the first connection.
        self.handshake_s = 0.0
        has_short_timeout = context.timeout_s < DEFAULT_TIMEOUT_S
        self._timeout_s = context.timeout_s if has_short_timeout else max(context.timeout_s, CONNECT_TIMEOUT_S)
        self._is_blocking = is_blocking
        self._dialer = Dialer(_CHANNEL_OPTIONS, is_blocking=is_blocking)
        self._lock: AbstractAsyncContextManager[None] = _ThreadLock() if is_blocking else asyncio.Lock()
        self._current: Connection | None = None
        #: The credentials with which `_current` was opened.
        self._current_tls: _Tls | None = None
        self._active_calls: Counter[Connection] = Counter()

    def reload_credentials(self) -> object:
        """Reloads the credential files if they have changed. Returns a value that identifies the loaded versions."""
        version = _read_credentials_version(self._context)
        if version != self._credentials.version:
            # Keep the old credentials while another program is halfway through replacing the files.
            with suppress(BadInput, OSError):
                self._credentials = _Credentials(version, _load_tls(self._context))
        return self._credentials.version

    @asynccontextmanager
    async def use(self, limit_s: float) -> AsyncIterator[Connection]:
        """Yields the current connection, connecting within `limit_s` seconds if needed. Raises `Unreachable`."""
        async with self._lock:
            self.reload_credentials()
            tls = self._credentials.tls
            if self._current is None or tls is not self._current_tls or not self._current.is_ready():
                self._current, self._current_tls = None, tls
                for idle_connection in [
                    candidate for candidate, call_count in self._active_calls.items() if not call_count
                ]:
                    del self._active_calls[idle_connection]
                    await idle_connection.close()
                timeout_s = min(limit_s, self._timeout_s)
                self._current = await self._dialer.open(self._addresses, tls, timeout_s)
            connection = self._current
            self.address, self.handshake_s = connection.route.address, connection.handshake_s
            self._active_calls[connection] += 1
        try:
            yield connection
        finally:
            if connection in self._active_calls:
                self._active_calls[connection] -= 1

    def abandon(self, connection: Connection, leader_hint: str) -> bool:
        """Stops using a connection. Returns whether another route can be tried immediately.

        `leader_hint` is the leader address that the server reported, if any.
        """
        if connection is not self._current:
            return True  # Another RPC has already switched connections.
        self._current = None
        return self._dialer.record_rejection(connection.route, leader_hint)

    async def close(self) -> None:
        """Closes all connections."""
        self._current = None
        await self._dialer.close()
        while self._active_calls:
            await self._active_calls.popitem()[0].close()

    async def diagnose_failure(self, failure: Unreachable, elapsed_s: float) -> str:
        """Returns a troubleshooting hint for a failed connection attempt, or an empty string.

        Probes the server with one unverified TLS handshake, over which no data is sent. The probe's timeout is based on
        `elapsed_s`, the duration of the failed attempt.
        """
        if any(cause.startswith(DENIED_BY_PROXY) for cause in failure.causes.values()):
            return "check https_proxy and the proxy's access rules, or add the host to no_proxy"
        if any(cause.startswith(CLIENT_CERTIFICATE_PREFIX) for cause in failure.causes.values()):
            return "if this host's clock is correct, ask an administrator for a new certificate"
        if any(cause.endswith(LOCAL_CLOCK_SUFFIX) for cause in failure.causes.values()):
            return "if this host's clock is correct, the controller needs a new certificate"
        if any(cause.endswith(STOLEN_CA_SUFFIX) for cause in failure.causes.values()):
            return (
                "do not use this server until you know who runs it; see "
                "docs/security/certificates.md#how-clients-verify-a-controller"
            )
        for cause in failure.causes.values():
            if server_name := cause.partition(SERVER_NAME_MARKER)[2]:
                return f"if this is the controller that you expect, set `server_name` to {server_name}"
        try:
            async with Dialer(is_blocking=self._is_blocking) as dialer:
                timeout_s = PROBE_TIMEOUT_S + 2 * elapsed_s
                route, _ = await dialer.fetch_certificate(self._addresses, self._context.server_name or None, timeout_s)
        except Unreachable as error:
            plaintext_routes = [route for route, cause in error.causes.items() if cause == NO_TLS]
            if plaintext_routes and self._credentials.tls:
                return f"{plaintext_routes[0]} does not use TLS: remove `tls` and the other TLS options"
            return ""
        if self._credentials.tls:
            return (
                f"{route} uses TLS, but certificate verification may have failed; run `souverixctl "
                "doctor` for details, and set `server_name` if the controller's name differs from "
                "its address"
            )
        return (
            f"{route} requires TLS; authenticate with `tls`, or use `token_file` and `ca` with the "
            f"controller's listen.user_address; {EXPLICIT_SERVER_HINT}"
        )


class _ThreadLock:
    """A thread lock with an async interface, for coroutines that run without an event loop."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    async def __aenter__(self) -> None:
        self._lock.acquire()

    async def __aexit__(self, *_: object) -> None:
        self._lock.release()
