"""Revokes the certificates of a node that is taken out of service."""

from __future__ import annotations

from controller.fleet.facts import Facts, authority_in
from controller.fleet.revocation.entries import read_entry
from controller.fleet.revocation.targets import RevocationRequest, spec_of, subject_of_identity
from federation.events.aspects import AGENT_KEY, NODE_SPEC, REVOCATION
from federation.events.identifiers import Key
from souverix.trust.errors import NameInvalid
from souverix.trust.identity import Identity, Kind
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
    earlier = read_entry(facts, issuer, key.subject)
    earlier_s = (earlier.issued_before_s or 0) if earlier is not None else 0
    request = RevocationRequest(certificates, key.subject, None)
    return key, spec_of(request, reason, earlier_s, now_ms)
