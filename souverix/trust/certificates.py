"""Parses certificates, and verifies the chains of Souverix identities.

`souverix.pkix` validates the path. This module adds these rules:

- Every certificate contains exactly one Souverix identity.
- Every issuer has a CA identity for its domain.
- A leaf certificate belongs to the same domain as its direct issuer.
- A CA's permitted DNS names are a subset of its issuer's.

TLS also verifies the chain, but does not check which CA may issue which identity.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import cast

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID, PublicKeyAlgorithmOID

from souverix.pkix.certificates import CertificateError, Problem
from souverix.pkix.names import is_in_dns_subtree
from souverix.pkix.paths import Purpose, build_paths, check_validity, validate_ca_path, validate_path
from souverix.pkix.strict import adapt, is_issued_by
from souverix.trust.canonical_certificates import canonicalize
from souverix.trust.errors import CertificateRejected, NameInvalid, Reason
from souverix.trust.identity import MAX_IDENTITY, ROOT_NAME, Identity, Kind
from souverix.trust.keys import is_tls_key, public_key_hash

#: Maximum PEM input size. Enough for the longest chain, including comments.
MAX_PEM_BYTES = 128 * 1024

#: Maximum certificate size. Souverix certificates are under 1 KiB, plus up to 0.7 KiB of renewal lineage.
MAX_CERTIFICATE_BYTES = 16 * 1024

#: Maximum chain length, from leaf to root. A domain tree has only a few levels.
MAX_CHAIN_LENGTH = 12

#: Maximum number of trusted roots. There is normally one, or two during a root rotation.
MAX_ROOTS = 8

#: The key algorithms that the library defines for certificates.
_KEY_ALGORITHMS = frozenset(
    oid for oid in vars(PublicKeyAlgorithmOID).values() if isinstance(oid, x509.ObjectIdentifier)
)

#: Every identity is a TLS client, including the controllers and relays that are also servers.
_CLIENT_AUTHENTICATION = Purpose(
    "TLS client authentication",
    frozenset({"digital_signature"}),
    lambda usage: usage == ExtendedKeyUsageOID.CLIENT_AUTH.dotted_string,
)

#: The API reason and the message template for each path validation problem.
_REJECTIONS = {
    Problem.MALFORMED: (Reason.MALFORMED, "{}"),
    Problem.UNKNOWN_ISSUER: (Reason.UNKNOWN_ISSUER, "no chain to a trusted root: {}"),
    Problem.BAD_SIGNATURE: (Reason.UNKNOWN_ISSUER, "no chain to a trusted root: {}"),
    Problem.ISSUER_NOT_CA: (Reason.ISSUER_NOT_CA, "{}"),
    Problem.NOT_YET_VALID: (Reason.NOT_YET_VALID, "{}; check for clock skew"),
    Problem.EXPIRED: (Reason.EXPIRED, "{}; renew it"),
    Problem.CONSTRAINT_VIOLATED: (Reason.OUT_OF_SCOPE, "{}"),
    Problem.WRONG_PURPOSE: (Reason.NOT_A_LEAF, "{}"),
}


@dataclass(frozen=True, slots=True)
class Chain:
    """A verified chain, from the leaf up to and including the root."""

    identity: Identity
    certificates: tuple[x509.Certificate, ...]

    @property
    def leaf(self) -> x509.Certificate:
        """The leaf certificate."""
        return self.certificates[0]

    @property
    def path(self) -> tuple[str, ...]:
        """The domains of the CAs in the chain, from the root domain to the leaf's domain."""
        return ca_domain_path(self.certificates[1:])


def is_pem(data: bytes) -> bool:
    """Returns whether data is PEM rather than DER. Text may precede the PEM block (RFC 7468 section 5.2)."""
    return b"-----BEGIN " in data


def parse_pem(data: bytes, limit: int = MAX_CHAIN_LENGTH) -> tuple[x509.Certificate, ...]:
    """Parses up to `limit` PEM certificates in order, ignoring other blocks. Raises `CertificateRejected`."""
    if len(data) > MAX_PEM_BYTES:
        raise CertificateRejected(
            Reason.TOO_LARGE, f"the PEM data is too large ({len(data)} bytes, limit {MAX_PEM_BYTES})"
        )
    try:
        certificates = tuple(x509.load_pem_x509_certificates(data))
    except (ValueError, x509.InvalidVersion) as error:
        raise CertificateRejected(Reason.MALFORMED, f"invalid PEM certificate: {error}") from error
    if len(certificates) > limit:
        raise CertificateRejected(Reason.TOO_LARGE, f"too many certificates ({len(certificates)}, limit {limit})")
    for certificate in certificates:
        _check_well_formed(certificate)
    return certificates


def parse_der(data: bytes) -> x509.Certificate:
    """Parses a DER certificate. Raises `CertificateRejected`."""
    _check_size(data)
    try:
        certificate = x509.load_der_x509_certificate(data)
    except (ValueError, x509.InvalidVersion) as error:
        raise CertificateRejected(Reason.MALFORMED, f"invalid DER certificate: {error}") from error
    _check_well_formed(certificate)
    return certificate


def check_key_algorithm(document: x509.Certificate | x509.CertificateSigningRequest) -> None:
    """Raises `CertificateRejected` for an unexpected key algorithm.

    Call this before loading an untrusted public key, because loading one can block the event loop.
    """
    # A CSR has this attribute too, but the library's type stubs omit it.
    algorithm = cast(x509.Certificate, document).public_key_algorithm_oid
    if algorithm not in _KEY_ALGORITHMS:
        raise CertificateRejected(Reason.KEY_UNSUPPORTED, f"unsupported key type: {algorithm.dotted_string:.64}")


def to_pem(certificates: Iterable[x509.Certificate]) -> bytes:
    """Encodes certificates as PEM, in order."""
    return b"".join(certificate.public_bytes(serialization.Encoding.PEM) for certificate in certificates)


def to_der(certificate: x509.Certificate) -> bytes:
    """Encodes a certificate as DER."""
    return certificate.public_bytes(serialization.Encoding.DER)


def fingerprint(certificate: x509.Certificate) -> str:
    """Returns the hex SHA-256 of a certificate's canonical encoding, which its holder cannot alter."""
    return canonicalize(certificate).fingerprint(hashes.SHA256()).hex()


def has_tls_key(certificate: x509.Certificate) -> bool:
    """Returns whether a certificate has an ECDSA P-256 key."""
    return is_tls_key(_public_key(certificate))


def compute_certificate_key_hash(certificate: x509.Certificate) -> bytes:
    """Returns the SHA-256 of a certificate's public key, which is unchanged when a CA certificate is reissued."""
    return public_key_hash(certificate.public_key())


def certificate_identity(certificate: x509.Certificate) -> Identity:
    """Parses the identity in a certificate's single URI SAN. Raises `CertificateRejected`."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
        if len(uris) != 1:
            raise NameInvalid(f"expected exactly one URI, found {len(uris)}")
        return Identity.parse(uris[0])
    except x509.ExtensionNotFound as error:
        subject = certificate.subject.rfc4514_string()[:MAX_IDENTITY]
        raise CertificateRejected(
            Reason.NO_IDENTITY, f"the certificate of {subject!r} has no SPIFFE ID in its subject alternative names"
        ) from error
    except NameInvalid as error:
        raise CertificateRejected(Reason.NO_IDENTITY, f"invalid identity in certificate: {error}") from error


def find_trust_domain(cas: Iterable[x509.Certificate]) -> str | None:
    """Returns the trust domain of the first federation CA in `cas`, or None if all of them belong to another PKI."""
    for ca in cas:
        with suppress(CertificateRejected):
            return certificate_identity(ca).trust_domain
    return None


def ca_domain_path(cas: Sequence[x509.Certificate]) -> tuple[str, ...]:
    """Returns the domain path, root first, for a CA chain that is ordered from the issuing CA to the root."""
    path: list[str] = []
    for certificate in reversed(cas):
        domain = certificate_identity(certificate).domain
        if domain not in path:
            path.append(domain)
    return tuple(path)


def path_to_root(certificates: Sequence[x509.Certificate], roots: Iterable[x509.Certificate]) -> tuple[str, ...]:
    """Returns the domain path from the root to the leaf, ignoring validity periods. Raises `CertificateRejected`."""
    return ca_domain_path(_build_chain(certificates, roots)[1:])


def check_time(certificate: x509.Certificate, at: datetime) -> None:
    """Raises `CertificateRejected` unless the certificate is valid at the timezone-aware time `at`."""
    with _translate_errors():
        check_validity(adapt(certificate), at)


def check_issued(leaf: x509.Certificate, cas: Iterable[x509.Certificate], at: datetime) -> x509.Certificate:
    """Verifies that one of `cas` directly issued a leaf, and returns that CA. Raises `CertificateRejected`.

    Both certificates must be valid at `at` and belong to the same domain.
    """
    identity = certificate_identity(leaf)
    _check_leaf(leaf, identity)
    check_time(leaf, at)
    ca = find_issuer(leaf, cas)
    if ca is None:
        raise CertificateRejected(
            Reason.UNKNOWN_ISSUER, f"{identity} was not issued by a known CA of domain {identity.domain}"
        )
    _check_same_domain(identity, _check_ca(ca))
    # DNS names play no part in a client's identity. When a site moves, its CA is reissued for other DNS names, and
    # its existing leaves must remain valid.
    anchor = replace(adapt(ca), name_constraints=None)
    with _translate_errors():
        validate_path((adapt(leaf), anchor), _CLIENT_AUTHENTICATION, at)
    return ca


def find_issuer(certificate: x509.Certificate, cas: Iterable[x509.Certificate]) -> x509.Certificate | None:
    """Returns the CA in `cas` that signed a certificate, or None."""
    return next((ca for ca in cas if _is_signed_by(certificate, ca)), None)


def iter_issuers(certificate: x509.Certificate, known_cas: Sequence[x509.Certificate]) -> Iterator[x509.Certificate]:
    """Yields a certificate's issuers, nearest first, until one is missing from `known_cas`."""
    for _ in range(MAX_CHAIN_LENGTH):
        issuer = find_issuer(certificate, known_cas)
        if issuer is None or issuer == certificate:
            return
        yield issuer
        certificate = issuer


def verify_chain(
    certificates: Sequence[x509.Certificate], roots: Iterable[x509.Certificate], verify_time: datetime
) -> Chain:
    """Verifies a chain from the leaf, `certificates[0]`, to one of `roots` at time `verify_time`. Raises
    `CertificateRejected`.

    The intermediates may be in any order, but an unrelated certificate causes the chain to be rejected.

    A valid chain does not prove that its domain path exists in the federation. The caller must compare `Chain.path`
    with the domain tree, or use `check_issued` with known CAs.
    """
    chain = _build_chain(certificates, roots)
    leaf = chain[0]
    identity = certificate_identity(leaf)
    _check_leaf(leaf, identity)
    _check_same_domain(identity, _check_ca(chain[1]))
    _check_ca_hierarchy(chain[1:])
    with _translate_errors():
        validate_path(tuple(map(adapt, chain)), _CLIENT_AUTHENTICATION, verify_time)
    return Chain(identity, chain)


def verify_ca_chain(
    certificates: Sequence[x509.Certificate], roots: Iterable[x509.Certificate], verify_time: datetime
) -> tuple[x509.Certificate, ...]:
    """Verifies a CA chain at time `verify_time`, and returns it in order from `certificates[0]` to the root.

    Raises `CertificateRejected`.
    """
    chain = _build_chain(certificates, roots)
    _check_ca_chain(chain, verify_time)
    return chain


def check_constraints(cas: Sequence[x509.Certificate], verify_time: datetime) -> None:
    """Checks that a CA chain, root last, can issue leaves, ignoring signatures. Raises `CertificateRejected`."""
    _check_length(cas)  # A presented chain adds the leaf and omits the root.
    _check_ca_chain(cas, verify_time)


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except CertificateError as error:
        reason, template = _REJECTIONS[error.problem]
        # `is_transient` classifies a startup failure by its root cause, which must be this rejection.
        raise CertificateRejected(reason, template.format(error)) from None


def _check_length(certificates: Sequence[x509.Certificate]) -> None:
    if not 0 < len(certificates) <= MAX_CHAIN_LENGTH:
        raise CertificateRejected(
            Reason.TOO_LARGE, f"invalid certificate chain length {len(certificates)}: expected 1 to {MAX_CHAIN_LENGTH}"
        )


def _build_chain(
    certificates: Sequence[x509.Certificate], roots: Iterable[x509.Certificate]
) -> tuple[x509.Certificate, ...]:
    _check_length(certificates)
    anchors = tuple(roots)
    intermediates = [adapt(ca) for ca in certificates[1:] if has_tls_key(ca)]
    root_paths = [(adapt(root),) for root in anchors if has_tls_key(root)]
    with _translate_errors():
        shortest_path = build_paths(adapt(certificates[0]), intermediates, root_paths)[0]
    chain = [certificate.source for certificate in shortest_path]
    presented_count, used_count = (
        sum(certificate not in anchors for certificate in group) for group in (certificates, chain)
    )
    if presented_count > used_count:
        raise CertificateRejected(
            Reason.MALFORMED, f"{presented_count - used_count} certificates do not belong to the chain"
        )
    return tuple(chain)


def _check_ca_chain(chain: Sequence[x509.Certificate], verify_time: datetime) -> None:
    _check_ca_hierarchy(chain)
    with _translate_errors():
        validate_ca_path(tuple(map(adapt, chain)), _CLIENT_AUTHENTICATION, verify_time)


def _check_ca_hierarchy(chain: Sequence[x509.Certificate]) -> None:
    """Checks the identity of each CA from the issuing CA to the root, and the DNS names that it delegates."""
    trust_domain = certificate_identity(chain[0]).trust_domain
    for depth, ca in enumerate(chain):
        identity = _check_ca(ca)
        if identity.trust_domain != trust_domain:
            raise CertificateRejected(
                Reason.OUT_OF_SCOPE, f"{identity} cannot issue certificates for trust domain {trust_domain}"
            )
        for subordinate in chain[:depth]:
            _check_delegated_names(subordinate, ca)


def _check_size(der: bytes) -> None:
    if len(der) > MAX_CERTIFICATE_BYTES:
        raise CertificateRejected(
            Reason.TOO_LARGE, f"the certificate is too large ({len(der)} bytes, limit {MAX_CERTIFICATE_BYTES})"
        )


def _check_well_formed(certificate: x509.Certificate) -> None:
    """Accesses every field that is used later, because `cryptography` parses lazily and would fail only then."""
    _check_size(to_der(certificate))
    check_key_algorithm(certificate)
    try:
        _ = (
            certificate.issuer,
            certificate.subject,
            certificate.extensions,
            certificate.not_valid_before_utc,
            certificate.not_valid_after_utc,
        )
    except (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise CertificateRejected(Reason.MALFORMED, f"malformed certificate: {error}") from error


def _is_signed_by(certificate: x509.Certificate, ca: x509.Certificate) -> bool:
    return certificate.issuer == ca.subject and has_tls_key(ca) and is_issued_by(certificate, ca)


def _public_key(certificate: x509.Certificate) -> object:
    try:
        return certificate.public_key()
    except ValueError, UnsupportedAlgorithm:  # Invalid key or unknown curve.
        return None


def get_extension[Extension: x509.ExtensionType](
    certificate: x509.Certificate, kind: type[Extension]
) -> Extension | None:
    """Returns a certificate's extension of the given type, or None."""
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None


def _check_ca(certificate: x509.Certificate) -> Identity:
    """Returns a CA certificate's identity. Raises `CertificateRejected` if it is not a Souverix CA."""
    identity = certificate_identity(certificate)
    if identity.kind is not Kind.CA or get_extension(certificate, x509.KeyUsage) is None:
        raise CertificateRejected(Reason.ISSUER_NOT_CA, f"issuer {identity} is not a CA")
    if identity.name not in (identity.domain, ROOT_NAME):
        raise CertificateRejected(Reason.NO_IDENTITY, f"the name of CA {identity} does not match its domain")
    return identity


def _check_leaf(certificate: x509.Certificate, identity: Identity) -> None:
    constraints = get_extension(certificate, x509.BasicConstraints)
    usages = get_extension(certificate, x509.ExtendedKeyUsage)
    if identity.kind is Kind.CA or (constraints is not None and constraints.ca):
        raise CertificateRejected(Reason.NOT_A_LEAF, f"{identity} is a CA certificate, not a leaf certificate")
    if usages is None or ExtendedKeyUsageOID.CLIENT_AUTH not in usages:
        raise CertificateRejected(
            Reason.NOT_A_LEAF, f"the certificate of {identity} is not valid for TLS client authentication"
        )
    if not has_tls_key(certificate):
        raise CertificateRejected(Reason.KEY_UNSUPPORTED, f"{identity} does not have an ECDSA P-256 key")


def _check_same_domain(identity: Identity, issuer: Identity) -> None:
    if (identity.trust_domain, identity.domain) != (issuer.trust_domain, issuer.domain):
        raise CertificateRejected(
            Reason.OUT_OF_SCOPE,
            f"{identity} was issued by {issuer}, which may issue certificates only for domain {issuer.domain}",
        )


def permitted_dns_names(ca: x509.Certificate) -> tuple[str, ...] | None:
    """Returns the DNS subtrees in a CA's name constraints, or None if it is unconstrained."""
    constraints = get_extension(ca, x509.NameConstraints)
    if constraints is None or constraints.permitted_subtrees is None:
        return None
    return tuple(subtree.value for subtree in constraints.permitted_subtrees if isinstance(subtree, x509.DNSName))


def get_dns_names(certificate: x509.Certificate) -> tuple[str, ...]:
    """Returns a certificate's DNS subject alternative names."""
    names = get_extension(certificate, x509.SubjectAlternativeName)
    return () if names is None else tuple(names.get_values_for_type(x509.DNSName))


def get_ip_addresses(certificate: x509.Certificate) -> tuple[str, ...]:
    """Returns a certificate's IP address subject alternative names."""
    names = get_extension(certificate, x509.SubjectAlternativeName)
    return () if names is None else tuple(map(str, names.get_values_for_type(x509.IPAddress)))


def is_permitted(name: str, permitted_names: Iterable[str]) -> bool:
    """Returns whether a DNS name equals, or is a subdomain of, a name in `permitted_names`."""
    return any(is_in_dns_subtree(name, subtree) for subtree in permitted_names)


def _check_delegated_names(subordinate: x509.Certificate, ca: x509.Certificate) -> None:
    """Checks that a subordinate CA's name constraints are at least as narrow as those of `ca`."""
    names, permitted_names = permitted_dns_names(subordinate), permitted_dns_names(ca)
    if permitted_names is None:
        return
    if not names or not all(is_permitted(name, permitted_names) for name in names):
        raise CertificateRejected(
            Reason.OUT_OF_SCOPE,
            f"name constraint violated: {certificate_identity(ca)} permits only names under "
            f"{', '.join(permitted_names)}, but {certificate_identity(subordinate)} covers "
            f"{', '.join(names or ['all names'])}",
        )
