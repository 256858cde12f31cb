"""Recovers a child's CA whose rotation was voided together with the other writes of a stolen parent.

The log then lists the child's former CA, whose key has been deleted. The CA in use is *orphaned*, but its key never
left the child. The child reports that CA under its signing key, and the parent's replacement certifies it again.
"""

from contextlib import suppress
from copy import deepcopy

from cryptography import x509

from controller.features.rotation.status import report_key
from controller.fleet.replacement import replace_cas
from controller.fleet.trust import DomainTrust, read_domain_trust, withdraw_compromised
from federation.state.state import FederationState
from souverix.internal.v1.records_pb2 import CertificateAuthority
from souverix.trust.certificates import (
    certificate_identity,
    compute_certificate_key_hash,
    find_issuer,
    has_tls_key,
    parse_der,
)
from souverix.trust.errors import CertificateRejected
from souverix.trust.generations import get_generation
from souverix.trust.identity import Kind


def is_orphaned(state: FederationState, domain: str, ca: x509.Certificate) -> bool:
    """Returns whether `ca` is missing from the domain's CA record, and was issued by a compromised CA of its parent."""
    record, trust = state.authority.records.get(domain), read_domain_trust(state, domain)
    parent_trust = read_domain_trust(state, record.parent) if record and record.parent else None
    return (
        trust is not None
        and parent_trust is not None
        and trust.is_foreign_key(compute_certificate_key_hash(ca))
        and find_issuer(ca, parent_trust.compromised_cas) is not None
    )


def read_orphaned_ca(state: FederationState, domain: str) -> x509.Certificate | None:
    """Returns the orphaned CA that the domain's own, unrevoked controller has reported, if any."""
    write, record = state.winner(report_key(domain)), state.authority.records.get(domain)
    if write is None or record is None or write.origin.controller != record.controller:
        return None
    if write.origin.incarnation <= state.validity.restrictions.revoked_incarnation(record.controller):
        return None
    with suppress(CertificateRejected):
        ca = parse_der(write.body().orphaned_ca)
        identity = certificate_identity(ca)
        is_domain_ca = (identity.kind, identity.domain) == (Kind.CA, domain) and has_tls_key(ca)
        if is_domain_ca and is_orphaned(state, domain, ca):
            return ca
    return None


def build_adopted_record(
    trust: DomainTrust, orphan: x509.Certificate, successor: x509.Certificate, now_ms: int
) -> CertificateAuthority:
    """Builds the record of a finished rotation to `successor`, which certifies the key of `orphan`."""
    record = deepcopy(trust.record)
    if get_generation(orphan) > get_generation(trust.certificates[0]):
        # The voided rotation replaced a compromised CA. The time of the compromise is lost, so assume the earliest.
        withdraw_compromised(record, trust, trust.certificates, _get_issue_ms(trust.certificates[0]))
    return replace_cas(DomainTrust.parse(record), successor, f"adopted-{now_ms}", now_ms)


def _get_issue_ms(ca: x509.Certificate) -> int:
    return int(ca.not_valid_before_utc.timestamp() * 1000)
