"""Migrates a state directory from format 4 to format 5. They differ only in how they record commands.

Invariant: no command that format 4 has recorded starts afterwards. The ledger of format 4 was also a queue, so each
unfinished command gets the outcome that its entry proves:

    running                  FAILED as interrupted, without a repeat (see `Commands.recover`)
    queued, at-most-once     REJECTED, because it never started
    queued, at-least-once    INDETERMINATE, because an interrupted command returned to the queue without a trace

The ledger is rewritten in one transaction, and the format file is replaced last. After a crash, the directory therefore
still has format 4, and the next start repeats the migration.

An agent that updates itself can be rolled back to a build that rejects format 5. While any update is unfinished, the
directory therefore keeps format 4, with a ledger that both builds can use. A later start completes the migration.
"""

import json
import sqlite3
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from souverix.agent.v1 import action_pb2, nodelink_pb2
from souverix.command_reasons import NO_RECORD, NOT_STARTED
from souverix.files import write_durably
from souverix.node.clock import timestamp
from souverix.node.storage.state_format import STATE_FORMAT
from souverix.v1 import command_pb2

#: Has the columns of both formats. The defaults keep each build from repeating a command that the other has started.
_SHARED_LEDGER_SCHEMA = """
CREATE TABLE command (
    entry         INTEGER PRIMARY KEY AUTOINCREMENT,
    node          TEXT NOT NULL,
    command_id    TEXT NOT NULL,
    state         TEXT NOT NULL,
    component     TEXT NOT NULL DEFAULT '',
    is_repeatable INTEGER NOT NULL DEFAULT 0,
    at_most_once  INTEGER NOT NULL DEFAULT 1,
    action        BLOB DEFAULT x'',
    receive_us    INTEGER NOT NULL,
    expire_us     INTEGER NOT NULL,
    result        BLOB,
    acknowledged  INTEGER NOT NULL DEFAULT 0,
    UNIQUE (node, command_id)
);
CREATE INDEX command_by_state ON command (node, state, acknowledged);
"""

_INSERT_ENTRY = """
INSERT INTO command
    (entry, node, command_id, state, component, is_repeatable, receive_us, expire_us, result, acknowledged)
VALUES (:entry, :node, :command_id, :state, :component, 0, :receive_us, :expire_us, :result, :acknowledged)
"""


def migrate_state_dir(path: Path, ledger_schema: str) -> None:
    """Migrates a directory that has format 4. The caller must hold its lock. Raises sqlite3.Error or OSError.

    `ledger_schema` is the SQL script that creates the ledger of format 5.
    """
    # An unlocked file tells the updater service that no command waits for its target any more.
    for directory in path.glob("components/*/"):
        write_durably(directory / "restart.lock", b"", private=True)
    if _has_unfinished_update(path):
        _rewrite_ledger(path, _SHARED_LEDGER_SCHEMA)
    else:
        _rewrite_ledger(path, ledger_schema)
        STATE_FORMAT.write_version(path)


def _has_unfinished_update(path: Path) -> bool:
    for file in path.glob("components/*/record.json"):
        # The updater service cannot roll back from a corrupt record either.
        with suppress(ValueError, AttributeError):
            record = json.loads(file.read_bytes())
            if record.get("update") or record.get("soaking"):
                return True
    return False


def _rewrite_ledger(path: Path, schema: str) -> None:
    with closing(sqlite3.connect(path / "agent.db", autocommit=True)) as connection:
        connection.row_factory = sqlite3.Row
        connection.executescript("PRAGMA synchronous = FULL; BEGIN IMMEDIATE;")
        entries = [_convert_entry(dict(row)) for row in connection.execute("SELECT * FROM command")]
        connection.executescript(f"DROP TABLE command; {schema}")
        connection.executemany(_INSERT_ENTRY, entries)
        connection.execute("COMMIT")


def _convert_entry(entry: dict[str, Any]) -> dict[str, Any]:
    """Returns the columns of format 5 for an entry that either build has written."""
    action = action_pb2.ResolvedAction.FromString(entry.get("action") or b"")
    result = _build_queued_result(entry).SerializeToString() if entry["state"] == "PENDING" else entry["result"]
    return entry | {
        "state": "RUNNING" if result is None else "FINISHED",
        "component": entry.get("component") or action.restart.component,
        "result": result,
    }


def _build_queued_result(entry: dict[str, Any]) -> nodelink_pb2.CommandResult:
    result = nodelink_pb2.CommandResult(command_id=entry["command_id"], time=timestamp(time.time_ns() // 1000))
    result.error_message = "the agent was upgraded while the command was queued"
    if entry["at_most_once"]:
        result.state, result.reason = command_pb2.DELIVERY_STATE_REJECTED, NOT_STARTED
    else:
        result.state, result.reason = command_pb2.DELIVERY_STATE_INDETERMINATE, NO_RECORD
        result.error_message += ", and has no record of whether an earlier attempt had started"
    return result
