"""How simulated nodes reach their controller: by streams on shared connections, or through simulated relays.

Both use the real protocols.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import grpc
import grpc.aio

from souverix.agent.v1 import nodelink_pb2, nodelink_pb2_grpc
from souverix.node.clock import Clock
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.connection import CHANNEL_OPTIONS, Call
from souverix.node.link.dialling import DialPlan
from souverix.node.relay.session import AgentStream, RelaySession, RelaySessionFull
from souverix.node.relay.upstream import Upstream
from souverix.trust.channels import open_channel

STREAMS_PER_CONNECTION = 500
"""Streams on one connection: far below a controller's limit, and still few connections."""


class ClosedCall:
    """A stream to an address where nobody answers."""

    async def read(self) -> object:
        """Returns the end of the stream."""
        return grpc.aio.EOF

    async def write(self, request: nodelink_pb2.ConnectRequest) -> None:
        """Raises asyncio.InvalidStateError."""
        raise asyncio.InvalidStateError("nobody answers")

    async def done_writing(self) -> None:
        """Does nothing."""

    def cancel(self) -> None:
        """Does nothing."""


class SharedConnections:
    """Streams of many nodes on few connections."""

    def __init__(self, nodes: int, certificate: AgentCertificate | None = None) -> None:
        self._certificate = certificate
        self._connections = -(-nodes // STREAMS_PER_CONNECTION)
        self._channels: dict[tuple[str, bytes | None], list[grpc.aio.Channel]] = {}
        self._counter = itertools.count()

    @asynccontextmanager
    async def dial(self, address: str) -> AsyncIterator[Call]:
        """Opens a stream to an address."""
        tls = self._certificate.agent_tls() if self._certificate else None
        # A renewed certificate gets its own connections; existing streams continue on the old ones.
        channel_key = (address, tls.chain_pem if tls else None)
        channels = self._channels.get(channel_key)
        if channels is None:
            channels = [
                open_channel(address, CHANNEL_OPTIONS, tls) for _ in range(self._connections)
            ]
            self._channels[channel_key] = channels
        channel = channels[next(self._counter) % len(channels)]
        call: Call = nodelink_pb2_grpc.NodeLinkServiceStub(channel).Connect()
        try:
            yield call
        finally:
            call.cancel()

    async def close(self) -> None:
        """Closes all connections."""
        for channel in itertools.chain.from_iterable(self._channels.values()):
            await channel.close()


class RelayedCall:
    """One node's stream through a relay in this process."""

    def __init__(self, upstream: Upstream, session: RelaySession) -> None:
        self._upstream = upstream
        self._session = session
        self._stream = AgentStream()
        self._frames = self._stream.frames()
        self._index: int | None = None

    async def read(self) -> object:
        """The next frame, or grpc.aio.EOF."""
        try:
            return await anext(self._frames)
        except StopAsyncIteration:
            return grpc.aio.EOF

    async def write(self, request: nodelink_pb2.ConnectRequest) -> None:
        """Sends a frame; the first is the hello.

        Raises `asyncio.InvalidStateError` if the stream has ended or the relay is full.
        """
        if self._stream.is_over:
            raise asyncio.InvalidStateError("the stream is over")
        await self._upstream.wait_for_room()
        if self._index is None:
            try:
                self._index = self._session.open(self._stream, request)
            except RelaySessionFull as full:
                self._stream.ended()
                raise asyncio.InvalidStateError(str(full)) from full
        else:
            self._session.send(self._index, request)

    async def done_writing(self) -> None:
        """Closes the stream."""
        self.cancel()

    def cancel(self) -> None:
        """Closes the stream."""
        if self._index is not None:
            self._session.close(self._index)


class SimulatedRelay:
    """A relay in this process. It carries simulated nodes that have no sockets of their own."""

    def __init__(
        self,
        relay: str,
        controllers: Sequence[str],
        clock: Clock,
        chance: Callable[[], float],
        certificate: AgentCertificate | None = None,
    ) -> None:
        self._upstream = Upstream(
            relay,
            f"simulated-{relay}",
            DialPlan(controllers, chance),
            clock,
            lambda: None,
            certificate,
        )

    async def run(self, stop: asyncio.Event) -> None:
        """Keeps the session open until `stop` is set."""
        await self._upstream.run(stop)

    @asynccontextmanager
    async def dial(self, address: str) -> AsyncIterator[Call]:
        """Opens a stream through the relay; `address` is ignored."""
        session = self._upstream.session
        call: Call = ClosedCall() if session is None else RelayedCall(self._upstream, session)
        try:
            yield call
        finally:
            call.cancel()
