"""Finds the domains that a request acts on. What is not known here, such as a foreign domain, gives `NOT_KNOWN`."""

from __future__ import annotations

import enum
from typing import Any, Final

from google.protobuf.descriptor import MethodDescriptor

from controller.fleet.facts import home_of
from federation.state.state import State
from souverix.v1 import options_pb2

#: Used as the domain of something that is not known here.
NOT_KNOWN: Final = ""


class ScopeRule(enum.Enum):
    """How to find the domains of a request."""

    #: No specific domain: the role in any domain is enough.
    ANYWHERE = enum.auto()
    #: The domain of the called controller.
    OWN = enum.auto()
    #: `domain`. Empty: the controller's own domain.
    DOMAIN = enum.auto()
    #: `domain` of a list or a watch. Empty: all domains, limited to those in which the caller has the role.
    LISTED = enum.auto()
    #: The domain of the resource in `name`.
    NAME = enum.auto()
    #: The domain of the resource that an update changes, which is the request's first field.
    UPDATED = enum.auto()
    #: The domain of the node in `node`.
    NODE = enum.auto()
    #: The domain of the resource in `name`, and `domain`: source and target of a move.
    NAME_AND_DOMAIN = enum.auto()
    #: The parent of the domain that the request names.
    PARENT = enum.auto()
    #: The domains of all items of a batch.
    ITEMS = enum.auto()
    #: The domains of a command's targets.
    TARGETS = enum.auto()


_DECLARED: Final[dict[int, ScopeRule]] = {
    options_pb2.SCOPE_ANY: ScopeRule.ANYWHERE,
    options_pb2.SCOPE_PARENT: ScopeRule.PARENT,
    options_pb2.SCOPE_BOTH: ScopeRule.NAME_AND_DOMAIN,
}

_BY_FIELD: Final = {
    "name": ScopeRule.NAME,
    "node": ScopeRule.NODE,
    "items": ScopeRule.ITEMS,
    "targets": ScopeRule.TARGETS,
    "domain": ScopeRule.DOMAIN,
}

#: Prefixes of methods that return many things: without `domain`, those of all domains.
_LISTING: Final = ("List", "Watch", "Find", "Verify", "Count", "Report")


def scope_rule_of(method: MethodDescriptor, scope: int) -> ScopeRule:
    """Returns where the role for a method is needed: as its option `scope` says, or by the fields of its request."""
    if scope:
        return _DECLARED[scope]
    if method.client_streaming:  # The call is admitted before its first request has come.
        return ScopeRule.OWN
    fields = method.input_type.fields_by_name
    first = method.input_type.fields_by_number.get(1)
    if method.name.startswith("Update") and first is not None and first.message_type is not None:
        return ScopeRule.UPDATED
    if method.name.startswith(_LISTING) and "domain" in fields:
        return ScopeRule.LISTED
    return next((rule for field, rule in _BY_FIELD.items() if field in fields), ScopeRule.OWN)


def domains_of(
    scope: ScopeRule, request: Any, state: State, own_domain: str, within: str = ""
) -> set[str]:
    """Returns the domains in which a request acts. Empty for `ANYWHERE`, and for a list of all domains.

    `within` is the subtree from which it was forwarded. A request about nodes means the nodes there.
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
        case ScopeRule.NAME:
            return _domains_named(request.name, state, own_domain, within)
        case ScopeRule.UPDATED:
            return _domains_named(updated(request).name, state, own_domain, within)
        case ScopeRule.NODE:
            return _domains_named(_node_name(request.node), state, own_domain)
        case ScopeRule.NAME_AND_DOMAIN:
            return {
                *_domains_named(request.name, state, own_domain, within),
                request.domain or own_domain,
            }
        case ScopeRule.PARENT:
            return {_parent_in(request, state, own_domain)}
        case ScopeRule.ITEMS:
            return _domains_of_items(request.items, state, own_domain, within)
        case ScopeRule.TARGETS:
            return _domains_of_targets(request.targets, state, own_domain)


def stated_domains(scope: ScopeRule, request: Any, own_domain: str) -> set[str]:
    """Returns those domains of `domains_of` that follow from the request alone. A refusal may always name them."""
    match scope:
        case ScopeRule.OWN:
            return {own_domain}
        case ScopeRule.DOMAIN | ScopeRule.LISTED | ScopeRule.NAME_AND_DOMAIN:
            return {request.domain or own_domain}
        case ScopeRule.NAME | ScopeRule.UPDATED:
            kind, _, rest = (
                request if scope is ScopeRule.NAME else updated(request)
            ).name.partition("/")
            return {rest.partition("/")[0]} if kind == "domains" else set()
        case ScopeRule.PARENT if "spec" in request.DESCRIPTOR.fields_by_name:
            return {request.spec.parent or own_domain}
        case ScopeRule.ITEMS:
            created = (item for item in request.items if "domain" in item.DESCRIPTOR.fields_by_name)
            return {item.domain or own_domain for item in created}
        case ScopeRule.TARGETS:
            return {request.targets.domain}
    return set()


def updated(request: Any) -> Any:
    """Returns the resource that an update changes."""
    return getattr(request, request.DESCRIPTOR.fields_by_number[1].name)


def root_of(state: State, own_domain: str) -> str:
    """Returns the topmost domain, as far as the path upwards is known here."""
    path = state.authority.path_of(own_domain)
    return path[0] if path else own_domain


def _domains_named(name: str, state: State, own_domain: str, within: str = "") -> set[str]:
    kind, _, rest = name.partition("/")
    if kind == "domains":
        return {rest.partition("/")[0] or own_domain}
    if kind == "nodes":
        home = home_of(state, name, within)
        return {home.domain if home is not None else NOT_KNOWN}
    return set(state.domains_of_subject.get(name, ())) or {NOT_KNOWN}


def _node_name(node: str) -> str:
    return node if node.startswith("nodes/") else f"nodes/{node}"


def _parent_in(request: Any, state: State, own_domain: str) -> str:
    """Returns the parent of the domain in a request: the request creates, ends or governs that domain."""
    fields = request.DESCRIPTOR.fields_by_name
    if "spec" in fields and "name" not in fields:
        parent: str = request.spec.parent or own_domain
        return parent
    domain = request.name.removeprefix("domains/") if "name" in fields else request.domain
    record = state.authority.record_of(domain)
    return (record.parent or domain) if record is not None else NOT_KNOWN


def _domains_of_items(items: Any, state: State, own_domain: str, within: str) -> set[str]:
    domains: set[str] = set()
    for item in items:
        if "update_mask" in item.DESCRIPTOR.fields_by_name:
            domains |= _domains_named(updated(item).name, state, own_domain, within)
        else:
            domains.add(item.domain or own_domain)
    return domains or {own_domain}


def _domains_of_targets(targets: Any, state: State, own_domain: str) -> set[str]:
    domains = {targets.domain} if targets.domain else set()
    for node in targets.nodes:
        domains |= _domains_named(_node_name(node), state, own_domain)
    return domains or {own_domain}
