"""Applies root and intermediate CA rotations to a certificate holder's credentials.

Invariant: a holder trusts a new root only if a chain of rotations leads to it from a root that the holder already
trusts. A rotation is the old root's signature over:

    "souverix root certificate succession 1" 0x00, SHA-256 of the old root, SHA-256 of the new root

For example, a node that trusts root R1 is offline while R1 is replaced by R2 and then R3. When it reconnects, it
verifies R1's signature on R2 and R2's signature on R3, and then trusts R3. It does not need to trust the sender.

The format is specific to Souverix; the approach resembles root rotation in TUF.
"""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from souverix.trust.ca import IssuingCa
from souverix.trust.certificates import (
    MAX_CHAIN_LENGTH,
    MAX_ROOTS,
    certificate_identity,
    find_issuer,
    parse_der,
    path_to_root,
    to_der,
    to_pem,
)
from souverix.trust.errors import CertificateRejected
from souverix.trust.files import Credentials, TrustFiles, write_file
from souverix.trust.keys import is_signed_by_tls_key, sign_with_tls_key
from souverix.v1 import trust_pb2

#: Maximum number of retained rotations. A holder that has missed more needs the new root installed manually.
MAX_ROTATIONS: Final = 16

#: The size of the short certificate IDs that holders report. They distinguish certificates but do not authenticate.
ID_BYTES: Final = 8

_LABEL = b"souverix root certificate succession 1\0"

Rotation = trust_pb2.RootCaRotation


def sign_rotation(root: IssuingCa, successor: x509.Certificate) -> Rotation:
    """Signs a root rotation statement in which the CA `root` names `successor` as the new root certificate."""
    return Rotation(
        previous=to_der(root.certificate),
        next=to_der(successor),
        signature=sign_with_tls_key(root.key, _rotation_message(root.certificate, successor)),
    )


def find_reachable_roots(
    trusted_roots: Iterable[x509.Certificate], rotations: Sequence[Rotation]
) -> set[x509.Certificate]:
    """Returns the trusted roots plus all roots that replace them through validly signed rotations.

    Raises `CertificateRejected`.
    """
    reachable_roots = set(trusted_roots)
    for rotation in rotations[-MAX_ROTATIONS:]:
        predecessor, successor = parse_der(rotation.previous), parse_der(rotation.next)
        if predecessor in reachable_roots and is_signed_by_tls_key(
            predecessor.public_key(), _rotation_message(predecessor, successor), rotation.signature
        ):
            reachable_roots.add(successor)
    return reachable_roots


def select_trusted_roots(
    trusted_roots: Sequence[x509.Certificate], bundle: trust_pb2.TrustBundle
) -> tuple[x509.Certificate, ...]:
    """Returns the new set of trusted roots: the bundle's roots that are reachable from `trusted_roots`.

    If none is reachable, returns `trusted_roots` unchanged. Raises `CertificateRejected`.
    """
    reachable_roots = find_reachable_roots(trusted_roots, bundle.rotations)
    bundle_roots = (parse_der(root) for root in bundle.roots[:MAX_ROOTS])
    return tuple(root for root in bundle_roots if root in reachable_roots) or tuple(trusted_roots)


def apply_trust_bundle(credentials: Credentials, bundle: trust_pb2.TrustBundle) -> Credentials:
    """Returns the credentials updated with a trust bundle's roots and CAs. Raises `CertificateRejected`."""
    cas = [parse_der(der) for der in bundle.authorities[:MAX_CHAIN_LENGTH]]
    roots = select_trusted_roots(credentials.roots, bundle)
    return keep_generations(credentials, rechain_credentials(credentials, roots, cas))


def rechain_credentials(
    credentials: Credentials, roots: Sequence[x509.Certificate], cas: Sequence[x509.Certificate]
) -> Credentials:
    """Returns credentials with the same leaf certificate, but new roots and intermediate CAs.

    The new CAs are used only if one of them has the leaf issuer's key, and they chain to one of `roots` along the same
    domain path. The root of the resulting chain always remains trusted. Raises `CertificateRejected`.
    """
    leaf = credentials.leaf
    if (issuer := find_issuer(leaf, cas)) is not None:
        certificates = (leaf, *cas[cas.index(issuer) :])
        try:
            if path_to_root(certificates, roots) == credentials.path:
                return replace(credentials, certificates=certificates, roots=tuple(roots))
        except CertificateRejected:
            pass  # The new CAs chain to a root that the holder does not trust.
    trusted_roots = dict.fromkeys((*roots, credentials.ca_chain[-1]))
    return replace(credentials, roots=tuple(trusted_roots))


def must_renew(credentials: Credentials, bundle: trust_pb2.TrustBundle) -> bool:
    """Returns whether the holder's domain now issues certificates with a different key. Raises `CertificateRejected`.

    A certificate issued directly by the active root is not renewed, because it is needed if the domain CA is
    compromised.
    """
    if not bundle.authorities:
        return False
    ca = parse_der(bundle.authorities[0])
    if certificate_identity(ca).domain != credentials.identity.domain:
        return False
    root = find_issuer(ca, credentials.roots)
    return find_issuer(credentials.leaf, [ca, root] if root else [ca]) is None


def keep_generations(old_credentials: Credentials, new_credentials: Credentials) -> Credentials:
    """Returns the new credentials, but with the old CA chain if that is newer and certifies the same CA key.

    The chain is a holder's record of CA generations, which a restored or lagging controller must not lower. Raises
    `CertificateRejected`.
    """
    if new_credentials.generations >= old_credentials.generations:
        return new_credentials
    return rechain_credentials(new_credentials, new_credentials.roots, old_credentials.certificates[1:])


def write_credentials(files: TrustFiles, old_credentials: Credentials, new_credentials: Credentials) -> None:
    """Writes the changed credential files, keeping them consistent after every step. Raises `FilesUnusable`.

    The key may change only if it is stored in the same file as the certificates.
    """
    roots_on_disk = old_credentials.roots
    if new_credentials.certificates != old_credentials.certificates:
        if (root := new_credentials.ca_chain[-1]) not in roots_on_disk:
            roots_on_disk = (old_credentials.ca_chain[-1], root)
            write_file(files.roots, to_pem(roots_on_disk), private=False)
        has_key = files.key == files.certificate
        key_pem = new_credentials.key_pem if has_key else b""
        write_file(files.certificate, key_pem + new_credentials.chain_pem, private=has_key)
    if new_credentials.roots != roots_on_disk:
        write_file(files.roots, new_credentials.roots_pem, private=False)


def get_certificate_id(certificate: x509.Certificate) -> bytes:
    """Returns the short ID that identifies a certificate in `InstalledTrust`."""
    return certificate.fingerprint(hashes.SHA256())[:ID_BYTES]


def summarize_installed_trust(credentials: Credentials) -> trust_pb2.InstalledTrust:
    """Summarizes a holder's roots and CAs for reporting to its controller."""
    intermediates = (ca for ca in credentials.certificates[1:] if ca not in credentials.roots)
    return trust_pb2.InstalledTrust(
        roots=map(get_certificate_id, credentials.roots), authorities=map(get_certificate_id, intermediates)
    )


def is_bundle_installed(installed_trust: trust_pb2.InstalledTrust, bundle: trust_pb2.TrustBundle) -> bool:
    """Returns whether a holder has exactly the roots and CAs in a trust bundle."""
    root_ids, ca_ids = (
        [hashlib.sha256(der).digest()[:ID_BYTES] for der in certificates]
        for certificates in (bundle.roots, bundle.authorities)
    )
    return installed_trust.authorities == ca_ids and (not root_ids or installed_trust.roots == root_ids)


def truncate_installed_trust(installed_trust: trust_pb2.InstalledTrust) -> trust_pb2.InstalledTrust:
    """Truncates an untrusted `InstalledTrust` report to the sizes that a valid report can have."""
    return trust_pb2.InstalledTrust(
        roots=[root_id[:ID_BYTES] for root_id in installed_trust.roots[:MAX_ROOTS]],
        authorities=[ca_id[:ID_BYTES] for ca_id in installed_trust.authorities[:MAX_CHAIN_LENGTH]],
    )


def _rotation_message(previous: x509.Certificate, successor: x509.Certificate) -> bytes:
    return _LABEL + previous.fingerprint(hashes.SHA256()) + successor.fingerprint(hashes.SHA256())
