"""Errors of the core, grouped by who must act. `controller/errors/status.py` maps them to gRPC status codes."""

from __future__ import annotations


class FederationError(Exception):
    """Base class of the core's errors. `reason` is a stable UPPER_SNAKE name; `metadata` holds details."""

    reason = "FEDERATION_ERROR"

    def __init__(self, message: str, **metadata: str) -> None:
        super().__init__(message)
        self.metadata = metadata


class CallerError(FederationError):
    """The caller must change the request."""


class InvalidWrite(CallerError):
    """The request is malformed or exceeds a limit."""

    reason = "INVALID_ARGUMENT"


class InvalidField(InvalidWrite):
    """One field of the request is wrong. The message begins with the field's name."""

    def __init__(self, field: str, problem: str, **metadata: str) -> None:
        super().__init__(f"{field} {problem}", field=field, **metadata)


class NotFound(CallerError):
    """The subject does not exist here."""

    reason = "NOT_FOUND"


class AlreadyExists(CallerError):
    """The id is already in use."""

    reason = "ALREADY_EXISTS"


class EtagMismatch(CallerError):
    """The caller has not seen the current value. It must read again and then decide."""

    reason = "ETAG_MISMATCH"


class RequestIdReused(CallerError):
    """The request_id was already used for a different request within the idempotency window."""

    reason = "REQUEST_ID_REUSED"


class WrongState(CallerError):
    """The subject's state does not allow the request."""

    reason = "FAILED_PRECONDITION"


class KeyNotInForce(WrongState):
    """The controller's signing key may sign nothing now."""

    reason = "SIGNING_KEY_NOT_ACTIVE"


class AutonomyLacking(WrongState):
    """The controller is cut off from its parent, and may not decide this alone."""

    reason = "AUTONOMY_INSUFFICIENT"


class InRecoveryMode(WrongState):
    """The controller was restored, and the membership of its subtree is not confirmed yet."""

    reason = "RECOVERY_MODE"


class NotVerified(WrongState):
    """The artifact to run is not verified. Sign it, trust its signer, or relax the policy."""

    reason = "VERSION_NOT_VERIFIED"


class AboveSeverityLimit(WrongState):
    """A release has a vulnerability above the limit of the domain. Take another release, or create an exemption."""

    reason = "SEVERITY_LIMIT_EXCEEDED"


class AuthorityError(FederationError):
    """Another controller must execute the request, or an operator must transfer the authority."""

    reason = "NOT_MASTER_OF_RECORD"


class OutOfReach(AuthorityError):
    """The domain is neither the controller's own domain nor in its subtree."""

    reason = "DOMAIN_OUT_OF_SCOPE"


class PeerError(FederationError):
    """A peer violated the protocol. The session ends."""

    reason = "PEER_PROTOCOL_ERROR"


class CorruptStore(FederationError):
    """Data stored beside the log cannot be read. It is rebuilt from the log."""

    reason = "CORRUPT_STORE"


class CorruptLog(FederationError):
    """The log contradicts itself. An operator must investigate."""

    reason = "CORRUPT_LOG"
