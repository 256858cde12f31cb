"""Tests RBAC for every role and method, list scoping, and the limits that certificates and forwarding put on role
bindings.
"""

from typing import Any

import pytest
from google.protobuf import descriptor_pool, message_factory

from controller.auth.authorizer import Authorizer
from controller.auth.caller import Caller
from controller.auth.methods import METHODS, READ_METHODS, AccessRule
from controller.auth.roles import BINDABLE_ROLES, Role
from controller.auth.scope import ScopeRule, updated_resource
from controller.errors.exceptions import AccessDenied
from controller.fleet.state_view import timestamp
from federation.events.aspects import EXISTENCE, PLACEMENT, ROLE_BINDING
from federation.events.identifiers import Aspect
from souverix.internal.v1 import records_pb2
from souverix.v1 import access_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller

REGION, ZONE, OTHER = "region-a", "edge-a1", "region-b"

#: The methods of users and programs, and those of machines.
FOR_USERS = sorted(method for method, rule in METHODS.items() if not rule.machines)
FOR_MACHINES = sorted(METHODS.keys() - set(FOR_USERS))


class Federation:
    """A root with two regions and a zone, node n1 in the zone, and a gate."""

    def __init__(self) -> None:
        self.root: MemoryController = root_controller()
        zone = MemoryController("edge-a1-control", ZONE, self.root.root_signer)
        self.root.declare(REGION, ROOT)
        self.root.declare(OTHER, ROOT)
        self.root.declare(ZONE, REGION, zone)
        self.write(ZONE, "nodes/n1", PLACEMENT, records_pb2.Placement(domain=ZONE, epoch=1))
        self.authorizer = Authorizer(self.root.state, ROOT, ["user:configured"], enforced=True)

    def write(self, domain: str, subject: str, aspect: Aspect, body: Any) -> None:
        self.root.submit(lambda p: p.write(domain, subject, aspect, body, principal="user:test"))

    def bind(self, member: str, role: Role, domain: str, *, exists: bool = True) -> None:
        spec = access_pb2.RoleBindingSpec(members=[member])
        spec.role = role.value
        name = f"bindings/{role.label}-{member.partition(':')[2]}"
        existence = records_pb2.Existence(exists=exists, time=timestamp(1))
        self.write(domain, name, EXISTENCE, existence)
        self.write(domain, name, ROLE_BINDING, spec)
        self.authorizer = Authorizer(self.root.state, ROOT, ["user:configured"], enforced=True)


@pytest.fixture
def federation() -> Federation:
    return Federation()


def request_of(method: str, domain: str) -> Any:
    """Returns a method's request for a domain, and for the zone's node n1 if the method takes a node."""
    service, _, name = method.lstrip("/").rpartition("/")
    found = descriptor_pool.Default().FindServiceByName(service).methods_by_name[name]
    request: Any = message_factory.GetMessageClass(found.input_type)()
    fill(request, METHODS[method], domain)
    return request


def fill(request: Any, rule: AccessRule, domain: str) -> None:
    match rule.scope:
        case ScopeRule.DOMAIN | ScopeRule.LISTED:
            request.domain = domain
        case ScopeRule.NAME | ScopeRule.PARTIAL:
            request.name = f"domains/{domain}"
        case ScopeRule.UPDATED:
            updated_resource(request).name = f"domains/{domain}"
        case ScopeRule.NODE:
            request.node = "n1"
        case ScopeRule.NAME_AND_DOMAIN:
            request.name, request.domain = f"domains/{domain}", domain
        case ScopeRule.PARENT:
            fields = request.DESCRIPTOR.fields_by_name
            if "name" in fields:
                request.name = f"domains/{ZONE}"
            elif "domain" in fields:
                request.domain = ZONE
            else:
                request.spec.parent = domain
        case ScopeRule.ITEMS:
            item = request.items.add()
            if "update_mask" in item.DESCRIPTOR.fields_by_name:
                item.node.name = "nodes/n1"
            else:
                item.domain = domain
        case ScopeRule.TARGETS:
            request.targets.domain = domain
        case ScopeRule.ANYWHERE | ScopeRule.OWN:
            pass


def is_allowed(authorizer: Authorizer, method: str, request: Any, caller: Caller) -> bool:
    try:
        authorizer.authorize(method, request, caller)
    except AccessDenied:
        return False
    return True


def alice(issued_by: str = "", via: tuple[str, ...] = ()) -> Caller:
    return Caller("user:alice", "test", None, via, issued_by)


RANKED = (Role.ANYBODY, Role.VIEWER, Role.AUDITOR, Role.OPERATOR, Role.DOMAIN_ADMIN, Role.FLEET_ADMIN)
STANDING_ALONE = (Role.LOG_READER, Role.PORT_FORWARDER)


@pytest.mark.parametrize("role", [None, *BINDABLE_ROLES])
def test_every_method_allows_only_the_required_roles(federation: Federation, role: Role | None) -> None:
    if role is not None:
        federation.bind("user:alice", role, ROOT if role is Role.FLEET_ADMIN else REGION)
    for method in FOR_USERS:
        rule = METHODS[method]
        if role in STANDING_ALONE:
            enough = rule.role in (role, Role.ANYBODY)
        else:
            enough = rule.role in RANKED[: RANKED.index(role or Role.ANYBODY) + 1]
        anywhere = role is Role.FLEET_ADMIN or rule.role is Role.ANYBODY
        within = rule.scope is not ScopeRule.OWN or anywhere

        got = is_allowed(federation.authorizer, method, request_of(method, ZONE), alice())

        assert got == (enough and within), method


def test_auditor_can_call_no_write_except_certificate_renewal(federation: Federation) -> None:
    federation.bind("user:alice", Role.AUDITOR, ROOT)
    allowed_writes = {
        method.rpartition("/")[2]
        for method in METHODS.keys() - READ_METHODS
        if is_allowed(federation.authorizer, method, request_of(method, ZONE), alice(ROOT))
    }
    # GetTrustBundle is open to all callers, which use it to refresh their own certificate chain.
    assert allowed_writes == {"RenewUserCertificate", "GetTrustBundle"}


def test_role_in_another_domain_grants_no_access(federation: Federation) -> None:
    federation.bind("user:alice", Role.DOMAIN_ADMIN, OTHER)
    for method, rule in METHODS.items():
        if rule.scope in (ScopeRule.DOMAIN, ScopeRule.NAME, ScopeRule.PARTIAL):
            assert not is_allowed(federation.authorizer, method, request_of(method, ZONE), alice()), method


def test_method_without_access_rule_is_denied_to_everyone(federation: Federation) -> None:
    configured = Caller("user:configured", "test")
    assert not is_allowed(federation.authorizer, "/souverix.new.v1.NewService/Do", None, configured)


def test_configured_admin_can_call_all_methods_except_node_access(federation: Federation) -> None:
    configured = Caller("user:configured", "test")
    assert all(
        is_allowed(federation.authorizer, method, request_of(method, ZONE), configured)
        != (METHODS[method].role in STANDING_ALONE)
        for method in FOR_USERS
    )


def test_denial_reports_role_scope_and_remedy(federation: Federation) -> None:
    federation.bind("user:alice", Role.VIEWER, REGION)
    method = "/souverix.v1.PolicyService/CreatePolicy"
    with pytest.raises(AccessDenied) as exc_info:
        federation.authorizer.authorize(method, request_of(method, ZONE), alice())
    assert exc_info.value.metadata == {
        "principal": "user:alice",
        "method": "souverix.v1.PolicyService/CreatePolicy",
        "role": "domain-admin",
        "domain": ZONE,
    }
    assert "viewer in region-a" in str(exc_info.value)
    assert f"souverixctl create role-binding {ZONE} --role domain-admin --member user:alice" in str(exc_info.value)


def test_deleted_binding_grants_no_access(federation: Federation) -> None:
    federation.bind("user:alice", Role.OPERATOR, REGION, exists=False)
    method = "/souverix.v1.NodeService/UpdateNode"
    assert not is_allowed(federation.authorizer, method, request_of(method, ZONE), alice())


LIST = "/souverix.v1.PolicyService/ListPolicies"


def test_unscoped_list_is_restricted_to_the_callers_subtree(federation: Federation) -> None:
    federation.bind("user:alice", Role.VIEWER, REGION)
    request = request_of(LIST, "")

    federation.authorizer.authorize(LIST, request, alice())

    assert (request.domain, request.include_subtree) == (REGION, True)


def test_unscoped_list_covers_every_subtree_in_which_the_caller_has_the_role(federation: Federation) -> None:
    federation.bind("user:alice", Role.VIEWER, ZONE)
    federation.bind("user:alice", Role.OPERATOR, OTHER)
    request = request_of(LIST, "")

    federation.authorizer.authorize(LIST, request, alice())

    assert request.domain == ""
    assert federation.authorizer.find_listed_subtrees(LIST, alice()) == [ZONE, OTHER]


def test_list_without_subtree_field_is_limited_by_its_handler(federation: Federation) -> None:
    federation.bind("user:alice", Role.VIEWER, REGION)
    method = "/souverix.v1.NodeService/ListReconnects"

    federation.authorizer.authorize(method, request_of(method, ""), alice())

    assert federation.authorizer.find_listed_subtrees(method, alice()) == [REGION]


def test_list_is_unrestricted_for_caller_with_global_access(federation: Federation) -> None:
    request = request_of(LIST, "")
    federation.authorizer.authorize(LIST, request, Caller("user:configured", "test"))
    assert request.domain == ""


def test_certificate_limits_the_scope_of_role_bindings(federation: Federation) -> None:
    federation.bind("user:alice", Role.FLEET_ADMIN, ROOT)
    method = "/souverix.v1.PolicyService/CreatePolicy"
    for domain, good in ((ZONE, True), (REGION, False), (OTHER, False), (ROOT, False)):
        request = request_of(method, domain)
        assert is_allowed(federation.authorizer, method, request, alice(issued_by=ZONE)) == good


def test_sibling_ca_cannot_issue_identities_with_local_access(federation: Federation) -> None:
    federation.bind("user:alice", Role.DOMAIN_ADMIN, REGION)
    method = "/souverix.v1.PolicyService/CreatePolicy"
    assert not is_allowed(federation.authorizer, method, request_of(method, ZONE), alice(issued_by=OTHER))


def test_forwarder_is_trusted_only_within_its_subtree(federation: Federation) -> None:
    federation.bind("user:alice", Role.FLEET_ADMIN, ROOT)
    method = "/souverix.v1.PolicyService/CreatePolicy"
    by_zone = alice(issued_by=ROOT, via=("edge-a1-control",))
    assert is_allowed(federation.authorizer, method, request_of(method, ZONE), by_zone)
    assert not is_allowed(federation.authorizer, method, request_of(method, REGION), by_zone)
    by_nobody = alice(via=("stranger",))
    assert not is_allowed(federation.authorizer, method, request_of(method, ZONE), by_nobody)


@pytest.mark.parametrize("kind", ["user", "controller", "node", "relay"])
def test_machine_streams_require_the_matching_certificate_kind(federation: Federation, kind: str) -> None:
    caller = Caller(f"{kind}:x", "test", None, (), ROOT)
    admitted = {m for m in FOR_MACHINES if is_allowed(federation.authorizer, m, None, caller)}
    assert admitted == {method for method in FOR_MACHINES if kind in METHODS[method].machines}


def test_write_is_authorized_against_its_resolved_domain(federation: Federation) -> None:
    federation.bind("user:alice", Role.OPERATOR, REGION)
    method = "/souverix.v1.AttentionService/MarkAttentionItem"
    federation.authorizer.check_domain(method, alice(), ZONE)
    with pytest.raises(AccessDenied):
        federation.authorizer.check_domain(method, alice(), OTHER)


def test_handler_can_require_a_higher_role_than_its_method(federation: Federation) -> None:
    federation.bind("user:alice", Role.OPERATOR, REGION)
    action = "/souverix.v1.NodeService/TransitionNode with REPLACE_HARDWARE"
    with pytest.raises(AccessDenied, match="with REPLACE_HARDWARE requires the domain-admin role"):
        federation.authorizer.require(Role.DOMAIN_ADMIN, action, alice(), ZONE)
    federation.bind("user:alice", Role.DOMAIN_ADMIN, REGION)
    federation.authorizer.require(Role.DOMAIN_ADMIN, action, alice(), ZONE)


def test_everything_is_allowed_when_rbac_is_disabled(federation: Federation) -> None:
    authorizer = Authorizer(federation.root.state, ROOT)
    assert all(is_allowed(authorizer, method, request_of(method, ZONE), alice()) for method in FOR_USERS)


@pytest.mark.parametrize("principal", ["relay:r1", "node:n1", "controller:c1"])
def test_denial_does_not_suggest_granting_a_role_to_a_machine(federation: Federation, principal: str) -> None:
    method, caller = "/souverix.v1.NodeService/ListNodes", Caller(principal, "test", None, (), ROOT)

    with pytest.raises(AccessDenied, match=f"{principal} is not a user") as denial:
        federation.authorizer.authorize(method, request_of(method, ZONE), caller)

    assert "role-binding" not in str(denial.value)
    assert "user certificate" in denial.value.metadata["next_step"]
