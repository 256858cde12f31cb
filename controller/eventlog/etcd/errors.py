"""The errors of the etcd client, grouped by what the caller may conclude from them.

`translate` is the only place that interprets gRPC statuses. A write with an uncertain outcome is always OutcomeUnknown,
whatever its status was.
"""

from __future__ import annotations

from grpc import StatusCode
from grpc.aio import AioRpcError


class EtcdError(Exception):
    """Base class of all errors of the etcd client."""


class EtcdUnavailable(EtcdError):
    """No member answered in time. Nothing was written; the caller may repeat the call."""


class OtherCluster(EtcdUnavailable):
    """An endpoint belongs to another cluster than the one that this client reached first."""


class OutcomeUnknown(EtcdError):
    """A write was sent but not answered: it may have taken effect, or may still do so."""


class EtcdRefused(EtcdError):
    """etcd refused the request permanently (permission, size, syntax). Nothing was written."""


class SpaceExceeded(EtcdError):
    """etcd's quota is used up. etcd refuses a write before it proposes it, or while it applies it. In the second case,
    the write is stored all the same.
    """


class AccessRefused(EtcdRefused):
    """The user, password, certificate or role does not allow the call."""


class LossyVersion(EtcdRefused):
    """The server's version is known to lose data."""


class LeaseExpired(EtcdError):
    """The lease has expired, or was lost in a restore. Nothing was written; the caller may get a new one."""


class ReplyTooLarge(EtcdError):
    """The answer is larger than we accept: ask for less."""


class Compacted(EtcdError):
    """The requested revision was compacted. `revision` is the first one left, 0 if unknown."""

    def __init__(self, revision: int) -> None:
        super().__init__(f"the requested revision was compacted; the oldest one is {revision}")
        self.revision = revision


class TokenStale(EtcdError):
    """etcd did not accept the token: log in again. Callers get AccessRefused or EtcdUnavailable instead."""


class NotProposed(EtcdError):
    """The member refused before it proposed anything: the call can safely be repeated, at any member."""


class AnswerMissing(EtcdError):
    """The call ended without an answer: a read may be repeated, a write is OutcomeUnknown."""


# etcd's messages for requests that it refused before they reached the consensus.
_DECLINED_EARLY = (
    "etcdserver: no leader",
    "etcdserver: too many requests",
    "etcdserver: rpc not supported for learner",
    # A change of the members waits until all have been connected for five seconds.
    "etcdserver: unhealthy cluster",
)
# etcd's messages for a wrong or missing token. It checks the token before it applies anything.
_TOKEN_AT_FAULT = (
    "etcdserver: invalid auth token",
    "etcdserver: revision of auth store is old",
    "etcdserver: user name is empty",
)
_SPACE_EXCEEDED = "etcdserver: mvcc: database space exceeded"
MAKE_ROOM = (
    "raise etcd's quota, or compact it and defragment every member, then disarm its alarm NOSPACE"
)
"""The operator's next step when etcd's quota is used up."""
_REFUSED = frozenset(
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


def translate(error: AioRpcError) -> EtcdError:
    """Return the error that tells what the caller may conclude from a failed call."""
    code, details = error.code(), error.details() or ""
    text = f"{details or 'no details'} ({code.name})"
    if details.startswith(_TOKEN_AT_FAULT) or code is StatusCode.UNAUTHENTICATED:
        return TokenStale(text)
    if details.startswith(_DECLINED_EARLY):
        return NotProposed(text)
    if code is StatusCode.PERMISSION_DENIED:
        return AccessRefused(text)
    if code is StatusCode.OUT_OF_RANGE and "compacted" in details:
        return Compacted(0)
    if details.startswith(_SPACE_EXCEEDED):
        return SpaceExceeded(f"{text}: {MAKE_ROOM}")
    if code is StatusCode.RESOURCE_EXHAUSTED and "larger than max" in details:
        return ReplyTooLarge(text)
    if details.startswith("etcdserver: requested lease not found"):
        return LeaseExpired(text)
    if code in _REFUSED:
        return EtcdRefused(text)
    return AnswerMissing(text)
