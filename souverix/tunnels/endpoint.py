"""One end of a tunnel: the node, or the caller. The two ends grant each other a window, as for payloads."""

from __future__ import annotations

import asyncio
import socket
import struct
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from souverix.dial.limits import READ_AHEAD_BYTES, STALL_TIMEOUT_S
from souverix.payloads.files import CHUNK_BYTES, MIN_CHUNK_BYTES
from souverix.payloads.pacing import ReceiveWindow
from souverix.tasks import first_done
from souverix.tunnels.frames import Stream, TunnelError
from souverix.v1.tunnel_pb2 import TunnelFrame, TunnelGrant

#: Most bytes under way in one direction, and so in the memory of all hops together.
MAX_WINDOW_BYTES = READ_AHEAD_BYTES

_UNKNOWN_SIZE_BYTES = 2**64


class Local(NamedTuple):
    """Where an end gets its bytes, and where it puts those that arrive. In both, empty bytes are the end."""

    read: Callable[[], Awaitable[bytes]]
    write: Callable[[bytes], Awaitable[None]]


@contextmanager
def local_socket(connection: socket.socket) -> Iterator[Local]:
    """Yields a TCP socket as an end, and closes it. After an error or a crash, its peer gets a reset."""
    loop = asyncio.get_running_loop()

    async def write(data: bytes) -> None:
        if data:
            await loop.sock_sendall(connection, data)
        else:
            connection.shutdown(socket.SHUT_WR)

    with connection:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        yield Local(partial(loop.sock_recv, connection, CHUNK_BYTES), write)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 0, 0))


class Endpoint:
    """Copies bytes between a tunnel and what is local."""

    def __init__(self, stream: Stream, local: Local) -> None:
        self._stream, self._local = stream, local
        self._window = ReceiveWindow(0, STALL_TIMEOUT_S, 0, time.monotonic(), MAX_WINDOW_BYTES)
        self._grant = TunnelGrant()
        self._unwritten = bytearray()
        self._has_eof = False
        self._granted, self._arrived = asyncio.Event(), asyncio.Event()

    async def run(self) -> None:
        """Returns when both directions have ended. Raises `TunnelError`, and the errors of what is local."""
        both = asyncio.Barrier(2)

        async def direction(copy: Callable[[], Coroutine[Any, Any, None]]) -> None:
            await copy()
            await both.wait()

        await self._send_grant()
        await first_done(direction(self._send), direction(self._write), self._receive())

    async def _receive(self) -> None:
        """Never waits for what is local: a grant must not be stuck behind bytes."""
        received_bytes = 0
        while True:
            frame = await self._stream.receive()
            if frame.HasField("grant"):
                self._grant = frame.grant
                self._granted.set()
                continue
            data = frame.data
            received_bytes += len(data)
            if received_bytes > self._window.end:
                raise TunnelError("the other end has sent more than it was granted")
            if not received_bytes:
                self._window.arrived(0, _UNKNOWN_SIZE_BYTES, time.monotonic())
            self._unwritten += data
            self._has_eof |= frame.eof
            self._arrived.set()

    async def _write(self) -> None:
        written_bytes = 0
        while self._unwritten or not self._has_eof:
            if not self._unwritten:
                self._arrived.clear()
                await self._arrived.wait()
                continue
            data, self._unwritten = bytes(self._unwritten), bytearray()
            await self._local.write(data)
            written_bytes += len(data)
            if self._window.arrived(written_bytes, _UNKNOWN_SIZE_BYTES, time.monotonic()):
                await self._send_grant()
        await self._local.write(b"")

    async def _send_grant(self) -> None:
        due = self._window.grant()
        grant = TunnelGrant(total_bytes=due.end, chunk_bytes=due.chunk_bytes)
        await self._stream.send(TunnelFrame(grant=grant))

    async def _send(self) -> None:
        await self._granted.wait()
        await self._stream.send(TunnelFrame(data=b""))  # The other end measures the round trip.
        sent_bytes = 0
        while data := await self._local.read():
            at = 0
            while at < len(data):
                while (room_bytes := self._grant.total_bytes - sent_bytes - at) <= 0:
                    self._granted.clear()
                    await self._granted.wait()
                chunk_bytes = max(self._grant.chunk_bytes, MIN_CHUNK_BYTES)
                piece = data[at : at + min(room_bytes, chunk_bytes, CHUNK_BYTES)]
                await self._stream.send(TunnelFrame(data=piece))
                at += len(piece)
            sent_bytes += at
        await self._stream.send(TunnelFrame(eof=True))
