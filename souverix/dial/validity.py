"""Detects an expired or not yet valid client certificate, which servers reject by simply closing the connection.

The standalone client has no X.509 library, so the validity period is located by matching its DER encoding. The result
is used only in error messages.
"""

import base64
import re
from datetime import UTC, datetime

_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]+)-----END CERTIFICATE-----")

#: A sequence of two times in DER, each a UTCTime or a GeneralizedTime (RFC 5280, 4.1.2.5).
_VALIDITY = re.compile(rb"\x30[\x1e\x20\x22]" + 2 * rb"(?:\x17\x0d|\x18\x0f)(\d{12}|\d{14})Z")

#: Failure cause prefix for problems with the client certificate.
CLIENT_CERTIFICATE_PREFIX = "the client certificate"


def find_validity_problem(chain_pem: bytes, now: datetime) -> str:
    """Explains why the client certificate or one of its CAs is invalid at `now`. Returns "" if all are valid."""
    for depth, certificate_base64 in enumerate(_CERTIFICATE.findall(chain_pem)):
        if (validity_match := _VALIDITY.search(base64.b64decode(certificate_base64))) is None:
            continue
        not_before, not_after = map(_parse_der_time, validity_match.groups())
        subject = f"{CLIENT_CERTIFICATE_PREFIX}'s CA" if depth else CLIENT_CERTIFICATE_PREFIX
        if now > not_after:
            return f"{subject} expired at {not_after:%Y-%m-%dT%H:%M:%SZ}"
        if now < not_before:
            return f"{subject} is not valid until {not_before:%Y-%m-%dT%H:%M:%SZ}; check the system clocks"
    return ""


def _parse_der_time(digits: bytes) -> datetime:
    century = "" if len(digits) == 14 else "19" if digits >= b"50" else "20"
    return datetime.strptime(century + digits.decode(), "%Y%m%d%H%M%S").replace(tzinfo=UTC)
