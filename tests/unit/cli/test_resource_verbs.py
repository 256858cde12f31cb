"""Requests sent by the commands that are generated from resource declarations."""

from pathlib import Path

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import access_pb2, artifact_pb2, options_pb2, receipt_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, ctl

RECEIPT = receipt_pb2.WriteReceipt(controller="c", domain="a1")


async def test_role_binding_update_changes_only_the_specified_fields(
    serve: Serve, controller: ScriptedController
) -> None:
    reply = access_pb2.UpdateRoleBindingResponse(receipt=RECEIPT)
    controller.on(access_pb2.UpdateRoleBindingRequest, reply)
    result = await ctl(
        "set", "role-binding", "a1/b1", "--role", "domain-admin", "--member", "user:alice", "--member", "user:bob",
        "--server", await serve(controller),
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK, result.err
    assert result.out.startswith("role binding a1/b1 changed")
    (request,) = controller.requests(access_pb2.UpdateRoleBindingRequest)
    assert request.binding == access_pb2.RoleBinding(
        name="domains/a1/bindings/b1",
        spec={"role": options_pb2.ROLE_DOMAIN_ADMIN, "members": ["user:alice", "user:bob"]},
    )
    assert sorted(request.update_mask.paths) == ["spec.members", "spec.role"]


async def test_singleton_resource_is_identified_by_its_domain(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    held = artifact_pb2.SupplyPolicy(name="domains/a1/supply-policy", etag="e1", spec={"closed": True})
    controller.on(artifact_pb2.GetSupplyPolicyRequest, artifact_pb2.GetSupplyPolicyResponse(policy=held))
    controller.on(
        artifact_pb2.UpdateSupplyPolicyRequest, artifact_pb2.UpdateSupplyPolicyResponse(policy=held, receipt=RECEIPT)
    )
    address = await serve(controller)
    printed = await ctl("describe", "supply-policy", "a1", "-o", "yaml", "--server", address)
    file = tmp_path / "policy.yaml"
    file.write_text(printed.out)
    for change in (("-f", str(file)), ("--gate", "enforce")):
        result = await ctl("set", "supply-policy", "a1", *change, "--server", address)
        assert result.exit_code == ExitCode.OK, result.err
    whole, part = controller.requests(artifact_pb2.UpdateSupplyPolicyRequest)
    assert whole.policy == held
    assert {"spec.signers", "spec.closed"} <= set(whole.update_mask.paths)
    assert "spec.enforcement" not in whole.update_mask.paths
    assert part.policy.spec.enforcement == artifact_pb2.ENFORCEMENT_MODE_ENFORCE
    assert list(part.update_mask.paths) == ["spec.enforcement"]
