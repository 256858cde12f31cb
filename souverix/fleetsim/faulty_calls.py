"""Injects delays, outages and invalid frames into a simulated node's stream, and counts its frames.

The wrapper is transparent to the agent and the controller.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import grpc.aio

from souverix.agent.v1 import nodelink_pb2
from souverix.fleetsim.calls import ClosedCall
from souverix.fleetsim.faults import FaultProfile, Misbehaviour
from souverix.node.link.connection import Dialler, LinkCall
from souverix.node.link.dialling import DialPlan
from souverix.node.relay.session import unwrap_frame

LATE_FRAME_DELAY_S = 4.0
"""How long a node with Misbehaviour.LATE delays a frame: nearly a heartbeat interval."""

FRAMES_PER_VIOLATION = 5
"""A misbehaving node violates the protocol once per this many frames, and otherwise works normally."""


@dataclass(slots=True)
class FleetCounters:
    """Fleet-wide counters."""

    linked: int = 0
    heartbeats: int = 0
    reports: int = 0
    acknowledged: int = 0
    commands: int = 0
    upgrades: int = 0
    violations: int = 0
    goodbyes: int = 0


class FaultyCall:
    """A stream with one node's faults. `age_s` returns how long the fleet has been running."""

    def __init__(
        self, inner: LinkCall, faults: FaultProfile, counters: FleetCounters, age_s: Callable[[], float]
    ) -> None:
        self._inner = inner
        self._faults = faults
        self._counters = counters
        self._age_s = age_s
        self._is_connected = False
        self._sent_frames = 0
        self._delayed_request: nodelink_pb2.ConnectRequest | None = None

    async def read(self) -> Any:
        """Returns the next frame after the configured delay, or EOF when an outage starts."""
        outage_start_s = self._faults.next_outage_s(self._age_s())
        try:
            async with asyncio.timeout(None if outage_start_s is None else outage_start_s - self._age_s()):
                frame = await self._inner.read()
        except TimeoutError:
            self.cancel()
            return grpc.aio.EOF
        if frame is not grpc.aio.EOF:
            if self._faults.late_s:
                await asyncio.sleep(self._faults.late_s)
            self._count_received_frame(frame)
        return frame

    def _count_received_frame(self, frame: nodelink_pb2.ConnectResponse) -> None:
        match unwrap_frame(frame).WhichOneof("kind"):
            case "welcome":
                self._is_connected = True
                self._counters.linked += 1
            case "report_ack":
                self._counters.acknowledged += 1
            case "command":
                self._counters.commands += 1
            case "goodbye":
                self._counters.goodbyes += 1

    async def write(self, request: nodelink_pb2.ConnectRequest) -> None:
        """Sends a frame, applying the node's misbehaviour."""
        content = _strip_signature(request)
        kind = content.WhichOneof("kind")
        self._counters.heartbeats += kind == "heartbeat"
        self._counters.reports += kind == "report"
        self._counters.reports += len(content.replay_chunk.reports)
        self._sent_frames += 1
        is_violation_due = self._is_connected and self._sent_frames % FRAMES_PER_VIOLATION == 0
        misbehaviour = self._faults.misbehaviour
        if misbehaviour is Misbehaviour.NONE:
            await self._inner.write(request)
        elif misbehaviour is Misbehaviour.LATE:
            self._counters.violations += is_violation_due
            await asyncio.sleep(LATE_FRAME_DELAY_S if is_violation_due else 0)
            await self._inner.write(request)
        elif misbehaviour is Misbehaviour.DUPLICATE:
            await self._inner.write(request)
            if kind == "report" and self._is_connected:
                self._counters.violations += 1
                await self._inner.write(request)
        elif misbehaviour is Misbehaviour.OUT_OF_ORDER:
            await self._write_out_of_order(request, kind)
        else:
            await self._inner.write(request)
            if is_violation_due:
                self._counters.violations += 1
                await self._inner.write(_build_invalid_frame(self._sent_frames))

    async def _write_out_of_order(self, request: nodelink_pb2.ConnectRequest, kind: str | None) -> None:
        delayed_request, self._delayed_request = self._delayed_request, None
        if kind == "report" and delayed_request is None:
            self._delayed_request = nodelink_pb2.ConnectRequest()
            self._delayed_request.CopyFrom(request)
            return
        await self._inner.write(request)
        if delayed_request is not None:
            self._counters.violations += kind == "report"
            await self._inner.write(delayed_request)

    async def done_writing(self) -> None:
        """Closes the sending side of the stream."""
        await self._inner.done_writing()

    def cancel(self) -> None:
        """Closes the stream."""
        if self._is_connected:
            self._is_connected = False
            self._counters.linked -= 1
        self._inner.cancel()


def with_faults(dialler: Dialler, faults: FaultProfile, counters: FleetCounters, age_s: Callable[[], float]) -> Dialler:
    """Wraps a dialler to inject `faults` into its streams. During an outage, connection attempts fail."""

    @asynccontextmanager
    async def dial(plan: DialPlan) -> AsyncIterator[LinkCall]:
        if faults.outage_end_s(age_s()) is not None:
            yield ClosedCall()
            return
        async with dialler(plan) as inner_call:
            call = FaultyCall(inner_call, faults, counters, age_s)
            try:
                yield call
            finally:
                call.cancel()

    return dial


def _strip_signature(request: nodelink_pb2.ConnectRequest) -> nodelink_pb2.ConnectRequest:
    """Unwraps a frame from its signature envelope, if it has one."""
    if request.HasField("signed"):
        return nodelink_pb2.ConnectRequest.FromString(request.signed.frame)
    return request


def _build_invalid_frame(number: int) -> nodelink_pb2.ConnectRequest:
    """Builds an invalid frame: an empty frame, an empty report or a duplicate hello."""
    match number // FRAMES_PER_VIOLATION % 3:
        case 0:
            return nodelink_pb2.ConnectRequest()
        case 1:
            return nodelink_pb2.ConnectRequest(report=nodelink_pb2.Report())
        case _:
            return nodelink_pb2.ConnectRequest(hello=nodelink_pb2.AgentHello(node="?"))
