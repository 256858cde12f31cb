"""The backlog: reports that the controller has not yet acknowledged, in order.

Live and replayed reports take the same path: each report is appended here, sent from here, and deleted once it is
acknowledged. The backlog also keeps the chunks that reports name.

The controller needs numbers without gaps, and the backlog is bounded. Both are possible because **a report gets its
number only when it is first handed out to be sent**, durably. A numbered report is never changed or dropped. An
unnumbered report may be dropped when the backlog is full, if a newer unnumbered report of its kind supersedes it.
(Reports are complete values: a newer inventory replaces an older one.) So no number is ever missing, the newest value
of each kind always arrives, and dropped reports are counted.

Events are no values: none replaces another, and none is dropped. `local_events` limits how many wait. The kind of their
rows is "event" and the program, so that they can be counted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from google.protobuf.message import DecodeError

from souverix.agent.v1 import nodelink_pb2
from souverix.node.errors import StateUnavailable
from souverix.node.storage.identity import Identity
from souverix.node.storage.statedir import Database, Row

MAX_REPORTS = 4096
"""Most reports kept besides events: two weeks of reports at five-minute intervals, a few MB. It is far above the send
window."""

MAX_STORED_CHUNK_BYTES = 64 * 1024 * 1024
"""Most bytes of chunks kept: hundreds of different package lists, but little for a small disk."""

NUMBERING_BATCH = 32
"""Reports numbered in one durable write, so that a replay does not wait for the disk once per report."""


class Backlog:
    """One node's backlog. Every method raises StateUnavailable if the disk refuses."""

    def __init__(
        self,
        database: Database,
        identity: Identity,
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
        """Number of the oldest unacknowledged report, even if it is not assigned yet; 0 if no report waits."""
        return self.acknowledged + 1 if self.waiting else 0

    def append(self, report: nodelink_pb2.Report, chunks: Mapping[str, bytes]) -> int:
        """Store a report and the chunks that it names by digest; durable on return. Returns how many were dropped."""
        kind = report.WhichOneof("body")
        if kind == "local_event":
            kind = f"event {report.local_event.program}"
        with self._database.transaction():
            self._database.write(
                "INSERT INTO report (node, kind, body) VALUES (?, ?, ?)",
                self._node,
                kind,
                report.SerializeToString(),
            )
            entry = self._database.number("SELECT last_insert_rowid()")
            for chunk in chunks.items():
                self._database.write(
                    "INSERT INTO chunk VALUES (?, ?) ON CONFLICT DO NOTHING", *chunk
                )
                self._database.write("INSERT INTO report_chunk VALUES (?, ?)", entry, chunk[0])
            dropped = self._evict()
            self._database.change_node(self._node, superseded=self.superseded + dropped)
        self.waiting = self._count()
        self.superseded += dropped
        return dropped

    def next_after(self, sequence: int) -> nodelink_pb2.Report | None:
        """The first report numbered above `sequence`, or None if none waits. Numbers waiting reports if necessary.

        Raises StateUnavailable if the stored report is damaged. It is never skipped, because its number would be
        missing.
        """
        while (row := self._first_above(sequence)) is None:
            if not self._number_batch():
                return None
        try:
            report = nodelink_pb2.Report.FromString(row["body"])
        except DecodeError as error:
            raise StateUnavailable(
                f"report {row['sequence']} is damaged on the disk; if it cannot be restored, move the state "
                f"directory away and have the key given up: souverixctl delete agent-key {self._node} --reason TEXT"
            ) from error
        report.sequence = row["sequence"]
        return report

    def acknowledge(self, sequence: int) -> int:
        """Delete all reports up to `sequence`, because the controller has them. Returns how many were deleted."""
        if sequence <= self.acknowledged:
            return 0
        with self._database.transaction():
            acknowledged_rows = self._database.rows(
                "SELECT entry FROM report WHERE node = ? AND sequence <= ?", self._node, sequence
            )
            for row in acknowledged_rows:
                self._delete(row["entry"])
            self._database.change_node(self._node, acknowledged=sequence)
        self.acknowledged = sequence
        self.waiting -= len(acknowledged_rows)
        if not self.waiting:
            self._database.shrink()
        return len(acknowledged_rows)

    def chunk(self, digest: str) -> bytes | None:
        """The chunk with this digest, or None if no waiting report names it."""
        row = self._database.row(
            "SELECT data FROM chunk JOIN report_chunk USING (digest) JOIN report USING (entry) "
            "WHERE digest = ? AND node = ? LIMIT 1",
            digest,
            self._node,
        )
        return None if row is None else bytes(row["data"])

    def reset_sequence(self) -> None:
        """Take a new source id and number reports from 1 again. No waiting report is lost, and all is reported again.

        Needed when the controller's count contradicts ours: one of the two was restored from an older copy. Otherwise
        the controller would take reused numbers for repeats, or would wait for a gap that can never be filled.
        """
        with self._database.transaction():
            self._identity.renew_source()
            self._database.change_node(self._node, acknowledged=0, numbered=0)
            self._database.write("UPDATE report SET sequence = NULL WHERE node = ?", self._node)
        self.acknowledged = self.numbered = 0

    def events_waiting(self) -> Counter[str]:
        """How many events of each program wait."""
        rows = self._database.rows(
            "SELECT kind, COUNT(*) AS n FROM report WHERE node = ? AND kind LIKE 'event %' GROUP BY kind",
            self._node,
        )
        return Counter({row["kind"].removeprefix("event "): row["n"] for row in rows})

    def _count(self) -> int:
        return self._database.number("SELECT COUNT(*) FROM report WHERE node = ?", self._node)

    def _first_above(self, sequence: int) -> Row | None:
        return self._database.row(
            "SELECT sequence, body FROM report WHERE node = ? AND sequence > ? "
            "ORDER BY sequence LIMIT 1",
            self._node,
            sequence,
        )

    def _number_batch(self) -> bool:
        with self._database.transaction():
            rows = self._database.rows(
                "SELECT entry FROM report WHERE node = ? AND sequence IS NULL ORDER BY entry LIMIT ?",
                self._node,
                NUMBERING_BATCH,
            )
            if not rows:
                return False
            for number, row in enumerate(rows, start=self.numbered + 1):
                self._database.write(
                    "UPDATE report SET sequence = ? WHERE entry = ?", number, row["entry"]
                )
            self._database.change_node(self._node, numbered=number)
        self.numbered = number
        return True

    def _evict(self) -> int:
        dropped = 0
        while self._is_over_limit() and (entry := self._oldest_superseded()):
            self._delete(entry)
            dropped += 1
        return dropped

    def _is_over_limit(self) -> bool:
        reports = self._database.number(
            "SELECT COUNT(*) FROM report WHERE node = ? AND kind NOT LIKE 'event %'", self._node
        )
        chunk_bytes = self._database.number(
            "SELECT SUM(LENGTH(data)) FROM chunk WHERE digest IN "
            "(SELECT digest FROM report_chunk JOIN report USING (entry) WHERE node = ?)",
            self._node,
        )
        return reports > self._max_reports or chunk_bytes > self._max_chunk_bytes

    def _oldest_superseded(self) -> int:
        """Entry of an unnumbered report that a newer one supersedes, telemetry before state; 0 if there is none."""
        return self._database.number(
            "SELECT MIN(entry) FROM report WHERE node = ? AND sequence IS NULL AND kind NOT LIKE 'event %' "
            "GROUP BY kind HAVING COUNT(*) > 1 ORDER BY kind = 'actual_state' LIMIT 1",
            self._node,
        )

    def _delete(self, entry: int) -> None:
        """Deletes a report, and the chunks that no other report names."""
        self._database.write(
            "DELETE FROM chunk WHERE digest IN (SELECT digest FROM report_chunk WHERE entry = ?) AND NOT EXISTS "
            "(SELECT 1 FROM report_chunk WHERE report_chunk.digest = chunk.digest AND entry <> ?)",
            entry,
            entry,
        )
        self._database.write("DELETE FROM report_chunk WHERE entry = ?", entry)
        self._database.write("DELETE FROM report WHERE entry = ?", entry)
