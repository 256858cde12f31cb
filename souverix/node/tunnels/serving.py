"""Serves the tunnels that the controller asks for. A request only chooses among what the node's owner has named."""

from __future__ import annotations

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
from souverix.tunnels.attaching import Work
from souverix.tunnels.endpoint import Endpoint, local_socket
from souverix.tunnels.frames import Stream, TunnelError
from souverix.v1.tunnel_pb2 import TunnelRequest

MAX_TUNNELS = 16
"""Most tunnels of a node. A browser opens six connections to one port."""

MAX_ATTACHED = 2 * MAX_TUNNELS
"""A refusal needs a connection, too. Beyond this number, a request gets no answer."""


class NodeTunnels:
    """The tunnels of one node. `attach` is that of its `Uplink`."""

    def __init__(
        self,
        settings: Settings,
        state_dir: Path,
        attach: Callable[[str, bytes, Work], Coroutine[Any, Any, None]],
    ) -> None:
        self._settings, self._attach = settings, attach
        self._secrets = NodeSecrets(state_dir)
        self._log = EventLog(settings.node)
        self._tasks: dict[bytes, asyncio.Task[None]] = {}

    def receive(self, request: TunnelRequest) -> None:
        """Opens a tunnel, or ends one: a relay must not be able to keep it open."""
        if request.id in self._tasks:
            self._tasks[request.id].cancel()
        elif request.WhichOneof("target") and len(self._tasks) < MAX_ATTACHED:
            work = partial(self._serve, request, len(self._tasks) < MAX_TUNNELS)
            task = spawn(self._attach(self._settings.node, request.id, work), on_failure=None)
            self._tasks[request.id] = task
            task.add_done_callback(lambda _: self._tasks.pop(request.id))

    def end_all(self) -> None:
        """Ends all tunnels, because the link has ended over which the controller could end them."""
        for task in self._tasks.values():
            task.cancel()

    async def _serve(self, request: TunnelRequest, has_room: bool, above: Stream) -> None:
        node, name = self._settings.node, request.port or request.logs.component
        if not has_room:
            message = f"{node} has {MAX_TUNNELS} tunnels already: close one"
            raise TunnelError(message, StatusCode.RESOURCE_EXHAUSTED)
        target = f"{request.WhichOneof('target')} {name}".rstrip()
        self._log.info("tunnel_requested", target=target, principal=request.principal)
        try:
            if request.HasField("logs"):
                await self._send_log(request, above)
            else:
                await self._forward(name, above)
        except OSError as error:
            cause = os.strerror(error.errno) if error.errno and not error.filename else error
            raise TunnelError(f"{target} of {node}: {cause}") from error

    async def _forward(self, name: str, above: Stream) -> None:
        ports = self._settings.tunnels.ports
        if name not in ports:
            raise TunnelError(
                f"the owner of {self._settings.node} has named no port {name!r} in `tunnels.ports`; "
                f"it has: {', '.join(sorted(ports)) or 'none'}",
                StatusCode.NOT_FOUND,
            )
        with local_socket(connection := socket.socket()) as local:
            await asyncio.get_running_loop().sock_connect(connection, ("127.0.0.1", ports[name]))
            await Endpoint(above, local).run()

    async def _send_log(self, request: TunnelRequest, above: Stream) -> None:
        # Imported here, because most agents never need them.
        from souverix.node.tunnels.log_reading import reading
        from souverix.node.tunnels.log_sources import command_for

        command = await asyncio.to_thread(command_for, self._settings, request)
        async with reading(command, self._secrets.masked) as local:
            await Endpoint(above, local).run()
