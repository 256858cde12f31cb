"""Certificate lineage: the list of certificates that a certificate was renewed from.

Anyone with a certificate's key can renew it, so revoking a certificate must also revoke its renewals. The issuer
therefore embeds the predecessors' fingerprints in each renewed certificate, up to `MAX_RENEWED_FROM`.

For example, a thief renews stolen certificate A as B, and B as C. Because C lists B and A, any controller that knows
that A is revoked rejects C, even if it has never seen either renewal.

The design is specific to Souverix. It uses only standard X.509 fields because the project has no OID arc. The lineage
is a directoryName subject alternative name, which TLS libraries ignore, with a single dnQualifier attribute:

    lineage:<start of the first certificate>:<start of this certificate's own lifetime>:<fingerprints>

Times are Unix seconds. The fingerprints are SHA-256 hashes, newest first, concatenated and base64-encoded. A requester
cannot forge this name, because only the public key is copied from a certificate request.

A renewed certificate is backdated to the start of its predecessor's own lifetime. If it was renewed while a clock was
ahead, it is thus still valid once the clock is corrected. Its own lifetime determines when it is next renewed.
"""

import base64
import re
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.x509.oid import NameOID

from souverix.trust.canonical_certificates import canonicalize
from souverix.trust.certificates import get_extension
from souverix.trust.errors import CertificateRejected, Reason

#: Maximum number of listed predecessors: the original certificate and the most recent ones. With renewal at two thirds
#: of the lifetime, they cover ten lifetimes (ten days for a node). Each adds 43 bytes to every handshake.
MAX_RENEWED_FROM: Final = 16

_PREFIX: Final = "lineage:"
_FORMAT: Final = re.compile(_PREFIX + r"([0-9]{1,12}):([0-9]{1,12}):(.+)")
_HASH_BYTES: Final = 32
_EPOCH: Final = datetime.fromtimestamp(0, UTC)


class Lineage(NamedTuple):
    """A certificate's renewal history."""

    #: When the original certificate became valid.
    lineage_start: datetime
    #: The start of this certificate's own lifetime, which is slightly before it was issued.
    lifetime_start: datetime
    #: The predecessors' SHA-256 fingerprints, newest first. The last entry is the original certificate.
    renewed_from: tuple[bytes, ...] = ()


def get_lineage(certificate: x509.Certificate) -> Lineage:
    """Returns a certificate's lineage. Raises `CertificateRejected` if it is malformed.

    If the certificate is not in canonical form, the result also includes the hash of its original encoding. Users can
    then revoke the certificate by the fingerprint that other tools show.
    """
    lineage = _parse_lineage(certificate)
    if canonicalize(certificate) == certificate:
        return lineage
    return lineage._replace(renewed_from=_prepend(certificate, lineage.renewed_from))


def renewed_not_before(certificate: x509.Certificate, lifetime_start: datetime) -> datetime:
    """Returns the `notBefore` time for a renewal of `certificate`. Raises `CertificateRejected`."""
    return min(lifetime_start, get_lineage(certificate).lifetime_start)


def lineage_name(predecessor: x509.Certificate, lifetime_start: datetime) -> x509.DirectoryName:
    """Returns the alternative name for a renewal of `predecessor` whose own lifetime starts at `lifetime_start`.

    Raises `CertificateRejected` if the predecessor's lineage is malformed.
    """
    lineage = get_lineage(predecessor)
    lineage_start = min(lineage.lineage_start, lifetime_start)
    fingerprints = base64.b64encode(b"".join(_prepend(canonicalize(predecessor), lineage.renewed_from)))
    value = f"{_PREFIX}{_unix_seconds(lineage_start)}:{_unix_seconds(lifetime_start)}:{fingerprints.decode()}"
    return x509.DirectoryName(x509.Name([x509.NameAttribute(NameOID.DN_QUALIFIER, value)]))


def _prepend(certificate: x509.Certificate, predecessors: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Prepends a certificate's plain hash to a predecessor list. If the list is full, drops the second oldest entry."""
    if len(predecessors) == MAX_RENEWED_FROM:
        predecessors = (*predecessors[:-2], predecessors[-1])
    return (certificate.fingerprint(hashes.SHA256()), *predecessors)


def get_lifetime_start(certificate: x509.Certificate) -> datetime:
    """Returns `Lineage.lifetime_start` without re-encoding the certificate. Raises `CertificateRejected`."""
    return _parse_lineage(certificate).lifetime_start


def _parse_lineage(certificate: x509.Certificate) -> Lineage:
    not_before, not_after = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    values = [
        attribute.value
        for name in get_extension(certificate, x509.SubjectAlternativeName) or ()
        if isinstance(name, x509.DirectoryName)
        for attribute in name.value.get_attributes_for_oid(NameOID.DN_QUALIFIER)
        if isinstance(attribute.value, str) and attribute.value.startswith(_PREFIX)
    ]
    if not values:
        return Lineage(not_before, not_before)
    match = _FORMAT.fullmatch(values[0])
    if match is None or len(values) > 1:
        raise _build_malformed_lineage_error()
    lineage_start_s, lifetime_start_s = int(match[1]), int(match[2])
    try:
        fingerprints = base64.b64decode(match[3], validate=True)
    except ValueError as error:
        raise _build_malformed_lineage_error() from error
    count, leftover_bytes = divmod(len(fingerprints), _HASH_BYTES)
    in_order = lineage_start_s <= _unix_seconds(not_before) <= lifetime_start_s <= _unix_seconds(not_after)
    if leftover_bytes or not 0 < count <= MAX_RENEWED_FROM or not in_order:
        raise _build_malformed_lineage_error()
    return Lineage(
        _EPOCH + timedelta(seconds=lineage_start_s),
        _EPOCH + timedelta(seconds=lifetime_start_s),
        tuple(fingerprints[offset : offset + _HASH_BYTES] for offset in range(0, len(fingerprints), _HASH_BYTES)),
    )


def _unix_seconds(time: datetime) -> int:
    return int((time - _EPOCH).total_seconds())


def _build_malformed_lineage_error() -> CertificateRejected:
    return CertificateRejected(Reason.MALFORMED, "the certificate's renewal lineage is malformed")
