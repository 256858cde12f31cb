"""Creates gRPC servers: message limits, ports, and how services are added."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import grpc

from controller.rpc.calls import CallInterceptor
from controller.scheduling.tasks import run_uninterrupted
from souverix.dial.limits import LISTENER_OPTIONS
from souverix.settings.addresses import NOT_BOUND

#: Maximum message size of any call, in bytes. Large enough for the largest event, a page of resources, or a
#: frame of several runs of events.
MAX_MESSAGE_BYTES = 4 * 1024 * 1024

#: Maximum streams per connection. A relay or a simulator may carry many nodes on one connection.
MAX_STREAMS_PER_CONNECTION = 10_000

#: Time in seconds that calls in progress get to finish when the process stops.
STOP_GRACE_S = 2.0

#: Services whose calls wait to be accepted in a queue of their own, which gRPC keeps for each registered method. So
#: operators, relays and other controllers do not wait behind ten thousand nodes.
OWN_QUEUE_SERVICES = frozenset({"souverix.agent.v1.NodeLinkService"})


class GenericRegistration:
    """Registers services as generic handlers, which are found by name for each call.

    For registered methods, gRPC's asyncio server sets up a separate wait for each method, and does so again
    for every call. With 70 methods this is a quarter of the cost of an empty call. Only the services in
    `OWN_QUEUE_SERVICES` are registered.
    """

    def __init__(self, servers: Sequence[grpc.aio.Server]) -> None:
        self._servers = servers
        #: The full names of the services that generated code has added.
        self.names: list[str] = []

    def add_generic_rpc_handlers(self, handlers: Sequence[grpc.GenericRpcHandler]) -> None:
        """Adds the handlers to all servers."""
        for server in self._servers:
            server.add_generic_rpc_handlers(handlers)

    def add_registered_method_handlers(
        self, service_name: str, handlers: Mapping[str, Any]
    ) -> None:
        """Records the name. Generated code also adds the same handlers as generic ones."""
        self.names.append(service_name)
        if service_name in OWN_QUEUE_SERVICES:
            for server in self._servers:
                server.add_registered_method_handlers(service_name, handlers)


def new_server(
    interceptor: CallInterceptor, options: Sequence[tuple[str, int]] = ()
) -> grpc.aio.Server:
    """Returns a server without ports or services. `options` are further ones of gRPC."""
    return grpc.aio.server(
        interceptors=[interceptor],
        options=[
            ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
            ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
            ("grpc.max_concurrent_streams", MAX_STREAMS_PER_CONNECTION),
            *LISTENER_OPTIONS,
            ("grpc.so_reuseport", 0),
            *options,
        ],
    )


async def listen(
    server: grpc.aio.Server,
    setting: str,
    address: str,
    credentials: grpc.ServerCredentials | None = None,
) -> int:
    """Binds a port, starts the server, and returns the port. Raises `OSError` if the port cannot be bound.

    The server starts at once, because gRPC releases a port only if its server was started, and a restarting
    replica needs the port again. Depending on its version, gRPC reports a failure by an exception or by
    port 0.
    """
    try:
        if credentials is None:
            port = server.add_insecure_port(address)
        else:
            port = server.add_secure_port(address, credentials)
    except RuntimeError:
        port = 0
    if not port:
        raise OSError(f"{setting} {address} {NOT_BOUND}")
    await run_uninterrupted(server.start())
    return port
