"""Schema, space management and error classification for the SQLite log file."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from controller.eventlog.disk import close_on_error, disk_unwritable_reason, primary_code
from controller.eventlog.errors import LogCorrupt, LogRequestRejected, LogUnavailable
from controller.eventlog.port import StoreUsage

VACUUM_PAGES = 2_000
"""Pages to release per vacuum step (about 8 MiB). An append waits for at most one step."""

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
# SQLite's value for incremental auto_vacuum. The mode takes effect only when the file is created.
_INCREMENTAL = 2
# These errors guarantee that nothing was committed. A full or failing disk aborts the transaction before its commit
# frame is complete, and SQLite ignores a transaction without that frame.
_NOT_WRITTEN_CODES = frozenset(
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
CORRUPTION_CODES = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})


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
    """Open a connection that syncs every commit to disk. Raises sqlite3.Error."""
    connection = sqlite3.connect(path, timeout=busy_timeout_s, isolation_level=None)
    with close_on_error(connection):
        connection.execute(f"PRAGMA auto_vacuum = {_INCREMENTAL}")
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA synchronous = FULL")
    return connection


def ensure_schema(
    connection: sqlite3.Connection,
    path: Path,
    fresh_identity: str,
    fresh_head: bytes,
    fresh_start: bytes | None,
) -> str:
    """Initialize a new file or check the schema version of an existing one. Return the file's identity.

    Args:
        connection: An open connection to the file.
        path: The file path, for error messages.
        fresh_identity: The UUID to assign to a new file.
        fresh_head: The encoded head of a new log.
        fresh_start: The encoded start of a new log, or None if it starts at offset 0.

    Raises:
        LogRequestRejected: If the schema version is unsupported.
        sqlite3.Error: If the database operation fails.
    """
    with transaction(connection):
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        if version not in (0, _SCHEMA_VERSION):
            raise LogRequestRejected(
                f"{path} has format {version}, but this release requires format {_SCHEMA_VERSION}; "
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


def measure_usage(connection: sqlite3.Connection) -> StoreUsage:
    """Return the size of the database file and the free space within it."""
    page_bytes, pages, free_pages = (
        connection.execute(f"PRAGMA {pragma}").fetchone()[0]
        for pragma in ("page_size", "page_count", "freelist_count")
    )
    return StoreUsage(page_bytes * pages, page_bytes * free_pages)


def vacuum_step(connection: sqlite3.Connection) -> bool:
    """Release a batch of free pages. Return True if progress was made and more free pages remain."""
    free_bytes_before = measure_usage(connection).free_bytes
    if free_bytes_before:
        # Use a script: for a statement without columns, `execute` takes one step only, which frees one page.
        connection.executescript(f"PRAGMA incremental_vacuum({VACUUM_PAGES})")
    return 0 < measure_usage(connection).free_bytes < free_bytes_before


def truncate_wal(connection: sqlite3.Connection) -> None:
    """Checkpoint and truncate the write-ahead log."""
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()


def is_definitely_not_written(error: sqlite3.Error) -> bool:
    """Return whether `error` guarantees that the failed transaction will never be applied."""
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
    return code in _NOT_WRITTEN_CODES or primary_code(error) in _NOT_WRITTEN_CODES


def as_log_error(
    path: Path, error: sqlite3.Error
) -> LogCorrupt | LogRequestRejected | LogUnavailable:
    """Translate a SQLite error into an event log error."""
    code = primary_code(error)
    if code in CORRUPTION_CODES:
        return LogCorrupt(f"{path}: {error}; restore it from a backup or a peer")
    reason = disk_unwritable_reason(path.parent)
    if reason:
        return LogUnavailable(f"{path}: {error}; {reason}")
    if code in {sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM, sqlite3.SQLITE_CANTOPEN}:
        return LogRequestRejected(f"{path}: {error}; check its owner and permissions")
    if code == sqlite3.SQLITE_IOERR:
        return LogUnavailable(
            f"{path}: {error}; check the disk for I/O errors, quotas and file size limits"
        )
    return LogUnavailable(f"{path}: {error}")
