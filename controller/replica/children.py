"""Declares and finds the children of a controller, and decides whether a new child may have its ids."""

from __future__ import annotations

from controller.config.sections import ControllerConfig
from controller.fleet.twin.domain import is_known
from federation.events.identifiers import controller_id_for_domain
from federation.state.moves import find_reserving_move
from federation.state.names import domains_with_collision
from federation.state.state import FederationState
from federation.sync.name_claims import serves_another
from federation.writes.domains import DomainDeclaration
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.v1 import authority_pb2, domain_pb2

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
        master_of_record=controller_id_for_domain(domain),
        level=level,
        controller=controller_id_for_domain(domain),
        public_key=public_key,
        sync=authority_pb2.SyncStrategy(mode=mode),
        reason=reason,
    )


def children_of(config: ControllerConfig, state: FederationState) -> dict[str, str]:
    """Returns a controller's children, without retired ones: controller id -> domain."""
    table = state.authority
    return {
        controller: domain
        for parent in table.domains_represented_by(config.controller.id)
        for domain in table.children_of(parent)
        if (controller := table.records[domain].controller) and is_known(state, domain)
    }


def why_taken(
    state: FederationState, domain: str, controller: str, parent: str, source: str = ""
) -> str:
    """Returns why a new child of `parent` cannot have these ids, as far as is known here. Empty: it can.

    `source` is the domain that it would succeed.
    """
    if domain in state.authority.retired:
        return f"domain {domain} is retired, and ids are never used again"
    if domain in state.authority.records or domains_with_collision(state, f"domains/{domain}"):
        return f"the id of domain {domain} is taken, or was once; ids are never used again"
    if serves_another(state, controller, domain):
        return f"the id of controller {controller} belongs to the controller of another domain"
    return why_reserved(state, domain, parent, source)


def why_successor_taken(state: FederationState, move: DomainMove) -> str:
    """Like `why_taken`, for the successor of a move."""
    controller = controller_id_for_domain(move.successor)
    return why_taken(state, move.successor, controller, move.parent, move.source)


def why_reserved(state: FederationState, domain: str, parent: str, source: str = "") -> str:
    """Returns why a move keeps a new child of `parent` from having an id. Empty: none does."""
    move = find_reserving_move(state, domain, parent, source)
    return (
        f"the id of domain {domain} was given to the successor of {move.source}, and stays so"
        if move
        else ""
    )
