"""Queries the records that resolve ID collisions between subtrees.

Sibling domains cannot see each other's IDs, and creating a resource does not wait for the root, so IDs can collide. The
controller that detects a collision writes a `NameCollision` record on the losing side. The record does not reveal where
the winner is.

A domain that loses its own ID or its controller's ID is *declined* on one sync link, and its streams are not replicated
over that link. The record is stored in the link's child domain, where only the two ends of the link and their upstream
controllers can write.

A stolen controller can invent a domain collision, for example by declaring an existing zone under another parent. The
record therefore expires when its writer, or the peer that made the claim, is replaced. A genuine collision is then
detected again.

`federation.sync.name_claims` detects domain and controller collisions, and `federation.writes.node_chains` detects node
collisions.
"""

from federation.events.aspects import NAME_COLLISION
from federation.events.identifiers import Key, StreamId
from federation.events.merge import Siblings
from federation.state.state import FederationState
from souverix.internal.v1 import records_pb2

#: The collection of collision records, whose subjects are "names/domains/{id}" and "names/nodes/{id}".
COLLECTION = "names"


def collision_key(domain: str, subject: str) -> Key[records_pb2.NameCollision]:
    """Returns the key of the collision record for `subject`, which is "domains/{id}" or "nodes/{id}"."""
    return Key(domain, f"{COLLECTION}/{subject}", NAME_COLLISION)


def find_domains_with_collision(state: FederationState, subject: str) -> tuple[str, ...]:
    """Returns the domains that have a collision record for `subject`, which is "domains/{id}" or "nodes/{id}"."""
    domains = state.domains_of_subject.get(f"{COLLECTION}/{subject}", ())
    if not domains or not subject.startswith("domains/"):
        return domains
    return tuple(domain for domain in domains if list_unexpired(state, state.siblings(collision_key(domain, subject))))


def list_unexpired(state: FederationState, records: Siblings) -> Siblings:
    """Returns a domain's collision records, except those whose writer or source has been replaced."""
    return tuple(
        write
        for write in records
        if not _is_replaced(state, *write.origin)
        and not _is_replaced(state, (body := write.body()).source, body.source_generation)
    )


def _is_replaced(state: FederationState, controller: str, incarnation: str) -> bool:
    revoked = state.validity.restrictions.revoked_incarnation(controller)
    return "" < incarnation <= revoked and bool(state.keys.list_generations(controller, after=incarnation))


def has_domain_in_scope(state: FederationState, controller: str, domain: str) -> bool:
    """Returns whether `controller` was granted a key for `domain` or one of its ancestors."""
    is_within = state.authority.is_within
    return any(is_within(domain, granted_domain) for granted_domain in state.keys.list_granted_domains(controller))


def is_declined(state: FederationState, child_domain: str, domain: str) -> bool:
    """Returns whether an ID collision excludes `domain` from replication between `child_domain` and its parent.

    A domain is also excluded if one of its ancestors has a collision.
    """
    if (child_domain, COLLECTION) not in state.table.subjects:
        return False
    get_path = state.authority.get_path
    child_path = get_path(child_domain) or (child_domain,)
    return any(
        ancestor not in child_path and child_domain in find_domains_with_collision(state, f"domains/{ancestor}")
        for ancestor in get_path(domain) or (domain,)
    )


def is_hidden_by_collision(state: FederationState, domain: str) -> bool:
    """Returns whether a name collision permanently hides a domain from its own master-of-record.

    For example, the root creates `testing` under a region, loses it in a restore, and then accepts another region's
    `testing`. The first region still has the domain, but the root never receives or writes its records again.
    """
    tree = state.authority
    master_domain = tree.find_domain_served_by(tree.records[domain].master_of_record)
    return any(
        tree.is_within(domain, link_domain)
        and is_declined(state, link_domain, domain)
        and master_domain in (tree.get_path(link_domain) or ())[:-1]
        for link_domain in find_domains_with_collision(state, f"domains/{domain}")
    )


def refers_to_other_domain(state: FederationState, writer: str, domain: str) -> bool:
    """Returns whether the ID `domain` refers to different domains on `writer` and on this controller.

    This is the case if an ID collision excludes the domain from a sync link between the two controllers.
    """
    is_within = state.authority.is_within

    def is_downstream(controller: str, link_domain: str) -> bool:
        return any(
            is_within(granted_domain, link_domain) for granted_domain in state.keys.list_granted_domains(controller)
        )

    return any(
        is_downstream(writer, link_domain)
        and not is_downstream(state.controller, link_domain)
        and is_declined(state, link_domain, domain)
        for link_domain in find_domains_with_collision(state, f"domains/{domain}")
    )


def is_blocked_by_collision(state: FederationState, stream: StreamId) -> bool:
    """Returns whether a stored stream can never be applied because its domain ID collides with another domain's."""
    return (
        stream in state.blocked
        and not state.streams[stream].applied
        and refers_to_other_domain(state, stream.origin.controller, stream.domain)
    )
