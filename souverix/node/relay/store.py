"""The relay's database: its identity, the last welcome of each node, and reports stored while its controller was away.

One batch is stored for each node, as its agent signed it, until the controller has it, or for 30 days. The relay must
never acknowledge a report itself.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from dataclasses import dataclass

from souverix.agent.v1 import nodelink_pb2
from souverix.node.errors import StateDirUnusable
from souverix.node.storage.statedir import Database

MAX_KEPT_BYTES = 256 * 1024 * 1024
"""Most bytes of reports stored: a day's reports of a thousand nodes, but little for a small disk."""

MAX_STORED_AGE_S = 30 * 86_400
"""How long a report is stored that the controller does not accept, for example because its node was deleted."""

MAX_WELCOMES = 100_000
"""Most nodes whose last welcome is stored: five times what a relay carries at once."""

SCHEMA = """
CREATE TABLE kept (
    node    TEXT NOT NULL,
    source  TEXT NOT NULL,
    last    INTEGER NOT NULL,
    reports INTEGER NOT NULL,
    time_us INTEGER NOT NULL,
    batch   BLOB NOT NULL,
    PRIMARY KEY (node, source)
) WITHOUT ROWID;
CREATE TABLE relay (relay TEXT NOT NULL, source TEXT NOT NULL);
CREATE TABLE welcome (
    node    TEXT PRIMARY KEY,
    source  TEXT NOT NULL,
    welcome BLOB NOT NULL
) WITHOUT ROWID;
"""


@dataclass(frozen=True, slots=True)
class StoredBatch:
    """A stored batch. `source` names the numbering of its reports; `time_us` is the time when the relay received it."""

    node: str
    source: str
    time_us: int
    batch: nodelink_pb2.ReplayChunk

    @property
    def last(self) -> int:
        """Number of its last report."""
        return int(self.batch.first_sequence) + len(self.batch.reports) - 1


@dataclass(frozen=True, slots=True)
class StoredWelcome:
    """A node's last welcome: the controller's frame, and the source id of the agent that got it."""

    source: str
    frame: nodelink_pb2.ConnectResponse


class RelayStore:
    """The store of one relay. Every method raises StateUnavailable if the disk refuses."""

    def __init__(
        self, database: Database, relay: str, max_stored_bytes: int = MAX_KEPT_BYTES
    ) -> None:
        self._database = database
        self._max_stored_bytes = max_stored_bytes
        row = database.row("SELECT relay, source FROM relay")
        if row is None:
            self.source = secrets.token_hex(16)
            database.write("INSERT INTO relay VALUES (?, ?)", relay, self.source)
        elif row["relay"] != relay:
            raise StateDirUnusable(
                f"the state directory belongs to relay {row['relay']}, not to {relay}; name another --state-dir"
            )
        else:
            self.source = row["source"]
        self.buffered_reports = self.buffered_bytes = 0
        self._count()

    @property
    def is_full(self) -> bool:
        """Whether no further report can be stored."""
        return self.buffered_bytes >= self._max_stored_bytes

    def oldest_us(self) -> int | None:
        """When the oldest batch was received; None if there is none."""
        row = self._database.row("SELECT MIN(time_us) FROM kept")
        return row[0] if row is not None else None

    def store_welcomes(self, welcomes: Iterable[tuple[str, StoredWelcome]]) -> None:
        """Stores the last welcomes of nodes, in place of earlier ones."""
        with self._database.transaction():
            for node, welcome in welcomes:
                self._database.write(
                    "INSERT INTO welcome VALUES (?, ?, ?) ON CONFLICT (node) DO UPDATE SET "
                    "source = excluded.source, welcome = excluded.welcome",
                    node,
                    welcome.source,
                    welcome.frame.SerializeToString(),
                )
            excess = self._database.number("SELECT COUNT(*) FROM welcome") - MAX_WELCOMES
            if excess > 0:
                self._database.write(
                    "DELETE FROM welcome WHERE node IN (SELECT node FROM welcome LIMIT ?)", excess
                )

    def welcome_of(self, node: str) -> StoredWelcome | None:
        """A node's last welcome, or None."""
        row = self._database.row("SELECT source, welcome FROM welcome WHERE node = ?", node)
        if row is None:
            return None
        return StoredWelcome(row["source"], nodelink_pb2.ConnectResponse.FromString(row["welcome"]))

    def store_batches(self, batches: Iterable[StoredBatch]) -> None:
        """Stores batches as far as there is room; durable on return.

        An agent's later batch starts with the first report that its controller lacks. So it replaces an earlier batch,
        unless it ends before it.
        """
        try:
            with self._database.transaction():
                for stored in batches:
                    if self.is_full:
                        break
                    raw = stored.batch.SerializeToString()
                    self.buffered_bytes += len(raw) * self._database.write(
                        "INSERT INTO kept VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET last = excluded.last, "
                        "reports = excluded.reports, time_us = excluded.time_us, batch = excluded.batch "
                        "WHERE excluded.last > last",
                        stored.node,
                        stored.source,
                        stored.last,
                        len(stored.batch.reports),
                        stored.time_us,
                        raw,
                    )
        finally:
            self._count()

    def stored_batches(self) -> list[tuple[str, str]]:
        """Node and source of all stored batches, the oldest first."""
        rows = self._database.rows("SELECT node, source FROM kept ORDER BY time_us")
        return [(row["node"], row["source"]) for row in rows]

    def batch_of(self, node: str, source: str) -> nodelink_pb2.ReplayChunk | None:
        """The stored batch of an agent, or None."""
        row = self._database.row(
            "SELECT batch FROM kept WHERE node = ? AND source = ?", node, source
        )
        return None if row is None else nodelink_pb2.ReplayChunk.FromString(row["batch"])

    def acknowledge(self, node: str, source: str, sequence: int) -> None:
        """Deletes the batch if the controller has all its reports, that is, those up to `sequence`."""
        self._database.write(
            "DELETE FROM kept WHERE node = ? AND source = ? AND last <= ?", node, source, sequence
        )
        self._count()

    def expire(self, now_us: int) -> int:
        """Deletes batches that no controller accepted for too long. Returns how many."""
        deleted = self._database.write(
            "DELETE FROM kept WHERE time_us < ?", now_us - MAX_STORED_AGE_S * 1_000_000
        )
        if deleted:
            self._count()
        return deleted

    def _count(self) -> None:
        self.buffered_reports = self._database.number("SELECT SUM(reports) FROM kept")
        self.buffered_bytes = self._database.number("SELECT SUM(LENGTH(batch)) FROM kept")
