"""Declarative fleet files: parsing, diffing and the resulting requests."""

import io
import json
import sys
from pathlib import Path

import grpc
import pytest
import yaml

from souverix.cli.commands.declarations import read_declarations
from souverix.cli.exit_codes import ExitCode
from souverix.client.errors import BadInput
from souverix.manual_changes import OWNER_LABEL
from souverix.v1 import access_pb2, artifact_pb2, domain_pb2, graph_pb2, node_pb2, policy_pb2, receipt_pb2, rollout_pb2
from tests.support.builders.components import app, running_app
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, ScriptedController, ctl

RECEIPT = receipt_pb2.WriteReceipt(controller="c", domain="a1")
UPDATED = policy_pb2.UpdatePolicyResponse(receipt=RECEIPT)
NOT_FOUND = ErrorReply(grpc.StatusCode.NOT_FOUND)


def policy(name: str = "base", **spec: object) -> policy_pb2.GetPolicyResponse:
    """The reply with a policy as it is in the fleet."""
    held = policy_pb2.Policy(
        name=f"domains/a1/policies/{name}", id=name, domain="a1", etag=f"etag of {name}", spec=spec
    )
    return policy_pb2.GetPolicyResponse(policy=held)


def write_documents(directory: Path, *documents: object) -> str:
    """Writes documents to one file, and returns its directory."""
    (directory / "fleet.yaml").write_text(yaml.safe_dump_all(documents))
    return str(directory)


def policy_document(name: str = "base", **spec: object) -> dict[str, object]:
    return {"policy": {"name": f"a1/{name}", "spec": spec}}


async def test_a_policy_document_replaces_the_whole_spec(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    controller.on(policy_pb2.GetPolicyRequest, policy(priority=5, components=app(configuration={"tls": 1, "v6": True})))
    controller.on(policy_pb2.PreviewPolicyRequest, policy_pb2.PreviewPolicyResponse())
    controller.on(policy_pb2.UpdatePolicyRequest, UPDATED)
    spec = {"components": {"app": {"configuration": {"tls": True}}}, "enforced": True, "strategy": {}}
    fleet = write_documents(tmp_path, policy_document("base", **spec))
    result = await ctl("apply", "-f", fleet, "--server", await serve(controller))
    assert sorted(result.out.splitlines()) == [
        "    plan: changes no nodes",
        "    spec.components.app.configuration.tls: 1 → true",
        "    spec.components.app.configuration.v6: true → none",
        "    spec.enforced: false → true",
        "    spec.priority: 5 → none",
        "    spec.strategy: none → {}",
        "~ policy a1/base",
    ]
    (request,) = controller.requests(policy_pb2.UpdatePolicyRequest)
    assert request.policy == policy_pb2.Policy(name="domains/a1/policies/base", etag="etag of base", spec=spec)
    assert request.update_mask.paths == ["spec"]


async def test_omitted_node_fields_are_preserved_and_null_removes_a_field(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    constraints = {"min_battery_pct": 20, "requires_online": True}
    node = node_pb2.Node(
        name="nodes/n1", spec={"zone": "north", "tags": ["lab"]}, desired_state={"constraints": constraints}
    )
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=node))
    controller.on(node_pb2.UpdateNodeRequest, node_pb2.UpdateNodeResponse(receipt=RECEIPT))
    document = {"name": "n1", "spec": {"tags": None}, "desiredState": {"constraints": {"minBatteryPct": 30}}}
    await ctl("apply", "-f", write_documents(tmp_path, {"node": document}), "--server", await serve(controller))
    (request,) = controller.requests(node_pb2.UpdateNodeRequest)
    assert request.update_mask.paths == ["desired_state.constraints.min_battery_pct", "spec.tags"]
    assert request.node.desired_state.constraints == node_pb2.Constraints(min_battery_pct=30, requires_online=True)
    assert not request.node.spec.tags


def test_an_older_supply_policy_file_keeps_published_pin_rotations(tmp_path: Path) -> None:
    write_documents(tmp_path, {"supplyPolicy": {"name": "a1", "spec": {"pinRotations": ["YQ=="]}}})
    _, (declaration,) = read_declarations([tmp_path])
    current = artifact_pb2.SupplyPolicy(spec={"closed": True, "pin_rotations": [b"a", b"b"]})
    assert declaration.apply_to(current).spec == artifact_pb2.SupplyPolicySpec(pin_rotations=[b"a", b"b"])


async def test_applying_the_output_of_get_changes_nothing(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    node = node_pb2.Node(
        name="nodes/n1",
        id="n1",
        domain="a1",
        etag="e1",
        desired_state={"components": app(configuration={"a": 1})},
        actual_state={"components": running_app("1.0")},
    )
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=node))
    controller.on(node_pb2.ListNodesRequest, node_pb2.ListNodesResponse())
    address = await serve(controller)
    for format in ("json", "yaml"):
        printed = await ctl("get", "node", "n1", "-o", format, "--server", address)
        (tmp_path / f"n1.{format}").write_text(printed.out)
        result = await ctl("diff", "-f", str(tmp_path / f"n1.{format}"), "--server", address)
        assert (result.exit_code, result.out) == (ExitCode.OK, ""), result.err


async def test_rejected_resource_does_not_block_the_others(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    controller.on(policy_pb2.GetPolicyRequest, policy("p1"), policy("p2"))
    changed_meanwhile = ErrorReply(grpc.StatusCode.ABORTED, "changed meanwhile", "ETAG_MISMATCH")
    controller.on(policy_pb2.UpdatePolicyRequest, changed_meanwhile, UPDATED)
    fleet = write_documents(tmp_path, policy_document("p1", version="v1"), policy_document("p2", version="v1"))
    result = await ctl("apply", "-f", fleet, "--server", await serve(controller))
    assert result.exit_code == ExitCode.FAILED
    sent = controller.requests(policy_pb2.UpdatePolicyRequest)
    assert [request.policy.etag for request in sent] == ["etag of p1", "etag of p2"]
    assert "1 change applied" in result.err
    assert "not applied: change policy a1/p1\nerror: ABORTED: changed meanwhile" in result.err
    assert "1 of 2 changes could not be applied" in result.err


async def test_unknown_outcome_is_not_reported_as_unapplied(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    controller.on(policy_pb2.GetPolicyRequest, policy("p1"))
    controller.on(policy_pb2.UpdatePolicyRequest, ErrorReply(grpc.StatusCode.INTERNAL))
    fleet = write_documents(tmp_path, policy_document("p1", version="v1"))
    result = await ctl("apply", "-f", fleet, "--server", await serve(controller))
    assert "outcome unknown: change policy a1/p1" in result.err
    assert "1 of 1 change may not have been applied" in result.err


async def test_domains_are_created_under_their_parents_and_before_their_resources(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    for kind, module in (("Domain", domain_pb2), ("Node", node_pb2), ("Policy", policy_pb2)):
        controller.on(getattr(module, f"Get{kind}Request"), NOT_FOUND)
        reply = getattr(module, f"Create{kind}Response")(receipt=RECEIPT)
        controller.on(getattr(module, f"Create{kind}Request"), reply)
    fleet = write_documents(
        tmp_path,
        {"node": {"name": "n1", "domain": "a1", "desiredState": {"constraints": {"requiresOnline": True}}}},
        policy_document(),
        {"domain": {"name": "a1", "spec": {"parent": "region"}}},
        {"domain": {"name": "region", "spec": {"parent": "global"}}},
        {"owner": "team"},
    )
    result = await ctl("apply", "-f", fleet, "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK, result.err
    requests = [call.request for call in controller.calls if call.method.startswith("Create")]
    labels = {OWNER_LABEL: "team"}
    for request in requests:
        request.request_id = ""
    assert requests == [
        domain_pb2.CreateDomainRequest(domain_id="region", spec={"parent": "global", "labels": labels}),
        domain_pb2.CreateDomainRequest(domain_id="a1", spec={"parent": "region", "labels": labels}),
        policy_pb2.CreatePolicyRequest(domain="a1", policy_id="base", spec={"labels": labels}),
        node_pb2.CreateNodeRequest(
            domain="a1", node_id="n1", spec={"labels": labels}, desired_state={"constraints": {"requires_online": True}}
        ),
    ]


async def test_resources_of_another_owner_are_changed_only_on_request(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    present = policy(version="v1", labels={OWNER_LABEL: "core", "a": "b"})
    controller.on(policy_pb2.GetPolicyRequest, present)
    controller.on(policy_pb2.UpdatePolicyRequest, UPDATED)
    controller.on(rollout_pb2.GetRolloutRequest, rollout_pb2.GetRolloutResponse(rollout={"complete": True}))
    address = await serve(controller)
    unchanged = write_documents(tmp_path, policy_document(version="v1", labels={"a": "b"}))
    assert (await ctl("diff", "-f", unchanged, "--server", address)).exit_code == ExitCode.OK
    fleet = write_documents(tmp_path, policy_document(version="v1", labels={"a": "b"}), {"owner": "edge"})
    rejection = await ctl("apply", "-f", fleet, "--server", address)
    assert rejection.exit_code == ExitCode.FAILED
    assert "fleet.yaml, document 1: the resource is owned by core" in rejection.err
    assert not controller.requests(policy_pb2.UpdatePolicyRequest)
    taken = await ctl("apply", "-f", fleet, "--take-over", "--server", address)
    assert taken.exit_code == ExitCode.OK, taken.err
    (request,) = controller.requests(policy_pb2.UpdatePolicyRequest)
    assert request.policy.spec.labels == {OWNER_LABEL: "edge", "a": "b"}


async def test_files_without_an_owner_prune_nothing(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    address = await serve(controller)
    result = await ctl("apply", "--prune", "-f", write_documents(tmp_path, policy_document()), "--server", address)
    assert result.exit_code == ExitCode.USAGE
    assert "requires the files to declare an owner" in result.err


async def test_a_controller_without_dry_runs_validates_policies_and_prunes_no_node(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    controller.on(policy_pb2.GetPolicyRequest, policy())
    invalid = ErrorReply(grpc.StatusCode.INVALID_ARGUMENT, "spec.version is too long")
    controller.on(policy_pb2.PreviewPolicyRequest, invalid, policy_pb2.PreviewPolicyResponse())
    controller.on(policy_pb2.UpdatePolicyRequest, UPDATED)
    for module, kinds in (
        (access_pb2, "RoleBindings"),
        (artifact_pb2, "Artifacts"),
        (domain_pb2, "Domains"),
        (graph_pb2, "Relationships"),
        (policy_pb2, "Policies"),
    ):
        controller.on(getattr(module, f"List{kinds}Request"), getattr(module, f"List{kinds}Response")())
    node = node_pb2.Node(name="nodes/n1", id="n1", spec={"labels": {OWNER_LABEL: "team"}})
    controller.on(node_pb2.ListNodesRequest, node_pb2.ListNodesResponse(nodes=[node]))
    fleet = write_documents(tmp_path, policy_document(version="v1"), {"owner": "team"})
    command = ("apply", "--prune", "-f", fleet, "--server", await serve(controller))

    rejection, result = await ctl(*command), await ctl(*command)

    assert (rejection.exit_code, result.exit_code) == (ExitCode.USAGE, ExitCode.FAILED)
    assert "policy a1/base is invalid: spec.version is too long" in rejection.err
    assert "too old for a dry run" in result.err
    assert "1 change applied" in result.err
    assert "not applied: delete node n1\nerror: the node may be enrolled" in result.err


async def test_a_node_in_another_domain_is_not_moved(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    node = node_pb2.Node(name="nodes/n1", id="n1", domain="a2")
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=node))
    fleet = write_documents(tmp_path, {"node": {"name": "n1", "domain": "a1"}})
    address = await serve(controller)
    shown = await ctl("diff", "-f", fleet, "--server", address)
    assert shown.exit_code == ExitCode.FAILED
    assert "is in domain a2, but the file specifies a1" in shown.out
    printed = await ctl("diff", "-f", fleet, "-o", "json", "--server", address)
    (change,) = json.loads(printed.out)["changes"]
    assert (change["action"], change["resource"]) == ("change", "node n1")
    assert change["fields"] == {"domain": {"before": "a2", "after": "a1"}}
    assert "is in domain a2, but the file specifies a1" in change["blocker"]
    result = await ctl("apply", "-f", fleet, "--server", address)
    assert result.exit_code == ExitCode.FAILED
    assert "souverixctl set placement n1 --domain a1" in result.err


async def test_terminal_prompts_before_the_first_change(
    serve: Serve, controller: ScriptedController, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    controller.on(policy_pb2.GetPolicyRequest, policy())
    controller.on(policy_pb2.UpdatePolicyRequest, UPDATED)
    address = await serve(controller)
    fleet = write_documents(tmp_path, policy_document(version="v1"))
    for answer, options, code, count in (
        ("n\n", (), ExitCode.INTERRUPTED, 0),
        ("y\n", (), ExitCode.OK, 1),
        ("", ("--yes",), ExitCode.OK, 2),
    ):
        terminal = io.StringIO(answer)
        monkeypatch.setattr(terminal, "isatty", lambda: True, raising=False)
        monkeypatch.setattr(sys, "stdin", terminal)
        result = await ctl("apply", "-f", fleet, *options, "--server", address)
        assert result.exit_code == code, result.err
        assert len(controller.requests(policy_pb2.UpdatePolicyRequest)) == count


ZONE = {"level": "AUTHORITY_LEVEL_LOCAL", "autonomy": {}, "sync": {}}


@pytest.mark.parametrize(
    ("parent", "settings", "field", "cause", "next_step"),
    [
        ("global", ZONE, "spec: {parent: b}", "does not move a domain", "federation move a --new-parent b --as"),
        ("global", None, "spec: {parent: b}", "does not move a domain", "declare a new domain"),
        ("global", ZONE, "controller: null", "does not remove a controller", "federation retire a"),
        ("global", ZONE, "controller: {level: AUTHORITY_LEVEL_REGIONAL}", "is LOCAL", "federation retire a"),
        ("global", None, "controller: {}", "only at creation", "create token global --child a"),
        ("", None, "controller: {}", "the root domain has no controller settings", "remove the block"),
    ],
)
async def test_a_domains_place_and_controller_are_set_only_at_creation(
    serve: Serve,
    controller: ScriptedController,
    tmp_path: Path,
    parent: str,
    settings: dict[str, object] | None,
    field: str,
    cause: str,
    next_step: str,
) -> None:
    domain = domain_pb2.Domain(name="domains/a", id="a", parent=parent, spec={"parent": parent}, controller=settings)
    controller.on(domain_pb2.GetDomainRequest, domain_pb2.GetDomainResponse(domain=domain))
    (tmp_path / "a.yaml").write_text(f"domain:\n  name: a\n  {field}\n")
    result = await ctl("apply", "-f", str(tmp_path), "--take-over", "--server", await serve(controller))
    assert result.exit_code == ExitCode.FAILED
    assert all(text in result.err for text in ("a.yaml:3, document 1: ", cause, next_step)), result.err
    assert {call.method for call in controller.calls} == {"GetDomain"}


@pytest.mark.parametrize(
    ("text", "line", "cause"),
    [
        ("domain:\n  name: a\n  authority: {}", 3, "authority cannot be applied"),
        ("owner: a\n---\n# Note\ndomain:\n  name: a\n  controller:\n    key: 1", 7, "unknown field controller.key"),
        ("domain:\n  name: a\n  controller:\n    autonomy:", 4, "controller.autonomy cannot be cleared"),
        ("domain:\n  name: a\n  controller: []", 3, "controller must be a mapping"),
        ("domain:\n  name: a\n  controller:\n    autonomy: ''", 4, "controller.autonomy must be a mapping"),
        ("domain:\n  name: a\nauthority: {}", 3, "does not declare exactly one resource"),
        ("node:\n  spec:\n    tags:\n      - a\n      - 1", 5, "must be a string"),
        ("node:\n  spec:\n    labels:\n      a.b: 1", 4, "must be a string"),
        ('{\n\t"node": {\n\t\t"sepc": {}\n\t}\n}', 3, "unknown field sepc"),
    ],
)
def test_a_field_that_cannot_be_applied_is_an_error_with_its_line(
    tmp_path: Path, text: str, line: int, cause: str
) -> None:
    (tmp_path / "bad.yaml").write_text(text)
    with pytest.raises(BadInput, match=f"bad.yaml:{line}, document .*{cause}"):
        read_declarations([tmp_path])


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("policy: {name: a1/base, spec: {versoin: 1}}", "document 1: policy: unknown field spec.versoin"),
        ("owner: a\n---\nnode: {name: a/b/c}", "document 2: node.name: 'a/b/c' is"),
        ("policies: []", "document 1: the document does not declare exactly one resource .*keys: policies"),
        ("- 1", "document 1: the document is not a mapping"),
        ("owner: [a]", "document 1: owner must be a non-empty string"),
        ("owner: a\n---\nowner: b", r"multiple owners: a \(.*document 1\), b \(.*document 2\)"),
        ("node: {name: n1}\n---\nnode: {name: nodes/n1}", "document 2: nodes/n1 is already declared in .*1"),
        (
            "node: {name: n1, desiredState: {configuration: {key: !secret x}}}",
            "document 1: node.desiredState.configuration.key is a plaintext secret",
        ),
        (
            "domain: {name: a, spec: {parent: b}}\n---\ndomain: {name: b, spec: {parent: a}}",
            "contains a cycle: domains/[ab] .* domains/[ab] ",
        ),
        ("owner: a", "contains no resources"),
    ],
)
def test_error_identifies_file_document_and_field(tmp_path: Path, text: str, cause: str) -> None:
    (tmp_path / ".github").mkdir()
    (tmp_path / ".github" / "ci.yaml").write_text("on: push")
    (tmp_path / "bad.yaml").write_text(text)
    with pytest.raises(BadInput, match=cause) as exc_info:
        read_declarations([tmp_path])
    assert str(tmp_path) in exc_info.value.message
