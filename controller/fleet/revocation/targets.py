"""Reads what a request revokes, names the subject of the revocation, and finds the owner of a certificate.

The subject follows from what is revoked. So all revocations of the same thing are values of one fact, and no other
revocation can change them.

A revocation ends when the revoked certificates have expired by themselves. For a presented certificate, that time is
known. The certificates of an identity live at most `MAX_LEAF_LIFETIME`. So do the renewals of a single certificate.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from typing import Final, NamedTuple

from cryptography import x509
from google.protobuf.timestamp_pb2 import Timestamp

from federation.errors import InvalidWrite, WrongState
from federation.state.state import FederationState
from souverix.trust.authority import BACKDATED, MAX_LEAF_LIFETIME
from souverix.trust.certificates import fingerprint, identity_of, is_pem, parse_der, parse_pem
from souverix.trust.errors import CertificateRefused, NameInvalid
from souverix.trust.identity import Kind, check_identity_name
from souverix.trust.lineage import lineage_of
from souverix.trust.renewal import MAX_RECOVERY
from souverix.v1 import revocation_pb2

COLLECTION: Final = "revocations"

_BY_FINGERPRINT: Final = f"{COLLECTION}/sha256-"

_FINGERPRINT = re.compile(r"[0-9a-f]{64}")

#: A serial number has at most 20 bytes (RFC 5280 section 4.1.2.2).
_SERIAL = re.compile(r"[1-9a-f][0-9a-f]{0,39}")

#: Kinds of identities that can be revoked by name. Authorities cannot: they are replaced, or revoked one by one.
KINDS: Final = tuple(kind for kind in Kind if kind is not Kind.AUTHORITY)


class Issued(NamedTuple):
    """One certificate, with everything by which a revocation can name it."""

    #: Domain of the issuing authority.
    domain: str
    fingerprint: str
    #: In hexadecimal, lower case.
    serial: str

    @property
    def keys(self) -> tuple[tuple[str, str], tuple[str, str]]:
        """Domain and subject of the revocations that would apply to it."""
        return (
            (self.domain, subject_of_fingerprint(self.fingerprint)),
            (self.domain, f"{COLLECTION}/serial-{self.serial}"),
        )


def issued_along(chain: Iterable[x509.Certificate]) -> Iterator[Issued]:
    """Yields the certificates of a chain without the last one, the root, each with its issuer's domain."""
    for certificate, authority in pairwise(chain):
        domain = identity_of(authority).domain
        yield Issued(domain, fingerprint(certificate), f"{certificate.serial_number:x}")
        if identity_of(certificate).kind is Kind.AUTHORITY:
            # The revocation of an authority also covers the certificates by which its key was signed again.
            for earlier in lineage_of(certificate).renewed_from:
                yield Issued(domain, earlier.hex(), "")


def subject_of_fingerprint(fingerprint: str) -> str:
    """Returns the subject that revokes the certificate with this fingerprint."""
    return f"{_BY_FINGERPRINT}{fingerprint}"


def fingerprint_in(subject: str) -> bytes | None:
    """Returns the fingerprint in a subject, or None if the subject has another form."""
    hex_digits = subject.removeprefix(_BY_FINGERPRINT)
    return (
        bytes.fromhex(hex_digits)
        if hex_digits != subject and _FINGERPRINT.fullmatch(hex_digits)
        else None
    )


def subject_of(certificates: revocation_pb2.RevokedCertificates) -> str:
    """Returns the subject of a revocation, "revocations/{id}". Raises `InvalidWrite`."""
    match certificates.WhichOneof("kind"):
        case "fingerprint":
            if not _FINGERPRINT.fullmatch(certificates.fingerprint):
                raise InvalidWrite(
                    "fingerprint is not the SHA-256 of a certificate: 64 hexadecimal digits, as "
                    "'souverixctl pki inspect' prints it",
                    field="fingerprint",
                )
            return subject_of_fingerprint(certificates.fingerprint)
        case "serial_number":
            if not _SERIAL.fullmatch(certificates.serial_number):
                raise InvalidWrite(
                    "serial_number is none: at most 40 hexadecimal digits, as 'souverixctl pki inspect' prints it",
                    field="serial_number",
                )
            return f"{COLLECTION}/serial-{certificates.serial_number}"
        case "identity":
            return subject_of_identity(certificates.identity.principal)
        case _:
            raise InvalidWrite(
                "nothing is named that is to be revoked: give a certificate, a fingerprint, a serial_number or an "
                "identity"
            )


def subject_of_identity(principal: str) -> str:
    """Returns the subject that revokes all certificates of an identity. Raises `InvalidWrite`."""
    kind, _, name = principal.partition(":")
    try:
        check_identity_name(name)
    except NameInvalid as error:
        raise InvalidWrite(f"identity.principal: {error}", field="identity.principal") from error
    if kind not in KINDS:
        raise InvalidWrite(
            f"identity.principal is of no kind that is revoked by name: {', '.join(KINDS)}, as in node:edge-7; an "
            "authority's certificate is revoked by itself",
            field="identity.principal",
        )
    return f"{COLLECTION}/identity-{kind}-{name}"


def is_subject(text: str) -> bool:
    """Returns whether a text is the subject of a revocation."""
    collection, _, id_ = text.partition("/")
    if collection != COLLECTION:
        return False
    form, _, value = id_.partition("-")
    if form == "identity":
        kind, _, name = value.partition("-")
        try:
            return subject_of_identity(f"{kind}:{name}") == text
        except InvalidWrite:
            return False
    pattern = {"sha256": _FINGERPRINT, "serial": _SERIAL}.get(form)
    return pattern is not None and pattern.fullmatch(value) is not None


#: How far in the future a revocation may start: the allowed difference of clocks. Otherwise it would revoke
#: certificates that are not requested yet.
MAX_AHEAD_MS: Final = int(BACKDATED.total_seconds() * 1000)

#: An expired certificate can still be recovered for this time, so revoking it has an effect until then.
_RECOVERY_MS: Final = int(MAX_RECOVERY.total_seconds() * 1000)

_LEAF_LIFE_MS: Final = int(MAX_LEAF_LIFETIME.total_seconds() * 1000)

#: Kinds that renew their certificates automatically, with the previous key. Certificates of users are issued by hand.
RENEWING: Final = frozenset({Kind.CONTROLLER, Kind.NODE, Kind.RELAY})


class RevocationRequest(NamedTuple):
    """What to revoke."""

    certificates: revocation_pb2.RevokedCertificates
    subject: str
    #: When the named certificate expires. None: unknown, or an identity is revoked.
    expire_ms: int | None
    #: The owner of the named certificate. Empty: unknown, or an identity is revoked.
    principal: str = ""
    #: Whether renewals of the certificate may still be valid after it has expired.
    is_renewed: bool = False


def read_request(
    request: revocation_pb2.RevokeCertificateRequest, domain: str, parent_of: Callable[[str], str]
) -> RevocationRequest:
    """Reads and checks a request. Raises `InvalidWrite`. `parent_of` returns the domain above another one; for the root
    domain, the domain itself.
    """
    certificates = revocation_pb2.RevokedCertificates()
    expire_ms: int | None = None
    principal, is_renewed = "", False
    target_field = request.WhichOneof("target")
    if request.HasField("certificate_expire_time"):
        if target_field not in ("fingerprint", "serial_number"):
            raise InvalidWrite(
                "certificate_expire_time goes with a fingerprint or a serial_number only",
                field="certificate_expire_time",
            )
        expire_ms = request.certificate_expire_time.ToMilliseconds()
    match target_field:
        case "certificate":
            certificate = _parse_certificate(request.certificate, domain, parent_of)
            identity = identity_of(certificate)
            certificates.fingerprint = fingerprint(certificate)
            expire_ms = int(certificate.not_valid_after_utc.timestamp() * 1000)
            principal = "" if identity.kind is Kind.AUTHORITY else identity.principal
            is_renewed = identity.kind in RENEWING
        case "fingerprint":
            certificates.fingerprint = request.fingerprint.lower()
            is_renewed = True
        case "serial_number":
            certificates.serial_number = request.serial_number.lower().lstrip("0")
        case "identity":
            certificates.identity.CopyFrom(request.identity)
    return RevocationRequest(
        certificates, subject_of(certificates), expire_ms, principal, is_renewed
    )


def spec_of(
    revocation_request: RevocationRequest, reason: str, now_ms: int
) -> revocation_pb2.RevocationSpec:
    """Returns the fact to write. Raises `InvalidWrite`, `WrongState`."""
    spec = revocation_pb2.RevocationSpec(reason=reason, principal=revocation_request.principal)
    spec.certificates.CopyFrom(revocation_request.certificates)
    spec.revoke_time.FromMilliseconds(now_ms)
    expire_ms = revocation_request.expire_ms
    if revocation_request.certificates.HasField("identity"):
        identity = spec.certificates.identity
        before_s = _whole_seconds(identity, now_ms)
        identity.issued_before.CopyFrom(Timestamp(seconds=before_s))
        expire_ms = before_s * 1000 + _LEAF_LIFE_MS
    if expire_ms is not None:
        if expire_ms + _RECOVERY_MS <= now_ms:
            raise WrongState(
                f"the certificate has expired more than {MAX_RECOVERY.days} days ago: it admits nobody any more, and "
                "is recovered nowhere"
            )
        if revocation_request.is_renewed:
            expire_ms = max(expire_ms, now_ms) + _LEAF_LIFE_MS
        spec.expire_time.FromMilliseconds(expire_ms)
    return spec


def _whole_seconds(identity: revocation_pb2.RevokedIdentity, now_ms: int) -> int:
    """Rounds up, as certificates have whole seconds: one issued in this second is revoked, too."""
    if not identity.HasField("issued_before"):
        return -(-now_ms // 1000)
    before_ms = identity.issued_before.ToMilliseconds()
    if before_ms > now_ms + MAX_AHEAD_MS:
        raise InvalidWrite(
            "identity.issued_before lies in the future: certificates that are not issued yet cannot be revoked",
            field="identity.issued_before",
        )
    if before_ms <= 0:
        raise InvalidWrite(
            "identity.issued_before lies before the first certificate",
            field="identity.issued_before",
        )
    return -(-before_ms // 1000)


def _parse_certificate(
    data: bytes, domain: str, parent_of: Callable[[str], str]
) -> x509.Certificate:
    """Returns the certificate. Raises `InvalidWrite` if it was not issued by the domain's authority."""
    try:
        certificate = parse_pem(data)[0] if is_pem(data) else parse_der(data)
        identity = identity_of(certificate)
    except CertificateRefused as error:
        raise InvalidWrite(f"certificate: {error}", field="certificate") from error
    if identity.is_root:
        raise InvalidWrite(
            "this is the root: all trust rests on it, and it is replaced, not revoked",
            field="certificate",
        )
    is_authority = identity.kind is Kind.AUTHORITY
    issuer = parent_of(identity.domain) if is_authority else identity.domain
    if issuer != domain:
        raise InvalidWrite(
            f"the certificate of {identity} was issued by the authority of domain {issuer}, not of {domain}: name that "
            "domain",
            field="domain",
            domain=issuer,
        )
    return certificate


#: Audit actions that record an issued certificate. Its owner is the caller, or is named in the details.
RENEWED = frozenset({"certificate.renewed", "certificate.recovered"})
ENROLLED = "certificate.enrolled"


def issued_to(state: FederationState, domain: str, fingerprint: str) -> str:
    """Returns the principal named in a certificate of a domain's authority. Empty: unknown."""
    needle = fingerprint.encode()
    for item in reversed(state.audits):
        # There can be a hundred thousand entries. Searching the raw bytes is much faster than decoding them.
        if item.stream.domain != domain or needle not in item.raw:
            continue
        record = item.write.body()
        if record.details.get("fingerprint") != fingerprint:
            continue
        if record.action in RENEWED:
            return str(record.principal)
        if record.action == ENROLLED:
            return str(record.details.get("bearer", ""))
    return ""
