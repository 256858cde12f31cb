"""Features common to all lists: output formats, label selectors, watches and name completion."""

import csv
import json

import grpc
import pytest

from souverix.cli import verbs
from souverix.cli.exit_codes import ExitCode
from souverix.cli.selectors import parse_selector
from souverix.client.errors import BadInput
from souverix.v1 import node_pb2, policy_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import Answer, ErrorReply, ScriptedController, completions, ctl, load_verbs

END = ErrorReply(grpc.StatusCode.PERMISSION_DENIED, "enough")
LABELS = {"a": {"site": "harbour", "tier": "edge"}, "b": {"site": "hill"}, "c": {}, "d": {"site": ""}}
SELECTIONS = {
    "site=harbour": "a",
    "site == harbour": "a",
    "site!=harbour": "bcd",
    "site=": "d",
    "site in (harbour, hill)": "ab",
    "site notin (harbour,hill)": "cd",
    "site": "abd",
    "!site": "c",
    "site in (harbour,hill), !tier": "b",
}


def policy(id: str, **labels: str) -> policy_pb2.Policy:
    spec = policy_pb2.PolicySpec(labels=labels)
    return policy_pb2.Policy(name=f"domains/z/policies/{id}", domain="z", id=id, spec=spec)


@pytest.fixture
async def address(serve: Serve, controller: ScriptedController) -> str:
    policies = [policy(id, **labels) for id, labels in LABELS.items()]
    controller.on(policy_pb2.ListPoliciesRequest, policy_pb2.ListPoliciesResponse(policies=policies))
    nodes = [node_pb2.Node(name=f"nodes/{id}", id=id) for id in ("edge-7", "edge-8")]
    controller.on(node_pb2.ListNodesRequest, node_pb2.ListNodesResponse(nodes=nodes))
    reply = policy_pb2.WatchPoliciesResponse
    changes: list[Answer] = [
        reply(changed=policy("a", site="harbour")),
        reply(changed=policy("b", site="hill")),
        reply(bookmark=True),
        reply(changed=policy("b", site="harbour")),
        reply(changed=policy("a", site="hill")),
        reply(deleted="domains/z/policies/c"),
        END,
    ]
    controller.on(policy_pb2.WatchPoliciesRequest, changes)
    return await serve(controller)


@pytest.mark.parametrize(("text", "selected"), SELECTIONS.items())
def test_selectors_have_kubectl_semantics(text: str, selected: str) -> None:
    selector = parse_selector(text)
    assert "".join(id for id, labels in LABELS.items() if selector.matches(labels)) == selected


@pytest.mark.parametrize(
    "text", ["", " ", ",", "a,", "=b", "a b", "a in ()", "a in (b", "!a=b", "a=b=c", "a=*", 'a="b"', "a>1"]
)
def test_invalid_or_empty_selector_is_rejected(text: str) -> None:
    with pytest.raises(BadInput, match="invalid label selector"):
        parse_selector(text)


async def test_limit_applies_after_the_selector(address: str) -> None:
    result = await ctl("get", "policies", "-l", "!tier", "--limit", "2", "-o", "name", "--server", address)
    assert result.out.split() == ["domains/z/policies/b", "domains/z/policies/c"]
    assert "only the first 2" in result.err
    result = await ctl("get", "policies", "-l", "tier", "-o", "json", "--server", address)
    assert [policy["id"] for policy in json.loads(result.out)["policies"]] == ["a"]


async def test_node_selectors_are_evaluated_server_side(address: str, controller: ScriptedController) -> None:
    selection = ("--filter", "mode = LIVE OR unknown", "-l", "site=harbour")
    result = await ctl("get", "nodes", *selection, "-o", "name", "--server", address)
    assert result.out.split() == ["nodes/edge-7", "nodes/edge-8"]
    (request,) = controller.requests(node_pb2.ListNodesRequest)
    assert request.filter == 'mode = LIVE OR unknown AND (labels."site" = "harbour")'


async def test_wide_and_csv_add_the_labels(address: str) -> None:
    plain, wide, as_csv = [
        await ctl("-o", format, "get", "policies", "--server", address) for format in ("table", "wide", "csv")
    ]
    assert "site=harbour" not in plain.out
    assert "site=harbour,tier=edge" in wide.out
    first = next(csv.DictReader(as_csv.out.splitlines()))
    assert (first["POLICY"], first["LABELS"], first["COMPONENTS"]) == ("z/a", "site=harbour,tier=edge", "")


async def test_watch_shows_resources_entering_and_leaving_the_selection(address: str) -> None:
    result = await ctl("get", "policies", "-w", "-l", "site=harbour", "--server", address)
    assert [line.split()[:2] for line in result.out.splitlines()] == [
        ["EVENT", "POLICY"],
        ["existing", "z/a"],
        ["changed", "z/b"],
        ["removed", "z/a"],
    ]
    result = await ctl("get", "policies", "-w", "-l", "site=harbour", "-o", "json", "--server", address)
    assert json.loads(result.out.splitlines()[-1]) == {"deleted": "domains/z/policies/a"}


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("get", "revocations", "-l", "a=b"), "no labels"),
        (("get", "revocations", "-w"), "cannot be watched"),
        (("get", "nodes", "-w", "--order-by", "id"), "--order-by and --watch cannot be combined"),
        (("delete", "node", "edge-7", "-o", "csv"), "does not support -o csv"),
    ],
)
async def test_unsupported_option_is_rejected_before_any_request(
    address: str, controller: ScriptedController, arguments: tuple[str, ...], reason: str
) -> None:
    result = await ctl(*arguments, "--server", address)
    assert (result.exit_code, controller.calls) == (ExitCode.USAGE, [])
    assert reason in result.err


async def test_names_are_completed(address: str, controller: ScriptedController) -> None:
    assert await completions(f"describe policy --server {address}", "z/a") == ["z/a"]
    assert await completions(f"--server {address} delete node", "edge") == ["edge-7", "edge-8"]
    assert controller.requests(node_pb2.ListNodesRequest)[0].filter == 'id = "edge*"'
    assert await completions(f"get commands --server {address} --node", "edge-7") == ["edge-7"]


def test_every_get_supports_formats_and_accepts_or_explains_selector_and_watch() -> None:
    downloads = {"blob", "files", "join-command", "verification-summary"}
    nameless = {*downloads, "events", "move", "observations", "rotation"}
    for kind, command in load_verbs(verbs.get).items():
        flags = {flag: parameter for parameter in command.params for flag in parameter.opts}
        assert {"-l", "-w"} <= flags.keys(), kind
        formats = getattr(flags["-o"].type, "choices", ())
        assert ("csv" in formats, "name" in formats) == (kind not in downloads, kind not in nameless), kind
