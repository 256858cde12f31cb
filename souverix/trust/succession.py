"""How the holder of a certificate follows a rotation: new roots, and new authorities above its certificate.

A root names its successor by a signature over

    "souverix root certificate succession 1" 0x00, SHA-256 of the earlier root, SHA-256 of the next one

So a holder that was away comes from the root that it has to the present one, whoever delivers the successions.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from souverix.trust.authority import Authority
from souverix.trust.certificates import (
    MAX_CHAIN,
    MAX_ROOTS,
    identity_of,
    issuer_among,
    key_hash_of,
    parse_der,
    path_to_root,
    to_der,
    to_pem,
)
from souverix.trust.errors import CertificateRefused, Reason
from souverix.trust.files import Credentials, TrustFiles, write_file
from souverix.trust.keys import is_signed_by_tls_key, sign_with_tls_key
from souverix.v1 import trust_pb2

#: Most successions that are kept and read. A holder that has missed more must be given the root by hand.
MAX_SUCCESSIONS: Final = 16

#: Bytes of the id by which a holder names a certificate. It tells certificates apart, and proves nothing.
ID_BYTES: Final = 8

#: Most withdrawn keys that a holder keeps: 16 for each domain of a long path.
MAX_WITHDRAWN_KEYS: Final = 128

_LABEL = b"souverix root certificate succession 1\0"

Succession = trust_pb2.RootCertificateSuccession


def sign_succession(root: Authority, successor: x509.Certificate) -> Succession:
    """Signs with the key of a root that another root follows it."""
    return Succession(
        previous=to_der(root.certificate),
        next=to_der(successor),
        signature=sign_with_tls_key(root.key, _signed(root.certificate, successor)),
    )


def successors(
    trusted: Iterable[x509.Certificate], successions: Sequence[Succession]
) -> set[x509.Certificate]:
    """Returns the trusted roots, and all to which successions lead from them. Raises `CertificateRefused`."""
    reached = set(trusted)
    for succession in successions[-MAX_SUCCESSIONS:]:
        previous, successor = parse_der(succession.previous), parse_der(succession.next)
        if previous in reached and is_signed_by_tls_key(
            previous.public_key(), _signed(previous, successor), succession.signature
        ):
            reached.add(successor)
    return reached


def follow(
    trusted: Sequence[x509.Certificate], bundle: trust_pb2.TrustBundle
) -> tuple[x509.Certificate, ...]:
    """Returns the roots to trust from now on: those of the bundle that follow from the trusted ones.

    If none does, the trusted ones stay. Raises `CertificateRefused`.
    """
    reached = successors(trusted, bundle.successions)
    offered = (parse_der(root) for root in bundle.roots[:MAX_ROOTS])
    return tuple(root for root in offered if root in reached) or tuple(trusted)


def adopted(credentials: Credentials, bundle: trust_pb2.TrustBundle) -> Credentials:
    """Returns the credentials with the roots and authorities of a bundle. Raises `CertificateRefused`."""
    authorities = [parse_der(each) for each in bundle.authorities[:MAX_CHAIN]]
    return rechained(credentials, follow(credentials.roots, bundle), authorities)


def rechained(
    credentials: Credentials,
    roots: Sequence[x509.Certificate],
    authorities: Sequence[x509.Certificate],
) -> Credentials:
    """Returns the credentials with other roots, and with the same certificate below other authorities.

    The authorities are taken only if one of them has the issuer's key, and they lead to one of the roots along the same
    domains. The root of the resulting chain always stays trusted. Raises `CertificateRefused`.
    """
    leaf = credentials.leaf
    if (issuer := issuer_among(leaf, authorities)) is not None:
        certificates = (leaf, *authorities[authorities.index(issuer) :])
        try:
            if path_to_root(certificates, roots) == credentials.path:
                return replace(credentials, certificates=certificates, roots=tuple(roots))
        except CertificateRefused:
            pass  # They lead to a root that the holder cannot follow.
    kept = dict.fromkeys((*roots, credentials.authorities[-1]))
    return replace(credentials, roots=tuple(kept))


def must_renew(credentials: Credentials, bundle: trust_pb2.TrustBundle) -> bool:
    """Tells whether another key now issues the certificates of the holder's domain. Raises `CertificateRefused`.

    A certificate that the root in use has issued itself stays: it serves when the authority is stolen.
    """
    if not bundle.authorities:
        return False
    authority = parse_der(bundle.authorities[0])
    if identity_of(authority).domain != credentials.identity.domain:
        return False
    root = issuer_among(authority, credentials.roots)
    return issuer_among(credentials.leaf, [authority, root] if root else [authority]) is None


def check_not_withdrawn(
    authorities: Iterable[x509.Certificate], own: Credentials, withdrawn_keys: Sequence[bytes]
) -> None:
    """Raises `CertificateRefused` if one of the authorities has a withdrawn key that is not in the holder's own chain.

    The exception lets an operator bring back a node that a thief has told to refuse the real authority.
    """
    refused = set(withdrawn_keys) - set(map(key_hash_of, own.authorities))
    for each in authorities:
        if key_hash_of(each) in refused:
            raise CertificateRefused(
                Reason.WITHDRAWN, f"this authority of {identity_of(each).domain} is withdrawn"
            )


def write_credentials(files: TrustFiles, before: Credentials, after: Credentials) -> None:
    """Writes what differs. The files are usable after each step. Raises `FilesUnusable`.

    The key may differ only if it is in one file with the certificates.
    """
    trusted = before.roots
    if after.certificates != before.certificates:
        if (root := after.authorities[-1]) not in trusted:
            trusted = (before.authorities[-1], root)
            write_file(files.roots, to_pem(trusted), private=False)
        has_key = files.key == files.certificate
        key_pem = after.key_pem if has_key else b""
        write_file(files.certificate, key_pem + after.chain_pem, private=has_key)
    if after.roots != trusted:
        write_file(files.roots, after.roots_pem, private=False)


def certificate_id(certificate: x509.Certificate) -> bytes:
    """Returns the id by which `InstalledTrust` names a certificate."""
    return certificate.fingerprint(hashes.SHA256())[:ID_BYTES]


def held_by(
    credentials: Credentials, withdrawn_keys: Sequence[bytes] = ()
) -> trust_pb2.InstalledTrust:
    """Returns what a holder tells its controller about its roots and authorities."""
    above = (each for each in credentials.certificates[1:] if each not in credentials.roots)
    return trust_pb2.InstalledTrust(
        roots=map(certificate_id, credentials.roots),
        authorities=map(certificate_id, above),
        withdrawn_keys=_id_of_keys(withdrawn_keys),
    )


def holds(held: trust_pb2.InstalledTrust, bundle: trust_pb2.TrustBundle) -> bool:
    """Tells whether a holder has the roots, authorities and withdrawn keys of a bundle, and no others."""
    roots, authorities = (
        [hashlib.sha256(der).digest()[:ID_BYTES] for der in each]
        for each in (bundle.roots, bundle.authorities)
    )
    return (
        held.authorities == authorities
        and (not roots or held.roots == roots)
        and held.withdrawn_keys == _id_of_keys(bundle.withdrawn_keys)
    )


def bounded(held: trust_pb2.InstalledTrust) -> trust_pb2.InstalledTrust:
    """Returns no more of what a holder has told than an honest one can tell."""
    return trust_pb2.InstalledTrust(
        roots=[each[:ID_BYTES] for each in held.roots[:MAX_ROOTS]],
        authorities=[each[:ID_BYTES] for each in held.authorities[:MAX_CHAIN]],
        withdrawn_keys=held.withdrawn_keys[:ID_BYTES],
    )


def _id_of_keys(keys: Sequence[bytes]) -> bytes:
    return hashlib.sha256(b"".join(keys)).digest()[:ID_BYTES] if keys else b""


def _signed(previous: x509.Certificate, successor: x509.Certificate) -> bytes:
    return _LABEL + previous.fingerprint(hashes.SHA256()) + successor.fingerprint(hashes.SHA256())
