"""I/O for a single connection attempt: resolving a name, opening a gRPC channel, or fetching a server certificate."""

import asyncio
import contextlib
import inspect
import re
import socket
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from datetime import UTC, datetime
from typing import Any, Protocol
lazy import http.client

import grpc
import grpc.aio

from souverix.dial.limits import CHANNEL_OPTIONS, CONNECT_TIMEOUT_S
from souverix.dial.proxies import join_host_port, parse_ip, split_host_port
from souverix.dial.routes import Route
from souverix.dial.validity import find_validity_problem
from souverix.dial.verifiers import ServerVerifier, TrustAnchor

Options = Sequence[tuple[str, Any]]

#: OpenSSL error reasons that indicate a non-TLS response.
_NOT_TLS_REASONS = {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG", "HTTP_REQUEST"}

#: Failure cause for a server that responds without TLS.
NO_TLS = "the server does not use TLS"

#: Failure cause prefixes for a proxy that denied the request without trying to reach the target.
DENIED_BY_PROXY = ("the proxy returned status 403", "the proxy returned status 407")

#: Failure cause suffix for a server certificate that has expired or is not yet valid.
LOCAL_CLOCK_SUFFIX = "according to the local clock"

#: Matches gRPC's error for a certificate outside its validity period.
_NOT_VALID = re.compile(r"certificate (has expired|is not yet valid)")

#: Matches gRPC's errors for a connection closed by the server, for example because it rejected the client certificate.
CONNECTION_CLOSED = re.compile(r"Socket closed|reset by peer|Broken pipe|End of TCP stream|_ALERT_")

#: Failure cause prefix for a chain that the `ServerVerifier` rejected.
UNTRUSTED_SERVER = "the server is not trusted: "

#: Matches the failure causes after which another anchor may help: an unknown or expired CA, or another server name.
_ANCHOR_FAILED = re.compile(r"verif(y|ication)|peer name|the server certificate", re.IGNORECASE)

#: Matches a proxy's HTTP error status in gRPC and `http.client` errors.
_PROXY_STATUS = re.compile(r"(?:proxy returned response code|Tunnel connection failed:) (\d{3})")

#: Matches a DNS name, including one with an underscore, such as the name that nodes verify.
_DNS_NAME = re.compile(r"(?=.{1,253}\Z)[\w-]{1,63}(\.[\w-]{1,63})*", re.ASCII)

#: The channel states that end an attempt.
_FINAL_STATES = (grpc.ChannelConnectivity.READY, grpc.ChannelConnectivity.TRANSIENT_FAILURE)

#: Matches the status and address that gRPC prepends to a connection error. Callers already report the address.
_GRPC_PREFIX = re.compile(r"^[A-Z_]+: (?:ipv[46]|unix-abstract):\S+: (?:Failed to connect to remote host: )?")


class Tls(Protocol):
    """Client-side TLS configuration."""

    @property
    def verifier(self) -> ServerVerifier | None:
        """Chooses the CA to trust, or None to trust the configured CAs."""

    @property
    def server_name(self) -> str | None:
        """The DNS name required in the server certificate, or None to use the host of the configured address."""

    @property
    def chain_pem(self) -> bytes | None:
        """The client certificate chain, or None to connect without a client certificate."""

    def channel_credentials(self, anchor_pem: str = "") -> grpc.ChannelCredentials:
        """Returns the credentials for a new channel, which trusts only `anchor_pem` if it is set."""


class ConnectionAttempt(Protocol):
    """A connection attempt that runs in the background."""

    #: The monotonic time in seconds at which the handshake started.
    started_s: float

    def outcome(self) -> bool | None:
        """Returns whether the attempt succeeded, or None if it is still in progress."""

    async def wait(self) -> None:
        """Waits until the attempt has an outcome. Needs an event loop."""

    async def failure(self) -> str:
        """Returns the reason why the attempt failed."""

    async def retry(self, cause: str) -> bool:
        """Restarts a failed attempt if it can overcome the cause. Returns whether it did."""

    async def close(self) -> None:
        """Abandons the attempt."""


class ChannelOwner(ConnectionAttempt, Protocol):
    """An attempt that yields a gRPC channel, and owns that channel until it is closed."""

    @property
    def channel(self) -> Any:
        """The channel, once the attempt has succeeded."""

    @property
    def is_cut_off(self) -> bool:
        """Whether the network is known to have dropped all packets since the server was last heard."""

    def is_ready(self) -> bool:
        """Returns whether gRPC still considers the channel connected, and the server's CA has not been superseded."""


def resolve(address: str) -> Future[list[str]]:
    """Starts resolving HOST:PORT. The returned future yields a list of IP:PORT strings, or raises `OSError`."""
    host, port = split_host_port(address)
    if parse_ip(host) is not None:
        completed_lookup: Future[list[str]] = Future()
        completed_lookup.set_result([address])
        return completed_lookup

    def look_up() -> list[str]:
        address_infos = socket.getaddrinfo(host.encode(), port, type=socket.SOCK_STREAM)
        return [join_host_port(str(info[4][0]), port) for info in address_infos]

    return _run_in_thread(look_up)


class ChannelAttempt:
    """Connects a gRPC channel: a blocking channel if `is_blocking` is set, otherwise a `grpc.aio` channel.

    If the server's CA is not pinned yet, or the pin fails, the attempt fetches the server's chain once without sending
    credentials, and connects with the anchor that the verifier derives from it.

    If `forwarder` is set, the channel connects to that gRPC target, which must forward it over the route.
    """

    #: gRPC does not reveal whether packets are dropped.
    is_cut_off = False

    def __init__(self, route: Route, tls: Tls | None, options: Options, is_blocking: bool, forwarder: str = "") -> None:
        self.started_s = time.monotonic()
        channel_options: dict[str, Any] = {**CHANNEL_OPTIONS, **dict(options)}
        # Stop gRPC from choosing a proxy itself. Pass credentials as a header, because gRPC quotes proxy URLs in
        # errors.
        proxy = None if forwarder else route.proxy
        channel_options["grpc.enable_http_proxy"] = int(proxy is not None)
        if proxy is not None:
            channel_options["grpc.http_proxy"] = f"http://{proxy.address}"
            if proxy.authorization:
                header = f"Proxy-Authorization:{proxy.authorization}"
                channel_options["grpc.http_connect_headers"] = header
        self._options = channel_options
        self._route = route
        # The explicit scheme prevents a host named "unix" from being parsed as a scheme.
        self._target = forwarder or f"dns:///{route.target}"
        self._is_blocking = is_blocking
        self._tls = tls
        self._name = (tls.server_name if tls else None) or route.address.rpartition(":")[0]
        self._verifier = verifier = tls.verifier if tls else None
        self._anchor: TrustAnchor | None = None
        self._fetch: Future[TrustAnchor] | None = None
        #: None while the server's chain is being fetched.
        self.channel: Any = None
        anchor = verifier.find_anchor() if verifier else None
        if verifier is None or (anchor is not None and verifier.accepts(anchor)):
            self._open(anchor)
        else:
            self._start_fetch(verifier)

    def _open(self, anchor: TrustAnchor | None) -> None:
        api: Any = grpc if self._is_blocking else grpc.aio
        self._anchor = anchor
        if self._tls is None:
            self.channel = api.insecure_channel(self._target, list(self._options.items()))
            return
        self._options["grpc.ssl_target_name_override"] = anchor.server_name if anchor else self._name
        credentials = self._tls.channel_credentials(anchor.pem if anchor else "")
        self.channel = api.secure_channel(self._target, credentials, list(self._options.items()))

    def _start_fetch(self, verifier: ServerVerifier) -> None:
        def fetch_anchor() -> TrustAnchor:
            chain = _fetch_chain(self._route, select_sni(self._route, self._name), CONNECT_TIMEOUT_S)
            return verifier.verify(chain, self._name)

        self.channel = None
        self._fetch = _run_in_thread(fetch_anchor)

    def outcome(self, connect: bool = True) -> bool | None:
        """Returns whether the channel has connected, or None if it is still connecting.

        If `connect` is false, a disconnected channel does not try to reconnect.
        """
        if self.channel is None:
            if self._fetch is None or not self._fetch.done():
                return None
            if self._fetch.exception() is not None:
                return False
            self._open(self._fetch.result())
        if self._is_blocking:
            # The public `subscribe` API starts a thread that delays `close` by 0.2 s, which would double the run time
            # of a CLI command.
            state = self.channel._channel.check_connectivity_state(connect)
        else:
            state = self.channel.get_state(connect).value[0]
        if state == grpc.ChannelConnectivity.READY.value[0]:
            return True
        return False if state == grpc.ChannelConnectivity.TRANSIENT_FAILURE.value[0] else None

    async def wait(self) -> None:
        """Waits until the channel has connected or failed. The channel must not be blocking."""
        if self._fetch is not None:
            await wait_for_thread(self._fetch)
        while self.outcome() is None:
            if (state := self.channel.get_state(try_to_connect=True)) not in _FINAL_STATES:
                await self.channel.wait_for_state_change(state)

    async def failure(self) -> str:
        """Returns the reason why the connection failed. gRPC reports the reason only as the error of an RPC."""
        if self._fetch is not None and (fetch_error := self._fetch.exception()) is not None:
            if isinstance(fetch_error, OSError) or _NOT_VALID.search(str(fetch_error)):
                return describe_connect_error(fetch_error)
            return f"{UNTRUSTED_SERVER}{fetch_error}"
        try:
            await maybe_await(self.channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=1))
        except grpc.RpcError as error:
            cause = _explain_cause(str(error.details()).rpartition("last error: ")[2])
            if self._tls is not None and CONNECTION_CLOSED.search(cause):
                return find_validity_problem(self._tls.chain_pem or b"", datetime.now(UTC)) or cause
            return cause
        return "connection failed"

    async def retry(self, cause: str) -> bool:
        """Fetches the server's chain if the pinned anchor has failed. Returns whether it did."""
        if self._verifier is None or self._fetch is not None or not _ANCHOR_FAILED.search(cause):
            return False
        await self.close()
        self._start_fetch(self._verifier)
        return True

    def is_ready(self) -> bool:
        """Returns whether gRPC still considers the channel connected, and the server's CA has not been superseded."""
        return bool(self.outcome(connect=False)) and (self._verifier is None or self._verifier.accepts(self._anchor))

    async def close(self) -> None:
        """Closes the channel."""
        if self.channel is not None:
            await maybe_await(self.channel.close())


class CertificateAttempt:
    """Fetches a server's DER certificate with an unverified TLS handshake. No application data is sent."""

    def __init__(self, route: Route, server_name: str | None, timeout_s: float) -> None:
        self.started_s = time.monotonic()
        self.certificate = _run_in_thread(lambda: _fetch_chain(route, select_sni(route, server_name), timeout_s)[0])

    def outcome(self) -> bool | None:
        """Returns whether the certificate was fetched, or None if the handshake is still in progress."""
        return self.certificate.exception() is None if self.certificate.done() else None

    async def wait(self) -> None:
        """Waits until the handshake has ended."""
        await wait_for_thread(self.certificate)

    async def failure(self) -> str:
        """Returns the reason why the handshake failed."""
        return describe_connect_error(self.certificate.exception())

    async def retry(self, cause: str) -> bool:
        """Returns False, because the handshake has no alternative."""
        return False

    async def close(self) -> None:
        """Does nothing, because the thread exits when its timeout expires."""


def select_sni(route: Route, server_name: str | None) -> str | None:
    """Returns the name to send in a TLS handshake, by which a load balancer can select the server.

    This is `server_name`, or without one, the host of the configured address. Returns None if that is not a DNS name,
    because RFC 6066 allows neither an IP address nor a trailing dot.
    """
    name = (server_name or split_host_port(route.address)[0]).removesuffix(".")
    return name if _DNS_NAME.fullmatch(name) and parse_ip(name) is None else None


def describe_connect_error(error: BaseException | None) -> str:
    """Returns a user-facing explanation of a failed `connect` call or TLS handshake."""
    if isinstance(error, ssl.SSLError) and error.reason in _NOT_TLS_REASONS:
        return NO_TLS
    if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError | ConnectionResetError):
        return "the server closed the connection (a relay does this when it cannot reach a controller)"
    return _explain_cause(getattr(error, "strerror", None) or str(error))


async def maybe_await(value: Any) -> Any:
    """Awaits `value` if it is awaitable, so that callers can treat blocking and asynchronous calls alike."""
    return await value if inspect.isawaitable(value) else value


async def wait_for_thread(future: Future[Any]) -> None:
    """Waits until a thread has completed `future`, which keeps its result or error."""
    with contextlib.suppress(Exception):
        await asyncio.wrap_future(future)


async def open_socket(route: Route) -> socket.socket:
    """Opens a raw TCP connection over a route, to forward traffic that is already encrypted. Raises `OSError`."""
    socket_future = _run_in_thread(lambda: connect(route, CONNECT_TIMEOUT_S))
    try:
        return await asyncio.wrap_future(socket_future)
    except asyncio.CancelledError:
        socket_future.add_done_callback(_close_unclaimed)
        raise


def _close_unclaimed(socket_future: Future[socket.socket]) -> None:
    """Closes a socket that connected after the caller was cancelled."""
    if socket_future.exception() is None:
        socket_future.result().close()


def connect(route: Route, timeout_s: float) -> socket.socket:
    """Opens a blocking TCP connection over a route. Raises `OSError`."""
    if route.proxy is None:
        return socket.create_connection(split_host_port(route.target), timeout_s)
    tunnel = http.client.HTTPConnection(*split_host_port(route.proxy.address), timeout=timeout_s)
    authorization = route.proxy.authorization
    headers = {"Proxy-Authorization": authorization} if authorization else {}
    tunnel.set_tunnel(route.target, headers={"Host": route.target, **headers})
    try:
        tunnel.connect()
    except (http.client.HTTPException, OSError) as error:
        tunnel.close()
        if not isinstance(error, http.client.HTTPException):
            raise
        raise OSError("the proxy sent an invalid HTTP response") from error
    return tunnel.sock


def _fetch_chain(route: Route, sni: str | None, timeout_s: float) -> list[bytes]:
    """Returns the server's DER certificates, leaf first, without verifying them. Raises `OSError`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with connect(route, timeout_s) as tcp_socket, context.wrap_socket(tcp_socket, server_hostname=sni) as tls_socket:
        chain = tls_socket.get_unverified_chain()
    if not chain:
        raise OSError("the server did not present a certificate")
    return chain


def _explain_cause(cause: str) -> str:
    if not_valid := _NOT_VALID.search(cause):
        return f"the server {not_valid[0]} {LOCAL_CLOCK_SUFFIX}"
    status = _PROXY_STATUS.search(cause)
    if status is None:
        return _GRPC_PREFIX.sub("", cause)
    advice = {
        "403": "; configure the proxy to allow CONNECT to this host and port",
        "407": "; set valid credentials (USER:PASSWORD@) in https_proxy",
        "502": "; the proxy cannot reach this host and port",
    }
    return f"the proxy returned status {status[1]}{advice.get(status[1], '')}"


def _run_in_thread[T](work: Callable[[], T]) -> Future[T]:
    """Runs `work` in a dedicated daemon thread. Unlike a thread pool, this cannot delay other work or process exit."""
    future: Future[T] = Future()
    # Threads cannot be cancelled, so the future must always accept the result.
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:  # noqa: BLE001 propagated through the future
            future.set_exception(error)

    threading.Thread(target=run, name="dial", daemon=True).start()
    return future
