"""The SQLite file of a log: its schema, its size, and the meaning of SQLite's errors."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from controller.eventlog.disk import closed_on_error, primary_code, refusal_at
from controller.eventlog.errors import LogCorrupt, LogRefused, LogUnavailable
from controller.eventlog.port import Space

VACUUM_PAGES = 2_000
"""Free pages returned in one step, some 8 MiB. An append waits for one step at most."""

_SCHEMA_VERSION = 3
_SCHEMA = """
CREATE TABLE log (
    id INTEGER PRIMARY KEY CHECK (id = 1),
    identity TEXT NOT NULL,
    head BLOB NOT NULL,
    token INTEGER NOT NULL,
    candidate TEXT NOT NULL,
    -- Offset and hash at which this file's part of the log begins. NULL: at the first commit.
    start BLOB
) STRICT;
CREATE TABLE commits (
    log_offset INTEGER PRIMARY KEY,
    stored BLOB NOT NULL
) STRICT;
CREATE TABLE records (name TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT;
CREATE TABLE archived (replica TEXT PRIMARY KEY, log_offset INTEGER NOT NULL) STRICT;
"""
# SQLite's number for this auto_vacuum mode. It takes effect in a new file.
_INCREMENTAL = 2
# With these errors, SQLite has written nothing, whatever the statement was. A disk that is full or refuses a write
# interrupts the transaction before its last frame is complete. Without that frame, the transaction does not count.
_NOT_WRITTEN = frozenset(
    {
        sqlite3.SQLITE_BUSY,
        sqlite3.SQLITE_LOCKED,
        sqlite3.SQLITE_READONLY,
        sqlite3.SQLITE_CANTOPEN,
        sqlite3.SQLITE_PERM,
        sqlite3.SQLITE_FULL,
        sqlite3.SQLITE_IOERR_WRITE,
    }
)
DAMAGED = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})


@contextmanager
def transaction(connection: sqlite3.Connection) -> Iterator[None]:
    """Commit at the end of the block, or roll back if the block or the commit fails."""
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield
        connection.execute("COMMIT")
    finally:
        if connection.in_transaction:
            connection.execute("ROLLBACK")


def connect(path: Path, busy_timeout_s: float) -> sqlite3.Connection:
    """Return a connection whose commits are durable once they are confirmed. Raises sqlite3.Error."""
    connection = sqlite3.connect(path, timeout=busy_timeout_s, isolation_level=None)
    with closed_on_error(connection):
        connection.execute(f"PRAGMA auto_vacuum = {_INCREMENTAL}")
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA synchronous = FULL")
    return connection


def create_or_check(
    connection: sqlite3.Connection,
    path: Path,
    fresh_identity: str,
    fresh_head: bytes,
    fresh_start: bytes | None,
) -> str:
    """Create the tables of a new file. Return the file's identity.

    Raises LogRefused for a file of another format, and sqlite3.Error.
    """
    with transaction(connection):
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        if version not in (0, _SCHEMA_VERSION):
            raise LogRefused(
                f"{path} has format {version}, this release writes {_SCHEMA_VERSION}; "
                "use the release that wrote it"
            )
        if version == 0:
            for statement in _SCHEMA.split(";"):
                connection.execute(statement)
            connection.execute(
                "INSERT INTO log VALUES (1, ?, ?, 0, '', ?)",
                (fresh_identity, fresh_head, fresh_start),
            )
            connection.execute(f"PRAGMA user_version = {_SCHEMA_VERSION}")
        identity: str = connection.execute("SELECT identity FROM log").fetchone()[0]
        return identity


def space(connection: sqlite3.Connection) -> Space:
    """Return the size of the file, and its free space."""
    page_bytes, pages, free = (
        connection.execute(f"PRAGMA {pragma}").fetchone()[0]
        for pragma in ("page_size", "page_count", "freelist_count")
    )
    return Space(page_bytes * pages, page_bytes * free)


def vacuum_step(connection: sqlite3.Connection) -> bool:
    """Return some free pages to the system. The result tells whether this had an effect and more pages are left."""
    before = space(connection).free_bytes
    if before:
        # Use a script: for a statement without columns, `execute` takes one step only, which frees one page.
        connection.executescript(f"PRAGMA incremental_vacuum({VACUUM_PAGES})")
    return 0 < space(connection).free_bytes < before


def truncate_wal(connection: sqlite3.Connection) -> None:
    """Move the content of the write-ahead log into the file, and empty the write-ahead log."""
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()


def is_surely_not_written(error: sqlite3.Error) -> bool:
    """Return whether a transaction that failed with this error certainly left nothing that could take effect later."""
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
    return code in _NOT_WRITTEN or primary_code(error) in _NOT_WRITTEN


def as_log_error(path: Path, error: sqlite3.Error) -> LogCorrupt | LogRefused | LogUnavailable:
    """Translate a SQLite error into an error of the log."""
    code = primary_code(error)
    if code in DAMAGED:
        return LogCorrupt(f"{path}: {error}; restore it from a backup or a peer")
    refusal = refusal_at(path.parent)
    if refusal:
        return LogUnavailable(f"{path}: {error}; {refusal}")
    if code in {sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM, sqlite3.SQLITE_CANTOPEN}:
        return LogRefused(f"{path}: {error}; check its owner and permissions")
    if code == sqlite3.SQLITE_IOERR:
        return LogUnavailable(f"{path}: {error}; look for errors, quotas and limits of its disk")
    return LogUnavailable(f"{path}: {error}")
