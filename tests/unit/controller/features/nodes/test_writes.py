from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.field_mask_pb2 import FieldMask

from federation.events.aspects import NODE_SPEC
from federation.events.identifiers import Key
from souverix.v1 import authority_pb2, domain_pb2, lifecycle_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, replicate_log, serve_zone

WHOLE = FieldMask(paths=["spec", "desired_state"])


async def create(root: Controller, node_id: str = "n1", **fields: object) -> node_pb2.Node:
    reply = await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id=node_id, **fields))
    node: node_pb2.Node = reply.node
    return node


async def test_created_node_is_returned_with_its_fields(root: Controller) -> None:
    reply = await root.stub.CreateNode(
        node_pb2.CreateNodeRequest(
            node_id="n1",
            spec=node_pb2.NodeSpec(display_name="one", tags=["a"]),
            desired_state=node_pb2.DesiredState(components=app("v1")),
        )
    )

    node = reply.node
    assert (node.name, node.id, node.domain, node.placement_epoch) == ("nodes/n1", "n1", "global", 1)
    assert node.spec.display_name == "one"
    assert node.desired_state.components["app"].target_version == "v1"
    assert node.lifecycle.phase == lifecycle_pb2.LIFECYCLE_PHASE_PROVISIONING
    assert node.authority.master_of_record == "global-control"
    assert node.HasField("create_time")
    assert node.HasField("as_of_time")
    assert not node.HasField("connectivity")
    assert reply.receipt.controller == "global-control"
    assert list(reply.receipt.durable_at) == ["global"]
    assert (await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node.etag == node.etag


async def test_id_is_never_reused(root: Controller) -> None:
    await create(root)
    await root.stub.DeleteNode(node_pb2.DeleteNodeRequest(name="nodes/n1"))

    error = await expect_rpc_error(root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n1")))

    assert (error.code, error.info.reason) == (grpc.StatusCode.ALREADY_EXISTS, "ALREADY_EXISTS")


async def test_generated_id_is_stable_across_retries(root: Controller) -> None:
    request = node_pb2.CreateNodeRequest(request_id="r-1")

    first = await root.stub.CreateNode(request)
    second = await root.stub.CreateNode(request)

    assert first.node.id == second.node.id
    assert second.receipt.repeated_request
    assert second.receipt.commit_offset == first.receipt.commit_offset


async def test_validate_only_shows_the_node_as_it_would_be_and_writes_nothing(root: Controller) -> None:
    before = root.replica.state.next_offset

    reply = await root.stub.CreateNode(
        node_pb2.CreateNodeRequest(node_id="n1", spec=node_pb2.NodeSpec(region="north"), validate_only=True)
    )

    assert reply.node.spec.region == "north"
    assert not reply.HasField("receipt")
    assert root.replica.state.next_offset == before
    error = await expect_rpc_error(root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1")))
    assert error.code is grpc.StatusCode.NOT_FOUND


async def test_invalid_field_is_reported(root: Controller) -> None:
    for request, field in (
        (node_pb2.CreateNodeRequest(node_id="N_1"), "node_id"),
        (node_pb2.CreateNodeRequest(domain="a/b"), "domain"),
        (node_pb2.CreateNodeRequest(spec=node_pb2.NodeSpec(tags=["", "a"])), "spec.tags[0]"),
        (
            node_pb2.CreateNodeRequest(
                desired_state=node_pb2.DesiredState(constraints=node_pb2.Constraints(min_battery_pct=101))
            ),
            "desired_state.constraints.min_battery_pct",
        ),
        (
            node_pb2.CreateNodeRequest(desired_state=node_pb2.DesiredState(components={"-": node_pb2.ComponentSpec()})),
            "desired_state.components",
        ),
        (
            node_pb2.CreateNodeRequest(desired_state=node_pb2.DesiredState(components={"a": node_pb2.ComponentSpec()})),
            "desired_state.components.a",
        ),
        (
            node_pb2.CreateNodeRequest(desired_state=node_pb2.DesiredState(components=app("", {"a": "x" * 70_000}))),
            "desired_state",
        ),
    ):
        error = await expect_rpc_error(root.stub.CreateNode(request))
        assert error.code is grpc.StatusCode.INVALID_ARGUMENT
        assert error.info.metadata["field"] == field
        assert field in error.message


async def test_update_changes_only_masked_fields(root: Controller) -> None:
    await create(root, spec=node_pb2.NodeSpec(display_name="one", region="north", tags=["a"]))

    reply = await root.stub.UpdateNode(
        node_pb2.UpdateNodeRequest(
            node=node_pb2.Node(name="nodes/n1", spec=node_pb2.NodeSpec(display_name="two", zone="z1")),
            update_mask=FieldMask(paths=["spec.display_name", "spec.tags"]),
        )
    )

    assert reply.node.spec == node_pb2.NodeSpec(display_name="two", region="north")


@pytest.mark.parametrize(
    ("path", "problem"),
    [
        ("nope", "unknown field 'nope'; the fields of the message are: name, id,"),
        ("spec.nope", "unknown field 'spec.nope'; the fields of spec are: kind,"),
        ("spec.tags.x", "unknown field 'spec.tags.x'; the fields of tags are: none"),
        ("domain", "'domain' cannot be changed"),
        ("desired_state.target_version", "the read-only field"),
    ],
)
async def test_mask_with_an_immutable_field_is_rejected_with_its_path(
    root: Controller, path: str, problem: str
) -> None:
    await create(root)
    request = node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n1"), update_mask=FieldMask(paths=[path]))
    error = await expect_rpc_error(root.stub.UpdateNode(request))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "update_mask")
    assert problem in error.message


async def test_update_without_mask_changes_the_fields_that_are_set(root: Controller) -> None:
    await create(root, spec=node_pb2.NodeSpec(display_name="one", tags=["a"]))

    reply = await root.stub.UpdateNode(
        node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n1", spec=node_pb2.NodeSpec(tags=["b"])))
    )

    assert reply.node.spec == node_pb2.NodeSpec(display_name="one", tags=["b"])


async def test_stale_etag_is_rejected_with_the_current_etag(root: Controller) -> None:
    old = await create(root)
    new = await root.stub.UpdateNode(
        node_pb2.UpdateNodeRequest(
            node=node_pb2.Node(
                name="nodes/n1", desired_state=node_pb2.DesiredState(components=app("v2")), etag=old.etag
            )
        )
    )

    error = await expect_rpc_error(
        root.stub.UpdateNode(
            node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n1", etag=old.etag, spec=node_pb2.NodeSpec()))
        )
    )

    assert (error.code, error.info.reason) == (grpc.StatusCode.ABORTED, "ETAG_MISMATCH")
    assert error.info.metadata["etag"] == new.node.etag != old.etag


async def test_a_version_without_a_component_is_rejected(root: Controller) -> None:
    error = await expect_rpc_error(create(root, desired_state={"target_version": "2"}))
    assert error.info.metadata["field"] == "desired_state.target_version"
    assert "components.NAME.target_version" in error.message


async def test_a_node_that_was_read_and_changed_can_be_written_back(root: Controller) -> None:
    desired = node_pb2.DesiredState()
    desired.components["app"].configuration.update({"a": 1})
    node = await create(root, desired_state=desired)

    node.desired_state.components["app"].configuration.update({"a": 2})
    changed = node_pb2.UpdateNodeRequest(node=node, update_mask=WHOLE)
    node = (await root.stub.UpdateNode(changed)).node
    assert node.desired_state.components == app("", {"a": 2})
    assert node.authority.HasField("last_authoritative_update_time")

    node.desired_state.ClearField("components")
    cleared = node_pb2.UpdateNodeRequest(node=node, update_mask=WHOLE)
    assert not (await root.stub.UpdateNode(cleared)).node.HasField("desired_state")


async def test_empty_desired_state_clears_the_declaration(root: Controller) -> None:
    await create(root, desired_state=node_pb2.DesiredState(components=app("v1")))

    reply = await root.stub.UpdateNode(
        node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n1"), update_mask=FieldMask(paths=["desired_state"]))
    )

    assert not reply.node.HasField("desired_state")


async def test_a_new_version_keeps_the_configuration(root: Controller) -> None:
    declared = node_pb2.DesiredState(components=app("v1"), constraints={"min_battery_pct": 30})
    declared.components["db"].target_version = "7"
    declared.components["app"].configuration.update({"b": 1})
    before = (await create(root, desired_state=declared)).desired_state

    def change(mask: list[str] | None = None, **fields: Any) -> Any:
        request = node_pb2.UpdateNodeRequest(
            node=node_pb2.Node(name="nodes/n1", **fields), update_mask=FieldMask(paths=mask)
        )
        return root.stub.UpdateNode(request)

    after = (await change(desired_state=node_pb2.DesiredState(components=app("v2")))).node
    expected = node_pb2.DesiredState()
    expected.CopyFrom(before)
    expected.components["app"].target_version = "v2"
    assert after.desired_state == expected

    cleared = (await change(["desired_state.components"])).node.desired_state
    assert cleared == node_pb2.DesiredState(constraints={"min_battery_pct": 30})

    error = await expect_rpc_error(change())
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "spec")


@pytest.mark.parametrize(
    ("policy", "mask", "field"),
    [("base", "desired_state", "desired_state.policy"), ("", "desired_state.policy", "update_mask")],
)
async def test_the_policy_is_output_only(root: Controller, policy: str, mask: str, field: str) -> None:
    await create(root)
    await root.stub.CreatePolicy(
        policy_pb2.CreatePolicyRequest(domain="global", policy_id="base", spec={"version": "1"})
    )
    node = (await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node
    assert (node.effective_desired_state.desired_state.policy, node.desired_state.policy) == ("base", "")

    node.desired_state.policy = policy
    error = await expect_rpc_error(
        root.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=node, update_mask={"paths": [mask]}))
    )
    assert error.info.metadata["field"] == field
    assert "tags" in error.message


async def test_batch_items_preserve_unspecified_fields(root: Controller) -> None:
    await create(root, desired_state=node_pb2.DesiredState(constraints={"min_battery_pct": 30}))
    item = node_pb2.UpdateNodeRequest(
        node=node_pb2.Node(name="nodes/n1", desired_state=node_pb2.DesiredState(components=app("v2")))
    )
    await root.stub.BatchUpdateNodes(node_pb2.BatchUpdateNodesRequest(items=[item]))

    node = (await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node
    assert node.desired_state == node_pb2.DesiredState(constraints={"min_battery_pct": 30}, components=app("v2"))


async def test_request_id_reused_for_a_different_request_is_rejected(root: Controller) -> None:
    await create(root, "n1", request_id="r-1")

    error = await expect_rpc_error(root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n2", request_id="r-1")))

    assert (error.code, error.info.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "REQUEST_ID_REUSED")


async def test_retried_deletion_returns_the_original_result(root: Controller) -> None:
    await create(root)
    request = node_pb2.DeleteNodeRequest(name="nodes/n1", request_id="r-2")

    await root.stub.DeleteNode(request)
    again = await root.stub.DeleteNode(request)

    assert again.receipt.repeated_request
    error = await expect_rpc_error(root.stub.DeleteNode(node_pb2.DeleteNodeRequest(name="nodes/n1")))
    assert error.code is grpc.StatusCode.NOT_FOUND


async def test_unknown_durability_level_is_rejected(root: Controller) -> None:
    error = await expect_rpc_error(root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n1", durable_at="edge-a1")))

    assert error.code is grpc.StatusCode.INVALID_ARGUMENT
    assert "durable_at" in error.message


async def test_read_mask_omits_other_fields(root: Controller) -> None:
    await create(root, spec=node_pb2.NodeSpec(region="north"))

    reply = await root.stub.GetNode(
        node_pb2.GetNodeRequest(name="nodes/n1", read_mask=FieldMask(paths=["spec.region", "id"]))
    )

    assert reply.node == node_pb2.Node(id="n1", spec=node_pb2.NodeSpec(region="north"))
    error = await expect_rpc_error(
        root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1", read_mask=FieldMask(paths=["nonsense"])))
    )
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "read_mask")


async def test_moved_node_lives_in_its_new_domain_with_the_next_epoch(root: Controller) -> None:
    for domain in ("edge-a1", "edge-a2"):
        creation = domain_pb2.CreateDomainRequest(domain_id=domain)
        creation.spec.parent = "global"
        await root.stub.CreateDomain(creation)
    node = await create(root, domain="edge-a1", spec=node_pb2.NodeSpec(region="north"))
    request = node_pb2.MoveNodeRequest(name="nodes/n1", domain="edge-a2", etag=node.etag, request_id="m-1")

    preview = await root.stub.MoveNode(node_pb2.MoveNodeRequest(name="nodes/n1", domain="edge-a2", validate_only=True))
    moved = await root.stub.MoveNode(request)
    again = await root.stub.MoveNode(request)

    assert (preview.node.domain, preview.node.placement_epoch) == ("edge-a2", 2)
    assert (moved.node.domain, moved.node.placement_epoch) == ("edge-a2", 2)
    assert moved.node.spec.region == "north"
    assert again.receipt.repeated_request
    listed = await root.stub.ListNodes(node_pb2.ListNodesRequest(domain="edge-a1"))
    assert not listed.nodes
    error = await expect_rpc_error(root.stub.MoveNode(node_pb2.MoveNodeRequest(name="nodes/n1", domain="edge-a2")))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "domain")


async def test_required_autonomy_depends_on_the_written_fields(tmp_path: Path) -> None:
    autonomy = authority_pb2.Autonomy(can_operate_isolated=True, can_modify_policies=True)
    async with serve_zone(tmp_path, autonomy, master="global-control") as (zone, _):
        config = node_pb2.DesiredState()
        config.components["app"].configuration.update({"a": 1})
        both = node_pb2.DesiredState(components=app("v2"))
        both.components["app"].configuration.update({"a": 1})
        await create(zone)

        allowed = await zone.stub.UpdateNode(
            node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n1", desired_state=config))
        )

        assert allowed.receipt.unconfirmed
        assert allowed.node.unconfirmed
        assert not allowed.node.authority.HasField("last_authoritative_update_time")
        for desired in (node_pb2.DesiredState(components=app("v2")), both):
            error = await expect_rpc_error(
                zone.stub.UpdateNode(
                    node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n1", desired_state=desired))
                )
            )
            assert (error.code, error.info.reason) == (grpc.StatusCode.FAILED_PRECONDITION, "NOT_MASTER_OF_RECORD")
            assert error.info.metadata["permission"] == "can_deploy_versions"


async def test_write_is_forwarded_to_the_master_with_the_id_filled_in(tmp_path: Path) -> None:
    autonomy = authority_pb2.Autonomy()
    async with serve_zone(tmp_path, autonomy, master="global-control") as (zone, _):
        zone.scripted.up.add("global-control")
        zone.scripted.answer = node_pb2.CreateNodeResponse(node=node_pb2.Node(id="there")).SerializeToString()

        reply = await zone.stub.CreateNode(node_pb2.CreateNodeRequest())

        assert reply.node.id == "there"
        [(controller, method, sent)] = zone.scripted.asked
        assert (controller, method) == ("global-control", "/souverix.v1.NodeService/CreateNode")
        request = node_pb2.CreateNodeRequest.FromString(sent)
        assert request.domain == "edge-a1"
        assert request.node_id.startswith("n-")


async def test_node_reports_its_conflicting_values(tmp_path: Path) -> None:
    autonomy = authority_pb2.Autonomy(can_operate_isolated=True, can_modify_policies=True, can_deploy_versions=True)
    async with serve_zone(tmp_path, autonomy) as (zone, root):
        await create(zone)
        root.submit(
            lambda p: p.write("edge-a1", "nodes/n1", NODE_SPEC, node_pb2.NodeSpec(region="south"), principal="user:x")
        )
        await replicate_log(root, zone)

        node = (await zone.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node

        assert list(node.conflicted_aspects) == ["node_spec"]
        assert len(zone.replica.state.siblings(Key("edge-a1", "nodes/n1", NODE_SPEC))) == 2
