"""Schema, verification, space management and error classification for the SQLite log file."""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from controller.eventlog.disk import close_on_error, disk_unwritable_reason, has_schema, primary_code
from controller.eventlog.encoding import (
    CHECKSUM_BYTES,
    add_checksum,
    damaged_log,
    decode_head,
    decode_record,
    encode_record,
    verify_checksum,
)
from controller.eventlog.errors import LogCorrupt, LogRequestRejected, LogUnavailable
from controller.eventlog.port import StoreUsage

VACUUM_PAGES = 2_000
"""Pages to release per vacuum step (about 8 MiB). An append waits for at most one step."""

_SCHEMA_VERSION = 4
_SCHEMA = """
CREATE TABLE log (
    id INTEGER PRIMARY KEY CHECK (id = 1),
    identity BLOB NOT NULL,
    head BLOB NOT NULL,
    token BLOB NOT NULL,
    candidate TEXT NOT NULL,
    -- Offset and hash at which this file's part of the log begins. NULL: at the first commit.
    start BLOB,
    -- The sum of the checksums in `records`, which reveals a lost or outdated record.
    records_total INTEGER NOT NULL
) STRICT;
CREATE TABLE commits (
    log_offset INTEGER PRIMARY KEY,
    stored BLOB NOT NULL
) STRICT;
CREATE TABLE records (name TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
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
CORRUPTION_CODES = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CONSTRAINT})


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
    connection.text_factory = lambda text: text.decode(errors="replace")
    with close_on_error(connection):
        connection.execute(f"PRAGMA auto_vacuum = {_INCREMENTAL}")
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute("PRAGMA cell_size_check = ON")
    return connection


def ensure_schema(
    connection: sqlite3.Connection, path: Path, fresh_identity: str, fresh_head: bytes, fresh_start: bytes | None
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
        LogCorrupt: If the file is damaged.
        sqlite3.Error: If the database operation fails.
    """
    with transaction(connection):
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        if version not in (0, _SCHEMA_VERSION):
            raise LogRequestRejected(
                f"{path} has format {version}, but this release requires format {_SCHEMA_VERSION}; "
                "use the release that wrote it, or restore it from a backup if it is damaged"
            )
        if version == 0:
            for statement in _SCHEMA.split(";"):
                connection.execute(statement)
            connection.execute(
                "INSERT INTO log VALUES (1, ?, ?, ?, '', ?, 0)",
                (add_checksum("identity", fresh_identity.encode()), fresh_head, encode_token(0), fresh_start),
            )
            connection.execute(f"PRAGMA user_version = {_SCHEMA_VERSION}")
        return verify_file(connection)


def verify_file(connection: sqlite3.Connection) -> str:
    """Verify everything except the commits' content, and return the file's identity. Raises LogCorrupt."""
    if not has_schema(connection, _SCHEMA):
        raise damaged_log("the SQLite schema is invalid")
    end_offset = decode_head(read_field(connection, "head")).next_offset
    start = read_field(connection, "start")
    start_offset = decode_head(start).next_offset if start else 0
    stored_range = connection.execute(
        "SELECT (SELECT min(log_offset) FROM commits), (SELECT max(log_offset) + 1 FROM commits)"
    ).fetchone()
    if stored_range != ((start_offset, end_offset) if start_offset != end_offset else (None, None)):
        raise damaged_log(f"the stored commits do not run from {start_offset} to {end_offset - 1}")
    read_token(connection)
    read_records(connection)
    return verify_checksum("identity", read_field(connection, "identity")).decode()


def read_field(connection: sqlite3.Connection, column: str) -> bytes:
    """Return a column of the `log` table, or empty bytes for NULL. Raises LogCorrupt if the row is missing."""
    row = connection.execute(f"SELECT CAST({column} AS BLOB) FROM log").fetchone()  # noqa: S608 a constant
    if row is None:
        raise damaged_log("the log head is missing")
    return row[0] or b""


def encode_token(token: int) -> bytes:
    """Return the stored form of a fencing token."""
    return add_checksum("fencing token", b"%d" % token)


def read_token(connection: sqlite3.Connection) -> int:
    """Return the fencing token of the last persisted election. Raises LogCorrupt."""
    return int(verify_checksum("fencing token", read_field(connection, "token")))


def read_records(connection: sqlite3.Connection) -> dict[str, bytes]:
    """Return all metadata records. Raises LogCorrupt if any is damaged, missing or outdated."""
    rows = connection.execute("SELECT records_total, name, record FROM log LEFT JOIN records").fetchall()
    stored = {name: value for _, name, value in rows if name is not None}
    records = {name: decode_record(name, value) for name, value in stored.items()}
    if not rows or rows[0][0] != sum(map(_extract_checksum, stored.values())):
        raise damaged_log("a metadata record is missing or outdated")
    return records


def read_record(connection: sqlite3.Connection, name: str) -> bytes | None:
    """Return a metadata record, or None if it was never written. Raises LogCorrupt."""
    row = connection.execute("SELECT record FROM records WHERE name = ?", (name,)).fetchone()
    return decode_record(name, row[0]) if row else read_records(connection).get(name)


def write_record(connection: sqlite3.Connection, name: str, record: bytes) -> None:
    """Replace a metadata record. Requires an open transaction. Raises LogCorrupt."""
    stored = encode_record(name, record)
    change = _extract_checksum(stored)
    if (previous := read_record(connection, name)) is not None:
        change -= _extract_checksum(encode_record(name, previous))
    connection.execute("INSERT OR REPLACE INTO records VALUES (?, ?)", (name, stored))
    connection.execute("UPDATE log SET records_total = records_total + ?", (change,))


def _extract_checksum(stored_bytes: bytes) -> int:
    return int.from_bytes(stored_bytes[-CHECKSUM_BYTES:], "big")


def measure_usage(connection: sqlite3.Connection) -> StoreUsage:
    """Return the size of the database file and the free space within it."""
    page_bytes, pages, free_pages = (
        connection.execute(f"PRAGMA {pragma}").fetchone()[0] for pragma in ("page_size", "page_count", "freelist_count")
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


def as_log_error(path: Path, error: sqlite3.Error) -> LogCorrupt | LogRequestRejected | LogUnavailable:
    """Translate a SQLite error into an event log error."""
    code = primary_code(error)
    # The statements are constants, so a generic SQL error means that the file header or the schema is damaged.
    if code in CORRUPTION_CODES or getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_ERROR:
        return damaged_log(f"{path}: {error}")
    reason = disk_unwritable_reason(path.parent)
    if reason:
        return LogUnavailable(f"{path}: {error}; {reason}")
    if code in {sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM, sqlite3.SQLITE_CANTOPEN}:
        return LogRequestRejected(f"{path}: {error}; check its owner and permissions")
    if code == sqlite3.SQLITE_IOERR:
        return LogUnavailable(f"{path}: {error}; check the disk for I/O errors, quotas and file size limits")
    return LogUnavailable(f"{path}: {error}")
