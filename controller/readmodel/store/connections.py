"""Manages the store's file lock and its SQLite writer and reader connections.

If the disk is not writable, the file is opened read-only and reopened for writing as soon as possible. If there is no
usable file either, an in-memory database is used until the next restart.
"""

import errno
import fcntl
import os
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any

from controller.errors.exceptions import CheckpointCorrupt, ReplicaStopping
from controller.eventlog.disk import close_on_error, is_unwritable_error, open_read_only


class StoreError(Exception):
    """Base class of the store's errors."""


class StoreInUse(StoreError):
    """Raised when another process is using the same data directory."""

    def __init__(self, path: Path) -> None:
        super().__init__(
            f"{path} is in use by another process; configure a separate controller.data_dir for each replica"
        )


class StoreFileCorrupt(StoreError, CheckpointCorrupt):
    """Raised when the store file is corrupt. The replica must restart, which replaces the file.

    `is_marked` is false if the disk failed to store the marker that makes the next start discard the file.
    """

    def __init__(self, path: Path, error: Exception, *, is_marked: bool) -> None:
        super().__init__(f"state store {path} is corrupt: {error}; the replica restarts to rebuild it")
        self.is_marked = is_marked


#: An 8 KiB page fits ten node rows with little wasted space.
PAGE_BYTES = 8192

#: Page cache of each connection. The operating system caches the rest.
CACHE_KIB = 16 * 1024

#: SQLite busy timeout. Only a manual backup is expected to lock the file.
BUSY_TIMEOUT_S = 5.0

#: Size to which the write-ahead log is truncated after a large batch.
JOURNAL_BYTES = 64 * 1024 * 1024

#: Number of rows per statement. Each statement releases the GIL, and reacquiring it takes milliseconds when the event
#: loop is busy.
ROWS_PER_STATEMENT = 500


class StoreConnections:
    """The connections to one file, and the lock that excludes other processes."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = -1
        self._writer: sqlite3.Connection | None = None
        self._reader: sqlite3.Connection | None = None
        #: The previous read-only connection, after the file was reopened for writing. The event loop thread may still
        #: be using it, so only that thread closes it.
        self._previous_reader: sqlite3.Connection | None = None
        self._is_read_only = False

    @property
    def writer(self) -> sqlite3.Connection:
        """The connection for the worker thread."""
        assert self._writer is not None  # noqa: S101
        return self._writer

    @property
    def reader(self) -> sqlite3.Connection:
        """The connection for the event loop's thread. Raises `ReplicaStopping` if the file is closed."""
        if self._previous_reader is not None:
            self._previous_reader.close()
            self._previous_reader = None
        if self._reader is None:
            raise ReplicaStopping
        return self._reader

    def write_rows(self, statement: str, rows: Iterable[Sequence[object]]) -> int:
        """Executes a multi-row statement in batches, and returns the number of rows that it modified.

        "{rows}" in `statement` stands for the value placeholders.
        """
        return sum(cursor.rowcount for cursor in _execute_in_batches(self.writer, statement, rows))

    def lock(self) -> None:
        """Acquires the file lock. Raises `StoreInUse` if another process holds it, or `OSError` on an I/O error."""
        if self._lock >= 0:
            return
        file = self._path.with_name(self._path.name + ".lock")
        try:
            lock = os.open(file, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            if error.errno == errno.EROFS:
                # No lock is needed on a read-only file system.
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
        """Opens the file, falling back to read-only if the disk is not writable. Raises `sqlite3.Error` on failure."""
        try:
            self.open_for_writing()
        except sqlite3.OperationalError as error:
            if not is_unwritable_error(error, self._path.parent):
                raise
            self._writer = self._reader = open_read_only(self._path)
            self._is_read_only = True

    def open_for_writing(self) -> None:
        """Opens the file for writing, creating it if necessary. Raises `sqlite3.Error` on failure."""
        with close_on_error(self._connect(self._path)) as writer:
            writer.executescript("BEGIN IMMEDIATE; ROLLBACK")
            reader = self._connect(self._path)
        old_reader = self._reader
        self._writer, self._reader = writer, reader
        self._previous_reader = old_reader
        self._is_read_only = False

    def open_in_memory(self) -> None:
        """Opens an empty database in memory."""
        self._writer = self._reader = self._connect(":memory:")

    def reopen_for_writing(self) -> None:
        """Tries to open a read-only file for writing. Raises `sqlite3.Error` if that is still not possible."""
        if self._is_read_only:
            self.open_for_writing()

    def close(self) -> None:
        """Closes the file."""
        connections = (self._previous_reader, self._reader, self._writer)
        self._previous_reader = self._reader = self._writer = None
        for connection in connections:
            if connection is not None:
                connection.close()
        self._is_read_only = False

    def _connect(self, database: Path | str) -> sqlite3.Connection:
        connection = sqlite3.connect(database, timeout=BUSY_TIMEOUT_S, isolation_level=None, check_same_thread=False)
        with close_on_error(connection):
            for pragma in (
                f"page_size = {PAGE_BYTES}",
                "journal_mode = WAL",
                "synchronous = NORMAL",
                "temp_store = MEMORY",
                "cell_size_check = ON",
                f"cache_size = -{CACHE_KIB}",
                f"journal_size_limit = {JOURNAL_BYTES}",
            ):
                connection.execute(f"PRAGMA {pragma}")
        return connection


def read_rows(connection: sqlite3.Connection, statement: str, keys: Iterable[Sequence[object]]) -> list[Any]:
    """Runs a query for many keys in batches. "{rows}" in `statement` stands for the keys' placeholders."""
    return list(chain.from_iterable(_execute_in_batches(connection, statement, keys)))


def _execute_in_batches(
    connection: sqlite3.Connection, statement: str, rows: Iterable[Sequence[object]]
) -> Iterator[sqlite3.Cursor]:
    remaining_rows = iter(rows)
    while chunk := list(islice(remaining_rows, ROWS_PER_STATEMENT)):
        row = f"({', '.join('?' * len(chunk[0]))})"
        yield connection.execute(statement.format(rows=", ".join([row] * len(chunk))), list(chain.from_iterable(chunk)))
