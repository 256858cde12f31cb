"""What the holders of a domain's certificates should trust, present and refuse."""

from __future__ import annotations

from controller.fleet.facts import Facts
from controller.fleet.trust import has_rotated, root_fact, trust_along, trust_of
from souverix.trust.certificates import key_hash_of, to_der
from souverix.trust.files import Credentials
from souverix.trust.succession import MAX_WITHDRAWN_KEYS
from souverix.v1.trust_pb2 import TrustBundle


def trust_bundle_of(facts: Facts, own: Credentials) -> TrustBundle | None:
    """Returns what a controller tells the holders of its domain's certificates. None if nothing was ever rotated."""
    domain = own.identity.domain
    if not has_rotated(facts, domain):
        return None
    bundle, trust = TrustBundle(), trust_of(facts, domain)
    own_keys = [key_hash_of(each) for each in own.authorities]
    # A controller issues with a new authority before its own certificate is of it. Its chain is outdated meanwhile.
    if not (trust and trust.is_rotating) or own_keys[0] in map(key_hash_of, trust.certificates[:1]):
        bundle.authorities.extend(to_der(c) for c in own.certificates[1:] if c not in own.roots)
    if (root := root_fact(facts, domain)) is not None:
        bundle.roots.extend(root.fact.roots)
        bundle.successions.extend(root.fact.successions)
    withdrawn = (key for each in trust_along(facts, domain) for key in each.withdrawn)
    bundle.withdrawn_keys.extend(
        [key for key in withdrawn if key not in own_keys][-MAX_WITHDRAWN_KEYS:]
    )
    return bundle
