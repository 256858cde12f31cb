"""The lock and the two SQLite connections of the store's file: one for writing, one for reading.

If the disk accepts no writes, the file is opened read-only, and opened for writing as soon as that is possible. If
there is no file to read, the tables are in memory until the next start.
"""

from __future__ import annotations

import errno
import fcntl
import os
import sqlite3
from pathlib import Path

from controller.eventlog.disk import close_on_error, is_unwritable_error, open_read_only


class StoreError(Exception):
    """Base class of the store's errors."""


class StoreInUse(StoreError):
    """Another process uses this data directory. An operator must give each replica its own."""

    def __init__(self, path: Path) -> None:
        super().__init__(
            f"{path} is used by another process; give each replica a controller.data_dir of its own"
        )


class StoreDamaged(StoreError):
    """The file is damaged. The process must end. The next start rebuilds the file from the log."""

    def __init__(self, path: Path, error: Exception) -> None:
        super().__init__(f"{path}: {error}; start again: it is made anew from the log")


#: Pages of 8 KiB hold ten rows of nodes and waste little space.
PAGE_BYTES = 8192

#: Page cache of each connection. The operating system caches the rest.
CACHE_KIB = 16 * 1024

#: Longest wait for a lock of the file. Only a manual backup would lock it.
BUSY_TIMEOUT_S = 5.0

#: Size to which the write-ahead log is truncated after a large batch.
JOURNAL_BYTES = 64 * 1024 * 1024


class Connections:
    """The connections to one file, and the lock that excludes other processes."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = -1
        self._writer: sqlite3.Connection | None = None
        self._reader: sqlite3.Connection | None = None
        #: The read-only connection after the file became writable. The event loop's thread may still read from it, so
        #: only that thread closes it.
        self._replaced: sqlite3.Connection | None = None
        self._is_read_only = False

    @property
    def writer(self) -> sqlite3.Connection:
        """The connection for the worker thread."""
        assert self._writer is not None  # noqa: S101
        return self._writer

    @property
    def reader(self) -> sqlite3.Connection:
        """The connection for the event loop's thread."""
        if self._replaced is not None:
            self._replaced.close()
            self._replaced = None
        assert self._reader is not None  # noqa: S101
        return self._reader

    def lock(self) -> None:
        """Locks the file against other processes. Raises `StoreInUse`, `OSError`."""
        file = self._path.with_name(self._path.name + ".lock")
        try:
            lock = os.open(file, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            if error.errno == errno.EROFS:
                # On a read-only file system nobody can write, so no lock is needed.
                return
            raise
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(lock)
            raise StoreInUse(self._path) from error
        self._lock = lock

    def unlock(self) -> None:
        """Releases the lock."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def open(self) -> None:
        """Opens the file, read-only if it cannot be written. Raises `sqlite3.Error`."""
        try:
            self.open_to_write()
        except sqlite3.OperationalError as error:
            if not is_unwritable_error(error, self._path.parent):
                raise
            self._writer = self._reader = open_read_only(self._path)
            self._is_read_only = True

    def open_to_write(self) -> None:
        """Opens the file for writing; creates it if it is missing. Raises `sqlite3.Error` if that is impossible."""
        with close_on_error(self._connection(self._path)) as writer:
            writer.executescript("BEGIN IMMEDIATE; ROLLBACK")
            reader = self._connection(self._path)
        replaced = self._reader
        self._writer, self._reader = writer, reader
        self._replaced = replaced
        self._is_read_only = False

    def open_in_memory(self) -> None:
        """Opens an empty database in memory."""
        self._writer = self._reader = self._connection(":memory:")

    def reopen_for_writing(self) -> None:
        """Tries to open a read-only file for writing. Raises `sqlite3.Error` if that is still not possible."""
        if self._is_read_only:
            self.open_to_write()

    def close(self) -> None:
        """Closes the file."""
        for connection in (self._replaced, self._reader, self._writer):
            if connection is not None:
                connection.close()
        self._replaced = self._reader = self._writer = None
        self._is_read_only = False

    def _connection(self, where: Path | str) -> sqlite3.Connection:
        connection = sqlite3.connect(
            where, timeout=BUSY_TIMEOUT_S, isolation_level=None, check_same_thread=False
        )
        with close_on_error(connection):
            for pragma in (
                f"page_size = {PAGE_BYTES}",
                "journal_mode = WAL",
                "synchronous = NORMAL",
                f"cache_size = -{CACHE_KIB}",
                f"journal_size_limit = {JOURNAL_BYTES}",
            ):
                connection.execute(f"PRAGMA {pragma}")
        return connection
