"""Revokes the certificates of a node that is taken out of service, and tells whether those of a node are revoked."""

from __future__ import annotations

from controller.fleet.facts import Facts, authority_in, state_of
from controller.fleet.revocation.entries import read_entry
from controller.fleet.revocation.targets import (
    COLLECTION,
    Issued,
    RevocationRequest,
    issued_along,
    spec_of,
    subject_of_fingerprint,
    subject_of_identity,
)
from controller.fleet.trust import chain_above, trust_of
from federation.events.aspects import AGENT_KEY, NODE_SPEC, REVOCATION
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2
from souverix.trust.certificates import key_hash_of
from souverix.trust.errors import CertificateRefused, NameInvalid
from souverix.trust.identity import Identity, Kind
from souverix.trust.lineage import MAX_RENEWED_FROM
from souverix.v1 import node_pb2, reconnect_pb2, revocation_pb2


def certificate_owner(facts: Facts, domain: str, subject: str) -> tuple[str, str]:
    """Returns the principal in the certificates of a node, and the domain whose authority issues them. This is the
    node's domain, unless its agent showed a certificate of a domain above.
    """
    spec = NODE_SPEC.read(facts, domain, subject)
    # The agent of a relay has the relay's certificate.
    is_relay = spec is not None and spec.kind == node_pb2.NODE_KIND_RELAY
    principal = f"{Kind.RELAY if is_relay else Kind.NODE}:{subject.partition('/')[2]}"
    presented: reconnect_pb2.AgentKey | None = AGENT_KEY.read(facts, domain, subject)
    try:
        issuer = (
            Identity.parse(presented.certificate_identity).domain
            if presented is not None
            else domain
        )
    except NameInvalid:
        issuer = domain
    return principal, issuer if authority_in(facts).is_within(domain, issuer) else domain


def revocation_of(
    facts: Facts, domain: str, subject: str, reason: str, now_ms: int
) -> tuple[Key, revocation_pb2.RevocationSpec]:
    """Returns the fact that revokes all certificates that were issued to a node so far."""
    principal, issuer = certificate_owner(facts, domain, subject)
    certificates = revocation_pb2.RevokedCertificates()
    certificates.identity.principal = principal
    key = Key(issuer, subject_of_identity(principal), REVOCATION)
    request = RevocationRequest(certificates, key.subject, None)
    return key, spec_of(request, reason, now_ms)


def issuer_of(facts: Facts, domain: str, subject: str, chain: facts_pb2.TrustChain | None) -> str:
    """Returns the issuer of a node's last certificate as "{domain}/{hash of its key}"; empty if it presented none."""
    if chain is None:
        return ""
    issuer = chain.issuer_domain or certificate_owner(facts, domain, subject)[1]
    # If the site has moved, the revocations of its former domain were copied along.
    is_known = issuer in state_of(facts).authority.records
    return f"{issuer if is_known else domain}/{chain.issuer_key.hex()}"


def is_node_revoked(
    facts: Facts, issuer_domain: str, subject: str, chain: facts_pb2.TrustChain | None
) -> bool:
    """Tells whether the last certificate of a node is revoked: itself, one that it was renewed from, or its identity.

    Revocations that have ended count too, until the node presents another certificate.
    """
    if not any(state_of(facts).subjects_of(issuer_domain, COLLECTION)):
        return False
    chain = chain or facts_pb2.TrustChain()
    subjects = [
        *(each for _, each in Issued(issuer_domain, chain.fingerprint, chain.serial_number).keys),
        *(subject_of_fingerprint(each.hex()) for each in chain.renewed_from[:MAX_RENEWED_FROM]),
        *(subject_of_identity(f"{k}:{subject.partition('/')[2]}") for k in (Kind.NODE, Kind.RELAY)),
    ]
    began_s = chain.lineage_start_time.seconds or chain.validate_time.seconds
    entries = filter(None, (read_entry(facts, issuer_domain, each) for each in subjects))
    return any(each.issued_before_s is None or began_s < each.issued_before_s for each in entries)


def is_issuer_revoked(facts: Facts, issuer: str) -> bool:
    """Tells whether an authority from `issuer_of` is withdrawn or revoked, or one above it is revoked."""
    domain, _, digits = issuer.partition("/")
    trust, key_hash = trust_of(facts, domain), bytes.fromhex(digits)
    if trust is None:
        return False
    authority = next((each for each in trust.certificates if key_hash_of(each) == key_hash), None)
    if authority is None or key_hash in trust.withdrawn:
        return key_hash in trust.withdrawn
    try:
        issued = list(issued_along((authority, *chain_above(facts, authority, ()))))
    except CertificateRefused:
        return True
    return any(read_entry(facts, *key) for each in issued for key in each.keys)


def revoked_principals(facts: Facts, domain: str, subject: str) -> set[str]:
    """Returns the owners that a revocation's values name, such as "node:edge-7". An unknown owner is "" there."""
    specs = (each.body() for each in facts.siblings(Key(domain, subject, REVOCATION)))
    return {spec.certificates.identity.principal or spec.principal for spec in specs}
