"""Stores the feeds of one replica, in SQLite.

Each feed has its own row for an advisory, because feeds travel separately. Readers get the newest row. A change
is one transaction on a connection of its own, so readers do not wait for an import, and never see a part of it.
"""

from __future__ import annotations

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
from controller.features.advisories.feeds.states import feed_of
from controller.features.advisories.osv.records import Advisory, read_advisory
from souverix.internal.v1.feeds_pb2 import FeedState, PackedAdvisory
from souverix.payloads.files import RESERVED_BYTES
from souverix.v1.advisory_feed_pb2 import Feed

_log = logging.getLogger(__name__)

#: SQLite's page cache during a change. Ids and names arrive in no order.
CACHE_KIB: Final = 32 * 1024

#: Bytes of records between two looks at the free space.
CHECK_EVERY_BYTES: Final = 2**20

_TABLES: Final = """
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

_GIVEN: Final = "SELECT value FROM json_each(?)"


def check_room(directory: Path, size_bytes: int) -> None:
    """Raises `OSError` unless so many bytes leave enough of a disk for the event log."""
    free_bytes = shutil.disk_usage(directory).free
    if size_bytes + RESERVED_BYTES > free_bytes:
        raise OSError(f"only {free_bytes // 2**20} MiB are free: make room")


class Transaction:
    """One view of the store, and the changes to it. The methods raise `sqlite3.Error` and `OSError`."""

    def __init__(self, db: sqlite3.Connection, closed: threading.Event, directory: Path) -> None:
        self._directory = directory
        self._written_bytes = self._checked_bytes = 0
        self._db = db
        self._closed = closed
        self._compressor = zstandard.ZstdCompressor(level=1, write_checksum=True)
        #: Id of this store.
        self.origin: str = db.execute("SELECT id FROM origin").fetchone()[0]
        #: By ecosystem. Changes to them are stored with the advisories.
        self.states = _states(db.execute("SELECT state FROM feed"))
        #: Ids of the advisories that were put.
        self.changed: set[str] = set()

    def state(self, ecosystem: str) -> FeedState:
        """Returns the state of a feed, which may be new."""
        if ecosystem not in self.states:
            self.states[ecosystem] = FeedState(ecosystem=ecosystem)
        return self.states[ecosystem]

    def modified_ms(self, id_: str) -> dict[str, int]:
        """Returns the `modified` of an advisory in each feed that has it."""
        self._check_open()
        query = "SELECT ecosystem, modified_ms FROM advisory WHERE id = ?"
        return dict(self._db.execute(query, (id_,)))

    def content(self, ecosystem: str, id_: str) -> bytes:
        """Returns a record that a feed has."""
        query = "SELECT content FROM advisory WHERE id = ? AND ecosystem = ?"
        return _unpacked(
            zstandard.ZstdDecompressor(), self._db.execute(query, (id_, ecosystem)).fetchone()[0]
        )

    def put(self, ecosystem: str, advisory: Advisory, packed: PackedAdvisory, is_new: bool) -> None:
        """Adds an advisory to a feed, or replaces it. Its former names stay in the indexes; readers filter them."""
        id_, content = advisory.id, self._compressor.compress(packed.content)
        self._written_bytes += len(content)
        if self._written_bytes > self._checked_bytes:
            self._checked_bytes = self._written_bytes + CHECK_EVERY_BYTES
            # The journal is copied into the file at the end, and indexes are about as large as the rows.
            check_room(self._directory, 2 * self._checked_bytes)
        row = (id_, ecosystem, advisory.modified_ms, packed.origin, packed.number, content)
        self._db.execute("INSERT OR REPLACE INTO advisory VALUES (?, ?, ?, ?, ?, ?)", row)
        packages = [(*key, id_) for key in advisory.entries]
        self._db.executemany("INSERT OR IGNORE INTO package VALUES (?, ?, ?)", packages)
        aliases = [(name.upper(), id_) for name in advisory.ids]
        self._db.executemany("INSERT OR IGNORE INTO alias VALUES (?, ?)", aliases)
        self.state(ecosystem).advisory_count += is_new
        self.changed.add(id_)

    def beyond(self, ecosystem: str, imports: Mapping[str, int]) -> Iterator[PackedAdvisory]:
        """Yields the advisories of a feed that are not of some imports, in the same order at every replica."""
        decompressor = zstandard.ZstdDecompressor()
        query = "SELECT DISTINCT origin FROM advisory WHERE ecosystem = ? ORDER BY origin"
        for (origin,) in self._db.execute(query, (ecosystem,)):
            for number, stored in self._db.execute(
                "SELECT number, content FROM advisory WHERE ecosystem = ? AND origin = ? AND number > ?"
                " ORDER BY number, id",
                (ecosystem, origin, imports.get(origin, 0)),
            ):
                self._check_open()
                content = _unpacked(decompressor, stored)
                yield PackedAdvisory(origin=origin, number=number, content=content)

    def _check_open(self) -> None:
        if self._closed.is_set():
            raise sqlite3.OperationalError("the replica stops")


class FeedStore:
    """The feeds in one file, which is made at the first use. Any thread may call the methods. They block, and raise
    `sqlite3.Error` and `OSError`. Withdrawn advisories are returned like others.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        #: Set once a read has met damage: what it is, and what to do. The rest of the file stays in use.
        self.damage = ""
        self._reading = threading.Lock()
        self._writing = threading.Lock()
        self._closed = threading.Event()
        self._db: sqlite3.Connection | None = None

    def close(self) -> None:
        """Closes the file. A change in progress is rolled back."""
        self._closed.set()
        with self._reading:
            if self._db is not None:
                self._db.close()

    def states(self) -> dict[str, FeedState]:
        """Returns what is here of each feed, by ecosystem."""
        return _states(self._rows("SELECT state FROM feed")) if self.path.exists() else {}

    def feeds(self) -> dict[str, Feed]:
        """Returns the feeds by ecosystem, without `old`."""
        return {ecosystem: feed_of(state) for ecosystem, state in self.states().items()}

    def get(self, ids: Iterable[str]) -> list[Advisory]:
        """Returns the advisories that have one of some ids as their own."""
        return list(self._advisories(_GIVEN, json.dumps(list(ids))))

    def of_packages(self, ecosystem: str, names: Iterable[str]) -> list[Advisory]:
        """Returns the advisories about some packages, each once. The names are those of `PackageKey`."""
        keys = {(ecosystem, name) for name in names}
        ids = f"SELECT id FROM package WHERE ecosystem = ? AND name IN ({_GIVEN})"  # noqa: S608 constants
        found = self._advisories(ids, ecosystem, json.dumps([name for _, name in keys]))
        return [each for each in found if not keys.isdisjoint(each.entries)]

    def named(self, ids: Iterable[str]) -> list[Advisory]:
        """Returns the advisories that have one of some ids among `Advisory.ids`. Case does not count."""
        names = {each.upper() for each in ids}
        query = f"SELECT id FROM alias WHERE name IN ({_GIVEN})"  # noqa: S608 constants
        found = self._advisories(query, json.dumps(list(names)))
        return [each for each in found if not names.isdisjoint(map(str.upper, each.ids))]

    @contextmanager
    def snapshot(self) -> Iterator[Transaction]:
        """Yields a view that no change affects."""
        with self._noting_damage(), closing(self._begin("BEGIN")) as db:
            yield Transaction(db, self._closed, self.path.parent)

    @contextmanager
    def changing(self) -> Iterator[Transaction]:
        """Yields a change. It is durable after the block, and an exception takes all of it back."""
        with self._writing, self._noting_damage(), closing(self._begin("BEGIN IMMEDIATE")) as db:
            change = Transaction(db, self._closed, self.path.parent)
            yield change
            rows = [(name, state.SerializeToString()) for name, state in change.states.items()]
            db.executemany("INSERT OR REPLACE INTO feed VALUES (?, ?)", rows)
            db.commit()

    def _advisories(self, ids: str, *values: str) -> Iterator[Advisory]:
        """Yields the newest advisories of the ids that a query of this module selects."""
        query = f"SELECT content, max(modified_ms) FROM advisory WHERE id IN ({ids}) GROUP BY id"  # noqa: S608
        decompressor = zstandard.ZstdDecompressor()
        with self._noting_damage():
            for content, _ in self._rows(query, *values):
                yield read_advisory(_unpacked(decompressor, content))

    @contextmanager
    def _noting_damage(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.DatabaseError as error:
            # Its subclasses stand for other failures, such as a full disk.
            if type(error) is sqlite3.DatabaseError:
                self.damage = (
                    f"it is damaged ({error}); stop this replica, delete {self.path.name}* in its data_dir, start it, "
                    "and import your own files again"
                )
            raise

    def _rows(self, query: str, *values: str) -> list[Any]:
        with self._reading:
            return self._opened().execute(query, values).fetchall()

    def _begin(self, statement: str) -> sqlite3.Connection:
        with self._reading:
            self._opened()
        with close_on_error(sqlite3.connect(self.path)) as db:
            db.execute("PRAGMA synchronous = FULL")
            db.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
            db.execute(
                "PRAGMA journal_size_limit = 0"
            )  # The journal of an import is as large as it.
            db.execute(statement)
        return db

    def _opened(self) -> sqlite3.Connection:
        if self._closed.is_set():
            raise sqlite3.OperationalError("the replica stops")
        if self._db is None:
            try:
                self._db = self._open()
            except sqlite3.DatabaseError as error:
                if error.sqlite_errorcode not in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                    raise
                _log.error("feeds are corrupt; starting without them", extra={"error": str(error)})
                for suffix in ("-wal", "-shm", ""):
                    self.path.with_name(self.path.name + suffix).unlink(missing_ok=True)
                self._db = self._open()
        return self._db

    def _open(self) -> sqlite3.Connection:
        with close_on_error(sqlite3.connect(self.path, check_same_thread=False)) as db:
            if not db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]:
                db.executescript(_TABLES)
                db.execute("INSERT INTO origin VALUES (?)", (secrets.token_hex(8),))
                db.commit()
            db.execute("SELECT * FROM feed, origin").fetchall()
        return db


def _unpacked(decompressor: zstandard.ZstdDecompressor, stored: bytes) -> bytes:
    try:
        return decompressor.decompress(stored)
    except zstandard.ZstdError as error:
        raise sqlite3.DatabaseError(str(error)) from error


def _states(rows: Iterable[tuple[bytes]]) -> dict[str, FeedState]:
    states = [FeedState.FromString(state) for (state,) in rows]
    return {each.ecosystem: each for each in sorted(states, key=lambda each: each.ecosystem)}
