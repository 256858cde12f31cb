"""The backlog: a durable, ordered queue of reports that the controller has not acknowledged, with their blob chunks.

Live and replayed reports take the same path: each is appended to the backlog, sent from it, and deleted once
acknowledged.

Invariant: **a report is durably assigned its sequence number only when it is about to be sent**, and a numbered report
is never changed or dropped. This keeps the sequence free of gaps even though the backlog has a size limit. When the
backlog is full, it drops and counts unnumbered reports that a newer unnumbered report of the same kind supersedes. Each
report is a complete snapshot, so the latest value of each kind always arrives. The design is specific to Souverix.

For example, a node sends inventory A as number 7 and loses its link. It appends inventories B and C, and the full
backlog drops B. After reconnecting, the node resends A as 7 and sends C as 8.

Events are not snapshots, so they are never superseded or dropped; `local_events` limits their number. Their rows have
the kind "event PROGRAM", so that they can be counted per program.
"""

from collections import Counter
from collections.abc import Mapping

from google.protobuf.message import DecodeError

from souverix.agent.v1 import nodelink_pb2
from souverix.node.errors import StateUnavailable
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.statedir import Database, Row

MAX_REPORTS = 4096
"""Maximum number of stored reports, excluding events: two weeks at five-minute intervals, or a few MB.

This is much larger than the send window.
"""

MAX_STORED_CHUNK_BYTES = 64 * 1024 * 1024
"""Maximum size of the stored chunks. It holds hundreds of distinct package lists and still fits on a small disk."""

NUMBERING_BATCH = 32
"""Number of sequence numbers assigned per transaction, so that a replay does not sync the disk for every report."""


class Backlog:
    """One node's backlog. Every method raises StateUnavailable on a disk error."""

    def __init__(
        self,
        database: Database,
        identity: AgentIdentity,
        max_reports: int = MAX_REPORTS,
        max_chunk_bytes: int = MAX_STORED_CHUNK_BYTES,
    ) -> None:
        self._database = database
        self._identity = identity
        self._node = identity.node
        self._max_reports = max_reports
        self._max_chunk_bytes = max_chunk_bytes
        row = database.node(self._node)
        self.acknowledged: int = row["acknowledged"]
        self.numbered: int = row["numbered"]
        self.superseded: int = row["superseded"]
        self.waiting = self._count()

    @property
    def oldest(self) -> int:
        """The sequence number that the oldest unacknowledged report has or will get, or 0 if the backlog is empty."""
        return self.acknowledged + 1 if self.waiting else 0

    def append(self, report: nodelink_pb2.Report, chunks: Mapping[str, bytes]) -> int:
        """Durably stores a report and its chunks, keyed by digest. Returns the number of older reports dropped."""
        kind = report.WhichOneof("body")
        if kind == "local_event":
            kind = f"event {report.local_event.program}"
        with self._database.transaction():
            self._database.write(
                "INSERT INTO report (node, kind, body) VALUES (?, ?, ?)", self._node, kind, report.SerializeToString()
            )
            entry = self._database.query_int("SELECT last_insert_rowid()")
            for chunk in chunks.items():
                self._database.write("INSERT INTO chunk (digest, data) VALUES (?, ?) ON CONFLICT DO NOTHING", *chunk)
                self._database.write("INSERT INTO report_chunk (entry, digest) VALUES (?, ?)", entry, chunk[0])
            dropped_count = self._evict()
            self._database.update_node(self._node, superseded=self.superseded + dropped_count)
        self.waiting = self._count()
        self.superseded += dropped_count
        return dropped_count

    def next_after(self, sequence: int) -> nodelink_pb2.Report | None:
        """Returns the first report after `sequence`, or None if there is none. Assigns sequence numbers as needed.

        Raises StateUnavailable if the stored report is corrupt, because skipping it would leave a gap.
        """
        if not self.waiting:  # The link asks after every heartbeat, and numbering would open a write transaction.
            return None
        while (row := self._first_row_after(sequence)) is None:
            if not self._assign_sequence_numbers():
                return None
        try:
            report = nodelink_pb2.Report.FromString(row["body"])
        except DecodeError as error:
            raise StateUnavailable(
                f"report {row['sequence']} is corrupt on disk; if you cannot restore it, move the "
                f"state directory aside and run `souverixctl delete agent-key {self._node} --reason "
                "TEXT`"
            ) from error
        report.sequence = row["sequence"]
        return report

    def acknowledge(self, sequence: int) -> int:
        """Deletes the acknowledged reports up to and including `sequence`, and returns their count."""
        if sequence <= self.acknowledged:
            return 0
        with self._database.transaction():
            acknowledged_rows = self._database.rows(
                "SELECT entry FROM report WHERE node = ? AND sequence <= ?", self._node, sequence
            )
            for row in acknowledged_rows:
                self._delete(row["entry"])
            self._database.update_node(self._node, acknowledged=sequence)
        self.acknowledged = sequence
        self.waiting -= len(acknowledged_rows)
        if not self.waiting:
            self._database.shrink()
        return len(acknowledged_rows)

    def get_chunk(self, digest: str) -> bytes | None:
        """Returns the chunk with this digest, or None if no stored report references it."""
        row = self._database.row(
            "SELECT data FROM chunk JOIN report_chunk USING (digest) JOIN report USING (entry) "
            "WHERE digest = ? AND node = ? LIMIT 1",
            digest,
            self._node,
        )
        return None if row is None else bytes(row["data"])

    def reset_sequence(self) -> None:
        """Generates a new source ID and renumbers the stored reports from 1. The full state is then reported again.

        This is needed when the controller and agent disagree on the sequence because one was restored from a backup.
        Otherwise the controller would discard reused numbers as duplicates, or wait forever for a gap to be filled.
        """
        with self._database.transaction():
            self._identity.renew_source()
            self._database.update_node(self._node, acknowledged=0, numbered=0)
            self._database.write("UPDATE report SET sequence = NULL WHERE node = ?", self._node)
        self.acknowledged = self.numbered = 0

    def count_pending_events(self) -> Counter[str]:
        """Returns the number of unacknowledged events per program."""
        rows = self._database.rows(
            "SELECT kind, COUNT(*) AS n FROM report WHERE node = ? AND kind LIKE 'event %' GROUP BY kind", self._node
        )
        return Counter({row["kind"].removeprefix("event "): row["n"] for row in rows})

    def _count(self) -> int:
        return self._database.query_int("SELECT COUNT(*) FROM report WHERE node = ?", self._node)

    def _first_row_after(self, sequence: int) -> Row | None:
        return self._database.row(
            "SELECT sequence, body FROM report WHERE node = ? AND sequence > ? ORDER BY sequence LIMIT 1",
            self._node,
            sequence,
        )

    def _assign_sequence_numbers(self) -> bool:
        """Assigns sequence numbers to the next batch of reports. Returns False if no report needs one."""
        with self._database.transaction():
            rows = self._database.rows(
                "SELECT entry FROM report WHERE node = ? AND sequence IS NULL ORDER BY entry LIMIT ?",
                self._node,
                NUMBERING_BATCH,
            )
            if not rows:
                return False
            for number, row in enumerate(rows, start=self.numbered + 1):
                self._database.write("UPDATE report SET sequence = ? WHERE entry = ?", number, row["entry"])
            self._database.update_node(self._node, numbered=number)
        self.numbered = number
        return True

    def _evict(self) -> int:
        dropped_count = 0
        while self._is_over_limit() and (entry := self._find_oldest_superseded()):
            self._delete(entry)
            dropped_count += 1
        return dropped_count

    def _is_over_limit(self) -> bool:
        reports = self._database.query_int(
            "SELECT COUNT(*) FROM report WHERE node = ? AND kind NOT LIKE 'event %'", self._node
        )
        chunk_bytes = self._database.query_int(
            "SELECT SUM(LENGTH(data)) FROM chunk WHERE digest IN "
            "(SELECT digest FROM report_chunk JOIN report USING (entry) WHERE node = ?)",
            self._node,
        )
        return reports > self._max_reports or chunk_bytes > self._max_chunk_bytes

    def _find_oldest_superseded(self) -> int:
        """Returns the row ID of the oldest superseded unnumbered report, or 0. Actual state reports are
        dropped last.
        """
        return self._database.query_int(
            "SELECT MIN(entry) FROM report WHERE node = ? AND sequence IS NULL AND kind NOT LIKE 'event %' "
            "GROUP BY kind HAVING COUNT(*) > 1 ORDER BY kind = 'actual_state' LIMIT 1",
            self._node,
        )

    def _delete(self, entry: int) -> None:
        """Deletes a report and any chunks that no other report references."""
        self._database.write(
            "DELETE FROM chunk WHERE digest IN (SELECT digest FROM report_chunk WHERE entry = ?) AND NOT EXISTS "
            "(SELECT 1 FROM report_chunk WHERE report_chunk.digest = chunk.digest AND entry <> ?)",
            entry,
            entry,
        )
        self._database.write("DELETE FROM report_chunk WHERE entry = ?", entry)
        self._database.write("DELETE FROM report WHERE entry = ?", entry)
