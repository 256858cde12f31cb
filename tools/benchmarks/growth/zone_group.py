"""Runs the simulated zones of one parent on an event loop in a background thread."""

import asyncio
import gc
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache
from typing import Any

import uvloop

from controller.scheduling.tasks import cancel_and_wait
from tools.benchmarks.deployment import Deployment
from tools.benchmarks.growth.common import TIMEOUT_S
from tools.benchmarks.growth.simulated_zone import SimulatedZone

#: The number of zones that register, or connect for the first time, concurrently.
SETUP_BATCH = 50

POLLED_ZONES_PER_S = 2_000


class ZoneGroup[Z: SimulatedZone]:
    """Controls the connections of sibling zones that run on `loop`. All methods block."""

    def __init__(self, deployment: Deployment, zones: Sequence[Z], loop: asyncio.AbstractEventLoop) -> None:
        self.deployment = deployment
        self.zones = zones
        self._parent = deployment.plan(zones[0].domain).parent
        self._loop = loop
        self._links: list[Future[None]] = []

    def join(self) -> None:
        """Registers all zones at their parent, and connects them. Raises `TimeoutError`."""
        self.deployment.wait_for_authority(self._parent)
        requests = [self.deployment.registration(zone.domain) for zone in self.zones]
        with self.deployment.client(self._parent) as client, ThreadPoolExecutor(SETUP_BATCH) as callers:
            list(callers.map(client.call, requests))
        for start in range(0, len(self.zones), SETUP_BATCH):
            self.connect(self.zones[start : start + SETUP_BATCH])

    @property
    def dials(self) -> int:
        """The number of connection attempts of all zones so far."""
        return sum(zone.dials for zone in self.zones)

    def connect(self, zones: Sequence[Z]) -> None:
        """Makes zones dial at once, and waits until they are in sync. Raises `TimeoutError`."""
        self._links += [asyncio.run_coroutine_threadsafe(zone.run(), self._loop) for zone in zones]
        self.wait_for(zones, SimulatedZone.is_in_sync, "connect")

    def disconnect(self) -> None:
        """Closes the connections of all zones without a goodbye."""
        while self._links:
            self._links.pop().cancel()
        self.wait_for(self.zones, lambda zone: not zone.is_in_sync(), "disconnect")

    def wait_for(self, zones: Sequence[Z], condition: Callable[[Z], bool], action: str) -> None:
        """Waits until all `zones` meet a condition. Raises `TimeoutError`, which names the expected `action`."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while late := self._call(lambda: [zone for zone in zones if not condition(zone)]):
            for link in filter(Future.done, self._links):
                link.result()
            if time.monotonic() > deadline_s:
                raise TimeoutError(
                    f"{len(late)} of {len(zones)} zones failed to {action}, and their parent lost its lease "
                    f"{self.deployment.count_lost_leases(self._parent)} times; last error: {late[0].last_error}"
                )
            # Polling a thousand zones would otherwise take much of the time that they need to make progress.
            time.sleep(max(0.1, len(zones) / POLLED_ZONES_PER_S))

    def _call[T](self, function: Callable[..., T], *arguments: Any) -> T:
        async def call() -> T:
            return function(*arguments)

        return asyncio.run_coroutine_threadsafe(call(), self._loop).result()


@contextmanager
def run_event_loop() -> Iterator[asyncio.AbstractEventLoop]:
    """Provides an event loop in a background thread, and cancels all its tasks when the block ends."""
    loop = _get_shared_loop()
    # A full garbage collection would pause all zones at once for seconds, and their links could time out.
    thresholds = gc.get_threshold()
    gc.set_threshold(*thresholds[:2], 2**30)
    try:
        yield loop
    finally:
        gc.set_threshold(*thresholds)
        asyncio.run_coroutine_threadsafe(_cancel_other_tasks(), loop).result()


@cache
def _get_shared_loop() -> asyncio.AbstractEventLoop:
    """Returns a loop that is never closed, because gRPC completes cancelled calls after their tasks have ended."""
    loop = uvloop.new_event_loop()
    threading.Thread(target=loop.run_forever, name="simulated-zones", daemon=True).start()
    return loop


async def _cancel_other_tasks() -> None:
    current = asyncio.current_task()
    await cancel_and_wait(*(task for task in asyncio.all_tasks() if task is not current))
