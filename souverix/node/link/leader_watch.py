"""Detects that a handshake is waiting for a hung leader, which another replica has replaced.

Silence alone does not show this. When a whole zone reconnects, a healthy leader keeps agents queued for more than a
minute, and an agent that reconnects loses its place and costs the leader another TLS handshake.

Invariant: a handshake is abandoned early only if the leader answers on another route, and the current server then fails
to answer a health check. The second condition covers two routes that lead to the same server.

To find the leader, the watch opens a stream and closes it without a hello. A standby rejects that stream as
`NOT_LEADER`, and only the leader gets far enough to report a protocol error. A busy leader therefore receives no extra
requests from the watch, unless it has several addresses.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import grpc
import grpc.aio

from souverix.agent.v1 import nodelink_pb2
from souverix.dial.dialer import Connection, Dialer
from souverix.dial.routes import Route
from souverix.tasks import first_done
from souverix.trust.channels import ClientTls

MIN_PROBE_INTERVAL_S = 10.0
"""Minimum time before and between the probes of another replica. Jitter adds up to as much again."""

HANDSHAKES_PER_INTERVAL = 8
"""The probe interval as a multiple of the TLS handshake's duration, so that probes do not congest a slow link."""

_HEALTH_METHOD = "/grpc.health.v1.Health/Check"


@dataclass(frozen=True, slots=True)
class LeaderWatch:
    """Watches the other replicas while a handshake waits for a reply.

    Attributes:
        dialer: The dialer that opened the handshake's connection.
        tls: That connection's TLS configuration.
        start_call: Opens a stream on a channel, and sends the given requests.
        random_source: Returns a random number in [0, 1).
    """

    dialer: Dialer
    tls: ClientTls | None
    start_call: Callable[[Any, Iterator[Any]], Any]
    random_source: Callable[[], float]

    async def raise_when_replaced(self, connection: Connection) -> None:
        """Raises `grpc.aio.AioRpcError` once the server of `connection` has hung and been replaced. Never returns."""
        interval_s = max(MIN_PROBE_INTERVAL_S, HANDSHAKES_PER_INTERVAL * connection.handshake_s)
        await asyncio.sleep(interval_s)
        routes = self.dialer.list_other_routes(connection.route)
        if not routes:
            await asyncio.Event().wait()
        leader = await first_done(*(self._wait_for_takeover(connection, route, interval_s) for route in routes))
        details = f"{connection.route} stopped responding during the handshake, and {leader} is now the leader"
        raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), details)

    async def _wait_for_takeover(self, connection: Connection, route: Route, interval_s: float) -> Route:
        """Returns `route` once its server has taken over from the server of `connection`, which may never happen."""
        await asyncio.sleep(interval_s * self.random_source())
        # A failed route is not dialled again, because gRPC leaks memory for every channel that uses a TPM key.
        with contextlib.suppress(grpc.aio.AioRpcError):
            async with await self.dialer.reopen(route, self.tls) as other_connection:
                reply_s = await self._wait_until_leader(other_connection, interval_s)
            # If both routes lead to one overloaded server, the health check takes about as long as the probe did.
            if await _is_unresponsive(connection, interval_s / 2 + 2 * reply_s):
                return route
        never: asyncio.Future[Route] = asyncio.get_running_loop().create_future()
        return await never

    async def _wait_until_leader(self, connection: Connection, interval_s: float) -> float:
        """Probes a server until it is the leader. Returns the duration of the last probe in seconds."""
        while True:
            start_s, call = time.monotonic(), self.start_call(connection.channel, iter(()))
            try:
                frame = await call.read()
            finally:
                call.cancel()
            if frame is not grpc.aio.EOF and frame.goodbye.reason == nodelink_pb2.LINK_END_PROTOCOL_ERROR:
                return time.monotonic() - start_s
            await asyncio.sleep(interval_s * (1 + self.random_source()))


async def _is_unresponsive(connection: Connection, timeout_s: float) -> bool:
    """Returns whether a health check times out. An error is also a response: a relay has no health service."""
    try:
        await connection.channel.unary_unary(_HEALTH_METHOD)(b"", timeout=timeout_s)
    except grpc.aio.AioRpcError as error:
        return error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    return False
