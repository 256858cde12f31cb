"""Requests and output of the policy commands."""

from pathlib import Path

import pytest
from google.protobuf.json_format import MessageToDict

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import policy_pb2
from souverix.v1.receipt_pb2 import WriteReceipt
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, ctl

RECEIPT = WriteReceipt(domain="a1", controller="a1-control", durable_at=["a1", "global"])


async def test_set_policy_preserves_unspecified_fields(serve: Serve, controller: ScriptedController) -> None:
    held = policy_pb2.Policy(id="p1", domain="a1", etag="e1", spec=policy_pb2.PolicySpec(version="v1", enforced=True))
    controller.on(policy_pb2.GetPolicyRequest, policy_pb2.GetPolicyResponse(policy=held))
    controller.on(policy_pb2.UpdatePolicyRequest, policy_pb2.UpdatePolicyResponse(policy=held, receipt=RECEIPT))
    address = await serve(controller)
    result = await ctl("set", "policy", "a1/p1", "--priority", "2", "--server", address)
    assert result.exit_code == ExitCode.OK, result.err
    (sent,) = controller.requests(policy_pb2.UpdatePolicyRequest)
    assert sent.policy.name == "domains/a1/policies/p1"
    assert MessageToDict(sent.policy.spec) == {"priority": 2}
    assert (list(sent.update_mask.paths), sent.policy.etag) == (["spec.priority"], "")
    nothing = await ctl("set", "policy", "a1/p1", "--server", address)
    assert nothing.exit_code == ExitCode.USAGE


async def test_output_of_get_can_be_edited_and_passed_to_set(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    held = policy_pb2.Policy(
        name="domains/a1/policies/p1",
        id="p1",
        domain="a1",
        etag="e1",
        spec=policy_pb2.PolicySpec(version="v1", tags=["lab"]),
    )
    held.spec.components["app"].configuration.update({"a": {"b": [1, "x", None]}})
    controller.on(policy_pb2.GetPolicyRequest, policy_pb2.GetPolicyResponse(policy=held))
    controller.on(policy_pb2.UpdatePolicyRequest, policy_pb2.UpdatePolicyResponse(policy=held, receipt=RECEIPT))
    address = await serve(controller)
    printed = await ctl("get", "policy", "a1/p1", "-o", "yaml", "--server", address)
    file = tmp_path / "p1.yaml"
    file.write_text(printed.out)
    result = await ctl("set", "policy", "a1/p1", "-f", str(file), "--server", address)
    assert result.exit_code == ExitCode.OK, result.err
    (sent,) = controller.requests(policy_pb2.UpdatePolicyRequest)
    assert sent.policy.spec == held.spec
    assert (list(sent.update_mask.paths), sent.policy.etag) == (["spec"], "e1")


async def test_ancestor_domain_policies_are_mentioned(serve: Serve, controller: ScriptedController) -> None:
    reply = policy_pb2.ListPoliciesResponse(inherited_from=["global", "region-a"])
    controller.on(policy_pb2.ListPoliciesRequest, reply)
    result = await ctl("get", "policies", "--domain", "a1", "--server", await serve(controller))
    assert "policies may also be inherited from ancestor domains; see --domain global, region-a" in result.err


@pytest.mark.parametrize("name", ["p1", "a/b/c", "/p1", "a1/", "domains/a1/p/p1"])
async def test_invalid_policy_name_is_rejected(name: str) -> None:
    result = await ctl("get", "policy", name, "--server", "127.0.0.1:1")
    assert result.exit_code == ExitCode.USAGE
    assert "DOMAIN/ID" in result.err
