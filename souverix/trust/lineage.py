"""The lineage of a certificate: the certificates that it was renewed from.

Anybody who has the key of a certificate can have it renewed. So the revocation of a certificate must also apply to all
certificates renewed from it. The issuer knows the earlier certificates when it renews, and writes them into the new
one. So everybody who checks the new certificate knows them, even without having heard of the renewal.

The lineage uses only standard fields, because the project has no OID arc. It is a subject alternative name of type
directoryName, which TLS libraries ignore, with a single dnQualifier attribute:

    lineage:<start of the first certificate>:<start of this certificate's own lifetime>:<fingerprints>

Times are in seconds since 1970. The fingerprints are SHA-256 hashes, latest first, concatenated and base64-encoded.
Only the issuer writes this name: nothing but the public key is copied from a certificate request.

A renewed certificate is valid from the start of its predecessor's own lifetime. So a certificate that was renewed while
a clock was ahead is valid immediately after the clock is corrected. Its own lifetime tells when it must be renewed.
"""

from __future__ import annotations

import base64
import re
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.x509.oid import NameOID

from souverix.trust.canonical_certificates import canonicalize
from souverix.trust.certificates import extension_of
from souverix.trust.errors import CertificateRefused, Reason

#: Most earlier certificates that are listed: the first of the line and the latest ones. A certificate is renewed after
#: two thirds of its lifetime, so they cover ten lifetimes, which is ten days for a node. Each takes 43 bytes in every
#: handshake.
MAX_RENEWED_FROM: Final = 16

_PREFIX: Final = "lineage:"
_FORMAT: Final = re.compile(_PREFIX + r"([0-9]{1,12}):([0-9]{1,12}):(.+)")
_HASH_BYTES: Final = 32
_EPOCH: Final = datetime.fromtimestamp(0, UTC)


class Lineage(NamedTuple):
    """The line of certificates that ends with this one."""

    #: When the first certificate of the line became valid.
    began: datetime
    #: When the own lifetime of this certificate began, which is a little before it was made.
    life_began: datetime
    #: SHA-256 of the certificates that it was renewed from, the latest first. The last is the first of the line.
    renewed_from: tuple[bytes, ...] = ()


def lineage_of(certificate: x509.Certificate) -> Lineage:
    """Returns the lineage of a certificate. Raises `CertificateRefused` if it is malformed.

    A non-canonical certificate also lists its plain hash, so that the fingerprint that other tools print revokes it.
    """
    lineage = _parse_lineage(certificate)
    if canonicalize(certificate) == certificate:
        return lineage
    return lineage._replace(renewed_from=_prepend(certificate, lineage.renewed_from))


def renewed_not_before(certificate: x509.Certificate, life_begins: datetime) -> datetime:
    """When a certificate becomes valid that is renewed from `certificate`. Raises `CertificateRefused`."""
    return min(life_begins, lineage_of(certificate).life_began)


def lineage_name(predecessor: x509.Certificate, life_begins: datetime) -> x509.DirectoryName:
    """Returns the alternative name for a renewal of `predecessor` whose own lifetime starts at `life_begins`.

    Raises `CertificateRefused` if the predecessor's lineage is malformed.
    """
    lineage = lineage_of(predecessor)
    began = min(lineage.began, life_begins)
    fingerprints = base64.b64encode(
        b"".join(_prepend(canonicalize(predecessor), lineage.renewed_from))
    )
    value = f"{_PREFIX}{_seconds(began)}:{_seconds(life_begins)}:{fingerprints.decode()}"
    return x509.DirectoryName(x509.Name([x509.NameAttribute(NameOID.DN_QUALIFIER, value)]))


def _prepend(certificate: x509.Certificate, earlier: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Adds the hash of this encoding of a certificate. A full list drops its second oldest entry."""
    if len(earlier) == MAX_RENEWED_FROM:
        earlier = (*earlier[:-2], earlier[-1])
    return (certificate.fingerprint(hashes.SHA256()), *earlier)


def _parse_lineage(certificate: x509.Certificate) -> Lineage:
    begins, ends = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    values = [
        attribute.value
        for name in extension_of(certificate, x509.SubjectAlternativeName) or ()
        if isinstance(name, x509.DirectoryName)
        for attribute in name.value.get_attributes_for_oid(NameOID.DN_QUALIFIER)
        if isinstance(attribute.value, str) and attribute.value.startswith(_PREFIX)
    ]
    if not values:
        return Lineage(begins, begins)
    match = _FORMAT.fullmatch(values[0])
    if match is None or len(values) > 1:
        raise _malformed()
    began_s, life_began_s = int(match[1]), int(match[2])
    try:
        packed = base64.b64decode(match[3], validate=True)
    except ValueError as error:
        raise _malformed() from error
    count, rest = divmod(len(packed), _HASH_BYTES)
    in_order = began_s <= _seconds(begins) <= life_began_s <= _seconds(ends)
    if rest or not 0 < count <= MAX_RENEWED_FROM or not in_order:
        raise _malformed()
    return Lineage(
        _EPOCH + timedelta(seconds=began_s),
        _EPOCH + timedelta(seconds=life_began_s),
        tuple(packed[at : at + _HASH_BYTES] for at in range(0, len(packed), _HASH_BYTES)),
    )


def _seconds(time: datetime) -> int:
    return int((time - _EPOCH).total_seconds())


def _malformed() -> CertificateRefused:
    return CertificateRefused(
        Reason.MALFORMED,
        "the certificate's list of its predecessors is malformed",
    )
