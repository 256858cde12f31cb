"""Replication errors, grouped by who must act. `controller/errors/status.py` maps them to gRPC status codes."""


class FederationError(Exception):
    """Base class for replication errors. `reason` is a stable UPPER_SNAKE code, and `metadata` carries details."""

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
    """A request field is invalid. The message starts with the field name."""

    def __init__(self, field: str, problem: str, **metadata: str) -> None:
        super().__init__(f"{field} {problem}", field=field, **metadata)


class NotFound(CallerError):
    """The resource does not exist on this controller."""

    reason = "NOT_FOUND"


class AlreadyExists(CallerError):
    """The ID is already in use."""

    reason = "ALREADY_EXISTS"


class EtagMismatch(CallerError):
    """The resource has changed since the caller read it. The caller must read it again before retrying."""

    reason = "ETAG_MISMATCH"


class RequestIdReused(CallerError):
    """The request_id was already used for a different request within the idempotency window."""

    reason = "REQUEST_ID_REUSED"


class WrongState(CallerError):
    """The request is not allowed in the resource's current state."""

    reason = "FAILED_PRECONDITION"


class ManualChangeProtected(WrongState):
    """The write would cancel a user's manual change or pause as a side effect."""

    reason = "MANUAL_CHANGE"


class SigningKeyNotActive(WrongState):
    """The controller currently cannot sign events, so it cannot accept writes."""

    reason = "SIGNING_KEY_NOT_ACTIVE"


class InsufficientAutonomy(WrongState):
    """The controller is disconnected from its parent, and its autonomy settings do not permit the operation."""

    reason = "AUTONOMY_INSUFFICIENT"


class InRecoveryMode(WrongState):
    """The controller was restored, and the membership of its subtree is not confirmed yet."""

    reason = "RECOVERY_MODE"


class RestoreProofRequired(WrongState):
    """A restored controller cannot tell whether the caller has been revoked."""

    reason = "RESTORE_PROOF_REQUIRED"


class VersionSkew(WrongState):
    """A controller is too old to understand the data that the write adds, replaces or depends on."""

    reason = "VERSION_SKEW"


class NotVerified(WrongState):
    """The artifact to run is not verified. Sign it, trust its signer, or relax the policy."""

    reason = "VERSION_NOT_VERIFIED"


class SeverityLimitExceeded(WrongState):
    """A release has, or may have, a vulnerability above the domain's severity limit."""

    reason = "SEVERITY_LIMIT_EXCEEDED"


class AuthorityError(FederationError):
    """Another controller must execute the request, or an operator must transfer the authority."""

    reason = "NOT_MASTER_OF_RECORD"


class DomainOutOfScope(AuthorityError):
    """The domain is outside the controller's subtree."""

    reason = "DOMAIN_OUT_OF_SCOPE"


class PeerError(FederationError):
    """A peer violated the sync protocol, so the session must be closed."""

    reason = "PEER_PROTOCOL_ERROR"


class CorruptStore(FederationError):
    """Data derived from the event log is unreadable and must be rebuilt from the log."""

    reason = "CORRUPT_STORE"


class CorruptLog(FederationError):
    """The event log is inconsistent. An operator must investigate."""

    reason = "CORRUPT_LOG"
