"""Determines whether a domain is locked out: its controller was revoked, and has not been replaced yet.

Every credential of such a domain belongs to the revoked host. The result is derived from the revocation itself, so it
holds even if a restore or a concurrent write has masked the withdrawal of the domain's CA.
"""

from federation.events.aspects import KEY_GRANT
from federation.events.identifiers import Key
from federation.state.state import FederationState

#: How every lockout message ends.
LOCKOUT_SUFFIX = " was revoked, and has not been replaced"

#: A thief can revoke a site's parent. The site then needs a newly endorsed key to trust the bundle that voids this.
VOIDED_REVOCATION_ADVICE = (
    "if that revocation was voided upstream, change the parent's signing key with "
    "`souverixctl federation change-key`, and export a new bundle"
)


def lockout_message(state: FederationState, own_domain: str, domain: str) -> str:
    """Returns why the controller of `own_domain` rejects the credentials of `domain`, or an empty string.

    A revoked descendant also locks out its subtree, whose CAs and keys it granted. A controller never locks out its own
    domain, because a replacement receives the revocation before its own grant.
    """
    if domain == own_domain:
        return ""
    tree = state.authority
    for ancestor in tree.get_path(domain) or ():
        if ancestor != domain and tree.is_within(own_domain, ancestor):
            continue
        record = tree.get_record(ancestor)
        if record is not None and _has_only_revoked_keys(state, record.controller, ancestor):
            return record.controller + LOCKOUT_SUFFIX
    return ""


def _has_only_revoked_keys(state: FederationState, controller: str, domain: str) -> bool:
    if not state.keys.has_restrictions(controller):
        return False
    grants = state.siblings(Key(domain, f"controllers/{controller}", KEY_GRANT))
    return bool(grants) and all(
        state.keys.is_revoked(controller, domain, grant.body().key_id, state.authority) for grant in grants
    )
