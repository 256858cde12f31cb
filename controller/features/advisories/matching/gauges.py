"""Exports vulnerability counts as gauges. Exports nothing without a feed, because zero would be misleading."""

import asyncio
import time
from collections.abc import Hashable, Sequence
from typing import Final

from controller.features.advisories.matching.live import LiveMatches
from controller.features.advisories.matching.messages import count_vulnerabilities
from controller.features.advisories.matching.scan import VulnerabilityScan
from controller.replica.replica import Replica
from controller.scheduling.work_queue import WorkQueue
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue

#: The pause after a recount, as a multiple of its CPU time. SBOMs change constantly in a large fleet.
PAUSE_FACTOR: Final = 20


class VulnerabilityGauges:
    """Recounts vulnerabilities after each metrics scrape. Start `run` as a background task before use."""

    def __init__(self, replica: Replica, matches: LiveMatches) -> None:
        self._replica = replica
        self._matches = matches
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        self._queue: WorkQueue[str] = WorkQueue(type(self).__name__, errors)
        self._values: Sequence[GaugeValue] = ()
        self._revision: Hashable | None = None

    def read(self) -> Sequence[GaugeValue]:
        """Returns the latest gauge values, and schedules a recount."""
        self._queue.add("gauges")
        return self._values

    async def run(self) -> None:
        """Performs scheduled recounts until cancelled."""
        await self._replica.wait_until_replayed()
        while True:
            await self._queue.wait()
            for key in self._queue.pop_due():
                with self._queue.attempt(key):
                    await self._count()
                    self._queue.done(key)

    async def _count(self) -> None:
        """Recomputes the gauge values if the advisory matches have changed."""
        revision = await self._matches.revision()
        if revision is None:
            self._values = ()
        elif revision != self._revision:
            scan = await self._matches.scan_domains(self._replica.state.authority.records)
            if scan.feeds:
                self._values, spent_s = await asyncio.to_thread(_compute_gauges, scan)
                await asyncio.sleep(PAUSE_FACTOR * spent_s)
        self._revision = revision


def _compute_gauges(scan: VulnerabilityScan) -> tuple[list[GaugeValue], float]:
    """Returns the gauge values, and the CPU seconds spent computing them."""
    start_s = time.thread_time()
    counts = count_vulnerabilities(scan.vulnerabilities())
    names = counts.DESCRIPTOR.fields_by_name
    values: list[GaugeValue] = [(catalogue.VULNERABILITIES, getattr(counts, name), name) for name in names]
    values.append((catalogue.VULNERABILITY_UNKNOWN_NODES, scan.count_unknown_nodes()))
    return values, time.thread_time() - start_s
