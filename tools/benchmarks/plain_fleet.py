"""The query baseline: the same fleet in plain SQLite, with handwritten SQL.

The tables and indexes are tailored to the benchmark's queries, which a product with arbitrary filters cannot do.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from controller.fleet.twin.component_views import get_component_version
from controller.readmodel.column_checkpoint import load_checkpoint
from controller.readmodel.store.column_parts import read_column_parts
from souverix.internal.v1 import records_pb2
from souverix.v1 import connectivity_pb2, drift_pb2, lifecycle_pb2, node_pb2
from souverix.version_order import read_version
from tools.benchmarks.fleet import NodeRecords, region_of
from tools.benchmarks.queries import PAGE_SIZE

#: Content of each aspect's column.
ASPECTS: dict[str, Any] = {
    "placement": records_pb2.Placement,
    "existence": records_pb2.Existence,
    "node_spec": node_pb2.NodeSpec,
    "desired_state": node_pb2.DesiredState,
    "actual_state": node_pb2.ActualState,
    "lifecycle": lifecycle_pb2.LifecycleState,
    "link_state": connectivity_pb2.LinkState,
}

_ROWS = """
CREATE TABLE fleet (
    id TEXT PRIMARY KEY, region TEXT, zone TEXT, mode INT, phase INT, health INT, version INT, policy TEXT,
    drift_state INT, severity INT, score REAL, objects INT, report_ms INT, conflicted INT
) WITHOUT ROWID;
CREATE TABLE tags (tag TEXT, id TEXT, PRIMARY KEY (tag, id)) WITHOUT ROWID;
"""

_INDEXES = """
CREATE INDEX by_mode ON fleet (mode, id);
CREATE INDEX by_drift ON fleet (phase, drift_state, id);
CREATE INDEX by_version ON fleet (mode, version, id);
CREATE INDEX by_report ON fleet (conflicted, report_ms);
CREATE INDEX by_severity ON fleet (severity, id);
CREATE INDEX for_overviews ON fleet (region, mode, phase, health, drift_state, severity, version,
    policy, objects, score);
ANALYZE;
"""

_DRIFTING = drift_pb2.DRIFT_STATE_DRIFTING
_MEDIUM = drift_pb2.DRIFT_SEVERITY_MEDIUM
_ACTIVE = lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE
_AUTONOMOUS = connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS
_CACHED = connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED
_DEGRADED = node_pb2.RUNTIME_HEALTH_DEGRADED

#: The conditions of `FILTERS`, in the same order. The only parameter is the time of the oldest report that is not
#: stale.
CONDITIONS = (
    f"FROM fleet WHERE mode = {_AUTONOMOUS}",
    f"FROM fleet WHERE phase = {_ACTIVE} AND drift_state = {_DRIFTING}",
    f"FROM fleet WHERE mode = {_CACHED} AND version < 1004007",
    f"FROM tags JOIN fleet USING (id) WHERE tag = 'lab' AND health = {_DEGRADED}",
    "FROM fleet WHERE conflicted = 0 AND report_ms < :stale_ms",
    f"FROM fleet WHERE id GLOB 'zone-00*' AND severity >= {_MEDIUM}",
)

_OVERVIEWS = """
SELECT region, mode, phase, health, drift_state, severity, version, policy, count(*), sum(objects), sum(score)
FROM fleet GROUP BY region, mode, phase, health, drift_state, severity, version, policy
"""


class PlainFleet:
    """A SQLite file with the whole fleet. `take_records` and `take_rows` fill it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._db = sqlite3.connect(path, check_same_thread=False)
        self._db.execute("PRAGMA journal_mode = WAL")
        self._db.execute("PRAGMA synchronous = NORMAL")

    @property
    def size(self) -> int:
        """Returns the file size in bytes."""
        return sum(path.stat().st_size for path in self._path.parent.glob(f"{self._path.name}*"))

    def close(self) -> None:
        """Closes the file."""
        self._db.close()

    def take_records(self, records: Iterable[NodeRecords]) -> None:
        """Adds one row for each node, with one column for each aspect."""
        columns = ", ".join(f"{aspect} BLOB" for aspect in ASPECTS)
        self._db.execute(f"CREATE TABLE nodes (id TEXT PRIMARY KEY, domain TEXT, {columns})")
        self._db.executemany(
            f"INSERT INTO nodes VALUES ({', '.join('?' * (2 + len(ASPECTS)))})",  # noqa: S608
            ((n.node, n.zone, *(n.bodies[aspect].SerializeToString() for aspect in ASPECTS)) for n in records),
        )
        self._db.commit()

    def take_rows(self, store: Path) -> int:
        """Copies the read model's rows from a stopped controller's store, and returns their count."""
        self._db.executescript(_ROWS)
        tags: list[tuple[str, str]] = []
        self._db.executemany(
            f"INSERT INTO fleet VALUES ({', '.join('?' * 14)})",  # noqa: S608
            _rows(store, tags),
        )
        self._db.executemany("INSERT INTO tags VALUES (?, ?)", tags)
        self._db.commit()
        self._db.executescript(_INDEXES)
        [(count,)] = self._db.execute("SELECT count(*) FROM fleet")
        return int(count)

    def detail(self, node: str) -> None:
        """Returns everything about one node, parsed."""
        row = self._db.execute("SELECT * FROM nodes WHERE id = ?", (node,)).fetchone()
        _parse(row)

    def page(self, which: int, now_ms: int) -> int:
        """Returns the parsed first page of nodes that match one of `FILTERS`, and the total match count."""
        condition, parameters = CONDITIONS[which], {"stale_ms": now_ms - 20_000}
        rows = self._db.execute(
            f"SELECT * FROM nodes JOIN (SELECT id {condition} ORDER BY id LIMIT {PAGE_SIZE})"  # noqa: S608
            " USING (id) ORDER BY id",
            parameters,
        )
        for row in rows:
            _parse(row)
        [(count,)] = self._db.execute(f"SELECT count(*) {condition}", parameters)
        return int(count)

    def overview(self) -> int:
        """Returns the statistics of all regions, and the number of groups."""
        return len(self._db.execute(_OVERVIEWS).fetchall())


def _parse(row: tuple[Any, ...]) -> None:
    for message, value in zip(ASPECTS.values(), row[2:], strict=True):
        message.FromString(value)


def _rows(store: Path, tags: list[tuple[str, str]]) -> Iterator[tuple[Any, ...]]:
    connection = sqlite3.connect(f"file:{store}?mode=ro", uri=True)
    try:
        saved = load_checkpoint(read_column_parts(connection))
        if saved is None:
            raise ValueError(f"{store} has no checkpoint of the read model")
        for row in range(len(saved.columns)):
            if (summary := saved.columns.summary(row)) is None:
                continue
            node, domain = saved.columns.ids.get_id(row), summary.domain
            tags += ((tag, node) for tag in summary.tags)
            version = read_version(get_component_version(summary.release[0]))
            release = version.precedence.numbers[:3] if version is not None else (0, 0, 0)
            yield (
                node,
                region_of(domain),
                domain,
                summary.mode,
                summary.phase,
                summary.health,
                release[0] * 1_000_000 + release[1] * 1000 + release[2],
                summary.governing_policy,
                summary.drift_state,
                summary.drift_severity,
                summary.drift_score,
                summary.drift_objects,
                summary.unchanged_until_ms,
                summary.conflicted,
            )
    finally:
        connection.close()
