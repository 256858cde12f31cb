"""Parses revocation requests, derives revocation subjects, and looks up certificate owners.

The subject is derived from the revocation's target. All revocations of the same target therefore share one key, which
no other revocation can overwrite.

A revocation expires once the revoked certificates have expired. If the request includes the certificate, its expiry is
known. An identity's certificates and a certificate's renewals last at most `MAX_LEAF_LIFETIME`.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from typing import Final, NamedTuple

from cryptography import x509
from google.protobuf.timestamp_pb2 import Timestamp

from federation.errors import InvalidWrite, WrongState
from federation.state.state import FederationState
from souverix.trust.ca import BACKDATE_MARGIN, MAX_LEAF_LIFETIME
from souverix.trust.certificates import certificate_identity, fingerprint, is_pem, parse_der, parse_pem
from souverix.trust.errors import CertificateRejected, NameInvalid
from souverix.trust.identity import Kind, check_identity_name
from souverix.trust.lineage import get_lineage
from souverix.trust.renewal import MAX_RECOVERY
from souverix.v1 import revocation_pb2

COLLECTION: Final = "revocations"

_BY_FINGERPRINT: Final = f"{COLLECTION}/sha256-"

_FINGERPRINT = re.compile(r"[0-9a-f]{64}")

#: A serial number has at most 20 bytes (RFC 5280 section 4.1.2.2).
_SERIAL = re.compile(r"[1-9a-f][0-9a-f]{0,39}")

#: Identity kinds that can be revoked by name. A CA must be rotated, or have its certificates revoked individually.
REVOCABLE_KINDS: Final = tuple(kind for kind in Kind if kind is not Kind.CA)


class CertificateRef(NamedTuple):
    """The identifiers by which a revocation can refer to a certificate."""

    #: The domain of the issuing CA.
    domain: str
    fingerprint: str
    #: The serial number in lowercase hexadecimal.
    serial: str

    @property
    def keys(self) -> tuple[tuple[str, str], tuple[str, str]]:
        """The (domain, subject) of each revocation that would match this certificate."""
        return (
            (self.domain, fingerprint_subject(self.fingerprint)),
            (self.domain, f"{COLLECTION}/serial-{self.serial}"),
        )


def iter_certificate_refs(chain: Iterable[x509.Certificate]) -> Iterator[CertificateRef]:
    """Yields the identifiers of every certificate in a chain except the root."""
    for certificate, issuer in pairwise(chain):
        domain = certificate_identity(issuer).domain
        yield CertificateRef(domain, fingerprint(certificate), f"{certificate.serial_number:x}")
        if certificate_identity(certificate).kind is Kind.CA:
            # Revoking a CA certificate also revokes later certificates for the same CA key.
            for predecessor in get_lineage(certificate).renewed_from:
                yield CertificateRef(domain, predecessor.hex(), "")


def fingerprint_subject(fingerprint: str) -> str:
    """Returns the revocation subject for a certificate fingerprint."""
    return f"{_BY_FINGERPRINT}{fingerprint}"


def parse_fingerprint_subject(subject: str) -> bytes | None:
    """Extracts the fingerprint from a revocation subject, or returns None for other kinds of subject."""
    hex_digits = subject.removeprefix(_BY_FINGERPRINT)
    return bytes.fromhex(hex_digits) if hex_digits != subject and _FINGERPRINT.fullmatch(hex_digits) else None


def revocation_subject(certificates: revocation_pb2.RevokedCertificates) -> str:
    """Returns the subject "revocations/{id}" for a revocation target. Raises `InvalidWrite` if the target is
    invalid.
    """
    match certificates.WhichOneof("kind"):
        case "fingerprint":
            if not _FINGERPRINT.fullmatch(certificates.fingerprint):
                raise InvalidWrite(
                    "invalid fingerprint: expected the certificate's SHA-256 as 64 hexadecimal "
                    "digits, as shown by 'souverixctl pki inspect'",
                    field="fingerprint",
                )
            return fingerprint_subject(certificates.fingerprint)
        case "serial_number":
            if not _SERIAL.fullmatch(certificates.serial_number):
                raise InvalidWrite(
                    "invalid serial_number: expected at most 40 hexadecimal digits, as shown by "
                    "'souverixctl pki inspect'",
                    field="serial_number",
                )
            return f"{COLLECTION}/serial-{certificates.serial_number}"
        case "identity":
            return identity_subject(certificates.identity.principal)
        case _:
            raise InvalidWrite("nothing to revoke: specify a certificate, fingerprint, serial_number or identity")


def identity_subject(principal: str) -> str:
    """Returns the revocation subject for all of an identity's certificates. Raises `InvalidWrite` for an invalid
    principal.
    """
    kind, _, name = principal.partition(":")
    try:
        check_identity_name(name)
    except NameInvalid as error:
        raise InvalidWrite(f"identity.principal: {error}", field="identity.principal") from error
    if kind not in REVOCABLE_KINDS:
        raise InvalidWrite(
            f"identity.principal must have one of the kinds {', '.join(REVOCABLE_KINDS)}, as in node:edge-7; CA "
            "certificates must be revoked individually",
            field="identity.principal",
        )
    return f"{COLLECTION}/identity-{kind}-{name}"


def is_revocation_subject(text: str) -> bool:
    """Returns whether `text` is a valid revocation subject."""
    collection, _, id_ = text.partition("/")
    if collection != COLLECTION:
        return False
    form, _, value = id_.partition("-")
    if form == "identity":
        kind, _, name = value.partition("-")
        try:
            return identity_subject(f"{kind}:{name}") == text
        except InvalidWrite:
            return False
    pattern = {"sha256": _FINGERPRINT, "serial": _SERIAL}.get(form)
    return pattern is not None and pattern.fullmatch(value) is not None


#: How far in the future a revocation's cutoff may be. This is the allowed clock skew; a later cutoff would revoke
#: certificates that have not been requested yet.
MAX_AHEAD_MS: Final = int(BACKDATE_MARGIN.total_seconds() * 1000)

#: An expired certificate can be exchanged for a new one for this long, so revoking it still has an effect.
_RECOVERY_MS: Final = int(MAX_RECOVERY.total_seconds() * 1000)

_LEAF_LIFETIME_MS: Final = int(MAX_LEAF_LIFETIME.total_seconds() * 1000)

#: Identity kinds that renew their certificates automatically using the previous key. User certificates are issued
#: manually.
AUTO_RENEWING_KINDS: Final = frozenset({Kind.CONTROLLER, Kind.NODE, Kind.RELAY})


class RevocationRequest(NamedTuple):
    """A validated revocation target."""

    certificates: revocation_pb2.RevokedCertificates
    subject: str
    #: When the certificate expires. None if unknown or if the target is an identity.
    expire_ms: int | None
    #: The certificate's owner. Empty if unknown or if the target is an identity.
    principal: str = ""
    #: Whether renewals of the certificate may still be valid after it has expired.
    is_renewed: bool = False


def parse_revocation_request(
    request: revocation_pb2.RevokeCertificateRequest, domain: str, get_parent: Callable[[str], str]
) -> RevocationRequest:
    """Parses and validates a request to revoke certificates issued by `domain`.

    `get_parent` returns a domain's parent, or the domain itself for the root.

    Raises:
        InvalidWrite: If the target is missing, malformed or issued by another domain.
    """
    certificates = revocation_pb2.RevokedCertificates()
    expire_ms: int | None = None
    principal, is_renewed = "", False
    target_field = request.WhichOneof("target")
    if request.HasField("certificate_expire_time"):
        if target_field not in ("fingerprint", "serial_number"):
            raise InvalidWrite(
                "certificate_expire_time can only be used with fingerprint or serial_number",
                field="certificate_expire_time",
            )
        expire_ms = request.certificate_expire_time.ToMilliseconds()
    match target_field:
        case "certificate":
            certificate = _parse_certificate(request.certificate, domain, get_parent)
            identity = certificate_identity(certificate)
            certificates.fingerprint = fingerprint(certificate)
            expire_ms = int(certificate.not_valid_after_utc.timestamp() * 1000)
            principal = "" if identity.kind is Kind.CA else identity.principal
            is_renewed = identity.kind in AUTO_RENEWING_KINDS
        case "fingerprint":
            certificates.fingerprint = request.fingerprint.lower()
            is_renewed = True
        case "serial_number":
            certificates.serial_number = request.serial_number.lower().lstrip("0")
        case "identity":
            certificates.identity.CopyFrom(request.identity)
    return RevocationRequest(certificates, revocation_subject(certificates), expire_ms, principal, is_renewed)


def build_revocation_spec(
    revocation_request: RevocationRequest, reason: str, now_ms: int
) -> revocation_pb2.RevocationSpec:
    """Builds the revocation record to write.

    Raises:
        InvalidWrite: If `issued_before` is out of range.
        WrongState: If the certificate expired so long ago that revoking it has no effect.
    """
    spec = revocation_pb2.RevocationSpec(reason=reason, principal=revocation_request.principal)
    spec.certificates.CopyFrom(revocation_request.certificates)
    spec.revoke_time.FromMilliseconds(now_ms)
    expire_ms = revocation_request.expire_ms
    if revocation_request.certificates.HasField("identity"):
        identity = spec.certificates.identity
        before_s = _identity_cutoff_s(identity, now_ms)
        identity.issued_before.CopyFrom(Timestamp(seconds=before_s))
        expire_ms = before_s * 1000 + _LEAF_LIFETIME_MS
    if expire_ms is not None:
        if expire_ms + _RECOVERY_MS <= now_ms:
            raise WrongState(
                f"the certificate expired more than {MAX_RECOVERY.days} days ago and can no longer be "
                "used or recovered, so it does not need to be revoked"
            )
        if revocation_request.is_renewed:
            expire_ms = max(expire_ms, now_ms) + _LEAF_LIFETIME_MS
        spec.expire_time.FromMilliseconds(expire_ms)
    return spec


def _identity_cutoff_s(identity: revocation_pb2.RevokedIdentity, now_ms: int) -> int:
    """Returns an identity revocation's cutoff, rounded up to whole seconds to match the precision of certificates."""
    if not identity.HasField("issued_before"):
        return -(-now_ms // 1000)
    before_ms = identity.issued_before.ToMilliseconds()
    if before_ms > now_ms + MAX_AHEAD_MS:
        raise InvalidWrite(
            "identity.issued_before is in the future; certificates cannot be revoked before they are issued",
            field="identity.issued_before",
        )
    if before_ms <= 0:
        raise InvalidWrite("identity.issued_before must be later than the Unix epoch", field="identity.issued_before")
    return -(-before_ms // 1000)


def _parse_certificate(data: bytes, domain: str, get_parent: Callable[[str], str]) -> x509.Certificate:
    """Parses a PEM or DER certificate. Raises `InvalidWrite` if it is malformed or does not belong to the CA of
    `domain`.
    """
    try:
        certificate = parse_pem(data)[0] if is_pem(data) else parse_der(data)
        identity = certificate_identity(certificate)
    except CertificateRejected as error:
        raise InvalidWrite(f"certificate: {error}", field="certificate") from error
    if identity.is_root:
        raise InvalidWrite("the root CA certificate cannot be revoked; rotate the root CA instead", field="certificate")
    is_ca = identity.kind is Kind.CA
    issuer = get_parent(identity.domain) if is_ca else identity.domain
    if issuer != domain:
        raise InvalidWrite(
            f"the certificate for {identity} was issued by the CA of domain {issuer}, not {domain}; "
            f"revoke it in domain {issuer}",
            field="domain",
            domain=issuer,
        )
    return certificate


#: Audit actions that record certificate issuance. The owner is the caller for a renewal, and is in the details for an
#: enrollment.
RENEWAL_ACTIONS = frozenset({"certificate.renewed", "certificate.recovered"})
ENROLLMENT_ACTION = "certificate.enrolled"


def find_certificate_owner(state: FederationState, domain: str, fingerprint: str) -> str:
    """Looks up a certificate's owner in a domain's audit log. Returns an empty string if the owner is unknown."""
    needle = fingerprint.encode()
    for item in reversed(state.audits):
        # There can be a hundred thousand entries. Searching the raw bytes is much faster than decoding them.
        if item.stream.domain != domain or needle not in item.raw:
            continue
        record = item.write.body()
        if record.details.get("fingerprint") != fingerprint:
            continue
        if record.action in RENEWAL_ACTIONS:
            return str(record.principal)
        if record.action == ENROLLMENT_ACTION:
            return str(record.details.get("bearer", ""))
    return ""
