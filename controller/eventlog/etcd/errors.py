"""etcd client errors, classified by what the caller can conclude from them.

Only `translate_error` interprets gRPC statuses. A write with an uncertain outcome always raises OutcomeUnknown,
regardless of its status.
"""

from grpc import RpcError, StatusCode


class EtcdError(Exception):
    """Base class for etcd client errors."""


class EtcdUnavailable(EtcdError):
    """No member responded in time. Nothing was written, and the request can be retried."""


class ClusterMismatch(EtcdUnavailable):
    """An endpoint belongs to a different cluster from the one that this client first connected to."""


class OutcomeUnknown(EtcdError):
    """A write was sent but got no response. It may have been applied, or may still be applied."""


class EtcdRequestRejected(EtcdError):
    """etcd permanently rejected the request (permissions, size or syntax). Nothing was written."""


class SpaceExceeded(EtcdError):
    """etcd's storage quota is exceeded.

    If etcd detects this only while applying a write, the write is stored despite the error.
    """


class AccessDenied(EtcdRequestRejected):
    """Authentication or authorization failed."""


class LossyVersion(EtcdRequestRejected):
    """The server's version is known to lose data."""


class LeaseExpired(EtcdError):
    """The lease has expired or was lost in a restore. Nothing was written, and the caller can request a new lease."""


class ReplyTooLarge(EtcdError):
    """The response exceeds the maximum message size. Request a smaller range."""


class Compacted(EtcdError):
    """The requested revision was compacted. `revision` is the oldest available revision, or 0 if unknown."""

    def __init__(self, revision: int) -> None:
        super().__init__(f"the requested revision was compacted; the oldest available revision is {revision}")
        self.revision = revision


class TokenStale(EtcdError):
    """etcd rejected the auth token. This error is internal; callers see AccessDenied or EtcdUnavailable."""


class NotProposed(EtcdError):
    """The member rejected the request before proposing it to Raft, so it is safe to retry on any member."""


class NoResponse(EtcdError):
    """The request got no response. A read can be retried; for a write, this becomes OutcomeUnknown."""


# etcd error messages for requests that were rejected before being proposed to Raft.
_NOT_PROPOSED_MESSAGES = (
    "etcdserver: no leader",
    "etcdserver: too many requests",
    "etcdserver: rpc not supported for learner",
    # Membership changes are rejected until all members have been connected for five seconds.
    "etcdserver: unhealthy cluster",
)
# etcd error messages for an invalid or missing token. The token is checked before a request is applied.
_INVALID_TOKEN_MESSAGES = (
    "etcdserver: invalid auth token",
    "etcdserver: revision of auth store is old",
    "etcdserver: user name is empty",
)
_SPACE_EXCEEDED = "etcdserver: mvcc: database space exceeded"
QUOTA_EXCEEDED_HINT = "increase the etcd quota, or compact and defragment every member; then disarm the NOSPACE alarm"
"""The remedy shown to operators when etcd's quota is exceeded."""
_PERMANENT_CODES = frozenset(
    {
        StatusCode.INVALID_ARGUMENT,
        StatusCode.FAILED_PRECONDITION,
        StatusCode.NOT_FOUND,
        StatusCode.ALREADY_EXISTS,
        StatusCode.UNIMPLEMENTED,
        StatusCode.OUT_OF_RANGE,
        StatusCode.RESOURCE_EXHAUSTED,
    }
)


def translate_error(error: RpcError) -> EtcdError:
    """Map a gRPC error to the corresponding `EtcdError`."""
    code, details = error.code(), error.details() or ""
    text = f"{details or 'no details'} ({code.name})"
    if details.startswith(_INVALID_TOKEN_MESSAGES) or code is StatusCode.UNAUTHENTICATED:
        return TokenStale(text)
    if details.startswith(_NOT_PROPOSED_MESSAGES):
        return NotProposed(text)
    if code is StatusCode.PERMISSION_DENIED:
        return AccessDenied(text)
    if code is StatusCode.OUT_OF_RANGE and "compacted" in details:
        return Compacted(0)
    if details.startswith(_SPACE_EXCEEDED):
        return SpaceExceeded(f"{text}: {QUOTA_EXCEEDED_HINT}")
    if code is StatusCode.RESOURCE_EXHAUSTED and "larger than max" in details:
        return ReplyTooLarge(text)
    if details.startswith("etcdserver: requested lease not found"):
        return LeaseExpired(text)
    if code in _PERMANENT_CODES:
        return EtcdRequestRejected(text)
    return NoResponse(text)
