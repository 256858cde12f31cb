"""Parses TPM manufacturers' X.509 certificates. Use `souverix.trust.certificates` for all other certificates.

Many manufacturers' certificates are not strict DER, so `cryptography` rejects them, and a certificate in a chip cannot
be corrected. This module reads their structure with asn1crypto, and leaves keys and signatures to `cryptography`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final

from asn1crypto import algos, keys, parser, pem, x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import load_der_public_key

#: These limits bound the parsing that an unauthenticated client can cause. Real certificates need half as much.
MAX_CERTIFICATE_BYTES: Final = 4096
MAX_NAME_BYTES: Final = 512
MAX_EXTENSIONS: Final = 32
MAX_PARSED_EXTENSION_BYTES: Final = 256

#: Maximum length of a name in a message.
_MAX_NAME_CHARACTERS: Final = 200

_HASHES: Final = {
    algorithm.name: algorithm
    for algorithm in (hashes.SHA1(), hashes.SHA256(), hashes.SHA384(), hashes.SHA512())
}

_ATTRIBUTE_LABELS: Final = {
    "2.5.4.3": "CN", "2.5.4.6": "C", "2.5.4.7": "L", "2.5.4.8": "ST", "2.5.4.10": "O", "2.5.4.11": "OU",
}  # fmt: skip

#: asn1crypto has no exception type of its own, and raises all of these for malformed input.
_PARSE_ERRORS: Final = (
    ValueError,
    TypeError,
    LookupError,
    AttributeError,
    OverflowError,
    RecursionError,
)


class CertificateError(ValueError):
    """A certificate is malformed or not trusted. The message is printable, even if the certificate is hostile."""


@dataclass(frozen=True, slots=True)
class Name:
    """A distinguished name. Comparison ignores string types, case, extra spaces and the order within a set."""

    normalized: tuple[frozenset[str], ...]
    text: str = field(compare=False)


@dataclass(frozen=True, slots=True)
class Signature:
    """A certificate's signature, and the bytes that it covers exactly as the issuer encoded them."""

    signed_data: bytes
    value: bytes
    hash_algorithm: hashes.HashAlgorithm
    #: None for ECDSA.
    rsa_padding: padding.AsymmetricPadding | None

    def is_valid_for(self, key: PublicKeyTypes) -> bool:
        """Returns whether the owner of `key` created the signature."""
        try:
            if self.rsa_padding and isinstance(key, rsa.RSAPublicKey):
                key.verify(self.value, self.signed_data, self.rsa_padding, self.hash_algorithm)
            elif not self.rsa_padding and isinstance(key, ec.EllipticCurvePublicKey):
                key.verify(self.value, self.signed_data, ec.ECDSA(self.hash_algorithm))
            else:
                return False
        except (InvalidSignature, UnsupportedAlgorithm, ValueError):
            return False
        return True


@dataclass(frozen=True, slots=True, eq=False)
class Certificate:
    """The fields that chain verification needs. Key usages and extensions have asn1crypto's names."""

    der: bytes
    subject: Name
    issuer: Name
    public_key: PublicKeyTypes
    not_before: datetime
    not_after: datetime
    signature: Signature
    is_ca: bool
    #: How many CAs may follow this one in a chain. None if there is no limit.
    max_path_length: int | None
    #: None if the extension is absent.
    key_usages: frozenset[str] | None
    #: Dotted object identifiers. None if the extension is absent.
    extended_key_usages: frozenset[str] | None
    critical_extensions: frozenset[str]

    @property
    def can_issue(self) -> bool:
        """Whether the key may sign certificates."""
        return self.is_ca and (self.key_usages is None or "key_cert_sign" in self.key_usages)

    def is_signed_by(self, issuer: Certificate) -> bool:
        """Returns whether the issuer's name and signature match. Does not check that the issuer is a CA."""
        return self.issuer == issuer.subject and self.signature.is_valid_for(issuer.public_key)

    def to_pem(self) -> str:
        """Returns the original bytes in PEM format."""
        return str(pem.armor("CERTIFICATE", self.der), "ascii")


def parse_certificate(data: bytes) -> Certificate:
    """Parses the DER certificate at the start of `data`, ignoring any bytes after it. Raises `CertificateError`."""
    try:
        return _parse_certificate(data[: parser.peek(data)])
    except CertificateError:
        raise
    except UnsupportedAlgorithm as error:
        raise CertificateError("the certificate has an unsupported key type") from error
    except _PARSE_ERRORS as error:
        raise CertificateError("the certificate is malformed") from error


def parse_pem_certificates(data: bytes) -> list[Certificate]:
    """Parses one or more PEM certificates, skipping duplicates and other content. Raises `CertificateError`."""
    try:
        blocks = [
            der for label, _, der in pem.unarmor(data, multiple=True) if label == "CERTIFICATE"
        ]
    except ValueError as error:
        raise CertificateError("the PEM encoding is missing or malformed") from error
    if not blocks:
        raise CertificateError("no PEM block is a certificate")
    certificates = {}
    for number, der in enumerate(blocks, 1):
        try:
            certificates[der] = parse_certificate(der)
        except CertificateError as error:
            raise CertificateError(f"{error} (number {number} of {len(blocks)})") from error
    return list(certificates.values())


def _parse_certificate(der: bytes) -> Certificate:
    """Reads every needed field at once, because asn1crypto is lazy and would otherwise raise errors on later use."""
    if len(der) > MAX_CERTIFICATE_BYTES:
        raise CertificateError(f"the certificate is larger than {MAX_CERTIFICATE_BYTES} bytes")
    certificate = x509.Certificate.load(der)
    # Slice the input instead of calling `dump`, which re-encodes any value whose length ends in the byte 0x80.
    signed_data = certificate.contents[: parser.peek(certificate.contents)]
    body = x509.TbsCertificate.load(signed_data)
    if len(body["extensions"]) > MAX_EXTENSIONS:
        raise CertificateError(f"the certificate has more than {MAX_EXTENSIONS} extensions")
    extensions = {extension["extn_id"].native: extension for extension in body["extensions"]}
    if len(extensions) < len(body["extensions"]):
        raise CertificateError("the certificate has a duplicate extension")

    def read_extension(name: str) -> Any:
        if name not in extensions:
            return None
        value = extensions[name]["extn_value"]
        if len(value.contents) > MAX_PARSED_EXTENSION_BYTES:
            raise CertificateError(
                f"the certificate's {name} extension is larger than {MAX_PARSED_EXTENSION_BYTES} bytes"
            )
        return value.parsed

    constraints = read_extension("basic_constraints")
    usages, extended_usages = read_extension("key_usage"), read_extension("extended_key_usage")
    return Certificate(
        der=der,
        subject=_parse_name(body["subject"]),
        issuer=_parse_name(body["issuer"]),
        public_key=_parse_public_key(body["subject_public_key_info"]),
        not_before=_parse_time(body["validity"]["not_before"]),
        not_after=_parse_time(body["validity"]["not_after"]),
        signature=_parse_signature(body["signature"], signed_data, certificate.signature),
        is_ca=constraints is not None and bool(constraints["ca"].native),
        max_path_length=None if constraints is None else constraints["path_len_constraint"].native,
        key_usages=None if usages is None else frozenset(usages.native),
        extended_key_usages=(
            None
            if extended_usages is None
            else frozenset(usage.dotted for usage in extended_usages)
        ),
        critical_extensions=frozenset(
            name for name, extension in extensions.items() if extension["critical"].native
        ),
    )


def _parse_public_key(key: keys.PublicKeyInfo) -> PublicKeyTypes:
    # The key is untrusted, so load it only if it has a type that TPM certificates use.
    algorithm = keys.PublicKeyAlgorithm.load(key.contents)["algorithm"].native
    if algorithm not in ("ec", "rsa", "rsassa_pss"):
        raise UnsupportedAlgorithm(algorithm)
    return load_der_public_key(key.dump())


def _parse_name(name: x509.Name) -> Name:
    if len(name.chosen.contents) > MAX_NAME_BYTES:
        raise CertificateError(f"the certificate has a name longer than {MAX_NAME_BYTES} bytes")
    parts = [[_format_attribute(attribute) for attribute in part] for part in name.chosen]
    text = ",".join("+".join(part) for part in reversed(parts))
    return Name(
        tuple(frozenset(map(str.casefold, part)) for part in parts),
        "".join(filter(str.isprintable, text[:_MAX_NAME_CHARACTERS])),
    )


def _format_attribute(attribute: x509.NameTypeAndValue) -> str:
    oid, words = attribute["type"].dotted, str(attribute["value"].native).split()
    return f"{_ATTRIBUTE_LABELS.get(oid, oid)}={' '.join(words)}"


def _parse_time(time: x509.Time) -> datetime:
    value = time.native
    if not isinstance(value, datetime) or value.tzinfo is None:
        raise CertificateError("the certificate has a malformed validity period")
    return value.astimezone(UTC)


def _parse_signature(
    algorithm: algos.SignedDigestAlgorithm, signed_data: bytes, value: bytes
) -> Signature:
    try:
        hash_algorithm = _HASHES[algorithm.hash_algo]
        rsa_padding = {
            "ecdsa": None,
            "rsassa_pkcs1v15": padding.PKCS1v15(),
            "rsassa_pss": padding.PSS(padding.MGF1(hash_algorithm), padding.PSS.AUTO),
        }[algorithm.signature_algo]
    except (KeyError, ValueError) as error:
        raise CertificateError("the certificate has an unsupported signature algorithm") from error
    return Signature(signed_data, value, hash_algorithm, rsa_padding)
