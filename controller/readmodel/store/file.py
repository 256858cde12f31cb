"""The store's SQLite file: its schema and blocking I/O.

Only point reads may run on the event loop. Everything else must run on a worker thread.

There is one row per domain and subject. A batch's changes, its log offset and the checkpoints of the replication core
and the read model are written in one transaction, so the file is consistent after a crash. With `synchronous = NORMAL`,
a power failure can lose the latest batches, but never part of a batch. Lost batches are replayed from the event log.

A report changes only a node's actual state. That is stored in a ring table, so that a report does not rewrite the page
that contains the node's row.

Commands and deliveries have their own table (see `command_rows`).

Every read verifies checksums (see `checksums`), and raises one of `CORRUPTION_ERRORS` if the file is damaged.
"""

import json
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from itertools import chain, repeat
from operator import xor
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

from controller.eventlog.disk import has_schema, is_unwritable_error
from controller.fleet.node_flags import compute_flags
from controller.fleet.rollouts.domain_rollouts import parse_record_subject
from controller.fleet.twin.history import Transitions, trim_transitions
from controller.readmodel.store import checksums, column_parts
from controller.readmodel.store.checksums import name_seed, read_meta, subject_seed
from controller.readmodel.store.command_rows import COMMANDS_SCHEMA, StoredCommandRows
from controller.readmodel.store.compression import ColumnCodec, Compression
from controller.readmodel.store.connections import StoreConnections, read_rows
from controller.readmodel.store.ring_table import RingTable
from federation.errors import CorruptStore
from federation.events.aspects import ACTUAL_STATE, LINK_STATE
from federation.events.codec import EventDecoder, Write
from federation.fields.values import is_concurrent
from federation.rules.packed_columns import Columns, unpack_columns
from federation.state.commands import CommandRows
from federation.state.table import Aspects
from federation.storage.checkpoint import INDEX_PAGE_PREFIX, CheckpointDelta
from federation.storage.stored_writes import pack_aspects, pack_history, pack_write, unpack_history
from souverix.files import sync_directory

#: Version of the schema, including the encoding of its blobs and flags.
SCHEMA_VERSION = 18

#: Subject kinds that can be evicted from memory, because there may be a million of them.
EVICTABLE_KINDS = frozenset({"nodes", "enrollments", "conflicts"})

_SCHEMA = """
CREATE TABLE meta (name TEXT PRIMARY KEY, checksum INTEGER NOT NULL, value BLOB NOT NULL) STRICT, WITHOUT ROWID;
CREATE TABLE parts (name TEXT PRIMARY KEY, checksum INTEGER NOT NULL, data BLOB NOT NULL) STRICT;
CREATE TABLE domains (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE) STRICT;
CREATE TABLE subjects (
    id INTEGER PRIMARY KEY,
    domain INTEGER NOT NULL,
    subject TEXT NOT NULL,
    pinned INTEGER NOT NULL,
    mark INTEGER NOT NULL,
    key_checksum INTEGER NOT NULL,
    link_checksum INTEGER NOT NULL,
    aspects_checksum INTEGER NOT NULL,
    history_checksum INTEGER NOT NULL,
    link BLOB,
    aspects BLOB NOT NULL,
    history BLOB,
    UNIQUE (domain, subject)
) STRICT;
"""

#: Multi-row statements. "{rows}" is replaced with the value placeholders.
_PUT_SUBJECTS = """
INSERT INTO subjects (
    domain, subject, pinned, mark, key_checksum, link_checksum, aspects_checksum, history_checksum, link, aspects
) VALUES {rows}
ON CONFLICT (domain, subject) DO UPDATE SET pinned = excluded.pinned, mark = excluded.mark,
    key_checksum = excluded.key_checksum, link_checksum = excluded.link_checksum,
    aspects_checksum = excluded.aspects_checksum, link = excluded.link, aspects = excluded.aspects
WHERE (key_checksum, aspects_checksum, aspects) != (excluded.key_checksum, excluded.aspects_checksum, excluded.aspects)
"""

_PUT_HISTORIES = """
UPDATE subjects SET history = column3, history_checksum = column4 FROM (VALUES {rows})
WHERE domain = column1 AND subject = column2
"""

_PUT_PART = """
INSERT INTO parts VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET checksum = excluded.checksum, data = excluded.data
"""

#: Two range scans skip the index pages. Each part is then looked up by name, which proves that a write can find it.
_STARTUP_PARTS = """
SELECT name, checksum, data FROM parts
WHERE name IN (SELECT name FROM parts WHERE name < ? UNION ALL SELECT name FROM parts WHERE name > ?)
"""

#: Equals the subject's seed, unless the key or the flags are damaged.
_SEED = "key_checksum - 2 * mark - pinned"

#: Pairs of a value and its checksum. A missing value reads as empty, and the checksum of an empty value is the seed.
_ASPECTS = "aspects, aspects_checksum"
_LINK = "ifnull(link, x''), link_checksum"
_HISTORY = "ifnull(history, x''), history_checksum"
_RING_VALUE = f"ifnull(data, x''), ifnull(checksum, {_SEED})"

#: Returns a page as one array per column, which is much faster to fetch than a Python tuple per row.
_STARTUP_PAGE = f"""
SELECT json_group_array(id), json_group_array(domain), json_group_array(subject), json_group_array(seed),
    json_group_array(mark), json_group_array(id) FILTER (WHERE pinned), sum(term)
FROM (
    SELECT id, domain, subject, {_SEED} AS seed, mark, pinned, {checksums.SUBJECT_TERM} AS term
    FROM subjects WHERE id > ? ORDER BY id LIMIT ?
)
"""  # noqa: S608 constants

_GET_ASPECTS = f"SELECT {_ASPECTS} FROM (VALUES {{rows}}) CROSS JOIN subjects ON id = column1"  # noqa: S608 constants

#: Skips the subjects whose history is empty and intact, such as new nodes.
_GET_HISTORIES = f"""
SELECT domain, subject, {_HISTORY} FROM (VALUES {{rows}}) CROSS JOIN subjects ON domain = column1 AND subject = column2
WHERE history IS NOT NULL OR history_checksum != {_SEED}
"""  # noqa: S608 constants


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


class StoreBatch(NamedTuple):
    """The contents of one transaction."""

    position: LogPosition
    rows: Sequence[SubjectRow]
    histories: Transitions
    parts: CheckpointDelta
    columns: column_parts.ColumnChanges
    #: The number of subjects in the state. The file can have more only if a damaged index has caused a duplicate.
    subject_count: int
    #: The new reports of stored subjects that are otherwise unchanged, by (domain, subject).
    reports: Mapping[tuple[str, str], Write] = {}
    commands: CommandRows = CommandRows({}, {})


class StoredSubject(NamedTuple):
    """A subject's verified and decompressed values."""

    #: The output of `pack_aspects`, without `report`.
    aspects: bytes
    #: The output of `pack_write` for the actual state. Empty if there is none, or if the subject is pinned.
    report: bytes
    flags: int


class StartupPage(NamedTuple):
    """The data that is read at startup for consecutive subjects, by column."""

    domains: Sequence[str]
    subjects: Sequence[str]
    marks: Sequence[int]
    #: The packed aspects of the subjects that stay in memory, by position in the page.
    pinned: Mapping[int, bytes]


class _EncodedSubject(NamedTuple):
    domain: str
    subject: str
    #: The seed of the checksums.
    seed: int
    is_pinned: bool
    flags: int
    link: bytes | None
    aspects: bytes
    #: The actual state, which `aspects` then omits. Empty if there is none, or if the subject is pinned.
    report: bytes

    def to_columns(self, packed_aspects: bytes) -> tuple[object, ...]:
        """Returns the values for `_PUT_SUBJECTS` that follow the key."""
        _, _, seed, is_pinned, flags, link, _, report = self
        return (
            int(is_pinned),
            flags,
            seed + 2 * flags + is_pinned,
            crc32(link, seed) if link else seed,
            crc32(packed_aspects, seed ^ bool(report)),  # A lost report invalidates this checksum.
            seed,  # The checksum of an empty history.
            link,
            packed_aspects,
        )


def is_evictable(domain: str, subject: str) -> bool:
    """Returns whether a subject may be evicted from memory, provided that it has no concurrent values."""
    if domain_rollout := parse_record_subject(domain, subject):
        # A job leaves a record in every domain. Scans read the owner's record to skip a finished job.
        return domain_rollout.is_job and not domain_rollout.is_owner
    return subject.partition("/")[0] in EVICTABLE_KINDS


def _encode_subject(domain: str, subject: str, aspects: Aspects) -> _EncodedSubject:
    has_conflict = any(map(is_concurrent, aspects.values()))
    is_pinned = has_conflict or not is_evictable(domain, subject)
    seed = subject_seed(domain, subject)
    if is_pinned:
        return _EncodedSubject(domain, subject, seed, is_pinned, 0, None, pack_aspects(aspects), b"")
    others = dict(aspects)
    link, report = aspects.get(LINK_STATE), others.pop(ACTUAL_STATE, None)
    return _EncodedSubject(
        domain,
        subject,
        seed,
        is_pinned,
        compute_flags(domain, aspects),
        link[0].raw if link else None,
        pack_aspects(others),
        pack_write(report[0]) if report else b"",
    )


def read_startup_parts(connection: sqlite3.Connection, compression: Compression) -> dict[str, bytes]:
    """Returns the checkpoint parts that a restore needs."""
    rows = connection.execute(_STARTUP_PARTS, (INDEX_PAGE_PREFIX, f"{INDEX_PAGE_PREFIX}~"))
    parts = checksums.verify_named_rows(connection, "parts", rows.fetchall())
    return {name: compression.unpack(data) for name, data in parts.items()}


def read_index_page(connection: sqlite3.Connection, compression: Compression, name: str) -> Columns:
    """Returns a stream index page. Raises `CorruptStore` if it is missing or damaged."""
    row = connection.execute("SELECT data, checksum FROM parts WHERE name = ?", (name,)).fetchone()
    if row is None:
        raise CorruptStore(f"checkpoint part {name} is missing")
    packed = checksums.verify(name, row[0], name_seed(name), row[1])
    return unpack_columns(compression.unpack(packed))


class _SubjectPage(NamedTuple):
    """Consecutive subjects with verified keys, by column."""

    ids: Sequence[int]
    domains: Sequence[str]
    subjects: Sequence[str]
    seeds: Sequence[int]
    columns: Sequence[Sequence[Any]]


class StoreFile:
    """The store's database file. Only point reads may run on the event loop; other methods need the worker thread."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._connections = StoreConnections(path)
        self.commands = StoredCommandRows(self._connections)
        self._codec = ColumnCodec("dictionary")
        self._reports = RingTable("reports", self._connections)
        self._domains: dict[str, int] = {}
        self._decoder = EventDecoder()
        self._schema = _SCHEMA + checksums.TOTALS_SCHEMA + self._reports.schema + column_parts.SCHEMA + COMMANDS_SCHEMA
        #: Subjects are never deleted, so their row IDs run from 1 to this number.
        self._subject_count = 0
        self._tracked_connection: sqlite3.Connection | None = None

    @property
    def _corruption_marker(self) -> Path:
        """The path of the marker file that flags the store as corrupt."""
        return self.path.with_name(self.path.name + ".damaged")

    def open(self, provenance: Provenance) -> LogPosition | None:
        """Opens the file, recreating it if it has a different format or provenance.

        The subjects are not verified until `iter_startup_pages` or `scrub` has finished.

        Returns:
            The log position that the file reflects, or None if the file is empty.

        Raises:
            StoreInUse: If another process has locked the file.
            CorruptStore: If the file is damaged. Call `recreate` to continue.
            sqlite3.Error: If the file cannot be created.
        """
        self._connections.lock()
        try:
            position = self._connect(provenance)
        except checksums.CORRUPTION_ERRORS as error:
            raise CorruptStore(str(error)) from error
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

    def replace_with(self, snapshot: Path) -> None:
        """Closes the file, and moves a closed, durable database into its place. Raises `OSError`.

        A crash leaves the old database, the new database or none, but never the new one with the old write-ahead log.
        """
        self.discard()
        sync_directory(self.path.parent)
        snapshot.rename(self.path)
        sync_directory(self.path.parent)

    def mark_corrupt(self) -> bool:
        """Marks the file as corrupt, so that it is rebuilt at the next startup. Returns False if that fails."""
        with suppress(OSError):
            self._corruption_marker.touch()
            return True
        return False

    def close(self) -> None:
        """Closes and unlocks the file."""
        self._connections.close()
        self._connections.unlock()

    # Reading.

    def load(self, domain: str, subjects: Sequence[str]) -> dict[str, StoredSubject]:
        """Returns the given subjects, except for those that are not stored."""
        rows = self._connections.reader.execute(
            f"SELECT subject, mark, {_SEED}, {_ASPECTS}, data, checksum FROM subjects {self._reports.join}"  # noqa: S608 constants
            f" WHERE domain = ? AND subject IN ({', '.join('?' * len(subjects))})",
            (self._domains.get(domain, -1), *subjects),
        ).fetchall()
        loaded = {}
        for subject, flags, stored_seed, aspects, checksum, report, report_checksum in rows:
            seed = subject_seed(domain, subject)
            checksums.verify(subject, b"", seed, stored_seed)
            checksums.verify(subject, aspects, seed ^ bool(report), checksum)
            loaded[subject] = StoredSubject(
                self._codec.reader.unpack(aspects),
                self._unpack_report(subject, report, seed, report_checksum) if report else b"",
                flags,
            )
        return loaded

    def load_reports(self, domain: str, subjects: Sequence[str]) -> Iterator[tuple[str, bytes]]:
        """Yields (subject, `StoredSubject.report`) for the given subjects that have a report."""
        statement = (
            "SELECT subject, data, checksum FROM (VALUES {rows})"  # noqa: S608 constants
            f" CROSS JOIN subjects ON domain = column1 AND subject = column2 {self._reports.join}"
        )
        keys = zip(repeat(self._domains.get(domain, -1)), subjects)
        for subject, report, checksum in read_rows(self._connections.reader, statement, keys):
            if report:
                seed = subject_seed(domain, subject)
                yield subject, self._unpack_report(subject, report, seed, checksum)

    def _unpack_report(self, subject: str, report: bytes, seed: int, checksum: int) -> bytes:
        return self._reports.codec.reader.unpack(checksums.verify(subject, report, seed, checksum))

    def history(self, domain: str, subject: str) -> bytes | None:
        """Returns a subject's serialized transitions, which may be empty, or None if the subject is not stored."""
        row = self._connections.reader.execute(
            f"SELECT {_HISTORY} FROM subjects WHERE domain = ? AND subject = ?",  # noqa: S608 constants
            (self._domains.get(domain, -1), subject),
        ).fetchone()
        if row is None:
            return None
        packed = checksums.verify(subject, row[0], subject_seed(domain, subject), row[1])
        return packed and self._codec.reader.unpack(packed)

    def parts(self) -> dict[str, bytes]:
        """Returns all parts of the checkpoint, except for stream index pages."""
        return read_startup_parts(self._connections.writer, self._codec.writer)

    def load_index_page(self, name: str) -> Columns:
        """Returns a stream index page. This is a point read; see `read_index_page` for errors."""
        return read_index_page(self._connections.reader, self._codec.reader, name)

    def iter_startup_pages(self, page_rows: int) -> Iterator[StartupPage]:
        """Yields all subjects in the order in which they were added, and then verifies the table's total."""
        connection, total = self._connections.writer, 0
        for after_id in range(0, self._subject_count, page_rows):
            [(*arrays, page_total)] = connection.execute(_STARTUP_PAGE, (after_id, page_rows))
            page = self._verify_page(map(json.loads, arrays), after_id, page_rows)
            total += page_total
            marks, pinned_ids = page.columns
            values = read_rows(connection, _GET_ASPECTS, zip(pinned_ids))
            pinned: dict[int, bytes] = {}
            for row_id, (packed, checksum) in zip(pinned_ids, values, strict=True):
                position = row_id - after_id - 1
                checksums.verify(page.subjects[position], packed, page.seeds[position], checksum)
                pinned[position] = self._codec.writer.unpack(packed)
            yield StartupPage(page.domains, page.subjects, marks, pinned)
        checksums.verify_total(connection, "subjects", total)

    def links(self, domain: str, subjects: Sequence[str]) -> dict[str, bytes]:
        """Returns each subject's link event, which is empty if it has none. Raises `KeyError` if a row is lost."""
        rows = self._connections.writer.execute(
            f"SELECT subject, {_LINK} FROM subjects"  # noqa: S608 constants
            f" WHERE domain = ? AND subject IN ({','.join('?' * len(subjects))})",
            (self._domains[domain], *subjects),
        )
        by_subject = {subject: (link, checksum) for subject, link, checksum in rows}
        links, link_checksums = zip(*map(by_subject.__getitem__, subjects), strict=True)
        seeds = checksums.subject_seeds([domain] * len(subjects), subjects)
        checksums.verify_column("links", links, seeds, link_checksums)
        return dict(zip(subjects, links, strict=True))

    def read_column_parts(self) -> Iterator[tuple[str, bytes]]:
        """Yields the name and data of each part of the read model's checkpoint, sorted by name."""
        return column_parts.read_column_parts(self._connections.writer)

    def _read_page(self, columns: str, after_id: int, limit: int, join: str) -> _SubjectPage | None:
        """Reads columns of the next subjects, or returns None at the end. Raises `CorruptStore` if a row is lost."""
        if after_id >= self._subject_count:
            return None
        rows = self._connections.writer.execute(
            f"SELECT subjects.id, domain, subject, {_SEED}, {columns} FROM subjects {join}"  # noqa: S608 constants
            " WHERE subjects.id > ? ORDER BY subjects.id LIMIT ?",
            (after_id, limit),
        )
        return self._verify_page(zip(*rows, strict=True), after_id, limit)

    def _verify_page(self, columns: Iterable[Sequence[Any]], after_id: int, limit: int) -> _SubjectPage:
        """Verifies the first four columns of a page: ID, domain, subject and seed. Raises `CorruptStore`."""
        ids, domain_ids, subjects, stored_seeds, *values = columns
        if list(ids) != list(range(after_id + 1, min(after_id + limit, self._subject_count) + 1)):
            raise CorruptStore("table subjects has missing or duplicate rows")
        names = {number: name for name, number in self._domains.items()}
        domains = list(map(names.__getitem__, domain_ids))
        seeds = checksums.subject_seeds(domains, subjects)
        if seeds != list(stored_seeds):
            raise CorruptStore("checksum mismatch in the stored keys")
        return _SubjectPage(ids, domains, subjects, seeds, values)

    def verify_structure(self) -> None:
        """Raises `CorruptStore` if an index or the list of free pages is damaged, which `scrub` cannot detect."""
        [(result,)] = self._connections.writer.execute("PRAGMA integrity_check(1)")
        if result != "ok":
            raise CorruptStore(result)

    def scrub(self, page_rows: int) -> Iterator[bool]:
        """Verifies every stored value. Yields True between pages, where the caller may write a batch."""
        self._connections.writer.execute("PRAGMA shrink_memory")  # Empties SQLite's page cache.
        read_meta(self._connections.writer)
        self.parts()
        checksums.verify_subject_totals(self._connections.writer)
        after_id, columns = 0, f"{_ASPECTS}, {_RING_VALUE}, {_LINK}, {_HISTORY}"
        while page := self._read_page(columns, after_id, page_rows, self._reports.join):
            aspects, aspects_checksums, *others = page.columns
            seeds = map(xor, page.seeds, map(bool, others[0]), strict=False)
            checksums.verify_column("subjects", aspects, seeds, aspects_checksums)
            for values, value_checksums in zip(others[::2], others[1::2], strict=True):
                checksums.verify_column("subjects", values, page.seeds, value_checksums)
            after_id = page.ids[-1]
            yield True
        for _ in column_parts.iter_verified_parts(self._connections.writer):
            yield True
        yield from self.commands.scrub()
        name = INDEX_PAGE_PREFIX
        while rows := self._connections.writer.execute(
            "SELECT name, checksum, data FROM parts WHERE name > ? AND name < ? ORDER BY name LIMIT ?",
            (name, f"{INDEX_PAGE_PREFIX}~", page_rows),
        ).fetchall():
            for name, checksum, data in rows:
                checksums.verify(name, data, name_seed(name), checksum)
            yield True

    # Writing.

    def write(self, batch: StoreBatch) -> dict[tuple[str, str], int]:
        """Writes a batch atomically and returns the flags of its subjects. Raises `sqlite3.Error`, `CorruptStore`."""
        self._connections.reopen_for_writing()
        connection = self._connections.writer
        subjects = [_encode_subject(*row) for row in batch.rows]
        self._begin()
        try:
            self._put_subjects(subjects)
            self._put_reports(batch.reports)
            subject_count = self._count_subjects()
            if not self._subject_count <= subject_count <= batch.subject_count:
                raise CorruptStore("table subjects has missing or duplicate rows")
            column_parts.write_column_parts(connection, batch.columns)
            self._put_histories(batch.histories)
            self.commands.put(batch.commands)
            encoded = ((name, encode()) for name, encode in batch.parts.encode.items())
            for name, data in chain(batch.parts.put.items(), encoded):
                packed = self._codec.writer.pack(data)
                connection.execute(_PUT_PART, (name, crc32(packed, name_seed(name)), packed))
            for name in batch.parts.dropped:
                connection.execute("DELETE FROM parts WHERE name = ?", (name,))
            self._put_meta(next_offset=batch.position.next_offset.to_bytes(8, "big"), log_hash=batch.position.log_hash)
            connection.execute("COMMIT")
        except BaseException:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
            self._load_metadata()
            raise
        self._subject_count = subject_count
        return {(row.domain, row.subject): row.flags for row in subjects}

    def _begin(self) -> None:
        """Starts a write transaction that maintains the checksum totals."""
        connection = self._connections.writer
        if connection is not self._tracked_connection:
            checksums.track_totals(connection)
            self._tracked_connection = connection
        connection.execute("BEGIN IMMEDIATE")

    def _count_subjects(self) -> int:
        [(count,)] = self._connections.writer.execute("SELECT ifnull(max(id), 0) FROM subjects")
        return int(count)

    def _put_subjects(self, subjects: Sequence[_EncodedSubject]) -> None:
        """Writes the subjects with their reports."""
        self._codec.train(self._connections.writer, (row.aspects for row in subjects))
        pack = self._codec.writer.pack
        rows = {(self._get_or_add_domain(row.domain), row.subject): row for row in subjects}
        self._connections.write_rows(
            _PUT_SUBJECTS, (key + row.to_columns(pack(row.aspects)) for key, row in rows.items())
        )
        self._reports.drop(key for key, row in rows.items() if not row.report)
        self._reports.put([(*key, row.seed, row.report) for key, row in rows.items() if row.report])

    def _put_reports(self, reports: Mapping[tuple[str, str], Write]) -> None:
        """Replaces the reports of stored subjects, without rewriting their rows."""
        values = [
            (self._domains[domain], subject, subject_seed(domain, subject), pack_write(report))
            for (domain, subject), report in reports.items()
        ]
        if self._reports.put(values) != len(values):
            raise CorruptStore("table subjects has missing rows")

    def _put_histories(self, histories: Transitions) -> None:
        """Appends transitions to the stored histories."""
        keys = [(self._get_or_add_domain(domain), subject) for domain, subject in histories]
        stored = {row[:2]: row[2:] for row in read_rows(self._connections.writer, _GET_HISTORIES, keys)}
        codec, rows = self._codec.writer, []
        for key, ((domain, subject), new_writes) in zip(keys, histories.items(), strict=True):
            seed = subject_seed(domain, subject)
            packed, checksum = stored.get(key, (b"", seed))
            checksums.verify(subject, packed, seed, checksum)
            writes = unpack_history(codec.unpack(packed), self._decoder) if packed else []
            packed = codec.pack(pack_history(trim_transitions([*writes, *new_writes])))
            rows.append((*key, packed, crc32(packed, seed)))
        self._connections.write_rows(_PUT_HISTORIES, rows)

    def _get_or_add_domain(self, name: str) -> int:
        domain_id = self._domains.get(name)
        if domain_id is None:
            cursor = self._connections.writer.execute("INSERT INTO domains (name) VALUES (?) RETURNING id", (name,))
            (domain_id,) = cursor.fetchone()
            self._domains[name] = domain_id
        return domain_id

    def _put_meta(self, **values: bytes) -> None:
        for name, value in values.items():
            checksums.put_meta(self._connections.writer, name, value)

    # Opening and creating the file.

    def _connect(self, provenance: Provenance) -> LogPosition | None:
        if not self.path.exists():
            return None
        if self._corruption_marker.exists():
            raise CorruptStore("the file was found to be corrupt while it was in use")
        self._connections.open()
        if self._connections.writer.execute("PRAGMA user_version").fetchone() != (SCHEMA_VERSION,):
            return None
        if not has_schema(self._connections.writer, self._schema):
            raise CorruptStore("the schema is damaged")
        meta = self._load_metadata()
        if meta.get("grounds") != repr(tuple(provenance)).encode() or "log_hash" not in meta:
            return None
        checksums.verify_totals(self._connections.writer, *checksums.SUBJECT_DETAIL_TABLES)
        self._subject_count = self._count_subjects()
        return LogPosition(int.from_bytes(meta["next_offset"], "big"), meta["log_hash"])

    def _create(self, provenance: Provenance, connect: Callable[[], None]) -> None:
        connect()
        with closing(self._connections.writer.cursor()) as cursor:
            cursor.execute("BEGIN IMMEDIATE")
            for statement in self._schema.split(";"):
                cursor.execute(statement)
            cursor.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
            cursor.execute("INSERT INTO totals DEFAULT VALUES")
            checksums.track_totals(self._connections.writer)
            self._put_meta(grounds=repr(tuple(provenance)).encode())
            cursor.execute("COMMIT")
        self._subject_count = 0
        self._load_metadata()

    def _load_metadata(self) -> Mapping[str, bytes]:
        """Reloads the metadata, the domains and the dictionaries from the file."""
        connection = self._connections.writer
        meta = read_meta(connection)
        self._domains = dict(connection.execute("SELECT name, id FROM domains"))
        for codec in (self._codec, self._reports.codec):
            codec.load(meta)
        return meta
