"""Reads the fact `certificate_authority`: a domain's authorities, those that are withdrawn, and the roots.

`controller.features.rotation` changes the fact.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from cryptography import x509

from controller.fleet.facts import Facts, authority_in, optional_ms
from federation.events.aspects import CERTIFICATE_AUTHORITY
from federation.events.identifiers import Key
from souverix.formatting import enum_field_name
from souverix.internal.v1 import event_pb2, facts_pb2
from souverix.trust.certificates import (
    has_tls_key,
    identity_of,
    issuers_above,
    key_hash_of,
    parse_der,
)
from souverix.trust.errors import CertificateRefused
from souverix.v1 import audit_pb2, rotation_pb2

#: Authorities that one domain may have at once. Two are needed during a rotation; the rest is reserve.
MAX_AUTHORITIES = 4

#: Withdrawn authorities and roots that are kept. A node that has missed more rotations must be enrolled again.
MAX_WITHDRAWN = 16

#: Size of the cache of parsed facts: one for each domain of a large federation.
CACHE_SIZE = 4_096

#: The phases in which a rotation still runs.
RUNNING = frozenset(
    {
        rotation_pb2.ROTATION_PHASE_PREPARING,
        rotation_pb2.ROTATION_PHASE_SWITCHING,
        rotation_pb2.ROTATION_PHASE_ROLLING_BACK,
    }
)


class Withdrawn(NamedTuple):
    """An authority or a root whose certificates are refused. Times are in milliseconds since the epoch."""

    certificate: x509.Certificate
    #: When its rotation ended. None: it was stolen, and the rotation still runs.
    withdraw_ms: int | None
    #: From when on a thief may have had its key. None: it was not stolen.
    stolen_ms: int | None

    def first_theft_ms(self, others: Iterable[Withdrawn]) -> int | None:
        """Returns the earliest theft of this key, or of one that was withdrawn after it. None: there was none.

        A theft may be found only after the next rotation, and the file of an earlier key may have been on the same
        host.
        """
        times = (
            each.stolen_ms
            for each in (self, *others)
            if (each.withdraw_ms or math.inf) >= (self.withdraw_ms or math.inf)
        )
        return min((each for each in times if each is not None), default=None)


@dataclass(frozen=True, slots=True)
class DomainTrust:
    """The fact of one domain, parsed. Nobody may change `fact`: it is shared."""

    fact: facts_pb2.CertificateAuthority
    #: The one in use first. Those that were stolen stay here until their rotation ends.
    certificates: tuple[x509.Certificate, ...]
    #: Empty below the root's domain, and before the first rotation of the root.
    roots: tuple[x509.Certificate, ...]
    #: By the hash of their key.
    withdrawn: dict[bytes, Withdrawn]

    @classmethod
    def of(cls, fact: facts_pb2.CertificateAuthority) -> DomainTrust:
        """Parses a fact. Leaves out certificates that are malformed, or name another domain."""
        withdrawn = {
            key_hash_of(certificate): Withdrawn(
                certificate,
                optional_ms(each, "withdraw_time"),
                optional_ms(each, "compromise_time"),
            )
            for each in fact.withdrawn[-MAX_WITHDRAWN:]
            for certificate in _parsed([each.certificate], fact.domain)
        }
        certificates, roots = (
            tuple(_parsed(each, fact.domain)) for each in (fact.certificates, fact.roots)
        )
        return cls(fact, certificates, roots, withdrawn)

    @property
    def rotation(self) -> rotation_pb2.RotationState:
        """The present or last rotation. Its id is empty if there was none."""
        return self.fact.rotation

    @property
    def is_rotating(self) -> bool:
        """Whether a rotation runs."""
        return self.rotation.phase in RUNNING

    @property
    def awaits_signature(self) -> bool:
        """Whether a rotation runs whose new authority has no certificate yet."""
        return self.is_rotating and not self.rotation.signed

    def is_withdrawn(self, certificate: x509.Certificate) -> bool:
        """Tells whether the key of an authority or a root is withdrawn."""
        return bool(self.withdrawn) and key_hash_of(certificate) in self.withdrawn

    def never_had(self, key_hash: bytes) -> bool:
        """Tells whether a CA key certainly never belonged to this domain. Many rotations make old keys uncertain."""
        known = {*map(key_hash_of, self.certificates), *self.withdrawn}
        return len(self.withdrawn) < MAX_WITHDRAWN and key_hash not in known

    def misses_theft(self, key_hash: bytes) -> bool:
        """Tells whether a key is in use here or was withdrawn, and does not count as stolen."""
        if (withdrawn := self.withdrawn.get(key_hash)) is not None:
            return withdrawn.first_theft_ms(self.withdrawn.values()) is None
        return key_hash in map(key_hash_of, self.certificates)


def trust_key(domain: str) -> Key[facts_pb2.CertificateAuthority]:
    """Returns the key of a domain's fact."""
    return Key(domain, f"domains/{domain}", CERTIFICATE_AUTHORITY)


def trust_of(facts: Facts, domain: str) -> DomainTrust | None:
    """Returns a domain's fact, or None if none is known."""
    write = facts.winner(trust_key(domain))
    return None if write is None else _trust_in(write.raw)


def trust_along(facts: Facts, domain: str) -> list[DomainTrust]:
    """Returns the known facts of a domain and of those above it, the topmost first."""
    found = (trust_of(facts, each) for each in authority_in(facts).path_of(domain) or ())
    return [trust for trust in found if trust is not None]


def has_rotated(facts: Facts, domain: str) -> bool:
    """Tells whether a rotation was ever begun at or above a domain. Until then, nobody's files are changed."""
    return any(trust.rotation.id for trust in trust_along(facts, domain))


def root_fact(facts: Facts, domain: str) -> DomainTrust | None:
    """Returns the fact with the roots, as known in a domain. None if the root was never replaced."""
    path = authority_in(facts).path_of(domain)
    trust = trust_of(facts, path[0]) if path else None
    return trust if trust is not None and trust.roots else None


def chain_above(
    facts: Facts, certificate: x509.Certificate, known: Sequence[x509.Certificate]
) -> tuple[x509.Certificate, ...]:
    """Returns the authorities above a certificate up to the root, as far as the facts or else `known` have them.

    Of two certificates for one key, it takes the one in use. Raises `CertificateRefused`.
    """
    along = trust_along(facts, identity_of(certificate).domain)
    in_force = [each for trust in along for each in (*trust.certificates, *trust.roots)]
    withdrawn = [each.certificate for trust in along for each in trust.withdrawn.values()]
    return tuple(issuers_above(certificate, [*in_force, *withdrawn, *known]))


def was_exposed(facts: Facts, domain: str, at_ms: int) -> bool:
    """Tells whether a thief could act in a domain at a time, with a stolen authority of it or of one above."""
    return any(
        each.stolen_ms <= at_ms and (each.withdraw_ms is None or at_ms <= each.withdraw_ms)
        for trust in trust_along(facts, domain)
        for each in trust.withdrawn.values()
        if each.stolen_ms is not None
    )


def audit_record(
    fact: facts_pb2.CertificateAuthority, principal: str, source: str, left_behind: str = ""
) -> audit_pb2.AuditRecord:
    """Returns the audit entry for a write of the fact. `left_behind` names those who had not followed its rotation."""
    details = {
        "fingerprints": " ".join(hashlib.sha256(each).hexdigest() for each in fact.certificates),
        "roots": " ".join(hashlib.sha256(each).hexdigest() for each in fact.roots),
        "rotation": fact.rotation.id,
        "phase": fact.rotation.id and enum_field_name(fact.rotation, "phase"),
        "left_behind": left_behind,
    }
    return audit_pb2.AuditRecord(
        principal=principal,
        action="certificate_authority.published",
        resource=f"domains/{fact.domain}",
        source=source,
        outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
        details={name: value for name, value in details.items() if value},
    )


@functools.lru_cache(maxsize=CACHE_SIZE)
def _trust_in(raw: bytes) -> DomainTrust:
    return DomainTrust.of(event_pb2.Event.FromString(raw).certificate_authority)


def _parsed(certificates: Iterable[bytes], domain: str) -> Iterator[x509.Certificate]:
    for der in certificates:
        with contextlib.suppress(CertificateRefused):
            certificate = parse_der(der)
            if identity_of(certificate).domain == domain and has_tls_key(certificate):
                yield certificate
