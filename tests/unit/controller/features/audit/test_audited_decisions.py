"""Tests that every security decision triggered by an RPC is audited with principal, action, resource, source and
outcome.

See docs/security/audit.md. Decisions triggered by machines are tested with the components that make them.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.config.sections import AccessSection
from souverix.v1 import (
    access_pb2,
    artifact_pb2,
    attestation_pb2,
    audit_pb2,
    domain_pb2,
    lifecycle_pb2,
    node_pb2,
    options_pb2,
    policy_pb2,
    revocation_pb2,
)
from tests.support.builders.components import app
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root

ALLOWED, DENIED = audit_pb2.AUDIT_OUTCOME_ALLOWED, audit_pb2.AUDIT_OUTCOME_DENIED
REJECTED = audit_pb2.AUDIT_OUTCOME_REJECTED
FLEET = "souverix.v1.NodeService/"
ACCESS = "souverix.v1.AccessService/"
REVOCATION = "souverix.v1.RevocationService/"
ATTESTATION = "souverix.v1.AttestationService/"
ADMIN, ALICE, OPERATOR = "user:admin", "user:alice", "user:operator"


@dataclass(frozen=True)
class Decision:
    """A call and its expected audit entry."""

    act: Callable[[Controller, Any], Awaitable[Any]]
    principal: str
    action: str
    outcome: audit_pb2.AuditOutcome
    resource: str
    reason: str = ""


def binding_request(role: options_pb2.Role) -> access_pb2.CreateRoleBindingRequest:
    spec = access_pb2.RoleBindingSpec(role=role, members=["oidc:bob@corp"])
    return access_pb2.CreateRoleBindingRequest(domain="global", binding_id="b2", spec=spec)


def transition(name: str, to: lifecycle_pb2.LifecycleTransition) -> node_pb2.TransitionNodeRequest:
    request = node_pb2.TransitionNodeRequest(name=f"nodes/{name}", transition=to, reason="looked at")
    if to == QUARANTINE:
        request.exit_condition = "seen by two"
    if to == REPLACE:
        request.hardware.serial = "b2"
    return request


def domain_below(domain: str) -> domain_pb2.CreateDomainRequest:
    request = domain_pb2.CreateDomainRequest(domain_id=domain)
    request.spec.parent = "global"
    return request


def revoke_request(fingerprint: str) -> revocation_pb2.RevokeCertificateRequest:
    return revocation_pb2.RevokeCertificateRequest(fingerprint=fingerprint, reason="lost")


def attestation_policy_request() -> attestation_pb2.UpdateAttestationPolicyRequest:
    spec = attestation_pb2.AttestationPolicySpec(
        pinned_registers=["program"], on_failure=attestation_pb2.FAILURE_ACTION_ATTENTION
    )
    return attestation_pb2.UpdateAttestationPolicyRequest(
        policy={"name": "domains/global/attestation-policy", "spec": spec}
    )


def desired_state_request(version: str) -> node_pb2.UpdateNodeRequest:
    return node_pb2.UpdateNodeRequest(
        node=node_pb2.Node(name="nodes/n1", desired_state=node_pb2.DesiredState(components=app(version)))
    )


async def refused_by_the_gate(controller: Controller, who: Any) -> None:
    await controller.stub.UpdateSupplyPolicy(gate_closed(), **as_(ADMIN))
    await controller.stub.UpdateNode(desired_state_request("2"), **who)


QUARANTINE = lifecycle_pb2.LIFECYCLE_TRANSITION_QUARANTINE
REPLACE = lifecycle_pb2.LIFECYCLE_TRANSITION_REPLACE_HARDWARE
NODE = "nodes/n1"

DECISIONS = {
    "a change without a role": Decision(
        lambda c, who: c.stub.UpdateNode(desired_state_request("1"), **who),
        ALICE, f"{FLEET}UpdateNode", DENIED, "nodes/n1", "ACCESS_DENIED"),
    "a read without a role": Decision(
        lambda c, who: c.stub.ListPolicies(policy_pb2.ListPoliciesRequest(), **who),
        ALICE, "souverix.v1.PolicyService/ListPolicies", DENIED, "", "ACCESS_DENIED"),
    "a role given": Decision(
        lambda c, who: c.stub.CreateRoleBinding(binding_request(options_pb2.ROLE_VIEWER), **who),
        ADMIN, f"{ACCESS}CreateRoleBinding", ALLOWED, "domains/global/bindings/b2"),
    "a role that was not one's to give": Decision(
        lambda c, who: c.stub.CreateRoleBinding(binding_request(options_pb2.ROLE_FLEET_ADMIN), **who),
        "user:domain-admin", f"{ACCESS}CreateRoleBinding", DENIED, "domains/global/bindings/b2", "ACCESS_DENIED"),
    "a role taken back": Decision(
        lambda c, who: c.stub.DeleteRoleBinding(
            access_pb2.DeleteRoleBindingRequest(name="domains/global/bindings/b1"), **who),
        ADMIN, f"{ACCESS}DeleteRoleBinding", ALLOWED, "domains/global/bindings/b1"),
    "somebody asks what another may": Decision(
        lambda c, who: c.stub.CheckAccess(
            access_pb2.CheckAccessRequest(method=f"{FLEET}UpdateNode", principal="user:x"), **who),
        ALICE, f"{ACCESS}CheckAccess", DENIED, "global", "ACCESS_DENIED"),
    "a node put into quarantine": Decision(
        lambda c, who: c.stub.TransitionNode(transition("n1", QUARANTINE), **who),
        ADMIN, f"{FLEET}TransitionNode", ALLOWED, NODE),
    "a quarantine that cannot be left so": Decision(
        lambda c, who: c.stub.TransitionNode(
            transition("n1", lifecycle_pb2.LIFECYCLE_TRANSITION_RELEASE_FROM_QUARANTINE), **who),
        ADMIN, f"{FLEET}TransitionNode", DENIED, "nodes/n1", "FAILED_PRECONDITION"),
    "an agent's key forgotten": Decision(
        lambda c, who: c.stub.ResetAgentKey(
            node_pb2.ResetAgentKeyRequest(name="nodes/n1", reason="new disk"), **who),
        ADMIN, f"{FLEET}ResetAgentKey", DENIED, "nodes/n1", "FAILED_PRECONDITION"),
    "whom a domain believes": Decision(
        lambda c, who: c.stub.UpdateSupplyPolicy(gate_closed(), **who),
        ADMIN, "souverix.v1.ArtifactService/UpdateSupplyPolicy", ALLOWED,
        "domains/global/supply-policy"),
    "an operator replaces hardware": Decision(
        lambda c, who: c.stub.TransitionNode(transition("n1", REPLACE), **who),
        OPERATOR, f"{FLEET}TransitionNode", DENIED, NODE, "ACCESS_DENIED"),
    "an agent's key given up with its hardware": Decision(
        lambda c, who: c.stub.TransitionNode(transition("n1", REPLACE), **who),
        ADMIN, f"{FLEET}TransitionNode", ALLOWED, NODE),
    "a version that nobody vouches for": Decision(
        refused_by_the_gate,
        OPERATOR, f"{FLEET}UpdateNode", DENIED, NODE, "VERSION_NOT_VERIFIED"),
    "a policy made": Decision(
        lambda c, who: c.stub.CreatePolicy(
            policy_pb2.CreatePolicyRequest(
                domain="global", policy_id="p1", spec=policy_pb2.PolicySpec(version="v1")), **who),
        ADMIN, "souverix.v1.PolicyService/CreatePolicy", ALLOWED, "domains/global/policies/p1"),
    "a domain below declared": Decision(
        lambda c, who: c.stub.CreateDomain(domain_below("region-a"), **who),
        ADMIN, "souverix.v1.DomainService/CreateDomain", ALLOWED, "domains/region-a"),
    "certificates revoked": Decision(
        lambda c, who: c.stub.RevokeCertificate(revoke_request("ab" * 32), **who),
        ADMIN, f"{REVOCATION}RevokeCertificate", ALLOWED,
        f"domains/global/revocations/sha256-{'ab' * 32}"),
    "certificates that are not one's to revoke": Decision(
        lambda c, who: c.stub.RevokeCertificate(revoke_request("ab" * 32), **who),
        OPERATOR, f"{REVOCATION}RevokeCertificate", DENIED, "global", "ACCESS_DENIED"),
    "no certificate at all": Decision(
        lambda c, who: c.stub.RevokeCertificate(revoke_request("none"), **who),
        ADMIN, f"{REVOCATION}RevokeCertificate", REJECTED, "", "INVALID_ARGUMENT"),
    "what nodes must prove": Decision(
        lambda c, who: c.stub.UpdateAttestationPolicy(attestation_policy_request(), **who),
        ADMIN, f"{ATTESTATION}UpdateAttestationPolicy", ALLOWED, "domains/global/attestation-policy"),
    "measurements that nobody made": Decision(
        lambda c, who: c.stub.AcceptMeasurements(
            attestation_pb2.AcceptMeasurementsRequest(
                name=NODE, measurements_digest=f"sha256:{'0' * 64}", reason="why not"), **who),
        ADMIN, f"{ATTESTATION}AcceptMeasurements", DENIED, NODE, "FAILED_PRECONDITION"),
    "a malformed write": Decision(
        lambda c, who: c.stub.CreateRoleBinding(
            access_pb2.CreateRoleBindingRequest(domain="global", binding_id="Not An Id"), **who),
        ADMIN, f"{ACCESS}CreateRoleBinding", REJECTED, "domains/global/bindings/Not An Id", "INVALID_ARGUMENT"),
}  # fmt: skip


def gate_closed() -> artifact_pb2.UpdateSupplyPolicyRequest:
    return artifact_pb2.UpdateSupplyPolicyRequest(
        policy=artifact_pb2.SupplyPolicy(
            name="domains/global/supply-policy",
            spec=artifact_pb2.SupplyPolicySpec(enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE),
        )
    )


def as_(principal: str) -> Any:
    return {"metadata": (("souverix-principal", principal),)}


@pytest.fixture
async def rbac_root(tmp_path: Path) -> AsyncIterator[Controller]:
    """A root controller with RBAC, a node, a binding, and a user with partial permissions."""
    async with serve_root(tmp_path / "root", access=AccessSection("enforce", (ADMIN,))) as controller:
        node = node_pb2.CreateNodeRequest(domain="global", node_id="n1")
        await controller.stub.CreateNode(node, **as_(ADMIN))
        given = access_pb2.RoleBindingSpec(role=options_pb2.ROLE_DOMAIN_ADMIN, members=["user:domain-admin"])
        request = access_pb2.CreateRoleBindingRequest(domain="global", binding_id="b1", spec=given)
        await controller.stub.CreateRoleBinding(request, **as_(ADMIN))
        given = access_pb2.RoleBindingSpec(role=options_pb2.ROLE_OPERATOR, members=[OPERATOR])
        request = access_pb2.CreateRoleBindingRequest(domain="global", binding_id="b0", spec=given)
        await controller.stub.CreateRoleBinding(request, **as_(ADMIN))
        yield controller


def entries(controller: Controller, since: int) -> list[audit_pb2.AuditRecord]:
    return [item.write.body() for item in list(controller.replica.state.audits)[since:]]


@pytest.mark.parametrize("name", DECISIONS)
async def test_security_decision_has_a_complete_audit_entry(rbac_root: Controller, name: str) -> None:
    decision = DECISIONS[name]
    before = len(rbac_root.replica.state.audits)
    try:
        await decision.act(rbac_root, as_(decision.principal))
    except grpc.aio.AioRpcError:
        assert decision.outcome != ALLOWED, name
    # The other user's contribution is audited too.
    [record] = [r for r in entries(rbac_root, before) if r.principal == decision.principal]
    assert record.action == decision.action
    assert record.outcome == decision.outcome
    assert record.resource == decision.resource
    assert record.reason == decision.reason
    assert record.source.startswith("ipv4:127.0.0.1:")
    if decision.outcome != ALLOWED:
        assert record.message, "what people are told"
