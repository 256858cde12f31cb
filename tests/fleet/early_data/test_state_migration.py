"""Agents and relays migrate their state from format 4, and run no recorded command again."""

import errno
import fcntl
import os
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from souverix.node.errors import DiskUnwritable, StateDirUnusable
from souverix.node.status import read_status
from souverix.node.storage.ledger import EntryState, Ledger, LedgerEntry
from souverix.node.storage.state_format import check_state_format
from souverix.node.storage.statedir import StateDir
from souverix.node.updates.component import Component
from souverix.node.updates.declaration import read_service_settings
from tests.fleet.early_data.early_fleet import EarlyFleet
from tests.support.stored_reports import last_buffered_report, last_logged_report

#: How the build of format 4 records a command.
FORMAT_4_INSERT = (
    "INSERT INTO command (node, command_id, state, at_most_once, action, receive_us, expire_us) "
    "VALUES ('restarting', 'after rollback', 'PENDING', 0, x'', 1, 2)"
)


def query(state_dir: Path, statement: str) -> list[Any]:
    with closing(sqlite3.connect(state_dir / "agent.db", autocommit=True)) as database:
        return database.execute(statement).fetchall()


def read_schema(state_dir: Path) -> list[Any]:
    return query(state_dir, "SELECT name, sql FROM sqlite_master ORDER BY name")


def read_tables(state_dir: Path, *tables: str) -> list[Any]:
    return [query(state_dir, f"SELECT * FROM {table}") for table in tables]  # noqa: S608 our own names


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def assert_has_format_5(state_dir: Path) -> None:
    new_dir = state_dir.with_name("new")
    StateDir.open(new_dir).close()
    assert (state_dir / "format").read_text() == "5\n"
    assert read_schema(state_dir) == read_schema(new_dir)


@pytest.mark.parametrize(
    ("node", "outcomes"),
    [
        ("finished", {"acknowledged": "SUCCEEDED", "undelivered": "SUCCEEDED"}),
        ("restarting", {"running": "FAILED INTERRUPTED"}),
        ("configuring", {"postponed config": "FAILED INTERRUPTED"}),
        (
            "draining",
            {
                "postponed": "CANCELLED WITHDRAWN",
                "queued at most once": "REJECTED NOT_STARTED",
                "queued at least once": "INDETERMINATE NO_RECORD",
                "queued config": "INDETERMINATE NO_RECORD",
            },
        ),
    ],
)
def test_recorded_commands_end_without_running(early: EarlyFleet, node: str, outcomes: dict[str, str]) -> None:
    host, daemon = early.start(node), early.daemons[node]
    host.restart()
    early.fleet.advance(seconds=60)

    assert {label: early.get_outcome(label) for label in outcomes} == outcomes
    assert "command_accepted" not in host.log
    assert daemon.restarts == []
    assert_has_format_5(host.data_dir)
    early.root.ctl(f"command restart {node} --component sip --wait")
    assert len(daemon.restarts) == 1


@pytest.mark.parametrize("node", ["draining", "configuring"])
@pytest.mark.parametrize("is_migrated", [False, True])
def test_a_separate_updater_service_drops_a_postponed_command(early: EarlyFleet, node: str, is_migrated: bool) -> None:
    """The service can start before the agent, or between the agent's migration and its recovery."""
    host, daemon = early.hosts[node], early.daemons[node]
    if is_migrated:
        with mock.patch("souverix.node.storage.migration._has_unfinished_update", return_value=False):
            StateDir.open(host.data_dir).close()
    settings = read_service_settings(host.settings_file).components["sip"]
    component = Component("sip", settings, host.data_dir, host.data_dir)

    for _ in range(10):
        early.fleet.advance(seconds=component.step())

    assert (daemon.restarts, daemon.hook_calls[-1]) == ([], "cancel-change")


def test_a_relay_delivers_its_buffered_reports(early: EarlyFleet) -> None:
    relay, root_dir = early.hosts["relay"], early.root.data_dir
    last_report = last_buffered_report(relay.data_dir, "named")
    assert last_report > last_logged_report(root_dir, "named")

    early.start("relay")

    assert last_logged_report(root_dir, "named") == last_report
    assert_has_format_5(relay.data_dir)


@pytest.mark.parametrize("step", ["_convert_entry", "_INSERT_ENTRY", "STATE_FORMAT"])
def test_an_interrupted_migration_is_repeated(early: EarlyFleet, step: str) -> None:
    """The steps fail before the ledger is dropped, while it is empty, and before the format file is written."""
    state_dir = early.hosts["finished"].data_dir
    kept_tables = ("node", "report", "chunk", "report_chunk", "(SELECT command_id, result, acknowledged FROM command)")
    before = read_tables(state_dir, *kept_tables)
    assert all(before[:2])
    disk_full = mock.Mock(side_effect=OSError(errno.ENOSPC, "full"))
    disk_full.write_version = disk_full
    broken_step = "not SQL" if step == "_INSERT_ENTRY" else disk_full

    with (
        mock.patch(f"souverix.node.storage.migration.{step}", broken_step),
        pytest.raises((DiskUnwritable, StateDirUnusable)),
    ):
        StateDir.open(state_dir)
    assert check_state_format(state_dir) == 4
    StateDir.open(state_dir).close()

    assert_has_format_5(state_dir)
    assert read_tables(state_dir, *kept_tables) == before


def test_the_earlier_build_can_return_while_an_update_is_unfinished(early: EarlyFleet) -> None:
    state_dir = early.hosts["restarting"].data_dir
    with closing(StateDir.open(state_dir)) as state:
        Ledger(state.database, "restarting").add(LedgerEntry("before rollback", EntryState.RUNNING, "", True, 1, 2))

    assert check_state_format(state_dir) == 4
    assert query(state_dir, "SELECT at_most_once, action FROM command WHERE state = 'RUNNING'") == [(1, b"")] * 2
    query(state_dir, FORMAT_4_INSERT)

    with closing(StateDir.open(state_dir)) as state:
        ledger = Ledger(state.database, "restarting")
        assert [entry.is_repeatable for entry in ledger.list_entries(EntryState.RUNNING)] == [False, False]
        assert ledger.unacknowledged() == ["after rollback"]


def test_readers_leave_the_directory_unchanged(early: EarlyFleet) -> None:
    state_dir = early.hosts["finished"].data_dir
    before = read_files(state_dir)

    with mock.patch("souverix.node.status.query_key_file", return_value=None):  # It would open a socket.
        [status] = read_status(state_dir)

    assert status["ledger"] == {"running": 0, "interrupted": 0, "finished": 2, "unacknowledged": 1}
    assert check_state_format(state_dir) == 4
    assert read_files(state_dir) == before


def test_the_directory_of_a_running_agent_is_not_migrated(early: EarlyFleet) -> None:
    state_dir = early.hosts["finished"].data_dir
    before = read_files(state_dir)
    with (state_dir / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(StateDirUnusable, match="in use"):
            StateDir.open(state_dir)
    assert read_files(state_dir) == before


def test_root_does_not_migrate_the_directory_of_another_user(early: EarlyFleet) -> None:
    state_dir = early.hosts["finished"].data_dir
    if os.geteuid() == 0:
        os.chown(state_dir / "format", 1, 1)
    before = read_files(state_dir)
    with mock.patch("os.geteuid", return_value=0), pytest.raises(StateDirUnusable, match="root must not"):
        StateDir.open(state_dir)
    assert read_files(state_dir) == before
