"""Verifies signers' X.509 certificate chains, following the parts of RFC 5280 section 6 that apply to signing.

Verification is offline. Host names and revocation status are not checked.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from souverix.trust.certificates import check_time, get_extension, parse_der
from souverix.trust.errors import CertificateRejected
from souverix.trust.evidence.keys import SUPPORTED_KEYS, PublicKey, is_supported
from souverix.v1 import supply_chain_pb2

#: Maximum number of certificates in a presented chain, including the signer's.
MAX_CHAIN: Final = 6


class SignerChain(NamedTuple):
    """A verified chain."""

    key: PublicKey
    #: Ordered from the signer's certificate to the root.
    certificates: tuple[x509.Certificate, ...]
    #: The earliest expiry in the chain, in milliseconds since the epoch.
    expire_ms: int


class BadChain(ValueError):
    """A certificate chain is invalid or does not lead to the trusted root."""


def verify_chain(documents: Sequence[bytes], root: x509.Certificate, now_ms: int) -> SignerChain:
    """Builds and verifies the chain from a signer's certificate to `root`.

    `documents` are DER certificates in any order. Every certificate in the chain must be valid at `now_ms`. The
    signer's certificate must allow digital signatures. The others must be CA certificates whose key usage and path
    length constraints permit the chain.

    Raises:
        BadChain: If there is no valid chain.
    """
    if not 0 < len(documents) <= MAX_CHAIN:
        raise BadChain(f"a certificate chain must contain 1 to {MAX_CHAIN} certificates")
    now = datetime.fromtimestamp(now_ms / 1000, UTC)
    try:
        chain = _build_path([parse_der(document) for document in documents], root)
        for certificate in chain:
            check_time(certificate, now)
    except CertificateRejected as error:
        raise BadChain(str(error)) from error
    for intermediate_count, ca in enumerate(chain[1:]):
        _check_ca(ca, intermediate_count)
    usage = get_extension(chain[0], x509.KeyUsage)
    if usage is not None and not usage.digital_signature:
        raise BadChain("the signer's certificate does not allow signatures")
    try:
        key = chain[0].public_key()
    except (ValueError, UnsupportedAlgorithm) as error:
        raise BadChain("the signer's public key is malformed or of an unsupported type") from error
    expiry = min(certificate.not_valid_after_utc for certificate in chain)
    return SignerChain(require_supported_key(key), tuple(chain), int(expiry.timestamp() * 1000))


def require_supported_key(key: object) -> PublicKey:
    """Returns `key`, or raises `BadChain` if its type is unsupported."""
    if not is_supported(key):
        raise BadChain(SUPPORTED_KEYS)
    return key


def describe_chain(documents: Sequence[bytes]) -> list[supply_chain_pb2.Certificate]:
    """Converts DER certificates to the messages shown in a twin, skipping malformed certificates."""
    messages = []
    for document in documents[:MAX_CHAIN]:
        with contextlib.suppress(CertificateRejected, ValueError):
            certificate = parse_der(document)
            entry = supply_chain_pb2.Certificate(
                issuer=certificate.issuer.rfc4514_string(),
                subject=certificate.subject.rfc4514_string(),
                signature=f"{certificate.signature_algorithm_oid.dotted_string}:{certificate.signature.hex()}",
            )
            entry.valid_until_time.FromDatetime(certificate.not_valid_after_utc)
            messages.append(entry)
    return messages


def _build_path(
    certificates: Sequence[x509.Certificate], root: x509.Certificate
) -> list[x509.Certificate]:
    """Orders certificates from the signer to the root. Raises `BadChain` if an issuer is missing."""
    chain = [next((cert for cert in certificates if not _is_ca(cert)), certificates[0])]
    while chain[-1] != root:
        candidates = (cert for cert in (root, *certificates) if cert not in chain)
        issuer = next((cert for cert in candidates if _has_issued(cert, chain[-1])), None)
        if issuer is None:
            name = chain[-1].subject.rfc4514_string()[:120]
            raise BadChain(
                f"the issuer of {name} is neither a trusted root nor included in the chain"
            )
        chain.append(issuer)
    return chain


def _is_ca(certificate: x509.Certificate) -> bool:
    constraints = get_extension(certificate, x509.BasicConstraints)
    return constraints is not None and constraints.ca


def _has_issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (InvalidSignature, ValueError, TypeError, UnsupportedAlgorithm):
        return False
    return True


def _check_ca(ca: x509.Certificate, intermediate_count: int) -> None:
    """Raises `BadChain` unless `ca` is a CA certificate that allows `intermediate_count` subordinate CAs."""
    name = ca.subject.rfc4514_string()[:120]
    constraints = get_extension(ca, x509.BasicConstraints)
    usage = get_extension(ca, x509.KeyUsage)
    if constraints is None or not constraints.ca or (usage and not usage.key_cert_sign):
        raise BadChain(f"the certificate for {name} is not a CA certificate")
    if constraints.path_length is not None and intermediate_count > constraints.path_length:
        raise BadChain(
            f"the chain exceeds the path length constraint ({constraints.path_length}) of {name}"
        )
