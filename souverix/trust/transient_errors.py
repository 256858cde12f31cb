"""Distinguishes transient host conditions from configuration errors.

The service manager does not restart a process that exits with a configuration error. Conditions that occur while a host
is booting must therefore be classified as transient: an unmounted file system, an unassigned address, an unset clock.
"""

import ssl

from souverix.trust.errors import CertificateRejected, Reason

#: Certificate errors that an incorrect clock can cause.
_CLOCK_REASONS = (Reason.NOT_YET_VALID, Reason.EXPIRED)

#: OS errors caused by a file's type or contents rather than by its availability.
_PERMANENT_OS_ERRORS = (ssl.SSLError, FileExistsError, IsADirectoryError, NotADirectoryError)


def is_transient(error: BaseException) -> bool:
    """Returns whether startup may succeed later with the same configuration, based on the error's root cause."""
    while error.__cause__ is not None:
        error = error.__cause__
    if isinstance(error, CertificateRejected):
        return error.reason in _CLOCK_REASONS
    return isinstance(error, OSError) and not isinstance(error, _PERMANENT_OS_ERRORS)
