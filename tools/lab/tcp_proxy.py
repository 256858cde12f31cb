"""A TCP proxy that simulates network faults, for links to etcd, between controllers, or of agents.

It loses, delays or refuses bytes, but never changes them.

    async with TcpProxy("127.0.0.1", port) as link:
        dial(link.endpoint)
        link.swallow_replies()   # requests arrive, their answers are lost
        link.heal()              # connections that lost bytes are reset, new ones work
"""

import asyncio
import contextlib
import enum
import socket
import time
from collections.abc import Iterator
from typing import Self

#: The maximum chunk size: one sync frame, or several small calls.
CHUNK_BYTES = 64 * 1024

#: Number of pieces per second on a slow link.
SLOW_PIECES_PER_S = 20

#: The maximum queueing delay on a saturated link, like a modem's buffer. Beyond it, senders block.
QUEUE_S = 1.0

#: The maximum number of chunks in flight per direction, which exceeds a slow link's capacity at a 10 s round trip.
MAX_PIECES_UNDER_WAY = 256


class ProxyNotOpen(Exception):
    """The proxy does not listen yet; the caller must enter its context first."""


class Fault(enum.Enum):
    """The link's current fault."""

    NONE = enum.auto()
    CUT = enum.auto()
    STALLED = enum.auto()
    REPLIES_LOST = enum.auto()
    REQUESTS_LOST = enum.auto()


class _Wire:
    """One direction of the link. All connections share it, first come, first served."""

    def __init__(self, lost_by: Fault) -> None:
        self.lost_by = lost_by
        self.bytes_per_s: int | None = None
        self.delay_s = 0.0
        self.sent_bytes = 0
        #: When the last byte will have left, in monotonic seconds.
        self.idle_at_s = 0.0

    @property
    def chunk_bytes(self) -> int:
        if self.bytes_per_s is None:
            return CHUNK_BYTES
        return max(1, min(CHUNK_BYTES, self.bytes_per_s // SLOW_PIECES_PER_S))

    def send(self, size_bytes: int) -> float:
        """Returns the arrival time of these bytes."""
        self.sent_bytes += size_bytes
        if self.bytes_per_s is None:
            return time.monotonic() + self.delay_s
        self.idle_at_s = max(self.idle_at_s, time.monotonic()) + size_bytes / self.bytes_per_s
        return self.idle_at_s + self.delay_s


class _Connection:
    """Two sockets, and the two tasks that forward bytes between them."""

    def __init__(self) -> None:
        self.writers: list[asyncio.StreamWriter] = []
        self.lost_bytes = False
        self._is_reset = asyncio.Event()

    async def wait_until(self, time_s: float) -> None:
        """Waits for a monotonic time, or for a reset."""
        if (left_s := time_s - time.monotonic()) > 0:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(left_s):
                    await self._is_reset.wait()

    def reset(self) -> None:
        self._is_reset.set()
        for writer in self.writers:
            writer.transport.abort()


class TcpProxy:
    """Listens on a free loopback port and forwards to one target."""

    def __init__(self, target_host: str, target_port: int) -> None:
        self._target = (target_host, target_port)
        self._server: asyncio.Server | None = None
        self._fault = Fault.NONE
        self._requests = _Wire(Fault.REQUESTS_LOST)
        self._replies = _Wire(Fault.REPLIES_LOST)
        self._flowing = asyncio.Event()
        self._flowing.set()
        self._connections: set[_Connection] = set()
        #: Bytes that may still go to the target before the link stalls; None: no limit.
        self._bytes_left: int | None = None
        self._serving: set[asyncio.Task[None]] = set()
        #: Total number of bytes lost.
        self.swallowed_bytes = 0

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return self

    async def __aexit__(self, *_: object) -> None:
        server = self._listening()
        server.close()
        self.cut()
        await asyncio.gather(*self._serving, return_exceptions=True)
        await server.wait_closed()

    @property
    def port(self) -> int:
        """The listening port. Raises `ProxyNotOpen`."""
        port: int = self._listening().sockets[0].getsockname()[1]
        return port

    @property
    def endpoint(self) -> str:
        """The address to dial instead of the target's, HOST:PORT. Raises `ProxyNotOpen`."""
        return f"127.0.0.1:{self.port}"

    @property
    def clients(self) -> list[socket.socket]:
        """The sockets of all clients that are connected."""
        return [connection.writers[0].get_extra_info("socket") for connection in self._connections]

    @property
    def connections(self) -> int:
        """Number of open connections."""
        return len(self._connections)

    @property
    def request_bytes(self) -> int:
        """The number of bytes sent to the target, including those in flight at a reset but not swallowed ones."""
        return self._requests.sent_bytes

    @property
    def reply_bytes(self) -> int:
        """Like `request_bytes`, for the bytes that the target has sent."""
        return self._replies.sent_bytes

    def cut(self) -> None:
        """Resets all current and future connections."""
        self._set(Fault.CUT)
        self.reset_connections()

    def reset_connections(self) -> None:
        """Resets all connections. New connections succeed."""
        self._requests.idle_at_s = self._replies.idle_at_s = 0.0
        for connection in self._connections:
            connection.reset()

    def slow(self, bytes_per_s: int) -> None:
        """Limits each direction to `bytes_per_s`, for all connections together, starting with the next bytes."""
        self._requests.bytes_per_s = self._replies.bytes_per_s = bytes_per_s

    def delay(self, round_trip_s: float) -> None:
        """Delays each byte by half of `round_trip_s`. A new connection waits a round trip for TCP's handshake."""
        self._requests.delay_s = self._replies.delay_s = round_trip_s / 2

    def stall(self) -> None:
        """Holds all bytes in both directions, without losing any."""
        self._set(Fault.STALLED)

    def stall_after(self, request_bytes: int) -> None:
        """Forwards `request_bytes` to the target (at most one chunk more), and then stalls."""
        self.heal()
        self._bytes_left = request_bytes

    def swallow_replies(self) -> None:
        """Drops the target's replies. Requests still arrive."""
        self._set(Fault.REPLIES_LOST)

    def swallow_requests(self) -> None:
        """Drops the requests to the target."""
        self._set(Fault.REQUESTS_LOST)

    def heal(self) -> None:
        """Restores the link to full speed. Connections that lost bytes are reset, because their streams are broken."""
        for wire in (self._requests, self._replies):
            wire.bytes_per_s, wire.delay_s = None, 0.0
        for connection in self._connections:
            if connection.lost_bytes:
                connection.reset()
        self._set(Fault.NONE)

    def _listening(self) -> asyncio.Server:
        if self._server is None:
            raise ProxyNotOpen("the proxy does not listen yet; use it as an async context manager")
        return self._server

    def _set(self, fault: Fault) -> None:
        self._fault = fault
        self._bytes_left = None
        if fault is Fault.STALLED:
            self._flowing.clear()
        else:
            self._flowing.set()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        if task is not None:
            self._serving.add(task)
            task.add_done_callback(self._serving.discard)
        with self._tracked() as connection:
            connection.writers.append(writer)
            await connection.wait_until(time.monotonic() + 2 * self._requests.delay_s)
            if self._fault is Fault.CUT or writer.is_closing():
                return
            try:
                target_reader, target_writer = await asyncio.open_connection(*self._target)
            except OSError:
                return
            connection.writers.append(target_writer)
            await asyncio.gather(
                self._carry(connection, reader, target_writer, self._requests),
                self._carry(connection, target_reader, writer, self._replies),
            )

    @contextlib.contextmanager
    def _tracked(self) -> Iterator[_Connection]:
        connection = _Connection()
        self._connections.add(connection)
        try:
            yield connection
        finally:
            self._connections.discard(connection)
            connection.reset()

    async def _carry(
        self, connection: _Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, wire: _Wire
    ) -> None:
        """Forwards one direction. When it ends, the other ends, too: half-open connections are not simulated."""
        under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(MAX_PIECES_UNDER_WAY)
        sending = asyncio.create_task(self._send(connection, reader, wire, under_way))
        try:
            with contextlib.suppress(OSError):
                while True:
                    arrival_s, piece = await under_way.get()
                    await connection.wait_until(arrival_s)
                    await self._flowing.wait()
                    if not piece or writer.is_closing():
                        break
                    writer.write(piece)
                    await writer.drain()
                    if wire is self._requests and self._bytes_left is not None:
                        self._bytes_left -= len(piece)
                        if self._bytes_left <= 0:
                            self.stall()
        finally:
            connection.reset()
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)

    async def _send(
        self,
        connection: _Connection,
        reader: asyncio.StreamReader,
        wire: _Wire,
        under_way: asyncio.Queue[tuple[float, bytes]],
    ) -> None:
        """Queues chunks with their arrival times. An empty chunk marks the end."""
        with contextlib.suppress(OSError):
            while piece := await reader.read(wire.chunk_bytes):
                await self._flowing.wait()
                if self._fault is wire.lost_by:
                    connection.lost_bytes = True
                    self.swallowed_bytes += len(piece)
                    continue
                await under_way.put((wire.send(len(piece)), piece))
                await connection.wait_until(wire.idle_at_s - QUEUE_S)
        await under_way.put((0.0, b""))
