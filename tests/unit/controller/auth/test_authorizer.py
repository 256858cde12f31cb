"""The gate: every role at every method, lists narrowed, certificates and forwarders bounding what bindings give."""

from __future__ import annotations

from typing import Any

import pytest
from google.protobuf import descriptor_pool, message_factory

from controller.auth.authorizer import Authorizer
from controller.auth.caller import Caller
from controller.auth.methods import METHODS, AccessRule
from controller.auth.roles import BINDABLE_ROLES, Role
from controller.auth.scope import ScopeRule, updated_resource
from controller.errors.exceptions import AccessDenied
from controller.fleet.facts import timestamp
from federation.events.aspects import EXISTENCE, PLACEMENT, ROLE_BINDING
from federation.events.identifiers import Aspect
from souverix.internal.v1 import facts_pb2
from souverix.v1 import access_pb2
from tests.federation_fixture import ROOT, MemoryController, root_controller

REGION, ZONE, OTHER = "region-a", "edge-a1", "region-b"

#: The methods of people and programs, and those of machines.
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
        self.write(ZONE, "nodes/n1", PLACEMENT, facts_pb2.Placement(domain=ZONE, epoch=1))
        self.authorizer = Authorizer(self.root.state, ROOT, ["user:configured"], enforced=True)

    def write(self, domain: str, subject: str, aspect: Aspect, body: Any) -> None:
        self.root.submit(lambda p: p.write(domain, subject, aspect, body, principal="user:test"))

    def bind(self, member: str, role: Role, domain: str, *, exists: bool = True) -> None:
        spec = access_pb2.RoleBindingSpec(members=[member])
        spec.role = role.value  # type: ignore[assignment]
        name = f"bindings/{role.label}-{member.partition(':')[2]}"
        existence = facts_pb2.Existence(exists=exists, time=timestamp(1))
        self.write(domain, name, EXISTENCE, existence)
        self.write(domain, name, ROLE_BINDING, spec)
        self.authorizer = Authorizer(self.root.state, ROOT, ["user:configured"], enforced=True)


@pytest.fixture
def federation() -> Federation:
    return Federation()


def request_of(method: str, domain: str) -> Any:
    """A request of a method that is about one domain, and node n1 of the zone where it is about a node."""
    service, _, name = method.lstrip("/").rpartition("/")
    found = descriptor_pool.Default().FindServiceByName(service).methods_by_name[name]
    request: Any = message_factory.GetMessageClass(found.input_type)()
    fill(request, METHODS[method], domain)
    return request


def fill(request: Any, rule: AccessRule, domain: str) -> None:
    match rule.scope:
        case ScopeRule.DOMAIN | ScopeRule.LISTED:
            request.domain = domain
        case ScopeRule.NAME:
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


def allowed(authorizer: Authorizer, method: str, request: Any, caller: Caller) -> bool:
    try:
        authorizer.authorize(method, request, caller)
    except AccessDenied:
        return False
    return True


def alice(issued_by: str = "", via: tuple[str, ...] = ()) -> Caller:
    return Caller("user:alice", "test", None, via, issued_by)


STANDING_ALONE = (Role.LOG_READER, Role.PORT_FORWARDER)


@pytest.mark.parametrize("role", [None, *BINDABLE_ROLES])
def test_every_role_at_every_method(federation: Federation, role: Role | None) -> None:
    if role is not None:
        federation.bind("user:alice", role, ROOT if role is Role.FLEET_ADMIN else REGION)
    for method in FOR_USERS:
        rule = METHODS[method]
        enough = (role or Role.ANYBODY) >= rule.role
        if role in STANDING_ALONE:
            enough = rule.role in (role, Role.ANYBODY)
        anywhere = role is Role.FLEET_ADMIN or rule.role is Role.ANYBODY
        within = rule.scope is not ScopeRule.OWN or anywhere

        got = allowed(federation.authorizer, method, request_of(method, ZONE), alice())

        assert got == (enough and within), method


def test_a_role_elsewhere_gives_nothing_here(federation: Federation) -> None:
    federation.bind("user:alice", Role.DOMAIN_ADMIN, OTHER)
    for method, rule in METHODS.items():
        if rule.scope in (ScopeRule.DOMAIN, ScopeRule.NAME):
            assert not allowed(federation.authorizer, method, request_of(method, ZONE), alice()), (
                method
            )


def test_a_method_that_is_in_no_table_is_denied_to_all(federation: Federation) -> None:
    configured = Caller("user:configured", "test")
    assert not allowed(federation.authorizer, "/souverix.new.v1.NewService/Do", None, configured)


def test_an_admin_of_the_configuration_may_do_everything_but_look_into_nodes(
    federation: Federation,
) -> None:
    configured = Caller("user:configured", "test")
    assert all(
        allowed(federation.authorizer, method, request_of(method, ZONE), configured)
        != (METHODS[method].role in STANDING_ALONE)
        for method in FOR_USERS
    )


def test_a_denial_names_role_scope_and_next_step(federation: Federation) -> None:
    federation.bind("user:alice", Role.VIEWER, REGION)
    method = "/souverix.v1.PolicyService/CreatePolicy"
    with pytest.raises(AccessDenied) as caught:
        federation.authorizer.authorize(method, request_of(method, ZONE), alice())
    assert caught.value.metadata == {
        "principal": "user:alice",
        "method": "souverix.v1.PolicyService/CreatePolicy",
        "role": "domain-admin",
        "domain": ZONE,
    }
    assert "viewer in region-a" in str(caught.value)
    assert f"souverixctl create role-binding {ZONE} --role domain-admin --member user:alice" in str(
        caught.value
    )


def test_a_deleted_binding_gives_nothing(federation: Federation) -> None:
    federation.bind("user:alice", Role.OPERATOR, REGION, exists=False)
    method = "/souverix.v1.NodeService/UpdateNode"
    assert not allowed(federation.authorizer, method, request_of(method, ZONE), alice())


LIST = "/souverix.v1.PolicyService/ListPolicies"


def test_a_list_of_everything_is_narrowed_to_the_callers_part(federation: Federation) -> None:
    federation.bind("user:alice", Role.VIEWER, REGION)
    request = request_of(LIST, "")

    federation.authorizer.authorize(LIST, request, alice())

    assert (request.domain, request.include_subtree) == (REGION, True)


def test_who_sees_two_parts_must_name_one(federation: Federation) -> None:
    federation.bind("user:alice", Role.VIEWER, ZONE)
    federation.bind("user:alice", Role.OPERATOR, OTHER)
    with pytest.raises(AccessDenied, match=r"one of these domains: edge-a1, region-b$"):
        federation.authorizer.authorize(LIST, request_of(LIST, ""), alice())


def test_a_list_without_subtrees_is_not_narrowed_but_refused(federation: Federation) -> None:
    federation.bind("user:alice", Role.VIEWER, REGION)
    method = "/souverix.v1.NodeService/ListReconnects"
    with pytest.raises(AccessDenied, match="specify one of these domains: region-a"):
        federation.authorizer.authorize(method, request_of(method, ""), alice())


def test_who_sees_all_is_shown_all(federation: Federation) -> None:
    request = request_of(LIST, "")
    federation.authorizer.authorize(LIST, request, Caller("user:configured", "test"))
    assert request.domain == ""


def test_a_certificate_bounds_what_bindings_give(federation: Federation) -> None:
    federation.bind("user:alice", Role.FLEET_ADMIN, ROOT)
    method = "/souverix.v1.PolicyService/CreatePolicy"
    for domain, good in ((ZONE, True), (REGION, False), (OTHER, False), (ROOT, False)):
        request = request_of(method, domain)
        assert allowed(federation.authorizer, method, request, alice(issued_by=ZONE)) == good


def test_an_authority_of_a_sibling_can_name_nobody_here(federation: Federation) -> None:
    federation.bind("user:alice", Role.DOMAIN_ADMIN, REGION)
    method = "/souverix.v1.PolicyService/CreatePolicy"
    assert not allowed(
        federation.authorizer, method, request_of(method, ZONE), alice(issued_by=OTHER)
    )


def test_a_forwarder_is_believed_within_its_subtree_only(federation: Federation) -> None:
    federation.bind("user:alice", Role.FLEET_ADMIN, ROOT)
    method = "/souverix.v1.PolicyService/CreatePolicy"
    by_zone = alice(issued_by=ROOT, via=("edge-a1-control",))
    assert allowed(federation.authorizer, method, request_of(method, ZONE), by_zone)
    assert not allowed(federation.authorizer, method, request_of(method, REGION), by_zone)
    by_nobody = alice(via=("stranger",))
    assert not allowed(federation.authorizer, method, request_of(method, ZONE), by_nobody)


@pytest.mark.parametrize("kind", ["user", "controller", "node", "relay"])
def test_streams_of_machines_are_for_their_kind_of_certificate(
    federation: Federation, kind: str
) -> None:
    caller = Caller(f"{kind}:x", "test", None, (), ROOT)
    admitted = {m for m in FOR_MACHINES if allowed(federation.authorizer, m, None, caller)}
    assert admitted == {method for method in FOR_MACHINES if kind in METHODS[method].machines}


def test_a_write_is_held_to_the_domain_it_turned_out_to_be_of(federation: Federation) -> None:
    federation.bind("user:alice", Role.OPERATOR, REGION)
    method = "/souverix.v1.AttentionService/MarkAttentionItem"
    federation.authorizer.check_domain(method, alice(), ZONE)
    with pytest.raises(AccessDenied):
        federation.authorizer.check_domain(method, alice(), OTHER)


def test_a_part_of_a_method_may_need_a_higher_role(federation: Federation) -> None:
    federation.bind("user:alice", Role.OPERATOR, REGION)
    action = "/souverix.v1.NodeService/TransitionNode with REPLACE_HARDWARE"
    with pytest.raises(AccessDenied, match="with REPLACE_HARDWARE requires the domain-admin role"):
        federation.authorizer.require(Role.DOMAIN_ADMIN, action, alice(), ZONE)
    federation.bind("user:alice", Role.DOMAIN_ADMIN, REGION)
    federation.authorizer.require(Role.DOMAIN_ADMIN, action, alice(), ZONE)


def test_nothing_is_asked_where_roles_are_not_enforced(federation: Federation) -> None:
    authorizer = Authorizer(federation.root.state, ROOT)
    assert all(
        allowed(authorizer, method, request_of(method, ZONE), alice()) for method in FOR_USERS
    )
