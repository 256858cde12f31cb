"""The extension by which a renewed certificate lists the certificates that it was renewed from.

Anybody who has the key of a certificate can have it renewed. So the revocation of a certificate must also apply to all
certificates renewed from it. The issuer knows the earlier certificates when it renews, and writes them into the new
one. So everybody who checks the new certificate knows them, even without having heard of the renewal.

The extension is not critical: other programs ignore it. Its value is an OCTET STRING in DER with these parts: the time
when the first certificate of the line became valid; the time when this certificate's own lifetime began (both in
seconds since 1970, 8 bytes, big-endian); and the SHA-256 of the certificates that it was renewed from, the latest
first.

A renewed certificate is valid from the start of its predecessor's own lifetime. So a certificate that was renewed while
a clock was ahead is valid immediately after the clock is corrected. Its own lifetime tells when it must be renewed.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from souverix.trust.errors import CertificateRefused, Reason

#: Most earlier certificates that are listed: the first of the line and the latest ones. A certificate is renewed after
#: two thirds of its lifetime, so they cover ten lifetimes, which is ten days for a node. Each takes 32 bytes in every
#: handshake.
MAX_RENEWED_FROM: Final = 16

#: An object identifier that needs no registration, because it is made from a UUID (ITU-T X.667).
OID: Final = x509.ObjectIdentifier("2.25.317420142353644962901603865587850818377")

_HASH_BYTES: Final = 32
_TIME_BYTES: Final = 8
_OCTET_STRING: Final = 0x04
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
    """The line of a certificate, which begins it unless it was renewed. Raises `CertificateRefused`."""
    begins, ends = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    try:
        found = certificate.extensions.get_extension_for_oid(OID).value
    except x509.ExtensionNotFound:
        return Lineage(begins, begins)
    value = _unwrapped(found.value) if isinstance(found, x509.UnrecognizedExtension) else None
    if value is None:
        raise _malformed()
    began_s, life_began_s = (
        int.from_bytes(value[at : at + _TIME_BYTES]) for at in (0, _TIME_BYTES)
    )
    hashes_ = value[2 * _TIME_BYTES :]
    count, rest = divmod(len(hashes_), _HASH_BYTES)
    in_order = began_s <= _seconds(begins) <= life_began_s <= _seconds(ends)
    if rest or not 0 < count <= MAX_RENEWED_FROM or not in_order:
        raise _malformed()
    return Lineage(
        _EPOCH + timedelta(seconds=began_s),
        _EPOCH + timedelta(seconds=life_began_s),
        tuple(hashes_[at : at + _HASH_BYTES] for at in range(0, len(hashes_), _HASH_BYTES)),
    )


def renewed_not_before(certificate: x509.Certificate, life_begins: datetime) -> datetime:
    """When a certificate becomes valid that is renewed from `certificate`. Raises `CertificateRefused`."""
    return min(life_begins, lineage_of(certificate).life_began)


def lineage_extension(
    certificate: x509.Certificate, life_begins: datetime
) -> x509.UnrecognizedExtension:
    """The extension for a certificate renewed from `certificate`. Raises `CertificateRefused`."""
    line = lineage_of(certificate)
    predecessors = (certificate.fingerprint(hashes.SHA256()), *line.renewed_from)
    if len(predecessors) > MAX_RENEWED_FROM:
        predecessors = (*predecessors[: MAX_RENEWED_FROM - 1], predecessors[-1])
    times = (min(line.began, life_begins), life_begins)
    return x509.UnrecognizedExtension(
        OID,
        _wrapped(
            b"".join((*(_seconds(time).to_bytes(_TIME_BYTES) for time in times), *predecessors))
        ),
    )


def _seconds(time: datetime) -> int:
    return int((time - _EPOCH).total_seconds())


def _wrapped(value: bytes) -> bytes:
    """An OCTET STRING in DER, whose length takes as few bytes as possible."""
    size = len(value)
    if size < 0x80:
        return bytes([_OCTET_STRING, size]) + value
    length = size.to_bytes((size.bit_length() + 7) // 8)
    return bytes([_OCTET_STRING, 0x80 | len(length)]) + length + value


def _unwrapped(data: bytes) -> bytes | None:
    """The content of an OCTET STRING. None if `data` is anything other than the output of `_wrapped`."""
    if len(data) < 2:
        return None
    skipped = 2 + (data[1] & 0x7F if data[1] & 0x80 else 0)
    value = data[skipped:]
    return value if _wrapped(value) == data else None


def _malformed() -> CertificateRefused:
    return CertificateRefused(
        Reason.MALFORMED,
        "the certificate's list of its predecessors is malformed",
    )
