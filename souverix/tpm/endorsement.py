"""Fingerprints endorsement keys, and verifies their certificates against a TPM manufacturer's CAs.

Invariant: every chain ends at a root that an administrator configured. A TPM may supply intermediate CAs, but they are
untrusted input. Chains grow from the roots, so a key verifies signatures only after a trusted CA has certified it.

Source: TCG EK Credential Profile for TPM 2.0. The verifiers in `cryptography` are not used because they enforce Web PKI
rules, which these certificates do not follow.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final

from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from souverix.tpm.certificates import (
    Certificate,
    CertificateError,
    parse_certificate,
    parse_pem_certificates,
)

#: The extended key usage tcg-kp-EKCertificate.
ENDORSEMENT_USAGE: Final = "2.23.133.8.1"

#: Maximum CA certificates per manufacturer. Infineon published 92 in 2026.
MAX_MANUFACTURER_CAS: Final = 128

#: Maximum intermediate CAs from a TPM, which limits the work that an unauthenticated client can cause. Intel stores 3.
MAX_INTERMEDIATES: Final = 8

#: The prefix of the TCG's object identifiers, and anyExtendedKeyUsage.
_TCG_PREFIX, _ANY_USAGE = "2.23.133.", "2.5.29.37.0"

_DECRYPTION_USAGES: Final = frozenset({"key_encipherment", "key_agreement"})

#: The extensions that may be critical. The last three only describe the TPM and its issuer.
_KNOWN_EXTENSIONS: Final = frozenset({
    "basic_constraints", "key_usage", "extended_key_usage",
    "certificate_policies", "subject_alt_name", "subject_directory_attributes",
})  # fmt: skip

#: A certificate followed by its issuers, up to the root.
_Chain = tuple[Certificate, ...]


class UnknownIssuerError(CertificateError):
    """The chain does not lead to this manufacturer, so it may belong to another one."""


def fingerprint(key: PublicKeyTypes) -> str:
    """Returns the SHA-256 of a key's SubjectPublicKeyInfo, as 64 hexadecimal digits."""
    key_der = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(key_der).hexdigest()


def parse_endorsement_certificate(der: bytes, key: PublicKeyTypes) -> Certificate:
    """Parses a certificate, and checks that it describes `key` as an endorsement key. Raises `CertificateError`."""
    if not der:
        raise CertificateError("the TPM has no certificate for its endorsement key")
    certificate = parse_certificate(der)
    if certificate.public_key != key:
        raise CertificateError("the certificate is for a different key")
    if certificate.is_ca or not _has_endorsement_usage(certificate):
        raise CertificateError("the certificate's key usage is not that of an endorsement key")
    return certificate


def parse_intermediates(data: bytes) -> list[Certificate]:
    """Parses a TPM's concatenated CA certificates, up to `MAX_INTERMEDIATES` or the first malformed one.

    Unusable data is not an error, because the configured CAs may be enough to build the chain.
    """
    certificates: list[Certificate] = []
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
                f"has more than {MAX_MANUFACTURER_CAS} certificates; split them across multiple "
                "manufacturer resources"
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
        self._chains = _extend_chains(
            [(root,) for root in roots], [ca for ca in cas if ca not in roots]
        )
        self._cas = {chain[0] for chain in self._chains}
        for ca in cas:
            if not ca.can_issue:
                raise ValueError(f"contains {ca.subject.text!r}, which is not a CA certificate")
            if ca not in self._cas:
                reason = _explain_missing_chain(ca, cas, self._chains)
                raise ValueError(
                    f"contains {ca.subject.text!r}, but not a chain to its root CA: {reason}"
                )

    def verify(self, leaf: Certificate, intermediates: Sequence[Certificate], now: datetime) -> str:
        """Verifies an endorsement key certificate, and returns the hex SHA-256 of its root CA's certificate.

        Args:
            leaf: The result of `parse_endorsement_certificate`.
            intermediates: The untrusted CA certificates from the TPM, in any order.
            now: The time at which the whole chain must be valid.

        Raises:
            CertificateError: If there is no valid chain. The message gives the reason.
        """
        chains, problems = _extend_chains(self._chains, intermediates), []
        for chain in chains:
            if chain[0].can_issue and leaf.is_signed_by(chain[0]):
                problem = self._find_problem((leaf, *chain), now)
                if not problem:
                    return _digest(chain[-1])
                problems.append(problem)
        if problems:
            raise CertificateError(problems[0])
        raise _explain_missing_chain(leaf, intermediates, chains)

    def _find_problem(self, chain: _Chain, now: datetime) -> str:
        """Returns why a correctly signed chain is invalid, or an empty string."""
        for position, certificate in enumerate(chain):
            name = _describe(certificate)
            if now < certificate.not_before:
                return f"{name} is not valid until {certificate.not_before:%Y-%m-%d %H:%M} UTC"
            if now > certificate.not_after:
                return f"{name} expired on {certificate.not_after:%Y-%m-%d}"
            if (
                certificate.max_path_length is not None
                and position - 1 > certificate.max_path_length
            ):
                return f"the chain exceeds the path length limit of {name}"
            if certificate in self._cas:
                continue
            if certificate.signature.hash_algorithm.name == "sha1":
                return f"{name} is signed with SHA-1"
            if not _allows_tpm_usage(certificate):
                return f"{name} is restricted to other purposes by its extended key usage"
            if unknown_extensions := certificate.critical_extensions - _KNOWN_EXTENSIONS:
                return (
                    f"{name} has the unsupported critical extension {min(unknown_extensions):.64}"
                )
        # A root may also have CAs for other products, whose decryption keys must not pass as endorsement keys.
        if chain[0].extended_key_usages is None and chain[1] not in self._cas:
            return (
                "the certificate has no extended key usage, so its issuer "
                f"{chain[1].subject.text!r} must be among the manufacturer's certificates"
            )
        return ""


def _has_endorsement_usage(certificate: Certificate) -> bool:
    usages = certificate.key_usages
    if certificate.extended_key_usages is None:
        # Google Cloud omits the extension. Only the key usage distinguishes its endorsement and attestation keys.
        return bool(usages and usages <= _DECRYPTION_USAGES)
    can_decrypt = usages is None or bool(usages & _DECRYPTION_USAGES)
    return can_decrypt and ENDORSEMENT_USAGE in certificate.extended_key_usages


def _allows_tpm_usage(certificate: Certificate) -> bool:
    """Returns False if the issuer limited the certificate to purposes unrelated to TPMs, such as TLS."""
    usages = certificate.extended_key_usages
    return usages is None or any(
        usage == _ANY_USAGE or usage.startswith(_TCG_PREFIX) for usage in usages
    )


def _extend_chains(
    trusted_chains: Iterable[_Chain], candidates: Sequence[Certificate]
) -> list[_Chain]:
    """Returns the trusted chains, plus one chain for each candidate that descends from them."""
    chains = list(trusted_chains)
    for chain in chains:  # A breadth-first search: the loop also visits the chains that it appends.
        if chain[0].can_issue:
            issued = [candidate for candidate in candidates if candidate.is_signed_by(chain[0])]
            chains.extend((certificate, *chain) for certificate in issued)
            candidates = [candidate for candidate in candidates if candidate not in issued]
    return chains


def _explain_missing_chain(
    certificate: Certificate, intermediates: Iterable[Certificate], chains: Iterable[_Chain]
) -> CertificateError:
    """Follows issuer names from a certificate that has no chain, and describes the link that is broken."""
    verified = {chain[0].subject: chain[0] for chain in chains}
    unvisited = {intermediate.subject: intermediate for intermediate in intermediates}
    while certificate.issuer not in verified and certificate.issuer in unvisited:
        certificate = unvisited.pop(certificate.issuer)
    issuer_name = repr(certificate.issuer.text)
    if certificate.issuer not in verified:
        return UnknownIssuerError(
            f"the issuer {issuer_name} is not among the trusted CA certificates"
        )
    if not verified[certificate.issuer].can_issue:
        return CertificateError(f"the issuer {issuer_name} is not allowed to sign certificates")
    return CertificateError(f"{_describe(certificate)} has no valid signature from {issuer_name}")


def _describe(certificate: Certificate) -> str:
    return f"CA {certificate.subject.text!r}" if certificate.is_ca else "the certificate"


def _digest(certificate: Certificate) -> str:
    return hashlib.sha256(certificate.der).hexdigest()
