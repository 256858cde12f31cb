"""Forwards tunnel frames through a controller or relay, with minimal buffering."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass
from typing import Any

import grpc.aio
from google.protobuf.message import DecodeError
from grpc import StatusCode

from souverix.dial.limits import STALL_TIMEOUT_S
from souverix.tasks import first_done
from souverix.tunnels.frames import TunnelError, TunnelStream
from souverix.v1.tunnel_pb2 import TunnelFrame

#: Maximum number of tunnels per controller or relay. Each uses two connections and may buffer a full window.
MAX_TUNNELS = 128


async def read_first_request[T](requests: AsyncIterator[T]) -> T:
    """Returns an RPC's first request. Raises `TunnelError` if none arrives in time."""
    try:
        async with asyncio.timeout(STALL_TIMEOUT_S):
            return await anext(requests)
    except (TimeoutError, StopAsyncIteration) as error:
        raise TunnelError("no initial tunnel request was received", StatusCode.INVALID_ARGUMENT) from error


class ServedStream:
    """The server side of a tunnel RPC. `disconnect_message` is the error to report if the client disconnects."""

    def __init__(self, requests: AsyncIterator[Any], disconnect_message: str) -> None:
        self._requests, self._disconnect_message = requests, disconnect_message
        self._outgoing_frames = asyncio.Queue[TunnelFrame | None]()
        self._buffer_slots = asyncio.Semaphore(2)
        self._closed = asyncio.Event()

    async def receive(self) -> TunnelFrame:
        """Returns the next frame. Raises `TunnelError`."""
        try:
            frame: TunnelFrame = (await anext(self._requests)).frame
        except (StopAsyncIteration, grpc.aio.BaseError, DecodeError) as error:
            raise TunnelError(self._disconnect_message) from error
        return frame

    async def send(self, frame: TunnelFrame) -> None:
        """Queues a frame for `responses`, waiting for buffer space if necessary."""
        await self._buffer_slots.acquire()
        self._outgoing_frames.put_nowait(frame)

    def close(self) -> None:
        """Ends `responses` after the queued frames."""
        self._outgoing_frames.put_nowait(None)

    async def responses[T](self, response: Callable[..., T]) -> AsyncGenerator[T]:
        """Yields the queued frames, wrapped in the `response` message type."""
        try:
            while (frame := await self._outgoing_frames.get()) is not None:
                self._buffer_slots.release()
                yield response(frame=frame) if frame.WhichOneof("kind") else response()
        finally:
            self._closed.set()

    async def watch(self) -> None:
        """Raises `TunnelError` when the RPC ends, for example because the client's certificate is no longer valid."""
        await self._closed.wait()
        raise TunnelError(self._disconnect_message)


@dataclass(slots=True)
class Hop:
    """Forwards one tunnel through this process, and counts the bytes in each direction."""

    to_node_bytes: int = 0
    from_node_bytes: int = 0

    async def run(self, upstream: TunnelStream, downstream: ServedStream) -> None:
        """Accepts the downstream RPC and forwards frames until the node closes the tunnel. Raises `TunnelError`."""
        await downstream.send(TunnelFrame())
        await first_done(
            self._copy_upstream(upstream, downstream), self._copy_downstream(upstream, downstream), downstream.watch()
        )

    async def _copy_upstream(self, upstream: TunnelStream, downstream: TunnelStream) -> None:
        while not (frame := await downstream.receive()).HasField("end"):
            self.from_node_bytes += len(frame.data)
            await upstream.send(frame)
        if frame.end.status_code:
            raise TunnelError.from_proto(frame.end)

    async def _copy_downstream(self, upstream: TunnelStream, downstream: TunnelStream) -> None:
        while True:
            frame = await upstream.receive()
            self.to_node_bytes += len(frame.data)
            await downstream.send(frame)
