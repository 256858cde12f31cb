"""Tests that an ID collision between two zones does not let users of one zone read or modify the other's resources at
the root.
"""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from controller.fleet.desired.effective import effective_state
from controller.fleet.state_view import exists
from federation.events.aspects import (
    ATTESTATION_TRIGGER,
    COMMAND,
    LIFECYCLE,
    PLACEMENT,
    POLICY,
    RELATIONSHIP,
    ROLE_BINDING,
)
from federation.events.identifiers import Key
from federation.state.name_collisions import find_domains_with_collision
from souverix.v1 import (
    access_pb2,
    attestation_pb2,
    command_pb2,
    domain_pb2,
    graph_pb2,
    lifecycle_pb2,
    node_pb2,
    options_pb2,
    policy_pb2,
)
from tests.support.builders.components import app
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tests.unit.controller.rpc.neighbours import (
    ADMIN,
    ALICE,
    OURS,
    bind_alice,
    create_node,
    start_with_rbac,
    write_record,
)
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

#: Sorts before `OURS`, so a lookup without a domain finds this one first.
OTHER = "other"
GATEWAY = "nodes/gw-1"
LEAVING = "exempting a node from the enforced policy"
BOB: Any = {**ALICE, "metadata": (("souverix-principal", "user:bob"),)}


async def wait_for_key(controller: Controller, key: Key) -> None:
    await until(lambda: controller.replica.state.winner(key), f"{key} at {controller.domain}")


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    """Both zones have a node gw-1. The one in `OURS` has the tag "pci", and has lost its id."""
    async with run_controller_tree(tmp_path) as tree:
        root, other, ours = tree.add("global"), tree.add(OTHER, "global"), tree.add(OURS, "global")
        await start_with_rbac(tree)
        await create_node(other, OTHER, "gw-1")
        await wait_for_key(root, Key(OTHER, GATEWAY, PLACEMENT))
        await bind_alice(ours)
        spec: Any = {"tags": ["pci"]}
        await ours.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="gw-1", spec=spec), **ALICE)
        await until(lambda: find_domains_with_collision(ours.replica.state, GATEWAY), "the clash")
        yield tree


async def hand_to_root(tree: ControllerTree) -> None:
    """Makes the root the master-of-record of `OURS`, so that the zone forwards its writes."""
    root, table = tree["global"], tree[OURS].replica.state.authority
    transfer = domain_pb2.TransferAuthorityRequest(domain=OURS, to_controller=root.name, force=True, reason="x")
    await root.stub.TransferAuthority(transfer, **ADMIN)
    await until(lambda: table.is_master_of_record(root.name, OURS), "the transfer")


async def bind(controller: Controller, domain: str, role: Any, member: str) -> None:
    spec = access_pb2.RoleBindingSpec(role=role, members=[member])
    request = access_pb2.CreateRoleBindingRequest(domain=domain, binding_id="b", spec=spec)
    await controller.stub.CreateRoleBinding(request, **ADMIN)


async def enforce(root: Controller, domain: str) -> None:
    spec: Any = {"enforced": True, "tags": ["pci"], "components": app("pinned")}
    request = policy_pb2.CreatePolicyRequest(domain=domain, policy_id="pin", spec=spec)
    await root.stub.CreatePolicy(request, **ADMIN)


async def test_edge_of_the_losing_node_does_not_attach_to_the_id_owner(tree: ControllerTree) -> None:
    root, ours = tree["global"], tree[OURS]
    isolated = lifecycle_pb2.LifecycleState(phase=lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED)
    await write_record(root, Key(OTHER, GATEWAY, LIFECYCLE), isolated)
    await create_node(ours, OURS, "own")
    spec: Any = {"type": "EDGE_TYPE_MEDIA", "from_node": "own", "to_node": "gw-1"}
    request = graph_pb2.CreateRelationshipRequest(domain=OURS, relationship_id="r", spec=spec)
    name = (await ours.stub.CreateRelationship(request, **ALICE)).relationship.name
    await wait_for_key(root, Key(OURS, "relationships/r", RELATIONSHIP))

    shown = await root.stub.GetRelationship(graph_pb2.GetRelationshipRequest(name=name), **ALICE)
    assert shown.relationship.health.state == graph_pb2.EDGE_HEALTH_STATE_UNKNOWN
    assert "QUARANTINED" not in str(shown)
    impact = graph_pb2.GetImpactRequest(vertex=GATEWAY)
    assert "nodes/own" not in str(await root.stub.GetImpact(impact, **ADMIN))
    assert "nodes/own" in str(await ours.stub.GetImpact(impact, **ALICE))


async def test_forwarded_write_targets_the_node_in_the_originating_zone(tree: ControllerTree) -> None:
    root, ours = tree["global"], tree[OURS]
    await hand_to_root(tree)
    await ours.stub.AttestNode(attestation_pb2.AttestNodeRequest(name=GATEWAY), **ALICE)
    assert root.replica.state.winner(Key(OURS, GATEWAY, ATTESTATION_TRIGGER))
    assert not root.replica.state.winner(Key(OTHER, GATEWAY, ATTESTATION_TRIGGER))


async def test_forwarded_batch_targets_the_nodes_in_the_originating_zone(tree: ControllerTree) -> None:
    await hand_to_root(tree)
    item = node_pb2.UpdateNodeRequest(
        node={"name": GATEWAY, "spec": {"display_name": "x"}}, update_mask={"paths": ["spec.display_name"]}
    )
    batch = node_pb2.BatchUpdateNodesRequest(items=[item])
    [result] = (await tree[OURS].stub.BatchUpdateNodes(batch, **ALICE)).results
    assert (result.status.message, result.receipt.domain) == ("", OURS)


async def test_losing_node_cannot_be_moved_out_of_an_enforced_policy(tree: ControllerTree) -> None:
    root, ours = tree["global"], tree[OURS]
    await hand_to_root(tree)
    for domain, parent in (("strict", OURS), ("inner", "strict"), ("free", OURS)):
        creation = domain_pb2.CreateDomainRequest(domain_id=domain, spec={"parent": parent})
        await ours.stub.CreateDomain(creation, **ALICE)
    await ours.stub.MoveNode(node_pb2.MoveNodeRequest(name=GATEWAY, domain="inner"), **ALICE)
    await enforce(ours, "strict")
    for domain in ("inner", "free"):
        await bind(ours, domain, options_pb2.ROLE_OPERATOR, "user:bob")
        await wait_for_key(root, Key(domain, "bindings/b", ROLE_BINDING))

    move = node_pb2.MoveNodeRequest(name=GATEWAY, domain="free")
    error = await expect_rpc_error(ours.stub.MoveNode(move, **BOB))
    assert LEAVING in error.message


async def test_zone_policy_cannot_remove_the_losing_node_from_an_enforced_policy(tree: ControllerTree) -> None:
    await hand_to_root(tree)
    await enforce(tree["global"], "global")
    spec = policy_pb2.PolicySpec(components=app("mine"), enforced=True)
    request = policy_pb2.CreatePolicyRequest(domain=OURS, policy_id="mine", spec=spec)
    await tree[OURS].stub.CreatePolicy(request, **ALICE)
    await tree[OURS].clock.advance(seconds=1)

    effective = effective_state(tree[OURS].state, OURS, GATEWAY)
    assert "mine" in [policy.policy for policy in effective.policies]
    assert effective.decided_by["components.app.target_version"].startswith("domains/global/")


async def test_reusing_a_request_id_from_another_zone_leaks_nothing(tree: ControllerTree) -> None:
    root = tree["global"]
    await bind(tree[OTHER], OTHER, options_pb2.ROLE_DOMAIN_ADMIN, "user:alice")
    request = policy_pb2.CreatePolicyRequest(
        domain=OTHER, policy_id="canary", spec={"version": "v"}, request_id="nightly"
    )
    await tree[OTHER].stub.CreatePolicy(request, **ALICE)
    await wait_for_key(root, Key(OTHER, "policies/canary", POLICY))
    request.domain, request.policy_id = OURS, "own"
    await hand_to_root(tree)
    error = await expect_rpc_error(tree[OURS].stub.CreatePolicy(request, **ALICE))
    assert error.info.reason == "REQUEST_ID_REUSED"
    assert "canary" not in f"{error.info} {error.message}"


async def test_command_leaks_nothing_about_another_zones_command_with_the_same_id(tree: ControllerTree) -> None:
    """An ID is derived from the principal and request ID, and each zone can have a user with the same name."""
    root, other, ours = tree.places.values()
    await create_node(other, OTHER, "canary")
    await create_node(ours, OURS, "own")
    await bind(other, OTHER, options_pb2.ROLE_OPERATOR, "user:alice")
    for place, node in ((other, "canary"), (ours, "own")):
        request = command_pb2.IssueCommandRequest(
            targets={"nodes": [node]}, action={"ping": {"payload": node}}, request_id="nightly"
        )
        name = (await place.stub.IssueCommand(request, **ALICE)).command.name
        await wait_for_key(root, Key(place.domain, name, COMMAND))
    revocation = access_pb2.DeleteRoleBindingRequest(name=f"domains/{OTHER}/bindings/b")
    await root.stub.DeleteRoleBinding(revocation, **ADMIN)
    await until(lambda: not exists(root.replica.state, OTHER, "bindings/b"), "the revocation")

    listing = command_pb2.ListCommandsRequest(domain=OURS)
    [command] = (await root.stub.ListCommands(listing, **ALICE)).commands
    assert command.action.ping.payload == "own"
    assert (command.target_count, command.deliveries.ListFields()[0][1]) == (1, 1)
