"""The state directory, which contains everything that an agent persists across restarts.

This module owns the lock, the SQLite file and the schema. The `identity`, `backlog` and `ledger` modules manage their
own rows. Rows are keyed by node, so that the nodes of a simulated fleet can share one file.

    DIR/format                    format version
    DIR/lock                      locked while an agent is running
    DIR/agent.db                  identity, key, fence, backlog, ledger (SQLite, WAL, synchronous=FULL)
    DIR/attestation.key           key that signs the node's measurements, generated on first use
    DIR/secrets.key               key that decrypts configuration secrets
    DIR/secrets.wrapped           TPM-wrapped keys, which replace secrets.key on nodes with a TPM
    DIR/secrets.json              delivered secrets, encrypted with the secrets key
    DIR/config/NAME.json          configuration documents
"""

import asyncio
import errno
import fcntl
import os
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from souverix.files import make_private_directory
from souverix.formats.data_directory import FORMAT_FILE
from souverix.node.clock import wait_for_any
from souverix.node.errors import DiskUnwritable, StateDirUnusable, StateUnavailable
from souverix.node.logs import EventLog
from souverix.node.storage.state_format import STATE_FORMAT, check_state_format, needs_migration

# Imported lazily, because few directories need it.
lazy from souverix.node.storage.migration import migrate_state_dir

BUSY_TIMEOUT_S = 5.0
"""How long a write waits for a reader such as `souverix-node status`. Readers finish in milliseconds."""

MIN_FREE_BYTES = 1024 * 1024
"""Minimum unused space in the database file before it is shrunk. Smaller amounts would soon be reused."""

OPEN_RETRY_S = 2.0
"""Retry interval for opening a state directory whose disk is not writable."""

RESERVED_BYTES = 384 * 1024
"""Space preallocated in the database and its WAL, so that a node with a full disk can still report and run commands."""

MIN_FREE_TO_RESERVE_BYTES = 3 * RESERVED_BYTES
"""Free space required for preallocation: one share each for the database, the WAL and a safety margin."""

JOURNAL_PAGES = 64
"""WAL size in pages that triggers a checkpoint. It is much smaller than the preallocated space."""

_DISK_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS})
_SQLITE_DISK_ERRORS = frozenset({sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR})
_PRIMARY_CODE = 0xFF
_MAX_PAGES = 2**31 - 1

_AUTO_VACUUM_INCREMENTAL = 2
"""SQLite's value for incremental auto_vacuum, which lets the file shrink without a full rewrite."""

_LEDGER_SCHEMA = """
CREATE TABLE command (
    entry         INTEGER PRIMARY KEY AUTOINCREMENT,
    node          TEXT NOT NULL,
    command_id    TEXT NOT NULL,
    state         TEXT NOT NULL,
    component     TEXT NOT NULL,
    is_repeatable INTEGER NOT NULL,
    receive_us    INTEGER NOT NULL,
    expire_us     INTEGER NOT NULL,
    result        BLOB,
    acknowledged  INTEGER NOT NULL DEFAULT 0,
    UNIQUE (node, command_id)
);
CREATE INDEX command_by_state ON command (node, state, acknowledged);
"""

_SCHEMA = f"""
CREATE TABLE node (
    node             TEXT PRIMARY KEY,
    source           TEXT NOT NULL,
    private_key      BLOB NOT NULL,
    domain           TEXT NOT NULL DEFAULT '',
    fence            BLOB,
    fence_issuer     TEXT,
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
{_LEDGER_SCHEMA}"""

Row = sqlite3.Row


class Database:
    """A SQLite connection. Methods raise DiskUnwritable if the file cannot be read or written."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._connection.row_factory = sqlite3.Row
        self._in_transaction = False

    def rows(self, sql: str, *values: object) -> list[Row]:
        """Returns all rows of a query."""
        with _translate_sqlite_errors():
            return self._connection.execute(sql, values).fetchall()

    def row(self, sql: str, *values: object) -> Row | None:
        """Returns the first row of a query, or None."""
        return next(iter(self.rows(sql, *values)), None)

    def query_int(self, sql: str, *values: object) -> int:
        """Returns a query's integer result, or 0 if the result is empty or NULL."""
        row = self.row(sql, *values)
        return int(row[0]) if row is not None and row[0] is not None else 0

    def write(self, sql: str, *values: object) -> int:
        """Executes a statement and returns the affected row count. Commits durably unless inside a transaction."""
        if not self._in_transaction:
            self._limit_growth()
        with _translate_sqlite_errors():
            return self._connection.execute(sql, values).rowcount

    def _limit_growth(self) -> None:
        """Makes a write fail if the file could not grow to hold it.

        Otherwise the write would commit to the preallocated journal, and no checkpoint could copy it to the file. The
        journal would then fill up and reject all writes, even those that delete rows.
        """
        file = self.rows("PRAGMA database_list")[0]["file"]
        with suppress(OSError):  # An in-memory database has no file.
            fs_stats = os.statvfs(file)
            if fs_stats.f_blocks:  # A file system without a size limit, such as ramfs, reports 0.
                free_blocks = fs_stats.f_bfree if os.geteuid() == 0 else fs_stats.f_bavail
                limit_bytes = os.stat(file).st_size + free_blocks * fs_stats.f_frsize
                pages = min(limit_bytes // self.query_int("PRAGMA page_size"), _MAX_PAGES)
                self.rows(f"PRAGMA max_page_count = {pages}")

    def node(self, node: str) -> Row:
        """Returns the row of an existing node."""
        return self.rows("SELECT * FROM node WHERE node = ?", node)[0]

    def update_node(self, node: str, **columns: object) -> None:
        """Updates columns in a node's row, with the same durability as `write`."""
        assignments = ", ".join(f"{column} = ?" for column in columns)
        self.write(f"UPDATE node SET {assignments} WHERE node = ?", *columns.values(), node)  # noqa: S608 names from our code

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Commits the block's writes atomically and durably. A nested block joins the outer transaction."""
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
        """Shrinks the file if it has at least `MIN_FREE_BYTES` of unused space."""
        free_bytes = self.query_int("PRAGMA freelist_count") * self.query_int("PRAGMA page_size")
        if self._in_transaction or free_bytes < MIN_FREE_BYTES:
            return
        with _translate_sqlite_errors():
            # Use `executescript`, because `execute` steps this statement only once, which frees a single page.
            self._connection.executescript("PRAGMA incremental_vacuum")
        self.rows("PRAGMA wal_checkpoint(TRUNCATE)")
        self.reserve()

    def reserve(self) -> None:
        """Preallocates space in the database and its WAL, so that later writes succeed on a full disk.

        Does nothing if the disk is nearly full, because the WAL could then accept pages that do not fit in the database
        and could never be checkpointed.
        """
        with suppress(StateUnavailable, OSError):
            if shutil.disk_usage(self.rows("PRAGMA database_list")[0]["file"]).free < MIN_FREE_TO_RESERVE_BYTES:
                return
            with self.transaction():
                self.write("DROP TABLE IF EXISTS reserve")
                self.write("CREATE TABLE reserve (room BLOB)")
                self.write("INSERT INTO reserve VALUES (zeroblob(?))", RESERVED_BYTES)
            self.write("DROP TABLE reserve")
            self.rows("PRAGMA wal_checkpoint(RESTART)")

    def close(self) -> None:
        """Closes the database."""
        self._connection.close()


class StateDir:
    """An open state directory, locked against other agents."""

    def __init__(self, path: Path, database: Database, lock_fd: int) -> None:
        self.path = path
        self.database = database
        self._lock_fd = lock_fd

    @classmethod
    def open(cls, path: Path) -> StateDir:
        """Opens and locks `path`, creating or migrating it if necessary. Raises StateDirUnusable, DiskUnwritable."""
        # Root would leave files that the agent cannot read, and would follow links that the agent has planted.
        if needs_migration(path) and os.geteuid() == 0 and (path / FORMAT_FILE).lstat().st_uid != 0:
            raise StateDirUnusable(f"{path} needs a migration, which root must not run; start the agent as its owner")
        try:
            make_private_directory(path)
            STATE_FORMAT.mark(path)
            lock_fd = os.open(path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise_if_disk_error(path, error)
            raise StateDirUnusable(
                f"cannot use state directory {path}: {error.strerror}; choose another with --state-dir"
            ) from error
        try:
            fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            database = open_database(path / "agent.db", _SCHEMA, "the agent key, unsent reports and command ledger")
        except (BlockingIOError, StateDirUnusable, DiskUnwritable) as error:
            os.close(lock_fd)
            if not isinstance(error, BlockingIOError):
                raise
            raise StateDirUnusable(
                f"{path} is in use by another agent; stop that agent or use a different --state-dir"
            ) from error
        state = cls(path, database, lock_fd)
        with ExitStack() as on_error:
            on_error.callback(state.close)
            _migrate_if_needed(path)
            on_error.pop_all()
        database.rows(f"PRAGMA wal_autocheckpoint = {JOURNAL_PAGES}")
        database.reserve()
        return state

    def nodes(self) -> list[str]:
        """Returns the IDs of the nodes stored in this directory."""
        return _list_nodes(self.database)

    def require_owner(self, node: str) -> None:
        """Raises StateDirUnusable if the directory belongs to another node."""
        check_owner(self.path, self.nodes(), node)

    def close(self) -> None:
        """Closes the database and releases the lock."""
        self.database.close()
        os.close(self._lock_fd)


def _migrate_if_needed(path: Path) -> None:
    try:
        if needs_migration(path):
            migrate_state_dir(path, _LEDGER_SCHEMA)
    except (sqlite3.Error, OSError) as error:
        raise_if_disk_error(path, error)
        raise StateDirUnusable(f"cannot migrate state directory {path}: {error}") from error


def check_owner(path: Path, stored_nodes: list[str], node: str) -> None:
    """Raises StateDirUnusable if the state directory, which contains `stored_nodes`, does not belong to `node`."""
    if stored_nodes and stored_nodes != [node]:
        raise StateDirUnusable(
            f"state directory {path} belongs to "
            f"{', '.join(stored_nodes[:3])}{'…' if len(stored_nodes) > 3 else ''}, not to {node}; each node needs "
            "its own --state-dir. On a cloned machine, stop the agent and delete the directory before you join"
        )


def check_stored_owner(path: Path, node: str) -> None:
    """Like `check_owner`, for a directory that need not exist, and that an agent may be using."""
    if (path / "agent.db").exists():
        with closing(open_read_only(path)) as database:
            check_owner(path, _list_nodes(database), node)


def _list_nodes(database: Database) -> list[str]:
    return [row["node"] for row in database.rows("SELECT node FROM node ORDER BY node")]


async def open_when_writable[T](open_function: Callable[[], T], stop: asyncio.Event) -> T | None:
    """Retries `open_function` until the disk is writable, and returns its result. Returns None if `stop` is set."""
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
    """Raises DiskUnwritable if `error` indicates a full, read-only or failing disk. Ignores other errors."""
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_OK) & _PRIMARY_CODE
    if code in _SQLITE_DISK_ERRORS or getattr(error, "errno", None) in _DISK_ERRORS:
        raise DiskUnwritable(f"cannot open {file}: {error}; free up disk space or check the disk for errors") from error


def open_database(file: Path, schema: str, content: str) -> Database:
    """Opens a database file, creating it if necessary. Raises StateDirUnusable, DiskUnwritable.

    `schema` is the SQL script for a new file. `content` describes the file's data for error messages.
    """
    try:
        with ExitStack() as on_error:
            connection = sqlite3.connect(file, timeout=BUSY_TIMEOUT_S, isolation_level=None)
            on_error.callback(connection.close)
            file.chmod(0o600)
            # Checkpoint first. After a crash SQLite would otherwise append to the old WAL, which fails on a full disk.
            with suppress(sqlite3.OperationalError):
                connection.execute("PRAGMA wal_checkpoint").fetchall()
            connection.execute(f"PRAGMA auto_vacuum = {_AUTO_VACUUM_INCREMENTAL}")
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("PRAGMA synchronous = FULL")
            if not _has_schema(connection):
                connection.executescript(f"BEGIN IMMEDIATE; {schema} PRAGMA user_version = 1; COMMIT;")
            on_error.pop_all()
    except (sqlite3.Error, OSError) as error:
        raise_if_disk_error(file, error)
        raise StateDirUnusable(
            f"cannot open {file}: {error}; move the file aside to start over, which discards {content}"
        ) from error
    return Database(connection)


def open_read_only(path: Path) -> Database:
    """Opens a state directory's database read-only, even while an agent is running. Raises StateDirUnusable."""
    file = path / "agent.db"
    if not file.exists():
        raise StateDirUnusable(f"{path} is not a state directory: agent.db is missing")
    check_state_format(path)
    # If there is no WAL, the file is self-contained. Open it as immutable, because any other mode creates a WAL.
    mode = "mode=ro" if file.with_name(f"{file.name}-wal").exists() else "immutable=1"
    with ExitStack() as on_error:
        try:
            connection = sqlite3.connect(f"{file.absolute().as_uri()}?{mode}", uri=True)
            on_error.callback(connection.close)
            connection.execute("PRAGMA query_only = ON")
            has_schema = _has_schema(connection)
        except sqlite3.Error as error:
            raise StateDirUnusable(f"cannot read {file}: {error}") from error
        if not has_schema:
            raise StateDirUnusable(f"{file} is not initialized yet; start the agent first")
        on_error.pop_all()
    return Database(connection)


def _has_schema(connection: sqlite3.Connection) -> bool:
    return bool(connection.execute("PRAGMA user_version").fetchone()[0])


def open_in_memory() -> Database:
    """Returns an in-memory database for a simulated fleet."""
    connection = sqlite3.connect(":memory:", isolation_level=None)
    connection.executescript(_SCHEMA)
    return Database(connection)


@contextmanager
def _translate_sqlite_errors() -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        raise DiskUnwritable(f"failed to access the state directory: {error}") from error
