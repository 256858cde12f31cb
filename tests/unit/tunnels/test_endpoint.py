"""Flow control between tunnel endpoints."""

import asyncio
from dataclasses import dataclass

import pytest

from souverix.tasks import first_done
from souverix.tunnels.endpoint import MAX_WINDOW_BYTES, Endpoint, LocalIO
from souverix.tunnels.frames import TunnelError
from souverix.v1.tunnel_pb2 import TunnelFrame


@dataclass
class Wire:
    """Accepts any number of frames, like a connection with large buffers."""

    incoming: asyncio.Queue[TunnelFrame]
    outgoing: asyncio.Queue[TunnelFrame]
    sent_bytes: int = 0

    async def receive(self) -> TunnelFrame:
        return await self.incoming.get()

    async def send(self, frame: TunnelFrame) -> None:
        self.sent_bytes += len(frame.data)
        self.outgoing.put_nowait(frame)
        await asyncio.sleep(0)


async def endless() -> bytes:
    return bytes(256 * 1024)


async def test_stalled_reader_blocks_only_its_own_direction() -> None:
    near = Wire(asyncio.Queue(), asyncio.Queue())
    far = Wire(near.outgoing, near.incoming)
    taken_bytes, is_enough = 0, asyncio.Event()

    async def take_some(data: bytes) -> None:
        nonlocal taken_bytes
        if taken_bytes > 3 * MAX_WINDOW_BYTES:
            await asyncio.Event().wait()
        taken_bytes += len(data)

    async def take_all(_: bytes) -> None:
        if near.sent_bytes > 10 * MAX_WINDOW_BYTES:
            is_enough.set()

    ends = Endpoint(near, LocalIO(endless, take_some)), Endpoint(far, LocalIO(endless, take_all))
    await first_done(*(end.run() for end in ends), is_enough.wait())
    assert 0 < far.sent_bytes - taken_bytes <= MAX_WINDOW_BYTES


async def test_exceeding_the_window_closes_the_tunnel() -> None:
    wire, written = Wire(asyncio.Queue(), asyncio.Queue()), asyncio.Queue[bytes]()
    wire.incoming.put_nowait(TunnelFrame(data=await endless()))
    with pytest.raises(TunnelError, match="exceeded its flow control window"):
        await Endpoint(wire, LocalIO(endless, written.put)).run()
    assert written.empty()
