"""Detects whether a log is still the one that this replica knows.

The witness is a small file on the local disk. It records which log this replica saw last, where it ended, and its hash
there.
"""

from __future__ import annotations

import enum
import json
from dataclasses import dataclass
from pathlib import Path

from controller.eventlog.errors import HashUnknown, LogCorrupt
from controller.eventlog.port import HASH_BYTES, NONCE_BYTES, Head, Log
from souverix.trust.durable_files import write_durably


@dataclass(frozen=True, slots=True)
class Witness:
    """The last head that this replica saw, and the identity of its store."""

    identity: str
    head: Head
    #: The token of this replica's latest leadership since the last restore, or 0.
    fencing_token: int = 0

    @property
    def log_id(self) -> str:
        """A short name of the log, for people. A restore keeps it."""
        return self.head.nonce[:4].hex()


class Continuity(enum.Enum):
    """How a log relates to what the witness saw."""

    SAME = enum.auto()
    """Everything that the witness saw is still there."""
    REWOUND = enum.auto()
    """The same log, but its last known commits are missing or different: it was set back."""
    OTHER_LOG = enum.auto()
    """Another store, or a newly created log."""


async def continues(log: Log, head: Head, seen: Head) -> bool:
    """Return whether the log, whose head was just read, contains the history that ends at `seen`.

    Raises LogUnavailable, LogCorrupt.
    """
    if head.nonce != seen.nonce or head.next_offset <= seen.next_offset:
        return head == seen
    try:
        return await log.hash_before(seen.next_offset) == seen.hash
    except IndexError:
        return False  # The log was rolled back after its head was read.
    except HashUnknown:
        return True  # `seen` is older than the retained history.


async def check_continuity(witness: Witness, log: Log) -> Continuity:
    """Compare an opened log with the witness. Raises LogUnavailable, LogCorrupt."""
    head = await log.head()
    if witness.head.nonce != head.nonce:
        return Continuity.OTHER_LOG
    if not await continues(log, head, witness.head):
        return Continuity.REWOUND
    return Continuity.SAME if witness.identity == log.identity else Continuity.OTHER_LOG


async def is_lost(witness: Witness, log: Log) -> bool:
    """Whether the store has none of the commits that the witness saw. Raises LogUnavailable, LogRefused, LogCorrupt.

    No log is created: an empty one would be in the way of a restore.
    """
    if not witness.head.next_offset:
        return False
    if not await log.exists():
        return True
    head = await log.open(witness.head.nonce)
    return head.nonce != witness.head.nonce or not head.next_offset


class WitnessFile:
    """The witness file on the local disk. Its methods block for an fsync."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def load(self) -> Witness | None:
        """Return the stored witness; None if there is none. Raises LogCorrupt if it is unreadable."""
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
                raise ValueError("hash or nonce has a wrong length")
            return Witness(str(fields["identity"]), head, int(fields.get("fencing_token", 0)))
        except (ValueError, KeyError, TypeError) as error:
            raise LogCorrupt(
                f"{self._path} is unreadable ({error}); "
                "if the log is known to be sound, remove this file to trust the log as it is"
            ) from error

    def store(self, witness: Witness) -> None:
        """Replace the witness atomically: after a crash, the file holds the old or the new one. Raises OSError."""
        fields = {
            "identity": witness.identity,
            "nonce": witness.head.nonce.hex(),
            "next_offset": witness.head.next_offset,
            "hash": witness.head.hash.hex(),
            "fencing_token": witness.fencing_token,
        }
        self._path.parent.mkdir(parents=True, exist_ok=True)
        write_durably(self._path, json.dumps(fields).encode())

    def remove(self) -> None:
        """Forget the witness. Raises OSError."""
        self._path.unlink(missing_ok=True)
