"""A TCP proxy to the controller's enrollment listener, for machines without a valid certificate.

TLS runs end to end between the machine and the controller, so the relay never sees a token, cannot impersonate the
controller, and needs no valid certificate itself. Clients are unauthenticated, so all resources have fixed limits.
"""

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

MAX_PROXIED = 8
"""Maximum number of concurrently proxied connections. It is low so that enrollment cannot saturate a slow uplink."""

MAX_PROXIED_PER_HOST = 2
"""Maximum number of proxied connections per client host, so that one host cannot occupy all slots."""

MAX_OPEN_CONNECTIONS = 1024
"""Maximum number of open connections. At the limit, a new connection evicts the oldest waiting connection."""

MAX_CONNECTION_BYTES = 128 * 1024
"""Maximum bytes per connection and direction: several times the size of a handshake plus the largest request."""

MAX_HELLO_BYTES = 17 * 1024
"""Maximum bytes buffered for a waiting client, which sends only one TLS record before it gets a response."""

MAX_AGE_S = 3 * CONNECT_TIMEOUT_S
"""Maximum connection lifetime, which covers waiting for a slot, the handshake and two RPCs."""

LEADER_TTL_S = 60.0
"""How long the leader's route is cached. The relay cannot see a standby's rejections, because they are encrypted."""

RETRY_S = 2.0
"""How long to reject clients after failing to find a leader."""


class ProxySlots:
    """Allocates proxy slots to the newest waiting client first (LIFO).

    After an outage, a whole site connects at once. In FIFO order, each client would have waited so long that it would
    time out while being served.
    """

    def __init__(self) -> None:
        self._slots_by_host: Counter[str] = Counter()
        self._waiters: dict[asyncio.Event, str] = {}

    @contextlib.asynccontextmanager
    async def request(self, host: str) -> AsyncIterator[asyncio.Event]:
        """Yields an event that is set when the client gets a slot. The slot is released when the block exits."""
        slot_granted = asyncio.Event()
        self._waiters[slot_granted] = host
        self._grant()
        try:
            yield slot_granted
        finally:
            if self._waiters.pop(slot_granted, None) is None:
                self._slots_by_host -= Counter([host])
                self._grant()

    def _grant(self) -> None:
        """Assigns free slots to waiting clients, newest first, within the per-host limit."""
        for slot_granted, host in reversed(list(self._waiters.items())):
            if self._slots_by_host.total() == MAX_PROXIED:
                return
            if self._slots_by_host[host] < MAX_PROXIED_PER_HOST:
                self._slots_by_host[host] += 1
                del self._waiters[slot_granted]
                slot_granted.set()


class EnrollmentTunnel:
    """Proxies connections to the leader among `listeners`. `tls` returns the controller TLS configuration."""

    def __init__(self, relay: str, listeners: Sequence[str], tls: Callable[[], ClientTls]) -> None:
        self._listeners = listeners
        self._tls = tls
        self._log = EventLog(relay)
        self._slots = ProxySlots()
        #: Maps each open connection, oldest first, to whether it is being proxied.
        self._connections: dict[asyncio.Task[None], bool] = {}
        self._leader_route: Route | None = None
        self._leader_until_s = -math.inf
        self._lookup_lock = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def listen(self, address: str) -> AsyncIterator[None]:
        """Accepts connections for the duration of the block. Raises AddressUnavailable."""
        try:
            server = await asyncio.start_server(self._accept, *split_host_port(address))
        except OSError as error:
            raise AddressUnavailable(f"enrollment_listen {address} {NOT_BOUND}") from error
        try:
            yield
        finally:
            server.close()
            for task in self._connections:
                task.cancel()
            await asyncio.gather(*self._connections, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= MAX_OPEN_CONNECTIONS:
            oldest_task = next(task for task, is_proxied in self._connections.items() if not is_proxied)
            del self._connections[oldest_task]
            oldest_task.cancel()
        host = (writer.get_extra_info("peername") or ("",))[0]
        task = spawn(self._serve(host, reader, writer), on_failure=None)
        self._connections[task] = False
        task.add_done_callback(lambda _: self._connections.pop(task, None))
        task.add_done_callback(lambda _: writer.close())

    async def _serve(self, host: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):  # Includes TimeoutError.
            async with asyncio.timeout(MAX_AGE_S):
                hello = bytearray(await reader.read(MAX_HELLO_BYTES))
                if not hello:
                    return
                async with self._slots.request(host) as slot_granted:
                    if await first_done(_read_until_closed(reader, hello), slot_granted.wait()):
                        await self._proxy(hello, reader, writer)

    async def _proxy(self, hello: bytearray, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Copies bytes between the client and the leader until either side closes. Raises `OSError`."""
        if task := asyncio.current_task():
            self._connections[task] = True
        route = await self._find_leader()
        if route is None:
            return
        try:
            upstream_reader, upstream_writer = await asyncio.open_connection(sock=await open_socket(route))
        except OSError as error:
            self._leader_until_s = -math.inf
            self._log.warning("enrollment_not_forwarded", cause=f"{route}: {error}")
            return
        try:
            upstream_writer.write(hello)
            await first_done(_copy(reader, upstream_writer), _copy(upstream_reader, writer))
        finally:
            upstream_writer.close()

    async def _find_leader(self) -> Route | None:
        """Returns the route to the leader's enrollment listener, or None if no leader responds."""

        async def probe(connection: Connection) -> Route:
            # BeginRecovery makes a good probe, because only the leader serves it and it stores no state.
            stub = join_pb2_grpc.JoinServiceStub(connection.channel)
            await stub.BeginRecovery(join_pb2.BeginRecoveryRequest(), timeout=CALL_TIMEOUT_S)
            return connection.route

        async with self._lookup_lock:
            if time.monotonic() > self._leader_until_s:
                tls = self._tls()
                try:
                    async with Dialer(OPTIONS) as dialer:
                        anonymous_tls = ClientTls(tls.roots_pem, tls.server_name, verifier=tls.verifier)
                        self._leader_route = await dialer.call_with_failover(self._listeners, anonymous_tls, probe)
                except grpc.aio.AioRpcError as error:
                    self._leader_route = None
                    self._log.warning("enrollment_not_forwarded", cause=format_rpc_error(error))
                self._leader_until_s = time.monotonic() + (LEADER_TTL_S if self._leader_route else RETRY_S)
            return self._leader_route


async def _read_until_closed(reader: asyncio.StreamReader, buffer: bytearray) -> bool:
    """Buffers a waiting client's data. Returns False when the client disconnects or exceeds the buffer."""
    while data := await reader.read(MAX_HELLO_BYTES - len(buffer)):
        buffer += data
    return False


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    remaining_bytes = MAX_CONNECTION_BYTES
    while data := await reader.read(remaining_bytes):
        remaining_bytes -= len(data)
        writer.write(data)
        await writer.drain()
