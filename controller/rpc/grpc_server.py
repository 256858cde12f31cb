"""Creates gRPC servers, binds their ports and registers their services."""

from collections.abc import Mapping, Sequence
from typing import Any

import grpc

from controller.rpc.calls import CallInterceptor
from controller.scheduling.tasks import run_uninterrupted
from souverix.dial.limits import LISTENER_OPTIONS
from souverix.settings.addresses import NOT_BOUND

#: Maximum gRPC message size. Large enough for the largest event, a page of resources, or a sync frame with several
#: event batches.
MAX_MESSAGE_BYTES = 4 * 1024 * 1024

#: Maximum streams per connection. A relay or a simulator may carry many nodes on one connection.
MAX_STREAMS_PER_CONNECTION = 10_000

#: Grace period for in-flight RPCs at shutdown.
STOP_GRACE_S = 2.0

#: Services that get a separate accept queue, which gRPC maintains per registered method. This keeps operators, relays
#: and other controllers from queueing behind 10,000 connecting nodes.
DEDICATED_QUEUE_SERVICES = frozenset({"souverix.agent.v1.NodeLinkService"})


class GenericRegistration:
    """Registers services as generic handlers, which are looked up by name for every RPC.

    For registered methods, gRPC's asyncio server sets up one wait per method and repeats this for every RPC. With 70
    methods, that is a quarter of the cost of an empty RPC. Only `DEDICATED_QUEUE_SERVICES` use registered methods.
    """

    def __init__(self, servers: Sequence[grpc.aio.Server]) -> None:
        self._servers = servers
        #: The full names of the services that generated code has added.
        self.names: list[str] = []

    def add_generic_rpc_handlers(self, handlers: Sequence[grpc.GenericRpcHandler]) -> None:
        """Adds the handlers to all servers."""
        for server in self._servers:
            server.add_generic_rpc_handlers(handlers)

    def add_registered_method_handlers(self, service_name: str, handlers: Mapping[str, Any]) -> None:
        """Records the service name, and registers the handlers only for `DEDICATED_QUEUE_SERVICES`.

        Generated code also adds the same handlers as generic handlers.
        """
        self.names.append(service_name)
        if service_name in DEDICATED_QUEUE_SERVICES:
            for server in self._servers:
                server.add_registered_method_handlers(service_name, handlers)


def new_server(interceptor: CallInterceptor, options: Sequence[tuple[str, int]] = ()) -> grpc.aio.Server:
    """Creates a server without ports or services. `options` are additional gRPC channel options."""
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
    server: grpc.aio.Server, setting: str, address: str, credentials: grpc.ServerCredentials | None = None
) -> int:
    """Binds `address`, starts the server, and returns the port.

    The server is started immediately, because gRPC releases a port only if its server was started, and a restarting
    replica must be able to bind it again.

    Args:
        server: The server to start.
        setting: The setting that the address comes from, for the error message.
        address: The HOST:PORT to bind.
        credentials: The TLS credentials, or None for plaintext.

    Raises:
        OSError: If binding fails, which gRPC reports by an exception or by port 0, depending on its version.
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
