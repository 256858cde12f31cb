"""A high-latency, low-bandwidth link for in-memory gRPC, on the virtual clock. Messages arrive whole, as in gRPC."""

import asyncio
import time

from tests.support.fakes.memory_channel import Code, Context, MemoryLink, Status

#: The headers of TCP, TLS, HTTP/2 and gRPC for one message.
HEADER_BYTES = 90

#: What each side sends for a TLS handshake, and the round trips until the first message can follow.
TLS_BYTES, CONNECT_ROUND_TRIPS = 2_500, 2


class _Wire:
    """One direction. All calls share it, and its buffer has no limit."""

    def __init__(self) -> None:
        self.idle_at_s = 0.0
        self.queued_bytes = 0


class SlowMemoryLink(MemoryLink):
    """A second address of a server. Changes of `bytes_per_s` and `round_trip_s` apply to the next messages."""

    def __init__(self, target: str, bytes_per_s: float, round_trip_s: float) -> None:
        super().__init__(target)
        self.bytes_per_s, self.round_trip_s = bytes_per_s, round_trip_s
        self.calls = 0
        self._up, self._down = _Wire(), _Wire()
        self._open: dict[Context, asyncio.Task[None]] = {}

    @property
    def sent_bytes(self) -> int:
        """The bytes transmitted so far, in both directions."""
        now_s = time.monotonic()
        waiting_s = sum(max(0.0, wire.idle_at_s - now_s) for wire in (self._up, self._down))
        return self._up.queued_bytes + self._down.queued_bytes - int(waiting_s * self.bytes_per_s)

    def reset(self) -> None:
        """Aborts all calls, and drops the data in flight. New calls succeed."""
        now_s = time.monotonic()
        for wire in (self._up, self._down):
            wire.queued_bytes -= int(max(0.0, wire.idle_at_s - now_s) * self.bytes_per_s)
            wire.idle_at_s = now_s
        for near in list(self._open):
            near.give_up(Status(Code.UNAVAILABLE, "the link was reset"))

    def begin(self, method: str, context: Context) -> None:
        self.calls += 1
        context.task = self._open[context] = asyncio.create_task(self._carry(method, context))
        context.task.add_done_callback(lambda _: self._open.pop(context))

    async def _carry(self, method: str, near: Context) -> None:
        done_s = max(self._arrival_s(wire, TLS_BYTES) for wire in (self._up, self._down))
        await asyncio.sleep(done_s - time.monotonic() + (CONNECT_ROUND_TRIPS - 0.5) * self.round_trip_s)
        far = Context(near.invocation_metadata(), None, near.auth_context())
        super().begin(method, far)
        upward = asyncio.create_task(self._forward(self._up, near.requests, far.requests))
        try:
            await self._forward(self._down, far.responses, near.responses)
            near.end(await far.ended)
        finally:
            upward.cancel()
            far.give_up(Status(Code.CANCELLED))

    async def _forward(
        self, wire: _Wire, source: asyncio.Queue[bytes | None], target: asyncio.Queue[bytes | None]
    ) -> None:
        under_way: asyncio.Queue[tuple[float, bytes | None]] = asyncio.Queue()

        async def send() -> None:
            while True:
                data = await source.get()
                under_way.put_nowait((self._arrival_s(wire, len(data or b"")), data))

        sending = asyncio.create_task(send())
        try:
            data: bytes | None = b""
            while data is not None:
                arrival_s, data = await under_way.get()
                await asyncio.sleep(arrival_s - time.monotonic())
                target.put_nowait(data)
        finally:
            sending.cancel()

    def _arrival_s(self, wire: _Wire, size_bytes: int) -> float:
        size_bytes += HEADER_BYTES
        wire.queued_bytes += size_bytes
        wire.idle_at_s = max(wire.idle_at_s, time.monotonic()) + size_bytes / self.bytes_per_s
        return wire.idle_at_s + self.round_trip_s / 2
