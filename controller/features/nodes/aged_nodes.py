"""Finds the nodes whose trust score may have changed by age alone.

No commit lists these nodes, so finding them takes a scan of the whole fleet. A replica's node watches share that scan.
"""

import asyncio
from collections import deque
from typing import Final

import numpy as np

from controller.fleet.trust_score import has_aged
from controller.fleet.twin.freshness import Freshness
from controller.readmodel.columns import Column
from controller.readmodel.snapshot import Snapshot
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms

#: Number of rows to check before yielding to the event loop, which takes less than a millisecond.
ROWS_PER_SLICE: Final = 32_768

_MIN_SCAN_INTERVAL_MS: Final = 1000

#: Number of scan results to retain for watches that poll less often than others.
_MAX_RESULTS: Final = 64

#: The columns that `has_aged` takes.
_TIME_COLUMNS: Final = ("attestation_old_ms", "attested_until_ms", "unchanged_until_ms")


class AgedNodes:
    """The rows of the read model that have recently passed an age threshold. Scans only while a watch polls."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._scanned_ms = wall_clock_ms()
        self._is_scanning = False
        self._results: deque[Column] = deque(maxlen=_MAX_RESULTS)
        #: The number of scans that have found any rows.
        self.revision = 0

    async def scan(self, freshness: Freshness) -> None:
        """Finds the rows that have aged since the last scan, unless that scan is recent or still running."""
        now_ms = freshness.now_ms
        if self._is_scanning or abs(now_ms - self._scanned_ms) < _MIN_SCAN_INTERVAL_MS:
            return
        self._is_scanning = True
        try:
            columns, parts = self._replica.nodes.columns, []
            unreachable_since_ms = freshness.unreachable_domains(list(self._replica.state.authority.records))
            for start in range(0, len(columns), ROWS_PER_SLICE):
                if start:
                    await asyncio.sleep(0)
                snapshot = Snapshot(columns, now_ms, unreachable_since_ms)
                times_ms = (snapshot.column(name, slice(start, start + ROWS_PER_SLICE)) for name in _TIME_COLUMNS)
                parts.append(start + np.flatnonzero(has_aged(self._scanned_ms, now_ms, *times_ms)))
        finally:
            self._is_scanning = False
        self._scanned_ms = now_ms
        if any(map(len, parts)):
            self._results.append(np.concatenate(parts))
            self.revision += 1

    def find_rows_since(self, revision: int) -> Column:
        """Returns at least the rows that were found after `revision`, possibly repeated."""
        count = self.revision - revision
        if count > len(self._results):
            return np.arange(len(self._replica.nodes.columns))
        return np.concatenate(list(self._results)[-count:]) if count else np.empty(0, np.int64)
