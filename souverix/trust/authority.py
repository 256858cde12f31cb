"""A certificate authority: makes a root, authorities below it, and leaf certificates from requests.

A requester signs its request (PKCS #10), which proves that it has the private key. Only the public key is taken from
the request. The caller decides for whom the certificate is, and how long it is valid.
"""

from __future__ import annotations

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
    check_time,
    dns_names_of,
    extension_of,
    fingerprint,
    identity_of,
    ip_addresses_of,
    is_pem,
    is_permitted,
    path_of,
    permitted_dns_names,
    verify_authorities,
)
from souverix.trust.errors import CertificateRefused, NameInvalid, Reason
from souverix.trust.identity import (
    ROOT_NAME,
    Identity,
    Kind,
    authority_of,
    check_trust_domain,
    checked_dns_name,
    dns_name_of,
    nodes_name_of,
)
from souverix.trust.keys import NamedKey, TlsKey, is_tls_key
from souverix.trust.lineage import lineage_name, lineage_of, renewed_not_before

#: Certificates are valid from a little before they were made, because the clocks of those who check them differ.
BACKDATED = timedelta(minutes=5)

#: Default lifetimes of certificates.
ROOT_LIFETIME = timedelta(days=20 * 365)
AUTHORITY_LIFETIME = timedelta(days=3 * 365)
LEAF_LIFETIMES = {
    Kind.CONTROLLER: timedelta(days=7),
    Kind.NODE: timedelta(hours=24),
    Kind.RELAY: timedelta(hours=24),
    Kind.USER: timedelta(days=7),
}

#: Longest lifetime of a leaf. Revocation depends on short lifetimes.
MAX_LEAF_LIFETIME = timedelta(days=400)

#: Fraction of its lifetime after which a leaf may be renewed. Early enough before it expires, but not all the time.
RENEWABLE_AT = 1 / 3

#: Fraction of its lifetime after which a leaf is renewed. The remaining third leaves time for retries.
RENEWED_AT = 2 / 3

#: A renewal is overdue when less than this share of the lifetime is left: half of the last third, in which the renewal
#: is attempted.
NOTICE_SHARE = 1 / 6

#: Longest request that is read, in bytes; ours have about 400.
MAX_REQUEST_BYTES = MAX_CERTIFICATE_BYTES

#: Most DNS names, and most IP addresses, of a server.
MAX_SERVER_NAMES = 32

#: Extensions that other programs must understand, or refuse the certificate.
_CRITICAL = (x509.BasicConstraints, x509.KeyUsage, x509.NameConstraints)

#: Longest common name (X.520). It is for people, and for tools that show nothing else.
_MAX_COMMON_NAME = 64


@dataclass(frozen=True, slots=True)
class ServerNames:
    """Additional names under which a server can be dialled: DNS names and IP addresses."""

    dns: Sequence[str] = ()
    ip: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Authority:
    """An authority that can issue certificates. `certificates` is its chain, from its own up to the root."""

    key: TlsKey = field(repr=False)
    certificates: tuple[x509.Certificate, ...]

    @property
    def identity(self) -> Identity:
        """The identity of the authority."""
        return identity_of(self.certificates[0])

    @property
    def certificate(self) -> x509.Certificate:
        """Its own certificate."""
        return self.certificates[0]

    @property
    def path(self) -> tuple[str, ...]:
        """The domains from the root's down to its own."""
        return path_of(self.certificates)

    @property
    def intermediates(self) -> tuple[x509.Certificate, ...]:
        """The certificates that a leaf issued here is presented with: all except the root."""
        return self.certificates[:-1]

    @classmethod
    def opened(
        cls,
        key: TlsKey,
        certificates: Sequence[x509.Certificate],
        roots: Sequence[x509.Certificate],
        at: datetime,
    ) -> Authority:
        """Makes an authority from its key and its certificates, its own first. Raises `CertificateRefused`."""
        chain = verify_authorities(certificates, roots, at)
        if key.public_key() != chain[0].public_key():
            raise CertificateRefused(
                Reason.KEY_UNSUPPORTED, f"the key is not that of {identity_of(chain[0])}"
            )
        return cls(key, chain)

    def issue(
        self,
        public_key: object,
        kind: Kind,
        name: str,
        at: datetime,
        *,
        life: timedelta | None = None,
        servers: ServerNames | None = None,
        renewed_from: x509.Certificate | None = None,
    ) -> x509.Certificate:
        """Issues a leaf certificate of this domain for a key. Raises `NameInvalid`, `CertificateRefused`.

        Controllers and relays also get server names: both the name for serving nodes, and the controller also the name
        of its domain. A leaf never outlives its authority.

        `renewed_from` is the certificate whose key signed the request. The new leaf is valid from the start of that
        certificate's own lifetime (see `souverix.trust.lineage`).
        """
        if kind is Kind.AUTHORITY:
            raise NameInvalid("an authority is not a leaf: use issue_authority")
        own = self.identity
        identity = Identity(own.trust_domain, own.domain, kind, name)
        life = life or LEAF_LIFETIMES[kind]
        if not timedelta(0) < life <= MAX_LEAF_LIFETIME:
            raise CertificateRefused(
                Reason.OUT_OF_SCOPE,
                f"a leaf lives at most {MAX_LEAF_LIFETIME.days} days, not {life}",
            )
        serving = kind in (Kind.CONTROLLER, Kind.RELAY)
        if servers is not None and not serving:
            raise NameInvalid(f"a {kind} serves nobody and has no server names")
        names = self._server_names(kind, servers or ServerNames()) if serving else []
        usages = [ExtendedKeyUsageOID.SERVER_AUTH] if serving else []
        usages.append(ExtendedKeyUsageOID.CLIENT_AUTH)
        extensions = [x509.BasicConstraints(False, None), x509.ExtendedKeyUsage(usages)]
        life_begins = begins = at - BACKDATED
        if renewed_from is not None:
            begins = renewed_not_before(renewed_from, life_begins)
            names.append(lineage_name(renewed_from, life_begins))
        valid = (begins, self._end(at, life))
        return _signed(
            self.key, self.certificate.subject, identity, public_key, valid, extensions, names
        )

    def issue_authority(
        self,
        public_key: object,
        domain: str,
        at: datetime,
        *,
        life: timedelta = AUTHORITY_LIFETIME,
        permit_dns: Sequence[str] = (),
        may_delegate: bool = True,
        renewed_from: x509.Certificate | None = None,
    ) -> x509.Certificate:
        """Issues the certificate of the authority of a domain below this one.

        A root also issues that of its own domain. The new authority may name servers only below the domain's own DNS
        name and below `permit_dns`. Without `may_delegate` it can have no authorities below it. `renewed_from` is an
        earlier certificate for the same key. Raises `NameInvalid`, `CertificateRefused`.
        """
        own = self.identity
        identity = authority_of(own.trust_domain, domain)
        if domain in self.path and not (own.is_root and domain == own.domain):
            raise NameInvalid(f"{domain} is {' > '.join(self.path)} itself, not below it")
        if isinstance(self.key, NamedKey) and public_key == self.key.public_key():
            raise CertificateRefused(
                Reason.KEY_UNSUPPORTED,
                f"this is the key of {own}: name another object in the PKCS#11 URI",
            )
        path = self.path if domain == own.domain else (*self.path, domain)
        permitted = [dns_name_of(path, own.trust_domain), *map(checked_dns_name, permit_dns)]
        self._check_permitted(permitted)
        extensions = [
            x509.BasicConstraints(True, None if may_delegate else 0),
            x509.NameConstraints([x509.DNSName(name) for name in permitted], None),
        ]
        names = [] if renewed_from is None else [lineage_name(renewed_from, at - BACKDATED)]
        valid = (at - BACKDATED, self._end(at, life))
        return _signed(
            self.key, self.certificate.subject, identity, public_key, valid, extensions, names
        )

    def issue_successor(
        self, public_key: object, like: x509.Certificate, at: datetime
    ) -> x509.Certificate:
        """Issues an authority's certificate with the domain and limits of another. Raises like `issue_authority`."""
        constraints = extension_of(like, x509.BasicConstraints)
        return self.issue_authority(
            public_key,
            identity_of(like).domain,
            at,
            permit_dns=(permitted_dns_names(like) or ())[1:],
            may_delegate=constraints is None or constraints.path_length != 0,
            renewed_from=like if public_key == like.public_key() else None,
        )

    def _end(self, at: datetime, life: timedelta) -> datetime:
        """When a certificate of this lifetime expires, which is issued at `at`. Raises `CertificateRefused`."""
        check_time(self.certificate, at)
        return min(at + life, self.certificate.not_valid_after_utc)

    def _server_names(self, kind: Kind, servers: ServerNames) -> list[x509.GeneralName]:
        own = self.identity
        name = dns_name_of(self.path, own.trust_domain)
        dns = [name] if kind is Kind.CONTROLLER else []
        dns.append(nodes_name_of(name))
        dns += [checked_dns_name(name) for name in servers.dns]
        if max(len(servers.dns), len(servers.ip)) > MAX_SERVER_NAMES:
            raise NameInvalid(f"at most {MAX_SERVER_NAMES} names and addresses each")
        self._check_permitted(dns)
        try:
            addresses = [ipaddress.ip_address(address) for address in servers.ip]
        except ValueError as error:
            raise NameInvalid(str(error)) from error
        return [
            *(x509.DNSName(name) for name in dict.fromkeys(dns)),
            *(x509.IPAddress(address) for address in dict.fromkeys(addresses)),
        ]

    def _check_permitted(self, names: Sequence[str]) -> None:
        for above in self.certificates:
            permitted = permitted_dns_names(above)
            for name in names:
                if permitted is not None and not is_permitted(name, permitted):
                    raise NameInvalid(
                        f"{identity_of(above)} names servers below {', '.join(permitted)} only, and {name} is not; "
                        "have its certificate made with that name permitted too"
                    )


def new_root(key: TlsKey, trust_domain: str, domain: str, at: datetime) -> Authority:
    """Makes the root, a self-signed certificate in the root domain. Raises `NameInvalid`."""
    check_trust_domain(trust_domain)
    identity = Identity(trust_domain, domain, Kind.AUTHORITY, ROOT_NAME)
    valid = (at - BACKDATED, at + ROOT_LIFETIME)
    extensions = [x509.BasicConstraints(True, None)]
    return Authority(key, (_signed(key, None, identity, key.public_key(), valid, extensions),))


def new_request(key: TlsKey) -> bytes:
    """A certificate request in DER. It proves that the requester has the key, and contains nothing else."""
    return (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name([]))
        .sign(key, hashes.SHA256())
        .public_bytes(serialization.Encoding.DER)
    )


def requested_key(request: bytes) -> EllipticCurvePublicKey:
    """The public key of a request in DER or PEM, whose sender has the private key. Raises `CertificateRefused`."""
    if len(request) > MAX_REQUEST_BYTES:
        raise CertificateRefused(
            Reason.TOO_LARGE,
            f"a request of {len(request)} bytes; at most {MAX_REQUEST_BYTES} are read",
        )
    try:
        pem = is_pem(request)
        read = x509.load_pem_x509_csr(request) if pem else x509.load_der_x509_csr(request)
        key = _checked_key(read.public_key())
        signed = read.is_signature_valid
    except (ValueError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise CertificateRefused(Reason.MALFORMED, f"no certificate request: {error}") from error
    if not signed:
        raise CertificateRefused(
            Reason.KEY_UNSUPPORTED, "the request is not signed by the key that it is for"
        )
    return key


def issue_time(certificate: x509.Certificate) -> datetime:
    """When a certificate was issued. Its lifetime counts from then, although it is valid earlier.

    Raises `CertificateRefused` if its lineage is malformed.
    """
    return lineage_of(certificate).life_began + BACKDATED


def renewal_time(certificate: x509.Certificate, share: float = RENEWED_AT) -> datetime:
    """When a leaf must be renewed, or when `share` of its lifetime is over. Raises `CertificateRefused`."""
    begins, ends = issue_time(certificate), certificate.not_valid_after_utc
    return begins + (ends - begins) * share


def is_from_future(certificate: x509.Certificate, at: datetime) -> bool:
    """Whether a leaf was made while a clock was ahead, and must be renewed. Raises `CertificateRefused`."""
    return lineage_of(certificate).life_began > at


def describe(certificate: x509.Certificate) -> dict[str, object]:
    """The main properties of a certificate, by label, for people. Raises `CertificateRefused` if it has no identity."""
    identity = identity_of(certificate)
    permitted = permitted_dns_names(certificate)
    found: dict[str, object] = {
        "identity": str(identity),
        "issuer": certificate.issuer.rfc4514_string(),
        "serial": f"{certificate.serial_number:x}",
        "valid_from": certificate.not_valid_before_utc,
        "valid_until": certificate.not_valid_after_utc,
        "fingerprint": fingerprint(certificate),
    }
    served = [*dns_names_of(certificate), *ip_addresses_of(certificate)]
    if served:
        found["serves"] = served
    renewed_from = lineage_of(certificate).renewed_from
    if renewed_from:
        found["renewed_from"] = [each.hex() for each in renewed_from]
    if permitted is not None:
        found["names_servers_below"] = list(permitted)
    return found


def _signed(
    key: TlsKey,
    issuer: x509.Name | None,
    identity: Identity,
    public_key: object,
    valid: tuple[datetime, datetime],
    extensions: Iterable[x509.ExtensionType],
    names: Iterable[x509.GeneralName] = (),
) -> x509.Certificate:
    """Makes a certificate, signed by `key`. Without `issuer` it is self-signed."""
    owner, subject = _checked_key(public_key), _name_of(identity)
    uri = x509.UniformResourceIdentifier(str(identity))
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer or subject)
        .public_key(owner)
        .serial_number(x509.random_serial_number())
        .not_valid_before(valid[0])
        .not_valid_after(valid[1])
    )
    for extension in (
        x509.SubjectKeyIdentifier.from_public_key(owner),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()),
        x509.SubjectAlternativeName([uri, *names]),
        _usage(signs_certificates=identity.kind is Kind.AUTHORITY),
        *extensions,
    ):
        builder = builder.add_extension(extension, critical=isinstance(extension, _CRITICAL))
    return canonicalize(builder.sign(key, hashes.SHA256()))


def _name_of(identity: Identity) -> x509.Name:
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, identity.trust_domain),
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, identity.domain),
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, identity.kind.value),
            x509.NameAttribute(NameOID.COMMON_NAME, identity.name[:_MAX_COMMON_NAME]),
        ]
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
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


def _checked_key(key: object) -> EllipticCurvePublicKey:
    if not is_tls_key(key) or not isinstance(key, EllipticCurvePublicKey):
        raise CertificateRefused(
            Reason.KEY_UNSUPPORTED, "certificates are made for ECDSA P-256 keys only"
        )
    return key
