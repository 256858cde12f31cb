"""Finds the air-gapped sites of a rollout, and reads and drafts their clearances.

A *site* is a subtree below the domain of a policy or job, whose top domain syncs with its parent manually. A site runs
the rollout on its own, with its own waves, budget and failure limit. A manual link inside a site starts another site.

A site normally starts a rollout only once it is stable. Two *clearances* take the place of a round trip:

- The owning domain clears a rollout that selects no connected node, because nothing upstream could test it.
- A site clears a rollout that has passed the site's own waves.
"""

from controller.fleet.revisions.decisions import RolloutId
from controller.fleet.state_view import StateView, timestamp
from federation.events.aspects import SITE_CLEARANCE
from federation.events.identifiers import Key
from federation.rules.authority import AuthorityTable
from souverix.internal.v1.revisions_pb2 import SiteClearance
from souverix.v1.authority_pb2 import SYNC_MODE_MANUAL

ClearanceDraft = tuple[Key[SiteClearance], SiteClearance]


def has_manual_link(tree: AuthorityTable, domain: str) -> bool:
    """Returns whether a domain has its own controller, which syncs with its parent manually."""
    record = tree.records.get(domain)
    return record is not None and record.sync.mode == SYNC_MODE_MANUAL and bool(record.controller)


def find_site(tree: AuthorityTable, owner: str, domain: str) -> str:
    """Returns the top domain of the site that contains `domain` in a rollout of `owner`, or an empty string."""
    path = tree.get_path(domain) or ()
    below_owner = path[path.index(owner) + 1 :] if owner in path else ()
    return next((candidate for candidate in reversed(below_owner) if has_manual_link(tree, candidate)), "")


def list_sites(tree: AuthorityTable, domain: str) -> list[str]:
    """Returns the top domains of all sites below `domain`, parents first."""
    return [descendant for descendant in tree.list_subtree(domain)[1:] if has_manual_link(tree, descendant)]


def list_connected_subtree(tree: AuthorityTable, domain: str) -> list[str]:
    """Returns `domain` and the descendants that no manual link separates from it, parents first."""
    subtree = [domain]
    for parent in subtree:
        subtree += (child for child in tree.list_children(parent) if not has_manual_link(tree, child))
    return subtree


def read_clearance_ms(state_view: StateView, rollout: RolloutId, domain: str) -> int | None:
    """Returns when a domain cleared a rollout, in milliseconds since the epoch, or None if it has not."""
    writes = state_view.siblings(_get_clearance_key(rollout, domain))
    return min((write.body().time.ToMilliseconds() for write in writes), default=None)


def draft_clearance(state_view: StateView, rollout: RolloutId, domain: str, now_ms: int) -> ClearanceDraft | None:
    """Drafts the clearance of the owning domain or of a site. Returns None if the domain has already recorded it."""
    if read_clearance_ms(state_view, rollout, domain) is not None:
        return None
    return _get_clearance_key(rollout, domain), SiteClearance(time=timestamp(now_ms))


def _get_clearance_key(rollout: RolloutId, domain: str) -> Key[SiteClearance]:
    return Key(domain, rollout.key_in(domain).subject, SITE_CLEARANCE)
