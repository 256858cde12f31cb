"""The event log in SQLite, for a single replica or a machine without etcd.

The log has a database file, and a lock file beside it. The process that holds the lock is leader. All blocking calls
run in order in one thread of the log. No transaction is open while the code waits for the lock.

The lock belongs to an open file. It ends with the process, however the process dies, and it does not expire. So a
paused leader stays leader. This is acceptable, because no second machine could take over.

If the disk takes no writes, only commits fail. The log can still be opened and read, and it has a leader: the lock
decides who that is, and the next commit records the election.
"""

from __future__ import annotations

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
from typing import TypeVar

from controller.eventlog import sqlite_file
from controller.eventlog.disk import (
    closed_on_error,
    is_refusal,
    open_to_read,
    primary_code,
    refusal_at,
)
from controller.eventlog.encoding import (
    Chain,
    decode_head,
    encode_commit,
    encode_head,
    hash_before_in,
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
from controller.eventlog.port import (
    EMPTY_HASH,
    MAX_COMMIT_BYTES,
    CommitAt,
    Head,
    Leadership,
    Reclaimed,
    Space,
)
from controller.eventlog.sqlite_file import (
    DAMAGED,
    as_log_error,
    is_surely_not_written,
    transaction,
)

POLL_S = 0.2
"""Interval for checking what other processes changed (a released lock, a new commit), because they do not notify us."""
BUSY_TIMEOUT_S = 5.0
"""Time limit for another process's transaction: far longer than an append. A backup does not block us."""
COMMIT_TRIES = 3
"""Number of attempts for a commit that the disk did not confirm: a short fault passes, a broken disk does not
recover.
"""
PAGE_BYTES = 4 * MAX_COMMIT_BYTES
"""Target size of a page of the tail: larger pages gain no throughput."""

T = TypeVar("T")

_log = logging.getLogger(__name__)


class SqliteLeadershipLease:
    """A leadership held through a lock on a file, which ends with the process, however the process dies."""

    def __init__(self, lock: int, leadership: Leadership) -> None:
        self.leadership = leadership
        self.ttl_s: int | None = None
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
    """One controller's log in one SQLite file, whose identity becomes `fresh_identity` if it is created here."""

    def __init__(self, path: Path, fresh_identity: str) -> None:
        self._path = path
        self._lock_path = path.with_name(path.name + ".lock")
        self._fresh_identity = fresh_identity
        self._identity: str | None = None
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="sqlite-log")
        self._opened: sqlite3.Connection | None = None
        #: Whether the file was opened on a disk that takes no writes.
        self._is_read_only = False
        #: Token and candidate of the last election, until they are written to the file.
        self._pending_election: tuple[int, str] | None = None
        self._closed = False
        self._appended = asyncio.Event()
        self._leases: list[SqliteLeadershipLease] = []

    @property
    def identity(self) -> str:
        """The file's uuid; known once opened. Raises `LogUnavailable` before that."""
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
        """Implements Log.close. Also releases the lock, because this process will append nothing more."""
        for lease in self._leases:
            await lease.release()
        if not self._closed:
            # In the thread, after all earlier work: an `open` that was cancelled may still connect.
            await asyncio.get_running_loop().run_in_executor(self._thread, self._disconnect)
        self._closed = True
        self._thread.shutdown(wait=False)

    async def head(self) -> Head:
        """Implements Log.head."""
        return await self._run(self._head)

    async def append(self, leadership: Leadership, expected: Head, commit: bytes) -> Head:
        """Implements Log.append. Raises `CommitTooLarge` above `MAX_COMMIT_BYTES`."""
        if len(commit) > MAX_COMMIT_BYTES:
            raise CommitTooLarge(
                f"a commit of {len(commit)} bytes exceeds {MAX_COMMIT_BYTES}; split it"
            )
        appended = await self._run(lambda: self._append(leadership, expected, commit))
        self._appended.set()
        self._appended = asyncio.Event()
        return appended

    async def read(self, first_offset: int, max_bytes: int) -> list[CommitAt]:
        """Implements Log.read."""
        return await self._run(lambda: self._read(Chain(first_offset), max_bytes))

    async def hash_before(self, offset: int) -> bytes:
        """Implements Log.hash_before."""
        return await self._run(lambda: self._hash_before(offset))

    async def start(self) -> Head:
        """Implements StoredLog.start."""
        return await self._run(self._start)

    async def trim(self, leadership: Leadership, expected: Head, start: Head) -> None:
        """Implements StoredLog.trim."""
        await self._run(lambda: self._trim(leadership, expected, start))

    async def reclaim(self) -> Reclaimed:
        """Implements StoredLog.reclaim. Works in small steps, so that appends can run in between."""
        before = await self.space()
        while await self._run(lambda: sqlite_file.vacuum_step(self._connection)):
            pass
        await self._run(lambda: sqlite_file.truncate_wal(self._connection))
        after = await self.space()
        return Reclaimed(max(0, before.file_bytes - after.file_bytes), stalled_s=0.0)

    async def space(self) -> Space:
        """Implements StoredLog.space."""
        return await self._run(lambda: sqlite_file.space(self._connection))

    async def note_archived(self, replica: str, offset: int) -> None:
        """Implements StoredLog.note_archived."""
        await self._run(lambda: self._note_archived(replica, offset))

    async def archived(self) -> dict[str, int]:
        """Implements StoredLog.archived."""
        query = "SELECT replica, log_offset FROM archived"
        return dict(await self._run(lambda: self._connection.execute(query).fetchall()))

    async def put_record(self, leadership: Leadership, name: str, record: bytes) -> None:
        """Implements Log.put_record."""
        await self._run(lambda: self._put_record(leadership, name, record))

    async def get_record(self, name: str) -> bytes:
        """Implements Log.get_record."""
        query = "SELECT record FROM records WHERE name = ?"
        row = await self._run(lambda: self._connection.execute(query, (name,)).fetchone())
        return row[0] if row else b""

    async def records(self) -> dict[str, bytes]:
        """Implements StoredLog.records."""
        query = "SELECT name, record FROM records"
        return dict(await self._run(lambda: self._connection.execute(query).fetchall()))

    async def follow(self, first_offset: int) -> AsyncGenerator[list[CommitAt], None]:
        """Implements Log.follow."""
        chain = Chain(first_offset)
        while True:
            appended = self._appended
            commits: list[CommitAt] = []
            with suppress(LogUnavailable):
                commits = await self._run(lambda: self._read(chain, PAGE_BYTES))
            if commits:
                yield commits
            else:
                with suppress(TimeoutError):
                    await asyncio.wait_for(appended.wait(), POLL_S)

    async def campaign(self, candidate: str, ttl_s: float) -> SqliteLeadershipLease:
        """Implements Log.campaign. `ttl_s` is ignored, because the lock ends with the process."""
        logged_error = ""
        while True:
            try:
                return await self._campaign(candidate)
            except LogUnavailable as error:
                if self._closed:
                    raise
                if str(error) != logged_error:
                    logged_error = str(error)
                    _log.warning(
                        "cannot acquire leadership until the disk is writable: %s", logged_error
                    )
                await asyncio.sleep(POLL_S)

    async def _campaign(self, candidate: str) -> SqliteLeadershipLease:
        held = ExitStack()
        try:
            while (lock := await self._run(lambda: self._try_lock_into(held))) is None:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
            token = await self._run(lambda: self._elect(candidate))
        except BaseException:
            # In the thread, after all earlier work: a cancelled attempt may still take the lock.
            if self._closed:
                held.close()
            else:
                self._thread.submit(held.close)
            raise
        lease = SqliteLeadershipLease(lock, Leadership(token))
        self._leases = [earlier for earlier in self._leases if earlier.valid] + [lease]
        return lease

    async def current_leader(self) -> str | None:
        """Implements Log.current_leader."""
        return await self._run(self._current_leader)

    async def _run(self, work: Callable[[], T]) -> T:
        """Run blocking work in the log's own thread, after all earlier work."""

        def run_translating_errors() -> T:
            try:
                if self._is_read_only:
                    self._check_disk_space()
                return work()
            except sqlite3.Error as error:
                if self._is_read_only:
                    raise LogUnavailable(f"{self._path}: its disk is not writable") from error
                raise as_log_error(self._path, error) from error
            except OSError as error:
                raise LogUnavailable(f"{self._path}: {error}") from error

        if self._closed:
            raise LogUnavailable(f"{self._path} is closed")
        return await asyncio.get_running_loop().run_in_executor(
            self._thread, run_translating_errors
        )

    @property
    def _connection(self) -> sqlite3.Connection:
        if self._opened is None:
            raise LogUnavailable(f"{self._path} is not open")
        return self._opened

    def _open(self, fresh: Head) -> Head:
        if self._opened is not None:
            return self._head()
        self._path.parent.mkdir(parents=True, exist_ok=True)
        try:
            self._connect(fresh)
        except sqlite3.OperationalError as error:
            if not is_refusal(error, self._path.parent) or not self._path.exists():
                raise
            self._connect_to_read(error)
        return self._head()

    def _disconnect(self) -> None:
        if self._opened is not None:
            self._opened.close()
            self._opened = None

    def _connect(self, fresh: Head) -> None:
        head = encode_head(fresh)
        with closed_on_error(sqlite_file.connect(self._path, BUSY_TIMEOUT_S)) as connection:
            self._identity = sqlite_file.create_or_check(
                connection,
                self._path,
                self._fresh_identity,
                head,
                head if fresh.next_offset else None,
            )
        self._opened, self._is_read_only = connection, False

    def _connect_to_read(self, refusal: sqlite3.Error) -> None:
        """Open a log whose disk takes no writes. Raises `refusal` if there is no log to read."""
        try:
            with closed_on_error(open_to_read(self._path)) as connection:
                self._identity = connection.execute("SELECT identity FROM log").fetchone()[0]
        except sqlite3.OperationalError:
            raise refusal from None
        self._opened, self._is_read_only = connection, True

    def _check_disk_space(self) -> None:
        """Reopen the file normally once its disk takes writes: another process may write to it from then on."""
        opened = self._opened
        if opened is not None and not refusal_at(self._path.parent):
            with suppress(sqlite3.OperationalError):
                self._connect(self._head())
                opened.close()

    def _head(self) -> Head:
        return decode_head(self._connection.execute("SELECT head FROM log").fetchone()[0])

    def _append(self, leadership: Leadership, expected: Head, commit: bytes) -> Head:
        """Try until the disk confirms. The conditions allow at most one attempt to succeed."""
        appended = expected.after(commit)
        stored = encode_commit(expected.hash, commit)
        for attempt in range(1, COMMIT_TRIES + 1):
            try:
                self._propose(leadership, expected, appended, stored)
                return appended
            except sqlite3.Error as error:
                refused = attempt == 1 and is_surely_not_written(error)
                if refused or primary_code(error) in DAMAGED:
                    raise
                last_error = error
        raise OutcomeUnknown(f"{self._path}: the disk does not confirm a commit: {last_error}")

    def _propose(
        self, leadership: Leadership, expected: Head, appended: Head, stored: bytes
    ) -> None:
        connection = self._connection
        with transaction(connection):
            head = self._head()
            if head != expected and self._stored(expected.next_offset) == stored:
                return
            self._check_leadership(leadership)
            if head.nonce != expected.nonce:
                raise LogCorrupt("this is another log than the one opened: its nonce differs")
            if head != expected:
                raise HeadMoved(f"the log ends at {head.next_offset}, not {expected.next_offset}")
            connection.execute("INSERT INTO commits VALUES (?, ?)", (expected.next_offset, stored))
            connection.execute("UPDATE log SET head = ?", (encode_head(appended),))

    def _check_leadership(self, leadership: Leadership) -> None:
        """Raise Fenced unless this is the latest leadership. Record its election if that is not yet written. Call this
        within a transaction.
        """
        (token,) = self._connection.execute("SELECT token FROM log").fetchone()
        if (
            self._pending_election is not None
            and token < leadership.token == self._pending_election[0]
        ):
            self._connection.execute(
                "UPDATE log SET token = ?, candidate = ?", self._pending_election
            )
        elif token != leadership.token:
            raise Fenced(f"leadership {leadership.token} has ended; {token} is the last one")

    def _stored(self, offset: int) -> bytes | None:
        row = self._connection.execute(
            "SELECT stored FROM commits WHERE log_offset = ?", (offset,)
        ).fetchone()
        return row[0] if row else None

    def _read(self, chain: Chain, max_bytes: int) -> list[CommitAt]:
        commits: list[CommitAt] = []
        remaining_bytes = max_bytes
        rows = self._connection.execute(
            "SELECT log_offset, stored FROM commits WHERE log_offset >= ? ORDER BY log_offset",
            (chain.next_offset,),
        )
        with closing(rows):
            for offset, stored in rows:
                if commits and len(stored) > remaining_bytes:
                    break
                if not commits and offset != chain.next_offset:
                    self._refuse_trimmed(chain.next_offset)
                commits.append(chain.take(offset, stored))
                remaining_bytes -= len(stored)
        if not commits:
            self._refuse_trimmed(chain.next_offset)
        return commits

    def _refuse_trimmed(self, offset: int) -> None:
        start = self._start().next_offset
        if offset < start:
            raise Trimmed(start)

    def _start(self) -> Head:
        head, start = self._connection.execute("SELECT head, start FROM log").fetchone()
        return decode_head(start) if start else Head(0, EMPTY_HASH, decode_head(head).nonce)

    def _trim(self, leadership: Leadership, expected: Head, start: Head) -> None:
        connection = self._connection
        with transaction(connection):
            actual = self._start()
            if actual == start:
                return
            self._check_leadership(leadership)
            if actual != expected:
                raise HeadMoved(
                    f"the log starts at {actual.next_offset}, not at {expected.next_offset}"
                )
            connection.execute("UPDATE log SET start = ?", (encode_head(start),))
            connection.execute("DELETE FROM commits WHERE log_offset < ?", (start.next_offset,))

    def _note_archived(self, replica: str, offset: int) -> None:
        with transaction(self._connection):
            self._connection.execute(
                "INSERT OR REPLACE INTO archived VALUES (?, ?)", (replica, offset)
            )

    def _put_record(self, leadership: Leadership, name: str, record: bytes) -> None:
        with transaction(self._connection):
            self._check_leadership(leadership)
            self._connection.execute("INSERT OR REPLACE INTO records VALUES (?, ?)", (name, record))

    def _hash_before(self, offset: int) -> bytes:
        stored = self._stored(offset)
        if stored is not None:
            return hash_before_in(stored)
        head = self._head()
        if offset == head.next_offset:
            return head.hash
        if offset > head.next_offset:
            raise IndexError(f"the log ends at {head.next_offset}, before {offset}")
        self._refuse_trimmed(offset)
        raise LogCorrupt(f"commit {offset} is missing")

    def _try_lock_into(self, held: ExitStack) -> int | None:
        if (lock := self._try_lock(fcntl.LOCK_EX)) is not None:
            held.callback(os.close, lock)
        return lock

    def _try_lock(self, kind: int) -> int | None:
        """Return an open file with the lock, or None if another process holds a conflicting lock."""
        try:
            lock = os.open(self._lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            if error.errno != errno.EROFS:
                raise
            lock = os.open(self._lock_path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(lock, kind | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(lock)
            return None
        return lock

    def _elect(self, candidate: str) -> int:
        """Return the token of the next leadership. The caller must hold the lock."""
        (last,) = self._connection.execute("SELECT token FROM log").fetchone()
        token: int = max(last, self._pending_election[0] if self._pending_election else 0) + 1
        self._pending_election = (token, candidate)
        with suppress(sqlite3.OperationalError), transaction(self._connection):
            self._check_leadership(Leadership(token))
        return token

    def _current_leader(self) -> str | None:
        free = self._try_lock(fcntl.LOCK_SH)
        if free is not None:
            os.close(free)
            return None
        candidate: str = self._connection.execute("SELECT candidate FROM log").fetchone()[0]
        return candidate
