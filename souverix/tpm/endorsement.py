"""Names an endorsement key, and follows its certificate to the root of a manufacturer.

Source: TCG EK Credential Profile for TPM 2.0. The verifiers of `cryptography` apply the rules of the web, which such
certificates and their authorities do not follow. A node supplies only its own certificate; each authority comes from an
administrator.
"""

from __future__ import annotations

import hashlib
from datetime import datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

#: The extended key usage tcg-kp-EKCertificate.
ENDORSEMENT_USAGE: Final = x509.ObjectIdentifier("2.23.133.8.1")

#: Most certificates of one manufacturer. It bounds the signatures that are checked for a stranger.
MAX_AUTHORITIES: Final = 64

#: What `cryptography` raises for a certificate or a key that cannot be used.
UNUSABLE: Final = (
    ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion, x509.ExtensionNotFound,
    x509.DuplicateExtension, x509.UnsupportedGeneralNameType,
)  # fmt: skip


def fingerprint(key: PublicKeyTypes) -> str:
    """Returns the SHA-256 of a key's SubjectPublicKeyInfo, as 64 hexadecimal digits."""
    encoded = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(encoded).hexdigest()


def read_certificate(stored: bytes) -> x509.Certificate:
    """Parses a certificate in DER, without the padding that a TPM may store after it. Raises one of `UNUSABLE`."""
    if stored.startswith(b"\x30\x82"):
        stored = stored[: 4 + int.from_bytes(stored[2:4], "big")]
    return x509.load_der_x509_certificate(stored)


class ManufacturerAuthorities:
    """The roots and the intermediate authorities of a manufacturer."""

    def __init__(self, pem: str) -> None:
        """Raises `ValueError` unless each certificate is that of an authority, and leads to a root among them."""
        try:
            certificates = x509.load_pem_x509_certificates(pem.encode())
            names = {each: each.subject.rfc4514_string() for each in certificates}
        except UNUSABLE as error:
            raise ValueError("has no certificate in PEM, or a damaged one") from error
        if len(names) > MAX_AUTHORITIES:
            raise ValueError(
                f"has more than {MAX_AUTHORITIES} certificates; make two manufacturers of it"
            )
        #: For each authority: itself, and those above it up to its root.
        self._chains = {each: [each] for each in names if _is_issued_by(each, each)}
        #: The subject of each root, by the SHA-256 of its certificate.
        self.roots = {_digest(each): names[each] for each in self._chains}
        issuers = list(self._chains)
        while issuers:
            issuer = issuers.pop()
            for each in names:
                if each not in self._chains and _is_issued_by(each, issuer):
                    self._chains[each] = [each, *self._chains[issuer]]
                    issuers.append(each)
        for each, name in names.items():
            if not _is_authority(each):
                raise ValueError(f"has {name[:160]!r}, which is no certificate authority")
            if each not in self._chains:
                raise ValueError(f"has {name[:160]!r} without the root that has signed it")

    def root_of(self, certificate: bytes, key: PublicKeyTypes, now: datetime) -> str | None:
        """Returns the entry of `roots` that vouches for an endorsement key, or None. `certificate` is in DER."""
        try:
            leaf = read_certificate(certificate)
            usages = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
            if ENDORSEMENT_USAGE not in usages or leaf.public_key() != key:
                return None
            for issuer, chain in self._chains.items():
                if _is_issued_by(leaf, issuer) and all(
                    each.not_valid_before_utc <= now <= each.not_valid_after_utc
                    for each in (leaf, *chain)
                ):
                    return _digest(chain[-1])
        except UNUSABLE:
            return None
        return None


def _digest(certificate: x509.Certificate) -> str:
    return hashlib.sha256(certificate.public_bytes(Encoding.DER)).hexdigest()


def _is_authority(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except UNUSABLE:
        return False


def _is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except UNUSABLE:
        return False
    return True
