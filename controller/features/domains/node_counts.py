"""Measures how many nodes of each domain drift and how many are absent, so that unusual numbers can be told from usual
ones.

This is local observation: it is not part of the log, and other replicas do not have it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from typing import NamedTuple

from controller.features.domains.point_history import PointHistory
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from souverix.v1 import connectivity_pb2, drift_pb2

#: Seconds between two measurements. The largest values of an hour are kept.
POLL_INTERVAL_S = 60.0

#: Most domains that are measured, those near the root first. Their files take nine megabytes.
MAX_DOMAINS = 1000

#: Counts up to this always count as usual, even for a domain whose nodes are rarely absent or drifting.
ALWAYS_USUAL = 3

DAY_HOURS = 24

#: Modes of nodes that are away for longer than they should.
ABSENT = (
    connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS,
    connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED,
)

_log = logging.getLogger(__name__)


class NodeCounts(NamedTuple):
    """The largest numbers of an hour, in a domain and below it. `hour` is in hours since the epoch."""

    hour: int
    drifting: int
    absent: int | None


class NodeCountRecorder:
    """The measurements of one replica."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        directory = replica.config.controller.data_dir / "node-counts"
        self._history = PointHistory(directory, NodeCounts, DAY_HOURS)
        #: What each domain seldom exceeds. Domains that were measured for less than a day are left out.
        self.usual: dict[str, NodeCounts] = {}

    async def run(self, journal: Journal) -> None:
        """Measures until cancelled."""
        logged_error, computed_hour = "", 0
        with contextlib.suppress(OSError):
            await asyncio.to_thread(self._history.remove_old, time.time())
        try:
            while True:
                hour = int(time.time()) // 3600
                measured = await self._measure(hour)
                problem = await asyncio.to_thread(self._history.add_if_possible, measured)
                if problem and problem != logged_error:
                    _log.warning("failed to store node counts", extra={"error": problem})
                logged_error = problem
                if hour != computed_hour:
                    self.usual = await asyncio.to_thread(self._usual_of, list(measured), hour)
                    computed_hour = hour
                await asyncio.sleep(POLL_INTERVAL_S)
        finally:
            self.usual = {}

    async def _measure(self, hour: int) -> dict[str, NodeCounts]:
        table, nodes = self._replica.state.authority, self._replica.nodes
        codes_of, totals = nodes.columns.values["domain"].existing_codes, nodes.columns.totals
        by_depth = sorted(table.records, key=lambda domain: len(table.path_of(domain) or ()))
        measured = {}
        for domain in by_depth[:MAX_DOMAINS]:
            sums = totals.numbers_of(codes_of(nodes.tree.subtree(domain)))
            modes, states = sums.by("mode"), sums.by("drift_state")
            absent = sum(modes[mode] for mode in ABSENT)
            measured[domain] = NodeCounts(hour, states[drift_pb2.DRIFT_STATE_DRIFTING], absent)
            await asyncio.sleep(0)
        return measured

    def _usual_of(self, domains: list[str], hour: int) -> dict[str, NodeCounts]:
        usual_counts = {}
        with contextlib.suppress(OSError):
            for domain in domains:
                usual = self._history.usual(domain, hour)
                if usual is not None:
                    counts = (max(ALWAYS_USUAL, count or 0) for count in usual[1:])
                    usual_counts[domain] = NodeCounts(usual.hour, *counts)
        return usual_counts
