"""Tests that references accept either an ID or a full resource name."""

from souverix.id_fields import names_to_ids
from souverix.v1 import command_pb2, domain_pb2, node_pb2, policy_pb2
from tests.unit.controller.harness import Controller


async def test_domain_is_found_by_name_or_id(root: Controller) -> None:
    created = await root.stub.CreateNode(node_pb2.CreateNodeRequest(domain="domains/global", node_id="n1"))
    assert created.node.domain == "global"
    for domain in ("global", "domains/global"):
        listed = await root.stub.ListNodes(node_pb2.ListNodesRequest(domain=domain))
        assert [node.id for node in listed.nodes] == ["n1"]
    spec = domain_pb2.DomainSpec(kind=domain_pb2.DOMAIN_KIND_REGION, parent="domains/global")
    below = await root.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id="region-a", spec=spec))
    assert below.domain.spec.parent == "global"


async def test_requests_by_name_and_by_id_are_equivalent(root: Controller) -> None:
    request = policy_pb2.CreatePolicyRequest(
        domain="global", policy_id="p1", spec=policy_pb2.PolicySpec(), request_id="r-1"
    )
    await root.stub.CreatePolicy(request)
    request.domain = "domains/global"
    assert (await root.stub.CreatePolicy(request)).receipt.repeated_request


def test_command_targets_accept_names_and_ids() -> None:
    request = command_pb2.IssueCommandRequest(targets=command_pb2.Targets(nodes=["nodes/n1", "n2"]))
    names_to_ids(request)
    assert list(request.targets.nodes) == ["n1", "n2"]
    listing = command_pb2.ListCommandsRequest(node="nodes/n1")
    names_to_ids(listing)
    assert listing.node == "n1"
