"""Tells users the current CAs of downstream domains, so that they reject a stolen controller at first contact."""

from __future__ import annotations

import functools

from cryptography import x509

from controller.fleet.trust import CACHE_SIZE, read_domain_trust
from controller.scheduling.steady_clock import utc_now
from federation.state.lockout import lockout_message
from federation.state.state import FederationState
from souverix.trust.certificates import (
    certificate_identity,
    compute_certificate_key_hash,
    find_issuer,
)
from souverix.trust.generations import get_generation, highest_generation
from souverix.v1.trust_pb2 import CaPath, CaReference


def describe_descendant_ca(
    state: FederationState, own_ca: x509.Certificate, domain: str
) -> CaPath | None:
    """Returns the active CAs from a child of `own_ca` down to `domain`.

    A revoked controller is described by the lowest generation that its replacement can have, without a key.

    Returns None if `domain` is not downstream, is rotating a compromised CA or was retired without a revocation, or if
    one of these CAs is unknown.
    """
    path = state.authority.get_path(domain) or ()
    own_domain = certificate_identity(own_ca).domain
    if own_domain not in path[:-1]:
        return None
    description = CaPath()
    parent_ca: x509.Certificate | None = own_ca
    for member in path[path.index(own_domain) + 1 :]:
        trust = read_domain_trust(state, member)
        if trust is None or not trust.certificates:
            return None
        ca = trust.certificates[0]
        reference, parent_ca = _describe_ca(ca, parent_ca), ca
        is_retired = member in state.authority.retired
        if trust.is_withdrawn(ca) and (is_retired or lockout_message(state, own_domain, member)):
            generation = min(reference.generation, highest_generation([ca], utc_now())) + 1
            reference, parent_ca = CaReference(domain=member, generation=generation), None
        elif (is_retired or trust.is_withdrawn(ca)) and member == domain:
            return None
        description.cas.append(reference)
    return description


@functools.lru_cache(maxsize=CACHE_SIZE)
def _describe_ca(ca: x509.Certificate, parent_ca: x509.Certificate | None) -> CaReference:
    return CaReference(
        domain=certificate_identity(ca).domain,
        # The generation in a certificate from the parent's predecessor may be a thief's choice.
        generation=get_generation(ca) if parent_ca and find_issuer(ca, [parent_ca]) else 0,
        key_sha256=compute_certificate_key_hash(ca),
    )
