"""Errors raised during enrollment and certificate renewal."""

from federation.errors import FederationError, WrongState
from souverix.trust.errors import CertificateRejected


class EnrollmentRejected(FederationError):
    """Enrollment failed and needs a new token or operator action. See docs/reference/errors.md for the `reason`
    values.
    """

    def __init__(self, reason: str, message: str, **metadata: str) -> None:
        super().__init__(message, **metadata)
        self.reason = reason


class CertificateRequestRejected(EnrollmentRejected):
    """The certificate signing request or the presented certificate is invalid."""

    def __init__(self, cause: CertificateRejected) -> None:
        super().__init__(cause.reason.value, str(cause))


class CaUnavailable(WrongState):
    """This controller does not have the domain's CA. Use the controller that does, or configure the CA."""

    reason = "CA_UNAVAILABLE"


class QueueFull(WrongState):
    """The domain has too many pending enrollments or unused tokens. Approve, reject or revoke some of them first."""

    reason = "TOO_MANY_ENROLLMENTS"
