"""Declares and lists child controllers, and checks whether the IDs of a new child are available."""

from copy import deepcopy
from dataclasses import replace

from controller.config.sections import ControllerConfig
from controller.fleet.twin.domain import is_known_domain
from federation.errors import InvalidField
from federation.events.identifiers import get_controller_id_for_domain
from federation.state.moves import find_reserving_move
from federation.state.name_collisions import find_domains_with_collision
from federation.state.state import FederationState
from federation.sync.name_claims import serves_other_domain
from federation.writes.domains import DomainDeclaration
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.sync_modes import get_default_sync_mode
from souverix.v1 import authority_pb2, domain_pb2

#: The default domain kind for each authority level that a child can have.
DOMAIN_KINDS = {
    authority_pb2.AUTHORITY_LEVEL_REGIONAL: domain_pb2.DOMAIN_KIND_REGION,
    authority_pb2.AUTHORITY_LEVEL_LOCAL: domain_pb2.DOMAIN_KIND_EDGE_ZONE,
    authority_pb2.AUTHORITY_LEVEL_AUTONOMOUS: domain_pb2.DOMAIN_KIND_AIR_GAP_ISLAND,
}


def check_child_level(level: authority_pb2.AuthorityLevel, field: str) -> None:
    """Raises `InvalidField` for `field` if a level is set, and is not one that a child can have."""
    if level and level not in DOMAIN_KINDS:
        raise InvalidField(field, "must be regional, local or autonomous")


def get_default_level(kind: domain_pb2.DomainKind) -> authority_pb2.AuthorityLevel:
    """Returns the authority level for the controller of a domain that is declared without a level."""
    levels = (level for level, default_kind in DOMAIN_KINDS.items() if default_kind == kind)
    return next(levels, authority_pb2.AUTHORITY_LEVEL_LOCAL)


def build_child_declaration(
    domain: str,
    parent: authority_pb2.AuthorityRecord,
    public_key: bytes,
    level: authority_pb2.AuthorityLevel,
    reason: str,
) -> DomainDeclaration:
    """Returns the default declaration of `domain` as a child of `parent`, whose autonomy it inherits.

    `public_key` is the child controller's signing key. `level` defaults to LOCAL, and determines the domain kind and
    sync mode. `reason` is shown to users.
    """
    level = level or authority_pb2.AUTHORITY_LEVEL_LOCAL
    return DomainDeclaration(
        domain=domain,
        spec=domain_pb2.DomainSpec(parent=parent.domain, display_name=domain, kind=DOMAIN_KINDS[level]),
        master_of_record=get_controller_id_for_domain(domain),
        level=level,
        controller=get_controller_id_for_domain(domain),
        public_key=public_key,
        autonomy=parent.autonomy,
        sync=authority_pb2.SyncStrategy(mode=get_default_sync_mode(level)),
        reason=reason,
    )


def build_awaiting_declaration(
    domain: str,
    spec: domain_pb2.DomainSpec,
    settings: authority_pb2.ControllerSettings,
    parent: authority_pb2.AuthorityRecord,
    master_of_record: str,
) -> DomainDeclaration:
    """Returns the declaration of a domain that awaits its controller, with the defaults that a join would give it."""
    level = settings.level or get_default_level(spec.kind)
    child = build_child_declaration(domain, parent, b"", level, "declared before its controller joined")
    sync = deepcopy(child.sync) or authority_pb2.SyncStrategy()
    sync.MergeFrom(settings.sync)
    sync.overrides_settings = settings.HasField("sync")
    return replace(
        child,
        spec=spec,
        master_of_record=master_of_record,
        controller="",
        awaits_controller=True,
        autonomy=settings.autonomy if settings.HasField("autonomy") else child.autonomy,
        sync=sync,
    )


def get_child_controllers(config: ControllerConfig, state: FederationState) -> dict[str, str]:
    """Returns the domain of each child controller, keyed by controller ID. Retired children are excluded."""
    authority_table = state.authority
    return {
        controller: domain
        for parent in authority_table.find_domains_represented_by(config.controller.id)
        for domain in authority_table.list_children(parent)
        if (controller := authority_table.records[domain].controller) and is_known_domain(state, domain)
    }


def is_child_controller(config: ControllerConfig, state: FederationState, controller: str, domain: str) -> bool:
    """Returns whether `get_child_controllers` maps `controller` to `domain`, without listing the other children."""
    record = state.authority.records.get(domain)
    return (
        record is not None
        and bool(controller)
        and record.controller == controller
        and record.parent in state.authority.find_domains_represented_by(config.controller.id)
        and is_known_domain(state, domain)
    )


def id_conflict_reason(state: FederationState, domain: str, controller: str, parent: str, source: str = "") -> str:
    """Returns why a new child of `parent` cannot use these IDs, or "" if no conflict is known locally.

    If the child is created by a domain move, `source` is the ID of the domain being moved.
    """
    if domain in state.authority.retired:
        return f"domain {domain} is retired, and IDs cannot be reused"
    if domain in state.authority.records or find_domains_with_collision(state, f"domains/{domain}"):
        return f"domain ID {domain} has already been used; IDs cannot be reused"
    return controller_id_conflict_reason(state, domain, controller) or id_reserved_reason(state, domain, parent, source)


def controller_id_conflict_reason(state: FederationState, domain: str, controller: str) -> str:
    """Returns why the controller of `domain` cannot have the ID `controller`, or "" if no conflict is known locally.

    A domain that awaits its controller reserves the ID that a join token would assign.
    """
    awaited_controllers = (
        get_controller_id_for_domain(record.domain)
        for record in state.authority.records.values()
        if record.awaits_controller and record.domain != domain
    )
    if serves_other_domain(state, controller, domain) or controller in awaited_controllers:
        return f"controller ID {controller} is already used by another domain"
    return ""


def successor_id_conflict_reason(state: FederationState, move: DomainMove) -> str:
    """Returns why the IDs of the new domain that `move` creates are unavailable, or "" if they are available."""
    controller = get_controller_id_for_domain(move.successor)
    return id_conflict_reason(state, move.successor, controller, move.parent, move.source)


def id_reserved_reason(state: FederationState, domain: str, parent: str, source: str = "") -> str:
    """Returns an error message if another move has reserved the ID `domain`, or "" otherwise.

    `parent` and `source` identify the caller's own move, if any, whose reservation is not a conflict.
    """
    move = find_reserving_move(state, domain, parent, source)
    return f"domain ID {domain} is permanently reserved for the successor of {move.source}" if move else ""
