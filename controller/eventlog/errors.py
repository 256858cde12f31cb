"""The errors of the event log, grouped by who must act.

Adapters translate the errors of their store into these, so that callers do not depend on the store.
"""

from __future__ import annotations


class LogError(Exception):
    """Base class of all errors of the log."""


class Fenced(LogError):
    """This replica no longer holds the leadership and must step down; nothing was written."""


class HeadMoved(LogError):
    """The log does not end, or start, where the caller expected. Nothing was written: read what is new first."""


class LogUnavailable(LogError):
    """The store cannot be reached, or has no room. Nothing was written; the call may be repeated later."""


class LogReplaced(LogUnavailable):
    """The store was restored or replaced while the log was open. Nothing was written; the log must be reopened."""


class OutcomeUnknown(LogError):
    """A commit may or may not be stored, and the store did not answer in time.

    The writer must not report a failure. It must step down, or append the identical bytes at the identical head again:
    only the answer to such an append is final. If a read does not show the commit, this proves nothing, because the
    store may still hold it in a queue.
    """


class CommitTooLarge(LogError):
    """The commit exceeds the maximum size and must be split; nothing was written."""


class LogCorrupt(LogError):
    """The stored data contradicts itself: a gap, a broken chain, an unreadable head. An operator must act."""


class LogRefused(LogError):
    """The store refuses access (credentials, permission, version). An operator must act; nothing was written."""


class LogLost(LogError):
    """The log that this replica knows is not in the store, and no peer can refill it. An operator must act."""


class Trimmed(LogError):
    """The store holds the log only from `start_offset` on. Earlier commits are in the archive.

    Only code that reads a store directly gets this error. It must read the archive instead.
    """

    def __init__(self, start_offset: int) -> None:
        super().__init__(f"the store holds commits from {start_offset} on; read the archive")
        self.start_offset = start_offset


class HashUnknown(LogError):
    """Old events were removed from this part of the log, so the chain's hash cannot be computed there."""
