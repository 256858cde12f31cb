"""Exceptions that are reported to clients. `controller/errors/status.py` maps them to gRPC status codes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import grpc

from controller.eventlog.errors import LogError
from federation.errors import FederationError

#: Reason of a write that may or may not have been committed.
OUTCOME_UNKNOWN = "OUTCOME_UNKNOWN"


class AccessDenied(FederationError):
    """The caller has no role that allows this call in this domain. It needs a role, or must ask for less."""

    reason = "ACCESS_DENIED"
    #: The domain in which the role is missing, if the caller must not learn it. The refusal is audited there.
    hidden_domain = ""


class DataKept(AccessDenied):
    """A data policy forbids this data to leave its domain. The caller must ask from within the domain."""

    reason = "DATA_RESTRICTED"


class ServiceError(Exception):
    """An error raised by a service, with its status code."""

    def __init__(
        self,
        code: grpc.StatusCode,
        reason: str,
        message: str,
        metadata: Mapping[str, str] | None = None,
        retry_after_ms: int | None = None,
    ) -> None:
        super().__init__(message)
        self.code = code
        self.reason = reason
        self.metadata = dict(metadata or {})
        self.retry_after_ms = retry_after_ms


class ContentNotCopied(ServiceError):
    """A blob or a payload is not at this replica, and may be at another one."""

    def __init__(self, digest: str, why: str) -> None:
        super().__init__(
            grpc.StatusCode.UNAVAILABLE,
            "CONTENT_NOT_COPIED",
            f"it is not known whether {digest} exists: {why}",
            {"digest": digest},
            retry_after_ms=1000,
        )


class NoRoute(ServiceError):
    """No link leads towards the controller that must make the write. The write was not sent and not carried out."""

    def __init__(self, master: str, unroutable_at: str) -> None:
        super().__init__(
            grpc.StatusCode.UNAVAILABLE,
            "LINK_DOWN",
            f"{master} must make this write, and no link leads from {unroutable_at} towards it now; nothing was "
            "changed",
            {"master_of_record": master, "unroutable_at": unroutable_at},
            retry_after_ms=1000,
        )
        self.unroutable_at = unroutable_at


class ForwardedStatus(Exception):
    """The status that another controller returned for a forwarded write. It is passed on unchanged."""

    def __init__(self, code: int, message: str, details: bytes) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.details = details


class JournalError(Exception):
    """Base class of the journal's errors."""


class JournalClosed(JournalError):
    """This replica is not the leader, or no longer. The caller must ask the leader."""

    #: Where the leader listens, or "" if unknown.
    leader_address = ""


class JournalOverloaded(JournalError):
    """Too many writes are waiting. The caller must slow down and retry."""


class WriteOutcomeUnknown(JournalError):
    """The commit may or may not have been made. The caller should repeat the request with the same request_id."""


@contextmanager
def partial_write(subject: str) -> Iterator[None]:
    """Marks a block in which part of a request, described by `subject`, may already have taken effect.

    Journal and log errors tell a client that nothing was changed. In this block, they become `WriteOutcomeUnknown`.
    """
    try:
        yield
    except (JournalError, LogError) as error:
        raise WriteOutcomeUnknown(
            f"{subject} may have taken effect, fully or in part; one of its steps failed: {error}"
        ) from error


class SlowWatcher(Exception):
    """The watcher was too slow, and must resume or list again."""
