"""The checks of `rules.py` that belong to one kind of fact. Each raises a core error to refuse a change."""

from __future__ import annotations

from typing import Final

from controller.auth.authorizer import DomainVisibility
from controller.auth.methods import method_for_request
from controller.auth.roles import Role
from controller.auth.scope import find_root_domain
from controller.errors.exceptions import AccessDenied
from controller.fleet.attestation.record import verified_ms
from controller.fleet.facts import Facts, home_of, state_of
from controller.fleet.lifecycle.stages import (
    TRANSITIONS,
    LifecycleStage,
    allowed_transitions,
    get_lifecycle_stage,
)
from controller.fleet.twin.domain import check_domain, is_known_domain, nodes_in
from controller.fleet.vertices import DOMAINS, NODES, ends_of
from controller.replica.node_rules import require_node
from controller.rpc.rules.change import FactChange
from federation.errors import AuthorityError, InvalidField, InvalidWrite, NotFound, WrongState
from federation.events.aspects import ATTESTATION, DOMAIN_SPEC
from souverix.internal.v1 import facts_pb2
from souverix.v1 import (
    access_pb2,
    artifact_pb2,
    domain_pb2,
    graph_pb2,
    lifecycle_pb2,
)

#: Stages from which no transition leads back into service.
_OUT_OF_SERVICE: Final = (
    LifecycleStage.DECOMMISSIONING_GRACEFUL,
    LifecycleStage.DECOMMISSIONING_EMERGENCY,
    LifecycleStage.RETIRED,
)


def check_binding(change: FactChange[access_pb2.RoleBindingSpec]) -> None:
    """Refuses to give or take a role that the caller does not have. Raises `AccessDenied`, `InvalidWrite`."""
    domain, specs = change.key.domain, [s for s in (change.old, change.new) if s is not None]
    root = find_root_domain(change.after.state, change.after.identity.domain)
    if domain != root and specs[-1].role == int(Role.FLEET_ADMIN):
        raise InvalidWrite(
            f"fleet-admin is bound in the root domain only; over {domain} and below it is domain-admin",
            field="spec.role",
        )
    role = max(Role(spec.role).given_by for spec in specs)
    if not change.has_role(role, domain):
        raise AccessDenied(
            f"{change.caller.principal} has not the role {role.label} over domain {domain}, and may not give or "
            "take it; ask somebody who has",
            principal=change.caller.principal,
            role=role.label,
            domain=domain,
        )


def check_measurements(change: FactChange[artifact_pb2.ArtifactSpec]) -> None:
    """The measurements of an artifact are accepted in advance, which needs the same role as accepting those of a node.
    Anybody who writes artifacts may attach envelopes to it. Raises `AccessDenied`.
    """
    new = change.new
    if new is not None and new.HasField("measurements") and differs_except("envelopes", change):
        change.require(
            Role.DOMAIN_ADMIN, change.key.domain, "writing an artifact with measurements"
        )


def differs_except(field: str, change: FactChange) -> bool:
    """Tells whether a change sets, changes or clears another field than this one. A deletion does not."""
    if change.new is None:
        return False
    old, new = (
        [(each.name, value) for each, value in body.ListFields() if each.name != field]
        for body in (change.old or type(change.new)(), change.new)
    )
    return old != new


def check_move(change: FactChange[facts_pb2.Placement]) -> None:
    """Requires the operator role in both the source and the target domain of a move.

    Raises `AccessDenied`, `NotFound`.
    """
    home = change.former_home
    for domain in (home.domain, change.written.domain) if home is not None else ():
        if domain != change.key.domain:
            change.authorizer.check_domain(
                method_for_request(change.request), change.caller, domain
            )
            check_domain(change.after, domain)


def check_lifecycle(change: FactChange[lifecycle_pb2.LifecycleState]) -> None:
    """Only a domain-admin ends a quarantine that waits for an attestation, or takes a decommissioning back. Raises
    `AccessDenied`.
    """
    if change.old is None:
        return
    domain, subject, _ = change.key
    old, before, after = (
        change.old,
        get_lifecycle_stage(change.old),
        get_lifecycle_stage(change.new),
    )
    reachable = {before, *(TRANSITIONS[before, each].to for each in allowed_transitions(before))}
    if before in _OUT_OF_SERVICE and after not in reachable:
        change.require(Role.DOMAIN_ADMIN, domain, "taking a decommissioning back")
    if old.requires_attestation and not (
        change.written.requires_attestation or after in _OUT_OF_SERVICE
    ):
        attested = ATTESTATION.read(change.after, domain, subject)
        attested_ms = verified_ms(attested, change.after.wall_ms)
        if attested_ms is None or attested_ms <= old.last_transition_time.ToMilliseconds():
            change.require(Role.DOMAIN_ADMIN, domain, "ending a quarantine without an attestation")


def check_domain_existence(change: FactChange[domain_pb2.DomainSpec]) -> None:
    """A domain is created and deleted by a domain-admin of its parent, never under autonomy, and deleted only if it is
    empty. Raises `AccessDenied`, `AuthorityError`, `NotFound`, `WrongState`.
    """
    domain, parent = (
        change.key.domain,
        (change.old if change.old and not change.new else change.written).parent,
    )
    if is_known_domain(change.before, domain) == is_known_domain(change.after, domain):
        return
    check_domain(change.after, parent)
    change.require(Role.DOMAIN_ADMIN, parent, "creating or deleting a domain")
    if change.context.unconfirmed:
        raise AuthorityError(
            f"domain {domain} is not created or deleted in place of the master-of-record; retry when the link is up",
            domain=domain,
        )
    if change.new is None:
        _check_empty(change.after, domain)


def _check_empty(facts: Facts, domain: str) -> None:
    below = state_of(facts).authority.children_of(domain)
    children = [child for child in below if is_known_domain(facts, child)]
    if children:
        raise WrongState(
            f"domain {domain} still holds domain {children[0]}; delete what is below it first",
            domain=domain,
            child=children[0],
        )
    if any(nodes_in(facts, domain)):
        raise WrongState(
            f"nodes still live in domain {domain}; move or delete them first", domain=domain
        )


def check_edge(change: FactChange[graph_pb2.RelationshipSpec]) -> None:
    """Checks the ends of a relationship. Raises `InvalidWrite`, `NotFound`."""
    facts, new, old = change.after, change.new, change.old
    if new is None:
        return
    if old is not None and ends_of(new) != ends_of(old):
        if all(ends_of(each.body()) != ends_of(new) for each in change.before.siblings(change.key)):
            raise InvalidWrite(
                "the ends of an edge never change; delete it, and create the other one",
                field="spec",
            )
        old = None  # Another edge was created under this name at the same time.
    if old is None:
        _check_ends(facts, change.key.domain, new, change.authorizer.sees(change.caller))
    _check_membership(facts, new)


def homes_of_ends(facts: Facts, spec: graph_pb2.RelationshipSpec) -> tuple[str, str]:
    """Returns the domains of both ends. Raises `NotFound` if an end is deleted or not known here."""
    homes = []
    for node, domain in ((spec.from_node, spec.from_domain), (spec.to_node, spec.to_domain)):
        if node:
            homes.append(require_node(facts, f"nodes/{node}").home.domain)
        else:
            check_domain(facts, domain)
            homes.append(domain)
    return homes[0], homes[1]


def _check_ends(
    facts: Facts, domain: str, spec: graph_pb2.RelationshipSpec, sees: DomainVisibility
) -> None:
    for end in ends_of(spec):
        placed = home_of(facts, end) if end.startswith(f"{NODES}/") else None
        if not sees(placed.domain if placed is not None else end.removeprefix(f"{DOMAINS}/")):
            raise NotFound(f"{end} is not known in {domain} or below", subject=end)
    for home in homes_of_ends(facts, spec):
        if not state_of(facts).authority.is_within(home, domain):
            raise InvalidField(
                "domain",
                f"{domain} does not hold both ends: one is in {home}; leave the domain out for the nearest one "
                "that does",
            )


def _check_membership(facts: Facts, spec: graph_pb2.RelationshipSpec) -> None:
    if spec.type != graph_pb2.EDGE_TYPE_MEMBER:
        return
    declared = DOMAIN_SPEC.read(facts, spec.to_domain, f"domains/{spec.to_domain}")
    if declared is None or declared.kind != domain_pb2.DOMAIN_KIND_CLUSTER:
        raise InvalidWrite(
            f"domain {spec.to_domain} is no cluster; a membership leads to a domain of kind CLUSTER",
            field="spec.to_domain",
        )
