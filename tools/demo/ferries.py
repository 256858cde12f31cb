"""Nodes on ferries, whose voyages take them through all seven connectivity states.

Nothing here sets a state. A ferry only degrades its link or restarts its agent, and the controller draws its own
conclusions with the default thresholds. Each ferry starts with a different leg, so every state appears every minute.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from typing import Any

from souverix.agent.v1 import nodelink_pb2
from souverix.node.link.connection import LinkCall
from souverix.node.link.dialling import DialPlan
from souverix.tasks import spawn
from souverix.v1 import node_pb2
from tools.demo.appliances import Appliance
from tools.lab.tcp_proxy import TcpProxy


@dataclass(frozen=True, slots=True)
class Leg:
    """The conditions on one part of a voyage. The defaults are those of a ferry in port."""

    round_trip_s: float = 0.0
    has_coverage: bool = True
    #: If set, the ferry reconnects with a backlog, and uploads it at this rate.
    replay_bytes_per_s: int = 0
    has_power: bool = True
    #: If set, the agent connects only at this interval.
    connect_interval_s: float = 0.0


VOYAGE = (
    Leg(),  # LIVE
    Leg(round_trip_s=2.7),  # DELAYED, once the smoothed round-trip time exceeds a second
    Leg(has_coverage=False),  # AUTONOMOUS
    Leg(replay_bytes_per_s=300),  # RETURNING until the first chunk arrives, then REPLAYING
    Leg(has_power=False),  # DISCONNECTED
    Leg(connect_interval_s=45),  # EDGE_CACHED
)

#: A voyage causes ten transitions, and a controller records only two per node and minute, so shorter legs would hide
#: some states.
LEG_S = 60.0

#: Enough reports for three replay chunks, so that the replay has visible progress.
BACKLOG_REPORTS = 100

FERRIES = tuple(f"ferry-{number}" for number in range(1, len(VOYAGE) + 1))


class Ferry:
    """One of `FERRIES`, which reaches the relay at the address `relay` over a link of its own."""

    def __init__(self, appliance: Appliance, relay: str) -> None:
        host, _, port = relay.rpartition(":")
        self._appliance = appliance
        self._link = TcpProxy(host, int(port))
        self._leg = Leg()
        self._distance_km = 0
        self._at_sea = asyncio.Event()
        #: Closing this stack stops the agent.
        self._running = contextlib.AsyncExitStack()

    def depart(self) -> None:
        """Starts a voyage, unless the ferry is already at sea."""
        self._at_sea.set()

    async def run(self) -> None:
        """Runs the agent until cancelled. The ferry stays in port between voyages."""
        first_leg = FERRIES.index(self._appliance.settings.node)
        async with self._link, self._running:
            await self._start_agent()
            while True:
                await self._at_sea.wait()
                for leg in VOYAGE[first_leg:] + VOYAGE[:first_leg]:
                    end_s = time.monotonic() + LEG_S
                    await self._start_leg(leg)
                    await asyncio.sleep(end_s - time.monotonic())
                await self._start_leg(Leg())
                self._at_sea.clear()

    async def _start_leg(self, leg: Leg) -> None:
        previous, self._leg = self._leg, leg
        if not leg.has_power:
            await self._running.aclose()
        elif not previous.has_power or leg.connect_interval_s != previous.connect_interval_s:
            await self._running.aclose()
            await self._start_agent()
        if leg.replay_bytes_per_s:
            self._link.cut()
            self._report_distances()
        if leg.has_coverage:
            self._link.heal()
            self._link.delay(leg.round_trip_s)
        else:
            self._link.cut()

    async def _start_agent(self) -> None:
        settings = replace(
            self._appliance.settings,
            controllers=(self._link.endpoint,),
            connect_interval_s=self._leg.connect_interval_s,
        )
        self._agent = self._appliance.create_agent(settings, self._dial, self._describe)
        stop = asyncio.Event()
        tasks = await self._running.enter_async_context(asyncio.TaskGroup())
        tasks.create_task(self._agent.run(stop))
        self._running.callback(stop.set)

    def _report_distances(self) -> None:
        """Queues the reports that a longer outage would have produced."""
        for _ in range(BACKLOG_REPORTS):
            self._distance_km += 1
            self._agent.report()

    def _describe(self, state: node_pb2.ActualState) -> None:
        state.components[0].values["distance_km"] = str(self._distance_km)

    @contextlib.asynccontextmanager
    async def _dial(self, plan: DialPlan) -> AsyncIterator[LinkCall]:
        async with self._appliance.dial(plan) as call:
            rate = self._leg.replay_bytes_per_s
            yield ThrottledCall(call, rate) if rate else call


class ThrottledCall:
    """A stream through a relay whose uploads are limited to `bytes_per_s`, while heartbeats have priority.

    A TCP proxy cannot tell the two apart. At this rate, it would spend most of a leg on the TLS handshake.
    """

    def __init__(self, call: LinkCall, bytes_per_s: int) -> None:
        self._call = call
        self._bytes_per_s = bytes_per_s
        self._uploads: asyncio.Queue[nodelink_pb2.ConnectRequest] = asyncio.Queue()
        self._write_lock = asyncio.Lock()
        self._uploader = spawn(self._upload(), on_failure=lambda _: call.cancel())

    async def read(self) -> Any:
        """Returns the next frame, or EOF."""
        return await self._call.read()

    async def write(self, request: nodelink_pb2.ConnectRequest) -> None:
        """Queues reports and results, which are the signed frames, and sends other frames at once."""
        if request.HasField("signed"):
            self._uploads.put_nowait(request)
        else:
            await self._send(request)

    async def done_writing(self) -> None:
        """Closes the sending side of the stream."""
        self._uploader.cancel()
        await self._call.done_writing()

    def cancel(self) -> None:
        """Closes the stream."""
        self._uploader.cancel()
        self._call.cancel()

    async def _upload(self) -> None:
        while True:
            request = await self._uploads.get()
            await asyncio.sleep(request.ByteSize() / self._bytes_per_s)
            await self._send(request)

    async def _send(self, request: nodelink_pb2.ConnectRequest) -> None:
        async with self._write_lock:
            await self._call.write(request)
