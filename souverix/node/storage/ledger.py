"""The ledger: the commands that reached the node, and the result of each.

It makes both delivery semantics possible. A command is recorded before it runs, and its result before it is sent. So a
repeated command is answered from the ledger and never runs twice, even after a crash.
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
"""How long an entry is kept after its command has expired, so that no command runs twice if the clock is set back."""

MAX_ENTRIES = 10_000
"""Most entries; each takes about 1 KB once it is finished."""

MAX_OPEN = 64
"""Most commands that wait or run. Each keeps its action, which may be 256 KiB."""

INTERRUPTED = "interrupted: the agent stopped while the command ran, and it may run at most once"


class EntryState(StrEnum):
    """The state of a command at this node."""

    PENDING = "PENDING"
    BEGUN = "BEGUN"
    FINISHED = "FINISHED"


class Trigger(Enum):
    """What happens to a command."""

    BEGIN = auto()
    FINISH = auto()
    PUT_BACK = auto()


TRANSITIONS: Final[Transitions[EntryState, Trigger]] = {
    (EntryState.PENDING, Trigger.BEGIN): Transition(
        EntryState.BEGUN, "its turn came, which is recorded before it runs"
    ),
    (EntryState.PENDING, Trigger.FINISH): Transition(
        EntryState.FINISHED, "refused, expired or cancelled before it ran"
    ),
    (EntryState.BEGUN, Trigger.FINISH): Transition(
        EntryState.FINISHED, "it ran, or was interrupted and must not run again"
    ),
    (EntryState.BEGUN, Trigger.PUT_BACK): Transition(
        EntryState.PENDING, "interrupted, and running it again does no harm"
    ),
}
"""All transitions, with their reasons. FINISHED is final."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A command that waits or runs. Times are microseconds since 1970 by the agent's clock."""

    command_id: str
    at_most_once: bool
    action: action_pb2.ResolvedAction
    receive_us: int
    expire_us: int


class Ledger:
    """One node's ledger. Every method raises StateUnavailable if the disk refuses."""

    def __init__(self, database: Database, node: str, max_entries: int = MAX_ENTRIES) -> None:
        self._database = database
        self._node = node
        self._max_entries = max_entries

    def knows(self, command_id: str) -> bool:
        """Whether this command was recorded before."""
        return self._row(command_id) is not None

    def has_room(self, now_us: int) -> bool:
        """Whether one more command can be recorded. Deletes expired entries to make room."""
        count = self._database.number("SELECT COUNT(*) FROM command WHERE node = ?", self._node)
        return count < self._max_entries or self.purge(now_us, acknowledged_only=False) > 0

    def open_commands(self) -> int:
        """The number of commands that wait or run."""
        return self._database.number(
            "SELECT COUNT(*) FROM command WHERE node = ? AND state <> 'FINISHED'", self._node
        )

    def record(self, frame: nodelink_pb2.CommandFrame, receive_us: int, expire_us: int) -> None:
        """Record a waiting command; durable on return."""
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

    def next_pending(self) -> Entry | None:
        """The command that has waited longest, or None."""
        return next(iter(self._entries(EntryState.PENDING, 1)), None)

    def begun(self) -> list[Entry]:
        """Commands recorded as running. After a restart, these are the interrupted ones."""
        return self._entries(EntryState.BEGUN, MAX_OPEN)

    def _entries(self, state: EntryState, limit: int) -> list[Entry]:
        rows = self._database.rows(
            "SELECT * FROM command WHERE node = ? AND state = ? ORDER BY entry LIMIT ?",
            self._node,
            state,
            limit,
        )
        return [
            Entry(
                row["command_id"],
                bool(row["at_most_once"]),
                action_pb2.ResolvedAction.FromString(row["action"]),
                row["receive_us"],
                row["expire_us"],
            )
            for row in rows
        ]

    def begin(self, command_id: str) -> bool:
        """Record that the command runs now; durable on return. Returns False if it no longer waits."""
        return self._transition(command_id, EntryState.PENDING, Trigger.BEGIN)

    def requeue(self, command_id: str) -> bool:
        """Let an interrupted command wait again."""
        return self._transition(command_id, EntryState.BEGUN, Trigger.PUT_BACK)

    def finish(self, before: EntryState, result: nodelink_pb2.CommandResult) -> bool:
        """Record the result of a command; durable on return. Returns False if its state is not `before`."""
        columns = {"result": result.SerializeToString(), "action": None}
        return self._transition(result.command_id, before, Trigger.FINISH, **columns)

    def _transition(
        self, command_id: str, before: EntryState, trigger: Trigger, **columns: object
    ) -> bool:
        if (before, trigger) not in TRANSITIONS:
            raise ValueError(f"no transition from {before} by {trigger.name}")
        changes = "".join(f", {column} = ?" for column in columns)
        changed = self._database.write(
            f"UPDATE command SET state = ?{changes} WHERE node = ? AND command_id = ? AND state = ?",  # noqa: S608
            TRANSITIONS[before, trigger].to,
            *columns.values(),
            self._node,
            command_id,
            before,
        )
        return changed == 1

    def result(self, command_id: str) -> nodelink_pb2.CommandResult | None:
        """The recorded result, or None if there is none yet."""
        row = self._row(command_id)
        if row is None or row["result"] is None:
            return None
        return nodelink_pb2.CommandResult.FromString(row["result"])

    def unacknowledged(self) -> list[str]:
        """Ids of commands whose result the controller has not acknowledged, in the order of arrival."""
        rows = self._database.rows(
            "SELECT command_id FROM command WHERE node = ? AND state = 'FINISHED' AND acknowledged = 0 ORDER BY entry",
            self._node,
        )
        return [row["command_id"] for row in rows]

    def held(self) -> list[str]:
        """Ids of the newest commands that wait, run or have an unacknowledged result: at most MAX_OPEN."""
        rows = self._database.rows(
            "SELECT command_id FROM command WHERE node = ? AND acknowledged = 0 ORDER BY entry DESC LIMIT ?",
            self._node,
            MAX_OPEN,
        )
        return [row["command_id"] for row in rows]

    def acknowledge(self, command_id: str) -> None:
        """Record that the controller has the result. The entry is kept to detect repeats, until it is purged."""
        self._database.write(
            "UPDATE command SET acknowledged = 1 WHERE node = ? AND command_id = ? AND state = 'FINISHED'",
            self._node,
            command_id,
        )

    def purge(self, now_us: int, *, acknowledged_only: bool = True) -> int:
        """Delete finished entries whose expiry is more than PURGE_SKEW_S ago. Returns how many.

        A later repeat does not run either, because it has expired. Results that the controller does not have are kept
        longer, unless room is needed.
        """
        return self._database.write(
            "DELETE FROM command WHERE node = ? AND state = 'FINISHED' AND expire_us < ? AND acknowledged >= ?",
            self._node,
            now_us - PURGE_SKEW_S * US_PER_S,
            int(acknowledged_only),
        )

    def _row(self, command_id: str) -> Row | None:
        return self._database.row(
            "SELECT * FROM command WHERE node = ? AND command_id = ?", self._node, command_id
        )


def outcome(
    command_id: str, state: command_pb2.DeliveryState, now_us: int, error_message: str = ""
) -> nodelink_pb2.CommandResult:
    """A result without output."""
    return nodelink_pb2.CommandResult(
        command_id=command_id, state=state, error_message=error_message, time=timestamp(now_us)
    )
