"""Carries connections of machines without a valid certificate to the controller's enrollment listener.

The relay copies bytes. TLS runs from the machine to the controller, so the relay sees no token, cannot answer in the
controller's place, and needs no valid certificate itself. Callers are not authenticated, so all limits are fixed.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence

import grpc

from souverix.agent.v1 import join_pb2, join_pb2_grpc
from souverix.dial.attempts import open_socket
from souverix.dial.dialer import Connection, Dialer
from souverix.dial.limits import CONNECT_TIMEOUT_S
from souverix.dial.proxies import split_host_port
from souverix.dial.routes import Route
from souverix.join.listener import CALL_TIMEOUT_S, OPTIONS, format_rpc_error
from souverix.node.errors import AddressUnavailable
from souverix.node.logs import EventLog
from souverix.settings.addresses import NOT_BOUND
from souverix.tasks import first_done, spawn
from souverix.trust.channels import ClientTls

MAX_CARRIED = 8
"""Most connections that are carried at once. A few kilobytes each leave a thin uplink to the nodes that are linked."""

MAX_CARRIED_OF_HOST = 2
"""The same for one machine, so that it cannot take all places."""

MAX_OPEN = 1024
"""Most connections that are open, carried or not. One more closes the oldest that is not carried."""

MAX_BYTES = 128 * 1024
"""Most bytes in each direction of a connection: several times a handshake and the largest request."""

MAX_HELLO_BYTES = 17 * 1024
"""Most bytes that are kept for a caller that waits. Until it gets an answer, it has only one record of TLS to send."""

MAX_AGE_S = 3 * CONNECT_TIMEOUT_S
"""Longest life of a connection: its wait for a place, the handshake, and two calls."""

LEADER_TTL_S = 60.0
"""How long the relay relies on which replica is the leader. It cannot read a standby's refusals."""

RETRY_S = 2.0
"""How long callers are turned away after no leader was found."""


class Places:
    """Gives the next free place to the newest caller.

    After an outage, a whole site asks at once. In the order of arrival, each caller would have waited so long that it
    gives up during its turn.
    """

    def __init__(self) -> None:
        self._held: Counter[str] = Counter()
        self._waiting: dict[asyncio.Event, str] = {}

    @contextlib.asynccontextmanager
    async def request(self, host: str) -> AsyncIterator[asyncio.Event]:
        """Yields an event that is set when the caller has a place. The end of the block gives it up."""
        granted = asyncio.Event()
        self._waiting[granted] = host
        self._grant()
        try:
            yield granted
        finally:
            if self._waiting.pop(granted, None) is None:
                self._held -= Counter([host])
                self._grant()

    def _grant(self) -> None:
        for granted, host in reversed(list(self._waiting.items())):
            if self._held.total() == MAX_CARRIED:
                return
            if self._held[host] < MAX_CARRIED_OF_HOST:
                self._held[host] += 1
                del self._waiting[granted]
                granted.set()


class EnrollmentTunnel:
    """Carries connections to the leader among `listeners`. `tls` returns the settings to dial the controller."""

    def __init__(self, relay: str, listeners: Sequence[str], tls: Callable[[], ClientTls]) -> None:
        self._listeners = listeners
        self._tls = tls
        self._log = EventLog(relay)
        self._places = Places()
        #: The open connections, the oldest first, and whether they are carried.
        self._open: dict[asyncio.Task[None], bool] = {}
        self._leader: Route | None = None
        self._leader_until_s = -math.inf
        self._search = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def listening(self, address: str) -> AsyncIterator[None]:
        """Accepts connections within the block. Raises AddressUnavailable."""
        try:
            server = await asyncio.start_server(self._accept, *split_host_port(address))
        except OSError as error:
            raise AddressUnavailable(f"enrollment_listen {address} {NOT_BOUND}") from error
        try:
            yield
        finally:
            server.close()
            for task in self._open:
                task.cancel()
            await asyncio.gather(*self._open, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._open) >= MAX_OPEN:
            oldest = next(task for task, is_carried in self._open.items() if not is_carried)
            del self._open[oldest]
            oldest.cancel()
        host = (writer.get_extra_info("peername") or ("",))[0]
        task = spawn(self._serve(host, reader, writer), on_failure=None)
        self._open[task] = False
        task.add_done_callback(lambda _: self._open.pop(task, None))
        task.add_done_callback(lambda _: writer.close())

    async def _serve(
        self, host: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with contextlib.suppress(OSError):  # Also the time limit.
            async with asyncio.timeout(MAX_AGE_S):
                hello = bytearray(await reader.read(MAX_HELLO_BYTES))
                if not hello:
                    return
                async with self._places.request(host) as granted:
                    if await first_done(_read_until_closed(reader, hello), granted.wait()):
                        await self._carry(hello, reader, writer)

    async def _carry(
        self, hello: bytearray, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Raises `OSError`."""
        if task := asyncio.current_task():
            self._open[task] = True
        route = await self._find_leader()
        if route is None:
            return
        try:
            far_reader, far_writer = await asyncio.open_connection(sock=await open_socket(route))
        except OSError as error:
            self._leader_until_s = -math.inf
            self._log.warning("enrollment_not_carried", cause=f"{route}: {error}")
            return
        try:
            far_writer.write(hello)
            await first_done(_copy(reader, far_writer), _copy(far_reader, writer))
        finally:
            far_writer.close()

    async def _find_leader(self) -> Route | None:
        """Returns the route to the leader's listener, or None if none answers."""

        async def probe(connection: Connection) -> Route:
            # Only the leader gives out a nonce, and it keeps nothing of it.
            stub = join_pb2_grpc.JoinServiceStub(connection.channel)
            await stub.BeginRecovery(join_pb2.BeginRecoveryRequest(), timeout=CALL_TIMEOUT_S)
            return connection.route

        async with self._search:
            if time.monotonic() > self._leader_until_s:
                own = self._tls()
                try:
                    async with Dialer(OPTIONS) as dialer:
                        anonymous = ClientTls(own.roots_pem, own.server_name)
                        self._leader = await dialer.ask(self._listeners, anonymous, probe)
                except grpc.aio.AioRpcError as error:
                    self._leader = None
                    self._log.warning("enrollment_not_carried", cause=format_rpc_error(error))
                self._leader_until_s = time.monotonic() + (
                    LEADER_TTL_S if self._leader else RETRY_S
                )
            return self._leader


async def _read_until_closed(reader: asyncio.StreamReader, received: bytearray) -> bool:
    """Returns False once a waiting caller has left, or has sent too much."""
    while data := await reader.read(MAX_HELLO_BYTES - len(received)):
        received += data
    return False


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    left_bytes = MAX_BYTES
    while data := await reader.read(left_bytes):
        left_bytes -= len(data)
        writer.write(data)
        await writer.drain()
