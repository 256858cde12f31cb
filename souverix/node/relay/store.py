"""The relay's database: its identity, each node's last welcome, and reports buffered during controller outages.

The relay stores one batch per node, exactly as the agent signed it, until the controller acknowledges it or 30 days
pass. The relay must never acknowledge a report itself.
"""

import secrets
from collections.abc import Iterable
from dataclasses import dataclass

from souverix.agent.v1 import nodelink_pb2
from souverix.node.errors import StateDirUnusable
from souverix.node.storage.statedir import Database

MAX_BUFFERED_BYTES = 256 * 1024 * 1024
"""Maximum size of the buffered reports. It holds a day of reports from 1,000 nodes and still fits on a small disk."""

MAX_STORED_AGE_S = 30 * 86_400
"""Retention for reports that the controller does not accept, for example because the node was deleted."""

MAX_WELCOMES = 100_000
"""Maximum number of stored welcomes, five times a relay's limit on connected nodes."""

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
    """A stored report batch. `source` identifies the report sequence, and `time_us` is when the relay received it."""

    node: str
    source: str
    time_us: int
    batch: nodelink_pb2.ReplayChunk

    @property
    def last_sequence(self) -> int:
        """The sequence number of the batch's last report."""
        return int(self.batch.first_sequence) + len(self.batch.reports) - 1


@dataclass(frozen=True, slots=True)
class StoredWelcome:
    """The last welcome frame relayed to a node, and the source ID of the agent that received it."""

    source: str
    frame: nodelink_pb2.ConnectResponse


class RelayStore:
    """A relay's persistent store. Every method raises StateUnavailable on a disk error."""

    def __init__(self, database: Database, relay: str, max_stored_bytes: int = MAX_BUFFERED_BYTES) -> None:
        self._database = database
        self._max_stored_bytes = max_stored_bytes
        row = database.row("SELECT relay, source FROM relay")
        if row is None:
            self.source = secrets.token_hex(16)
            database.write("INSERT INTO relay (relay, source) VALUES (?, ?)", relay, self.source)
        elif row["relay"] != relay:
            raise StateDirUnusable(
                f"the state directory belongs to relay {row['relay']}, not to {relay}; use a different --state-dir"
            )
        else:
            self.source = row["source"]
        self.buffered_reports = self.buffered_bytes = 0
        self._refresh_totals()

    @property
    def is_full(self) -> bool:
        """Whether the store has reached its size limit."""
        return self.buffered_bytes >= self._max_stored_bytes

    def oldest_us(self) -> int | None:
        """Returns when the oldest batch was received, or None if the store is empty."""
        row = self._database.row("SELECT MIN(time_us) FROM kept")
        return row[0] if row is not None else None

    def store_welcomes(self, welcomes: Iterable[tuple[str, StoredWelcome]]) -> None:
        """Stores the latest welcome message (the controller's handshake reply) for each node."""
        with self._database.transaction():
            for node, welcome in welcomes:
                self._database.write(
                    "INSERT INTO welcome (node, source, welcome) VALUES (?, ?, ?) ON CONFLICT (node) DO UPDATE SET "
                    "source = excluded.source, welcome = excluded.welcome",
                    node,
                    welcome.source,
                    welcome.frame.SerializeToString(),
                )
            excess_count = self._database.query_int("SELECT COUNT(*) FROM welcome") - MAX_WELCOMES
            if excess_count > 0:
                self._database.write(
                    "DELETE FROM welcome WHERE node IN (SELECT node FROM welcome LIMIT ?)", excess_count
                )

    def get_welcome(self, node: str) -> StoredWelcome | None:
        """Returns the last welcome message (the controller's handshake reply) relayed to a node, or None."""
        row = self._database.row("SELECT source, welcome FROM welcome WHERE node = ?", node)
        if row is None:
            return None
        return StoredWelcome(row["source"], nodelink_pb2.ConnectResponse.FromString(row["welcome"]))

    def store_batches(self, batches: Iterable[StoredBatch]) -> None:
        """Durably stores batches until the store is full.

        Every batch starts at the agent's first unacknowledged report, so a batch replaces the agent's stored batch if
        it ends at a higher sequence number.
        """
        try:
            with self._database.transaction():
                for stored_batch in batches:
                    if self.is_full:
                        break
                    batch_bytes = stored_batch.batch.SerializeToString()
                    self.buffered_bytes += len(batch_bytes) * self._database.write(
                        "INSERT INTO kept (node, source, last, reports, time_us, batch) VALUES (?, ?, ?, ?, ?, ?) "
                        "ON CONFLICT DO UPDATE SET last = excluded.last, "
                        "reports = excluded.reports, time_us = excluded.time_us, batch = excluded.batch "
                        "WHERE excluded.last > last",
                        stored_batch.node,
                        stored_batch.source,
                        stored_batch.last_sequence,
                        len(stored_batch.batch.reports),
                        stored_batch.time_us,
                        batch_bytes,
                    )
        finally:
            self._refresh_totals()

    def get_stored_batches(self) -> list[tuple[str, str]]:
        """Returns the (node, source) keys of all stored batches, oldest first."""
        rows = self._database.rows("SELECT node, source FROM kept ORDER BY time_us")
        return [(row["node"], row["source"]) for row in rows]

    def get_batch(self, node: str, source: str) -> nodelink_pb2.ReplayChunk | None:
        """Returns an agent's stored batch, or None."""
        row = self._database.row("SELECT batch FROM kept WHERE node = ? AND source = ?", node, source)
        return None if row is None else nodelink_pb2.ReplayChunk.FromString(row["batch"])

    def acknowledge(self, node: str, source: str, sequence: int) -> None:
        """Deletes an agent's batch if the acknowledged `sequence` covers all of its reports."""
        self._database.write("DELETE FROM kept WHERE node = ? AND source = ? AND last <= ?", node, source, sequence)
        self._refresh_totals()

    def expire(self, now_us: int) -> int:
        """Deletes batches older than `MAX_STORED_AGE_S` and returns their count."""
        deleted_count = self._database.write(
            "DELETE FROM kept WHERE time_us < ?", now_us - MAX_STORED_AGE_S * 1_000_000
        )
        if deleted_count:
            self._refresh_totals()
        return deleted_count

    def _refresh_totals(self) -> None:
        self.buffered_reports = self._database.query_int("SELECT SUM(reports) FROM kept")
        self.buffered_bytes = self._database.query_int("SELECT SUM(LENGTH(batch)) FROM kept")
