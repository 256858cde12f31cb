"""A stream of an agent or a relay that first has to find its listener. It joins `DialPlan`, which decides when to dial,
and `souverix.dial`, which decides where.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
import grpc.aio

from souverix.dial.dialer import Connection, Dialer
from souverix.node.link.dialling import DialPlan


class DialledCall:
    """Has the interface of gRPC's call, and is usable at once, so that the caller's time limits cover the dialling.

    `connecting` brings the connection, and `start` opens the stream on its channel. A listener that ends the stream
    without a welcome has refused, and the next dial goes elsewhere.
    """

    def __init__(
        self,
        plan: DialPlan,
        dialer: Dialer,
        connecting: Awaitable[Connection],
        start: Callable[[Any], Any],
    ) -> None:
        self._plan = plan
        self._dialer = dialer
        #: None until there is one.
        self.connection: Connection | None = None
        self.is_welcomed = False
        self._call: Any = None
        self._is_refused = False
        self._opening = asyncio.create_task(self._open(connecting, start))

    async def opened(self) -> Connection:
        """Waits for the connection. Raises `souverix.dial.dialer.Unreachable`."""
        return await asyncio.shield(self._opening)

    async def read(self) -> Any:
        """The next frame, or grpc.aio.EOF. Raises grpc.aio.AioRpcError."""
        if self._call is None:
            await self.opened()
        if self.is_welcomed or self._is_refused:
            return await self._call.read()
        try:
            frame = await self._call.read()
        except grpc.aio.AioRpcError:
            self._refused()
            raise
        if frame is grpc.aio.EOF:
            self._refused()
        elif frame.HasField("goodbye"):
            self._refused(frame.goodbye.leader_address)
        elif _is_welcome(frame):
            self.is_welcomed = True
            await self._dialer.close()
        return frame

    async def write(self, request: Any) -> None:
        """Sends a frame. Raises grpc.aio.AioRpcError or asyncio.InvalidStateError if the stream has ended."""
        if self._call is None:
            await self.opened()
        await self._call.write(request)

    async def done_writing(self) -> None:
        """Closes our side of the stream. Something must have been written."""
        await self._call.done_writing()

    def cancel(self) -> None:
        """Cancels the stream, or the dialling."""
        self._opening.cancel()
        if self._call is not None:
            self._call.cancel()

    async def close(self) -> None:
        """Cancels, and waits until the dialling has ended. The connection is left to its owner."""
        self.cancel()
        await asyncio.gather(self._opening, return_exceptions=True)
        keeps_route, self._plan.keeps_route = self._plan.keeps_route, False
        if self.connection is not None and not (self._is_refused or keeps_route):
            self._dialer.ended(self.connection.route)

    async def _open(
        self, connecting: Awaitable[Connection], start: Callable[[Any], Any]
    ) -> Connection:
        connection = self.connection = await connecting
        self._plan.address, self._plan.route = connection.route.address, connection.route
        self._call = start(connection.channel)
        return connection

    def _refused(self, hint: str = "") -> None:
        self._is_refused = True
        if self.connection is not None:
            # A leader that has asked for a pause gets it, whatever its standby says.
            usable = "" if self._plan.is_pausing(hint) else hint
            self._plan.has_other_route = self._dialer.refused(self.connection.route, usable)


def _is_welcome(frame: Any) -> bool:
    """With TLS, an agent's welcome is the first sealed frame after the challenge, which alone has certificates."""
    kind = frame.WhichOneof("kind")
    return bool(kind == "welcome" or (kind == "sealed" and not frame.sealed.certificates))
