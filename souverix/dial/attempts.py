"""The I/O of one attempt: resolving a name, opening a gRPC channel, or fetching a listener's certificate."""

from __future__ import annotations

import asyncio
import inspect
import re
import socket
import ssl
import threading
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from datetime import UTC, datetime
from typing import Any, Protocol, TypeVar

import grpc
import grpc.aio

from souverix.dial.limits import CHANNEL_OPTIONS, CONNECT_TIMEOUT_S
from souverix.dial.proxies import ip_of, join, split
from souverix.dial.routes import Route
from souverix.dial.validity import why_not_valid

T = TypeVar("T")

Options = Sequence[tuple[str, Any]]

#: OpenSSL's errors for an answer that is not TLS.
_NO_TLS = {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG", "HTTP_REQUEST"}

#: What is said of a listener that answers, but not with TLS.
NO_TLS = "it does not use TLS"

#: How a cause begins if a proxy refuses by its own rules, and has not tried the address.
DENIED_BY_PROXY = ("the proxy refuses with status 403", "the proxy refuses with status 407")

#: How a cause ends if the listener's certificate is not valid now.
BY_THIS_CLOCK = "by this host's clock"

#: How gRPC reports this.
_NOT_VALID = re.compile(r"certificate (has expired|is not yet valid)")

#: How gRPC reports that a listener has closed the connection, as one does that refuses our certificate.
CLOSED = re.compile(r"Socket closed|reset by peer|Broken pipe|End of TCP stream|_ALERT_")

#: How gRPC and `http.client` report the status with which a proxy refuses.
_PROXY_STATUS = re.compile(r"(?:proxy returned response code|Tunnel connection failed:) (\d{3})")

#: What gRPC puts before the cause of a failed connection: a status and the address, which the caller names itself.
_GRPC_PREFIX = re.compile(r"^[A-Z_]+: ipv[46]:\S+: (?:Failed to connect to remote host: )?")


class Tls(Protocol):
    """A client's side of TLS."""

    @property
    def server_name(self) -> str | None:
        """The DNS name that the server must prove. None: the host of the configured address."""

    @property
    def chain_pem(self) -> bytes | None:
        """The client's own certificates. None: it shows none."""

    def channel_credentials(self) -> grpc.ChannelCredentials:
        """Credentials for a new channel."""


class Attempt(Protocol):
    """A handshake that goes on in the background."""

    def outcome(self) -> bool | None:
        """Returns whether it has succeeded, or None while it runs."""

    async def failure(self) -> str:
        """Returns why it has failed."""

    async def close(self) -> None:
        """Gives it up."""


def resolve(address: str) -> Future[list[str]]:
    """Begins to look up the IP addresses of HOST:PORT. The result has them with the port, or raises `OSError`."""
    host, port = split(address)
    if ip_of(host) is not None:
        known: Future[list[str]] = Future()
        known.set_result([address])
        return known

    def look_up() -> list[str]:
        found = socket.getaddrinfo(host.encode(), port, type=socket.SOCK_STREAM)
        return [join(str(each[4][0]), port) for each in found]

    return _in_thread(look_up)


class ChannelAttempt:
    """Connects a gRPC channel, of `grpc` if `is_blocking`, or else of `grpc.aio`."""

    def __init__(self, route: Route, tls: Tls | None, options: Options, is_blocking: bool) -> None:
        chosen: dict[str, Any] = {**CHANNEL_OPTIONS, **dict(options)}
        # gRPC must not choose a proxy itself, and never sees its URL, which it would quote in errors.
        chosen["grpc.enable_http_proxy"] = int(route.proxy is not None)
        if route.proxy is not None:
            chosen["grpc.http_proxy"] = f"http://{route.proxy.address}"
            if route.proxy.authorization:
                header = f"Proxy-Authorization:{route.proxy.authorization}"
                chosen["grpc.http_connect_headers"] = header
        api: Any = grpc if is_blocking else grpc.aio
        if tls is None:
            self.channel = api.insecure_channel(route.target, list(chosen.items()))
        else:
            name = tls.server_name or route.address.rpartition(":")[0]
            chosen["grpc.ssl_target_name_override"] = name
            # The scheme keeps a host such as "unix" from being taken for one.
            self.channel = api.secure_channel(
                f"dns:///{route.target}", tls.channel_credentials(), list(chosen.items())
            )
        self._is_blocking = is_blocking
        self._tls = tls

    def outcome(self, connect: bool = True) -> bool | None:
        """Implements `Attempt.outcome`. Without `connect`, a channel that has lost its connection makes no new one."""
        if self._is_blocking:
            # The public `subscribe` starts a thread, which delays `close` by 0.2 s: half the run of a command.
            state = self.channel._channel.check_connectivity_state(connect)
        else:
            state = self.channel.get_state(connect).value[0]
        if state == grpc.ChannelConnectivity.READY.value[0]:
            return True
        return False if state == grpc.ChannelConnectivity.TRANSIENT_FAILURE.value[0] else None

    async def failure(self) -> str:
        """Implements `Attempt.failure`. gRPC tells the cause only to a call, which fails without being sent."""
        try:
            await awaited(self.channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=1))
        except grpc.RpcError as error:
            cause = _explained(str(error.details()).rpartition("last error: ")[2])
            if self._tls is not None and CLOSED.search(cause):
                return why_not_valid(self._tls.chain_pem or b"", datetime.now(UTC)) or cause
            return cause
        return "the connection failed"

    async def close(self) -> None:
        """Implements `Attempt.close`."""
        await awaited(self.channel.close())


class CertificateAttempt:
    """Fetches a listener's certificate, in DER, by a handshake that verifies nothing and sends nothing."""

    def __init__(self, route: Route, timeout_s: float) -> None:
        self.certificate = _in_thread(lambda: _fetch_certificate(route, timeout_s))

    def outcome(self) -> bool | None:
        """Implements `Attempt.outcome`."""
        return self.certificate.exception() is None if self.certificate.done() else None

    async def failure(self) -> str:
        """Implements `Attempt.failure`."""
        return cause_of(self.certificate.exception())

    async def close(self) -> None:
        """Implements `Attempt.close`. The thread ends by its time limit."""


def cause_of(error: BaseException | None) -> str:
    """Returns, for people, why `connect` or a TLS handshake has failed."""
    if isinstance(error, ssl.SSLError) and error.reason in _NO_TLS:
        return NO_TLS
    if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError | ConnectionResetError):
        return "it closed the connection; a relay does so while it reaches no controller"
    return _explained(getattr(error, "strerror", None) or str(error))


async def awaited(value: Any) -> Any:
    """Returns the value itself, which a blocking call has at once and an asynchronous one later."""
    return await value if inspect.isawaitable(value) else value


async def open_socket(route: Route) -> socket.socket:
    """Returns a TCP connection over a route, for bytes that others have encrypted. Raises `OSError`."""
    connecting = _in_thread(lambda: connect(route, CONNECT_TIMEOUT_S))
    try:
        return await asyncio.wrap_future(connecting)
    except asyncio.CancelledError:
        connecting.add_done_callback(_close_unclaimed)
        raise


def _close_unclaimed(connecting: Future[socket.socket]) -> None:
    if connecting.exception() is None:
        connecting.result().close()


def connect(route: Route, timeout_s: float) -> socket.socket:
    """Returns a blocking TCP connection over a route. Raises `OSError`."""
    if route.proxy is None:
        return socket.create_connection(split(route.target), timeout_s)
    import http.client

    tunnel = http.client.HTTPConnection(*split(route.proxy.address), timeout=timeout_s)
    authorization = route.proxy.authorization
    headers = {"Proxy-Authorization": authorization} if authorization else {}
    tunnel.set_tunnel(route.target, headers={"Host": route.target, **headers})
    try:
        tunnel.connect()
    except (http.client.HTTPException, OSError) as error:
        tunnel.close()
        # Python 3.11.2 does not close the proxy's response, which keeps the socket open while a frame refers to it.
        traceback.clear_frames(error.__traceback__)
        if not isinstance(error, http.client.HTTPException):
            raise
        raise OSError("the proxy does not speak HTTP") from error
    return tunnel.sock


def _fetch_certificate(route: Route, timeout_s: float) -> bytes:
    """Raises `OSError`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with connect(route, timeout_s) as plain, context.wrap_socket(plain) as secured:
        found = secured.getpeercert(binary_form=True)
    if found is None:
        raise OSError("it shows no certificate")
    return found


def _explained(cause: str) -> str:
    if not_valid := _NOT_VALID.search(cause):
        return f"its {not_valid[0]} {BY_THIS_CLOCK}"
    status = _PROXY_STATUS.search(cause)
    if status is None:
        return _GRPC_PREFIX.sub("", cause)
    advice = {
        "403": ": it must allow CONNECT to this host and port",
        "407": ": give USER:PASSWORD@ in https_proxy, or correct them",
        "502": ": it does not reach this host and port",
    }
    return f"the proxy refuses with status {status[1]}{advice.get(status[1], '')}"


def _in_thread(work: Callable[[], T]) -> Future[T]:
    """Runs work in a thread of its own, which delays neither other work nor the program's end, as a pool would."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()  # A thread cannot be cancelled, so its future must take the result.

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:  # noqa: BLE001 the future's reader gets it
            future.set_exception(error)

    threading.Thread(target=run, name="dial", daemon=True).start()
    return future
