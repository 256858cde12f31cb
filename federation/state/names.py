"""The facts that say who owns an id that two subtrees have given.

Siblings do not know each other's ids, and creating does not wait for the root. So ids clash. The controller that finds
a clash records it as a `NameClash` on the side that lost. The fact does not say where the owner is. It counts by its
existence, so no later write takes it back.

A domain that lost its id, or the id of its controller, is *declined* on one link: its streams do not travel there. The
fact is in the domain of the link's child. Only the two ends of the link and the controllers above can write there.

`federation.sync.name_claims` finds the clashes of domains and controllers, and `federation.writes.node_chains` those of
nodes.
"""

from __future__ import annotations

from federation.events.aspects import NAME_CLASH
from federation.events.identifiers import Key, StreamId
from federation.state.state import State
from souverix.internal.v1 import facts_pb2

#: The kind of the facts' subjects: "names/domains/{id}" and "names/nodes/{id}".
COLLECTION = "names"


def clash_key(domain: str, subject: str) -> Key[facts_pb2.NameClash]:
    """Returns the key of the fact, in a domain, that "domains/{id}" or "nodes/{id}" has lost its id."""
    return Key(domain, f"{COLLECTION}/{subject}", NAME_CLASH)


def lost_in(state: State, subject: str) -> tuple[str, ...]:
    """Returns the domains with a fact that "domains/{id}" or "nodes/{id}" has lost its id."""
    return state.domains_of_subject.get(f"{COLLECTION}/{subject}", ())


def reaches(state: State, controller: str, domain: str) -> bool:
    """Tells whether a controller has a key for a domain: it serves the domain, or one above it."""
    is_within = state.authority.is_within
    return any(is_within(domain, served) for served in state.keys.domains_of(controller))


def is_declined(state: State, link: str, domain: str) -> bool:
    """Tells whether a domain, or one above it, is declined on the link between the domain `link` and its parent."""
    if (link, COLLECTION) not in state.table.subjects:
        return False
    path_of = state.authority.path_of
    needed = path_of(link) or (link,)
    return any(
        at not in needed and link in lost_in(state, f"domains/{at}")
        for at in path_of(domain) or (domain,)
    )


def is_orphaned(state: State, domain: str) -> bool:
    """Returns whether a name collision permanently hides a domain from its own master-of-record.

    For example, the root creates `testing` under a region, loses it in a restore, and then accepts another region's
    `testing`. The first region still has the domain, but the root never receives or writes its records again.
    """
    tree = state.authority
    master_domain = tree.domain_served_by(tree.records[domain].master_of_record)
    return any(
        tree.is_within(domain, link)
        and is_declined(state, link, domain)
        and master_domain in (tree.path_of(link) or ())[:-1]
        for link in lost_in(state, f"domains/{domain}")
    )


def means_other_domain(state: State, writer: str, domain: str) -> bool:
    """Tells whether a controller means another domain by this id than this one does: a declined link is between."""
    is_within = state.authority.is_within

    def is_below(controller: str, link: str) -> bool:
        return any(is_within(served, link) for served in state.keys.domains_of(controller))

    return any(
        is_below(writer, link)
        and not is_below(state.controller, link)
        and is_declined(state, link, domain)
        for link in lost_in(state, f"domains/{domain}")
    )


def is_stranded(state: State, stream: StreamId) -> bool:
    """Tells whether a stream of a declined domain was stored here before the clash was known. It has no effect."""
    return (
        stream in state.blocked
        and not state.streams[stream].applied
        and means_other_domain(state, stream.origin.controller, stream.domain)
    )
