"""Admission checks that are specific to one event type. A check rejects a change by raising a `FederationError`."""

from typing import Final

from controller.auth.authorizer import DomainVisibility
from controller.auth.methods import method_for_request
from controller.auth.roles import BINDABLE_ROLES, Role
from controller.auth.scope import find_root_domain
from controller.errors.exceptions import AccessDenied
from controller.fleet.attestation.record import verified_ms
from controller.fleet.awaiting_domains import require_joined
from controller.fleet.enrollment.enrollments import has_enrolled
from controller.fleet.graph.vertices import DOMAINS, NODES, edge_endpoints
from controller.fleet.lifecycle.stages import TRANSITIONS, LifecycleStage, allowed_transitions, get_lifecycle_stage
from controller.fleet.skew_admission import build_incomplete_move_error, require_override
from controller.fleet.state_view import StateView, committed_state, find_node_placement
from controller.fleet.twin.domain import check_domain, is_known_domain, nodes_in
from controller.replica.node_rules import require_node
from controller.rpc.admission.change import RecordChange
from federation.errors import AuthorityError, InvalidField, InvalidWrite, NotFound, WrongState
from federation.events.aspects import ATTESTATION, DOMAIN_SPEC
from federation.events.features import PLACEHOLDER_ASPECTS
from federation.fields.join import merge_fields
from federation.fields.validation import find_violation
from souverix.internal.v1 import records_pb2
from souverix.v1 import access_pb2, artifact_pb2, domain_pb2, graph_pb2, lifecycle_pb2, policy_pb2

#: Stages from which no transition leads back into service.
_OUT_OF_SERVICE: Final = (
    LifecycleStage.DECOMMISSIONING_GRACEFUL,
    LifecycleStage.DECOMMISSIONING_EMERGENCY,
    LifecycleStage.RETIRED,
)


def check_merge_is_repaired(change: RecordChange[policy_pb2.PolicySpec]) -> None:
    """Rejects an edit that would store an invalid merged policy, and so end its hold. Raises `WrongState`.

    Any selection passes the static limits, but an edit of another field must not approve one that nobody has declared.
    """
    key, siblings = change.key, change.before.siblings(change.key)
    if len(siblings) < 2 or change.old is None or change.new is None:
        return
    merge = merge_fields(key, siblings, change.after.state.rank)
    sides = [sibling.body() for sibling in siblings]
    if merge and merge.violation and (violation := find_violation(key.aspect, change.new, sides)):
        raise WrongState(
            f"concurrent edits have made {key.subject} invalid: {violation.message}",
            next_step="fix these fields in the same edit, or resolve the conflict in `souverixctl get conflicts`",
        )


def check_binding(change: RecordChange[access_pb2.RoleBindingSpec]) -> None:
    """Prevents callers from granting or revoking roles beyond their own. Raises `AccessDenied` or `InvalidWrite`."""
    domain, specs = change.key.domain, [value for value in (change.old, change.new) if value is not None]
    root_domain = find_root_domain(change.after.state, change.after.identity.domain)
    if domain != root_domain and specs[-1].role == int(Role.FLEET_ADMIN):
        raise InvalidWrite(
            f"fleet-admin can only be granted in the root domain; use domain-admin for {domain} and its descendants",
            field="spec.role",
        )
    affects_fleet_admins = any(Role(spec.role) is Role.FLEET_ADMIN for spec in specs)
    # Restoring a conflict's value can grant a role from a later release, which could be as powerful as any.
    grants_unknown_role = change.new is not None and int(change.new.role) not in BINDABLE_ROLES
    required_role = Role.FLEET_ADMIN if affects_fleet_admins or grants_unknown_role else Role.DOMAIN_ADMIN
    if not change.has_role(required_role, domain):
        raise AccessDenied(
            f"{change.caller.principal} cannot change this role binding without the {required_role.label} role "
            f"in domain {domain}",
            principal=change.caller.principal,
            role=required_role.label,
            domain=domain,
        )


def check_binding_after_restore(change: RecordChange[access_pb2.RoleBindingSpec]) -> None:
    """Requires the restore proof for a role binding, unless the change only withdraws access.

    An edit that keeps the caller as a member also needs the proof, because it could win a conflict with a lost edit
    that removed the caller. Raises `RestoreProofRequired`.
    """
    old, new, caller = change.old, change.new, change.caller
    if new is None or not caller.unproven_at:
        return
    members = set(new.members)
    only_withdraws = (
        old is not None
        and (new.role, members) != (old.role, set(old.members))
        and Role(old.role).includes(Role(new.role))
        and members.issubset(old.members)
        and members.isdisjoint((caller.principal, *caller.groups))
    )
    if not only_withdraws:
        caller.require_restore_proof("grant a role")


def check_measurements(change: RecordChange[artifact_pb2.ArtifactSpec]) -> None:
    """Requires the domain-admin role to write an artifact that contains TPM measurements. Raises `AccessDenied`.

    Such an artifact pre-approves its measurements, so it needs the same role as accepting a node's measurements.
    Attaching signature envelopes needs no additional role.
    """
    new = change.new
    if new is not None and new.HasField("measurements") and differs_except("envelopes", change):
        change.require_role(Role.DOMAIN_ADMIN, change.key.domain, "writing an artifact with measurements")


def differs_except(field: str, change: RecordChange) -> bool:
    """Returns whether the change modifies any field other than `field`. Returns False for a deletion."""
    if change.new is None:
        return False
    old, new = (
        [(descriptor.name, value) for descriptor, value in body.ListFields() if descriptor.name != field]
        for body in (change.old or type(change.new)(), change.new)
    )
    return old != new


def check_move(change: RecordChange[records_pb2.Placement]) -> None:
    """Requires the operator role in both the source and the target domain of a move.

    Raises `AccessDenied`, `NotFound`.
    """
    placement = change.former_placement
    for domain in (placement.domain, change.new_value.domain) if placement is not None else ():
        if domain != change.key.domain:
            change.authorizer.check_domain(method_for_request(change.request), change.caller, domain)
            check_domain(change.after, domain)


def check_move_target_has_joined(change: RecordChange[records_pb2.Placement]) -> None:
    """Raises `WrongState` if an enrolled node would move to a domain that awaits its controller."""
    (domain, subject, _), target = change.key, change.new_value.domain
    if target != domain and has_enrolled(change.before, domain, subject):
        require_joined(change.after.state.authority, target, f"move the enrolled {subject} to {target}")


def check_move_is_complete(change: RecordChange[records_pb2.Placement]) -> None:
    """Raises `VersionSkew` if a move would leave a node's events of unknown types behind without an override."""
    state, (domain, subject, _) = change.after.state, change.key
    if change.new_value.domain != domain and not PLACEHOLDER_ASPECTS.isdisjoint(state.table.peek(domain, subject)):
        error = build_incomplete_move_error(state.controller, domain, subject)
        change.context.add_audit_details(require_override([error], has_override=change.caller.allows_version_skew))


def check_lifecycle(change: RecordChange[lifecycle_pb2.LifecycleState]) -> None:
    """Requires domain-admin to revert a decommissioning, or to lift a quarantine without its required attestation.

    Raises `AccessDenied`.
    """
    if change.old is None:
        return
    domain, subject, _ = change.key
    old, old_stage, new_stage = change.old, get_lifecycle_stage(change.old), get_lifecycle_stage(change.new)
    reachable_stages = {
        old_stage,
        *(TRANSITIONS[old_stage, transition].to for transition in allowed_transitions(old_stage)),
    }
    if old_stage in _OUT_OF_SERVICE and new_stage not in reachable_stages:
        change.require_role(Role.DOMAIN_ADMIN, domain, "reverting a decommissioning")
    if old.requires_attestation and not (change.new_value.requires_attestation or new_stage in _OUT_OF_SERVICE):
        attestation = ATTESTATION.read(change.after, domain, subject)
        attested_ms = verified_ms(attestation, change.after.wall_ms)
        if attested_ms is None or attested_ms <= old.last_transition_time.ToMilliseconds():
            change.require_role(Role.DOMAIN_ADMIN, domain, "lifting a quarantine without an attestation")


def check_domain_existence(change: RecordChange[domain_pb2.DomainSpec]) -> None:
    """Checks the creation or deletion of a domain.

    The caller must be a domain-admin of the parent, the write cannot be made autonomously, and only an empty domain can
    be deleted. Raises `AccessDenied`, `AuthorityError`, `NotFound` or `WrongState`.
    """
    domain, parent = change.key.domain, (change.old if change.old and not change.new else change.new_value).parent
    if is_known_domain(change.before, domain) == is_known_domain(change.after, domain):
        return
    check_domain(change.after, parent)
    change.require_role(Role.DOMAIN_ADMIN, parent, "creating or deleting a domain")
    if change.context.unconfirmed:
        raise AuthorityError(
            f"cannot create or delete domain {domain} while the master-of-record is unreachable; "
            "retry when the link is up",
            domain=domain,
        )
    if change.new is None:
        _check_empty(change.after, domain)


def _check_empty(state_view: StateView, domain: str) -> None:
    all_children = committed_state(state_view).authority.list_children(domain)
    children = [child for child in all_children if is_known_domain(state_view, child)]
    if children:
        raise WrongState(
            f"domain {domain} still has the child domain {children[0]}; delete its child domains first",
            domain=domain,
            child=children[0],
        )
    if any(nodes_in(state_view, domain)):
        raise WrongState(f"domain {domain} still has nodes; move or delete them first", domain=domain)


def check_edge(change: RecordChange[graph_pb2.RelationshipSpec]) -> None:
    """Validates a relationship's endpoints. Raises `InvalidWrite` or `NotFound`."""
    state_view, new, old = change.after, change.new, change.old
    if new is None:
        return
    if old is not None and edge_endpoints(new) != edge_endpoints(old):
        if all(edge_endpoints(sibling.body()) != edge_endpoints(new) for sibling in change.before.siblings(change.key)):
            raise InvalidWrite(
                "a relationship's endpoints are immutable; delete the relationship and create a new one", field="spec"
            )
        # The endpoints come from a concurrently created relationship with the same name.
        old = None
    if old is None:
        _check_endpoints(
            state_view, change.key.domain, new, change.authorizer.build_visibility_predicate(change.caller)
        )
    _check_membership(state_view, new)


def endpoint_domains(state_view: StateView, spec: graph_pb2.RelationshipSpec) -> tuple[str, str]:
    """Returns the domains of both endpoints. Raises `NotFound` if an endpoint is deleted or unknown."""
    domains = []
    for node, domain in ((spec.from_node, spec.from_domain), (spec.to_node, spec.to_domain)):
        if node:
            domains.append(require_node(state_view, f"nodes/{node}").placement.domain)
        else:
            check_domain(state_view, domain)
            domains.append(domain)
    return domains[0], domains[1]


def _check_endpoints(
    state_view: StateView, domain: str, spec: graph_pb2.RelationshipSpec, can_read: DomainVisibility
) -> None:
    for endpoint in edge_endpoints(spec):
        node_home = find_node_placement(state_view, endpoint) if endpoint.startswith(f"{NODES}/") else None
        if not can_read(node_home.domain if node_home is not None else endpoint.removeprefix(f"{DOMAINS}/")):
            raise NotFound(f"{endpoint} not found in domain {domain} or its descendants", subject=endpoint)
    for endpoint_domain in endpoint_domains(state_view, spec):
        if not committed_state(state_view).authority.is_within(endpoint_domain, domain):
            raise InvalidField(
                "domain",
                f"{domain} does not contain both endpoints (one is in {endpoint_domain}); omit the domain to use "
                "their nearest common ancestor",
            )


def _check_membership(state_view: StateView, spec: graph_pb2.RelationshipSpec) -> None:
    if spec.type != graph_pb2.EDGE_TYPE_MEMBER:
        return
    domain_spec = DOMAIN_SPEC.read(state_view, spec.to_domain, f"domains/{spec.to_domain}")
    if domain_spec is None or domain_spec.kind != domain_pb2.DOMAIN_KIND_CLUSTER:
        raise InvalidWrite(
            f"domain {spec.to_domain} is not a cluster; a MEMBER relationship must point to a domain of kind CLUSTER",
            field="spec.to_domain",
        )


def check_command(change: RecordChange[records_pb2.CommandRecord]) -> None:
    """Requires the domain-admin role to lift a hold, which can undo lost changes. Raises `AccessDenied`."""
    if change.new_value.action.apply_desired_state.lift_hold:
        change.require_role(Role.DOMAIN_ADMIN, change.key.domain, "lifting a hold")
