"""The event log interface, which the etcd and SQLite adapters implement.

A log is a contiguous sequence of commits, numbered from 0 and linked by a hash chain: the hash after a commit is
SHA-256(previous hash ‖ commit bytes). A store does not have to contain the whole log. Commits before its start offset
are in the archive (`controller/eventlog/archive`).

This module must not import an adapter, a store client, or anything that performs I/O.
"""

import hashlib
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import NamedTuple, Protocol

MAX_COMMIT_BYTES = 1024 * 1024
"""Maximum commit size. etcd's default request limit is 1.5 MiB, which leaves headroom for the keys and the head."""

HASH_BYTES = hashlib.sha256().digest_size
NONCE_BYTES = 16
EMPTY_HASH = bytes(HASH_BYTES)
"""The chain hash of an empty log."""

CommitAt = tuple[int, bytes]
"""(offset, commit bytes)"""


@dataclass(frozen=True, slots=True)
class Head:
    """The position after the last commit of a log.

    `hash` is SHA-256(previous hash ‖ commit bytes) for the last commit, or 32 zero bytes for an empty log. `nonce` is a
    random value that is chosen when the log is created and uniquely identifies it.
    """

    next_offset: int
    hash: bytes
    nonce: bytes

    def after(self, commit: bytes) -> Head:
        """Return the new head that results from appending `commit`."""
        return Head(self.next_offset + 1, hash_after(self.hash, commit), self.nonce)


class StoreUsage(NamedTuple):
    """Disk usage of a store: the size of its file, and the free space within the file, in bytes."""

    file_bytes: int
    free_bytes: int
    unwritable_reason: str = ""
    """Why the store rejects writes and how to fix it, or empty if the store is writable."""
    quota_bytes: int | None = None
    """The file size at which the store rejects writes; None if there is no quota, or it is unknown."""
    is_quota_unknown: bool = False
    """Whether the store does not report its quota, like etcd 3.4 and 3.5."""


@dataclass(frozen=True, slots=True)
class ReclaimResult:
    """The disk space that was freed, and how long the store was blocked while freeing it."""

    freed_bytes: int
    stalled_s: float


@dataclass(frozen=True, slots=True)
class Leadership:
    """A fencing token. It increases with every election and is checked on every append."""

    token: int


def hash_after(previous_hash: bytes, commit: bytes) -> bytes:
    """Return the chain's hash after `commit`, given the hash before it."""
    hasher = hashlib.sha256(previous_hash)
    hasher.update(commit)
    return hasher.digest()


class LeadershipLease(Protocol):
    """A leader lease. Its local state can be stale after a process pause, so appends also check the fencing token."""

    @property
    def leadership(self) -> Leadership:
        """The fencing token to pass to writes."""

    @property
    def ttl_s(self) -> int | None:
        """The time to live that the store granted, or None if the lease does not expire."""

    @property
    def age_s(self) -> float:
        """Seconds since the store last confirmed the lease, or 0 if the lease does not expire."""

    @property
    def valid(self) -> bool:
        """Whether the lease is still valid according to the local clock. A lost lease never becomes valid again."""

    async def lost(self) -> None:
        """Wait until the lease is lost or released."""

    async def release(self) -> None:
        """Resign immediately, so that a standby does not have to wait for the lease to expire."""


class Log(Protocol):
    """One controller's event log."""

    @property
    def identity(self) -> str:
        """The etcd cluster ID or the SQLite file's UUID. Available once the log is open."""

    async def exists(self) -> bool:
        """Return whether the log exists, without creating it. Raises LogUnavailable, LogRequestRejected."""

    async def open(self, fresh_nonce: bytes) -> Head:
        """Connect, check the store's version, and return the head.

        `fresh_nonce` (16 random bytes) is used only if the log does not exist yet and is created
        here. Raises LogUnavailable, LogRequestRejected, LogCorrupt.
        """

    async def head(self) -> Head:
        """Return the head. The read is linearisable: it includes every append acknowledged before this call.

        Raises LogUnavailable.
        """

    async def append(self, leadership: Leadership, expected: Head, commit: bytes) -> Head:
        """Atomically append a commit at the head `expected`, and return the new head once the commit is durable.

        If the outcome is unknown, the same transaction is retried. If its conditions then fail, the commit at that
        offset is read back and compared. Callers must therefore make every commit unique by including a commit ID.

        Raises OutcomeUnknown if the outcome could not be determined in time. Fenced, HeadMoved, CommitTooLarge,
        LogRequestRejected and LogUnavailable all guarantee that nothing was written.
        """

    async def read(self, first_offset: int, max_bytes: int) -> list[CommitAt]:
        """Return up to `max_bytes` of consecutive, verified commits starting at `first_offset`.

        The first commit is returned even if it exceeds the limit, so the result is empty only at the end of the log.
        Raises LogUnavailable, LogCorrupt.
        """

    async def hash_before(self, offset: int) -> bytes:
        """Return the chain hash before the commit at `offset`, or the head hash if `offset` is the end of the log.

        Raises IndexError if `offset` is beyond the end, and HashUnknown, LogUnavailable or LogCorrupt.
        """

    def follow(self, first_offset: int) -> AsyncGenerator[list[CommitAt]]:
        """Tail the log from `first_offset`, yielding every commit exactly once and in order.

        Existing commits are read in pages first. Retries through store outages. Raises LogCorrupt, LogRequestRejected.
        """

    async def campaign(self, candidate_id: str, ttl_s: float) -> LeadershipLease:
        """Wait until this candidate is elected leader, retrying through store outages.

        `candidate_id` contains the replica ID and advertised address, as returned by `current_leader`. The store may
        grant a longer lease than `ttl_s`. Raises LogRequestRejected.
        """

    async def current_leader(self) -> str | None:
        """Return the current leader's candidate string, or None if there is no leader. Raises LogUnavailable."""

    async def put_record(self, leadership: Leadership, name: str, record: bytes) -> None:
        """Create or replace a small metadata record, which is stored outside the log and survives failover.

        Raises Fenced or LogRequestRejected if nothing was stored, and LogUnavailable if the outcome is unknown.
        """

    async def get_record(self, name: str) -> bytes:
        """Return the metadata record `name`, or empty bytes if it does not exist. Raises LogUnavailable."""

    async def close(self) -> None:
        """Release all resources. Any leases that are still held are left to expire."""


class StoredLog(Log, Protocol):
    """A log in a single store, whose oldest commits can be trimmed once they are archived.

    `read`, `hash_before` and `follow` raise Trimmed for commits before the start offset.
    """

    async def create(self, head: Head) -> Head:
        """Open the log, creating it at `head` if it does not exist, and return its actual head.

        All commits before `head` must be in the archive. An existing log is not modified.
        """

    async def start(self) -> Head:
        """Return the position of the first commit in the store. Raises LogUnavailable, LogCorrupt."""

    async def trim(self, leadership: Leadership, expected_head: Head, start: Head) -> None:
        """Atomically delete all commits before `start`, provided that the log currently starts at `expected_head`.

        Trim at most a few thousand commits at a time, because they are deleted in one transaction. The operation is
        idempotent, and an unknown outcome is resolved as in `append`, or else raises OutcomeUnknown. Fenced, HeadMoved,
        LogRequestRejected and LogUnavailable all guarantee that nothing was deleted.
        """

    async def reclaim(self) -> ReclaimResult:
        """Release the disk space of trimmed commits where possible. Raises LogUnavailable, LogRequestRejected."""

    async def space(self) -> StoreUsage:
        """Return the disk usage of the whole store, including any other applications that share it.

        Raises LogUnavailable, and LogRequestRejected if this user is not permitted to read the usage.
        """

    async def publish_archived_offset(self, replica: str, offset: int) -> None:
        """Publish how far `replica` has archived the log. Raises LogUnavailable, LogRequestRejected."""

    async def drop_cache(self) -> None:
        """Discard cached data, so that the next reads return what is stored now."""

    async def records(self) -> dict[str, bytes]:
        """Return all metadata records, by name. Raises LogUnavailable."""

    async def archived_offsets(self) -> dict[str, int]:
        """Return the archived offset that each replica has published. Raises LogUnavailable."""
