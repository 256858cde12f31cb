"""What a controller and a relay do for a tunnel: they pass frames on, and hold only a few."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass
from typing import Any, TypeVar

import grpc.aio
from google.protobuf.message import DecodeError
from grpc import StatusCode

from souverix.dial.limits import STALL_TIMEOUT_S
from souverix.tasks import first_done
from souverix.tunnels.frames import Stream, TunnelError
from souverix.v1.tunnel_pb2 import TunnelFrame

T = TypeVar("T")

#: Most tunnels through one controller or relay. Each has two connections, and may hold a window.
MAX_TUNNELS = 128


async def first_of(requests: AsyncIterator[T]) -> T:
    """Returns the first message of a call. Raises `TunnelError` if none comes."""
    try:
        async with asyncio.timeout(STALL_TIMEOUT_S):
            return await anext(requests)
    except (TimeoutError, StopAsyncIteration) as error:
        raise TunnelError("the call names no node", StatusCode.INVALID_ARGUMENT) from error


class ServedStream:
    """The frames of a call that this process serves. `lost` is the error's message if the caller goes away."""

    def __init__(self, requests: AsyncIterator[Any], lost: str) -> None:
        self._requests, self._lost = requests, lost
        self._outgoing = asyncio.Queue[TunnelFrame | None]()
        self._room = asyncio.Semaphore(2)
        self._is_over = asyncio.Event()

    async def receive(self) -> TunnelFrame:
        """Returns the next frame. Raises `TunnelError`."""
        try:
            frame: TunnelFrame = (await anext(self._requests)).frame
        except (StopAsyncIteration, grpc.aio.BaseError, DecodeError) as error:
            raise TunnelError(self._lost) from error
        return frame

    async def send(self, frame: TunnelFrame) -> None:
        """Queues a frame for `responses`, once there is room."""
        await self._room.acquire()
        self._outgoing.put_nowait(frame)

    def close(self) -> None:
        """Ends `responses` after the frames that wait."""
        self._outgoing.put_nowait(None)

    async def responses(self, response: Callable[..., T]) -> AsyncGenerator[T, None]:
        """Yields the call's responses, of the type `response`."""
        try:
            while (frame := await self._outgoing.get()) is not None:
                self._room.release()
                yield response(frame=frame) if frame.WhichOneof("kind") else response()
        finally:
            self._is_over.set()

    async def watch(self) -> None:
        """Raises `TunnelError` when the call has ended, for example with the caller's certificate."""
        await self._is_over.wait()
        raise TunnelError(self._lost)


@dataclass(slots=True)
class Hop:
    """One tunnel's way through this process, and what it has carried."""

    to_node_bytes: int = 0
    from_node_bytes: int = 0

    async def run(self, above: Stream, below: ServedStream) -> None:
        """Accepts the call from below, and returns when the node says that all has passed. Raises `TunnelError`."""
        await below.send(TunnelFrame())
        await first_done(self._up(above, below), self._down(above, below), below.watch())

    async def _up(self, above: Stream, below: Stream) -> None:
        while not (frame := await below.receive()).HasField("end"):
            self.from_node_bytes += len(frame.data)
            await above.send(frame)
        if frame.end.status_code:
            raise TunnelError.of(frame.end)

    async def _down(self, above: Stream, below: Stream) -> None:
        while True:
            frame = await above.receive()
            self.to_node_bytes += len(frame.data)
            await below.send(frame)
