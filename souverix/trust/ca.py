"""A certificate authority (CA) that issues root, intermediate and leaf certificates.

A certificate signing request (CSR, PKCS #10) proves possession of the private key. Only the public key is taken from
the CSR; the caller determines the certificate's identity and lifetime.
"""

import ipaddress
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from souverix.trust.canonical_certificates import canonicalize
from souverix.trust.certificates import (
    MAX_CERTIFICATE_BYTES,
    ca_domain_path,
    certificate_identity,
    check_key_algorithm,
    check_time,
    fingerprint,
    get_dns_names,
    get_extension,
    get_ip_addresses,
    is_pem,
    is_permitted,
    permitted_dns_names,
    verify_ca_chain,
)
from souverix.trust.errors import CertificateRejected, NameInvalid, Reason
from souverix.trust.generations import (
    alternate_key_name,
    generation_name,
    get_generation,
    highest_generation,
    next_generation,
)
from souverix.trust.identity import (
    ROOT_NAME,
    Identity,
    Kind,
    check_trust_domain,
    get_domain_ca_identity,
    get_domain_dns_name,
    get_node_server_name,
    validate_dns_name,
)
from souverix.trust.keys import NamedKey, TlsKey, is_tls_key
from souverix.trust.lineage import get_lifetime_start, get_lineage, lineage_name, renewed_not_before

#: Certificates are backdated by this much to tolerate clock skew.
BACKDATE_MARGIN = timedelta(minutes=5)

#: Default certificate lifetimes.
ROOT_LIFETIME = timedelta(days=20 * 365)
CA_LIFETIME = timedelta(days=3 * 365)
LEAF_LIFETIMES = {
    Kind.CONTROLLER: timedelta(days=7),
    Kind.NODE: timedelta(hours=24),
    Kind.RELAY: timedelta(hours=24),
    Kind.USER: timedelta(days=7),
}

#: Maximum leaf certificate lifetime. Revocation relies on short lifetimes.
MAX_LEAF_LIFETIME = timedelta(days=400)

#: The fraction of its lifetime after which a leaf certificate becomes eligible for renewal.
EARLIEST_RENEWAL_FRACTION = 1 / 3

#: Fraction of its lifetime after which a leaf is renewed. The remaining third leaves time for retries.
RENEWAL_FRACTION = 2 / 3

#: Renewal is overdue when less than this fraction of the lifetime remains, which is halfway through the retry period.
RENEWAL_OVERDUE_FRACTION = 1 / 6

#: Maximum CSR size. A Souverix CSR is about 400 bytes.
MAX_REQUEST_BYTES = MAX_CERTIFICATE_BYTES

#: Maximum number of DNS names, and separately of IP addresses, in a server certificate.
MAX_SERVER_NAMES = 32

#: Extensions that are marked critical.
_CRITICAL_EXTENSIONS = (x509.BasicConstraints, x509.KeyUsage, x509.NameConstraints)

#: Maximum common name length (X.520). The common name is used only for display.
_MAX_COMMON_NAME = 64


@dataclass(frozen=True, slots=True)
class ServerNames:
    """Additional DNS names and IP addresses for a server certificate."""

    dns: Sequence[str] = ()
    ip: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class IssuingCa:
    """A CA with its private key. `certificates` is the chain from the CA's own certificate to the root."""

    key: TlsKey = field(repr=False)
    certificates: tuple[x509.Certificate, ...]

    @property
    def identity(self) -> Identity:
        """The CA's identity."""
        return certificate_identity(self.certificates[0])

    @property
    def certificate(self) -> x509.Certificate:
        """The CA's own certificate."""
        return self.certificates[0]

    @property
    def path(self) -> tuple[str, ...]:
        """The domain path from the root domain to the CA's domain."""
        return ca_domain_path(self.certificates)

    @property
    def intermediates(self) -> tuple[x509.Certificate, ...]:
        """The chain to present with a leaf certificate from this CA, which excludes the root."""
        return self.certificates[:-1]

    @classmethod
    def from_chain(
        cls, key: TlsKey, certificates: Sequence[x509.Certificate], roots: Sequence[x509.Certificate], now: datetime
    ) -> IssuingCa:
        """Verifies a CA's chain and key, and returns the CA. Raises `CertificateRejected`.

        Args:
            key: The CA's private key.
            certificates: The CA's certificate, followed by its issuers.
            roots: The trusted root certificates.
            now: The time at which the chain must be valid.
        """
        chain = verify_ca_chain(certificates, roots, now)
        if key.public_key() != chain[0].public_key():
            raise CertificateRejected(
                Reason.KEY_UNSUPPORTED,
                f"the private key does not match the certificate of {certificate_identity(chain[0])}",
            )
        return cls(key, chain)

    def issue(
        self,
        public_key: object,
        kind: Kind,
        name: str,
        at: datetime,
        *,
        lifetime: timedelta | None = None,
        servers: ServerNames | None = None,
        renewed_from: x509.Certificate | None = None,
    ) -> x509.Certificate:
        """Issues a leaf certificate in this CA's domain. Raises `NameInvalid`, `CertificateRejected`.

        Controller and relay certificates always include the DNS name that nodes connect to. Controller certificates
        also include the domain's DNS name.

        Args:
            public_key: The subject's P-256 public key.
            kind: The subject's kind.
            name: The subject's name.
            at: The issue time.
            lifetime: The lifetime, capped at the CA's expiry. The default depends on `kind`.
            servers: Additional server names, for controllers and relays only.
            renewed_from: The certificate whose key signed the renewal request. The new certificate is backdated to the
                start of that certificate's lifetime (see `souverix.trust.lineage`).
        """
        if kind is Kind.CA:
            raise NameInvalid("cannot issue a CA certificate as a leaf certificate")
        issuer = self.identity
        identity = Identity(issuer.trust_domain, issuer.domain, kind, name)
        lifetime = lifetime or LEAF_LIFETIMES[kind]
        if not timedelta(0) < lifetime <= MAX_LEAF_LIFETIME:
            raise CertificateRejected(
                Reason.OUT_OF_SCOPE,
                f"invalid certificate lifetime {lifetime}: must be positive and at most {MAX_LEAF_LIFETIME.days} days",
            )
        is_server = kind in (Kind.CONTROLLER, Kind.RELAY)
        if servers is not None and not is_server:
            raise NameInvalid(f"a {kind} certificate cannot have server names")
        names = self._server_names(kind, servers or ServerNames()) if is_server else []
        usages = [ExtendedKeyUsageOID.SERVER_AUTH] if is_server else []
        usages.append(ExtendedKeyUsageOID.CLIENT_AUTH)
        extensions = [x509.BasicConstraints(False, None), x509.ExtendedKeyUsage(usages)]
        lifetime_start = not_before = at - BACKDATE_MARGIN
        if renewed_from is not None:
            not_before = renewed_not_before(renewed_from, lifetime_start)
            names.append(lineage_name(renewed_from, lifetime_start))
        validity = (not_before, self._compute_expiry(at, lifetime))
        return _sign_certificate(self.key, self.certificate.subject, identity, public_key, validity, extensions, names)

    def issue_ca(
        self,
        public_key: object,
        domain: str,
        now: datetime,
        *,
        lifetime: timedelta = CA_LIFETIME,
        permit_dns: Sequence[str] = (),
        may_delegate: bool = True,
        generation: int = 0,
        alternate_keys: Sequence[bytes] = (),
        renewed_from: x509.Certificate | None = None,
    ) -> x509.Certificate:
        """Issues an intermediate CA certificate. Raises `NameInvalid`, `CertificateRejected`.

        Args:
            public_key: The new CA's P-256 public key.
            domain: A subdomain of this CA's domain. A root CA may also specify its own domain.
            now: The issue time.
            lifetime: The lifetime, capped at this CA's expiry.
            permit_dns: DNS subtrees that the new CA may issue server names in, besides its domain's DNS name.
            may_delegate: Whether the new CA may issue further CA certificates.
            generation: The CA generation (see `souverix.trust.generations`).
            alternate_keys: The hashes of the other keys in the CA's planned rotations.
            renewed_from: An earlier certificate for the same key.
        """
        issuer = self.identity
        identity = get_domain_ca_identity(issuer.trust_domain, domain)
        if domain in self.path and not (issuer.is_root and domain == issuer.domain):
            raise NameInvalid(
                f"cannot issue a CA certificate for {domain}: the domain is already in the issuer's path "
                f"({' > '.join(self.path)})"
            )
        if isinstance(self.key, NamedKey) and public_key == self.key.public_key():
            raise CertificateRejected(
                Reason.KEY_UNSUPPORTED,
                f"the key already belongs to {issuer}; specify a different object in the PKCS#11 URI",
            )
        path = self.path if domain == issuer.domain else (*self.path, domain)
        permitted_names = [get_domain_dns_name(path, issuer.trust_domain), *map(validate_dns_name, permit_dns)]
        self._check_permitted(permitted_names)
        extensions = [
            x509.BasicConstraints(True, None if may_delegate else 0),
            x509.NameConstraints([x509.DNSName(name) for name in permitted_names], None),
        ]
        names = [] if renewed_from is None else [lineage_name(renewed_from, now - BACKDATE_MARGIN)]
        if generation:
            names.append(generation_name(generation))
        names.extend(map(alternate_key_name, alternate_keys))
        validity = (now - BACKDATE_MARGIN, self._compute_expiry(now, lifetime))
        return _sign_certificate(self.key, self.certificate.subject, identity, public_key, validity, extensions, names)

    def issue_successor(
        self,
        public_key: object,
        template: x509.Certificate,
        at: datetime,
        *,
        supersedes: Sequence[x509.Certificate] = (),
        alternate_keys: Sequence[bytes] = (),
    ) -> x509.Certificate:
        """Issues a CA certificate with the same domain and constraints as `template`.

        The certificate keeps the template's generation, unless it `supersedes` lost or compromised CAs. Clients that
        have seen the new certificate then reject those CAs.

        Raises `NameInvalid`, `CertificateRejected`.
        """
        constraints = get_extension(template, x509.BasicConstraints)
        return self.issue_ca(
            public_key,
            certificate_identity(template).domain,
            at,
            permit_dns=(permitted_dns_names(template) or ())[1:],
            may_delegate=constraints is None or constraints.path_length != 0,
            generation=next_generation(supersedes, at) if supersedes else highest_generation([template], at),
            alternate_keys=alternate_keys,
            renewed_from=template if public_key == template.public_key() else None,
        )

    def _compute_expiry(self, now: datetime, lifetime: timedelta) -> datetime:
        """Returns the expiry for a certificate issued at `now`, capped at the CA's own. Raises
        `CertificateRejected`.
        """
        check_time(self.certificate, now)
        return min(now + lifetime, self.certificate.not_valid_after_utc)

    def _server_names(self, kind: Kind, servers: ServerNames) -> list[x509.GeneralName]:
        issuer = self.identity
        name = get_domain_dns_name(self.path, issuer.trust_domain)
        dns_names = [name] if kind is Kind.CONTROLLER else []
        dns_names.append(get_node_server_name(name))
        dns_names += [validate_dns_name(name) for name in servers.dns]
        if max(len(servers.dns), len(servers.ip)) > MAX_SERVER_NAMES:
            raise NameInvalid(
                f"too many server names: at most {MAX_SERVER_NAMES} DNS names and {MAX_SERVER_NAMES} IP "
                "addresses are allowed"
            )
        self._check_permitted(dns_names)
        try:
            addresses = [ipaddress.ip_address(address) for address in servers.ip]
        except ValueError as error:
            raise NameInvalid(str(error)) from error
        return [
            *(x509.DNSName(name) for name in dict.fromkeys(dns_names)),
            *(x509.IPAddress(address) for address in dict.fromkeys(addresses)),
        ]

    def _check_permitted(self, names: Sequence[str]) -> None:
        for ca_certificate in self.certificates:
            permitted_names = permitted_dns_names(ca_certificate)
            for name in names:
                if permitted_names is not None and not is_permitted(name, permitted_names):
                    raise NameInvalid(
                        f"CA {certificate_identity(ca_certificate)} may issue server names only under "
                        f"{', '.join(permitted_names)}, which excludes {name}; reissue the CA certificate "
                        "with that name permitted"
                    )


def new_root(key: TlsKey, trust_domain: str, domain: str, at: datetime) -> IssuingCa:
    """Creates a self-signed root CA. Raises `NameInvalid`.

    Args:
        key: The root CA's private key.
        trust_domain: The federation's SPIFFE trust domain.
        domain: The root domain's ID.
        at: The issue time.
    """
    check_trust_domain(trust_domain)
    identity = Identity(trust_domain, domain, Kind.CA, ROOT_NAME)
    validity = (at - BACKDATE_MARGIN, at + ROOT_LIFETIME)
    extensions = [x509.BasicConstraints(True, None)]
    return IssuingCa(key, (_sign_certificate(key, None, identity, key.public_key(), validity, extensions),))


def new_csr(key: TlsKey) -> bytes:
    """Creates a DER-encoded CSR that contains only the public key and proves possession of the private key."""
    return (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name([]))
        .sign(key, hashes.SHA256())
        .public_bytes(serialization.Encoding.DER)
    )


def verify_csr(request: bytes) -> EllipticCurvePublicKey:
    """Verifies a DER or PEM CSR and returns its public key. Raises `CertificateRejected`."""
    if len(request) > MAX_REQUEST_BYTES:
        raise CertificateRejected(
            Reason.TOO_LARGE, f"the certificate request is too large ({len(request)} bytes, limit {MAX_REQUEST_BYTES})"
        )
    try:
        is_pem_encoded = is_pem(request)
        csr = x509.load_pem_x509_csr(request) if is_pem_encoded else x509.load_der_x509_csr(request)
        check_key_algorithm(csr)
        key = _require_p256_key(csr.public_key())
        is_signature_valid = csr.is_signature_valid
    except (ValueError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise CertificateRejected(Reason.MALFORMED, f"invalid certificate request: {error}") from error
    if not is_signature_valid:
        raise CertificateRejected(
            Reason.KEY_UNSUPPORTED, "the certificate request's signature does not match its public key"
        )
    return key


def issue_time(certificate: x509.Certificate) -> datetime:
    """Returns when a certificate was issued, which is later than its backdated `notBefore` time.

    Raises `CertificateRejected` if its lineage is malformed.
    """
    return get_lifetime_start(certificate) + BACKDATE_MARGIN


def compute_renewal_time(certificate: x509.Certificate, fraction: float = RENEWAL_FRACTION) -> datetime:
    """Returns the time at which `fraction` of a certificate's lifetime has passed. Raises `CertificateRejected`."""
    start, end = issue_time(certificate), certificate.not_valid_after_utc
    return start + (end - start) * fraction


def is_from_future(certificate: x509.Certificate, now: datetime) -> bool:
    """Returns whether a leaf was issued by a clock that was ahead, and needs renewal. Raises `CertificateRejected`."""
    return get_lifetime_start(certificate) > now


def describe(certificate: x509.Certificate) -> dict[str, object]:
    """Returns a certificate's main properties for display. Raises `CertificateRejected` if it has no identity."""
    identity = certificate_identity(certificate)
    permitted_names = permitted_dns_names(certificate)
    properties: dict[str, object] = {
        "identity": str(identity),
        "issuer": certificate.issuer.rfc4514_string(),
        "serial": f"{certificate.serial_number:x}",
        "valid_from": certificate.not_valid_before_utc,
        "valid_until": certificate.not_valid_after_utc,
        "fingerprint": fingerprint(certificate),
    }
    server_names = [*get_dns_names(certificate), *get_ip_addresses(certificate)]
    if server_names:
        properties["serves"] = server_names
    renewed_from = get_lineage(certificate).renewed_from
    if renewed_from:
        properties["renewed_from"] = [ancestor.hex() for ancestor in renewed_from]
    if generation := get_generation(certificate):
        properties["generation"] = generation
    if permitted_names is not None:
        properties["permitted_dns_names"] = list(permitted_names)
    return properties


def _sign_certificate(
    key: TlsKey,
    issuer: x509.Name | None,
    identity: Identity,
    public_key: object,
    validity: tuple[datetime, datetime],
    extensions: Iterable[x509.ExtensionType],
    names: Iterable[x509.GeneralName] = (),
) -> x509.Certificate:
    """Builds a certificate and signs it with `key`. If `issuer` is None, the certificate is self-signed."""
    subject_key, subject = _require_p256_key(public_key), _build_subject(identity)
    uri = x509.UniformResourceIdentifier(str(identity))
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer or subject)
        .public_key(subject_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(validity[0])
        .not_valid_after(validity[1])
    )
    for extension in (
        x509.SubjectKeyIdentifier.from_public_key(subject_key),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()),
        x509.SubjectAlternativeName([uri, *names]),
        _build_key_usage(signs_certificates=identity.kind is Kind.CA),
        *extensions,
    ):
        builder = builder.add_extension(extension, critical=isinstance(extension, _CRITICAL_EXTENSIONS))
    return canonicalize(builder.sign(key, hashes.SHA256()))


def _build_subject(identity: Identity) -> x509.Name:
    # The space keeps the common name from being a valid host name. OpenJDK 17 would check a host name against the DNS
    # name constraints, even in CA and client certificates, and reject the chain.
    common_name = f"{identity.kind.value} {identity.name}"
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, identity.trust_domain),
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, identity.domain),
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, identity.kind.value),
            x509.NameAttribute(NameOID.COMMON_NAME, common_name[:_MAX_COMMON_NAME]),
        ]
    )


def _build_key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _require_p256_key(key: object) -> EllipticCurvePublicKey:
    if not is_tls_key(key) or not isinstance(key, EllipticCurvePublicKey):
        raise CertificateRejected(
            Reason.KEY_UNSUPPORTED, "unsupported key type: certificates can be issued only for ECDSA P-256 keys"
        )
    return key
