"""Fingerprints endorsement keys, and verifies their certificates against a TPM manufacturer's CAs.

Source: TCG EK Credential Profile for TPM 2.0. The verifiers in `cryptography` are not used because they enforce Web PKI
rules, which these certificates do not follow. A node supplies only its own certificate; all CA certificates are
configured by an administrator.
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

#: Maximum CA certificates per manufacturer. Limits the signature checks that an unauthenticated client can trigger.
MAX_MANUFACTURER_CAS: Final = 64

#: The exceptions that `cryptography` raises for an unusable certificate or key.
CERTIFICATE_ERRORS: Final = (
    ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion, x509.ExtensionNotFound,
    x509.DuplicateExtension, x509.UnsupportedGeneralNameType,
)  # fmt: skip


def fingerprint(key: PublicKeyTypes) -> str:
    """Returns the SHA-256 of a key's SubjectPublicKeyInfo, as 64 hexadecimal digits."""
    key_der = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(key_der).hexdigest()


def read_certificate(stored_data: bytes) -> x509.Certificate:
    """Parses a DER certificate, ignoring any trailing padding from the TPM. Raises one of `CERTIFICATE_ERRORS`."""
    if stored_data.startswith(b"\x30\x82"):
        stored_data = stored_data[: 4 + int.from_bytes(stored_data[2:4], "big")]
    return x509.load_der_x509_certificate(stored_data)


class ManufacturerCas:
    """A TPM manufacturer's root and intermediate CAs."""

    def __init__(self, pem: str) -> None:
        """Raises `ValueError` unless every certificate in `pem` is a CA that chains to a root in the same bundle."""
        try:
            certificates = x509.load_pem_x509_certificates(pem.encode())
            names = {
                certificate: certificate.subject.rfc4514_string() for certificate in certificates
            }
        except CERTIFICATE_ERRORS as error:
            raise ValueError("must contain one or more valid PEM certificates") from error
        if len(names) > MAX_MANUFACTURER_CAS:
            raise ValueError(
                f"has more than {MAX_MANUFACTURER_CAS} certificates; split them across multiple "
                "manufacturer resources"
            )
        #: The chain from each CA certificate to its root.
        self._chains = {root: [root] for root in names if _is_issued_by(root, root)}
        #: The subject of each root, by the SHA-256 of its certificate.
        self.roots = {_digest(root): names[root] for root in self._chains}
        issuers = list(self._chains)
        while issuers:
            issuer = issuers.pop()
            for certificate in names:
                if certificate not in self._chains and _is_issued_by(certificate, issuer):
                    self._chains[certificate] = [certificate, *self._chains[issuer]]
                    issuers.append(certificate)
        for certificate, name in names.items():
            if not _is_ca(certificate):
                raise ValueError(f"contains {name[:160]!r}, which is not a CA certificate")
            if certificate not in self._chains:
                raise ValueError(f"contains {name[:160]!r}, but not a chain to its root CA")

    def find_root(self, certificate: bytes, key: PublicKeyTypes, now: datetime) -> str | None:
        """Verifies an endorsement key's DER certificate. Returns the digest of its root CA, or None if invalid."""
        try:
            leaf = read_certificate(certificate)
            usages = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
            if ENDORSEMENT_USAGE not in usages or leaf.public_key() != key:
                return None
            for issuer, chain in self._chains.items():
                if _is_issued_by(leaf, issuer) and all(
                    member.not_valid_before_utc <= now <= member.not_valid_after_utc
                    for member in (leaf, *chain)
                ):
                    return _digest(chain[-1])
        except CERTIFICATE_ERRORS:
            return None
        return None


def _digest(certificate: x509.Certificate) -> str:
    return hashlib.sha256(certificate.public_bytes(Encoding.DER)).hexdigest()


def _is_ca(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except CERTIFICATE_ERRORS:
        return False


def _is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except CERTIFICATE_ERRORS:
        return False
    return True
