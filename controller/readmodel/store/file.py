"""The store's SQLite file: its schema and blocking I/O.

Only point reads may run on the event loop. Everything else must run on a worker thread.

There is one row per domain and subject. A batch's changes, its log offset and the replication core's checkpoint are
written in one transaction, so the file is consistent after a crash. With `synchronous = NORMAL`, a power failure can
lose the latest batches, but never part of a batch. Lost batches are replayed from the event log.

A report changes only a node's actual state and its summary. Both are stored in ring tables, so that a report does not
rewrite the page that contains the node's row.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from controller.eventlog.disk import is_unwritable_error
from controller.fleet.node_flags import compute_flags
from controller.fleet.twin.history import Transitions, trim_transitions
from controller.readmodel.store.compression import ColumnCodec, Compression
from controller.readmodel.store.connections import StoreConnections
from controller.readmodel.store.ring_table import RingTable
from federation.errors import CorruptStore
from federation.events.aspects import ACTUAL_STATE, LINK_STATE
from federation.events.codec import EventDecoder, Write
from federation.rules.packed_columns import Columns, unpack_columns
from federation.state.table import Aspects
from federation.storage.checkpoint import INDEX_PAGE_PREFIX, CheckpointDelta
from federation.storage.stored_writes import (
    pack_aspects,
    pack_aspects_split,
    pack_history,
    unpack_history,
)

#: Version of the schema, including the encoding of its blobs and flags.
SCHEMA_VERSION = 7

#: Subject kinds that can be evicted from memory, because there may be a million of them.
EVICTABLE_KINDS = frozenset({"nodes"})

_SCHEMA = """
CREATE TABLE meta (name TEXT PRIMARY KEY, value BLOB NOT NULL) STRICT, WITHOUT ROWID;
CREATE TABLE parts (name TEXT PRIMARY KEY, data BLOB NOT NULL) STRICT;
CREATE TABLE domains (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE) STRICT;
CREATE TABLE subjects (
    id INTEGER PRIMARY KEY,
    domain INTEGER NOT NULL,
    subject TEXT NOT NULL,
    pinned INTEGER NOT NULL,
    mark INTEGER NOT NULL,
    link BLOB,
    aspects BLOB NOT NULL,
    history BLOB,
    UNIQUE (domain, subject)
) STRICT;
"""

#: Multi-row statements. "{rows}" is replaced with the value placeholders.
_PUT_SUBJECTS = """
INSERT INTO subjects (domain, subject, pinned, mark, link, aspects) VALUES {rows}
ON CONFLICT (domain, subject) DO UPDATE SET pinned = excluded.pinned, mark = excluded.mark,
    link = excluded.link, aspects = excluded.aspects
WHERE (pinned, mark, aspects) != (excluded.pinned, excluded.mark, excluded.aspects)
"""

_PUT_HISTORIES = """
UPDATE subjects SET history = column3 FROM (VALUES {rows}) WHERE domain = column1 AND subject = column2
"""

#: The two columns that together contain all aspects of a subject.
_ASPECT_COLUMNS = "aspects, (SELECT data FROM reports WHERE owner = id)"


class Provenance(NamedTuple):
    """Identifies the log and configuration that a store was built from. The store is only reused if all
    fields match.
    """

    #: The nonce of the log.
    nonce: bytes
    controller: str
    root_key: str
    #: A digest of the event merge rules in this Souverix version.
    merge_rules: str


class LogPosition(NamedTuple):
    """A position between two commits."""

    next_offset: int
    log_hash: bytes


#: A subject to be written: domain, subject, and its current aspects.
SubjectRow = tuple[str, str, Aspects]

#: Yields summaries to be written: domain, subject, summary. Called by the worker thread.
SummaryProducer = Callable[[], Iterator[tuple[str, str, bytes]]]


class StoreBatch(NamedTuple):
    """The contents of one transaction."""

    position: LogPosition
    rows: Sequence[SubjectRow]
    histories: Transitions
    parts: CheckpointDelta
    #: Summaries that reflect the state after `rows` are written.
    summaries: SummaryProducer


class IndexRow(NamedTuple):
    """The data that is read for every subject at startup."""

    id: int
    domain: str
    subject: str
    mark: int
    #: All current aspects, packed. None for a subject that is not loaded into memory.
    aspects: bytes | None


class _EncodedSubject(NamedTuple):
    domain: str
    subject: str
    is_pinned: bool
    flags: int
    link: bytes | None
    aspects: bytes
    #: The actual state, which `aspects` then omits. Empty if there is none, or if the subject is pinned.
    report: bytes


def _encode_subject(domain: str, subject: str, aspects: Aspects) -> _EncodedSubject:
    has_conflict = any(len(siblings) > 1 for siblings in aspects.values())
    is_pinned = has_conflict or subject.partition("/")[0] not in EVICTABLE_KINDS
    if is_pinned:
        return _EncodedSubject(domain, subject, is_pinned, 0, None, pack_aspects(aspects), b"")
    link = aspects.get(LINK_STATE)
    return _EncodedSubject(
        domain,
        subject,
        is_pinned,
        compute_flags(domain, aspects),
        link[0].raw if link else None,
        *pack_aspects_split(aspects, ACTUAL_STATE),
    )


def read_startup_parts(
    connection: sqlite3.Connection, compression: Compression
) -> dict[str, bytes]:
    """Returns the checkpoint parts that a restore needs. Raises `sqlite3.Error` or `ValueError` on corruption."""
    # Two range scans skip the index pages, whereas NOT LIKE would visit all of them.
    rows = connection.execute(
        "SELECT name, data FROM parts WHERE name < ? UNION ALL SELECT name, data FROM parts WHERE name > ?",
        (INDEX_PAGE_PREFIX, f"{INDEX_PAGE_PREFIX}~"),
    )
    return {name: compression.unpack(data) for name, data in rows}


def read_index_page(connection: sqlite3.Connection, compression: Compression, name: str) -> Columns:
    """Returns a stream index page. Raises `CorruptStore`, `sqlite3.Error` or `ValueError` on corruption."""
    row = connection.execute("SELECT data FROM parts WHERE name = ?", (name,)).fetchone()
    if row is None:
        raise CorruptStore(f"checkpoint part {name} is missing")
    return unpack_columns(compression.unpack(row[0]))


class StoreFile:
    """The store's database file. Only point reads may run on the event loop; other methods need the worker thread."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._connections = StoreConnections(path)
        self._codec = ColumnCodec("dictionary")
        self._reports = RingTable("reports", self._connections)
        self._summaries = RingTable("summaries", self._connections)
        self._domains: dict[str, int] = {}
        self._decoder = EventDecoder()

    @property
    def _corruption_marker(self) -> Path:
        """The path of the marker file that flags the store as corrupt."""
        return self.path.with_name(self.path.name + ".damaged")

    def open(self, provenance: Provenance) -> LogPosition | None:
        """Opens the file, recreating it if it is unreadable or has a different provenance.

        Returns:
            The log position that the file reflects, or None if the file is empty.

        Raises:
            StoreInUse: If another process has locked the file.
            sqlite3.Error: If the file cannot be created.
        """
        self._connections.lock()
        position = None
        with suppress(sqlite3.DatabaseError):
            position = self._connect(provenance)
        if position is None:
            self.recreate(provenance)
        return position

    def discard(self) -> None:
        """Deletes the database and its auxiliary files."""
        self._connections.close()
        for suffix in ("", "-wal", "-shm"):
            self.path.with_name(self.path.name + suffix).unlink(missing_ok=True)
        self._corruption_marker.unlink(missing_ok=True)

    def recreate(self, provenance: Provenance) -> None:
        """Replaces the file with an empty database. Raises `OSError` or `sqlite3.Error` on failure."""
        try:
            self.discard()
            self._create(provenance, self._connections.open_for_writing)
        except (OSError, sqlite3.OperationalError) as error:
            if not is_unwritable_error(error, self.path.parent):
                raise
            self._connections.close()
            self._create(provenance, self._connections.open_in_memory)

    def mark_corrupt(self) -> None:
        """Marks the file as corrupt (best effort), so that it is rebuilt at the next startup."""
        with suppress(OSError):
            self._corruption_marker.touch()

    def close(self) -> None:
        """Closes and unlocks the file."""
        self._connections.close()
        self._connections.unlock()

    # Reading.

    def load(self, domain: str, subject: str) -> tuple[bytes, int]:
        """Returns a subject's serialized aspects and its flags.

        Raises `KeyError` if the subject is not stored, and `sqlite3.Error` or `ValueError` if the file is corrupt.
        """
        row = self._select_one(f"{_ASPECT_COLUMNS}, mark", domain, subject)
        if row is None:
            raise KeyError(f"{subject} not found in domain {domain}")
        return self._join_aspects(row[0], row[1]), row[2]

    def load_all(self, domain: str, subjects: Sequence[str]) -> dict[str, bytes]:
        """Returns the serialized aspects of the given subjects. Raises `sqlite3.Error` or `ValueError` on
        corruption.
        """
        placeholders = ", ".join("?" * len(subjects))
        rows = self._connections.reader.execute(
            f"SELECT subject, {_ASPECT_COLUMNS} FROM subjects WHERE domain = ? AND subject IN ({placeholders})",  # noqa: S608 placeholders only
            (self._domains.get(domain, -1), *subjects),
        )
        return {subject: self._join_aspects(aspects, report) for subject, aspects, report in rows}

    def _join_aspects(self, aspects: bytes, report: bytes | None) -> bytes:
        data = self._codec.reader.unpack(aspects)
        return data if report is None else data + self._reports.codec.reader.unpack(report)

    def history(self, domain: str, subject: str) -> bytes | None:
        """Returns a subject's serialized transitions, if any. Raises `sqlite3.Error` or `ValueError` on corruption."""
        row = self._select_one("history", domain, subject)
        return self._codec.reader.unpack(row[0]) if row is not None and row[0] is not None else None

    def _select_one(self, columns: str, domain: str, subject: str) -> Any:
        return self._connections.reader.execute(
            f"SELECT {columns} FROM subjects WHERE domain = ? AND subject = ?",  # noqa: S608 constant column names
            (self._domains.get(domain, -1), subject),
        ).fetchone()

    def parts(self) -> dict[str, bytes]:
        """Returns all parts of the checkpoint, except for stream index pages."""
        return read_startup_parts(self._connections.writer, self._codec.writer)

    def load_index_page(self, name: str) -> Columns:
        """Returns a stream index page. This is a point read; see `read_index_page` for errors."""
        return read_index_page(self._connections.reader, self._codec.reader, name)

    def index(self, after_id: int, limit: int) -> list[IndexRow]:
        """Returns a page of subjects, in the order in which they were added."""
        names = {row_id: name for name, row_id in self._domains.items()}
        rows = self._connections.writer.execute(
            "SELECT id, domain, subject, mark, CASE WHEN pinned THEN aspects END FROM subjects WHERE id > ?"
            " ORDER BY id LIMIT ?",
            (after_id, limit),
        )
        return [
            IndexRow(
                row_id,
                names[domain],
                subject,
                mark,
                self._codec.writer.unpack(aspects) if aspects is not None else None,
            )
            for row_id, domain, subject, mark, aspects in rows
        ]

    def links(self, after_id: int, limit: int) -> list[tuple[int, str, str, bytes | None]]:
        """Returns a page of (row ID, domain, subject, link event) for evictable subjects."""
        return self._read_page(
            "SELECT id, domain, subject, link FROM subjects WHERE id > ? AND NOT pinned"
            " ORDER BY id LIMIT ?",
            after_id,
            limit,
        )

    def summaries(self, after_id: int, limit: int) -> list[tuple[int, str, str, bytes | None]]:
        """Returns a page of (row ID, domain, subject, summary). A missing or corrupt summary is None."""
        rows = self._read_page(
            "SELECT id, domain, subject, (SELECT data FROM summaries WHERE owner = id) FROM subjects"
            " WHERE id > ? ORDER BY id LIMIT ?",
            after_id,
            limit,
        )
        return [
            (row_id, domain, subject, self._unpack_summary(data))
            for row_id, domain, subject, data in rows
        ]

    def _unpack_summary(self, data: bytes | None) -> bytes | None:
        try:
            return None if data is None else self._summaries.codec.writer.unpack(data)
        except ValueError:
            return None

    def _read_page(
        self, query: str, after_id: int, limit: int
    ) -> list[tuple[int, str, str, bytes | None]]:
        names = {number: name for name, number in self._domains.items()}
        rows = self._connections.writer.execute(query, (after_id, limit))
        return [(number, names[domain], subject, data) for number, domain, subject, data in rows]

    def set_summary_format(self, format_id: str) -> None:
        """Deletes all summaries that were stored in another format."""
        connection = self._connections.writer
        stored_format = connection.execute(
            "SELECT value FROM meta WHERE name = 'summaries'"
        ).fetchone()
        if stored_format != (format_id.encode(),):
            connection.execute("BEGIN IMMEDIATE")
            self._summaries.clear()
            self._put_meta(summaries=format_id.encode())
            connection.execute("COMMIT")

    # Writing.

    def write(self, batch: StoreBatch) -> dict[tuple[str, str], int]:
        """Writes a batch atomically and returns the flags of its subjects. Raises `sqlite3.Error` on failure."""
        self._connections.reopen_for_writing()
        connection = self._connections.writer
        subjects = [_encode_subject(*row) for row in batch.rows]
        connection.execute("BEGIN IMMEDIATE")
        try:
            self._put_subjects(subjects)
            self._summaries.put(
                [
                    (self._get_or_add_domain(domain), subject, data)
                    for domain, subject, data in batch.summaries()
                ]
            )
            histories = (
                self._merge_history(*history_key, new_writes)
                for history_key, new_writes in batch.histories.items()
            )
            self._connections.write_rows(_PUT_HISTORIES, histories)
            encoded = ((name, encode()) for name, encode in batch.parts.encode.items())
            for name, data in chain(batch.parts.put.items(), encoded):
                connection.execute(
                    "INSERT OR REPLACE INTO parts VALUES (?, ?)",
                    (name, self._codec.writer.pack(data)),
                )
            for name in batch.parts.dropped:
                connection.execute("DELETE FROM parts WHERE name = ?", (name,))
            self._put_meta(
                next_offset=batch.position.next_offset.to_bytes(8, "big"),
                log_hash=batch.position.log_hash,
            )
            connection.execute("COMMIT")
        except BaseException:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
            self._load_metadata()
            raise
        return {(row.domain, row.subject): row.flags for row in subjects}

    def _put_subjects(self, subjects: Sequence[_EncodedSubject]) -> None:
        """Writes the subjects with their reports, and drops their outdated summaries."""
        self._codec.train(self._connections.writer, (row.aspects for row in subjects))
        pack = self._codec.writer.pack
        rows = {(self._get_or_add_domain(row.domain), row.subject): row for row in subjects}
        self._connections.write_rows(
            _PUT_SUBJECTS,
            (
                (*key, row.is_pinned, row.flags, row.link, pack(row.aspects))
                for key, row in rows.items()
            ),
        )
        self._reports.drop(key for key, row in rows.items() if not row.report)
        self._reports.put([(*key, row.report) for key, row in rows.items() if row.report])
        self._summaries.drop(rows)

    def _merge_history(
        self, domain: str, subject: str, new_writes: Sequence[Write]
    ) -> tuple[Any, ...]:
        history_key = (self._get_or_add_domain(domain), subject)
        row = self._connections.writer.execute(
            "SELECT history FROM subjects WHERE domain = ? AND subject = ?", history_key
        ).fetchone()
        writes: list[Write] = []
        if row is not None and row[0] is not None:
            writes = unpack_history(self._codec.writer.unpack(row[0]), self._decoder)
        return (
            *history_key,
            self._codec.writer.pack(pack_history(trim_transitions([*writes, *new_writes]))),
        )

    def _get_or_add_domain(self, name: str) -> int:
        domain_id = self._domains.get(name)
        if domain_id is None:
            cursor = self._connections.writer.execute(
                "INSERT INTO domains (name) VALUES (?) RETURNING id", (name,)
            )
            (domain_id,) = cursor.fetchone()
            self._domains[name] = domain_id
        return domain_id

    def _put_meta(self, **values: bytes) -> None:
        self._connections.writer.executemany(
            "INSERT OR REPLACE INTO meta VALUES (?, ?)", list(values.items())
        )

    # Opening and creating the file.

    def _connect(self, provenance: Provenance) -> LogPosition | None:
        if not self.path.exists() or self._corruption_marker.exists():
            return None
        self._connections.open()
        if self._connections.writer.execute("PRAGMA user_version").fetchone() != (SCHEMA_VERSION,):
            return None
        meta = self._load_metadata()
        if meta.get("grounds") != repr(tuple(provenance)).encode() or "log_hash" not in meta:
            return None
        return LogPosition(int.from_bytes(meta["next_offset"], "big"), meta["log_hash"])

    def _create(self, provenance: Provenance, connect: Callable[[], None]) -> None:
        connect()
        with closing(self._connections.writer.cursor()) as cursor:
            cursor.execute("BEGIN IMMEDIATE")
            for statement in (_SCHEMA + self._reports.schema + self._summaries.schema).split(";"):
                cursor.execute(statement)
            cursor.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
            cursor.execute(
                "INSERT INTO meta VALUES ('grounds', ?)", (repr(tuple(provenance)).encode(),)
            )
            cursor.execute("COMMIT")
        self._load_metadata()

    def _load_metadata(self) -> Mapping[str, bytes]:
        """Reloads the metadata, the domains and the dictionaries from the file."""
        connection = self._connections.writer
        meta = dict(connection.execute("SELECT name, value FROM meta"))
        self._domains = dict(connection.execute("SELECT name, id FROM domains"))
        for codec in (self._codec, self._reports.codec, self._summaries.codec):
            codec.load(meta)
        return meta
