"""Detects full or read-only disks, and opens SQLite files for reading on such disks."""

import errno
import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

MIB = 1024 * 1024

#: A disk with less free space is considered full. This covers the largest commit and its write overhead.
MIN_FREE_DISK_BYTES = 2 * MIB

_UNWRITABLE_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EFBIG})
_UNWRITABLE_SQLITE_CODES = frozenset({sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR})
_PRIMARY_CODE_MASK = 0xFF


class DiskSpace(NamedTuple):
    """The capacity and free space of a file system."""

    free_bytes: int
    total_bytes: int
    read_only: bool

    def unwritable_reason(self, min_free_bytes: int = MIN_FREE_DISK_BYTES) -> str:
        """Return why the disk is not writable (read-only, or below `min_free_bytes`), or "" if it is writable."""
        if self.read_only:
            return "the file system is read-only: check the disk for errors, then remount it read-write"
        if self.free_bytes < min_free_bytes:
            free_mib, needed_mib = self.free_bytes // MIB, min_free_bytes // MIB
            return f"the disk is full ({free_mib} MiB free, {needed_mib} MiB required): free up disk space"
        return ""


def get_disk_space(path: Path) -> DiskSpace:
    """Return the disk space that is available to unprivileged users at `path`. Raises OSError."""
    stats = os.statvfs(path)
    return DiskSpace(
        stats.f_bavail * stats.f_frsize, stats.f_blocks * stats.f_frsize, bool(stats.f_flag & os.ST_RDONLY)
    )


def disk_unwritable_reason(path: Path, min_free_bytes: int = MIN_FREE_DISK_BYTES) -> str:
    """Return why the disk at `path` is not writable, or "" if it is writable or cannot be checked."""
    try:
        return get_disk_space(path).unwritable_reason(min_free_bytes)
    except OSError:
        return ""


def is_unwritable_error(error: Exception, directory: Path) -> bool:
    """Return whether opening a file failed because the disk is full, read-only, or over a quota or size limit."""
    has_unwritable_code = (
        primary_code(error) in _UNWRITABLE_SQLITE_CODES or getattr(error, "errno", None) in _UNWRITABLE_ERRNOS
    )
    return has_unwritable_code or bool(disk_unwritable_reason(directory))


def primary_code(error: Exception) -> int:
    """Return the primary code of a SQLite error, without the extended part."""
    code: int = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
    return code & _PRIMARY_CODE_MASK


@contextmanager
def close_on_error(connection: sqlite3.Connection) -> Iterator[sqlite3.Connection]:
    """Close `connection` if the block raises an exception."""
    try:
        yield connection
    except BaseException:
        connection.close()
        raise


def has_schema(connection: sqlite3.Connection, schema: str) -> bool:
    """Return whether the file's tables are defined by exactly the statements in `schema`. Raises sqlite3.Error."""
    rows = connection.execute(
        "SELECT CAST(sql AS BLOB) FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB 'sqlite_*'"
    )
    statements = {statement.strip().encode() for statement in schema.split(";")} - {b""}
    return {sql for (sql,) in rows} == statements


def open_read_only(path: Path) -> sqlite3.Connection:
    """Open a SQLite file for reading without writing to its directory. Raises sqlite3.Error."""
    uri, journal = path.absolute().as_uri(), path.with_name(path.name + "-wal")
    has_journal = journal.exists() and journal.stat().st_size > 0
    # Without a write-ahead log, the file is self-contained. Open it as immutable, because any other mode would create a
    # WAL index file.
    connection = _copy_into_memory(uri) if has_journal else _connect(f"{uri}?immutable=1")
    with close_on_error(connection):
        connection.execute("PRAGMA query_only = ON")
    return connection


def _copy_into_memory(uri: str) -> sqlite3.Connection:
    """Copy the database and its write-ahead log into memory.

    Keeping the file itself open in this mode would prevent the process from writing to it later.
    """
    with close_on_error(_connect("file::memory:")) as copy:
        try:
            with closing(_connect(uri)) as file:
                # In exclusive mode, SQLite keeps the WAL index in memory.
                file.execute("PRAGMA locking_mode = EXCLUSIVE")
                file.backup(copy)
        except sqlite3.OperationalError:
            # A read-only file system does not allow exclusive locks. Fall back to the existing WAL index.
            with closing(_connect(f"{uri}?mode=ro")) as file:
                file.backup(copy)
    return copy


def _connect(uri: str) -> sqlite3.Connection:
    return sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)
