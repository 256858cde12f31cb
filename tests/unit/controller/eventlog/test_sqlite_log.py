"""Tests behaviour specific to the SQLite event log."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from controller.eventlog import sqlite_file, sqlite_log
from controller.eventlog.errors import Fenced, LogCorrupt, LogRequestRejected, LogUnavailable, OutcomeUnknown
from controller.eventlog.sqlite_log import SqliteLog

NONCE = bytes(range(16))


@pytest.fixture
async def log(tmp_path: Path) -> AsyncIterator[SqliteLog]:
    opened = SqliteLog(tmp_path / "log.db", "uuid-1")
    await opened.open(NONCE)
    yield opened
    await opened.close()


async def test_log_identity_is_fixed_at_creation(log: SqliteLog, tmp_path: Path) -> None:
    again = SqliteLog(tmp_path / "log.db", "uuid-2")
    await again.open(bytes(16))
    assert again.identity == log.identity == "uuid-1"
    await again.close()


async def pragma(log: SqliteLog, text: str) -> Any:
    """Runs a PRAGMA on the log's own connection, and returns its value."""

    def execute(connection: sqlite3.Connection) -> Any:
        return connection.execute(f"PRAGMA {text}").fetchone()

    with patch.object(sqlite_file, "measure_usage", execute):
        found: Any = await log.space()
    return found and found[0]


async def test_each_commit_is_synced_before_it_is_acknowledged(log: SqliteLog) -> None:
    assert await pragma(log, "journal_mode") == "wal"
    full = 2
    assert await pragma(log, "synchronous") == full


async def test_unsupported_file_format_is_rejected(tmp_path: Path) -> None:
    with sqlite3.connect(tmp_path / "log.db") as connection:
        connection.execute("PRAGMA user_version = 99")
    connection.close()
    log = SqliteLog(tmp_path / "log.db", "uuid")
    with pytest.raises(LogRequestRejected, match="has format 99"):
        await log.open(NONCE)
    await log.close()


async def test_non_database_file_is_reported(tmp_path: Path) -> None:
    (tmp_path / "log.db").write_bytes(b"not a database, and long enough to be sure" * 100)
    log = SqliteLog(tmp_path / "log.db", "uuid")
    with pytest.raises(LogCorrupt, match="restore it"):
        await log.open(NONCE)
    await log.close()


async def test_calls_before_open_and_after_close_are_rejected(tmp_path: Path) -> None:
    log = SqliteLog(tmp_path / "log.db", "uuid")
    with pytest.raises(LogUnavailable, match="not open"):
        await log.head()
    await log.open(NONCE)
    await log.close()
    with pytest.raises(LogUnavailable, match="closed"):
        await log.head()


FailingCommit = Callable[[int], None]


@pytest.fixture
def fail_commits(monkeypatch: pytest.MonkeyPatch) -> FailingCommit:
    """Makes the next proposals end as if the disk had failed at their commit, after writing."""

    def arrange(times: int) -> None:
        left = iter(range(times))

        @contextmanager
        def unconfirmed(connection: sqlite3.Connection) -> Iterator[None]:
            with sqlite_file.transaction(connection):
                yield
            if next(left, None) is not None:
                error = sqlite3.OperationalError("disk I/O error")
                error.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC
                raise error

        monkeypatch.setattr(sqlite_log, "transaction", unconfirmed)

    return arrange


async def test_commit_is_stored_exactly_once_after_a_transient_disk_error(
    log: SqliteLog, fail_commits: FailingCommit
) -> None:
    lease = await log.campaign("a", 5)
    fail_commits(1)
    head = await log.append(lease.leadership, await log.head(), b"one")
    assert await log.head() == head
    assert await log.read(0, 100) == [(0, b"one")]


async def test_persistent_disk_error_leaves_the_outcome_unknown(log: SqliteLog, fail_commits: FailingCommit) -> None:
    lease = await log.campaign("a", 5)
    fail_commits(1000)
    with pytest.raises(OutcomeUnknown, match="disk I/O error"):
        await log.append(lease.leadership, await log.head(), b"one")


async def test_full_disk_rejects_commits_until_space_is_freed(log: SqliteLog) -> None:
    lease = await log.campaign("a", 5)
    head = await log.append(lease.leadership, await log.head(), b"before")
    pages = await pragma(log, "page_count")
    await pragma(log, f"max_page_count = {pages}")
    with pytest.raises(LogUnavailable, match="full"):
        await log.append(lease.leadership, head, bytes(100_000))
    assert lease.valid
    assert await log.read(0, 100) == [(0, b"before")]
    await pragma(log, f"max_page_count = {pages + 100}")
    head = await log.append(lease.leadership, head, b"after")
    assert await log.read(0, 100) == [(0, b"before"), (1, b"after")]


async def test_election_on_a_read_only_disk_is_persisted_by_the_first_commit(log: SqliteLog, tmp_path: Path) -> None:
    first = await log.campaign("a", 5)
    await first.release()
    await pragma(log, "query_only = ON")
    earlier = await log.campaign("b", 5)
    await earlier.release()
    lease = await log.campaign("b", 5)
    tokens = [held.leadership.token for held in (first, earlier, lease)]
    assert tokens == sorted(set(tokens))
    await pragma(log, "query_only = OFF")
    with pytest.raises(Fenced):
        await log.append(earlier.leadership, await log.head(), b"too late")
    await log.append(lease.leadership, await log.head(), b"one")
    await lease.release()
    other = SqliteLog(tmp_path / "log.db", "uuid-2")
    await other.open(NONCE)
    successor = await other.campaign("c", 5)
    assert successor.leadership.token > lease.leadership.token
    await other.close()


async def test_unusable_database_path_is_reported(tmp_path: Path) -> None:
    log = SqliteLog(tmp_path, "uuid")
    with pytest.raises(LogRequestRejected, match="owner and permissions"):
        await log.open(NONCE)
    await log.close()


async def test_closing_during_open_leaks_no_connection(tmp_path: Path) -> None:
    log = SqliteLog(tmp_path / "log.db", "uuid")
    opening = asyncio.create_task(log.open(NONCE))
    await asyncio.sleep(0)
    await log.close()
    await opening
    # The last connection deletes the journal.
    assert not (tmp_path / "log.db-wal").exists()


@pytest.mark.parametrize(
    "statement",
    [
        "DELETE FROM commits",
        "DELETE FROM records",
        "DELETE FROM log",
        "UPDATE records SET name = 'other'",
        "UPDATE log SET token = CAST('0' || substr(token, 2) AS BLOB)",
    ],
)
async def test_lost_rows_and_damaged_metadata_are_reported(log: SqliteLog, tmp_path: Path, statement: str) -> None:
    lease = await log.campaign("a", 5)
    await log.append(lease.leadership, await log.head(), b"one")
    await log.put_record(lease.leadership, "cursor", b"1")
    with sqlite3.connect(tmp_path / "log.db") as connection:
        connection.execute(statement)
    connection.close()

    again = SqliteLog(tmp_path / "log.db", "uuid-2")
    with pytest.raises(LogCorrupt, match="restore it from a backup"):
        await again.open(NONCE)
    await again.close()
