"""Records the number of drifting and absent nodes per domain, as a baseline for detecting unusual counts.

The measurements are local to this replica and are not written to the event log.
"""

import asyncio
import contextlib
import logging
import time
from typing import NamedTuple

from controller.features.domains.point_history import PointHistory
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from souverix.v1 import connectivity_pb2, drift_pb2

#: Seconds between measurements. Only the maximum of each hour is stored.
POLL_INTERVAL_S = 60.0

#: Maximum number of domains to measure (nine megabytes of files). Domains near the root have priority.
MAX_DOMAINS = 1000

#: Lower limit for the baseline. Counts up to this value are normal even if nodes are rarely absent or drifting.
MIN_BASELINE_COUNT = 3

HOURS_PER_DAY = 24

#: Connectivity modes of nodes that have been offline for longer than expected.
ABSENT_MODES = (connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS, connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED)

_log = logging.getLogger(__name__)


class NodeCounts(NamedTuple):
    """The maximum counts in a domain's subtree during one hour. `hour` is in hours since the epoch."""

    hour: int
    drifting: int
    absent: int | None


class NodeCountRecorder:
    """Periodically records node counts and computes their baselines."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        directory = replica.config.controller.data_dir / "node-counts"
        self._history = PointHistory(directory, NodeCounts, HOURS_PER_DAY)
        #: The baseline counts by domain. Domains with less than a day of measurements are omitted.
        self.baselines: dict[str, NodeCounts] = {}

    async def run(self, journal: Journal) -> None:
        """Records measurements until cancelled."""
        logged_error, computed_hour = "", 0
        with contextlib.suppress(OSError):
            await asyncio.to_thread(self._history.remove_expired, time.time())
        try:
            while True:
                hour = int(time.time()) // 3600
                measurements = await self._measure(hour)
                problem = await asyncio.to_thread(self._history.try_add, measurements)
                if problem and problem != logged_error:
                    _log.warning("failed to store node counts", extra={"error": problem})
                logged_error = problem
                if hour != computed_hour:
                    self.baselines = await asyncio.to_thread(self._compute_baselines, list(measurements), hour)
                    computed_hour = hour
                await asyncio.sleep(POLL_INTERVAL_S)
        finally:
            self.baselines = {}

    async def _measure(self, hour: int) -> dict[str, NodeCounts]:
        table, nodes = self._replica.state.authority, self._replica.nodes
        get_codes, totals = nodes.columns.values["domain"].existing_codes, nodes.columns.totals
        by_depth = sorted(table.records, key=lambda domain: len(table.get_path(domain) or ()))
        measurements = {}
        for domain in by_depth[:MAX_DOMAINS]:
            sums = totals.aggregate_numeric(get_codes(nodes.tree.subtree(domain)))
            modes, states = sums.counts_by("mode"), sums.counts_by("drift_state")
            absent = sum(modes[mode] for mode in ABSENT_MODES)
            measurements[domain] = NodeCounts(hour, states[drift_pb2.DRIFT_STATE_DRIFTING], absent)
            await asyncio.sleep(0)
        return measurements

    def _compute_baselines(self, domains: list[str], hour: int) -> dict[str, NodeCounts]:
        baselines = {}
        with contextlib.suppress(OSError):
            for domain in domains:
                baseline = self._history.compute_baseline(domain, hour)
                if baseline is not None:
                    counts = (max(MIN_BASELINE_COUNT, count or 0) for count in baseline[1:])
                    baselines[domain] = NodeCounts(baseline.hour, *counts)
        return baselines
