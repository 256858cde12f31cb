"""Tests unknown enum values in write requests."""

from typing import Any

import grpc
import pytest
from google.protobuf.message import Message
from google.rpc import code_pb2

from controller.rpc.request_fields import check_enums
from federation.errors import InvalidWrite
from souverix.v1 import access_pb2, artifact_pb2, node_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error

UNKNOWN: Any = 99
ODD_NODE = node_pb2.NodeSpec(kind=UNKNOWN)


@pytest.mark.parametrize(
    ("request_", "field"),
    [
        (node_pb2.CreateNodeRequest(spec=ODD_NODE), "spec.kind"),
        (node_pb2.UpdateNodeRequest(node=node_pb2.Node(spec=ODD_NODE)), "node.spec.kind"),
        (node_pb2.TransitionNodeRequest(transition=UNKNOWN), "transition"),
        (access_pb2.CreateRoleBindingRequest(spec={"role": UNKNOWN}), "spec.role"),
        (
            artifact_pb2.UpdateSupplyPolicyRequest(
                policy={"spec": {"signers": [{"uses": [1]}, {"uses": [1, UNKNOWN]}]}}
            ),
            "policy.spec.signers.uses",
        ),
    ],
)
def test_unknown_values_are_rejected_with_their_field_path(request_: Message, field: str) -> None:
    with pytest.raises(InvalidWrite, match=f"^{field} is 99, but must be one of ") as exc_info:
        check_enums(request_)
    assert exc_info.value.metadata["field"] == field


def test_output_only_fields_may_contain_values_from_newer_controllers() -> None:
    node = node_pb2.Node(spec=node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_EDGE))
    node.connectivity.link.mode = UNKNOWN
    check_enums(node_pb2.UpdateNodeRequest(node=node))


async def test_unknown_values_are_never_stored_and_fail_only_their_batch_item(root: Controller) -> None:
    items = [node_pb2.CreateNodeRequest(node_id="n1", spec=ODD_NODE), node_pb2.CreateNodeRequest()]
    error = await expect_rpc_error(root.stub.CreateNode(items[0]))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "spec.kind")
    batch = node_pb2.BatchCreateNodesRequest(items=items)
    results = (await root.stub.BatchCreateNodes(batch)).results
    assert [result.status.code for result in results] == [code_pb2.INVALID_ARGUMENT, code_pb2.OK]
