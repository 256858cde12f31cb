"""A replica's listeners: the main API, the user token API, health checks and channelz."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar

import grpc
from google.protobuf.descriptor import FileDescriptor
from grpc_channelz.v1 import channelz
from grpc_health.v1 import health
from grpc_reflection.v1alpha import reflection, reflection_pb2_grpc

from controller.auth.client_identity import CertificateAuthenticator
from controller.auth.oidc import OidcAuthenticator
from controller.auth.users import UserAuthenticator
from controller.replica.replica import Replica
from controller.rpc.calls import Authenticator, CallInterceptor, RejectionAudit
from controller.rpc.current_reads import CurrentReads
from controller.rpc.grpc_server import STOP_GRACE_S, GenericRegistration, listen, new_server
from controller.rpc.health import HealthStatus
from controller.rpc.health_listener import HealthListener
from controller.rpc.reflection import CommentedPool
from controller.rpc.services import ServicePart, Services
from souverix.transport.pending_calls import PENDING_CALL_OPTIONS
from souverix.trust.channels import ListenerTls

S = TypeVar("S")


class Listeners:
    """The gRPC servers of one replica. Add all services before `open`."""

    def __init__(
        self,
        replica: Replica,
        rejections: RejectionAudit,
        authenticator: CertificateAuthenticator | None,
        oidc: OidcAuthenticator | None,
    ) -> None:
        self._addresses = replica.config.listen
        self._credentials = replica.credentials
        self.services = Services(replica)
        #: The port that `listen.address` is bound to; 0 before `open`.
        self.port = 0
        self._health = HealthStatus(replica.freshness)
        self._probes = HealthListener(replica, self._addresses.health_address)
        reads = CurrentReads(replica)

        def create_server(
            server_authenticator: Authenticator | None, *options: tuple[str, int]
        ) -> grpc.aio.Server:
            return new_server(
                CallInterceptor(
                    rejections,
                    replica.telemetry,
                    server_authenticator,
                    authorizer=replica.authorizer,
                    reads=reads,
                ),
                options,
            )

        self._main_server = create_server(authenticator, *PENDING_CALL_OPTIONS)
        self._user_server: grpc.aio.Server | None = None
        if authenticator is not None and self._addresses.user_address:
            domain = replica.config.controller.domain
            self._user_server = create_server(UserAuthenticator(authenticator, oidc, domain))
        #: The servers that expose the user API. Machines connect only to the main server.
        self._servers = [
            server for server in (self._main_server, self._user_server) if server is not None
        ]
        self._admin_server: grpc.aio.Server | None = None
        self._streams = GenericRegistration([self._main_server])

    def add(self, file: FileDescriptor, *parts: ServicePart, machines_only: bool) -> None:
        """Adds the service defined in `file`. Raises `NotImplementedError` if a method has no handler."""
        self.services.add(file, *parts, to=[self._main_server] if machines_only else self._servers)

    def add_streams(self, add_to_server: Callable[[S, Any], None], servicer: S) -> None:
        """Adds a machine-only streaming service, using its generated `add_to_server` function."""
        add_to_server(servicer, self._streams)

    async def run(self) -> None:
        """Keeps the reported health up to date until cancelled."""
        await self._health.run()

    async def report_alive(self) -> None:
        """Opens the health check port, which reports the replica as live but not ready. Raises `OSError`."""
        await self._probes.open()

    async def open(self) -> None:
        """Opens the gRPC ports. Raises `OSError` if a port cannot be bound."""
        self._add_health_and_reflection()
        addresses, credentials = self._addresses, self._credentials
        tls = ListenerTls(credentials).credentials() if credentials else None
        self.port = await listen(self._main_server, "listen.address", addresses.address, tls)
        if self._user_server is not None and credentials is not None:
            tls = ListenerTls(credentials, require_certificates=False).credentials()
            await listen(self._user_server, "listen.user_address", addresses.user_address, tls)
        await self._health.start()
        if addresses.admin_address:
            self._admin_server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
            channelz.add_channelz_servicer(self._admin_server)
            await listen(self._admin_server, "listen.admin_address", addresses.admin_address)

    def report_ready(self) -> None:
        """Marks the replica as ready on the health check port."""
        self._probes.is_serving = True

    async def stop(self) -> None:
        """Closes all ports, giving in-flight RPCs `STOP_GRACE_S` to finish."""
        self._probes.is_serving = False
        await asyncio.gather(*(server.stop(STOP_GRACE_S) for server in self._servers))
        if self._admin_server is not None:
            await self._admin_server.stop(STOP_GRACE_S)
        self._probes.close()

    def _add_health_and_reflection(self) -> None:
        self._health.names += [*self.services.names, *self._streams.names]
        servers: Any = GenericRegistration(self._servers)
        self._health.add_to(servers)
        names = [*self._health.names, health.SERVICE_NAME, reflection.SERVICE_NAME]
        reflection_pb2_grpc.add_ServerReflectionServicer_to_server(  # type: ignore[no-untyped-call]
            reflection.aio.ReflectionServicer(names, pool=CommentedPool()), servers
        )
