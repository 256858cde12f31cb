"""Tells transient conditions of the host from mistakes in settings.

A supervisor does not restart a program that reports a mistake. So no program may report one for a host that is still
booting: a file system is not mounted, an address is not assigned, the clock is not set.
"""

from __future__ import annotations

import ssl

from souverix.trust.errors import CertificateRefused, Reason

#: Refusals that depend on the clock.
_BY_CLOCK = (Reason.NOT_YET_VALID, Reason.EXPIRED)

#: Errors of the system that are about what a file is, not about whether it can be reached.
_BY_CONTENT = (ssl.SSLError, FileExistsError, IsADirectoryError, NotADirectoryError)


def is_transient(error: BaseException) -> bool:
    """Whether the same start may succeed later, with the same settings. The first cause of the error decides."""
    while error.__cause__ is not None:
        error = error.__cause__
    if isinstance(error, CertificateRefused):
        return error.reason in _BY_CLOCK
    return isinstance(error, OSError) and not isinstance(error, _BY_CONTENT)
