import asyncio
import shlex
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.config.sections import AccessSection
from souverix.v1 import access_pb2, domain_pb2, options_pb2, policy_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, serve_root
from tools.lab.waiting import DEADLINE_S

ADMIN: Any = {"metadata": (("souverix-principal", "user:admin"),)}
ALICE: Any = {"metadata": (("souverix-principal", "user:alice"),)}


@pytest.fixture
async def rbac_root(tmp_path: Path) -> AsyncIterator[Controller]:
    """A root controller with RBAC, and regions a and b."""
    section = AccessSection("enforce", ("user:admin",))
    async with serve_root(tmp_path / "root", access=section) as controller:
        for region in ("region-a", "region-b"):
            creation = domain_pb2.CreateDomainRequest(domain_id=region)
            creation.spec.parent = "global"
            await controller.stub.CreateDomain(creation, **ADMIN)
        yield controller


async def grant(
    controller: Controller, role: options_pb2.Role, domain: str, by: Any = ADMIN, **fields: Any
) -> access_pb2.RoleBinding:
    request = access_pb2.CreateRoleBindingRequest(
        domain=domain, binding_id="b1", spec=access_pb2.RoleBindingSpec(role=role, members=["user:alice"]), **fields
    )
    binding: access_pb2.RoleBinding = (await controller.stub.CreateRoleBinding(request, **by)).binding
    return binding


def policy_in(domain: str) -> policy_pb2.CreatePolicyRequest:
    return policy_pb2.CreatePolicyRequest(domain=domain, policy_id="p1", spec=policy_pb2.PolicySpec(version="v1"))


async def test_binding_grants_access_only_to_its_members(rbac_root: Controller) -> None:
    error = await expect_rpc_error(rbac_root.stub.CreatePolicy(policy_in("region-a"), **ALICE))
    assert (error.code, error.info.reason) == (grpc.StatusCode.PERMISSION_DENIED, "ACCESS_DENIED")
    assert dict(error.info.metadata)["role"] == "domain-admin"
    assert "souverixctl create role-binding region-a --role domain-admin --member user:alice" in error.message

    binding = await grant(rbac_root, options_pb2.ROLE_DOMAIN_ADMIN, "region-a")

    assert (binding.name, binding.update_principal) == ("domains/region-a/bindings/b1", "user:admin")
    created = await rbac_root.stub.CreatePolicy(policy_in("region-a"), **ALICE)
    assert created.policy.update_principal == "user:alice"
    error = await expect_rpc_error(rbac_root.stub.CreatePolicy(policy_in("region-b"), **ALICE))
    assert error.code is grpc.StatusCode.PERMISSION_DENIED


async def test_denial_includes_a_shell_quoted_grant_command(rbac_root: Controller) -> None:
    """This includes names with shell metacharacters, which identity providers can issue."""
    name = "oidc:auth0|5f3c#1@corp"
    caller: Any = {"metadata": (("souverix-principal", name),)}
    error = await expect_rpc_error(rbac_root.stub.CreatePolicy(policy_in("region-a"), **caller))
    domain, _, role, _, member = shlex.split(error.message.partition("souverixctl create role-binding ")[2])
    request = access_pb2.CreateRoleBindingRequest(
        domain=domain,
        binding_id="b1",
        spec=access_pb2.RoleBindingSpec(role=options_pb2.ROLE_DOMAIN_ADMIN, members=[member]),
    )
    await rbac_root.stub.CreateRoleBinding(request, **ADMIN)
    created = await rbac_root.stub.CreatePolicy(policy_in("region-a"), **caller)
    assert (role, created.policy.update_principal) == ("domain-admin", name)


async def test_deleting_a_binding_revokes_access_and_closes_streams(rbac_root: Controller) -> None:
    binding = await grant(rbac_root, options_pb2.ROLE_VIEWER, "region-a")
    watch = rbac_root.stub.WatchPolicies(policy_pb2.WatchPoliciesRequest(), **ALICE)
    async with asyncio.timeout(DEADLINE_S):
        assert (await watch.read()).bookmark

    await rbac_root.stub.DeleteRoleBinding(
        access_pb2.DeleteRoleBindingRequest(name=binding.name, etag=binding.etag), **ADMIN
    )

    await rbac_root.stub.CreatePolicy(policy_in("region-a"), **ADMIN)
    with pytest.raises(grpc.aio.AioRpcError) as exc_info:
        async with asyncio.timeout(DEADLINE_S):
            await watch.read()
    assert exc_info.value.code() is grpc.StatusCode.PERMISSION_DENIED
    request = policy_pb2.ListPoliciesRequest(domain="region-a")
    error = await expect_rpc_error(rbac_root.stub.ListPolicies(request, **ALICE))
    assert error.code is grpc.StatusCode.PERMISSION_DENIED


async def test_lists_and_watches_are_restricted_to_the_callers_subtree(rbac_root: Controller) -> None:
    await grant(rbac_root, options_pb2.ROLE_VIEWER, "region-a")
    for domain in ("global", "region-a", "region-b"):
        await rbac_root.stub.CreatePolicy(policy_in(domain), **ADMIN)

    listed = await rbac_root.stub.ListPolicies(policy_pb2.ListPoliciesRequest(), **ALICE)
    watch = rbac_root.stub.WatchPolicies(policy_pb2.WatchPoliciesRequest(), **ALICE)
    async with asyncio.timeout(DEADLINE_S):
        first, second = await watch.read(), await watch.read()
    domains = await rbac_root.stub.ListDomains(domain_pb2.ListDomainsRequest(), **ALICE)

    assert [policy.domain for policy in listed.policies] == ["region-a"]
    assert (first.changed.domain, second.bookmark) == ("region-a", True)
    assert [domain.id for domain in domains.domains] == ["region-a"]


async def test_caller_cannot_grant_more_than_its_own_role(rbac_root: Controller) -> None:
    await grant(rbac_root, options_pb2.ROLE_DOMAIN_ADMIN, "region-a")
    more = access_pb2.CreateRoleBindingRequest(
        domain="region-a",
        binding_id="b2",
        spec=access_pb2.RoleBindingSpec(role=options_pb2.ROLE_FLEET_ADMIN, members=["user:alice"]),
    )
    error = await expect_rpc_error(rbac_root.stub.CreateRoleBinding(more, **ALICE))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "spec.role")
    more.domain = "global"
    error = await expect_rpc_error(rbac_root.stub.CreateRoleBinding(more, **ALICE))
    assert (error.code, error.info.reason) == (grpc.StatusCode.PERMISSION_DENIED, "ACCESS_DENIED")
    more.domain, more.spec.role = "region-a", options_pb2.ROLE_OPERATOR
    assert (await rbac_root.stub.CreateRoleBinding(more, **ALICE)).binding.id == "b2"


async def test_caller_cannot_raise_a_binding_above_its_own_role(rbac_root: Controller) -> None:
    await grant(rbac_root, options_pb2.ROLE_DOMAIN_ADMIN, "region-a")
    fleet_admins = access_pb2.CreateRoleBindingRequest(
        domain="global", binding_id="chiefs", spec={"role": options_pb2.ROLE_FLEET_ADMIN, "members": ["user:chief"]}
    )
    chiefs = (await rbac_root.stub.CreateRoleBinding(fleet_admins, **ADMIN)).binding

    async def update(name: str, by: Any, **spec: Any) -> access_pb2.RoleBinding:
        request = access_pb2.UpdateRoleBindingRequest(binding={"name": name, "spec": spec})
        binding: access_pb2.RoleBinding = (await rbac_root.stub.UpdateRoleBinding(request, **by)).binding
        return binding

    own = "domains/region-a/bindings/b1"
    wider = await update(own, ALICE, members=["user:alice", "user:bob"])
    assert (wider.spec.role, len(wider.spec.members)) == (options_pb2.ROLE_DOMAIN_ADMIN, 2)
    error = await expect_rpc_error(update(own, ALICE, role=options_pb2.ROLE_FLEET_ADMIN))
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT
    await rbac_root.stub.CreateRoleBinding(
        access_pb2.CreateRoleBindingRequest(
            domain="global",
            binding_id="admins",
            spec={"role": options_pb2.ROLE_DOMAIN_ADMIN, "members": ["user:alice"]},
        ),
        **ADMIN,
    )
    for change in ({"members": ["user:alice"]}, {"role": options_pb2.ROLE_VIEWER}):
        error = await expect_rpc_error(update(chiefs.name, ALICE, **change))
        assert error.code is grpc.StatusCode.PERMISSION_DENIED
    error = await expect_rpc_error(update("domains/global/bindings/admins", ALICE, role=options_pb2.ROLE_FLEET_ADMIN))
    assert error.code is grpc.StatusCode.PERMISSION_DENIED


async def test_denials_are_audited_including_reads(rbac_root: Controller) -> None:
    await expect_rpc_error(rbac_root.stub.ListPolicies(policy_pb2.ListPoliciesRequest(domain="region-a"), **ALICE))
    record = [item.write.body() for item in rbac_root.replica.state.audits][-1]
    assert (record.principal, record.reason) == ("user:alice", "ACCESS_DENIED")
    assert record.action == "souverix.v1.PolicyService/ListPolicies"


async def test_invalid_binding_error_identifies_the_field(rbac_root: Controller) -> None:
    for spec, field in (
        (access_pb2.RoleBindingSpec(members=["user:a"]), "spec.role"),
        (access_pb2.RoleBindingSpec(role=options_pb2.ROLE_VIEWER), "spec.members"),
        (access_pb2.RoleBindingSpec(role=options_pb2.ROLE_VIEWER, members=["a b"]), "spec.members[0]"),
        (access_pb2.RoleBindingSpec(role=options_pb2.ROLE_VIEWER, members=["node:n"]), "spec.members[0]"),
    ):
        request = access_pb2.CreateRoleBindingRequest(domain="global", binding_id="b", spec=spec)
        error = await expect_rpc_error(rbac_root.stub.CreateRoleBinding(request, **ADMIN))
        assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, field)


async def test_binding_writes_follow_api_conventions(rbac_root: Controller) -> None:
    before = rbac_root.replica.state.next_offset
    await grant(rbac_root, options_pb2.ROLE_VIEWER, "region-a", validate_only=True)
    assert rbac_root.replica.state.next_offset == before
    one = await grant(rbac_root, options_pb2.ROLE_VIEWER, "region-a", request_id="r1")
    assert await grant(rbac_root, options_pb2.ROLE_VIEWER, "region-a", request_id="r1") == one
    error = await expect_rpc_error(
        rbac_root.stub.CreateRoleBinding(
            access_pb2.CreateRoleBindingRequest(domain="region-a", binding_id="b1", spec=one.spec), **ADMIN
        )
    )
    assert error.code is grpc.StatusCode.ALREADY_EXISTS
    delete = access_pb2.DeleteRoleBindingRequest(name=one.name, etag="other")
    error = await expect_rpc_error(rbac_root.stub.DeleteRoleBinding(delete, **ADMIN))
    assert error.code is grpc.StatusCode.ABORTED
    listed = await rbac_root.stub.ListRoleBindings(access_pb2.ListRoleBindingsRequest(member="user:alice"), **ADMIN)
    assert list(listed.bindings) == [one]
    got = await rbac_root.stub.GetRoleBinding(access_pb2.GetRoleBindingRequest(name=one.name), **ADMIN)
    assert got.binding == one


async def test_callers_can_query_their_identity_and_permissions(rbac_root: Controller) -> None:
    await grant(rbac_root, options_pb2.ROLE_OPERATOR, "region-a")
    me = await rbac_root.stub.WhoAmI(access_pb2.WhoAmIRequest(), **ALICE)
    assert (me.principal, me.enforced) == ("user:alice", True)
    assert [(g.role, g.domain, g.binding) for g in me.grants] == [
        (options_pb2.ROLE_OPERATOR, "region-a", "domains/region-a/bindings/b1")
    ]
    method = "souverix.v1.NodeService/UpdateNode"
    for domain, good in (("region-a", True), ("region-b", False)):
        request = access_pb2.CheckAccessRequest(method=method, domain=domain)
        mine = await rbac_root.stub.CheckAccess(request, **ALICE)
        request.principal = "user:alice"
        reply = await rbac_root.stub.CheckAccess(request, **ADMIN)
        assert mine.allowed == reply.allowed == good
        assert bool(mine.reason) != good
    other = access_pb2.CheckAccessRequest(method=method, domain="region-a", principal="user:bob")
    error = await expect_rpc_error(rbac_root.stub.CheckAccess(other, **ALICE))
    assert error.code is grpc.StatusCode.PERMISSION_DENIED


async def test_everything_is_allowed_when_rbac_is_disabled(root: Controller) -> None:
    await root.stub.CreatePolicy(policy_in("global"))
    me = await root.stub.WhoAmI(access_pb2.WhoAmIRequest())
    assert (me.enforced, list(me.grants)) == (False, [])
