"""Reads certificates and verifies chains at a given time (RFC 5280 §6, with stricter rules).

The stricter rules are: every certificate names exactly one identity of this project; every issuer is the authority of a
domain, and names itself as such; a leaf belongs to the domain of its direct issuer. TLS checks the chain as well, but
not who may issue for whom.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import TypeVar

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID

from souverix.trust.canonical_certificates import canonicalize
from souverix.trust.errors import CertificateRefused, NameInvalid, Reason
from souverix.trust.identity import ROOT_NAME, Identity, Kind
from souverix.trust.keys import is_tls_key, public_key_hash

#: Longest PEM that is parsed, in bytes: enough for the longest chain, with comments.
MAX_PEM_BYTES = 128 * 1024

#: Longest certificate, in bytes. Ours have less than 1 KiB, plus 0.7 KiB if they list the certificates they were
#: renewed from.
MAX_CERTIFICATE_BYTES = 16 * 1024

#: Most certificates in a chain, from leaf to root. A tree of domains has only a few levels.
MAX_CHAIN = 12

#: Most trusted roots at the same time. One is usual, and two while roots are replaced.
MAX_ROOTS = 8

_Extension = TypeVar("_Extension", bound=x509.ExtensionType)


@dataclass(frozen=True, slots=True)
class Chain:
    """A verified chain, from the leaf up to and including the root."""

    identity: Identity
    certificates: tuple[x509.Certificate, ...]

    @property
    def leaf(self) -> x509.Certificate:
        """The first certificate of the chain."""
        return self.certificates[0]

    @property
    def path(self) -> tuple[str, ...]:
        """The domains of the authorities, root first. The last is the leaf's domain."""
        return path_of(self.certificates[1:])


def is_pem(data: bytes) -> bool:
    """Whether data is PEM and not DER. Text may stand before the block, as openssl writes it (RFC 7468 section 5.2)."""
    return b"-----BEGIN " in data


def parse_pem(data: bytes, limit: int = MAX_CHAIN) -> tuple[x509.Certificate, ...]:
    """The certificates of a PEM file, in its order, without other blocks. Raises `CertificateRefused`."""
    if len(data) > MAX_PEM_BYTES:
        raise CertificateRefused(
            Reason.TOO_LARGE,
            f"certificates of {len(data)} bytes; at most {MAX_PEM_BYTES} are read",
        )
    try:
        found = tuple(x509.load_pem_x509_certificates(data))
    except (ValueError, x509.InvalidVersion) as error:
        raise CertificateRefused(Reason.MALFORMED, f"no certificate in PEM: {error}") from error
    if len(found) > limit:
        raise CertificateRefused(
            Reason.TOO_LARGE, f"{len(found)} certificates; at most {limit} are expected"
        )
    for certificate in found:
        _check_sound(certificate)
    return found


def parse_der(data: bytes) -> x509.Certificate:
    """Parses one certificate. Raises `CertificateRefused`."""
    _check_size(data)
    try:
        found = x509.load_der_x509_certificate(data)
    except (ValueError, x509.InvalidVersion) as error:
        raise CertificateRefused(Reason.MALFORMED, f"no certificate in DER: {error}") from error
    _check_sound(found)
    return found


def to_pem(certificates: Iterable[x509.Certificate]) -> bytes:
    """Certificates as PEM, in their order."""
    return b"".join(c.public_bytes(serialization.Encoding.PEM) for c in certificates)


def to_der(certificate: x509.Certificate) -> bytes:
    """The certificate in DER: the signed bytes and the signature."""
    return certificate.public_bytes(serialization.Encoding.DER)


def fingerprint(certificate: x509.Certificate) -> str:
    """SHA-256 of the certificate's canonical encoding, as 64 hexadecimal digits. Its holder cannot change it."""
    return canonicalize(certificate).fingerprint(hashes.SHA256()).hex()


def has_tls_key(certificate: x509.Certificate) -> bool:
    """Whether the certificate is for an ECDSA P-256 key."""
    return is_tls_key(_public_key(certificate))


def key_hash_of(certificate: x509.Certificate) -> bytes:
    """SHA-256 of the certificate's key, which stays the same when an authority is signed again."""
    return public_key_hash(certificate.public_key())  # type: ignore[arg-type]  # all public keys serialise alike


def identity_of(certificate: x509.Certificate) -> Identity:
    """The identity in a certificate, which is its only URI. Raises `CertificateRefused`."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
        if len(uris) != 1:
            raise NameInvalid(f"{len(uris)} URIs where exactly one is required")
        return Identity.parse(uris[0])
    except x509.ExtensionNotFound as error:
        raise CertificateRefused(
            Reason.NO_IDENTITY, "the certificate has no SPIFFE id among its alternative names"
        ) from error
    except NameInvalid as error:
        raise CertificateRefused(Reason.NO_IDENTITY, f"the certificate: {error}") from error


def path_of(authorities: Sequence[x509.Certificate]) -> tuple[str, ...]:
    """The domains of authorities, root first. The argument starts with the lowest authority."""
    path: list[str] = []
    for certificate in reversed(authorities):
        domain = identity_of(certificate).domain
        if domain not in path:
            path.append(domain)
    return tuple(path)


def path_to_root(
    certificates: Sequence[x509.Certificate], roots: Iterable[x509.Certificate]
) -> tuple[str, ...]:
    """The domains from the root's to the leaf's, whatever the time. Raises `CertificateRefused`."""
    return path_of(_to_a_root(certificates, roots)[1:])


def check_time(certificate: x509.Certificate, at: datetime) -> None:
    """Raises `CertificateRefused` unless the certificate is valid at `at`, a time with a time zone."""
    if at < certificate.not_valid_before_utc:
        raise CertificateRefused(
            Reason.NOT_YET_VALID,
            f"the certificate is valid from {certificate.not_valid_before_utc:%Y-%m-%dT%H:%M:%SZ} on; is a clock "
            "wrong?",
        )
    if at > certificate.not_valid_after_utc:
        raise CertificateRefused(
            Reason.EXPIRED,
            f"the certificate was valid until {certificate.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ}; renew it",
        )


def check_issued(
    leaf: x509.Certificate, authorities: Iterable[x509.Certificate], at: datetime
) -> x509.Certificate:
    """Returns the authority among `authorities` that issued a leaf directly. Raises `CertificateRefused`.

    Both must be valid at `at`, and belong to the same domain.
    """
    identity = identity_of(leaf)
    _check_leaf(leaf, identity)
    check_time(leaf, at)
    for authority in authorities:
        if _signed(leaf, authority):
            owner = _check_authority(authority)
            check_time(authority, at)
            _check_names(leaf, identity, owner)
            return authority
    raise CertificateRefused(
        Reason.UNKNOWN_ISSUER,
        f"{identity} was not issued by a known authority of domain {identity.domain}",
    )


def issuer_among(
    certificate: x509.Certificate, authorities: Iterable[x509.Certificate]
) -> x509.Certificate | None:
    """The authority among `authorities` whose key signed a certificate, or None."""
    return next((each for each in authorities if _signed(certificate, each)), None)


def issuers_above(
    certificate: x509.Certificate, known: Sequence[x509.Certificate]
) -> Iterator[x509.Certificate]:
    """Yields the authorities above a certificate, the nearest first, as far as they are among `known`."""
    for _ in range(MAX_CHAIN):
        issuer = issuer_among(certificate, known)
        if issuer is None or issuer == certificate:
            return
        yield issuer
        certificate = issuer


def verify_chain(
    certificates: Sequence[x509.Certificate], roots: Iterable[x509.Certificate], at: datetime
) -> Chain:
    """Returns the verified chain from a leaf (the first) to one of the roots, valid at `at`.

    The other certificates may be in any order; if one does not belong to the chain, all are refused. The chain proves
    only its own path of domains. A caller that knows the tree must compare this path (`Chain.path`), or must know the
    authority (`check_issued`). Raises `CertificateRefused`.
    """
    chain = _to_a_root(certificates, roots)
    leaf = chain[0]
    identity = identity_of(leaf)
    _check_leaf(leaf, identity)
    check_time(leaf, at)
    authorities = chain[1:]
    _check_names(leaf, identity, _check_authority(authorities[0]))
    _check_authorities(authorities, at)
    for authority in authorities:
        _check_permitted(dns_names_of(leaf), leaf, authority)
    return Chain(identity, chain)


def verify_authorities(
    certificates: Sequence[x509.Certificate], roots: Iterable[x509.Certificate], at: datetime
) -> tuple[x509.Certificate, ...]:
    """Returns the verified authorities from the lowest (the first) up to and including a root, valid at `at`.

    Raises `CertificateRefused`.
    """
    chain = _to_a_root(certificates, roots)
    _check_authorities(chain, at)
    return chain


def check_constraints(authorities: Sequence[x509.Certificate], at: datetime) -> None:
    """Checks all but the signatures of authorities, the root last, for a leaf below. Raises `CertificateRefused`."""
    _check_length(authorities)  # The leaf is presented, and the root is not.
    _check_authorities(authorities, at)


def _check_length(certificates: Sequence[x509.Certificate]) -> None:
    if not 0 < len(certificates) <= MAX_CHAIN:
        raise CertificateRefused(
            Reason.TOO_LARGE,
            f"a chain of {len(certificates)} certificates; 1 to {MAX_CHAIN} are read",
        )


def _to_a_root(
    certificates: Sequence[x509.Certificate], roots: Iterable[x509.Certificate]
) -> tuple[x509.Certificate, ...]:
    _check_length(certificates)
    anchors = tuple(roots)
    chain = [certificates[0]]
    above = issuers_above(certificates[0], (*anchors, *certificates[1:]))
    while chain[-1] not in anchors:
        issuer = next(above, None)
        if issuer is None:
            raise CertificateRefused(
                Reason.UNKNOWN_ISSUER,
                f"the issuer of {identity_of(chain[-1])} is neither a trusted root nor part of the chain",
            )
        chain.append(issuer)
    presented, used = (sum(c not in anchors for c in each) for each in (certificates, chain))
    if presented > used:
        raise CertificateRefused(
            Reason.MALFORMED, f"{presented - used} certificates do not belong to the chain"
        )
    return tuple(chain)


def _check_authorities(chain: Sequence[x509.Certificate], at: datetime) -> None:
    """Checks authorities, from the lowest to the root, and the constraints that each sets for those below it."""
    trust_domain = identity_of(chain[0]).trust_domain
    for depth, authority in enumerate(chain):
        owner = _check_authority(authority)
        check_time(authority, at)
        if owner.trust_domain != trust_domain:
            raise CertificateRefused(
                Reason.OUT_OF_SCOPE, f"{owner} issued for trust domain {trust_domain}"
            )
        constraints = extension_of(authority, x509.BasicConstraints)
        limit = constraints.path_length if constraints is not None else None
        if limit is not None and depth > limit:
            raise CertificateRefused(
                Reason.OUT_OF_SCOPE,
                f"{owner} may have {limit} authorities below it, and {depth} are in the chain",
            )
        for below in chain[:depth]:
            _check_permitted(permitted_dns_names(below), below, authority)


def _check_size(der: bytes) -> None:
    if len(der) > MAX_CERTIFICATE_BYTES:
        raise CertificateRefused(
            Reason.TOO_LARGE,
            f"a certificate of {len(der)} bytes; at most {MAX_CERTIFICATE_BYTES} are read",
        )


def _check_sound(certificate: x509.Certificate) -> None:
    """Reads every part that is used later, because the library would fail only then."""
    _check_size(to_der(certificate))
    try:
        _ = (
            certificate.issuer,
            certificate.subject,
            certificate.extensions,
            certificate.not_valid_before_utc,
            certificate.not_valid_after_utc,
        )
    except (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise CertificateRefused(Reason.MALFORMED, f"a part of the certificate: {error}") from error


def _signed(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    if certificate.issuer != authority.subject or not has_tls_key(authority):
        return False
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _public_key(certificate: x509.Certificate) -> object:
    try:
        return certificate.public_key()
    except (ValueError, UnsupportedAlgorithm):  # not a key, or an unknown curve
        return None


def extension_of(certificate: x509.Certificate, kind: type[_Extension]) -> _Extension | None:
    """An extension of a certificate, or None."""
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None


def _check_authority(certificate: x509.Certificate) -> Identity:
    """The identity of an authority's certificate. Raises `CertificateRefused` if it is not an authority."""
    owner = identity_of(certificate)
    constraints = extension_of(certificate, x509.BasicConstraints)
    usage = extension_of(certificate, x509.KeyUsage)
    if (
        owner.kind is not Kind.AUTHORITY
        or constraints is None
        or not constraints.ca
        or usage is None
        or not usage.key_cert_sign
    ):
        raise CertificateRefused(
            Reason.NOT_AN_AUTHORITY, f"{owner} is not an authority, and issued a certificate"
        )
    if owner.name not in (owner.domain, ROOT_NAME):
        raise CertificateRefused(
            Reason.NO_IDENTITY, f"{owner} is an authority with another domain's name"
        )
    return owner


def _check_leaf(certificate: x509.Certificate, identity: Identity) -> None:
    constraints = extension_of(certificate, x509.BasicConstraints)
    usages = extension_of(certificate, x509.ExtendedKeyUsage)
    if identity.kind is Kind.AUTHORITY or (constraints is not None and constraints.ca):
        raise CertificateRefused(
            Reason.NOT_A_LEAF, f"{identity} is an authority's certificate, not a leaf"
        )
    if usages is None or ExtendedKeyUsageOID.CLIENT_AUTH not in usages:
        raise CertificateRefused(Reason.NOT_A_LEAF, f"{identity} is not meant for clients of TLS")
    if not has_tls_key(certificate):
        raise CertificateRefused(Reason.KEY_UNSUPPORTED, f"{identity} has no ECDSA P-256 key")


def _check_names(leaf: x509.Certificate, identity: Identity, owner: Identity) -> None:
    if (identity.trust_domain, identity.domain) != (owner.trust_domain, owner.domain):
        raise CertificateRefused(
            Reason.OUT_OF_SCOPE,
            f"{identity} was issued by {owner}, which names members of {owner.domain} only",
        )


def permitted_dns_names(authority: x509.Certificate) -> tuple[str, ...] | None:
    """The DNS names below which an authority may name servers; None: no limit."""
    constraints = extension_of(authority, x509.NameConstraints)
    if constraints is None or constraints.permitted_subtrees is None:
        return None
    return tuple(n.value for n in constraints.permitted_subtrees if isinstance(n, x509.DNSName))


def dns_names_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """The DNS names among a certificate's alternative names."""
    names = extension_of(certificate, x509.SubjectAlternativeName)
    return () if names is None else tuple(names.get_values_for_type(x509.DNSName))


def ip_addresses_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """The IP addresses among a certificate's alternative names."""
    names = extension_of(certificate, x509.SubjectAlternativeName)
    return () if names is None else tuple(map(str, names.get_values_for_type(x509.IPAddress)))


def is_permitted(name: str, permitted: Iterable[str]) -> bool:
    """Whether a DNS name equals one of `permitted`, or is below one."""
    return any(name == p or name.endswith("." + p) for p in permitted)


def _check_permitted(
    names: Sequence[str] | None, certificate: x509.Certificate, authority: x509.Certificate
) -> None:
    """Requires that a certificate names servers only where an authority above it may. None: it may name any."""
    permitted = permitted_dns_names(authority)
    if permitted is None:
        return
    if names is None or not all(is_permitted(name, permitted) for name in names):
        raise CertificateRefused(
            Reason.OUT_OF_SCOPE,
            f"{identity_of(authority)} may name servers below {', '.join(permitted)} only, and "
            f"{identity_of(certificate)} names {', '.join(names or ['any'])}",
        )
