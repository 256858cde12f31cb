"""The client end of a tunnel, which adapts the blocking gRPC client to asyncio."""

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
from souverix.tunnels.endpoint import Endpoint, LocalIO
from souverix.tunnels.frames import TunnelError
from souverix.v1.tunnel_pb2 import TunnelFrame

#: The send queue limit. Flow control alone does not bound the queue, because a node can grant any amount of credit.
MAX_WAITING_FRAMES = 8


class Tunnel:
    """A single `TunnelService` RPC. `first_request` opens the tunnel."""

    def __init__(self, client: Client, first_request: Any) -> None:
        self._first_request = first_request
        self._outgoing = SimpleQueue[TunnelFrame | None]()
        self._replies: Iterator[Any] = client.stream(self._start_request_stream)
        self._reader = ThreadPoolExecutor(1)
        self._has_eof = self._has_sent_eof = self._is_closed = False
        self._has_capacity = asyncio.Event()

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[None]:
        """Opens the tunnel and waits for the node's first response. Closes the tunnel on exit. Raises `ApiError`."""
        self._loop = asyncio.get_running_loop()
        self._next_reply = self._read_next_reply()
        try:
            await self._next_reply
            yield
        finally:
            self._next_reply.cancel()
            self._outgoing.put(None)
            self._reader.shutdown(wait=False)

    async def run(self, local: LocalIO) -> None:
        """Relays data until the node confirms the transfer. Raises `ClientError`, and propagates errors from
        `local`.
        """
        async with self.connect():
            try:
                await Endpoint(self, local).run()
            except TunnelError as error:
                raise ClientError(f"the tunnel to {self._first_request.node} failed: {error}") from error
            while await self._next_reply is not None:
                self._next_reply = self._read_next_reply()

    async def receive(self) -> TunnelFrame:
        """Returns the next frame. Raises `ApiError` and `TunnelError`."""
        reply = await asyncio.shield(self._next_reply)
        if reply is None:
            if self._has_eof and self._has_sent_eof:
                self._is_closed = True  # The queue is no longer drained, so unblock `send`.
                self._has_capacity.set()
                # Block until this task is cancelled, so that received data can be flushed.
                await asyncio.Event().wait()
            raise TunnelError("the stream closed before all data was transferred")
        self._next_reply = self._read_next_reply()
        frame: TunnelFrame = reply.frame
        self._has_eof |= frame.eof
        return frame

    async def send(self, frame: TunnelFrame) -> None:
        """Queues a frame, waiting while the send queue is full."""
        while self._outgoing.qsize() >= MAX_WAITING_FRAMES and not self._is_closed:
            self._has_capacity.clear()
            await self._has_capacity.wait()
        self._has_sent_eof |= frame.eof
        self._outgoing.put(frame)

    def _read_next_reply(self) -> asyncio.Future[Any]:
        run = copy_context().run  # The context carries the reason for the audit log.
        return asyncio.wrap_future(self._reader.submit(run, lambda: next(self._replies, None)))

    def _start_request_stream(self) -> Iterator[Any]:
        """Returns the request stream for one attempt, with a new queue so that earlier attempts cannot consume
        frames.
        """
        self._outgoing.put(None)
        self._outgoing = SimpleQueue()
        return chain([self._first_request], map(self._wrap_frame, iter(self._outgoing.get, None)))

    def _wrap_frame(self, frame: TunnelFrame) -> Any:
        """Wraps a dequeued frame in a request and wakes `send`. Runs in a gRPC thread that may outlive the
        event loop.
        """
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._has_capacity.set)
        return type(self._first_request)(frame=frame)
