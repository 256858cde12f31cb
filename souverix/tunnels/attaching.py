"""How an agent, a relay or a controller attaches to a tunnel: by a connection of its own to the hop above."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import grpc.aio

from souverix.dial.dialer import Dialer
from souverix.dial.limits import STALL_TIMEOUT_S
from souverix.payloads.download import OPTIONS
from souverix.payloads.errors import PayloadPostponed
from souverix.payloads.limited_link import Carry
from souverix.tasks import first_done
from souverix.trust.channels import ClientTls
from souverix.tunnels.frames import Stream, TunnelError
from souverix.v1.tunnel_pb2 import AttachTunnelRequest, TunnelEnd, TunnelFrame
from souverix.v1.tunnel_pb2_grpc import TunnelServiceStub

_log = logging.getLogger(__name__)

#: Serves a tunnel, given the stream to the hop above. Raises `TunnelError`.
Work = Callable[[Stream], Awaitable[None]]

#: The headers of HTTP/2 and gRPC. Every frame counts, or a caller could use up a link with frames without data.
_FRAME_OVERHEAD_BYTES = 14

_CALL_ERRORS = (grpc.aio.AioRpcError, asyncio.InvalidStateError)


@dataclass(frozen=True, slots=True)
class Attacher:
    """The link of one process to the hop above. `name` is its id, for errors."""

    name: str
    tls: Callable[[], ClientTls | None]
    carry: Carry

    async def attach(self, addresses: Sequence[str], node: str, id: bytes, work: Work) -> None:
        """Attaches at the replica that knows the tunnel, runs `work`, and tells the hop above how that has ended.

        `work` is cancelled if the hop above goes away. If none accepts the call, that is logged.
        """
        try:
            async with Dialer(OPTIONS) as dialer:
                while True:
                    async with await dialer.open(addresses, self.tls()) as connection:
                        call = TunnelServiceStub(connection.channel).AttachTunnel()
                        try:
                            async with asyncio.timeout(STALL_TIMEOUT_S):
                                await call.write(AttachTunnelRequest(node=node, id=id))
                                if await call.read() is grpc.aio.EOF:
                                    return
                        except _CALL_ERRORS:
                            if not dialer.refused(connection.route):
                                raise
                        else:
                            await _DialledStream(self, call).run(work)
                            return
        except (*_CALL_ERRORS, TimeoutError) as error:
            cause = error.details() if isinstance(error, grpc.aio.AioRpcError) else repr(error)
            _log.warning("tunnel not attached", extra={"node": node, "error": cause})


class _DialledStream:
    """Tasks of its own read and write: to cancel either would cancel the call, before it has told why it ends."""

    def __init__(self, link: Attacher, call: Any) -> None:
        self._link, self._call = link, call
        self._incoming = asyncio.Queue[TunnelFrame](1)
        self._outgoing = asyncio.Queue[TunnelFrame](1)

    async def receive(self) -> TunnelFrame:
        frame = await self._incoming.get()
        await self._carry(frame.ByteSize() + _FRAME_OVERHEAD_BYTES)
        return frame

    async def send(self, frame: TunnelFrame) -> None:
        await self._carry(frame.ByteSize() + _FRAME_OVERHEAD_BYTES)
        await self._outgoing.put(frame)

    async def run(self, work: Work) -> None:
        try:
            with suppress(*_CALL_ERRORS, TimeoutError):
                await first_done(self._read(), self._write(), self._serve(work))
        finally:
            with suppress(TunnelError):
                await self._carry(0)

    async def _carry(self, size_bytes: int) -> None:
        try:
            await self._link.carry(size_bytes)
        except (PayloadPostponed, OSError) as error:
            message = f"{self._link.name} keeps to the limits of its uplink: {error}"
            raise TunnelError(message, grpc.StatusCode.RESOURCE_EXHAUSTED) from error

    async def _serve(self, work: Work) -> None:
        end = TunnelEnd()
        try:
            await self._carry(0)
            await work(self)
        except TunnelError as error:
            end = TunnelEnd(status_code=error.code.value[0], message=str(error))
        # The hop above ends the call once it has read everything. To close earlier would lose what is under way.
        async with asyncio.timeout(STALL_TIMEOUT_S if end.status_code else None):
            await self._outgoing.put(TunnelFrame(end=end))
            while True:
                await self._incoming.get()

    async def _read(self) -> None:
        while (response := await self._call.read()) is not grpc.aio.EOF:
            await self._incoming.put(response.frame)

    async def _write(self) -> None:
        while True:
            await self._call.write(AttachTunnelRequest(frame=await self._outgoing.get()))
