"""The stream of a simulated node with its faults: delays, outages and invalid frames. Also counts frames.

The agent and the controller do not know of it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import grpc.aio

from souverix.agent.v1 import nodelink_pb2
from souverix.fleetsim.calls import ClosedCall
from souverix.fleetsim.faults import FaultProfile, Misbehaviour
from souverix.node.link.connection import Call, Dialler
from souverix.node.link.dialling import DialPlan
from souverix.node.relay.session import unsealed

LATE_S = 4.0
"""How long a node with Misbehaviour.LATE delays a frame: nearly a heartbeat interval."""

VIOLATION_EVERY = 5
"""A node breaks the protocol once in this many frames. The frames in between let it work as a node."""


@dataclass(slots=True)
class Tally:
    """Counters of a fleet."""

    linked: int = 0
    cut_off: int = 0
    heartbeats: int = 0
    reports: int = 0
    acknowledged: int = 0
    commands: int = 0
    upgrades: int = 0
    violations: int = 0
    sent_away: int = 0


class FaultyCall:
    """A stream with one node's faults. `age_s` returns how long the fleet has been running."""

    def __init__(
        self, inner: Call, faults: FaultProfile, tally: Tally, age_s: Callable[[], float]
    ) -> None:
        self._inner = inner
        self._faults = faults
        self._tally = tally
        self._age_s = age_s
        self._linked = False
        self._sent = 0
        self._delayed: nodelink_pb2.ConnectRequest | None = None

    async def read(self) -> Any:
        """The next frame, delayed; the end of the stream once an outage begins."""
        cut_s = self._faults.next_cut_s(self._age_s())
        try:
            async with asyncio.timeout(None if cut_s is None else cut_s - self._age_s()):
                frame = await self._inner.read()
        except TimeoutError:
            self.cancel()
            return grpc.aio.EOF
        if frame is not grpc.aio.EOF:
            if self._faults.late_s:
                await asyncio.sleep(self._faults.late_s)
            self._count(frame)
        return frame

    def _count(self, frame: nodelink_pb2.ConnectResponse) -> None:
        match unsealed(frame).WhichOneof("kind"):
            case "welcome":
                self._linked = True
                self._tally.linked += 1
            case "report_ack":
                self._tally.acknowledged += 1
            case "command":
                self._tally.commands += 1
            case "goodbye":
                self._tally.sent_away += 1

    async def write(self, request: nodelink_pb2.ConnectRequest) -> None:
        """Sends a frame, with the node's misbehaviour."""
        content = _unsigned(request)
        kind = content.WhichOneof("kind")
        self._tally.heartbeats += kind == "heartbeat"
        self._tally.reports += kind == "report"
        self._tally.reports += len(content.replay_chunk.reports)
        self._sent += 1
        is_turn = self._linked and self._sent % VIOLATION_EVERY == 0
        misbehaviour = self._faults.misbehaviour
        if misbehaviour is Misbehaviour.NONE:
            await self._inner.write(request)
        elif misbehaviour is Misbehaviour.LATE:
            self._tally.violations += is_turn
            await asyncio.sleep(LATE_S if is_turn else 0)
            await self._inner.write(request)
        elif misbehaviour is Misbehaviour.DUPLICATE:
            await self._inner.write(request)
            if kind == "report" and self._linked:
                self._tally.violations += 1
                await self._inner.write(request)
        elif misbehaviour is Misbehaviour.OUT_OF_ORDER:
            await self._write_out_of_order(request, kind)
        else:
            await self._inner.write(request)
            if is_turn:
                self._tally.violations += 1
                await self._inner.write(_garbage(self._sent))

    async def _write_out_of_order(
        self, request: nodelink_pb2.ConnectRequest, kind: str | None
    ) -> None:
        delayed, self._delayed = self._delayed, None
        if kind == "report" and delayed is None:
            self._delayed = nodelink_pb2.ConnectRequest()
            self._delayed.CopyFrom(request)
            return
        await self._inner.write(request)
        if delayed is not None:
            self._tally.violations += kind == "report"
            await self._inner.write(delayed)

    async def done_writing(self) -> None:
        """The node sends nothing more."""
        await self._inner.done_writing()

    def cancel(self) -> None:
        """Closes the stream."""
        if self._linked:
            self._linked = False
            self._tally.linked -= 1
        self._inner.cancel()


def with_faults(
    dialler: Dialler, faults: FaultProfile, tally: Tally, age_s: Callable[[], float]
) -> Dialler:
    """Returns a dialler whose streams have the faults of `faults`. During an outage nobody answers."""

    @asynccontextmanager
    async def dial(plan: DialPlan) -> AsyncIterator[Call]:
        if faults.cut_until_s(age_s()) is not None:
            yield ClosedCall()
            return
        async with dialler(plan) as inner:
            call = FaultyCall(inner, faults, tally, age_s)
            try:
                yield call
            finally:
                call.cancel()

    return dial


def _unsigned(request: nodelink_pb2.ConnectRequest) -> nodelink_pb2.ConnectRequest:
    """A frame without its signature."""
    if request.HasField("signed"):
        return nodelink_pb2.ConnectRequest.FromString(request.signed.frame)
    return request


def _garbage(number: int) -> nodelink_pb2.ConnectRequest:
    """An invalid frame: an empty one, a report without number or content, or a second hello."""
    match number // VIOLATION_EVERY % 3:
        case 0:
            return nodelink_pb2.ConnectRequest()
        case 1:
            return nodelink_pb2.ConnectRequest(report=nodelink_pb2.Report())
        case _:
            return nodelink_pb2.ConnectRequest(hello=nodelink_pb2.AgentHello(node="?"))
