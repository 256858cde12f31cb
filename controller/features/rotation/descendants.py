"""Tells users the current CAs of downstream domains, so that they reject a stolen controller at first contact."""

from __future__ import annotations

import functools

from cryptography import x509

from controller.fleet.state_view import StateView, get_authority_table
from controller.fleet.trust import CACHE_SIZE, read_domain_trust
from souverix.trust.certificates import (
    certificate_identity,
    compute_certificate_key_hash,
    find_issuer,
)
from souverix.trust.generations import get_generation
from souverix.v1.trust_pb2 import CaPath, CaReference


def describe_descendant_ca(
    state_view: StateView, own_ca: x509.Certificate, domain: str
) -> CaPath | None:
    """Returns the active CAs from a child of `own_ca` down to `domain`.

    Returns None if `domain` is not downstream, or if one of these CAs is unknown or its own CA is compromised.
    """
    path = get_authority_table(state_view).get_path(domain) or ()
    own_domain = certificate_identity(own_ca).domain
    if own_domain not in path[:-1]:
        return None
    description, parent_ca = CaPath(), own_ca
    for member in path[path.index(own_domain) + 1 :]:
        trust = read_domain_trust(state_view, member)
        if trust is None or not trust.certificates:
            return None
        ca = trust.certificates[0]
        if member == domain and trust.is_withdrawn(ca):
            return None
        description.cas.append(_describe_ca(ca, parent_ca))
        parent_ca = ca
    return description


@functools.lru_cache(maxsize=CACHE_SIZE)
def _describe_ca(ca: x509.Certificate, parent_ca: x509.Certificate) -> CaReference:
    return CaReference(
        domain=certificate_identity(ca).domain,
        # The generation in a certificate from the parent's predecessor may be a thief's choice.
        generation=get_generation(ca) if find_issuer(ca, [parent_ca]) else 0,
        key_sha256=compute_certificate_key_hash(ca),
    )
