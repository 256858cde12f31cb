"""Implements the gRPC health checking protocol.

A replica that cannot reach its event log still serves stale reads. It reports NOT_SERVING for every service and for the
server as a whole (""), so that load balancers and clients fail over to another replica. The separate "liveness" service
stays SERVING, because a restarted process could not read the log and would serve nothing at all.
"""

import asyncio
from typing import Any

from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from controller.replica.log_freshness import LogFreshness
from souverix.dial.dialer import Dialer, run_blocking
from souverix.trust.channels import ClientTls

#: The service name for liveness probes, which decide whether to restart the process.
LIVENESS = "liveness"

#: Minimum interval between freshness checks. Shorter than the resolution with which freshness is measured.
CHECK_INTERVAL_S = 1.0

#: Timeout for a health check.
PROBE_TIMEOUT_S = 10.0


def is_serving(address: str, tls: ClientTls | None, service: str = "") -> bool:
    """Returns whether the replica at `address`, or one of its services, reports SERVING.

    Raises `grpc.RpcError` if the replica does not respond.
    """
    dialer = Dialer(is_blocking=True, environment={})
    with run_blocking(dialer.open([address], tls, PROBE_TIMEOUT_S)).channel as channel:
        stub: Any = health_pb2_grpc.HealthStub(channel)
        reply = stub.Check(health_pb2.HealthCheckRequest(service=service), timeout=PROBE_TIMEOUT_S)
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

    async def start(self) -> None:
        """Publishes the initial status. Called when the listener starts serving."""
        await self._servicer.set(LIVENESS, health_pb2.HealthCheckResponse.SERVING)
        await self._publish()

    async def run(self) -> None:
        """Keeps the reported status up to date until cancelled."""
        while True:
            await asyncio.sleep(max(CHECK_INTERVAL_S, self._freshness.fresh_for_s))
            if self._reported_stale is not None and self._reported_stale != self._freshness.is_stale:
                await self._publish()

    async def _publish(self) -> None:
        self._reported_stale = self._freshness.is_stale
        status = health_pb2.HealthCheckResponse
        for name in ("", *self.names):
            await self._servicer.set(name, status.NOT_SERVING if self._reported_stale else status.SERVING)
