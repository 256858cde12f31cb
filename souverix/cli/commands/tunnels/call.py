"""The caller's end of a tunnel, over the blocking client."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
from itertools import chain
from queue import SimpleQueue
from typing import Any

from souverix.client import Client
from souverix.client.errors import ClientError
from souverix.tunnels.endpoint import Endpoint, Local
from souverix.tunnels.frames import TunnelError
from souverix.v1.tunnel_pb2 import TunnelFrame

#: Most frames that wait for gRPC. Grants are no limit, because a node can grant any amount.
MAX_WAITING_FRAMES = 8


class Tunnel:
    """One call of `TunnelService`. `first` is its first request."""

    def __init__(self, client: Client, first: Any) -> None:
        self._first = first
        self._outgoing = SimpleQueue[TunnelFrame | None]()
        self._replies: Iterator[Any] = client.stream(self._requests)
        self._reader = ThreadPoolExecutor(1)
        self._has_eof = self._has_sent_eof = self._is_over = False
        self._has_room = asyncio.Event()

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        """Waits until the node has answered. The call ends with the block. Raises `Refused`."""
        self._loop = asyncio.get_running_loop()
        self._next = self._read()
        try:
            await self._next
            yield
        finally:
            self._next.cancel()
            self._outgoing.put(None)
            self._reader.shutdown(wait=False)

    async def run(self, local: Local) -> None:
        """Returns when the node has confirmed that all bytes have passed. Raises `ClientError`, and local errors."""
        async with self.opened():
            try:
                await Endpoint(self, local).run()
            except TunnelError as error:
                raise ClientError(f"the tunnel to {self._first.node} is broken: {error}") from error
            while await self._next is not None:
                self._next = self._read()

    async def receive(self) -> TunnelFrame:
        """Returns the next frame. Raises `Refused` and `TunnelError`."""
        reply = await asyncio.shield(self._next)
        if reply is None:
            if self._has_eof and self._has_sent_eof:
                self._is_over = True  # Nobody takes the last grants.
                self._has_room.set()
                await asyncio.Event().wait()  # What has arrived is still being written.
            raise TunnelError("it has ended before its last byte")
        self._next = self._read()
        frame: TunnelFrame = reply.frame
        self._has_eof |= frame.eof
        return frame

    async def send(self, frame: TunnelFrame) -> None:
        """Queues a frame, once there is room."""
        while self._outgoing.qsize() >= MAX_WAITING_FRAMES and not self._is_over:
            self._has_room.clear()
            await self._has_room.wait()
        self._has_sent_eof |= frame.eof
        self._outgoing.put(frame)

    def _read(self) -> asyncio.Future[Any]:
        run = copy_context().run  # It has the reason for the audit log.
        return asyncio.wrap_future(self._reader.submit(run, lambda: next(self._replies, None)))

    def _requests(self) -> Iterator[Any]:
        """Each replica that is tried gets its own queue, so that an earlier call takes no frames."""
        self._outgoing.put(None)
        self._outgoing = SimpleQueue()
        return chain([self._first], map(self._take, iter(self._outgoing.get, None)))

    def _take(self, frame: TunnelFrame) -> Any:
        """Runs in a thread of gRPC, which may outlive the loop."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._has_room.set)
        return type(self._first)(frame=frame)
