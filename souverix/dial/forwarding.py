"""A TCP connection that this process opens itself, and forwards to a gRPC channel through a Unix socket.

gRPC can neither cancel a TCP connect nor adopt a connected socket, and does not report when it last received data.
Opening a channel only after a probe has succeeded would cost another round trip. Requires Linux.
"""

import asyncio
import contextlib
import os
import re
import secrets
import socket
import struct
import time
from typing import NamedTuple

from souverix.dial.attempts import resolve
from souverix.dial.limits import STALL_TIMEOUT_S
from souverix.dial.proxies import Proxy, split_host_port
from souverix.dial.routes import Route
from souverix.tasks import first_done, spawn

#: Maximum number of bytes forwarded at once.
BUFFER_BYTES = 64 * 1024

#: Maximum size of a proxy's response to CONNECT.
MAX_PROXY_RESPONSE_BYTES = 16 * 1024

#: Seconds between the connections to a proxy's IP addresses. This is the minimum of RFC 8305, section 5.
PROXY_STAGGER_S = 0.1

_STATUS_LINE = re.compile(rb"HTTP/1\.[01] (\d{3})")

#: The start of Linux's `struct tcp_info`, of which `tcpi_retransmits` and `tcpi_rtt` are read.
_TCP_INFO = struct.Struct("2xB65xI")

#: Linux's `struct ucred`, of which only the process ID is read.
_PEER_PID = struct.Struct("i8x")

#: A `struct linger` that makes `close` reset the connection.
_NO_LINGER = struct.pack("ii", 1, 0)


class ForwardedSocket:
    """An established TCP connection over a route. Create it with `connect`, and close it after use."""

    def __init__(self, route: Route, remote: socket.socket, round_trip_s: float) -> None:
        #: The round-trip time in seconds that was measured while connecting.
        self.round_trip_s = round_trip_s
        #: The monotonic time in seconds at which data last arrived, or else at which the socket connected. Data does
        #: not count while this side is waiting to retransmit, because each direction recovers from a gap on its own.
        self.received_s = time.monotonic()
        self._route = route
        self._remote = remote
        self._received = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @classmethod
    async def connect(cls, route: Route) -> ForwardedSocket:
        """Connects over a route, without a timeout. Cancelling the call closes the socket.

        Raises `ConnectionError` if the server or proxy refuses, and another `OSError` if the network is unreachable.
        """
        return cls(route, *await _connect(route))

    def listen(self) -> str:
        """Starts forwarding, and returns the gRPC target to connect to. Raises `OSError`."""
        name = f"souverix-{secrets.token_hex(16)}"
        listener = socket.create_server(f"\0{name}", family=socket.AF_UNIX)
        listener.setblocking(False)
        self._task = spawn(self._serve(listener), on_failure=None)
        self._task.add_done_callback(lambda _: listener.close())
        self._task.add_done_callback(lambda _: self._remote.close())
        return f"unix-abstract:{name}"

    async def wait_for_data(self) -> None:
        """Waits until `received_s` advances."""
        self._received.clear()
        await self._received.wait()

    def close(self) -> None:
        """Resets the connection, which fails the RPCs on its channel."""
        if self._task is None:
            self._remote.close()
        else:
            self._task.cancel()

    async def _serve(self, listener: socket.socket) -> None:
        """Forwards one channel at a time. A later channel, such as one with another trust anchor, reconnects."""
        while True:
            local, _ = await asyncio.get_running_loop().sock_accept(listener)
            with local, contextlib.suppress(OSError):
                # An abstract socket has no permissions, and other processes must not use this one's proxy login.
                credentials = local.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_PID.size)
                if _PEER_PID.unpack(credentials) != (os.getpid(),):
                    continue
                if self._remote.fileno() < 0:
                    self._remote, _ = await _connect(self._route)
                with self._remote:
                    await first_done(self._forward_requests(local), self._forward_responses(local))

    async def _forward_requests(self, local: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while data := await loop.sock_recv(local, BUFFER_BYTES):
            # The other direction reports the error, after the server's last words such as a TLS alert.
            with contextlib.suppress(OSError):
                await loop.sock_sendall(self._remote, data)
            await asyncio.sleep(0)  # A socket that is always ready does not yield to other tasks.

    async def _forward_responses(self, local: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while data := await loop.sock_recv(self._remote, BUFFER_BYTES):
            if not _read_tcp_info(self._remote).retransmit_count:
                self.received_s = time.monotonic()
                self._received.set()
            await loop.sock_sendall(local, data)
            await asyncio.sleep(0)


class _TcpInfo(NamedTuple):
    #: The number of consecutive retransmission timeouts.
    retransmit_count: int
    round_trip_us: int


def _read_tcp_info(remote: socket.socket) -> _TcpInfo:
    return _TcpInfo(*_TCP_INFO.unpack(remote.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)))


async def _connect(route: Route) -> tuple[socket.socket, float]:
    """Returns a socket that is connected over a route, and its round-trip time in seconds. Raises `OSError`."""
    if route.proxy is None:
        remote = await _connect_tcp(route.target)
        # Unlike the duration of the connect, the kernel's measurement excludes lost SYNs.
        return remote, _read_tcp_info(remote).round_trip_us / 1e6
    remote = await _connect_to_proxy(route.proxy)
    start_s = time.monotonic()
    try:
        await _request_tunnel(remote, route.proxy, route.target)
        # A probe of a proxy beyond the link crosses it twice.
        return remote, _read_tcp_info(remote).round_trip_us / 1e6 + time.monotonic() - start_s
    except BaseException:
        remote.close()
        raise


async def _connect_tcp(target: str) -> socket.socket:
    """Connects to IP:PORT. Raises `OSError`."""
    host, port = split_host_port(target)
    remote = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        remote.setblocking(False)
        remote.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        remote.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(STALL_TIMEOUT_S * 1000))
        # Otherwise, a closed socket would retransmit its obsolete data into the next contact.
        remote.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
        await asyncio.get_running_loop().sock_connect(remote, (host, port))
    except BaseException as error:
        remote.close()
        if isinstance(error, OSError) and error.errno and error.errno > 0:
            # asyncio replaces the reason with "Connect call failed".
            raise OSError(error.errno, os.strerror(error.errno)) from None
        raise
    return remote


async def _connect_to_proxy(proxy: Proxy) -> socket.socket:
    """Races connections to a proxy's IP addresses, any of which may drop packets. Raises `OSError`."""

    async def connect_in_turn(index: int, target: str) -> socket.socket:
        await asyncio.sleep(index * PROXY_STAGGER_S)
        return await _connect_tcp(target)

    targets = await asyncio.wrap_future(resolve(proxy.address))
    tasks = [asyncio.create_task(connect_in_turn(index, target)) for index, target in enumerate(targets)]
    winner: socket.socket | None = None
    errors: list[OSError] = []
    try:
        for next_result in asyncio.as_completed(tasks):
            try:
                winner = await next_result
            except OSError as error:
                errors.append(error)
            else:
                return winner
        # A refusal proves that the link is up, even if another address is unreachable.
        raise next((error for error in errors if isinstance(error, ConnectionError)), errors[0])
    finally:
        for task in tasks:
            if not task.cancel() and task.exception() is None and task.result() is not winner:
                task.result().close()


async def _request_tunnel(remote: socket.socket, proxy: Proxy, target: str) -> None:
    """Asks a proxy to connect to HOST:PORT. Raises `OSError`."""
    loop = asyncio.get_running_loop()
    authorization = f"Proxy-Authorization: {proxy.authorization}\r\n" if proxy.authorization else ""
    await loop.sock_sendall(remote, f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{authorization}\r\n".encode())
    # A TLS server waits for the client, so none of its data can follow the response.
    response = b""
    while b"\r\n\r\n" not in response and len(response) < MAX_PROXY_RESPONSE_BYTES:
        if not (data := await loop.sock_recv(remote, MAX_PROXY_RESPONSE_BYTES)):
            break
        response += data
    if b"\r\n\r\n" not in response or not (status := _STATUS_LINE.match(response)):
        raise ConnectionError("the proxy sent an invalid HTTP response")
    if not status[1].startswith(b"2"):
        raise ConnectionError(f"Tunnel connection failed: {status[1].decode()}")
