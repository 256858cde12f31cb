"""Event log errors, classified by how they must be handled.

Adapters translate store-specific errors into these types, so that callers do not depend on the store.
"""


class LogError(Exception):
    """Base class for event log errors."""


class Fenced(LogError):
    """This replica is no longer the leader and must step down. Nothing was written."""


class HeadMoved(LogError):
    """The log's head or start is not at the expected position. Nothing was written; catch up before retrying."""


class LogUnavailable(LogError):
    """The store is unreachable or out of space. Nothing was written, and the request can be retried."""


class LogReplaced(LogUnavailable):
    """The store was restored or replaced while the log was open. Nothing was written; the log must be reopened."""


class OutcomeUnknown(LogError):
    """The store did not respond in time, so the commit may or may not have been stored.

    The writer must not report a failure. It must either step down, or retry with identical bytes at the same head until
    it gets a definite response. A read that does not return the commit proves nothing, because the request may still be
    queued in the store.
    """


class CommitTooLarge(LogError):
    """The commit exceeds the maximum size and must be split; nothing was written."""


class LogCorrupt(LogError):
    """The stored data is inconsistent (a gap, a broken hash chain or a malformed head). Requires operator action."""


class LogRequestRejected(LogError):
    """The store rejected the request (credentials, permissions or version).

    Nothing was written. Requires operator action.
    """


class LogLost(LogError):
    """This replica's log is missing from the store and cannot be recovered from a peer. Requires operator action."""


class Trimmed(LogError):
    """The requested commit precedes `start_offset` and has been moved from the store to the archive.

    Only code that reads the store directly sees this error, and it must fall back to the archive.
    """

    def __init__(self, start_offset: int) -> None:
        super().__init__(f"commits before offset {start_offset} have been moved from the store to the archive")
        self.start_offset = start_offset


class HashUnknown(LogError):
    """The chain hash at this offset cannot be computed, because expired events were pruned from its segment."""
