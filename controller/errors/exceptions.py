"""Exceptions that are reported to clients. `controller/errors/status.py` maps them to gRPC status codes."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import grpc

from controller.eventlog.errors import LogError
from federation.errors import FederationError

#: The error reason for a write that may or may not have been committed.
OUTCOME_UNKNOWN = "OUTCOME_UNKNOWN"


class AccessDenied(FederationError):
    """The caller does not have the role that the request requires in the affected domain."""

    reason = "ACCESS_DENIED"
    #: The domain in which the role is missing, if it must be hidden from the caller. The denial is audited in that
    #: domain.
    hidden_domain = ""


class DataRestricted(AccessDenied):
    """A data policy prevents the data from leaving its domain, so it can only be requested from within that domain."""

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
    """This replica does not have a blob or payload, but another replica might."""

    def __init__(self, digest: str, cause: str) -> None:
        super().__init__(
            grpc.StatusCode.UNAVAILABLE,
            "CONTENT_NOT_COPIED",
            f"cannot determine whether {digest} exists: {cause}",
            {"digest": digest},
            retry_after_ms=1000,
        )


class NodeIndexBehind(ServiceError):
    """A write cannot be checked yet, because reading the nodes that are not indexed would stall the replica."""

    def __init__(self) -> None:
        super().__init__(
            grpc.StatusCode.UNAVAILABLE,
            "NODE_INDEX_BEHIND",
            "cannot check the request yet because this replica is still indexing nodes; retry shortly",
            retry_after_ms=1000,
        )


class NoRoute(ServiceError):
    """There is no route to the controller that must perform the write. The write was neither delivered nor applied."""

    def __init__(self, master_of_record: str, unroutable_at: str) -> None:
        super().__init__(
            grpc.StatusCode.UNAVAILABLE,
            "LINK_DOWN",
            f"cannot forward the write to {master_of_record}: there is currently no route from {unroutable_at}; "
            "nothing was changed",
            {"master_of_record": master_of_record, "unroutable_at": unroutable_at},
            retry_after_ms=1000,
        )
        self.unroutable_at = unroutable_at


class ReplicaStopping(ServiceError):
    """A request has outlived the replica's state store. A write may already have been committed at that point."""

    def __init__(self) -> None:
        super().__init__(
            grpc.StatusCode.UNAVAILABLE,
            OUTCOME_UNKNOWN,
            "this replica is stopping or restarting; retry the request",
            retry_after_ms=1000,
        )


class ForwardedStatus(Exception):
    """Another controller's error status for a forwarded write, which is returned to the client unchanged."""

    def __init__(self, code: int, message: str, details: bytes) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.details = details


class JournalError(Exception):
    """Base class for journal errors."""


class JournalClosed(JournalError):
    """This replica is not the leader. The caller must retry on the leader."""

    #: The leader's address, or "" if unknown.
    leader_address = ""


class JournalOverloaded(JournalError):
    """Too many writes are queued. The caller must back off and retry."""


class WriteOutcomeUnknown(JournalError):
    """The write may or may not have been committed. The caller should retry with the same request_id."""


@contextmanager
def partial_write(subject: str) -> Iterator[None]:
    """Marks a block in which part of a request, described by `subject`, may already have taken effect.

    Journal and log errors normally imply that nothing was changed, so the block converts them to `WriteOutcomeUnknown`.
    """
    try:
        yield
    except (JournalError, LogError) as error:
        raise WriteOutcomeUnknown(
            f"{subject} failed midway and may have been partially or fully applied: {error}"
        ) from error


class CheckpointCorrupt(Exception):
    """A read has found damage in the replica's checkpoint."""


class SlowWatcher(Exception):
    """The watcher fell too far behind and must resume the watch or relist."""
