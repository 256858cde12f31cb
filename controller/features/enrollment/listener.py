"""The enrollment listener, which serves clients that do not have a valid certificate."""

import grpc

from controller.features.enrollment.join import JoinService
from controller.replica.replica import Replica
from controller.rpc.calls import CallInterceptor, RejectionAudit
from controller.rpc.grpc_server import STOP_GRACE_S, listen
from controller.rpc.health import HealthStatus
from controller.rpc.services import Services
from souverix.agent.v1 import join_pb2
from souverix.dial.limits import LISTENER_OPTIONS
from souverix.trust.channels import ListenerTls
from souverix.trust.files import ReloadedCredentials

#: Maximum request size in bytes. A token, a certificate and a certificate request take a few kilobytes.
MAX_MESSAGE_BYTES = 64 * 1024

#: Maximum number of concurrent RPCs across all clients; further RPCs are rejected immediately. An RPC takes a few
#: milliseconds and one commit.
MAX_CALLS = 64

#: Maximum number of concurrent RPCs per connection.
MAX_STREAMS_PER_CONNECTION = 8

#: Idle connection timeout. Enrollment connections are short-lived.
MAX_IDLE_MS = 60_000


class EnrollmentListener:
    """A gRPC server for JoinService and health checks only. Does not request client certificates."""

    def __init__(self, replica: Replica, credentials: ReloadedCredentials, join: JoinService) -> None:
        self._address = replica.config.listen.enrollment_address
        self._credentials = credentials
        self.service = join
        # Use a separate rate limit for auditing rejections, so that unauthenticated clients cannot suppress the main
        # listener's audit entries.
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
        await self._health.start()

    async def run(self) -> None:
        """Keeps the reported health up to date until cancelled."""
        await self._health.run()

    async def stop(self) -> None:
        """Closes the port."""
        await self._server.stop(STOP_GRACE_S)
