"""Adapts the certificates of `cryptography`, whose parser accepts only strict DER, for path validation."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, Self

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization

from souverix.pkix.certificates import Certificate
from souverix.pkix.names import GeneralName, Name, NameConstraints, NameForm

#: All clients share the same few CA certificates, which would otherwise be converted and verified for every connection.
_CACHED_CERTIFICATES: Final = 256

_KEY_USAGES: Final = ("digital_signature", "key_encipherment", "key_agreement", "key_cert_sign")

_TEXT_FORMS: Final[Mapping[type, NameForm]] = {
    x509.DNSName: NameForm.DNS,
    x509.RFC822Name: NameForm.EMAIL,
    x509.UniformResourceIdentifier: NameForm.URI,
    x509.IPAddress: NameForm.IP,
}


@dataclass(frozen=True, slots=True, eq=False)
class StrictCertificate(Certificate):
    """A certificate that `cryptography` has parsed."""

    source: x509.Certificate

    def has_valid_signature(self, issuer: Self) -> bool:
        """See `Certificate.has_valid_signature`."""
        return is_issued_by(self.source, issuer.source)

    def read_alternative_names(self) -> tuple[GeneralName, ...]:
        """See `Certificate.read_alternative_names`."""
        return _convert_names(_index_extensions(self.source).get(x509.SubjectAlternativeName))


@lru_cache(_CACHED_CERTIFICATES)
def adapt(certificate: x509.Certificate) -> StrictCertificate:
    """Converts a certificate whose names, validity period and extensions are known to be well formed."""
    extensions = _index_extensions(certificate)
    basic, subtrees = extensions.get(x509.BasicConstraints), extensions.get(x509.NameConstraints)
    usages, extended_usages = extensions.get(x509.KeyUsage), extensions.get(x509.ExtendedKeyUsage)
    return StrictCertificate(
        source=certificate,
        der=certificate.public_bytes(serialization.Encoding.DER),
        subject=_convert_name(certificate.subject),
        issuer=_convert_name(certificate.issuer),
        not_before=certificate.not_valid_before_utc,
        not_after=certificate.not_valid_after_utc,
        is_signed_with_sha1=_is_signed_with_sha1(certificate),
        is_ca=basic is not None and basic.ca,
        max_path_length=None if basic is None else basic.path_length,
        key_usages=(None if usages is None else frozenset(usage for usage in _KEY_USAGES if getattr(usages, usage))),
        extended_key_usages=(
            None if extended_usages is None else frozenset(usage.dotted_string for usage in extended_usages)
        ),
        critical_extensions=frozenset(
            extension.oid.dotted_string for extension in certificate.extensions if extension.critical
        ),
        name_constraints=None if subtrees is None else _convert_constraints(subtrees),
    )


@lru_cache(_CACHED_CERTIFICATES)
def is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Returns whether a certificate has the issuer's name and a valid signature by the issuer's key."""
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def _index_extensions(certificate: x509.Certificate) -> dict[type, Any]:
    return {type(extension.value): extension.value for extension in certificate.extensions}


def _is_signed_with_sha1(certificate: x509.Certificate) -> bool:
    try:
        return isinstance(certificate.signature_hash_algorithm, hashes.SHA1)
    except ValueError, UnsupportedAlgorithm:
        return False  # The signature will not verify.


def _convert_name(name: x509.Name) -> Name:
    return Name.from_attributes(
        [(attribute.oid.dotted_string, attribute.value) for attribute in part] for part in name.rdns
    )


def _convert_names(names: Iterable[x509.GeneralName] | None) -> tuple[GeneralName, ...]:
    return tuple(
        GeneralName(NameForm.DIRECTORY, _convert_name(name.value))
        if isinstance(name, x509.DirectoryName)
        else GeneralName(_TEXT_FORMS.get(type(name), NameForm.OTHER), str(name.value))
        for name in names or ()
    )


def _convert_constraints(subtrees: x509.NameConstraints) -> NameConstraints:
    return NameConstraints(_convert_names(subtrees.permitted_subtrees), _convert_names(subtrees.excluded_subtrees))
