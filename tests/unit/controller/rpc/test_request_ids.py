"""Tests that a request ID is bound to one method and request content."""

from typing import Any

import grpc
import pytest

from souverix.v1 import (
    access_pb2,
    artifact_pb2,
    attestation_pb2,
    domain_pb2,
    graph_pb2,
    lifecycle_pb2,
    node_pb2,
    options_pb2,
    policy_pb2,
)
from tests.support.builders.components import app
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error

USED = "job-1"
POLICY = "domains/global/policies/p1"
DESIRED = node_pb2.DesiredState(components=app("2"))
DOMAIN = domain_pb2.DomainSpec(kind=domain_pb2.DOMAIN_KIND_REGION, parent="global")
EDGE = graph_pb2.RelationshipSpec(from_node="n1", to_node="n2", type=graph_pb2.EDGE_TYPE_SIGNALING)
READER = access_pb2.RoleBindingSpec(role=options_pb2.ROLE_VIEWER, members=["user:alice"])

#: One write of each kind, all of which would succeed under an id of their own: service, request.
OTHERS: list[tuple[str, Any]] = [
    ("fleet", node_pb2.CreateNodeRequest(node_id="n1", spec=node_pb2.NodeSpec(display_name="x"))),
    (
        "fleet",
        node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n1", spec=node_pb2.NodeSpec(display_name="x"))),
    ),
    ("fleet", node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n1", desired_state=DESIRED))),
    ("fleet", node_pb2.DeleteNodeRequest(name="nodes/n1")),
    ("fleet", domain_pb2.CreateDomainRequest(domain_id="region-a", spec=DOMAIN)),
    (
        "fleet",
        domain_pb2.UpdateDomainRequest(
            domain=domain_pb2.Domain(name="domains/global", spec=domain_pb2.DomainSpec(display_name="x"))
        ),
    ),
    ("fleet", node_pb2.TransitionNodeRequest(name="nodes/n1", transition=lifecycle_pb2.LIFECYCLE_TRANSITION_ENROLL)),
    ("policies", policy_pb2.CreatePolicyRequest(domain="global", policy_id="p2", spec=policy_pb2.PolicySpec())),
    (
        "policies",
        policy_pb2.UpdatePolicyRequest(
            policy=policy_pb2.Policy(name=POLICY, spec=policy_pb2.PolicySpec(display_name="x"))
        ),
    ),
    ("policies", policy_pb2.DeletePolicyRequest(name=POLICY)),
    ("graph", graph_pb2.CreateRelationshipRequest(domain="global", relationship_id="r1", spec=EDGE)),
    ("access", access_pb2.CreateRoleBindingRequest(domain="global", binding_id="b1", spec=READER)),
    ("supply", artifact_pb2.UpdateSupplyPolicyRequest(policy={"name": "domains/global/supply-policy", "spec": {}})),
    (
        "attestation",
        attestation_pb2.UpdateAttestationPolicyRequest(
            policy={"name": "domains/global/attestation-policy", "spec": {}}
        ),
    ),
]


def method_of(request: Any) -> str:
    name: str = request.DESCRIPTOR.name
    return name.removesuffix("Request")


async def write(root: Controller, service: str, request: Any, request_id: str) -> Any:
    sent = type(request)()
    sent.CopyFrom(request)
    sent.request_id = request_id
    return await getattr(root.stub, method_of(request))(sent)


@pytest.fixture
async def root_with_used_id(root: Controller) -> Controller:
    """A controller with two nodes and a policy; the first node was created under the id USED."""
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n1", request_id=USED))
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n2"))
    await root.stub.CreatePolicy(
        policy_pb2.CreatePolicyRequest(domain="global", policy_id="p1", spec=policy_pb2.PolicySpec(version="v1"))
    )
    return root


@pytest.mark.parametrize(("service", "request_"), OTHERS, ids=[method_of(request) for _, request in OTHERS])
async def test_reused_id_never_silently_drops_a_write(
    root_with_used_id: Controller, service: str, request_: Any
) -> None:
    error = await expect_rpc_error(write(root_with_used_id, service, request_, USED))

    assert (error.code, error.info.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "REQUEST_ID_REUSED")
    assert "nothing was changed" in error.message


@pytest.mark.parametrize(("service", "request_"), OTHERS[1:], ids=[method_of(request) for _, request in OTHERS[1:]])
async def test_identical_request_is_written_once(root_with_used_id: Controller, service: str, request_: Any) -> None:
    first = await write(root_with_used_id, service, request_, "job-2")
    again = await write(root_with_used_id, service, request_, "job-2")

    assert not first.receipt.repeated_request
    assert again.receipt.repeated_request
    assert again.receipt.commit_offset == first.receipt.commit_offset


async def test_each_item_of_a_batch_has_its_own_id(root_with_used_id: Controller) -> None:
    def batch(*items: node_pb2.UpdateNodeRequest) -> Any:
        return root_with_used_id.stub.BatchUpdateNodes(
            node_pb2.BatchUpdateNodesRequest(items=items, request_id="job-3")
        )

    def item(node: str, version: str) -> node_pb2.UpdateNodeRequest:
        desired = node_pb2.DesiredState(components=app(version))
        return node_pb2.UpdateNodeRequest(node=node_pb2.Node(name=f"nodes/{node}", desired_state=desired))

    await batch(item("n1", "2"))
    same, other = (await batch(item("n1", "2"), item("n2", "2"))).results
    assert same.receipt.repeated_request
    assert not other.receipt.repeated_request
    [changed] = (await batch(item("n1", "3"))).results
    assert changed.status.reason == "REQUEST_ID_REUSED"
