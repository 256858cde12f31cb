"""Stores a replica's advisory feeds in SQLite.

An advisory has one row per feed, because feeds are distributed independently. Readers get the newest row. Every change
runs in a single transaction on a dedicated connection, so readers neither wait for an import nor see a partial one.
"""

import json
import logging
import secrets
import shutil
import sqlite3
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

import zstandard

from controller.eventlog.disk import close_on_error
from controller.features.advisories.feeds.states import feed_message
from controller.features.advisories.osv.records import Advisory, read_advisory
from souverix.internal.v1.feeds_pb2 import FeedState, PackedAdvisory
from souverix.payloads.files import RESERVED_BYTES
from souverix.v1.advisory_feed_pb2 import Feed

_log = logging.getLogger(__name__)

#: SQLite page cache size for transactions. IDs and names are inserted in random order.
CACHE_KIB: Final = 32 * 1024

#: The number of record bytes written between checks of the free disk space.
CHECK_EVERY_BYTES: Final = 2**20

_SCHEMA_SQL: Final = """
PRAGMA journal_mode = WAL;
BEGIN;
CREATE TABLE origin (id TEXT NOT NULL);
CREATE TABLE feed (ecosystem TEXT PRIMARY KEY, state BLOB NOT NULL);
CREATE TABLE advisory (
    id TEXT NOT NULL, ecosystem TEXT NOT NULL, modified_ms INTEGER NOT NULL,
    origin TEXT NOT NULL, number INTEGER NOT NULL, content BLOB NOT NULL, UNIQUE (id, ecosystem));
CREATE INDEX advisory_import ON advisory (ecosystem, origin, number, id);
CREATE TABLE package (ecosystem TEXT, name TEXT, id TEXT, PRIMARY KEY (ecosystem, name, id)) WITHOUT ROWID;
CREATE TABLE alias (name TEXT, id TEXT, PRIMARY KEY (name, id)) WITHOUT ROWID;
"""

_SELECT_JSON_VALUES: Final = "SELECT value FROM json_each(?)"


def require_free_space(directory: Path, size_bytes: int) -> None:
    """Raises `OSError` if writing `size_bytes` would use disk space that is reserved for the event log."""
    free_bytes = shutil.disk_usage(directory).free
    if size_bytes + RESERVED_BYTES > free_bytes:
        raise OSError(f"insufficient disk space: only {free_bytes // 2**20} MiB available")


class FeedTransaction:
    """A read or write transaction on the feed store. Methods can raise `sqlite3.Error` and `OSError`."""

    def __init__(self, db: sqlite3.Connection, closed: threading.Event, directory: Path) -> None:
        self._directory = directory
        self._written_bytes = self._checked_bytes = 0
        self._db = db
        self._closed = closed
        self._compressor = zstandard.ZstdCompressor(level=1, write_checksum=True)
        #: The store's unique ID.
        self.origin: str = db.execute("SELECT id FROM origin").fetchone()[0]
        #: Feed states, keyed by ecosystem. Modifications are committed together with the advisories.
        self.states = _parse_states(db.execute("SELECT state FROM feed"))
        #: The IDs of the advisories written in this transaction.
        self.changed: set[str] = set()

    def state(self, ecosystem: str) -> FeedState:
        """Returns a feed's state, creating it if necessary."""
        if ecosystem not in self.states:
            self.states[ecosystem] = FeedState(ecosystem=ecosystem)
        return self.states[ecosystem]

    def modified_ms(self, id_: str) -> dict[str, int]:
        """Returns an advisory's modification time in each feed that contains it, keyed by ecosystem."""
        self._check_open()
        query = "SELECT ecosystem, modified_ms FROM advisory WHERE id = ?"
        return dict(self._db.execute(query, (id_,)))

    def content(self, ecosystem: str, id_: str) -> bytes:
        """Returns an advisory's OSV record. The advisory must exist in the feed."""
        query = "SELECT content FROM advisory WHERE id = ? AND ecosystem = ?"
        return _decompress(zstandard.ZstdDecompressor(), self._db.execute(query, (id_, ecosystem)).fetchone()[0])

    def put(self, ecosystem: str, advisory: Advisory, packed_advisory: PackedAdvisory, is_new: bool) -> None:
        """Adds or replaces an advisory. Obsolete package and alias index rows remain, and readers filter them out.

        Args:
            ecosystem: The feed to write to.
            advisory: The parsed record, used for indexing.
            packed_advisory: The raw record, with its origin and import number.
            is_new: Whether the feed does not contain the advisory yet.
        """
        id_, content = advisory.id, self._compressor.compress(packed_advisory.content)
        self._written_bytes += len(content)
        if self._written_bytes > self._checked_bytes:
            self._checked_bytes = self._written_bytes + CHECK_EVERY_BYTES
            # The WAL is eventually copied into the database, and indexes are about as large as the rows.
            require_free_space(self._directory, 2 * self._checked_bytes)
        row = (id_, ecosystem, advisory.modified_ms, packed_advisory.origin, packed_advisory.number, content)
        self._db.execute("INSERT OR REPLACE INTO advisory VALUES (?, ?, ?, ?, ?, ?)", row)
        packages = [(*key, id_) for key in advisory.entries]
        self._db.executemany("INSERT OR IGNORE INTO package VALUES (?, ?, ?)", packages)
        aliases = [(name.upper(), id_) for name in advisory.ids]
        self._db.executemany("INSERT OR IGNORE INTO alias VALUES (?, ?)", aliases)
        self.state(ecosystem).advisory_count += is_new
        self.changed.add(id_)

    def advisories_since(self, ecosystem: str, imports: Mapping[str, int]) -> Iterator[PackedAdvisory]:
        """Yields a feed's advisories that are newer than the version vector `imports`, in a deterministic order."""
        decompressor = zstandard.ZstdDecompressor()
        query = "SELECT DISTINCT origin FROM advisory WHERE ecosystem = ? ORDER BY origin"
        for (origin,) in self._db.execute(query, (ecosystem,)):
            for import_number, compressed_content in self._db.execute(
                "SELECT number, content FROM advisory WHERE ecosystem = ? AND origin = ? AND number > ?"
                " ORDER BY number, id",
                (ecosystem, origin, imports.get(origin, 0)),
            ):
                self._check_open()
                content = _decompress(decompressor, compressed_content)
                yield PackedAdvisory(origin=origin, number=import_number, content=content)

    def _check_open(self) -> None:
        if self._closed.is_set():
            raise sqlite3.OperationalError("the replica is shutting down")


class FeedStore:
    """The feed database, which is created on first use.

    Methods are thread-safe and blocking, and can raise `sqlite3.Error` and `OSError`. Results include withdrawn
    advisories.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        #: An error message with recovery steps, set once corruption is detected. Intact data is still served.
        self.corruption = ""
        self._read_lock = threading.Lock()
        self._write_lock = threading.Lock()
        self._closed = threading.Event()
        self._db: sqlite3.Connection | None = None

    def close(self) -> None:
        """Closes the file. A change in progress is rolled back."""
        self._closed.set()
        with self._read_lock:
            if self._db is not None:
                self._db.close()

    def states(self) -> dict[str, FeedState]:
        """Returns the state of each feed, keyed by ecosystem."""
        return _parse_states(self._query("SELECT state FROM feed")) if self.path.exists() else {}

    def feeds(self) -> dict[str, Feed]:
        """Returns the feeds keyed by ecosystem, leaving `stale` unset."""
        return {ecosystem: feed_message(state) for ecosystem, state in self.states().items()}

    def get(self, ids: Iterable[str]) -> list[Advisory]:
        """Returns the advisories with the given IDs. Aliases are not matched."""
        return list(self._query_advisories(_SELECT_JSON_VALUES, json.dumps(list(ids))))

    def find_by_packages(self, ecosystem: str, names: Iterable[str]) -> list[Advisory]:
        """Returns the distinct advisories for the given packages. Names must be normalized as in `PackageKey`.

        Entries for other packages are omitted to save memory, because Ubuntu lists every kernel flavour in a record.
        """
        keys = {(ecosystem, name) for name in names}
        id_query = f"SELECT id FROM package WHERE ecosystem = ? AND name IN ({_SELECT_JSON_VALUES})"  # noqa: S608 constants
        candidates = self._query_advisories(id_query, ecosystem, json.dumps([name for _, name in keys]))
        return [
            advisory._replace(entries=entries)
            for advisory in candidates
            if (entries := {key: advisory.entries[key] for key in advisory.entries if key in keys})
        ]

    def find_by_any_id(self, ids: Iterable[str]) -> list[Advisory]:
        """Returns the advisories whose ID, aliases or upstream IDs match any of `ids`, ignoring case."""
        names = {id_.upper() for id_ in ids}
        query = f"SELECT id FROM alias WHERE name IN ({_SELECT_JSON_VALUES})"  # noqa: S608 constants
        candidates = self._query_advisories(query, json.dumps(list(names)))
        return [advisory for advisory in candidates if not names.isdisjoint(map(str.upper, advisory.ids))]

    def has_ever_listed(self, id_: str) -> bool:
        """Returns whether any version of an advisory has had this ID, alias or upstream ID, ignoring case."""
        return bool(self._query("SELECT 1 FROM alias WHERE name = ? LIMIT 1", id_.upper()))

    @contextmanager
    def snapshot(self) -> Iterator[FeedTransaction]:
        """Yields a read transaction that is isolated from concurrent writes."""
        with self._detect_corruption(), closing(self._begin("BEGIN")) as db:
            yield FeedTransaction(db, self._closed, self.path.parent)

    @contextmanager
    def transaction(self) -> Iterator[FeedTransaction]:
        """Yields a write transaction, which commits durably on exit and rolls back on an exception."""
        with self._write_lock, self._detect_corruption(), closing(self._begin("BEGIN IMMEDIATE")) as db:
            transaction = FeedTransaction(db, self._closed, self.path.parent)
            yield transaction
            rows = [(name, state.SerializeToString()) for name, state in transaction.states.items()]
            db.executemany("INSERT OR REPLACE INTO feed VALUES (?, ?)", rows)
            db.commit()

    def _query_advisories(self, id_query: str, *values: str) -> Iterator[Advisory]:
        """Yields the newest version of each advisory selected by `id_query`, which must be trusted SQL."""
        query = f"SELECT content, max(modified_ms) FROM advisory WHERE id IN ({id_query}) GROUP BY id"  # noqa: S608
        decompressor = zstandard.ZstdDecompressor()
        with self._detect_corruption():
            for content, _ in self._query(query, *values):
                yield read_advisory(_decompress(decompressor, content))

    @contextmanager
    def _detect_corruption(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.DatabaseError as error:
            # Subclasses of `DatabaseError` indicate other failures, such as a full disk.
            if type(error) is sqlite3.DatabaseError:
                self.corruption = (
                    f"the database is corrupt ({error}); stop this replica, delete {self.path.name}* "
                    "from its data_dir, restart it, and repeat any manual imports"
                )
            raise

    def _query(self, query: str, *values: str) -> list[Any]:
        with self._read_lock:
            return self._get_connection().execute(query, values).fetchall()

    def _begin(self, statement: str) -> sqlite3.Connection:
        with self._read_lock:
            self._get_connection()
        with close_on_error(sqlite3.connect(self.path)) as db:
            db.execute("PRAGMA synchronous = FULL")
            db.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
            db.execute("PRAGMA journal_size_limit = 0")  # The WAL grows as large as the import.
            db.execute(statement)
        return db

    def _get_connection(self) -> sqlite3.Connection:
        if self._closed.is_set():
            raise sqlite3.OperationalError("the replica is shutting down")
        if self._db is None:
            try:
                self._db = self._open()
            except sqlite3.DatabaseError as error:
                if error.sqlite_errorcode not in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                    raise
                _log.error("advisory feed database is corrupt; starting without feeds", extra={"error": str(error)})
                for suffix in ("-wal", "-shm", ""):
                    self.path.with_name(self.path.name + suffix).unlink(missing_ok=True)
                self._db = self._open()
        return self._db

    def _open(self) -> sqlite3.Connection:
        with close_on_error(sqlite3.connect(self.path, check_same_thread=False)) as db:
            if not db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]:
                db.executescript(_SCHEMA_SQL)
                db.execute("INSERT INTO origin VALUES (?)", (secrets.token_hex(8),))
                db.commit()
            db.execute("SELECT * FROM feed, origin").fetchall()
        return db


def _decompress(decompressor: zstandard.ZstdDecompressor, compressed_content: bytes) -> bytes:
    try:
        return decompressor.decompress(compressed_content)
    except zstandard.ZstdError as error:
        raise sqlite3.DatabaseError(str(error)) from error


def _parse_states(rows: Iterable[tuple[bytes]]) -> dict[str, FeedState]:
    states = [FeedState.FromString(state) for (state,) in rows]
    return {state.ecosystem: state for state in sorted(states, key=lambda state: state.ecosystem)}
