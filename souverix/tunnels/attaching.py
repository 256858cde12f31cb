"""Attaches an agent, relay or controller to a tunnel, over a dedicated connection to its upstream hop."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import grpc.aio

from souverix.agent.v1.tunnel_link_pb2 import AttachTunnelRequest
from souverix.agent.v1.tunnel_link_pb2_grpc import TunnelLinkServiceStub
from souverix.dial.dialer import Dialer
from souverix.dial.limits import STALL_TIMEOUT_S
from souverix.payloads.download import OPTIONS
from souverix.payloads.errors import PayloadPostponed
from souverix.payloads.limited_link import TrafficMeter
from souverix.tasks import first_done
from souverix.trust.channels import ClientTls
from souverix.tunnels.frames import TunnelError, TunnelStream
from souverix.v1.tunnel_pb2 import TunnelEnd, TunnelFrame

_log = logging.getLogger(__name__)

#: Serves a tunnel, given the upstream stream. Raises `TunnelError`.
TunnelHandler = Callable[[TunnelStream], Awaitable[None]]

#: HTTP/2 and gRPC header size. It is charged to every frame, so that empty frames cannot bypass the uplink limits.
_FRAME_OVERHEAD_BYTES = 14

_CALL_ERRORS = (grpc.aio.AioRpcError, asyncio.InvalidStateError)


@dataclass(frozen=True, slots=True)
class Attacher:
    """Opens tunnel connections from this process to its upstream hop. `name` identifies the process in errors."""

    name: str
    tls: Callable[[], ClientTls | None]
    carry: TrafficMeter

    async def attach(self, addresses: Sequence[str], node: str, id: bytes, handler: TunnelHandler) -> None:
        """Attaches to the upstream replica that has the tunnel, runs `handler`, and reports the outcome upstream.

        `handler` is cancelled if the upstream hop disconnects. If no replica accepts the RPC, a warning is logged.
        """
        try:
            async with Dialer(OPTIONS) as dialer:
                while True:
                    async with await dialer.open(addresses, self.tls()) as connection:
                        call = TunnelLinkServiceStub(connection.channel).AttachTunnel()
                        try:
                            async with asyncio.timeout(STALL_TIMEOUT_S):
                                await call.write(AttachTunnelRequest(node=node, id=id))
                                if await call.read() is grpc.aio.EOF:
                                    return
                        except _CALL_ERRORS:
                            if not dialer.record_rejection(connection.route):
                                raise
                        else:
                            await _DialledStream(self, call).run(handler)
                            return
        except (*_CALL_ERRORS, TimeoutError) as error:
            cause = error.details() if isinstance(error, grpc.aio.AioRpcError) else repr(error)
            _log.warning("failed to attach to tunnel", extra={"node": node, "error": cause})


class _DialledStream:
    """An upstream tunnel stream.

    Reads and writes run in dedicated tasks, because cancelling either would cancel the RPC before the close reason is
    sent.
    """

    def __init__(self, attacher: Attacher, call: Any) -> None:
        self._attacher, self._call = attacher, call
        self._incoming_frames = asyncio.Queue[TunnelFrame](1)
        self._outgoing_frames = asyncio.Queue[TunnelFrame](1)

    async def receive(self) -> TunnelFrame:
        frame = await self._incoming_frames.get()
        await self._charge_uplink(frame.ByteSize() + _FRAME_OVERHEAD_BYTES)
        return frame

    async def send(self, frame: TunnelFrame) -> None:
        await self._charge_uplink(frame.ByteSize() + _FRAME_OVERHEAD_BYTES)
        await self._outgoing_frames.put(frame)

    async def run(self, handler: TunnelHandler) -> None:
        try:
            with suppress(*_CALL_ERRORS, TimeoutError):
                await first_done(self._read(), self._write(), self._serve(handler))
        finally:
            with suppress(TunnelError):
                await self._charge_uplink(0)

    async def _charge_uplink(self, size_bytes: int) -> None:
        try:
            await self._attacher.carry(size_bytes)
        except (PayloadPostponed, OSError) as error:
            message = f"the tunnel is blocked by the uplink limits of {self._attacher.name}: {error}"
            raise TunnelError(message, grpc.StatusCode.RESOURCE_EXHAUSTED) from error

    async def _serve(self, handler: TunnelHandler) -> None:
        end = TunnelEnd()
        try:
            await self._charge_uplink(0)
            await handler(self)
        except TunnelError as error:
            end = TunnelEnd(status_code=error.code.value[0], message=str(error))
        # Wait for the upstream hop to close the RPC after reading everything. Closing first would lose data in flight.
        async with asyncio.timeout(STALL_TIMEOUT_S if end.status_code else None):
            await self._outgoing_frames.put(TunnelFrame(end=end))
            while True:
                await self._incoming_frames.get()

    async def _read(self) -> None:
        while (response := await self._call.read()) is not grpc.aio.EOF:
            await self._incoming_frames.put(response.frame)

    async def _write(self) -> None:
        while True:
            await self._call.write(AttachTunnelRequest(frame=await self._outgoing_frames.get()))
