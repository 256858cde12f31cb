"""Connects simulated nodes to their controller, over shared connections or through simulated relays.

Both transports use the real protocols.
"""

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import grpc
import grpc.aio

from souverix.agent.v1 import nodelink_pb2
from souverix.dial.dialer import Connection, Dialer
from souverix.node.clock import Clock
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.connection import CHANNEL_OPTIONS, LinkCall, open_stream
from souverix.node.link.dialled_call import DialledCall
from souverix.node.link.dialling import DialPlan
from souverix.node.relay.session import AgentStream, RelaySession, RelaySessionFull
from souverix.node.relay.upstream import Upstream
from souverix.trust.channels import ClientTls

STREAMS_PER_CONNECTION = 500
"""Well below the controller's stream limit, while keeping the number of connections small."""


class ClosedCall:
    """A stream to an unreachable server."""

    async def read(self) -> object:
        """Returns EOF."""
        return grpc.aio.EOF

    async def write(self, request: nodelink_pb2.ConnectRequest) -> None:
        """Raises asyncio.InvalidStateError."""
        raise asyncio.InvalidStateError("the server is unreachable")

    async def done_writing(self) -> None:
        """Does nothing."""

    def cancel(self) -> None:
        """Does nothing."""


class SharedConnections:
    """Multiplexes many nodes' streams over a few connections."""

    def __init__(self, nodes: int, certificate: AgentCertificate | None = None) -> None:
        self._certificate = certificate
        self._slots = [_ConnectionSlot() for _ in range(-(-nodes // STREAMS_PER_CONNECTION))]
        self._counter = itertools.count()

    @asynccontextmanager
    async def dial(self, plan: DialPlan) -> AsyncIterator[LinkCall]:
        """Opens a stream to one of the plan's next addresses."""
        slot = self._slots[next(self._counter) % len(self._slots)]
        tls = self._certificate.agent_tls() if self._certificate else None
        call = DialledCall(plan, slot.dialer, slot.connection(plan.next().addresses, tls), open_stream)
        try:
            yield call
        finally:
            await call.close()
            if call.connection is not None:
                await slot.release(call.connection, keep=call.is_welcomed)

    async def close(self) -> None:
        """Cancels all connection attempts. Open connections close when their last stream ends."""
        for slot in self._slots:
            await slot.dialer.close()


class _ConnectionSlot:
    """Holds the connection for new streams. Existing streams stay on the connection that they were opened on."""

    def __init__(self) -> None:
        self.dialer = Dialer(CHANNEL_OPTIONS)
        self._lock = asyncio.Lock()
        self._current_connection: Connection | None = None
        self._tls: ClientTls | None = None
        self._stream_counts: Counter[Connection] = Counter()

    async def connection(self, addresses: Sequence[str], tls: ClientTls | None) -> Connection:
        """Returns the connection for a new stream. Raises `souverix.dial.dialer.Unreachable`."""
        async with self._lock:
            if self._current_connection is None or tls != self._tls:
                self._current_connection, self._tls = await self.dialer.open(addresses, tls), tls
            self._stream_counts[self._current_connection] += 1
            return self._current_connection

    async def release(self, connection: Connection, keep: bool) -> None:
        """Records that a stream has ended. Unless `keep` is true, new streams will use a new connection."""
        self._stream_counts[connection] -= 1
        is_unused = not self._stream_counts[connection]
        if connection is self._current_connection and (is_unused or not keep):
            self._current_connection = None
        if is_unused:
            del self._stream_counts[connection]
            await connection.close()


class RelayedCall:
    """A node's stream through an in-process relay."""

    def __init__(self, upstream: Upstream, session: RelaySession) -> None:
        self._upstream = upstream
        self._session = session
        self._stream = AgentStream()
        self._frames = self._stream.frames()
        self._index: int | None = None

    async def read(self) -> object:
        """Returns the next frame, or grpc.aio.EOF."""
        try:
            return await anext(self._frames)
        except StopAsyncIteration:
            return grpc.aio.EOF

    async def write(self, request: nodelink_pb2.ConnectRequest) -> None:
        """Sends a frame; the first is the hello.

        Raises `asyncio.InvalidStateError` if the stream has ended or the relay is full.
        """
        if self._stream.is_closed:
            raise asyncio.InvalidStateError("the stream has ended")
        await self._upstream.wait_for_capacity()
        if self._index is None:
            try:
                self._index = self._session.open(self._stream, request)
            except RelaySessionFull as error:
                self._stream.close()
                raise asyncio.InvalidStateError(str(error)) from error
        elif self._session.has_stream(self._index, self._stream):
            self._session.send(self._index, request)

    async def done_writing(self) -> None:
        """Closes the stream."""
        self.cancel()

    def cancel(self) -> None:
        """Closes the stream."""
        if self._index is not None and self._session.has_stream(self._index, self._stream):
            self._session.close(self._index)


class SimulatedRelay:
    """An in-process relay for simulated nodes, which then need no sockets of their own."""

    def __init__(
        self,
        relay: str,
        controllers: Sequence[str],
        clock: Clock,
        random_source: Callable[[], float],
        certificate: AgentCertificate | None = None,
    ) -> None:
        self._upstream = Upstream(
            relay, f"simulated-{relay}", DialPlan(controllers, random_source), clock, lambda: None, certificate
        )

    async def run(self, stop: asyncio.Event) -> None:
        """Keeps the session open until `stop` is set."""
        await self._upstream.run(stop)

    @asynccontextmanager
    async def dial(self, plan: DialPlan) -> AsyncIterator[LinkCall]:
        """Opens a stream through the relay; `plan` is ignored."""
        session = self._upstream.session
        call: LinkCall = ClosedCall() if session is None else RelayedCall(self._upstream, session)
        try:
            yield call
        finally:
            call.cancel()
