"""Creates and connects the parts that enroll machines: the certificate authority, the services for tokens
and certificates, the enrollment listener, and the renewal of the controller's own certificate.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import grpc

from controller.auth.client_identity import CertificateAuthentication
from controller.config.sections import ConfigError, ControllerConfig
from controller.features.enrollment.api import EnrollmentMethods, JoinTokenMethods
from controller.features.enrollment.join import JoinService
from controller.features.enrollment.renewal import Renewals, RenewalService
from controller.fleet.enrollment.enrollments import Waiting
from controller.fleet.enrollment.errors import AuthorityNotHeld
from controller.pki.issuing import Issuer
from controller.pki.own_renewal import OwnRenewal
from controller.replica.replica import Replica
from controller.rpc.calls import CallInterceptor, RefusalAudit
from controller.rpc.health import HealthStatus
from controller.rpc.listening import listen
from controller.rpc.services import Services
from souverix.agent.v1 import join_pb2
from souverix.trust.channels import ListenerTls

#: Maximum request size in bytes. A token, a certificate and a certificate request take a few kilobytes.
MAX_MESSAGE_BYTES = 64 * 1024

#: Maximum number of calls at once, from all callers; more are refused immediately. Each takes some
#: milliseconds and one commit.
MAX_CALLS = 64

#: Maximum number of concurrent calls per connection.
MAX_STREAMS_A_CONNECTION = 8

#: Idle time after which a connection is closed, in ms. A machine connects, asks and disconnects.
MAX_IDLE_MS = 60_000


class EnrollmentWiring:
    """The enrollment parts of one replica. Raises `ConfigError` if the certificate authority is unusable."""

    def __init__(
        self, config: ControllerConfig, replica: Replica, bearers: CertificateAuthentication | None
    ) -> None:
        self._config = config
        self._replica = replica
        self._waiting: Waiting | None = None
        self._listening = contextlib.ExitStack()
        domain = config.controller.domain
        self.own_renewal: OwnRenewal | None = None
        self._server: grpc.aio.Server | None = None
        #: The health status of the enrollment listener, if there is one.
        self.healths: list[HealthStatus] = []
        issuer, renewals = None, None
        if config.authority is not None and config.tls is not None and bearers is not None:
            issuer = Issuer(config.authority, domain, bearers)
            try:
                issuer.authority()
            except AuthorityNotHeld as error:
                raise ConfigError(f"authority: {error}") from error
            renewals = Renewals(replica, issuer, bearers)
            join = JoinService(replica, issuer, bearers, renewals, self._count)
            if config.listen.enrollment_address:
                self._server = self._serving(join)
            if config.tls.directory:
                self.own_renewal = OwnRenewal(issuer, bearers.held, Path(config.tls.directory))
        self._bearers = bearers
        self.enrollment = (
            JoinTokenMethods(replica, issuer, self._count),
            EnrollmentMethods(replica, issuer),
        )
        self.renewal = RenewalService(domain, issuer, bearers, renewals)

    async def start(self) -> None:
        """Starts the enrollment listener, which asks for no client certificates. Raises `OSError`."""
        if self._server is not None and self._bearers is not None:
            credentials = ListenerTls(self._bearers.held, demand_certificates=False).credentials()
            address = self._config.listen.enrollment_address
            await listen(self._server, "listen.enrollment_address", address, credentials)
            for health in self.healths:
                await health.begin()

    async def stop(self, grace_s: float) -> None:
        """Stops the enrollment listener."""
        self._listening.close()
        if self._server is not None:
            await self._server.stop(grace_s)

    def _serving(self, join: JoinService) -> grpc.aio.Server:
        """Returns the server for machines without a valid certificate. It offers only JoinService and health."""
        # It has its own limit for audited refusals, so that its callers cannot suppress those of the main listener.
        interceptor = CallInterceptor(RefusalAudit(self._replica), self._replica.telemetry)
        server = grpc.aio.server(
            interceptors=[interceptor],
            maximum_concurrent_rpcs=MAX_CALLS,
            options=[
                ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
                ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
                ("grpc.max_concurrent_streams", MAX_STREAMS_A_CONNECTION),
                ("grpc.max_connection_idle_ms", MAX_IDLE_MS),
                ("grpc.so_reuseport", 0),
            ],
        )
        services, health = Services(), HealthStatus(self._replica.currency)
        services.add(join_pb2.DESCRIPTOR, join, to=[server])
        health.names += services.names
        health.add_to(server)
        self.healths.append(health)
        return server

    def _count(self) -> Waiting:
        """Returns the open tokens and waiting machines: counted on the first call, and kept up to date after that."""
        if self._waiting is None:
            self._waiting = Waiting(self._replica.state)
            self._listening.enter_context(self._replica.changes.listen(self._waiting.note))
        return self._waiting
