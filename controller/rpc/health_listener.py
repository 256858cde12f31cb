"""A listener for health checks only, without TLS, for supervisors that have no certificate."""

from __future__ import annotations

import grpc

from controller.replica.log_freshness import LogFreshness
from controller.rpc.health import HealthStatus
from controller.rpc.listening import listen

#: Anybody can connect, so nothing is kept for long: the largest request in bytes, the number of concurrent calls per
#: connection, and the time in ms after which a connection is closed.
OPTIONS = [
    ("grpc.max_receive_message_length", 1024),
    ("grpc.max_concurrent_streams", 8),
    ("grpc.max_connection_age_ms", 60_000),
    ("grpc.max_connection_age_grace_ms", 1_000),
    ("grpc.so_reuseport", 0),
]


class HealthListener:
    """The health port, or nothing if `address` is empty.

    It opens before the log is replayed, because a long replay is no reason to restart the process.
    """

    def __init__(self, freshness: LogFreshness, address: str) -> None:
        self._address = address
        self._server = grpc.aio.server(options=OPTIONS)
        self.status = HealthStatus(freshness)
        self.status.add_to(self._server)

    async def open(self) -> None:
        """Opens the port, and reports that the process is alive but not ready. Raises `OSError`."""
        await self.status.begin_replay()
        if self._address:
            await listen(self._server, "listen.health_address", self._address)

    async def stop(self) -> None:
        """Closes the listener."""
        await self._server.stop(None)
