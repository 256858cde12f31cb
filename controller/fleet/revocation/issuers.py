"""Checks whether the certificate with which a user created a command, job or join token has since been revoked.

Expired revocations still count, because a command can wait for longer than its issuer's certificate lasts. Renewing the
certificate, its expiry and an ordinary CA rotation change nothing.
"""

import contextlib
from collections.abc import Iterator

from controller.fleet.revocation.entries import read_revocation
from controller.fleet.revocation.targets import CertificateRef, fingerprint_subject, identity_subject
from controller.fleet.state_view import StateView
from controller.fleet.trust import read_domain_trust
from federation.errors import InvalidWrite
from souverix.internal.v1.records_pb2 import IssuerCertificate


def is_revoked(state_view: StateView, certificate: IssuerCertificate) -> bool:
    """Returns whether a revocation covers a certificate, or its CA is compromised. False for an empty message."""
    entries = filter(None, (read_revocation(state_view, *key) for key in _iter_revocation_keys(certificate)))
    is_listed = any(_was_issued_before(certificate, entry.issued_before_s) for entry in entries)
    return is_listed or _has_compromised_ca(state_view, certificate)


def was_revoked_since(state_view: StateView, domain: str, principal: str, time_s: int) -> bool:
    """Returns whether a domain has revoked every certificate that a principal had at `time_s`, since the epoch."""
    with contextlib.suppress(InvalidWrite):  # Not every principal has certificates.
        entry = read_revocation(state_view, domain, identity_subject(principal))
        return entry is not None and (entry.issued_before_s is None or time_s < entry.issued_before_s)
    return False


def is_covered_by(certificate: IssuerCertificate, domain: str, subject: str, issued_before_s: int | None) -> bool:
    """Returns whether one revocation, which need not have been written, covers a certificate.

    `issued_before_s` is the cutoff of an identity's revocation in seconds since the epoch, and otherwise None.
    """
    return (domain, subject) in _iter_revocation_keys(certificate) and _was_issued_before(certificate, issued_before_s)


def _iter_revocation_keys(certificate: IssuerCertificate) -> Iterator[tuple[str, str]]:
    """Yields the domain and subject of every revocation that can refer to a certificate."""
    if not certificate.chain:
        return
    for link in certificate.chain:
        yield from CertificateRef(link.domain, link.fingerprint.hex(), link.serial_number.hex().lstrip("0")).keys
    domain = certificate.chain[0].domain
    for predecessor in certificate.renewed_from:
        yield domain, fingerprint_subject(predecessor.hex())
    with contextlib.suppress(InvalidWrite):  # A faulty peer can record any principal.
        yield domain, identity_subject(certificate.principal)


def _was_issued_before(certificate: IssuerCertificate, cutoff_s: int | None) -> bool:
    return cutoff_s is None or certificate.lineage_start_time.seconds < cutoff_s


def _has_compromised_ca(state_view: StateView, certificate: IssuerCertificate) -> bool:
    trust = read_domain_trust(state_view, certificate.chain[0].domain) if certificate.chain else None
    key_hash = certificate.ca_key_hash
    return trust is not None and key_hash in trust.withdrawn and not trust.is_uncompromised_key(key_hash)
