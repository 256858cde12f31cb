"""The state directory: everything that an agent keeps across restarts.

This module has the lock, the SQLite file and the schema. The modules identity, backlog and ledger read and write their
own rows. Rows have the node as key, so that the nodes of a simulated fleet can share one file.

    DIR/format                    version of the directory's format
    DIR/lock                      held while an agent runs
    DIR/agent.db                  identity, key, fence, backlog, ledger (SQLite, WAL, synchronous=FULL)
    DIR/attestation.key           key that signs the node's measurements, made when it is first needed
    DIR/secrets.key               key for secret values in configurations
    DIR/secrets.wrapped           in its place, with a TPM: keys that are encrypted for the TPM
    DIR/secrets.json              the secrets that the node was sent, encrypted for that key
    DIR/config/NAME.json          configuration documents
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from souverix.node.clock import wait_for_any
from souverix.node.errors import DiskUnwritable, StateDirUnusable, StateUnavailable
from souverix.node.logs import EventLog
from souverix.node.storage.state_format import STATE_FORMAT, check_state_format
from souverix.trust.durable_files import make_private_directory

T = TypeVar("T")

BUSY_TIMEOUT_S = 5.0
"""How long a write waits for a reader such as `souverix-node status`. Readers finish in milliseconds."""

MIN_FREE_BYTES = 1024 * 1024
"""Least free space in the file that is returned to the file system. Less would soon be used again."""

OPEN_RETRY_S = 2.0
"""Pause before the next attempt to open a directory whose disk accepts no writes."""

RESERVED_BYTES = 384 * 1024
"""Space reserved in the file and its journal, so that on a full disk the node still reports and accepts commands."""

ROOM_TO_RESERVE_BYTES = 3 * RESERVED_BYTES
"""Free space that a reservation needs: once for the file, once for the journal, and a margin."""

JOURNAL_PAGES = 64
"""Pages in the journal after which it starts again from its beginning. They need much less than the reserved space."""

_DISK_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS})
_SQLITE_DISK_ERRORS = frozenset({sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR})
_PRIMARY_CODE = 0xFF
_MAX_PAGES = 2**31 - 1

_INCREMENTAL = 2
"""SQLite's number for incremental auto_vacuum: the file can shrink without a complete rewrite."""

_SCHEMA = """
CREATE TABLE node (
    node             TEXT PRIMARY KEY,
    source           TEXT NOT NULL,
    private_key      BLOB NOT NULL,
    domain           TEXT NOT NULL DEFAULT '',
    fence            BLOB,
    frames_refused   INTEGER NOT NULL DEFAULT 0,
    acknowledged     INTEGER NOT NULL DEFAULT 0,
    numbered         INTEGER NOT NULL DEFAULT 0,
    superseded       INTEGER NOT NULL DEFAULT 0,
    inventory_digest BLOB,
    firmware_version TEXT,
    documents        TEXT,
    declared_values  TEXT,
    config_time_us   INTEGER,
    policy           TEXT,
    policy_version   TEXT,
    linked_program   TEXT,
    reported_state   TEXT,
    known_good       BLOB
) WITHOUT ROWID;

CREATE TABLE report (
    entry    INTEGER PRIMARY KEY AUTOINCREMENT,
    node     TEXT NOT NULL,
    sequence INTEGER,
    kind     TEXT NOT NULL,
    body     BLOB NOT NULL
);
CREATE INDEX report_by_sequence ON report (node, sequence);

CREATE TABLE chunk (
    digest TEXT PRIMARY KEY,
    data   BLOB NOT NULL
);
CREATE TABLE report_chunk (
    entry  INTEGER NOT NULL,
    digest TEXT NOT NULL,
    PRIMARY KEY (digest, entry)
) WITHOUT ROWID;
CREATE INDEX report_chunk_by_entry ON report_chunk (entry);

CREATE TABLE command (
    entry        INTEGER PRIMARY KEY AUTOINCREMENT,
    node         TEXT NOT NULL,
    command_id   TEXT NOT NULL,
    state        TEXT NOT NULL,
    at_most_once INTEGER NOT NULL,
    action       BLOB,
    receive_us   INTEGER NOT NULL,
    expire_us    INTEGER NOT NULL,
    result       BLOB,
    acknowledged INTEGER NOT NULL DEFAULT 0,
    UNIQUE (node, command_id)
);
CREATE INDEX command_by_state ON command (node, state, acknowledged);
"""

Row = sqlite3.Row


class Database:
    """One SQLite connection. Raises DiskUnwritable if the file cannot be read or written now."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._connection.row_factory = sqlite3.Row
        self._in_transaction = False

    def rows(self, sql: str, *values: object) -> list[Row]:
        """All rows of a query."""
        with _storage_failures():
            return self._connection.execute(sql, values).fetchall()

    def row(self, sql: str, *values: object) -> Row | None:
        """The first row of a query, or None."""
        return next(iter(self.rows(sql, *values)), None)

    def number(self, sql: str, *values: object) -> int:
        """The number that a query returns; 0 if it returns none."""
        row = self.row(sql, *values)
        return int(row[0]) if row is not None and row[0] is not None else 0

    def write(self, sql: str, *values: object) -> int:
        """Change rows; return how many. Durable on return, or at the end of the surrounding transaction."""
        if not self._in_transaction:
            self._limit_growth()
        with _storage_failures():
            return self._connection.execute(sql, values).rowcount

    def _limit_growth(self) -> None:
        """Makes a write fail if the file could not grow to hold it.

        Otherwise the write would commit to the preallocated journal, and no checkpoint could copy it to the file. The
        journal would then fill up and reject all writes, even those that delete rows.
        """
        file = self.rows("PRAGMA database_list")[0]["file"]
        with suppress(OSError):  # An in-memory database has no file.
            disk = os.statvfs(file)
            if disk.f_blocks:  # A file system without a size limit, such as ramfs, reports 0.
                free_blocks = disk.f_bfree if os.geteuid() == 0 else disk.f_bavail
                limit_bytes = os.stat(file).st_size + free_blocks * disk.f_frsize
                pages = min(limit_bytes // self.number("PRAGMA page_size"), _MAX_PAGES)
                self.rows(f"PRAGMA max_page_count = {pages}")

    def node(self, node: str) -> Row:
        """The row of a node that is stored here."""
        return self.rows("SELECT * FROM node WHERE node = ?", node)[0]

    def change_node(self, node: str, **columns: object) -> None:
        """Change columns in the row of a node, like `write`."""
        changes = ", ".join(f"{column} = ?" for column in columns)
        self.write(f"UPDATE node SET {changes} WHERE node = ?", *columns.values(), node)  # noqa: S608 names from our code

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Commit all writes of the block together, durable on exit, or none of them. Joins an outer transaction."""
        if self._in_transaction:
            yield
            return
        self.write("BEGIN IMMEDIATE")
        self._in_transaction = True
        try:
            yield
            self.write("COMMIT")
        except BaseException:
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK")
            raise
        finally:
            self._in_transaction = False

    def shrink(self) -> None:
        """Shrink the file if much of it is free."""
        free_bytes = self.number("PRAGMA freelist_count") * self.number("PRAGMA page_size")
        if self._in_transaction or free_bytes < MIN_FREE_BYTES:
            return
        with _storage_failures():
            # `executescript`, because `execute` takes a single step of a statement without columns, which frees one
            # page only.
            self._connection.executescript("PRAGMA incremental_vacuum")
        self.rows("PRAGMA wal_checkpoint(TRUNCATE)")
        self.reserve()

    def reserve(self) -> None:
        """Reserve space in the file and its journal, so that later writes need no new space on the disk.

        Does nothing on a disk that is nearly full. The journal could take pages for which the file has no room, and
        would then never be emptied again.
        """
        with suppress(StateUnavailable, OSError):
            if (
                shutil.disk_usage(self.rows("PRAGMA database_list")[0]["file"]).free
                < ROOM_TO_RESERVE_BYTES
            ):
                return
            with self.transaction():
                self.write("DROP TABLE IF EXISTS reserve")
                self.write("CREATE TABLE reserve (room BLOB)")
                self.write("INSERT INTO reserve VALUES (zeroblob(?))", RESERVED_BYTES)
            self.write("DROP TABLE reserve")
            self.rows("PRAGMA wal_checkpoint(RESTART)")

    def close(self) -> None:
        """Close the file."""
        self._connection.close()


class StateDir:
    """An open state directory, locked against other agents."""

    def __init__(self, path: Path, database: Database, lock_fd: int) -> None:
        self.path = path
        self.database = database
        self._lock_fd = lock_fd

    @classmethod
    def open(cls, path: Path) -> StateDir:
        """Open `path`, and create it if it is missing. Raises StateDirUnusable, DiskUnwritable."""
        check_state_format(path)
        try:
            make_private_directory(path)
            STATE_FORMAT.mark(path)
            lock_fd = os.open(path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise_if_disk_error(path, error)
            raise StateDirUnusable(
                f"cannot use {path} as state directory: {error.strerror}; name another with --state-dir"
            ) from error
        try:
            fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            database = open_database(path / "agent.db", _SCHEMA, "its reports and its ledger")
        except (BlockingIOError, StateDirUnusable, DiskUnwritable) as error:
            os.close(lock_fd)
            if not isinstance(error, BlockingIOError):
                raise
            raise StateDirUnusable(
                f"{path} is in use by another agent; stop that one, or name another --state-dir"
            ) from error
        database.rows(f"PRAGMA wal_autocheckpoint = {JOURNAL_PAGES}")
        database.reserve()
        return cls(path, database, lock_fd)

    def nodes(self) -> list[str]:
        """The ids of the nodes whose state is stored here."""
        return [row["node"] for row in self.database.rows("SELECT node FROM node ORDER BY node")]

    def claim(self, node: str) -> None:
        """Raises StateDirUnusable if the directory belongs to another node."""
        check_owner(self.path, self.nodes(), node)

    def close(self) -> None:
        """Close the database and release the lock."""
        self.database.close()
        os.close(self._lock_fd)


def check_owner(path: Path, known: list[str], node: str) -> None:
    """Raises StateDirUnusable if a state directory with the `known` nodes belongs to another one than `node`."""
    if known and known != [node]:
        raise StateDirUnusable(
            f"{path} belongs to {', '.join(known[:3])}{'…' if len(known) > 3 else ''}, not to {node}: "
            "a node's backlog and ledger are its own; name another --state-dir"
        )


async def open_when_writable(open_function: Callable[[], T], stop: asyncio.Event) -> T | None:
    """Returns the result of `open_function`, once the disk accepts writes; None if `stop` is set first."""
    has_logged = False
    while not stop.is_set():
        try:
            return open_function()
        except DiskUnwritable as error:
            if not has_logged:
                EventLog().error("waiting_for_disk", cause=error)
            has_logged = True
        await wait_for_any(stop, timeout_s=OPEN_RETRY_S)
    return None


def raise_if_disk_error(file: Path, error: Exception) -> None:
    """Raises DiskUnwritable if `error` comes from the disk that holds `file`; returns for any other error."""
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_OK) & _PRIMARY_CODE
    if code in _SQLITE_DISK_ERRORS or getattr(error, "errno", None) in _DISK_ERRORS:
        raise DiskUnwritable(
            f"{file} cannot be opened now ({error}): make room on its disk, or look for its errors"
        ) from error


def open_database(file: Path, schema: str, content: str) -> Database:
    """Opens a database file, and creates it if it is missing. Raises StateDirUnusable, DiskUnwritable.

    `schema` is the script for a new file. `content` is what the file holds, for a person who must decide about it.
    """
    try:
        with ExitStack() as on_error:
            connection = sqlite3.connect(file, timeout=BUSY_TIMEOUT_S, isolation_level=None)
            on_error.callback(connection.close)
            file.chmod(0o600)
            # After a crash, SQLite would append to the old journal, which a full disk does not allow.
            with suppress(sqlite3.OperationalError):
                connection.execute("PRAGMA wal_checkpoint").fetchall()
            connection.execute(f"PRAGMA auto_vacuum = {_INCREMENTAL}")
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("PRAGMA synchronous = FULL")
            if not _has_schema(connection):
                connection.executescript(
                    f"BEGIN IMMEDIATE; {schema} PRAGMA user_version = 1; COMMIT;"
                )
            on_error.pop_all()
    except (sqlite3.Error, OSError) as error:
        raise_if_disk_error(file, error)
        raise StateDirUnusable(
            f"{file} cannot be opened ({error}); move it away to start over, which discards {content}"
        ) from error
    return Database(connection)


def open_to_read(path: Path) -> Database:
    """Opens the database of a state directory for reading, even while an agent runs. Raises StateDirUnusable."""
    file = path / "agent.db"
    if not file.exists():
        raise StateDirUnusable(f"{path} is not a state directory: it holds no agent.db")
    check_state_format(path)
    # Without a journal, the file is complete by itself, and any other mode would create one.
    mode = "mode=ro" if file.with_name(f"{file.name}-wal").exists() else "immutable=1"
    with ExitStack() as on_error:
        try:
            connection = sqlite3.connect(f"{file.absolute().as_uri()}?{mode}", uri=True)
            on_error.callback(connection.close)
            connection.execute("PRAGMA query_only = ON")
            has_schema = _has_schema(connection)
        except sqlite3.Error as error:
            raise StateDirUnusable(f"{file} cannot be read: {error}") from error
        if not has_schema:
            raise StateDirUnusable(f"{file} is not initialized yet: start the agent")
        on_error.pop_all()
    return Database(connection)


def _has_schema(connection: sqlite3.Connection) -> bool:
    return bool(connection.execute("PRAGMA user_version").fetchone()[0])


def in_memory() -> Database:
    """A database in memory, for a simulated fleet. It is lost when the process ends."""
    connection = sqlite3.connect(":memory:", isolation_level=None)
    connection.executescript(_SCHEMA)
    return Database(connection)


@contextmanager
def _storage_failures() -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        raise DiskUnwritable(f"the state directory cannot be used now: {error}") from error
