"""Reads the `certificate_authority` record, which lists a domain's active CAs, withdrawn CAs and root certificates.

`controller.features.rotation` writes the record.
"""

import contextlib
import functools
import hashlib
import math
from collections.abc import Iterable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import NamedTuple

from cryptography import x509

from controller.fleet.state_view import StateView, get_authority_table, optional_ms
from federation.events.aspects import CERTIFICATE_AUTHORITY
from federation.events.codec import Write
from federation.events.identifiers import Dot, Key
from souverix.formatting import enum_field_name
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.trust.certificates import (
    certificate_identity,
    compute_certificate_key_hash,
    has_tls_key,
    iter_issuers,
    parse_der,
    to_der,
)
from souverix.trust.errors import CertificateRejected
from souverix.v1 import audit_pb2, rotation_pb2

#: Maximum number of active CAs per domain. A rotation needs two, and the rest is headroom.
MAX_CAS = 4

#: Number of withdrawn CAs and roots retained. A node that has missed more rotations must enroll again.
MAX_WITHDRAWN = 16

#: Size of the parsed record cache, enough for every domain in a large federation.
CACHE_SIZE = 4_096

#: The phases in which a rotation is in progress.
RUNNING_PHASES = frozenset(
    {
        rotation_pb2.ROTATION_PHASE_PREPARING,
        rotation_pb2.ROTATION_PHASE_SWITCHING,
        rotation_pb2.ROTATION_PHASE_ROLLING_BACK,
    }
)


class WithdrawnCa(NamedTuple):
    """A CA or root whose certificates are no longer accepted. Times are in milliseconds since the epoch."""

    certificate: x509.Certificate
    #: When the rotation finished. None if the CA was compromised and the rotation is still in progress.
    withdraw_ms: int | None
    #: The earliest time at which an attacker may have had the key, or None if it was not compromised.
    compromised_ms: int | None

    def get_earliest_compromise_ms(self, others: Iterable[WithdrawnCa]) -> int | None:
        """Returns the earliest compromise time of this key or any key withdrawn after it, or None.

        Later keys matter because a compromise may only be discovered after the next rotation, and the older key file
        may have been on the same host.
        """
        times = (
            ca.compromised_ms
            for ca in (self, *others)
            if (ca.withdraw_ms or math.inf) >= (self.withdraw_ms or math.inf)
        )
        return min((time_ms for time_ms in times if time_ms is not None), default=None)


@dataclass(frozen=True, slots=True)
class DomainTrust:
    """A domain's parsed CA record. `record` is shared through a cache and must not be modified."""

    record: records_pb2.CertificateAuthority
    #: The CA certificates, with the issuing CA first. A compromised CA stays listed until its rotation finishes.
    certificates: tuple[x509.Certificate, ...]
    #: The root certificates. Only set in the root domain, starting with the first root rotation.
    roots: tuple[x509.Certificate, ...]
    #: The withdrawn CAs, by key hash.
    withdrawn: dict[bytes, WithdrawnCa]

    @classmethod
    def parse(cls, record: records_pb2.CertificateAuthority) -> DomainTrust:
        """Parses a CA record, skipping certificates that are malformed or belong to another domain."""
        withdrawn = {
            compute_certificate_key_hash(certificate): WithdrawnCa(
                certificate, optional_ms(entry, "withdraw_time"), optional_ms(entry, "compromise_time")
            )
            for entry in record.withdrawn[-MAX_WITHDRAWN:]
            for certificate in _parse_certificates([entry.certificate], record.domain)
        }
        certificates, roots = (
            tuple(_parse_certificates(encoded, record.domain)) for encoded in (record.certificates, record.roots)
        )
        return cls(record, certificates, roots, withdrawn)

    @property
    def rotation(self) -> rotation_pb2.RotationState:
        """The current or most recent rotation. Its ID is empty if there has never been one."""
        return self.record.rotation

    @property
    def is_rotating(self) -> bool:
        """Whether a rotation is in progress."""
        return self.rotation.phase in RUNNING_PHASES

    @property
    def awaits_signature(self) -> bool:
        """Whether a rotation is waiting for the new CA's certificate to be signed."""
        return self.is_rotating and not self.rotation.signed

    @property
    def known_cas(self) -> tuple[x509.Certificate, ...]:
        """The active and withdrawn CAs, whose generations a replacement must exceed."""
        return (*self.certificates, *(ca.certificate for ca in self.withdrawn.values()))

    @property
    def compromised_cas(self) -> list[x509.Certificate]:
        """The withdrawn CAs that are marked as compromised."""
        return [ca.certificate for ca in self.withdrawn.values() if ca.compromised_ms is not None]

    def is_withdrawn(self, certificate: x509.Certificate) -> bool:
        """Returns whether the key of a CA or root certificate has been withdrawn."""
        return bool(self.withdrawn) and compute_certificate_key_hash(certificate) in self.withdrawn

    def is_foreign_key(self, key_hash: bytes) -> bool:
        """Returns whether a CA key is known never to have belonged to this domain.

        Returns False if the list of withdrawn CAs is full, because older keys may have been dropped from the list.
        """
        known_key_hashes = {*map(compute_certificate_key_hash, self.certificates), *self.withdrawn}
        return len(self.withdrawn) < MAX_WITHDRAWN and key_hash not in known_key_hashes

    def is_uncompromised_key(self, key_hash: bytes) -> bool:
        """Returns whether a key is one of the domain's active or withdrawn CA keys and is not marked as compromised."""
        if (withdrawn := self.withdrawn.get(key_hash)) is not None:
            return withdrawn.get_earliest_compromise_ms(self.withdrawn.values()) is None
        return key_hash in map(compute_certificate_key_hash, self.certificates)


def trust_key(domain: str) -> Key[records_pb2.CertificateAuthority]:
    """Returns the state key of a domain's CA record."""
    return Key(domain, f"domains/{domain}", CERTIFICATE_AUTHORITY)


def read_domain_trust(state_view: StateView, domain: str) -> DomainTrust | None:
    """Returns a domain's parsed CA record, or None if there is none."""
    key = trust_key(domain)
    if (winner := state_view.winner(key)) is None:
        return None
    if len(siblings := state_view.siblings(key)) > 1:
        replacements = (write for write in siblings if _is_later_replacement(write, winner))
        winner = max(replacements, key=_get_replacement_order, default=winner)
        own_records = (write.raw for write in siblings if write.origin.controller == winner.origin.controller)
        return _merge_compromises(winner.raw, tuple(sorted(own_records)))
    return _decode_trust(winner.raw)


@functools.lru_cache(maxsize=CACHE_SIZE)
def _merge_compromises(winner: bytes, concurrent_records: tuple[bytes, ...]) -> DomainTrust:
    """Returns the winning CA record, with the compromises of its CAs that only concurrent records know of.

    A restored parent may start a planned rotation before it recovers the record that withdrew a stolen CA. That
    rotation then continues as one after a compromise.
    """
    trust = _decode_trust(winner)
    for key_hash, ca in (item for raw in concurrent_records for item in _decode_trust(raw).withdrawn.items()):
        if ca.compromised_ms is None or not trust.is_uncompromised_key(key_hash):
            continue
        record, certificate = deepcopy(trust.record), to_der(trust.withdrawn.get(key_hash, ca).certificate)
        if key_hash not in trust.withdrawn:
            record.withdrawn.add(certificate=certificate)
            if trust.is_rotating and not trust.rotation.replaces_root:
                record.rotation.compromise_time.FromMilliseconds(ca.compromised_ms)
        for withdrawal in record.withdrawn:
            if withdrawal.certificate == certificate:
                withdrawal.compromise_time.FromMilliseconds(ca.compromised_ms)
        trust = DomainTrust.parse(record)
    return trust


def _is_later_replacement(
    write: Write[records_pb2.CertificateAuthority], other: Write[records_pb2.CertificateAuthority]
) -> bool:
    """Returns whether `write` includes a controller replacement that its writer made after losing `other` in a restore.

    Timestamps cannot decide this, because the restored host's clock may be slow. A lost record has an earlier
    incarnation than the replacement, or the same one if it was reinstated from a membership copy.
    """
    incarnation = write.body().replacement_incarnation
    return (
        write.origin.controller == other.origin.controller
        and incarnation != other.body().replacement_incarnation
        and other.origin.incarnation <= incarnation <= write.origin.incarnation
    )


def _get_replacement_order(write: Write[records_pb2.CertificateAuthority]) -> tuple[str, int, Dot]:
    return write.body().replacement_incarnation, write.hlc, write.dot


def trust_on_path(state_view: StateView, domain: str) -> list[DomainTrust]:
    """Returns the known CA records of a domain and its ancestors, from the root down."""
    records = (
        read_domain_trust(state_view, ancestor) for ancestor in get_authority_table(state_view).get_path(domain) or ()
    )
    return [trust for trust in records if trust is not None]


def has_rotated(state_view: StateView, domain: str) -> bool:
    """Returns whether a domain or one of its ancestors has ever started a CA rotation."""
    return any(trust.rotation.id for trust in trust_on_path(state_view, domain))


def read_root_trust(state_view: StateView, domain: str) -> DomainTrust | None:
    """Returns the CA record of a domain's root, or None if the root CA has never been rotated."""
    path = get_authority_table(state_view).get_path(domain)
    trust = read_domain_trust(state_view, path[0]) if path else None
    return trust if trust is not None and trust.roots else None


def resolve_issuer_chain(
    state_view: StateView, certificate: x509.Certificate, known_certificates: Sequence[x509.Certificate]
) -> tuple[x509.Certificate, ...]:
    """Returns a certificate's issuer chain, as far as it can be built from the CA records and `known_certificates`.

    If a key has several certificates, the active certificate is preferred. Raises `CertificateRejected`.
    """
    records = trust_on_path(state_view, certificate_identity(certificate).domain)
    active_cas = [ca for trust in records for ca in (*trust.certificates, *trust.roots)]
    withdrawn_cas = [ca.certificate for trust in records for ca in trust.withdrawn.values()]
    return tuple(iter_issuers(certificate, [*active_cas, *withdrawn_cas, *known_certificates]))


def was_compromised_at(state_view: StateView, domain: str, at_ms: int) -> bool:
    """Returns whether a compromised CA of the domain or an ancestor was still usable at `at_ms`."""
    return any(
        ca.compromised_ms <= at_ms and (ca.withdraw_ms is None or at_ms <= ca.withdraw_ms)
        for trust in trust_on_path(state_view, domain)
        for ca in trust.withdrawn.values()
        if ca.compromised_ms is not None
    )


def withdraw_compromised(
    record: records_pb2.CertificateAuthority,
    trust: DomainTrust,
    certificates: Sequence[x509.Certificate],
    compromised_ms: int,
) -> None:
    """Marks `certificates` as withdrawn (no longer trusted), recording the earliest known compromise time."""
    for certificate in certificates:
        if not trust.is_withdrawn(certificate):
            record.withdrawn.add(certificate=to_der(certificate))
    for withdrawal in record.withdrawn:
        if not withdrawal.HasField("withdraw_time"):
            earlier_ms = withdrawal.compromise_time.ToMilliseconds() or compromised_ms
            withdrawal.compromise_time.FromMilliseconds(min(earlier_ms, compromised_ms))
    del record.withdrawn[:-MAX_WITHDRAWN]


def build_revoked_record(trust: DomainTrust, compromised_ms: int, now_ms: int) -> records_pb2.CertificateAuthority:
    """Builds the CA record of a revoked controller's domain, in which all CAs are compromised since `compromised_ms`.

    A rotation in progress ends, because its next key is on the revoked host too, and must not be signed.
    """
    record = deepcopy(trust.record)
    withdraw_compromised(record, trust, trust.certificates, compromised_ms)
    finished = rotation_pb2.ROTATION_PHASE_FINISHED
    record.rotation.CopyFrom(rotation_pb2.RotationState(id=f"revoked-{now_ms}", phase=finished))
    record.rotation.start_time.FromMilliseconds(now_ms)
    record.rotation.compromise_time.FromMilliseconds(compromised_ms)
    return record


def audit_record(
    record: records_pb2.CertificateAuthority, principal: str, source: str, left_behind: str = ""
) -> audit_pb2.AuditRecord:
    """Builds the audit entry for publishing a CA record. `left_behind` lists the members that missed the rotation."""
    details = {
        "fingerprints": " ".join(hashlib.sha256(der).hexdigest() for der in record.certificates),
        "roots": " ".join(hashlib.sha256(der).hexdigest() for der in record.roots),
        "rotation": record.rotation.id,
        "phase": record.rotation.id and enum_field_name(record.rotation, "phase"),
        "left_behind": left_behind,
    }
    return audit_pb2.AuditRecord(
        principal=principal,
        action="certificate_authority.published",
        resource=f"domains/{record.domain}",
        source=source,
        outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
        details={name: value for name, value in details.items() if value},
    )


@functools.lru_cache(maxsize=CACHE_SIZE)
def _decode_trust(raw: bytes) -> DomainTrust:
    return DomainTrust.parse(event_pb2.Event.FromString(raw).certificate_authority)


def _parse_certificates(certificates: Iterable[bytes], domain: str) -> Iterator[x509.Certificate]:
    for der in certificates:
        with contextlib.suppress(CertificateRejected):
            certificate = parse_der(der)
            if certificate_identity(certificate).domain == domain and has_tls_key(certificate):
                yield certificate
