"""Determines which domains a request acts on. Resources unknown to this controller map to `UNKNOWN_DOMAIN`."""

import enum
from typing import Any, Final

from google.protobuf.descriptor import MethodDescriptor

from controller.fleet.state_view import find_node_placement
from federation.state.state import FederationState
from souverix.v1 import options_pb2

#: Placeholder for the domain of a resource that this controller does not know.
UNKNOWN_DOMAIN: Final = ""


class ScopeRule(enum.Enum):
    """Specifies how to derive the affected domains from a request."""

    #: No specific domain. Having the role in any domain is sufficient.
    ANYWHERE = enum.auto()
    #: The domain of the controller that receives the request.
    OWN = enum.auto()
    #: The `domain` field, which defaults to the controller's own domain.
    DOMAIN = enum.auto()
    #: The `domain` field of a list or watch request, which defaults to all domains in which the caller has the role.
    LISTED = enum.auto()
    #: The domain of the resource in `name`.
    NAME = enum.auto()
    #: The domains that the resource in `name` spans. The role in one is sufficient, and the service omits the others.
    PARTIAL = enum.auto()
    #: The domain of the resource being updated, which is the request's first field.
    UPDATED = enum.auto()
    #: The domain of the node in `node`.
    NODE = enum.auto()
    #: The source and target of a move: the domain of the resource in `name`, and the `domain` field.
    NAME_AND_DOMAIN = enum.auto()
    #: The parent of the domain in the request.
    PARENT = enum.auto()
    #: The domains of all items of a batch.
    ITEMS = enum.auto()
    #: The domains of a command's targets.
    TARGETS = enum.auto()


_RULES_BY_OPTION: Final[dict[int, ScopeRule]] = {
    options_pb2.SCOPE_ANY: ScopeRule.ANYWHERE,
    options_pb2.SCOPE_PARENT: ScopeRule.PARENT,
    options_pb2.SCOPE_BOTH: ScopeRule.NAME_AND_DOMAIN,
    options_pb2.SCOPE_PARTIAL: ScopeRule.PARTIAL,
}

_RULES_BY_FIELD: Final = {
    "name": ScopeRule.NAME,
    "node": ScopeRule.NODE,
    "items": ScopeRule.ITEMS,
    "targets": ScopeRule.TARGETS,
    "domain": ScopeRule.DOMAIN,
}

#: The collections whose resource names continue with a domain ID.
_DOMAIN_FIRST_COLLECTIONS: Final = ("domains", "events")

#: Name prefixes of the methods that cover all domains unless `domain` is set.
_LIST_METHOD_PREFIXES: Final = ("List", "Watch", "Find", "Verify", "Count", "Report")


def infer_scope_rule(method: MethodDescriptor, scope: int) -> ScopeRule:
    """Returns a method's scope rule, from its `scope` option if set and otherwise from its request fields."""
    if scope in _RULES_BY_OPTION:
        return _RULES_BY_OPTION[scope]
    if method.client_streaming:  # Authorized before the first message arrives.
        return ScopeRule.OWN
    fields = method.input_type.fields_by_name
    first_field = method.input_type.fields_by_number.get(1)
    if method.name.startswith("Update") and first_field is not None and first_field.message_type is not None:
        return ScopeRule.UPDATED
    if method.name.startswith(_LIST_METHOD_PREFIXES) and "domain" in fields:
        return ScopeRule.LISTED
    return next((rule for field, rule in _RULES_BY_FIELD.items() if field in fields), ScopeRule.OWN)


def affected_domains(
    scope: ScopeRule, request: Any, state: FederationState, own_domain: str, within_domain: str = ""
) -> set[str]:
    """Returns the domains that a request acts on. The set is empty for `ANYWHERE` and for a list of all domains.

    `within_domain` is the subtree that the request was forwarded from. Node names are resolved in that subtree.
    """
    match scope:
        case ScopeRule.ANYWHERE:
            return set()
        case ScopeRule.OWN:
            return {own_domain}
        case ScopeRule.DOMAIN:
            return {request.domain or own_domain}
        case ScopeRule.LISTED:
            return {request.domain} if request.domain else set()
        case ScopeRule.NAME | ScopeRule.PARTIAL:
            return _get_resource_domains(request.name, state, own_domain, within_domain)
        case ScopeRule.UPDATED:
            return _get_resource_domains(updated_resource(request).name, state, own_domain, within_domain)
        case ScopeRule.NODE:
            return _get_resource_domains(_get_node_name(request.node), state, own_domain)
        case ScopeRule.NAME_AND_DOMAIN:
            return {
                *_get_resource_domains(request.name, state, own_domain, within_domain),
                request.domain or own_domain,
            }
        case ScopeRule.PARENT:
            return {_parent_domain(request, state, own_domain)}
        case ScopeRule.ITEMS:
            return _batch_domains(request.items, state, own_domain, within_domain)
        case ScopeRule.TARGETS:
            return _get_target_domains(request.targets, state, own_domain)


def find_listed_node_domain(request: Any, state: FederationState) -> str:
    """Returns the domain of the node to which a list request is limited, or `UNKNOWN_DOMAIN` if there is none."""
    node = getattr(request, "node", "")
    placement = find_node_placement(state, _get_node_name(node)) if node else None
    return placement.domain if placement is not None else UNKNOWN_DOMAIN


def explicit_domains(scope: ScopeRule, request: Any, own_domain: str) -> set[str]:
    """Returns the affected domains that the request itself reveals, which are safe to include in an error."""
    match scope:
        case ScopeRule.OWN:
            return {own_domain}
        case ScopeRule.DOMAIN | ScopeRule.LISTED | ScopeRule.NAME_AND_DOMAIN:
            return {request.domain or own_domain}
        case ScopeRule.NAME | ScopeRule.UPDATED:
            kind, _, rest = (request if scope is ScopeRule.NAME else updated_resource(request)).name.partition("/")
            return {rest.partition("/")[0]} if kind in _DOMAIN_FIRST_COLLECTIONS else set()
        case ScopeRule.PARENT if "spec" in request.DESCRIPTOR.fields_by_name:
            return {request.spec.parent or own_domain}
        case ScopeRule.ITEMS:
            create_requests = (item for item in request.items if "domain" in item.DESCRIPTOR.fields_by_name)
            return {item.domain or own_domain for item in create_requests}
        case ScopeRule.TARGETS:
            return {request.targets.domain}
    return set()


def updated_resource(request: Any) -> Any:
    """Returns the resource message in an update request."""
    return getattr(request, request.DESCRIPTOR.fields_by_number[1].name)


def find_root_domain(state: FederationState, own_domain: str) -> str:
    """Returns the highest known ancestor of this controller's domain, or that domain itself if none is known."""
    path = state.authority.get_path(own_domain)
    return path[0] if path else own_domain


def _get_resource_domains(name: str, state: FederationState, own_domain: str, within_domain: str = "") -> set[str]:
    """Returns the domains that contain a resource. Node names are resolved in the subtree `within_domain`, if given."""
    kind, _, rest = name.partition("/")
    if kind in _DOMAIN_FIRST_COLLECTIONS:
        return {rest.partition("/")[0] or own_domain}
    if kind == "nodes":
        placement = find_node_placement(state, name, within_domain)
        return {placement.domain if placement is not None else UNKNOWN_DOMAIN}
    return set(state.table.find_domains(name)) or {UNKNOWN_DOMAIN}


def _get_node_name(node: str) -> str:
    return node if node.startswith("nodes/") else f"nodes/{node}"


def _parent_domain(request: Any, state: FederationState, own_domain: str) -> str:
    """Returns the parent of the domain that a request creates, retires or reconfigures."""
    fields = request.DESCRIPTOR.fields_by_name
    if "spec" in fields and "name" not in fields:
        parent: str = request.spec.parent or own_domain
        return parent
    domain = request.name.removeprefix("domains/") if "name" in fields else request.domain
    record = state.authority.get_record(domain)
    return (record.parent or domain) if record is not None else UNKNOWN_DOMAIN


def _batch_domains(items: Any, state: FederationState, own_domain: str, within_domain: str) -> set[str]:
    domains: set[str] = set()
    for item in items:
        if "update_mask" in item.DESCRIPTOR.fields_by_name:
            domains |= _get_resource_domains(updated_resource(item).name, state, own_domain, within_domain)
        else:
            domains.add(item.domain or own_domain)
    return domains or {own_domain}


def _get_target_domains(targets: Any, state: FederationState, own_domain: str) -> set[str]:
    domains = {targets.domain} if targets.domain else set()
    for node in targets.nodes:
        domains |= _get_resource_domains(_get_node_name(node), state, own_domain)
    return domains or {own_domain}
