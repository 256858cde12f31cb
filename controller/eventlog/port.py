"""The interface of the event log. The etcd and SQLite adapters implement it.

This module must not import an adapter, a store's client, or anything that does I/O.

The log is a sequence of commits without gaps, numbered from 0 and linked by hashes: the hash after a commit is
SHA-256(hash before it ‖ commit bytes). A store need not hold the whole log: commits before its start are in an archive
(`controller/eventlog/archive`).
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import NamedTuple, Protocol

MAX_COMMIT_BYTES = 1024 * 1024
"""Largest commit. By default, etcd refuses requests over 1.5 MiB; the rest is for keys and head."""

HASH_BYTES = hashlib.sha256().digest_size
NONCE_BYTES = 16
EMPTY_HASH = bytes(HASH_BYTES)
"""The hash of a log without commits."""

CommitAt = tuple[int, bytes]
"""(offset, commit bytes)"""


@dataclass(frozen=True, slots=True)
class Head:
    """The end of the log.

    `hash` is SHA-256(previous hash ‖ commit bytes) of the last commit, or 32 zero bytes if there is none. `nonce` is a
    random value, chosen when the log is created. It tells logs apart.
    """

    next_offset: int
    hash: bytes
    nonce: bytes

    def after(self, commit: bytes) -> Head:
        """Return the head after `commit` is appended here."""
        return Head(self.next_offset + 1, hash_after(self.hash, commit), self.nonce)


class Space(NamedTuple):
    """Disk usage of a store: the size of its file, and the free space within the file, in bytes."""

    file_bytes: int
    free_bytes: int
    refusal: str = ""
    """Why the store takes no writes, with the operator's next step; empty when it does."""
    quota_bytes: int | None = None
    """The file size at which the store rejects writes; None if there is no quota, or it is unknown."""
    is_quota_unknown: bool = False
    """Whether the store does not report its quota, like etcd 3.4 and 3.5."""


@dataclass(frozen=True, slots=True)
class Reclaimed:
    """The bytes that were returned to the system, and how many seconds the store did not answer meanwhile."""

    freed_bytes: int
    stalled_s: float


@dataclass(frozen=True, slots=True)
class Leadership:
    """Proof of an election. The token grows with each one, and every append is checked against it."""

    token: int


def hash_after(previous: bytes, commit: bytes) -> bytes:
    """Return the chain's hash after `commit`, given the hash before it."""
    hasher = hashlib.sha256(previous)
    hasher.update(commit)
    return hasher.digest()


class LeadershipLease(Protocol):
    """A leadership that lasts as long as it is renewed. It may be wrong after a pause, so appends check the token."""

    @property
    def leadership(self) -> Leadership:
        """The token to append with."""

    @property
    def ttl_s(self) -> int | None:
        """The time to live that the store granted, or None if the lease does not expire."""

    @property
    def valid(self) -> bool:
        """Whether the lease is still valid by this machine's monotonic clock. Once false, always false."""

    async def lost(self) -> None:
        """Wait until the lease is lost or released."""

    async def release(self) -> None:
        """Give up the leadership at once, so that another replica need not wait until the lease expires."""


class Log(Protocol):
    """One controller's event log."""

    @property
    def identity(self) -> str:
        """Identifies the store: the etcd cluster id, or the SQLite file's uuid. Known once the log is open."""

    async def exists(self) -> bool:
        """Return whether the store has this log. Creates nothing. Raises LogUnavailable, LogRefused."""

    async def open(self, fresh_nonce: bytes) -> Head:
        """Connect, check the store's version, and return the head.

        `fresh_nonce` (16 random bytes) is used only if the log does not exist yet and is created
        here. Raises LogUnavailable, LogRefused, LogCorrupt.
        """

    async def head(self) -> Head:
        """Return the head. The read is linearisable: it includes every append acknowledged before this call.

        Raises LogUnavailable.
        """

    async def append(self, leadership: Leadership, expected: Head, commit: bytes) -> Head:
        """Append one commit at `expected` in one transaction. Return the new head once the commit is durable.

        An unknown outcome is resolved here: the identical bytes are sent again under the same conditions. If these no
        longer hold, the commit at that offset is read back. Callers must therefore make each commit unique, by a commit
        id in its bytes.

        Raises Fenced, HeadMoved, CommitTooLarge, LogRefused, LogUnavailable (after all of these, nothing was written),
        and OutcomeUnknown if the outcome could not be determined in time.
        """

    async def read(self, first_offset: int, max_bytes: int) -> list[CommitAt]:
        """Return consecutive verified commits from `first_offset`, of at most `max_bytes` together.

        Returns at least one commit if there is one, however large; empty at the end of the log. Raises LogUnavailable,
        LogCorrupt.
        """

    async def hash_before(self, offset: int) -> bytes:
        """Return the chain's hash before the commit at `offset`; at the end of the log, the head's hash.

        Raises IndexError beyond the end, HashUnknown, LogUnavailable, LogCorrupt.
        """

    def follow(self, first_offset: int) -> AsyncGenerator[list[CommitAt], None]:
        """Yield every commit from `first_offset` on, once and in order, without end.

        Existing commits are read in pages first. Raises LogCorrupt and LogRefused. Outages of the store only cause a
        wait.
        """

    async def campaign(self, candidate: str, ttl_s: float) -> LeadershipLease:
        """Wait until this candidate holds the leadership. Outages only cause a wait.

        `candidate` (replica id and advertised address) is what current_leader shows to others. The store may grant a
        longer lease than `ttl_s`. Raises LogRefused.
        """

    async def current_leader(self) -> str | None:
        """Return the candidate that holds the leadership, or None. Raises LogUnavailable."""

    async def put_record(self, leadership: Leadership, name: str, record: bytes) -> None:
        """Store a small record beside the log, for the next leaders. It replaces the earlier one of this name.

        Raises Fenced and LogRefused (nothing was stored), and LogUnavailable (it may be stored).
        """

    async def get_record(self, name: str) -> bytes:
        """Return the record of this name; empty if there is none. Raises LogUnavailable."""

    async def close(self) -> None:
        """Release all resources. Leases that were not released expire by themselves."""


class StoredLog(Log, Protocol):
    """A log in one store. Its oldest commits can be dropped once they are stored elsewhere.

    `read`, `hash_before` and `follow` raise Trimmed for commits before the start.
    """

    async def create(self, head: Head) -> Head:
        """Like Log.open, but a log that does not exist yet gets this head. All commits before it are in the archive.

        A log that exists is not changed. Return its head.
        """

    async def start(self) -> Head:
        """Return offset and hash at the start of the store's part of the log. Raises LogUnavailable, LogCorrupt."""

    async def trim(self, leadership: Leadership, expected: Head, start: Head) -> None:
        """Drop all commits before `start` in one transaction, if the log starts at `expected`.

        Drop at most a few thousand commits at a time, because one transaction deletes them all. An unknown outcome is
        resolved as in append. If the log already starts at `start`, this is not an error. Raises Fenced, HeadMoved,
        LogRefused, LogUnavailable (after all of these, nothing was dropped), OutcomeUnknown.
        """

    async def reclaim(self) -> Reclaimed:
        """Return trimmed space to the system, as far as possible now. Raises LogUnavailable, LogRefused."""

    async def space(self) -> Space:
        """Return the store's disk usage; for a shared store, that of all its users.

        Raises LogUnavailable, and LogRefused if this user may not read the usage.
        """

    async def note_archived(self, replica: str, offset: int) -> None:
        """Publish that this replica has archived the log up to `offset`. Raises LogUnavailable, LogRefused."""

    async def records(self) -> dict[str, bytes]:
        """Return all records beside the log, by name. Raises LogUnavailable."""

    async def archived(self) -> dict[str, int]:
        """Return the offset up to which each replica has archived the log, as reported. Raises LogUnavailable."""
