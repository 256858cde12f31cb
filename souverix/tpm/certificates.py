"""Parses TPM manufacturers' X.509 certificates. Use `souverix.trust.certificates` for all other certificates.

Many manufacturers' certificates are not strict DER, so `cryptography` rejects them, and a certificate in a chip cannot
be corrected. This module reads their structure with asn1crypto, and leaves keys and signatures to `cryptography`.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final, Self

from asn1crypto import algos, keys, parser, pem, x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import load_der_public_key

from souverix.pkix.certificates import Certificate, CertificateError
from souverix.pkix.names import GeneralName, Name, NameConstraints, NameForm

#: These limits bound the parsing that an unauthenticated client can cause. Real certificates need half as much.
MAX_CERTIFICATE_BYTES: Final = 4096
MAX_NAME_BYTES: Final = 512
MAX_EXTENSIONS: Final = 32
MAX_PARSED_EXTENSION_BYTES: Final = 256

_HASHES: Final = {
    algorithm.name: algorithm for algorithm in (hashes.SHA1(), hashes.SHA256(), hashes.SHA384(), hashes.SHA512())
}

#: asn1crypto has no exception type of its own, and raises all of these for malformed input.
_PARSE_ERRORS: Final = (ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError)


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
        except InvalidSignature, UnsupportedAlgorithm, ValueError:
            return False
        return True


@dataclass(frozen=True, slots=True, eq=False)
class TpmCertificate(Certificate):
    """The certificate of an endorsement key, or of a manufacturer's CA."""

    public_key: PublicKeyTypes
    signature: Signature
    #: Not parsed until a name constraint needs it, so that an irregular encoding does not reject the TPM.
    alternative_names_extension: x509.Extension | None

    def has_valid_signature(self, issuer: Self) -> bool:
        """See `Certificate.has_valid_signature`."""
        return self.signature.is_valid_for(issuer.public_key)

    def read_alternative_names(self) -> tuple[GeneralName, ...]:
        """See `Certificate.read_alternative_names`. Raises `CertificateError`."""
        try:
            return _parse_general_names(_parse_extension(self.alternative_names_extension) or ())
        except _PARSE_ERRORS as error:
            raise CertificateError("the certificate's alternative names are malformed or too large") from error

    def to_pem(self) -> str:
        """Returns the original bytes in PEM format."""
        return str(pem.armor("CERTIFICATE", self.der), "ascii")


def parse_certificate(data: bytes) -> TpmCertificate:
    """Parses the DER certificate at the start of `data`, ignoring any bytes after it. Raises `CertificateError`."""
    try:
        return _parse_certificate(data[: parser.peek(data)])
    except CertificateError:
        raise
    except UnsupportedAlgorithm as error:
        raise CertificateError("the certificate has an unsupported key type") from error
    except _PARSE_ERRORS as error:
        raise CertificateError("the certificate is malformed") from error


def parse_pem_certificates(data: bytes) -> list[TpmCertificate]:
    """Parses one or more PEM certificates, skipping duplicates and other content. Raises `CertificateError`."""
    try:
        blocks = [der for label, _, der in pem.unarmor(data, multiple=True) if label == "CERTIFICATE"]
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


def _parse_certificate(der: bytes) -> TpmCertificate:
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
    constraints = _parse_extension(extensions.get("basic_constraints"))
    usages = _parse_extension(extensions.get("key_usage"))
    extended_usages = _parse_extension(extensions.get("extended_key_usage"))
    subtrees = _parse_extension(extensions.get("name_constraints"))
    signature = _parse_signature(body["signature"], signed_data, certificate.signature)
    return TpmCertificate(
        der=der,
        subject=_parse_name(body["subject"]),
        issuer=_parse_name(body["issuer"]),
        public_key=_parse_public_key(body["subject_public_key_info"]),
        not_before=_parse_time(body["validity"]["not_before"]),
        not_after=_parse_time(body["validity"]["not_after"]),
        signature=signature,
        is_signed_with_sha1=isinstance(signature.hash_algorithm, hashes.SHA1),
        is_ca=constraints is not None and bool(constraints["ca"].native),
        max_path_length=None if constraints is None else constraints["path_len_constraint"].native,
        key_usages=None if usages is None else frozenset(usages.native),
        extended_key_usages=(None if extended_usages is None else frozenset(usage.dotted for usage in extended_usages)),
        critical_extensions=frozenset(
            extension["extn_id"].dotted for extension in extensions.values() if extension["critical"].native
        ),
        name_constraints=None if subtrees is None else _parse_name_constraints(subtrees),
        alternative_names_extension=extensions.get("subject_alt_name"),
    )


def _parse_extension(extension: x509.Extension | None) -> Any:
    if extension is None:
        return None
    name, value = extension["extn_id"].native, extension["extn_value"]
    if len(value.contents) > MAX_PARSED_EXTENSION_BYTES:
        raise CertificateError(f"the certificate's {name} extension is larger than {MAX_PARSED_EXTENSION_BYTES} bytes")
    return value.parsed


def _parse_public_key(key: keys.PublicKeyInfo) -> PublicKeyTypes:
    # The key is untrusted, so load it only if it has a type that TPM certificates use.
    algorithm = keys.PublicKeyAlgorithm.load(key.contents)["algorithm"].native
    if algorithm not in ("ec", "rsa", "rsassa_pss"):
        raise UnsupportedAlgorithm(algorithm)
    return load_der_public_key(key.dump())


def _parse_name(name: x509.Name) -> Name:
    if len(name.chosen.contents) > MAX_NAME_BYTES:
        raise CertificateError(f"the certificate has a name longer than {MAX_NAME_BYTES} bytes")
    return Name.from_attributes(
        [(attribute["type"].dotted, attribute["value"].native) for attribute in part] for part in name.chosen
    )


def _parse_general_names(names: Iterable[x509.GeneralName]) -> tuple[GeneralName, ...]:
    """Decodes only directory names, which is the form that identifies a TPM's manufacturer and model."""
    return tuple(
        GeneralName(NameForm.DIRECTORY, _parse_name(name.chosen))
        if name.name == "directory_name"
        else GeneralName(NameForm.OTHER, name.name)
        for name in names
    )


def _parse_name_constraints(subtrees: x509.NameConstraints) -> NameConstraints:
    return NameConstraints(
        _parse_general_names(subtree["base"] for subtree in subtrees["permitted_subtrees"]),
        _parse_general_names(subtree["base"] for subtree in subtrees["excluded_subtrees"]),
    )


def _parse_time(time: x509.Time) -> datetime:
    value = time.native
    if not isinstance(value, datetime) or value.tzinfo is None:
        raise CertificateError("the certificate has a malformed validity period")
    return value.astimezone(UTC)


def _parse_signature(algorithm: algos.SignedDigestAlgorithm, signed_data: bytes, value: bytes) -> Signature:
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
