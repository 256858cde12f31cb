"""Verifies signers' X.509 certificate chains for code signing.

Verification is offline. Host names and revocation status are not checked.
"""

import contextlib
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.x509.oid import ExtendedKeyUsageOID

from souverix.pkix.certificates import CertificateError
from souverix.pkix.paths import Purpose, build_paths, select_valid_path
from souverix.pkix.strict import adapt
from souverix.trust.certificates import parse_der
from souverix.trust.errors import CertificateRejected
from souverix.trust.evidence.keys import SUPPORTED_KEYS, PublicKey, is_supported
from souverix.v1 import supply_chain_pb2

#: Maximum number of certificates in a presented chain, including the signer's.
MAX_CHAIN: Final = 6

_CODE_SIGNING: Final = Purpose(
    "code signing",
    frozenset({"digital_signature"}),
    lambda usage: usage == ExtendedKeyUsageOID.CODE_SIGNING.dotted_string,
)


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

    `documents` are DER certificates in any order. Every certificate in the chain must be valid at `now_ms`, and
    must not be restricted to other purposes than code signing.

    Raises:
        BadChain: If there is no valid chain.
    """
    if not 0 < len(documents) <= MAX_CHAIN:
        raise BadChain(f"a certificate chain must contain 1 to {MAX_CHAIN} certificates")
    now = datetime.fromtimestamp(now_ms / 1000, UTC)
    try:
        certificates = [adapt(parse_der(document)) for document in documents]
        signer = next((cert for cert in certificates if not cert.is_ca), certificates[0])
        certificates.remove(signer)
        paths = build_paths(signer, certificates, [(adapt(root),)])
        chain = [cert.source for cert in select_valid_path(paths, _CODE_SIGNING, now)]
    except (CertificateRejected, CertificateError) as error:
        raise BadChain(str(error)) from error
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
