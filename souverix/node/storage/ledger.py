"""The command ledger: a durable record of the commands that a node has received, and their results.

It implements both at-least-once and at-most-once delivery. A command is recorded before it runs, and its result is
recorded before it is sent. A redelivered command is therefore answered from the ledger instead of running again, even
after a crash.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import Final

from souverix.agent.v1 import action_pb2, nodelink_pb2
from souverix.node.clock import US_PER_S, timestamp
from souverix.node.storage.statedir import Database, Row
from souverix.state_machine import Transition, Transitions
from souverix.v1 import command_pb2

PURGE_SKEW_S = 3600
"""How long an entry is kept after its command expires, so that a backward clock jump cannot make it run twice."""

MAX_ENTRIES = 10_000
"""Maximum number of entries. A finished entry takes about 1 KB."""

MAX_UNFINISHED_COMMANDS = 64
"""Maximum number of pending or running commands. Each stores its action, which can be 256 KiB."""

INTERRUPTED = "interrupted: the agent stopped while the command was running, and at-most-once commands are not retried"


class EntryState(StrEnum):
    """The state of a command on this node."""

    PENDING = "PENDING"
    RUNNING = "RUNNING"
    FINISHED = "FINISHED"


class LedgerTrigger(Enum):
    """The events that change a command's state."""

    START = auto()
    FINISH = auto()
    REQUEUE = auto()


TRANSITIONS: Final[Transitions[EntryState, LedgerTrigger]] = {
    (EntryState.PENDING, LedgerTrigger.START): Transition(
        EntryState.RUNNING, "the command is next in the queue and is about to run"
    ),
    (EntryState.PENDING, LedgerTrigger.FINISH): Transition(
        EntryState.FINISHED, "the command was rejected, expired or was cancelled before it ran"
    ),
    (EntryState.RUNNING, LedgerTrigger.FINISH): Transition(
        EntryState.FINISHED, "the command completed, or was interrupted and must not run again"
    ),
    (EntryState.RUNNING, LedgerTrigger.REQUEUE): Transition(
        EntryState.PENDING, "the command was interrupted and is safe to run again"
    ),
}
"""The transition table. FINISHED is a terminal state."""


@dataclass(frozen=True, slots=True)
class LedgerEntry:
    """A pending or running command. Times are microseconds since the Unix epoch on the agent's clock."""

    command_id: str
    at_most_once: bool
    action: action_pb2.ResolvedAction
    receive_us: int
    expire_us: int


class Ledger:
    """One node's command ledger. Every method raises StateUnavailable on a disk error."""

    def __init__(self, database: Database, node: str, max_entries: int = MAX_ENTRIES) -> None:
        self._database = database
        self._node = node
        self._max_entries = max_entries

    def has_command(self, command_id: str) -> bool:
        """Returns whether the command is already recorded."""
        return self._row(command_id) is not None

    def has_capacity(self, now_us: int) -> bool:
        """Returns whether another command can be recorded, after purging expired entries if the ledger is full."""
        count = self._database.query_int("SELECT COUNT(*) FROM command WHERE node = ?", self._node)
        return count < self._max_entries or self.purge(now_us, acknowledged_only=False) > 0

    def count_unfinished(self) -> int:
        """Returns the number of pending or running commands."""
        return self._database.query_int(
            "SELECT COUNT(*) FROM command WHERE node = ? AND state <> 'FINISHED'", self._node
        )

    def record(self, frame: nodelink_pb2.CommandFrame, receive_us: int, expire_us: int) -> None:
        """Durably records a pending command."""
        self._database.write(
            "INSERT INTO command (node, command_id, state, at_most_once, action, receive_us, expire_us) "
            "VALUES (?, ?, 'PENDING', ?, ?, ?, ?)",
            self._node,
            frame.command_id,
            frame.semantics == command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE,
            frame.action.SerializeToString(),
            receive_us,
            expire_us,
        )

    def next_pending(self) -> LedgerEntry | None:
        """Returns the oldest pending command, or None."""
        return next(iter(self._entries(EntryState.PENDING, 1)), None)

    def list_running(self) -> list[LedgerEntry]:
        """Returns the commands recorded as running. After a restart, these are the interrupted commands."""
        return self._entries(EntryState.RUNNING, MAX_UNFINISHED_COMMANDS)

    def _entries(self, state: EntryState, limit: int) -> list[LedgerEntry]:
        rows = self._database.rows(
            "SELECT * FROM command WHERE node = ? AND state = ? ORDER BY entry LIMIT ?", self._node, state, limit
        )
        return [
            LedgerEntry(
                row["command_id"],
                bool(row["at_most_once"]),
                action_pb2.ResolvedAction.FromString(row["action"]),
                row["receive_us"],
                row["expire_us"],
            )
            for row in rows
        ]

    def mark_running(self, command_id: str) -> bool:
        """Durably marks a command as running. Returns False if it is no longer pending."""
        return self._transition(command_id, EntryState.PENDING, LedgerTrigger.START)

    def requeue(self, command_id: str) -> bool:
        """Returns an interrupted command to the pending state."""
        return self._transition(command_id, EntryState.RUNNING, LedgerTrigger.REQUEUE)

    def finish(self, from_state: EntryState, result: nodelink_pb2.CommandResult) -> bool:
        """Durably records a command's result. Returns False if the command is not in the state `from_state`."""
        columns = {"result": result.SerializeToString(), "action": None}
        return self._transition(result.command_id, from_state, LedgerTrigger.FINISH, **columns)

    def _transition(self, command_id: str, from_state: EntryState, trigger: LedgerTrigger, **columns: object) -> bool:
        if (from_state, trigger) not in TRANSITIONS:
            raise ValueError(f"no transition from {from_state} on {trigger.name}")
        assignments = "".join(f", {column} = ?" for column in columns)
        changed_row_count = self._database.write(
            f"UPDATE command SET state = ?{assignments} WHERE node = ? AND command_id = ? AND state = ?",  # noqa: S608
            TRANSITIONS[from_state, trigger].to,
            *columns.values(),
            self._node,
            command_id,
            from_state,
        )
        return changed_row_count == 1

    def result(self, command_id: str) -> nodelink_pb2.CommandResult | None:
        """Returns the recorded result, or None if there is none yet."""
        row = self._row(command_id)
        if row is None or row["result"] is None:
            return None
        return nodelink_pb2.CommandResult.FromString(row["result"])

    def unacknowledged(self) -> list[str]:
        """Returns the IDs of commands with unacknowledged results, in arrival order."""
        rows = self._database.rows(
            "SELECT command_id FROM command WHERE node = ? AND state = 'FINISHED' AND acknowledged = 0 ORDER BY entry",
            self._node,
        )
        return [row["command_id"] for row in rows]

    def list_outstanding_ids(self) -> list[str]:
        """Returns the IDs of the newest unfinished or unacknowledged commands, up to `MAX_UNFINISHED_COMMANDS`."""
        rows = self._database.rows(
            "SELECT command_id FROM command WHERE node = ? AND acknowledged = 0 ORDER BY entry DESC LIMIT ?",
            self._node,
            MAX_UNFINISHED_COMMANDS,
        )
        return [row["command_id"] for row in rows]

    def acknowledge(self, command_id: str) -> None:
        """Marks a result as acknowledged. The entry is kept for deduplication until it is purged."""
        self._database.write(
            "UPDATE command SET acknowledged = 1 WHERE node = ? AND command_id = ? AND state = 'FINISHED'",
            self._node,
            command_id,
        )

    def purge(self, now_us: int, *, acknowledged_only: bool = True) -> int:
        """Deletes finished entries that expired more than PURGE_SKEW_S ago, and returns their count.

        A later redelivery does not run, because the command has expired. Unacknowledged results are deleted only if
        `acknowledged_only` is false.
        """
        return self._database.write(
            "DELETE FROM command WHERE node = ? AND state = 'FINISHED' AND expire_us < ? AND acknowledged >= ?",
            self._node,
            now_us - PURGE_SKEW_S * US_PER_S,
            int(acknowledged_only),
        )

    def _row(self, command_id: str) -> Row | None:
        return self._database.row("SELECT * FROM command WHERE node = ? AND command_id = ?", self._node, command_id)


def build_result(
    command_id: str, state: command_pb2.DeliveryState, now_us: int, error_message: str = ""
) -> nodelink_pb2.CommandResult:
    """Builds a command result that has no output.

    Args:
        command_id: The command that the result belongs to.
        state: The final delivery state.
        now_us: The completion time, in microseconds since the Unix epoch.
        error_message: Why the command did not succeed, if applicable.
    """
    return nodelink_pb2.CommandResult(
        command_id=command_id, state=state, error_message=error_message, time=timestamp(now_us)
    )
