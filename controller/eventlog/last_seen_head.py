"""Detects whether the log was rolled back or replaced since this replica last used it.

A small local file records the store identity and the last log head that this replica saw.
"""

import enum
import json
from dataclasses import dataclass
from pathlib import Path

from controller.eventlog.errors import HashUnknown, LogCorrupt
from controller.eventlog.port import HASH_BYTES, NONCE_BYTES, Head, Log
from souverix.files import write_durably


@dataclass(frozen=True, slots=True)
class LastSeenHead:
    """The last head that this replica saw, and the identity of its store."""

    identity: str
    head: Head
    #: This replica's most recent fencing token since the last restore, or 0.
    fencing_token: int = 0

    @property
    def log_id(self) -> str:
        """A short log ID for display. It is preserved by a restore."""
        return self.head.nonce[:4].hex()


class Continuity(enum.Enum):
    """The result of comparing a log with the last seen head."""

    SAME = enum.auto()
    """The log still contains every commit that the replica has seen."""
    REWOUND = enum.auto()
    """The log was rolled back: the last seen commits are missing or different."""
    OTHER_LOG = enum.auto()
    """The store is different, or the log was recreated."""


async def contains_history(log: Log, head: Head, earlier_head: Head) -> bool:
    """Return whether the log still contains every commit up to `earlier_head`. `head` is the log's current head.

    Raises LogUnavailable, LogCorrupt.
    """
    if head.nonce != earlier_head.nonce or head.next_offset <= earlier_head.next_offset:
        return head == earlier_head
    try:
        return await log.hash_before(earlier_head.next_offset) == earlier_head.hash
    except IndexError:
        return False  # The log was rolled back after its head was read.
    except HashUnknown:
        return True  # `earlier_head` is older than the retained history.


async def check_continuity(last_seen: LastSeenHead, log: Log) -> Continuity:
    """Compare an open log with the last head that this replica recorded. Raises LogUnavailable, LogCorrupt."""
    head = await log.head()
    if last_seen.head.nonce != head.nonce:
        return Continuity.OTHER_LOG
    if not await contains_history(log, head, last_seen.head):
        return Continuity.REWOUND
    return Continuity.SAME if last_seen.identity == log.identity else Continuity.OTHER_LOG


async def is_log_lost(last_seen: LastSeenHead, log: Log) -> bool:
    """Return whether the log recorded in the last seen head file is now missing, empty, or replaced by a different log.

    This never creates the log, because an empty log would block a restore. Raises LogUnavailable, LogRequestRejected,
    LogCorrupt.
    """
    if not last_seen.head.next_offset:
        return False
    if not await log.exists():
        return True
    head = await log.open(last_seen.head.nonce)
    return head.nonce != last_seen.head.nonce or not head.next_offset


class LastSeenHeadFile:
    """The last seen head file on the local disk. All methods block."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def load(self) -> LastSeenHead | None:
        """Return the stored last seen head; None if there is none. Raises LogCorrupt if it is unreadable."""
        try:
            text = self._path.read_text()
        except FileNotFoundError:
            return None
        try:
            fields = json.loads(text)
            head = Head(
                next_offset=int(fields["next_offset"]),
                hash=bytes.fromhex(fields["hash"]),
                nonce=bytes.fromhex(fields["nonce"]),
            )
            if len(head.hash) != HASH_BYTES or len(head.nonce) != NONCE_BYTES:
                raise ValueError("invalid hash or nonce length")
            return LastSeenHead(str(fields["identity"]), head, int(fields.get("fencing_token", 0)))
        except (ValueError, KeyError, TypeError) as error:
            raise LogCorrupt(
                f"failed to parse {self._path} ({error}); if you are sure that the log is intact, "
                "delete this file to accept the log in its current state"
            ) from error

    def store(self, last_seen: LastSeenHead) -> None:
        """Replace the last seen head file atomically and durably. Raises OSError."""
        fields = {
            "identity": last_seen.identity,
            "nonce": last_seen.head.nonce.hex(),
            "next_offset": last_seen.head.next_offset,
            "hash": last_seen.head.hash.hex(),
            "fencing_token": last_seen.fencing_token,
        }
        self._path.parent.mkdir(parents=True, exist_ok=True)
        write_durably(self._path, json.dumps(fields).encode())

    def remove(self) -> None:
        """Delete the last seen head file. Raises OSError."""
        self._path.unlink(missing_ok=True)
