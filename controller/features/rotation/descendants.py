"""Tells users the current CAs of downstream domains, so that they reject a stolen controller at first contact."""

import functools

from cryptography import x509

from controller.fleet.trust import CACHE_SIZE, DomainTrust, read_domain_trust
from controller.scheduling.steady_clock import utc_now
from federation.state.lockout import lockout_message
from federation.state.retirement import find_retirement
from federation.state.state import FederationState
from souverix.trust.certificates import certificate_identity, compute_certificate_key_hash, find_issuer
from souverix.trust.generations import get_generation, highest_generation
from souverix.trust.moves import MAX_NOTICES
from souverix.v1.trust_pb2 import CaPath, CaReference


def describe_descendant_ca(state: FederationState, own_ca: x509.Certificate, domain: str) -> CaPath | None:
    """Returns the active CAs from a child of `own_ca` down to `domain`.

    A revoked controller is described by the lowest generation that its replacement can have, without a key. So is a
    moved site's former domain, which has the same CA key, unless that key is known to be still valid.

    Returns None if `domain` is not downstream, is rotating a compromised CA or was retired without a revocation, or if
    one of these CAs is unknown.
    """
    path = state.authority.get_path(domain) or ()
    own_domain = certificate_identity(own_ca).domain
    if own_domain not in path[:-1]:
        return None
    description = CaPath()
    parent_cas = _list_same_generation(own_ca, read_domain_trust(state, own_domain))
    for member in path[path.index(own_domain) + 1 :]:
        trust = read_domain_trust(state, member)
        if trust is None or not trust.certificates:
            return None
        ca = trust.certificates[0]
        reference, parent_cas = _describe_ca(ca, parent_cas), _list_same_generation(ca, trust)
        is_retired = member in state.authority.retired
        is_revoked = trust.is_withdrawn(ca) and (is_retired or lockout_message(state, own_domain, member))
        if is_revoked or not _is_valid_in_successors(state, member, ca):
            generation = min(reference.generation, highest_generation([ca], utc_now())) + 1
            reference, parent_cas = CaReference(domain=member, generation=generation), ()
        elif (is_retired or trust.is_withdrawn(ca)) and member == domain:
            return None
        description.cas.append(reference)
    return description


def list_successors(state: FederationState, domain: str) -> list[str]:
    """Returns the domains to which a site has moved from `domain`, in order."""
    successors: list[str] = []
    while len(successors) < MAX_NOTICES and domain in state.authority.retired:
        retirement = find_retirement(state, domain)
        if retirement is None or not retirement.successor:
            break
        domain = retirement.successor
        successors.append(domain)
    return successors


def _is_valid_in_successors(state: FederationState, domain: str, ca: x509.Certificate) -> bool:
    records = [read_domain_trust(state, successor) for successor in list_successors(state, domain)]
    return len(records) < MAX_NOTICES and all(trust is not None and not trust.is_withdrawn(ca) for trust in records)


def _list_same_generation(ca: x509.Certificate, trust: DomainTrust | None) -> tuple[x509.Certificate, ...]:
    """Returns `ca` and the other CAs of its planned rotations, in which a revoked or retired child is not re-signed."""
    others = (other for other in trust.known_cas if other != ca) if trust else ()
    return (ca, *(other for other in others if get_generation(other) == get_generation(ca)))


@functools.lru_cache(maxsize=CACHE_SIZE)
def _describe_ca(ca: x509.Certificate, parent_cas: tuple[x509.Certificate, ...]) -> CaReference:
    return CaReference(
        domain=certificate_identity(ca).domain,
        # The generation in a certificate from the parent's predecessor may be a thief's choice.
        generation=get_generation(ca) if find_issuer(ca, parent_cas) else 0,
        key_sha256=compute_certificate_key_hash(ca),
    )
