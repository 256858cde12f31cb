"""A TCP proxy that simulates network faults, for links to etcd, between controllers, or of agents.

It loses, delays or refuses bytes, but never changes them.

    async with TcpProxy("127.0.0.1", port) as link:
        dial(link.endpoint)
        link.swallow_replies()   # requests arrive, their answers are lost
        link.heal()              # connections that lost bytes are reset, new ones work
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import socket
from collections.abc import Iterator
from typing import Self

#: Most bytes forwarded at once: a frame of a sync session, or several small calls.
CHUNK_BYTES = 64 * 1024

#: Number of pieces per second on a slow link.
SLOW_PIECES_PER_S = 20


class ProxyNotOpen(Exception):
    """The proxy does not listen yet; the caller must enter its context first."""


class Fault(enum.Enum):
    """The fault of the link."""

    NONE = enum.auto()
    CUT = enum.auto()
    STALLED = enum.auto()
    REPLIES_LOST = enum.auto()
    REQUESTS_LOST = enum.auto()


class _Connection:
    """Two sockets, and the two tasks that forward bytes between them."""

    def __init__(self) -> None:
        self.writers: list[asyncio.StreamWriter] = []
        self.lost_bytes = False

    def reset(self) -> None:
        for writer in self.writers:
            writer.transport.abort()


class TcpProxy:
    """Listens on a free loopback port and forwards to one target."""

    def __init__(self, target_host: str, target_port: int) -> None:
        self._target = (target_host, target_port)
        self._server: asyncio.Server | None = None
        self._fault = Fault.NONE
        self._bytes_per_s: int | None = None
        self._delay_s = 0.0
        self._flowing = asyncio.Event()
        self._flowing.set()
        self._connections: set[_Connection] = set()
        #: Bytes that may still go to the target before the link stalls; None: no limit.
        self._bytes_left: int | None = None
        self._serving: set[asyncio.Task[None]] = set()
        #: Total number of bytes lost.
        self.swallowed_bytes = 0
        #: Total number of bytes that the target sent, and that were not lost.
        self.reply_bytes = 0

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
        """The port on which it listens. Raises `ProxyNotOpen`."""
        port: int = self._listening().sockets[0].getsockname()[1]
        return port

    @property
    def endpoint(self) -> str:
        """The address to dial instead of the target's, HOST:PORT. Raises `ProxyNotOpen`."""
        return f"127.0.0.1:{self.port}"

    @property
    def clients(self) -> list[socket.socket]:
        """The sockets of all clients that are connected."""
        return [each.writers[0].get_extra_info("socket") for each in self._connections]

    @property
    def connections(self) -> int:
        """Number of open connections."""
        return len(self._connections)

    def cut(self) -> None:
        """Reset all connections, and every new one."""
        self._set(Fault.CUT)
        for connection in self._connections:
            connection.reset()

    def reset_connections(self) -> None:
        """Reset all connections; new ones work."""
        for connection in self._connections:
            connection.reset()

    def slow(self, bytes_per_s: int) -> None:
        """Limit each direction of each connection to `bytes_per_s`, starting with the next bytes."""
        self._bytes_per_s = bytes_per_s

    def delay(self, round_trip_s: float) -> None:
        """Hold each chunk for half of `round_trip_s`, in each direction."""
        self._delay_s = round_trip_s / 2

    def stall(self) -> None:
        """Hold all bytes in both directions, without losing any."""
        self._set(Fault.STALLED)

    def stall_after(self, request_bytes: int) -> None:
        """Work until `request_bytes` were sent to the target (at most one chunk more); then hold all bytes."""
        self.heal()
        self._bytes_left = request_bytes

    def swallow_replies(self) -> None:
        """Lose the target's answers; requests still arrive."""
        self._set(Fault.REPLIES_LOST)

    def swallow_requests(self) -> None:
        """Lose the requests to the target."""
        self._set(Fault.REQUESTS_LOST)

    def heal(self) -> None:
        """Work again, at full speed. Connections that lost bytes are reset, because their streams are broken."""
        self._bytes_per_s, self._delay_s = None, 0.0
        for connection in self._connections:
            if connection.lost_bytes:
                connection.reset()
        self._set(Fault.NONE)

    def _piece(self) -> int:
        if self._bytes_per_s is None:
            return CHUNK_BYTES
        return max(1, min(CHUNK_BYTES, self._bytes_per_s // SLOW_PIECES_PER_S))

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
            if self._fault is Fault.CUT:
                return
            try:
                target_reader, target_writer = await asyncio.open_connection(*self._target)
            except OSError:
                return
            connection.writers.append(target_writer)
            await asyncio.gather(
                self._carry(connection, reader, target_writer, Fault.REQUESTS_LOST),
                self._carry(connection, target_reader, writer, Fault.REPLIES_LOST),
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
        self,
        connection: _Connection,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        loss: Fault,
    ) -> None:
        with contextlib.suppress(OSError):
            while chunk := await reader.read(self._piece()):
                if self._bytes_per_s is not None:
                    await asyncio.sleep(len(chunk) / self._bytes_per_s)
                if self._delay_s:
                    await asyncio.sleep(self._delay_s)
                await self._flowing.wait()
                if self._fault is loss:
                    connection.lost_bytes = True
                    self.swallowed_bytes += len(chunk)
                    continue
                writer.write(chunk)
                await writer.drain()
                if loss is Fault.REPLIES_LOST:
                    self.reply_bytes += len(chunk)
                elif self._bytes_left is not None:
                    self._bytes_left -= len(chunk)
                    if self._bytes_left <= 0:
                        self.stall()
        # When one side ends, the other ends, too: half-open connections are not simulated.
        connection.reset()
