"""Verifies X.509 certificate chains of signers (the part of RFC 5280 section 6 that concerns signing).

Works offline: it checks neither host names nor revocations.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from souverix.trust.certificates import check_time, extension_of, parse_der
from souverix.trust.errors import CertificateRefused
from souverix.trust.evidence.keys import SUPPORTED_KEYS, PublicKey, is_supported
from souverix.v1 import supply_chain_pb2

#: Most certificates between signer and root, including the signer's.
MAX_CHAIN: Final = 6


class Chain(NamedTuple):
    """A verified chain."""

    key: PublicKey
    #: From the signer's certificate to the root.
    certificates: tuple[x509.Certificate, ...]
    #: When the first certificate expires, in milliseconds since the epoch.
    expire_ms: int


class BadChain(ValueError):
    """The chain does not lead to the trusted root. The signer needs another chain, or the domain another root."""


def verify_chain(documents: Sequence[bytes], root: x509.Certificate, now_ms: int) -> Chain:
    """Returns the verified chain from the signer's certificate to a root. Raises `BadChain`.

    `documents` are the certificates in DER, in any order. Each on the way to the root must be valid now. The signer's
    must allow signatures. All others must belong to authorities that may sign certificates, and that allow this many
    authorities below them.
    """
    if not 0 < len(documents) <= MAX_CHAIN:
        raise BadChain(f"a chain holds 1 to {MAX_CHAIN} certificates")
    now = datetime.fromtimestamp(now_ms / 1000, UTC)
    try:
        chain = _path([parse_der(document) for document in documents], root)
        for certificate in chain:
            check_time(certificate, now)
    except CertificateRefused as error:
        raise BadChain(str(error)) from error
    for below, authority in enumerate(chain[1:]):
        _check_authority(authority, below)
    usage = extension_of(chain[0], x509.KeyUsage)
    if usage is not None and not usage.digital_signature:
        raise BadChain("the signer's certificate does not allow signatures")
    try:
        key = chain[0].public_key()
    except (ValueError, UnsupportedAlgorithm) as error:
        raise BadChain("the signer's key is damaged, or of a kind that is not read here") from error
    end = min(certificate.not_valid_after_utc for certificate in chain)
    return Chain(accepted_key(key), tuple(chain), int(end.timestamp() * 1000))


def accepted_key(key: object) -> PublicKey:
    """Returns the key if its type is supported. Raises `BadChain`."""
    if not is_supported(key):
        raise BadChain(SUPPORTED_KEYS)
    return key


def chain_of(documents: Sequence[bytes]) -> list[supply_chain_pb2.Certificate]:
    """Returns certificates in DER as a twin shows them. Omits unreadable ones."""
    messages = []
    for document in documents[:MAX_CHAIN]:
        with contextlib.suppress(CertificateRefused, ValueError):
            certificate = parse_der(document)
            entry = supply_chain_pb2.Certificate(
                issuer=certificate.issuer.rfc4514_string(),
                subject=certificate.subject.rfc4514_string(),
                signature=f"{certificate.signature_algorithm_oid.dotted_string}:{certificate.signature.hex()}",
            )
            entry.valid_until_time.FromDatetime(certificate.not_valid_after_utc)
            messages.append(entry)
    return messages


def _path(
    certificates: Sequence[x509.Certificate], root: x509.Certificate
) -> list[x509.Certificate]:
    """Returns the certificates from the signer's to the root, each issued by the next. Raises `BadChain`."""
    chain = [next((each for each in certificates if not _is_authority(each)), certificates[0])]
    while chain[-1] != root:
        candidates = (each for each in (root, *certificates) if each not in chain)
        issuer = next((each for each in candidates if _has_issued(each, chain[-1])), None)
        if issuer is None:
            name = chain[-1].subject.rfc4514_string()[:120]
            raise BadChain(
                f"the issuer of {name} is neither a trusted root nor among the certificates"
            )
        chain.append(issuer)
    return chain


def _is_authority(certificate: x509.Certificate) -> bool:
    constraints = extension_of(certificate, x509.BasicConstraints)
    return constraints is not None and constraints.ca


def _has_issued(authority: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except (InvalidSignature, ValueError, TypeError, UnsupportedAlgorithm):
        return False
    return True


def _check_authority(authority: x509.Certificate, below: int) -> None:
    """Raises `BadChain` unless a certificate is that of an authority that allows `below` authorities below it."""
    name = authority.subject.rfc4514_string()[:120]
    constraints = extension_of(authority, x509.BasicConstraints)
    usage = extension_of(authority, x509.KeyUsage)
    if constraints is None or not constraints.ca or (usage and not usage.key_cert_sign):
        raise BadChain(f"the certificate of {name} is not that of an authority")
    if constraints.path_length is not None and below > constraints.path_length:
        raise BadChain(f"{name} allows only {constraints.path_length} authorities below it")
