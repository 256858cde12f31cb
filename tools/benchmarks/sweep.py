"""Benchmark: the periodic sweep for nodes whose connectivity mode must change.

The baseline is the same query in plain SQLite.
"""

from __future__ import annotations

import random
import sqlite3
import time

from controller.fleet.connectivity.spectrum import Mode, Thresholds
from controller.fleet.connectivity.table import ConnectivityTable, Disconnect
from tools.benchmarks.fleet import node_name

_LIMITS = Thresholds()
_INTERVAL_S = 12 * 3600.0
_MODES = 12 * [Mode.EDGE_CACHED] + 2 * [Mode.AUTONOMOUS] + [Mode.DISCONNECTED]

#: Modes of disconnected nodes that change after some time.
_DUE = f"""
SELECT count(*) FROM links WHERE (mode = {int(Mode.EDGE_CACHED)} AND left_at <= :now - interval)
    OR (mode = {int(Mode.AUTONOMOUS)} AND last_seen <= :now - {_LIMITS.disconnected_after_s})
    OR (mode IN ({int(Mode.LIVE)}, {int(Mode.DELAYED)}, {int(Mode.RETURNING)}, {int(Mode.REPLAYING)})
        AND left_at <= :now - {_LIMITS.autonomous_after_s})
"""  # noqa: S608


class Links:
    """The links of many nodes, in the controller's table and in SQLite."""

    def __init__(self, nodes: int) -> None:
        self._table = ConnectivityTable()
        self._plain = sqlite3.connect(":memory:")
        self._plain.execute(
            "CREATE TABLE links (node TEXT PRIMARY KEY, mode INT, last_seen REAL, left_at REAL, interval REAL)"
        )
        self._plain.executemany(
            "INSERT INTO links VALUES (?, ?, ?, ?, ?)",
            (self._add(node_name(number), random.Random(number)) for number in range(nodes)),
        )

    def _add(self, node: str, rng: random.Random) -> tuple[str, int, float, float, float | None]:
        mode, seen_s = rng.choice(_MODES), -rng.uniform(3600.0, _INTERVAL_S)
        interval_s = _INTERVAL_S if mode is Mode.EDGE_CACHED else None
        self._table.restore(node, "d", mode, seen_s, interval_s, 0.0, Disconnect("connection_lost", ""))
        return node, int(mode), seen_s, -_LIMITS.autonomous_after_s, interval_s

    def sweep_s(self) -> float:
        """Returns the duration of a sweep that finds nothing."""
        began_s = time.perf_counter()
        due = [change for part in self._table.sweep(1.0) for change in part]
        taken_s = time.perf_counter() - began_s
        assert not due
        return taken_s

    def plain_s(self) -> float:
        """Returns the duration of the same query in SQLite."""
        began_s = time.perf_counter()
        [(due,)] = self._plain.execute(_DUE, {"now": 1.0})
        taken_s = time.perf_counter() - began_s
        assert not due
        return taken_s
