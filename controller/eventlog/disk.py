"""Tells whether a disk takes writes, and opens SQLite files for reading on a disk that does not."""

from __future__ import annotations

import errno
import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

MIB = 1024 * 1024

#: A disk with less free space than this counts as full. The largest commit needs it, with everything written beside it.
FULL_BYTES = 2 * MIB

_REFUSALS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EFBIG})
_SQLITE_REFUSALS = frozenset({sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR})
_PRIMARY_CODE = 0xFF


class DiskSpace(NamedTuple):
    """The space on the disk that holds a path."""

    free_bytes: int
    total_bytes: int
    read_only: bool

    def refusal(self, min_free_bytes: int = FULL_BYTES) -> str:
        """Return why the disk takes no writes, with the next step; empty if it does, and has `min_free_bytes` free."""
        if self.read_only:
            return "the file system is read-only: look for errors of the disk, then mount it for writing"
        if self.free_bytes < min_free_bytes:
            free_mib, needed_mib = self.free_bytes // MIB, min_free_bytes // MIB
            return (
                f"the disk is full ({free_mib} MiB left, {needed_mib} are needed): make room on it"
            )
        return ""


def space_at(path: Path) -> DiskSpace:
    """Return the space on the disk of a directory, as available to normal users. Raises OSError."""
    stats = os.statvfs(path)
    return DiskSpace(
        stats.f_bavail * stats.f_frsize,
        stats.f_blocks * stats.f_frsize,
        bool(stats.f_flag & os.ST_RDONLY),
    )


def refusal_at(path: Path, min_free_bytes: int = FULL_BYTES) -> str:
    """Return `DiskSpace.refusal` for the disk of a directory; empty if the disk cannot be checked."""
    try:
        return space_at(path).refusal(min_free_bytes)
    except OSError:
        return ""


def is_refusal(error: Exception, directory: Path) -> bool:
    """Return whether an error on opening a file means that the disk takes no writes. Quotas and limits count too."""
    refused = primary_code(error) in _SQLITE_REFUSALS or getattr(error, "errno", None) in _REFUSALS
    return refused or bool(refusal_at(directory))


def primary_code(error: Exception) -> int:
    """Return the primary code of a SQLite error, without the extended part."""
    code: int = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
    return code & _PRIMARY_CODE


@contextmanager
def closed_on_error(connection: sqlite3.Connection) -> Iterator[sqlite3.Connection]:
    """Close a new connection if the block that prepares it fails."""
    try:
        yield connection
    except BaseException:
        connection.close()
        raise


def open_to_read(path: Path) -> sqlite3.Connection:
    """Open a SQLite file for reading where nothing can be written beside it. Raises sqlite3.Error."""
    uri, journal = path.absolute().as_uri(), path.with_name(path.name + "-wal")
    has_journal = journal.exists() and journal.stat().st_size > 0
    # Without a journal, the file is complete by itself. Any other connection would create an index file for a journal.
    connection = _copied_with_journal(uri) if has_journal else _connect(f"{uri}?immutable=1")
    with closed_on_error(connection):
        connection.execute("PRAGMA query_only = ON")
    return connection


def _copied_with_journal(uri: str) -> sqlite3.Connection:
    """Return a copy in memory. While a file is open in this way, no part of this process could write to it."""
    with closed_on_error(_connect("file::memory:")) as copy:
        try:
            with closing(_connect(uri)) as file:
                # With exclusive access, SQLite keeps the journal's index in memory.
                file.execute("PRAGMA locking_mode = EXCLUSIVE")
                file.backup(copy)
        except sqlite3.OperationalError:
            # A read-only file system has no locks. SQLite then uses the existing index.
            with closing(_connect(f"{uri}?mode=ro")) as file:
                file.backup(copy)
    return copy


def _connect(uri: str) -> sqlite3.Connection:
    return sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)
