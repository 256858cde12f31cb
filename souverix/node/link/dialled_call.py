"""An agent or relay stream that can be used while its connection is still being established.

It combines `DialPlan`, which decides when to dial, with `souverix.dial`, which decides which route to use.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
import grpc.aio

from souverix.dial.contacts import CUT_OFF
from souverix.dial.dialer import Connection, Dialer, Unreachable
from souverix.node.link.dialling import DialPlan
from souverix.node.link.leader_watch import LeaderWatch
from souverix.tasks import first_done


class DialledCall:
    """A gRPC call that connects in the background, so that the caller's timeouts also cover connection setup.

    `connecting` yields the connection, and `start` opens the stream on its channel. If the server closes the stream
    before sending a welcome, that is recorded as a rejection and the next dial uses another route. The same
    happens if `leader_watch` finds that the server has hung and been replaced.
    """

    def __init__(
        self,
        plan: DialPlan,
        dialer: Dialer,
        pending_connection: Awaitable[Connection],
        start_call: Callable[[Any], Any],
        leader_watch: LeaderWatch | None = None,
    ) -> None:
        self._leader_watch = leader_watch
        self._plan = plan
        self._dialer = dialer
        #: None until the connection is established.
        self.connection: Connection | None = None
        self.is_welcomed = False
        self._call: Any = None
        self._is_rejected = False
        self._open_task = asyncio.create_task(self._open(pending_connection, start_call))

    async def wait_connected(self) -> Connection:
        """Waits for the connection. Raises `souverix.dial.dialer.Unreachable`."""
        return await asyncio.shield(self._open_task)

    async def read(self) -> Any:
        """Returns the next frame or grpc.aio.EOF. Raises grpc.aio.AioRpcError."""
        connection = self.connection or await self.wait_connected()
        is_handshake = not (self.is_welcomed or self._is_rejected)
        try:
            frame = await (self._read_handshake_frame() if is_handshake else self._call.read())
        except grpc.aio.AioRpcError as error:
            if connection.is_cut_off:
                raise Unreachable({str(connection.route): CUT_OFF}, timed_out=True) from error
            if is_handshake:
                self._record_rejection()
            raise
        if not is_handshake:
            return frame
        if frame is grpc.aio.EOF:
            self._record_rejection()
        elif frame.HasField("goodbye"):
            self._record_rejection(frame.goodbye.leader_address)
        elif _is_welcome(frame):
            self.is_welcomed = True
            await self._dialer.close()
        return frame

    async def write(self, request: Any) -> None:
        """Sends a frame. Raises grpc.aio.AioRpcError or asyncio.InvalidStateError if the stream has ended."""
        if self._call is None:
            await self.wait_connected()
        await self._call.write(request)

    async def done_writing(self) -> None:
        """Closes the sending side of the stream. Must be called after at least one write."""
        await self._call.done_writing()

    def cancel(self) -> None:
        """Cancels the stream or the connection attempt."""
        self._open_task.cancel()
        if self._call is not None:
            self._call.cancel()

    async def close(self) -> None:
        """Cancels the call and waits for the connection attempt to finish. The caller must close the connection."""
        self.cancel()
        (outcome,) = await asyncio.gather(self._open_task, return_exceptions=True)
        has_timed_out = isinstance(outcome, Unreachable) and outcome.timed_out
        if has_timed_out or (self.connection is not None and self.connection.is_cut_off):
            self._plan.record_silence()
        keeps_route, self._plan.keeps_route = self._plan.keeps_route, False
        if self.connection is not None and not (self._is_rejected or keeps_route):
            self._dialer.record_disconnect(self.connection.route)

    async def _open(self, pending_connection: Awaitable[Connection], start_call: Callable[[Any], Any]) -> Connection:
        connection = self.connection = await pending_connection
        self._plan.address, self._plan.route = connection.route.address, connection.route
        self._call = start_call(connection.channel)
        return connection

    async def _read_handshake_frame(self) -> Any:
        if self._leader_watch is None or self.connection is None:
            return await self._call.read()
        return await first_done(self._call.read(), self._leader_watch.raise_when_replaced(self.connection))

    def _record_rejection(self, leader_hint: str = "") -> None:
        self._is_rejected = True
        if self.connection is not None:
            # Respect the leader's retry-after delay, even if a standby redirects to it.
            usable_hint = "" if self._plan.is_backing_off(leader_hint) else leader_hint
            self._plan.has_other_route = self._dialer.record_rejection(self.connection.route, usable_hint)


def _is_welcome(frame: Any) -> bool:
    """Returns whether a frame is the controller's welcome message, which completes the handshake.

    With TLS the content is wrapped in an `AuthenticatedFrame`. The challenge that precedes the welcome message is the
    only such frame that contains certificates.
    """
    kind = frame.WhichOneof("kind")
    return bool(kind == "welcome" or (kind == "authenticated" and not frame.authenticated.certificates))
