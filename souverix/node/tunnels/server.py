"""Serves the tunnels that the controller requests. Only ports and logs that the node's owner allows are reachable."""

import asyncio
import os
import socket
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

from grpc import StatusCode

from souverix.node.logs import EventLog
from souverix.node.settings import Settings
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.tasks import spawn
from souverix.tunnels.attaching import TunnelHandler
from souverix.tunnels.endpoint import Endpoint, local_socket
from souverix.tunnels.frames import TunnelError, TunnelStream
from souverix.v1.tunnel_pb2 import TunnelRequest

# Imported lazily, because most agents never stream logs.
lazy from souverix.node.tunnels.log_reading import stream_command_output
lazy from souverix.node.tunnels.log_sources import build_log_command

MAX_TUNNELS = 16
"""Maximum number of tunnels per node. A browser opens six connections to one port."""

MAX_ATTACHED = 2 * MAX_TUNNELS
"""Maximum number of tunnel connections, including those opened only to send a rejection. Further requests are
ignored.
"""


class NodeTunnels:
    """One node's tunnels. `attach` is the `attach` method of the node's `Uplink`."""

    def __init__(
        self,
        settings: Settings,
        state_dir: Path,
        attach: Callable[[str, bytes, TunnelHandler], Coroutine[Any, Any, None]],
    ) -> None:
        self._settings, self._attach = settings, attach
        self._secrets = NodeSecrets(state_dir)
        self._log = EventLog(settings.node)
        self._tasks: dict[bytes, asyncio.Task[None]] = {}

    def receive(self, request: TunnelRequest) -> None:
        """Opens a tunnel, or closes it if it is already open, so that a relay cannot keep a tunnel alive."""
        if request.id in self._tasks:
            self._tasks[request.id].cancel()
        elif request.WhichOneof("target") and len(self._tasks) < MAX_ATTACHED:
            handler = partial(self._serve, request, len(self._tasks) < MAX_TUNNELS)
            task = spawn(self._attach(self._settings.node, request.id, handler), on_failure=None)
            self._tasks[request.id] = task
            task.add_done_callback(lambda _: self._tasks.pop(request.id))

    def close_all(self) -> None:
        """Closes all tunnels. Called when the link closes, because the controller can then no longer close them."""
        for task in self._tasks.values():
            task.cancel()

    async def _serve(self, request: TunnelRequest, has_capacity: bool, upstream: TunnelStream) -> None:
        node, name = self._settings.node, request.port or request.logs.component
        if not has_capacity:
            message = f"{node} has too many open tunnels (limit {MAX_TUNNELS}); close a tunnel and retry"
            raise TunnelError(message, StatusCode.RESOURCE_EXHAUSTED)
        target = f"{request.WhichOneof('target')} {name}".rstrip()
        self._log.info("tunnel_requested", target=target, principal=request.principal)
        try:
            if request.HasField("logs"):
                await self._send_log(request, upstream)
            else:
                await self._forward(name, upstream)
        except OSError as error:
            cause = os.strerror(error.errno) if error.errno and not error.filename else error
            raise TunnelError(f"{target} on {node}: {cause}") from error

    async def _forward(self, name: str, upstream: TunnelStream) -> None:
        ports = self._settings.tunnels.ports
        if name not in ports:
            raise TunnelError(
                f"{self._settings.node} has no port {name!r} in `tunnels.ports`; available ports: "
                f"{', '.join(sorted(ports)) or 'none'}",
                StatusCode.NOT_FOUND,
            )
        with local_socket(connection := socket.socket()) as local_io:
            await asyncio.get_running_loop().sock_connect(connection, ("127.0.0.1", ports[name]))
            await Endpoint(upstream, local_io).run()

    async def _send_log(self, request: TunnelRequest, upstream: TunnelStream) -> None:
        command = await asyncio.to_thread(build_log_command, self._settings, request)
        async with stream_command_output(command, self._secrets.mask) as local_io:
            await Endpoint(upstream, local_io).run()
