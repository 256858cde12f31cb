"""Finds controllers that accept the same OIDC tokens, so that one of them could replay a token at the others.

Each controller publishes a digest of its issuer and audience in its own domain. Their common ancestors compare the
digests, which also works for siblings and across an air gap.
"""

import hashlib
from collections import defaultdict

from federation.events.aspects import OIDC_AUDIENCE
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.internal.v1.records_pb2 import OidcAudience

_COLLECTION = "audiences"


def audience_key(domain: str) -> Key[OidcAudience]:
    """Returns the state key of the audience of a domain's controller."""
    return Key(domain, f"{_COLLECTION}/{domain}", OIDC_AUDIENCE)


def compute_audience_digest(issuer: str, audience: str) -> bytes:
    """Returns the value of `OidcAudience.digest`."""
    return hashlib.sha256(f"{issuer}\0{audience}".encode()).digest()


def find_shared_audiences(state: FederationState, own_domain: str) -> list[list[str]]:
    """Returns the sorted groups of domains whose controllers share an audience.

    A group is omitted unless it includes `own_domain` or a descendant.
    """
    tree = state.authority
    groups: defaultdict[bytes, list[str]] = defaultdict(list)
    for domain in sorted({domain for domain, _ in state.iter_subjects_in_all_domains(_COLLECTION)}):
        audience = audience_key(domain).read(state)
        if audience is not None and audience.digest and domain in tree.records:
            groups[audience.digest].append(domain)
    return [
        group
        for group in groups.values()
        if len(group) > 1 and any(tree.is_within(domain, own_domain) for domain in group)
    ]
