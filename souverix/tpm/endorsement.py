"""Fingerprints endorsement keys, and verifies their certificates against a TPM manufacturer's CAs.

Invariant: every chain ends at a root that an administrator configured. A TPM may supply intermediate CAs, but they are
untrusted input.

Source: TCG EK Credential Profile for TPM 2.0.
"""

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final

from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from souverix.pkix.certificates import CertificateError, Problem
from souverix.pkix.paths import Purpose, build_paths, explain_missing_path, extend_paths, select_valid_path
from souverix.tpm.certificates import TpmCertificate, parse_certificate, parse_pem_certificates

#: The extended key usage tcg-kp-EKCertificate.
ENDORSEMENT_USAGE: Final = "2.23.133.8.1"

#: Maximum CA certificates per manufacturer. Infineon published 92 in 2026.
MAX_MANUFACTURER_CAS: Final = 128

#: Maximum intermediate CAs from a TPM, which limits the work that an unauthenticated client can cause. Intel stores 3.
MAX_INTERMEDIATES: Final = 8

#: The prefix of the TCG's object identifiers.
_TCG_PREFIX: Final = "2.23.133."

_DECRYPTION_USAGES: Final = frozenset({"key_encipherment", "key_agreement"})

#: Manufacturers mark their CAs with various TCG usages. `parse_endorsement_certificate` is stricter about the leaf.
_ENDORSEMENT: Final = Purpose("TPM endorsement", _DECRYPTION_USAGES, lambda usage: usage.startswith(_TCG_PREFIX))


def fingerprint(key: PublicKeyTypes) -> str:
    """Returns the SHA-256 of a key's SubjectPublicKeyInfo, as 64 hexadecimal digits."""
    key_der = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(key_der).hexdigest()


def parse_endorsement_certificate(der: bytes, key: PublicKeyTypes) -> TpmCertificate:
    """Parses a certificate, and checks that it describes `key` as an endorsement key. Raises `CertificateError`."""
    if not der:
        raise CertificateError("the TPM has no certificate for its endorsement key")
    certificate = parse_certificate(der)
    if certificate.public_key != key:
        raise CertificateError("the certificate is for a different key")
    if certificate.is_ca or not _has_endorsement_usage(certificate):
        raise CertificateError("the certificate's key usage is not that of an endorsement key")
    return certificate


def parse_intermediates(data: bytes) -> list[TpmCertificate]:
    """Parses a TPM's concatenated CA certificates, up to `MAX_INTERMEDIATES` or the first malformed one.

    Unusable data is not an error, because the configured CAs may be enough to build the chain.
    """
    certificates: list[TpmCertificate] = []
    with suppress(CertificateError):
        while data and len(certificates) < MAX_INTERMEDIATES:
            certificates.append(parse_certificate(data))
            data = data[len(certificates[-1].der) :].lstrip(b"\0\xff")  # An NV index can be padded.
    return certificates


class ManufacturerCas:
    """A TPM manufacturer's root and intermediate CAs."""

    def __init__(self, pem: str) -> None:
        """Raises `ValueError` unless every certificate in `pem` is a CA that chains to a root in the same bundle."""
        if pem.count("BEGIN CERTIFICATE") > MAX_MANUFACTURER_CAS:
            raise ValueError(
                f"has more than {MAX_MANUFACTURER_CAS} certificates; split them across multiple manufacturer resources"
            )
        try:
            cas = parse_pem_certificates(pem.encode())
        except CertificateError as error:
            raise ValueError(f"must contain one or more valid PEM certificates: {error}") from error
        # If a CA was renewed with the same key, chains use the certificate that expires last.
        cas.sort(key=lambda ca: ca.not_after, reverse=True)
        roots = [ca for ca in cas if ca.is_signed_by(ca)]
        #: The subject of each root, by the SHA-256 of its certificate.
        self.roots = {_digest(root): root.subject.text for root in roots}
        self._paths = extend_paths([(root,) for root in roots], [ca for ca in cas if ca not in roots])
        self._cas = {path[0] for path in self._paths}
        for ca in cas:
            if not ca.can_issue:
                raise ValueError(f"contains {ca.subject.text!r}, which is not a CA certificate")
            if ca not in self._cas:
                reason = explain_missing_path(ca, cas, self._paths)
                raise ValueError(f"contains {ca.subject.text!r}, but not a chain to its root CA: {reason}")

    def verify(self, leaf: TpmCertificate, intermediates: Sequence[TpmCertificate], now: datetime) -> str:
        """Verifies an endorsement key certificate, and returns the hex SHA-256 of its root CA's certificate.

        Args:
            leaf: The result of `parse_endorsement_certificate`.
            intermediates: The untrusted CA certificates from the TPM, in any order.
            now: The time at which the whole chain must be valid.

        Raises:
            CertificateError: If there is no valid chain. The message gives the reason.
        """
        paths = build_paths(leaf, intermediates, self._paths)
        path = select_valid_path(paths, _ENDORSEMENT, now, vetted_cas=self._cas)
        # A root may also have CAs for other products, whose decryption keys must not pass as endorsement keys.
        if leaf.extended_key_usages is None and path[1] not in self._cas:
            raise CertificateError(
                "the certificate has no extended key usage, so its issuer "
                f"{path[1].subject.text!r} must be among the manufacturer's certificates",
                Problem.WRONG_PURPOSE,
            )
        return _digest(path[-1])


def _has_endorsement_usage(certificate: TpmCertificate) -> bool:
    usages = certificate.key_usages
    if certificate.extended_key_usages is None:
        # Google Cloud omits the extension. Only the key usage distinguishes its endorsement and attestation keys.
        return bool(usages and usages <= _DECRYPTION_USAGES)
    can_decrypt = usages is None or bool(usages & _DECRYPTION_USAGES)
    return can_decrypt and ENDORSEMENT_USAGE in certificate.extended_key_usages


def _digest(certificate: TpmCertificate) -> str:
    return hashlib.sha256(certificate.der).hexdigest()
