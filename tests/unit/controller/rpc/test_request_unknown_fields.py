"""Tests the handling of request fields from a newer release."""

from __future__ import annotations

import grpc

from souverix.v1 import policy_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import refusal

#: Field 1023 with two bytes.
NEWER = b"\xfa\x3f\x02hi"


async def test_a_request_with_an_unknown_option_does_nothing(root: Controller) -> None:
    request = policy_pb2.CreatePolicyRequest(domain="global", policy_id="p1")
    request.MergeFromString(NEWER)
    code, info, text = await refusal(root.stub.CreatePolicy(request))
    assert (code, info.reason) == (grpc.StatusCode.UNIMPLEMENTED, "FIELDS_UNKNOWN")
    assert "1023" in text
    listed = await root.stub.ListPolicies(policy_pb2.ListPoliciesRequest(domain="global"))
    assert not listed.policies


async def test_an_unknown_field_of_a_resource_is_kept(root: Controller) -> None:
    request = policy_pb2.CreatePolicyRequest(domain="global", policy_id="p1")
    request.spec.version = "v1"
    request.spec.MergeFromString(NEWER)
    _, info, _ = await refusal(root.stub.CreatePolicy(request))
    assert info.reason == "VERSION_SKEW"
    await root.stub.CreatePolicy(request, metadata=[("souverix-allow-version-skew", "true")])
    query = policy_pb2.GetPolicyRequest(name="domains/global/policies/p1")
    assert NEWER in (await root.stub.GetPolicy(query)).policy.spec.SerializeToString()
    change = policy_pb2.UpdatePolicyRequest(policy=policy_pb2.Policy(name=query.name))
    change.policy.spec.version = "v2"
    await root.stub.UpdatePolicy(change)
    spec = (await root.stub.GetPolicy(query)).policy.spec
    assert spec.version == "v2"
    assert NEWER in spec.SerializeToString()
