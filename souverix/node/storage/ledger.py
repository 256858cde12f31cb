"""The command ledger: a durable record of the commands that a node has started or declined, and their results.

A start is recorded before the command runs, and a result is recorded before it is sent. A redelivered command is
therefore answered from the ledger instead of running again, even after a crash. The ledger is not a queue: it does not
store actions, so nothing can start from it.
"""

from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import Final

from souverix.agent.v1 import nodelink_pb2
from souverix.node.clock import US_PER_S
from souverix.node.errors import DiskUnwritable
from souverix.node.storage.statedir import Database, Row
from souverix.state_machine import Transition, Transitions

PURGE_SKEW_S = 3600
"""How long an entry is kept after its command expires, to allow for small corrections of the wall clock."""

MIN_ENTRIES = 256
"""How many of the newest entries are always kept. A restored controller can resend a finished command, and a large step
of the wall clock must not make the agent forget it."""

MAX_ENTRIES = 10_000
"""Maximum number of entries. A finished entry takes about 1 KB."""

MAX_HELD_COMMANDS = 64
"""Maximum number of command IDs in a hello."""


class EntryState(StrEnum):
    """The state of a command on this node."""

    RUNNING = "RUNNING"
    INTERRUPTED = "INTERRUPTED"
    FINISHED = "FINISHED"


class LedgerTrigger(Enum):
    """The events that change a command's state."""

    INTERRUPT = auto()
    REPEAT = auto()
    FINISH = auto()


TRANSITIONS: Final[Transitions[EntryState, LedgerTrigger]] = {
    (EntryState.RUNNING, LedgerTrigger.FINISH): Transition(
        EntryState.FINISHED, "the command ended, or was interrupted and must not run again"
    ),
    (EntryState.RUNNING, LedgerTrigger.INTERRUPT): Transition(
        EntryState.INTERRUPTED, "the first run of an at-least-once command was interrupted"
    ),
    (EntryState.INTERRUPTED, LedgerTrigger.REPEAT): Transition(
        EntryState.RUNNING, "the controller sent the command again"
    ),
    (EntryState.INTERRUPTED, LedgerTrigger.FINISH): Transition(
        EntryState.FINISHED, "the command is not repeated, for example because it was cancelled or has expired"
    ),
}
"""The transition table. FINISHED is a terminal state, and the first state of a command that is declined."""


@dataclass(frozen=True, slots=True)
class LedgerEntry:
    """A recorded command. Times are microseconds since the Unix epoch on the agent's clock."""

    command_id: str
    state: EntryState
    #: The component that the command restarts, or an empty string.
    component: str
    #: Whether the command may run again if it is interrupted.
    is_repeatable: bool
    receive_us: int
    #: Used only to purge the entry.
    expire_us: int
    #: None while RUNNING. While INTERRUPTED, the result that applies unless the command is repeated.
    result: nodelink_pb2.CommandResult | None = None


class Ledger:
    """One node's command ledger. Every method raises StateUnavailable on a disk error, and writes durably."""

    def __init__(
        self, database: Database, node: str, min_entries: int = MIN_ENTRIES, max_entries: int = MAX_ENTRIES
    ) -> None:
        self._database = database
        self._node = node
        self._min_entries = min_entries
        self._max_entries = max_entries

    def find(self, command_id: str) -> LedgerEntry | None:
        """Returns a command's entry, or None if there is none."""
        row = self._database.row("SELECT * FROM command WHERE node = ? AND command_id = ?", self._node, command_id)
        return None if row is None else _read_entry(row)

    def list_entries(self, state: EntryState) -> list[LedgerEntry]:
        """Returns the entries in a state, oldest first."""
        rows = self._database.rows(
            "SELECT * FROM command WHERE node = ? AND state = ? ORDER BY entry", self._node, state
        )
        return [_read_entry(row) for row in rows]

    def add(self, entry: LedgerEntry) -> None:
        """Records a new command, after purging old entries. Raises DiskUnwritable if the ledger is full."""
        self.purge(entry.receive_us)
        count = self._database.query_int("SELECT COUNT(*) FROM command WHERE node = ?", self._node)
        if count >= self._max_entries and not self.purge(entry.receive_us, acknowledged_only=False):
            raise DiskUnwritable("the command ledger is full of unexpired commands")
        self._database.write(
            "INSERT INTO command (node, command_id, state, component, is_repeatable, receive_us, expire_us, result) "
            "VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
            self._node,
            entry.command_id,
            entry.state,
            entry.component,
            entry.is_repeatable,
            entry.receive_us,
            entry.expire_us,
            None if entry.result is None else entry.result.SerializeToString(),
        )

    def interrupt(self, entry: LedgerEntry, result: nodelink_pb2.CommandResult) -> None:
        """Records that a running command was interrupted. `result` is final unless the command is repeatable."""
        trigger = LedgerTrigger.INTERRUPT if entry.is_repeatable else LedgerTrigger.FINISH
        self._transition(entry, trigger, result=result.SerializeToString())

    def repeat(self, entry: LedgerEntry) -> None:
        """Records the second and last start of an interrupted command."""
        self._transition(entry, LedgerTrigger.REPEAT, is_repeatable=False, result=None)

    def finish(self, entry: LedgerEntry, result: nodelink_pb2.CommandResult) -> None:
        """Records the result of a running or interrupted command."""
        self._transition(entry, LedgerTrigger.FINISH, result=result.SerializeToString())

    def forbid_repeat(self, command_id: str) -> None:
        """Records that a running command must not run again if it is interrupted."""
        self._database.write(
            "UPDATE command SET is_repeatable = 0 WHERE node = ? AND command_id = ?", self._node, command_id
        )

    def _transition(self, entry: LedgerEntry, trigger: LedgerTrigger, **columns: object) -> None:
        if (entry.state, trigger) not in TRANSITIONS:
            raise ValueError(f"no transition from {entry.state} on {trigger.name}")
        assignments = "".join(f", {column} = ?" for column in columns)
        self._database.write(
            f"UPDATE command SET state = ?{assignments} WHERE node = ? AND command_id = ? AND state = ?",  # noqa: S608
            TRANSITIONS[entry.state, trigger].to,
            *columns.values(),
            self._node,
            entry.command_id,
            entry.state,
        )

    def unacknowledged(self) -> list[str]:
        """Returns the IDs of the finished commands with unacknowledged results, oldest first."""
        rows = self._database.rows(
            "SELECT command_id FROM command WHERE node = ? AND state = 'FINISHED' AND acknowledged = 0 ORDER BY entry",
            self._node,
        )
        return [row["command_id"] for row in rows]

    def list_outstanding_ids(self) -> list[str]:
        """Returns the IDs of the newest unfinished or unacknowledged commands, up to `MAX_HELD_COMMANDS`."""
        rows = self._database.rows(
            "SELECT command_id FROM command WHERE node = ? AND acknowledged = 0 ORDER BY entry DESC LIMIT ?",
            self._node,
            MAX_HELD_COMMANDS,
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

        A later redelivery does not run, because the command has expired. The newest `min_entries` entries are kept.
        Unacknowledged results are deleted only if `acknowledged_only` is false.
        """
        return self._database.write(
            "DELETE FROM command WHERE node = ? AND state = 'FINISHED' AND expire_us < ? AND acknowledged >= ? "
            "AND entry <= (SELECT entry FROM command WHERE node = ? ORDER BY entry DESC LIMIT 1 OFFSET ?)",
            self._node,
            now_us - PURGE_SKEW_S * US_PER_S,
            int(acknowledged_only),
            self._node,
            self._min_entries,
        )


def _read_entry(row: Row) -> LedgerEntry:
    return LedgerEntry(
        row["command_id"],
        EntryState(row["state"]),
        row["component"],
        bool(row["is_repeatable"]),
        row["receive_us"],
        row["expire_us"],
        None if row["result"] is None else nodelink_pb2.CommandResult.FromString(row["result"]),
    )
