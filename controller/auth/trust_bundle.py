"""Builds the trust bundle: the roots to trust, the CA chain to present and the CA keys to reject."""

from __future__ import annotations

from controller.fleet.facts import Facts
from controller.fleet.trust import has_rotated, read_domain_trust, read_root_trust, trust_on_path
from souverix.trust.certificates import key_hash_of, to_der
from souverix.trust.files import Credentials
from souverix.trust.succession import MAX_WITHDRAWN_KEYS
from souverix.v1.trust_pb2 import TrustBundle


def build_trust_bundle(facts: Facts, credentials: Credentials) -> TrustBundle | None:
    """Builds the trust bundle for this domain's clients. Returns None if no CA has ever been rotated."""
    domain = credentials.identity.domain
    if not has_rotated(facts, domain):
        return None
    bundle, trust = TrustBundle(), read_domain_trust(facts, domain)
    own_keys = [key_hash_of(ca) for ca in credentials.authorities]
    # During a rotation, the controller issues from the new CA before its own certificate has been reissued. Its own
    # chain is outdated until then and must not be distributed.
    if not (trust and trust.is_rotating) or own_keys[0] in map(key_hash_of, trust.certificates[:1]):
        bundle.authorities.extend(
            to_der(c) for c in credentials.certificates[1:] if c not in credentials.roots
        )
    if (root := read_root_trust(facts, domain)) is not None:
        bundle.roots.extend(root.fact.roots)
        bundle.successions.extend(root.fact.successions)
    withdrawn = (
        key for domain_trust in trust_on_path(facts, domain) for key in domain_trust.withdrawn
    )
    bundle.withdrawn_keys.extend(
        [key for key in withdrawn if key not in own_keys][-MAX_WITHDRAWN_KEYS:]
    )
    return bundle
