"""Explains a refusal that TLS does not explain: a server closes the connection if our certificate is not valid now.

The client ships without a library for X.509, so the times are found by their encoding. They serve messages only.
"""

from __future__ import annotations

import base64
import re
from datetime import UTC, datetime

_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]+)-----END CERTIFICATE-----")

#: A sequence of two times in DER, each a UTCTime or a GeneralizedTime (RFC 5280, 4.1.2.5).
_VALIDITY = re.compile(rb"\x30[\x1e\x20\x22]" + 2 * rb"(?:\x17\x0d|\x18\x0f)(\d{12}|\d{14})Z")

#: How the cause of a failed attempt begins if our own certificate is to blame.
OUR_CERTIFICATE = "our certificate"


def why_not_valid(chain_pem: bytes, now: datetime) -> str:
    """Returns why our certificate, or an authority in its chain, is not valid at a time. Empty: all are valid."""
    for depth, encoded in enumerate(_CERTIFICATE.findall(chain_pem)):
        if (times := _VALIDITY.search(base64.b64decode(encoded))) is None:
            continue
        begins, ends = map(_parse, times.groups())
        subject = f"{OUR_CERTIFICATE}'s authority" if depth else OUR_CERTIFICATE
        if now > ends:
            return f"{subject} expired at {ends:%Y-%m-%dT%H:%M:%SZ}"
        if now < begins:
            return f"{subject} is valid only from {begins:%Y-%m-%dT%H:%M:%SZ}; is a clock wrong?"
    return ""


def _parse(digits: bytes) -> datetime:
    century = "" if len(digits) == 14 else "19" if digits >= b"50" else "20"
    return datetime.strptime(century + digits.decode(), "%Y%m%d%H%M%S").replace(tzinfo=UTC)
