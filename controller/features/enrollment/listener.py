"""The listener for machines without a valid certificate."""

from __future__ import annotations

import grpc

from controller.features.enrollment.join import JoinService
from controller.replica.replica import Replica
from controller.rpc.calls import CallInterceptor, RejectionAudit
from controller.rpc.health import HealthStatus
from controller.rpc.listening import STOP_GRACE_S, listen
from controller.rpc.services import Services
from souverix.agent.v1 import join_pb2
from souverix.dial.limits import LISTENER_OPTIONS
from souverix.trust.channels import ListenerTls
from souverix.trust.files import ReloadedCredentials

#: Maximum request size in bytes. A token, a certificate and a certificate request take a few kilobytes.
MAX_MESSAGE_BYTES = 64 * 1024

#: Maximum number of calls at once, from all callers; more are refused immediately. Each takes some
#: milliseconds and one commit.
MAX_CALLS = 64

#: Maximum number of concurrent calls per connection.
MAX_STREAMS_PER_CONNECTION = 8

#: Idle time after which a connection is closed, in ms. A machine connects, asks and disconnects.
MAX_IDLE_MS = 60_000


class EnrollmentListener:
    """Offers only JoinService and health, and asks for no client certificates."""

    def __init__(
        self, replica: Replica, credentials: ReloadedCredentials, join: JoinService
    ) -> None:
        self._address = replica.config.listen.enrollment_address
        self._credentials = credentials
        self.service = join
        # It has its own limit for audited refusals, so that its callers cannot suppress those of the main listener.
        interceptor = CallInterceptor(RejectionAudit(replica), replica.telemetry)
        self._server = grpc.aio.server(
            interceptors=[interceptor],
            maximum_concurrent_rpcs=MAX_CALLS,
            options=[
                ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
                ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
                ("grpc.max_concurrent_streams", MAX_STREAMS_PER_CONNECTION),
                ("grpc.max_connection_idle_ms", MAX_IDLE_MS),
                *LISTENER_OPTIONS,
                ("grpc.so_reuseport", 0),
            ],
        )
        services, self._health = Services(replica), HealthStatus(replica.freshness)
        services.add(join_pb2.DESCRIPTOR, join, to=[self._server])
        self._health.names += services.names
        self._health.add_to(self._server)

    async def open(self) -> None:
        """Opens the port. Raises `OSError` if it cannot be bound."""
        tls = ListenerTls(self._credentials, require_certificates=False).credentials()
        await listen(self._server, "listen.enrollment_address", self._address, tls)
        await self._health.begin()

    async def run(self) -> None:
        """Keeps the reported health up to date until cancelled."""
        await self._health.run()

    async def stop(self) -> None:
        """Closes the port."""
        await self._server.stop(STOP_GRACE_S)
