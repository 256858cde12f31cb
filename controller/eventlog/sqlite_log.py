"""The SQLite implementation of the event log, for a single replica or a machine without etcd.

The log consists of a database file and a lock file. The process that holds the lock is the leader. All blocking calls
run sequentially on a dedicated thread, and no transaction is open while waiting for the lock.

The kernel releases the lock when the process exits for any reason. The lock never expires, so a paused leader remains
the leader. This is acceptable because there is no other machine to fail over to.

On a full or read-only disk, only writes fail. The log can still be opened and read, and a leader is still elected
through the lock. The next successful commit persists the election.
"""

import asyncio
import errno
import fcntl
import logging
import os
import sqlite3
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from controller.eventlog import sqlite_file
from controller.eventlog.acknowledged_head import AcknowledgedHead
from controller.eventlog.disk import (
    close_on_error,
    disk_unwritable_reason,
    is_unwritable_error,
    open_read_only,
    primary_code,
)
from controller.eventlog.encoding import (
    ChainVerifier,
    damaged_log,
    decode_head,
    encode_commit,
    encode_head,
    extract_previous_hash,
)
from controller.eventlog.errors import (
    CommitTooLarge,
    Fenced,
    HeadMoved,
    LogCorrupt,
    LogUnavailable,
    OutcomeUnknown,
    Trimmed,
)
from controller.eventlog.port import EMPTY_HASH, MAX_COMMIT_BYTES, CommitAt, Head, Leadership, ReclaimResult, StoreUsage
from controller.eventlog.sqlite_file import CORRUPTION_CODES, as_log_error, is_definitely_not_written, transaction

POLL_INTERVAL_S = 0.2
"""Polling interval for changes made by other processes, such as a released lock or a new commit."""
BUSY_TIMEOUT_S = 5.0
"""How long to wait for another process's transaction. Appends are much faster, and backups do not block writers."""
COMMIT_ATTEMPTS = 3
"""Number of attempts for a commit whose outcome is unknown. A few are enough to get past a transient I/O error."""
PAGE_BYTES = 4 * MAX_COMMIT_BYTES
"""Target size of the pages that `follow` yields. Larger pages do not improve throughput."""


_log = logging.getLogger(__name__)


class SqliteLeadershipLease:
    """Leadership backed by a file lock, which the kernel releases when the process exits."""

    def __init__(self, lock: int, leadership: Leadership) -> None:
        self.leadership = leadership
        self.ttl_s: int | None = None
        self.age_s = 0.0
        self._lock: int | None = lock
        self._ended = asyncio.Event()

    @property
    def valid(self) -> bool:
        """Whether the lock is still held."""
        return not self._ended.is_set()

    async def lost(self) -> None:
        """Wait until the lock is released."""
        await self._ended.wait()

    async def release(self) -> None:
        """Release the lock."""
        self._ended.set()
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None


class SqliteLog:
    """A controller's event log in a SQLite file. `fresh_identity` is the UUID to assign if the file is new."""

    def __init__(self, path: Path, fresh_identity: str) -> None:
        self._path = path
        self._lock_path = path.with_name(path.name + ".lock")
        self._acknowledged = AcknowledgedHead(path)
        #: Whether the log was opened without its last acknowledged commits, and has not been appended to since.
        self.has_lost_commits = False
        self._fresh_identity = fresh_identity
        self._identity: str | None = None
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="sqlite-log")
        self._open_connection: sqlite3.Connection | None = None
        #: Whether the file was opened read-only because the disk is not writable.
        self._is_read_only = False
        #: The fencing token and candidate of the last election, which may not have been persisted yet.
        self._pending_election: tuple[int, str] | None = None
        self._closed = False
        self._append_event = asyncio.Event()
        self._leases: list[SqliteLeadershipLease] = []

    @property
    def identity(self) -> str:
        """The file's UUID. Raises `LogUnavailable` if the log is not open."""
        if self._identity is None:
            raise LogUnavailable("the log is not open yet")
        return self._identity

    async def exists(self) -> bool:
        """Implements Log.exists."""
        return await self._run(lambda: self._path.exists() and self._path.stat().st_size > 0)

    async def open(self, fresh_nonce: bytes) -> Head:
        """Implements Log.open."""
        return await self.create(Head(0, EMPTY_HASH, fresh_nonce))

    async def create(self, head: Head) -> Head:
        """Implements StoredLog.create."""
        return await self._run(lambda: self._open(head))

    async def close(self) -> None:
        """Implements Log.close. Also releases the leadership lock."""
        for lease in self._leases:
            await lease.release()
        if not self._closed:
            # Queue this behind all pending work, because a cancelled `open` may still be connecting.
            await asyncio.get_running_loop().run_in_executor(self._thread, self._disconnect)
        self._closed = True
        self._thread.shutdown(wait=False)

    async def head(self) -> Head:
        """Implements Log.head."""
        return await self._run(self._read_head)

    async def append(self, leadership: Leadership, expected: Head, commit: bytes) -> Head:
        """Implements Log.append. Raises `CommitTooLarge` above `MAX_COMMIT_BYTES`."""
        if len(commit) > MAX_COMMIT_BYTES:
            raise CommitTooLarge(f"commit is too large ({len(commit)} bytes, limit {MAX_COMMIT_BYTES})")
        new_head = await self._run(lambda: self._append(leadership, expected, commit))
        self._append_event.set()
        self._append_event = asyncio.Event()
        return new_head

    async def read(self, first_offset: int, max_bytes: int) -> list[CommitAt]:
        """Implements Log.read."""
        return await self._run(lambda: self._read(ChainVerifier(first_offset), max_bytes))

    async def hash_before(self, offset: int) -> bytes:
        """Implements Log.hash_before."""
        return await self._run(lambda: self._hash_before(offset))

    async def start(self) -> Head:
        """Implements StoredLog.start."""
        return await self._run(self._read_start)

    async def trim(self, leadership: Leadership, expected_head: Head, start: Head) -> None:
        """Implements StoredLog.trim."""
        await self._run(lambda: self._trim(leadership, expected_head, start))

    async def reclaim(self) -> ReclaimResult:
        """Implements StoredLog.reclaim. Works in small steps, so that appends can run in between."""
        space_before = await self.space()
        while await self._run(lambda: sqlite_file.vacuum_step(self._connection)):
            pass
        await self._run(lambda: sqlite_file.truncate_wal(self._connection))
        space_after = await self.space()
        return ReclaimResult(max(0, space_before.file_bytes - space_after.file_bytes), stalled_s=0.0)

    async def space(self) -> StoreUsage:
        """Implements StoredLog.space."""
        return await self._run(lambda: sqlite_file.measure_usage(self._connection))

    async def publish_archived_offset(self, replica: str, offset: int) -> None:
        """Implements StoredLog.publish_archived_offset."""
        await self._run(lambda: self._publish_archived_offset(replica, offset))

    async def archived_offsets(self) -> dict[str, int]:
        """Implements StoredLog.archived_offsets."""
        query = "SELECT replica, ifnull(CAST(log_offset AS INTEGER), 0) FROM archived"
        return dict(await self._run(lambda: self._connection.execute(query).fetchall()))

    async def put_record(self, leadership: Leadership, name: str, record: bytes) -> None:
        """Implements Log.put_record."""
        await self._run(lambda: self._put_record(leadership, name, record))

    async def get_record(self, name: str) -> bytes:
        """Implements Log.get_record."""
        return await self._run(lambda: sqlite_file.read_record(self._connection, name)) or b""

    async def records(self) -> dict[str, bytes]:
        """Implements StoredLog.records."""
        return await self._run(lambda: sqlite_file.read_records(self._connection))

    async def drop_cache(self) -> None:
        """Implements StoredLog.drop_cache."""
        await self._run(lambda: self._connection.execute("PRAGMA shrink_memory").close())

    async def follow(self, first_offset: int) -> AsyncGenerator[list[CommitAt]]:
        """Implements Log.follow."""
        chain = ChainVerifier(first_offset)
        while True:
            append_event = self._append_event
            commits: list[CommitAt] = []
            with suppress(LogUnavailable):
                commits = await self._run(lambda: self._read(chain, PAGE_BYTES))
            if commits:
                yield commits
            else:
                with suppress(TimeoutError):
                    await asyncio.wait_for(append_event.wait(), POLL_INTERVAL_S)

    async def campaign(self, candidate_id: str, ttl_s: float) -> SqliteLeadershipLease:
        """Implements Log.campaign. `ttl_s` is ignored, because a file lock does not expire."""
        logged_error = ""
        while True:
            try:
                return await self._campaign(candidate_id)
            except LogUnavailable as error:
                if self._closed:
                    raise
                if str(error) != logged_error:
                    logged_error = str(error)
                    _log.warning("cannot acquire leadership until the disk is writable: %s", logged_error)
                await asyncio.sleep(POLL_INTERVAL_S)

    async def _campaign(self, candidate_id: str) -> SqliteLeadershipLease:
        cleanup = ExitStack()
        try:
            while (lock := await self._run(lambda: self._try_exclusive_lock(cleanup))) is None:  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL_S)
            token = await self._run(lambda: self._elect(candidate_id))
        except BaseException:
            # Queue the release behind all pending work, because a cancelled attempt may still acquire the lock.
            if self._closed:
                cleanup.close()
            else:
                self._thread.submit(cleanup.close)
            raise
        lease = SqliteLeadershipLease(lock, Leadership(token))
        self._leases = [existing for existing in self._leases if existing.valid] + [lease]
        return lease

    async def current_leader(self) -> str | None:
        """Implements Log.current_leader."""
        return await self._run(self._get_current_leader)

    async def _run[T](self, work: Callable[[], T]) -> T:
        """Run a blocking function on the log's worker thread, and translate its errors."""

        def run_translating_errors() -> T:
            try:
                if self._is_read_only:
                    self._reopen_if_writable()
                return work()
            except sqlite3.Error as error:
                if self._is_read_only:
                    raise LogUnavailable(f"{self._path}: the disk is not writable") from error
                raise as_log_error(self._path, error) from error
            except UnicodeDecodeError as error:  # SQLite's error message quotes the damaged schema.
                raise damaged_log(f"{self._path}: the SQLite schema is invalid") from error
            except OSError as error:
                raise LogUnavailable(f"{self._path}: {error}") from error

        if self._closed:
            raise LogUnavailable(f"{self._path} is closed")
        return await asyncio.get_running_loop().run_in_executor(self._thread, run_translating_errors)

    @property
    def _connection(self) -> sqlite3.Connection:
        if self._open_connection is None:
            raise LogUnavailable(f"{self._path} is not open")
        return self._open_connection

    def _open(self, initial_head: Head) -> Head:
        if self._open_connection is not None:
            return self._read_head()
        self._path.parent.mkdir(parents=True, exist_ok=True)
        try:
            self._connect(initial_head)
        except sqlite3.OperationalError as error:
            if not is_unwritable_error(error, self._path.parent) or not self._path.exists():
                raise
            self._connect_read_only(error)
        # Read the head last, because another process may be appending.
        acknowledged_offset = self._acknowledged.load(self.identity)
        head = self._read_head()
        self.has_lost_commits = head.next_offset < acknowledged_offset
        return head

    def _disconnect(self) -> None:
        self._acknowledged.close()
        if self._open_connection is not None:
            self._open_connection.close()
            self._open_connection = None

    def _connect(self, initial_head: Head) -> None:
        head = encode_head(initial_head)
        with close_on_error(sqlite_file.connect(self._path, BUSY_TIMEOUT_S)) as connection:
            self._identity = sqlite_file.ensure_schema(
                connection, self._path, self._fresh_identity, head, head if initial_head.next_offset else None
            )
        self._open_connection, self._is_read_only = connection, False

    def _connect_read_only(self, write_error: sqlite3.Error) -> None:
        """Open the log read-only on an unwritable disk. Re-raises `write_error` if the log cannot be read."""
        try:
            with close_on_error(open_read_only(self._path)) as connection:
                self._identity = sqlite_file.verify_file(connection)
        except sqlite3.OperationalError:
            raise write_error from None
        self._open_connection, self._is_read_only = connection, True

    def _reopen_if_writable(self) -> None:
        """Reopen the file read-write once the disk is writable, because other processes can then modify it."""
        old_connection = self._open_connection
        if old_connection is not None and not disk_unwritable_reason(self._path.parent):
            with suppress(sqlite3.OperationalError):
                self._connect(self._read_head())
                old_connection.close()

    def _read_head(self) -> Head:
        return decode_head(sqlite_file.read_field(self._connection, "head"))

    def _append(self, leadership: Leadership, expected_head: Head, commit: bytes) -> Head:
        """Append a commit, retrying if the outcome is unknown. The head check prevents duplicates."""
        new_head = expected_head.after(commit)
        encoded_commit = encode_commit(expected_head.next_offset, expected_head.hash, commit)
        for attempt in range(1, COMMIT_ATTEMPTS + 1):
            try:
                self._propose(leadership, expected_head, new_head, encoded_commit)
                self._acknowledged.store(self.identity, new_head.next_offset)
                self.has_lost_commits = False
                return new_head
            except sqlite3.Error as error:
                is_rejected = attempt == 1 and is_definitely_not_written(error)
                if is_rejected or primary_code(error) in CORRUPTION_CODES:
                    raise
                last_error = error
        raise OutcomeUnknown(f"{self._path}: cannot determine whether the commit was written: {last_error}")

    def _propose(self, leadership: Leadership, expected_head: Head, new_head: Head, encoded_commit: bytes) -> None:
        connection = self._connection
        with transaction(connection):
            head = self._read_head()
            if head != expected_head and self._read_stored_commit(expected_head.next_offset) == encoded_commit:
                return
            self._check_leadership(leadership)
            if head.nonce != expected_head.nonce:
                raise LogCorrupt("the log was replaced after it was opened (nonce mismatch)")
            if head != expected_head:
                raise HeadMoved(f"the log ends at offset {head.next_offset}, expected {expected_head.next_offset}")
            connection.execute("INSERT INTO commits VALUES (?, ?)", (expected_head.next_offset, encoded_commit))
            connection.execute("UPDATE log SET head = ?", (encode_head(new_head),))

    def _check_leadership(self, leadership: Leadership) -> None:
        """Raise Fenced if the fencing token is stale, and persist a pending election. Requires an open transaction."""
        token = sqlite_file.read_token(self._connection)
        if self._pending_election is not None and token < leadership.token == self._pending_election[0]:
            self._connection.execute(
                "UPDATE log SET token = ?, candidate = ?",
                (sqlite_file.encode_token(leadership.token), self._pending_election[1]),
            )
        elif token != leadership.token:
            raise Fenced(f"leadership lost (fencing token {leadership.token}); the current token is {token}")

    def _read_stored_commit(self, offset: int) -> bytes | None:
        row = self._connection.execute("SELECT stored FROM commits WHERE log_offset = ?", (offset,)).fetchone()
        return row[0] if row else None

    def _read(self, chain: ChainVerifier, max_bytes: int) -> list[CommitAt]:
        commits: list[CommitAt] = []
        remaining_bytes = max_bytes
        end_offset = self._read_head().next_offset
        rows = self._connection.execute(
            "SELECT log_offset, ifnull(CAST(stored AS BLOB), x'') FROM commits"
            " WHERE log_offset >= ? ORDER BY log_offset",
            (chain.next_offset,),
        )
        with closing(rows):
            for offset, stored_commit in rows:
                if commits and len(stored_commit) > remaining_bytes:
                    break
                if not commits and offset != chain.next_offset:
                    self._require_not_trimmed(chain.next_offset)
                commits.append(chain.verify_next(offset, stored_commit))
                remaining_bytes -= len(stored_commit)
        if not commits:
            self._require_not_trimmed(chain.next_offset)
            if chain.next_offset < end_offset:
                raise damaged_log(f"commit {chain.next_offset} is missing")
        return commits

    def _require_not_trimmed(self, offset: int) -> None:
        start = self._read_start().next_offset
        if offset < start:
            raise Trimmed(start)

    def _read_start(self) -> Head:
        start = sqlite_file.read_field(self._connection, "start")
        return decode_head(start) if start else Head(0, EMPTY_HASH, self._read_head().nonce)

    def _trim(self, leadership: Leadership, expected_head: Head, new_start: Head) -> None:
        connection = self._connection
        with transaction(connection):
            actual_start = self._read_start()
            if actual_start == new_start:
                return
            self._check_leadership(leadership)
            if actual_start != expected_head:
                raise HeadMoved(
                    f"the log starts at offset {actual_start.next_offset}, expected {expected_head.next_offset}"
                )
            connection.execute("UPDATE log SET start = ?", (encode_head(new_start),))
            connection.execute("DELETE FROM commits WHERE log_offset < ?", (new_start.next_offset,))

    def _publish_archived_offset(self, replica: str, offset: int) -> None:
        with transaction(self._connection):
            self._connection.execute("INSERT OR REPLACE INTO archived VALUES (?, ?)", (replica, offset))

    def _put_record(self, leadership: Leadership, name: str, record: bytes) -> None:
        with transaction(self._connection):
            self._check_leadership(leadership)
            sqlite_file.write_record(self._connection, name, record)

    def _hash_before(self, offset: int) -> bytes:
        stored_commit = self._read_stored_commit(offset)
        if stored_commit is not None:
            return extract_previous_hash(offset, stored_commit)
        head = self._read_head()
        if offset == head.next_offset:
            return head.hash
        if offset > head.next_offset:
            raise IndexError(f"offset {offset} is beyond the end of the log ({head.next_offset})")
        self._require_not_trimmed(offset)
        raise damaged_log(f"commit {offset} is missing")

    def _try_exclusive_lock(self, cleanup: ExitStack) -> int | None:
        if (lock := self._try_lock(fcntl.LOCK_EX)) is not None:
            cleanup.callback(os.close, lock)
        return lock

    def _try_lock(self, lock_mode: int) -> int | None:
        """Lock the lock file and return its descriptor, or None if another process holds a conflicting lock."""
        try:
            lock_fd = os.open(self._lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            if error.errno != errno.EROFS:
                raise
            lock_fd = os.open(self._lock_path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(lock_fd, lock_mode | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(lock_fd)
            return None
        return lock_fd

    def _elect(self, candidate_id: str) -> int:
        """Allocate the next fencing token. The caller must hold the lock."""
        last_token = sqlite_file.read_token(self._connection)
        token: int = max(last_token, self._pending_election[0] if self._pending_election else 0) + 1
        self._pending_election = (token, candidate_id)
        with suppress(sqlite3.OperationalError), transaction(self._connection):
            self._check_leadership(Leadership(token))
        return token

    def _get_current_leader(self) -> str | None:
        probe_lock = self._try_lock(fcntl.LOCK_SH)
        if probe_lock is not None:
            os.close(probe_lock)
            return None
        candidate: str = self._connection.execute("SELECT candidate FROM log").fetchone()[0]
        return candidate
