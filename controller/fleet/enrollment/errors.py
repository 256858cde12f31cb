"""The reasons for which a machine is not enrolled, or cannot renew its certificate."""

from __future__ import annotations

from federation.errors import FederationError, WrongState
from souverix.trust.errors import CertificateRefused


class EnrollmentRefused(FederationError):
    """The machine needs another token, or an operator. `reason` is listed in docs/reference/errors.md."""

    def __init__(self, reason: str, message: str, **metadata: str) -> None:
        super().__init__(message, **metadata)
        self.reason = reason


class RequestRefused(EnrollmentRefused):
    """The certificate request, or the presented certificate, is not valid."""

    def __init__(self, cause: CertificateRefused) -> None:
        super().__init__(cause.reason.value, str(cause))


class AuthorityNotHeld(WrongState):
    """This controller does not have the domain's certificate authority. Ask the one that does, or configure it."""

    reason = "CA_UNAVAILABLE"


class QueueFull(WrongState):
    """Too many enrollments or tokens are waiting. Decide about these first."""

    reason = "TOO_MANY_ENROLLMENTS"
