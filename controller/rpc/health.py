"""Implements gRPC's health protocol for a listener.

A replica that is cut off from its log still answers reads with old data. It then reports NOT_SERVING for
every service and for the server as a whole (""), so that load balancers and clients switch to another
replica. The process itself is healthy and must not be restarted: after a restart it could not read its log.
So the separate name "liveness" stays SERVING.
"""

from __future__ import annotations

import asyncio
from typing import Any

from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from controller.replica.log_freshness import LogFreshness
from souverix.dial.dialer import Dialer, run_blocking
from souverix.trust.channels import ClientTls

#: The name for liveness checks, which decide whether to restart the process.
LIVENESS = "liveness"

#: Interval between two checks of the replica's freshness, in seconds. Shorter than the precision of that
#: freshness.
CHECK_INTERVAL_S = 1.0

#: How long a replica may take to answer, in seconds.
ANSWER_TIMEOUT_S = 10.0


def is_serving(address: str, tls: ClientTls | None, service: str = "") -> bool:
    """Returns whether the replica at `address`, or one of its services, reports SERVING.

    Raises `grpc.RpcError` if it does not answer.
    """
    dialer = Dialer(is_blocking=True, environment={})
    with run_blocking(dialer.open([address], tls, ANSWER_TIMEOUT_S)).channel as channel:
        stub: Any = health_pb2_grpc.HealthStub(channel)
        reply = stub.Check(health_pb2.HealthCheckRequest(service=service), timeout=ANSWER_TIMEOUT_S)
        return bool(reply.status == health_pb2.HealthCheckResponse.SERVING)


class HealthStatus:
    """The health status of one listener."""

    def __init__(self, freshness: LogFreshness) -> None:
        self._freshness = freshness
        self._servicer = health.aio.HealthServicer()
        #: Full names of the services.
        self.names: list[str] = []
        #: None until the first report.
        self._reported_stale: bool | None = None

    def add_to(self, server: Any) -> None:
        """Adds the health service to a server."""
        health_pb2_grpc.add_HealthServicer_to_server(self._servicer, server)

    async def begin(self) -> None:
        """Reports the first status. Called when the listener begins to serve."""
        await self._servicer.set(LIVENESS, health_pb2.HealthCheckResponse.SERVING)
        await self._publish()

    async def run(self) -> None:
        """Keeps the reported status up to date until cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            if (
                self._reported_stale is not None
                and self._reported_stale != self._freshness.is_stale
            ):
                await self._publish()

    async def _publish(self) -> None:
        self._reported_stale = self._freshness.is_stale
        status = health_pb2.HealthCheckResponse
        for name in ("", *self.names):
            await self._servicer.set(
                name, status.NOT_SERVING if self._reported_stale else status.SERVING
            )
