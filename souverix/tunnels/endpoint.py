"""One end of a tunnel, on the node or the client. The ends use window-based flow control, as payload downloads do."""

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
from souverix.tunnels.frames import TunnelError, TunnelStream
from souverix.v1.tunnel_pb2 import TunnelFrame, TunnelGrant

#: Maximum bytes in flight per direction, which also limits the total buffered across all hops.
MAX_WINDOW_BYTES = READ_AHEAD_BYTES

_UNKNOWN_SIZE_BYTES = 2**64


class LocalIO(NamedTuple):
    """An endpoint's local source and sink. For both, an empty bytes object means end of stream."""

    read: Callable[[], Awaitable[bytes]]
    write: Callable[[bytes], Awaitable[None]]


@contextmanager
def local_socket(connection: socket.socket) -> Iterator[LocalIO]:
    """Wraps a TCP socket as a tunnel's local side and closes it on exit. On an error or crash, its peer gets
    a reset.
    """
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
        yield LocalIO(partial(loop.sock_recv, connection, CHUNK_BYTES), write)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 0, 0))


class Endpoint:
    """Copies bytes between a tunnel and its local side."""

    def __init__(self, stream: TunnelStream, local: LocalIO) -> None:
        self._stream, self._local = stream, local
        self._window = ReceiveWindow(0, STALL_TIMEOUT_S, 0, time.monotonic(), MAX_WINDOW_BYTES)
        self._grant = TunnelGrant()
        self._write_buffer = bytearray()
        self._has_eof = False
        self._granted, self._data_arrived = asyncio.Event(), asyncio.Event()

    async def run(self) -> None:
        """Runs until both directions are closed. Raises `TunnelError` and any error from the local side."""
        both_done = asyncio.Barrier(2)

        async def run_direction(copy: Callable[[], Coroutine[Any, Any, None]]) -> None:
            await copy()
            await both_done.wait()

        await self._send_grant()
        await first_done(run_direction(self._send), run_direction(self._write), self._receive())

    async def _receive(self) -> None:
        """Reads frames without blocking on the local side, so that window grants never queue behind data."""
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
                raise TunnelError("the tunnel peer exceeded its flow control window")
            if not received_bytes:
                self._window.record_progress(0, _UNKNOWN_SIZE_BYTES, time.monotonic())
            self._write_buffer += data
            self._has_eof |= frame.eof
            self._data_arrived.set()

    async def _write(self) -> None:
        written_bytes = 0
        while self._write_buffer or not self._has_eof:
            if not self._write_buffer:
                self._data_arrived.clear()
                await self._data_arrived.wait()
                continue
            data, self._write_buffer = bytes(self._write_buffer), bytearray()
            await self._local.write(data)
            written_bytes += len(data)
            if self._window.record_progress(written_bytes, _UNKNOWN_SIZE_BYTES, time.monotonic()):
                await self._send_grant()
        await self._local.write(b"")

    async def _send_grant(self) -> None:
        next_grant = self._window.grant()
        grant = TunnelGrant(total_bytes=next_grant.end, chunk_bytes=next_grant.chunk_bytes)
        await self._stream.send(TunnelFrame(grant=grant))

    async def _send(self) -> None:
        await self._granted.wait()
        await self._stream.send(TunnelFrame(data=b""))  # Lets the peer measure the RTT.
        sent_bytes = 0
        while data := await self._local.read():
            offset = 0
            while offset < len(data):
                while (available_bytes := self._grant.total_bytes - sent_bytes - offset) <= 0:
                    self._granted.clear()
                    await self._granted.wait()
                chunk_bytes = max(self._grant.chunk_bytes, MIN_CHUNK_BYTES)
                chunk = data[offset : offset + min(available_bytes, chunk_bytes, CHUNK_BYTES)]
                await self._stream.send(TunnelFrame(data=chunk))
                offset += len(chunk)
            sent_bytes += offset
        await self._stream.send(TunnelFrame(eof=True))
