import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from souverix.node.errors import DiskUnwritable, StateDirUnusable, StateUnavailable
from souverix.node.storage import statedir
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.state_format import STATE_FORMAT
from souverix.node.storage.statedir import StateDir, open_read_only, open_when_writable
from tests.support.small_disk import no_free_space
from tests.unit.node.agent_fixtures import NODE


def test_a_directory_serves_one_agent_at_a_time(tmp_path: Path) -> None:
    state = StateDir.open(tmp_path)
    with pytest.raises(StateDirUnusable, match="in use by another agent"):
        StateDir.open(tmp_path)
    state.close()
    StateDir.open(tmp_path).close()


def test_state_directory_is_durable_and_private(tmp_path: Path) -> None:
    state = StateDir.open(tmp_path / "new")
    assert state.database.query_int("PRAGMA synchronous") == 2
    row = state.database.row("PRAGMA journal_mode")
    assert row is not None
    assert row[0] == "wal"
    assert (tmp_path / "new").stat().st_mode & 0o077 == 0
    state.close()


def test_a_directory_without_an_initialized_database_cannot_be_read(tmp_path: Path) -> None:
    with pytest.raises(StateDirUnusable, match=r"agent\.db is missing"):
        open_read_only(tmp_path)
    STATE_FORMAT.mark(tmp_path)
    (tmp_path / "agent.db").touch()
    with pytest.raises(StateDirUnusable, match="not initialized"):
        open_read_only(tmp_path)


def test_directory_from_a_newer_version_works_after_a_rollback(tmp_path: Path) -> None:
    state = StateDir.open(tmp_path)
    state.database.write("ALTER TABLE node ADD COLUMN of_tomorrow TEXT")
    state.database.write("PRAGMA user_version = 99")
    state.close()
    state = StateDir.open(tmp_path)
    AgentIdentity(state.database, NODE).store_domain("a1")
    state.close()
    with closing(open_read_only(tmp_path)) as database:
        assert database.node(NODE)["domain"] == "a1"


def test_invalid_database_file_is_reported_with_a_fix(tmp_path: Path) -> None:
    STATE_FORMAT.mark(tmp_path)
    (tmp_path / "agent.db").write_text("something else, and long enough to be looked at" * 100)
    with pytest.raises(StateDirUnusable, match="move the file aside to start over"):
        StateDir.open(tmp_path)


def test_small_writes_succeed_on_a_full_disk(tmp_path: Path) -> None:
    state = StateDir.open(tmp_path)
    with no_free_space():
        identity = AgentIdentity(state.database, NODE)
        state.database.write("INSERT INTO chunk VALUES ('little', ?)", bytes(200_000))
        with pytest.raises(DiskUnwritable, match="full"):
            state.database.write("INSERT INTO chunk VALUES ('much', ?)", bytes(1_000_000))
        identity.store_domain("zone")
    state.close()


async def test_directory_is_opened_once_the_disk_is_writable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(statedir, "OPEN_RETRY_S", 0.01)
    tries = iter([DiskUnwritable("full"), DiskUnwritable("full"), None])

    def opens() -> str:
        rejection = next(tries)
        if rejection is not None:
            raise rejection
        return "opened"

    stop = asyncio.Event()
    assert await open_when_writable(opens, stop) == "opened"
    stop.set()
    assert await open_when_writable(opens, stop) is None


def test_failed_transaction_is_rolled_back(tmp_path: Path) -> None:
    state = StateDir.open(tmp_path)
    identity = AgentIdentity(state.database, NODE)

    def interrupted() -> None:
        with state.database.transaction():
            identity.store_domain("gone")
            state.database.write("INSERT INTO no_such_table VALUES (1)")

    with pytest.raises(StateUnavailable):
        interrupted()
    assert AgentIdentity(state.database, NODE).domain == ""
    with state.database.transaction():
        identity.count_rejected_frame()
    assert state.database.query_int("SELECT frames_refused FROM node") == 1
    state.close()
