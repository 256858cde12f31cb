"""HTTP health checks for load balancers and supervisors, which often support neither gRPC nor client certificates."""

import asyncio
import http.client
from contextlib import closing, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING

from controller.rpc.health import PROBE_TIMEOUT_S
from souverix.dial.proxies import split_host_port
from souverix.settings.addresses import NOT_BOUND, is_wildcard

if TYPE_CHECKING:
    # The `health` command imports this module, and must start quickly.
    from controller.replica.replica import Replica

LIVE_PATH, READY_PATH, LEADER_PATH = "/livez", "/readyz", "/leader"

#: The listener is unauthenticated, so connections are limited in number, size and duration.
MAX_CONNECTIONS = 64
MAX_REQUEST_BYTES = 8192
REQUEST_TIMEOUT_S = 10.0


def passes_check(address: str, path: str) -> bool:
    """Returns whether the health listener at `address` answers `path` with 200. Blocks.

    Raises `OSError` if there is no valid response.
    """
    with closing(http.client.HTTPConnection(address, timeout=PROBE_TIMEOUT_S)) as connection:
        try:
            connection.request("GET", path)
            return connection.getresponse().status == HTTPStatus.OK
        except http.client.HTTPException as error:
            raise OSError("no valid HTTP response") from error


class HealthListener:
    """Serves the health checks of `replica` at `address`, or nothing if the address is empty.

    The port opens before the log is replayed, because a long replay is no reason to restart the process.
    """

    def __init__(self, replica: Replica, address: str) -> None:
        self._replica = replica
        self._address = address
        self._server: asyncio.Server | None = None
        #: Oldest first.
        self._connections: list[asyncio.StreamWriter] = []
        #: Whether the replica's gRPC listeners are open.
        self.is_serving = False

    async def open(self) -> None:
        """Opens the port. Like the gRPC listeners, a wildcard covers IPv4 and IPv6. Raises `OSError`."""
        if not self._address:
            return
        host, port = split_host_port(self._address)
        try:
            self._server = await asyncio.start_server(
                self._respond, None if is_wildcard(host) else host, port, limit=MAX_REQUEST_BYTES
            )
        except OSError as error:
            raise OSError(f"listen.health_address {self._address} {NOT_BOUND}") from error

    def close(self) -> None:
        """Closes the port and its connections."""
        if self._server is not None:
            self._server.close()
        for connection in self._connections:
            connection.close()

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections.append(writer)
        # Rejecting new connections instead would let idle ones fail the liveness probe.
        for oldest in self._connections[:-MAX_CONNECTIONS]:
            oldest.close()
        try:
            with suppress(OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    request = await reader.readuntil(b"\r\n\r\n")
                target = request.decode("latin-1").partition(" ")[2].split(" ")[0]
                status = self._check_path(target.partition("?")[0])
                if not writer.is_closing():
                    writer.write(
                        f"HTTP/1.1 {status.value} {status.phrase}\r\n"
                        "Content-Length: 0\r\nConnection: close\r\n\r\n".encode()
                    )
        finally:
            self._connections.remove(writer)
            writer.close()

    def _check_path(self, path: str) -> HTTPStatus:
        is_ready = self.is_serving and not self._replica.freshness.is_stale
        checks = {LIVE_PATH: True, READY_PATH: is_ready, LEADER_PATH: is_ready and self._replica.is_leader}
        if path not in checks:
            return HTTPStatus.NOT_FOUND
        return HTTPStatus.OK if checks[path] else HTTPStatus.SERVICE_UNAVAILABLE
