"""Tests the handling of request fields from a newer release."""

import grpc

from controller.rpc.request_fields import reject_unknown_fields
from souverix.v1 import node_pb2, policy_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error

#: Field 1023 with two bytes.
NEWER = b"\xfa\x3f\x02hi"


async def test_a_request_with_an_unknown_option_does_nothing(root: Controller) -> None:
    request = policy_pb2.CreatePolicyRequest(domain="global", policy_id="p1")
    request.MergeFromString(NEWER)
    error = await expect_rpc_error(root.stub.CreatePolicy(request))
    assert (error.code, error.info.reason) == (grpc.StatusCode.UNIMPLEMENTED, "FIELDS_UNKNOWN")
    assert "1023" in error.message
    listed = await root.stub.ListPolicies(policy_pb2.ListPoliciesRequest(domain="global"))
    assert not listed.policies


async def test_an_unknown_field_of_a_resource_is_rejected(root: Controller) -> None:
    request = policy_pb2.CreatePolicyRequest(domain="global", policy_id="p1")
    request.spec.components["app"].MergeFromString(NEWER)
    _, info, text = await expect_rpc_error(root.stub.CreatePolicy(request))
    assert info.reason == "FIELDS_UNKNOWN"
    assert "spec.components.app.#1023" in text


def test_a_client_may_send_back_the_report_of_a_newer_agent() -> None:
    request = node_pb2.UpdateNodeRequest()
    request.node.actual_state.MergeFromString(NEWER)
    reject_unknown_fields(request)
