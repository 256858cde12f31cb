"""Finds the children of a controller, and decides whether a child may have its ids.

A taken id does not stop the controller, because a subtree can take one at any time. Only that child is refused.
"""

from __future__ import annotations

from controller.config.differences import is_left_over
from controller.config.sections import ChildSection, ControllerConfig
from controller.fleet.twin.domain import is_known
from federation.events.aspects import CHILD_CONTROLLER
from federation.events.chain import key_id_of
from federation.events.identifiers import controller_id_of
from federation.state.moves import reserving
from federation.state.names import lost_in
from federation.state.state import State
from federation.sync.name_claims import serves_another
from federation.writes.domains import DomainDeclaration
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.v1 import authority_pb2, domain_pb2

#: The cure for a domain that somebody has put below another parent in the settings.
MOVE_ADVICE = "A domain never changes its parent; to move a site, use `souverixctl federation move` above both"

#: The kind of a new domain at each level that a child can have.
DOMAIN_KINDS = {
    authority_pb2.AUTHORITY_LEVEL_REGIONAL: domain_pb2.DOMAIN_KIND_REGION,
    authority_pb2.AUTHORITY_LEVEL_LOCAL: domain_pb2.DOMAIN_KIND_EDGE_ZONE,
    authority_pb2.AUTHORITY_LEVEL_AUTONOMOUS: domain_pb2.DOMAIN_KIND_AIR_GAP_ISLAND,
}


def child_declaration(
    domain: str, parent: str, public_key: bytes, level: authority_pb2.AuthorityLevel, reason: str
) -> DomainDeclaration:
    """Returns the default declaration of `domain` as a child of `parent`.

    `public_key` is its controller's signing key. `level` is LOCAL if unspecified, and decides the kind and the sync
    mode. `reason` is shown to users.
    """
    level = level or authority_pb2.AUTHORITY_LEVEL_LOCAL
    is_air_gapped = level == authority_pb2.AUTHORITY_LEVEL_AUTONOMOUS
    mode = authority_pb2.SYNC_MODE_MANUAL if is_air_gapped else authority_pb2.SYNC_MODE_CONTINUOUS
    return DomainDeclaration(
        domain=domain,
        spec=domain_pb2.DomainSpec(parent=parent, display_name=domain, kind=DOMAIN_KINDS[level]),
        master_of_record=controller_id_of(domain),
        level=level,
        controller=controller_id_of(domain),
        public_key=public_key,
        sync=authority_pb2.SyncStrategy(mode=mode),
        reason=reason,
    )


def children_of(config: ControllerConfig, state: State) -> dict[str, str]:
    """Returns the children in the log and in the configuration, without retired ones: controller id -> domain."""
    table = state.authority
    logged = {
        controller: domain
        for parent in table.domains_represented_by(config.controller.id)
        for domain in table.children_of(parent)
        if (controller := table.records[domain].controller)
        and CHILD_CONTROLLER.read(state, domain, f"domains/{domain}") is not None
        and is_known(state, domain)
    }
    configured = {c.controller: c.domain for c in config.children if c.domain not in table.retired}
    return configured | logged


def why_taken(state: State, domain: str, controller: str, parent: str, source: str = "") -> str:
    """Returns why a new child of `parent` cannot have these ids, as far as is known here. Empty: it can.

    `source` is the domain that it would succeed.
    """
    if domain in state.authority.retired:
        return f"domain {domain} is retired, and ids are never used again"
    if domain in state.authority.records or lost_in(state, f"domains/{domain}"):
        return f"the id of domain {domain} is taken, or was once; ids are never used again"
    if serves_another(state, controller, domain):
        return f"the id of controller {controller} belongs to the controller of another domain"
    return why_reserved(state, domain, parent, source)


def why_successor_taken(state: State, move: DomainMove) -> str:
    """Like `why_taken`, for the successor of a move."""
    controller = controller_id_of(move.successor)
    return why_taken(state, move.successor, controller, move.parent, move.source)


def why_reserved(state: State, domain: str, parent: str, source: str = "") -> str:
    """Returns why a move keeps a new child of `parent` from having an id. Empty: none does."""
    move = reserving(state, domain, parent, source)
    return (
        f"the id of domain {domain} was given to the successor of {move.source}, and stays so"
        if move
        else ""
    )


def refused_children(config: ControllerConfig, state: State) -> dict[str, str]:
    """Returns the children whose key and events are refused: controller id -> reason and remedy."""
    own_domain = config.controller.domain
    if state.authority.path_of(own_domain) is None:
        return {}
    return {
        child.controller: f"{reason}; set {child.controller} up again with a new id, and change [[children]] of "
        f"{config.controller.id}. {MOVE_ADVICE}"
        for child in config.children
        if not is_left_over(state, child) and (reason := _why_refused(state, own_domain, child))
    }


def _why_refused(state: State, own_domain: str, child: ChildSection) -> str:
    table, domain = state.authority, child.domain
    record = table.records.get(domain)
    if domain in table.retired:
        return why_taken(state, domain, child.controller, own_domain)
    if record is not None:
        if not table.is_within(record.parent, own_domain):
            return f"the id of domain {domain} belongs to a domain above"
        if table.controllers_above(record.parent) != table.controllers_above(own_domain):
            return f"the id of domain {domain} belongs to a domain below another child"
        key_id = key_id_of(bytes.fromhex(child.public_key))
        if domain in state.keys.domains_of_key(child.controller, key_id):
            return ""
        if not is_known(state, domain):
            return f"domain {domain} is deleted, and ids are never used again"
    elif own_domain in lost_in(state, f"domains/{domain}"):
        return f"the id of domain {domain} belongs to a domain elsewhere"
    elif reserved := why_reserved(state, domain, own_domain):
        return reserved
    if serves_another(state, child.controller, domain):
        return (
            f"the id of controller {child.controller} belongs to the controller of another domain"
        )
    return ""
