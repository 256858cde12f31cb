"""IDs, tags, labels and versions mean what they appear to mean, or are rejected. Stored values keep their effect."""

from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.rpc.admission import value_checks
from souverix.cli.exit_codes import ExitCode
from souverix.v1 import command_pb2, node_pb2, policy_pb2
from tests.fleet.console import console_page
from tests.fleet.fleet import Fleet
from tests.fleet.sites import Sites


def as_first_release(patch: pytest.MonkeyPatch) -> None:
    """Makes controllers accept any value, as release 0.1.0 does."""
    patch.setattr(value_checks, "_iter_invalid_values", lambda _: ())


def test_a_filter_that_would_exclude_nothing_is_rejected(fleet: Fleet) -> None:
    """`get nodes -o name` prints `nodes/n1`, and commands accept that form as an argument."""
    root = fleet.root
    for name in ("n1", "n2", "n3"):
        root.ctl("create node", name)

    for command in (
        "command ping --domain global --filter 'id != nodes/n1'",
        "command ping --domain global --filter 'id != n1,n2'",
        "label nodes --domain global --filter 'id != nodes/n1' a=1 --yes",
        "get attention --filter 'id != nodes/n1'",
        "create job global/j --action 'restart sip' --filter 'id != nodes/n1' --yes",
        "create policy global/p --version sip=1 --wave 'id != nodes/n1' --yes",
    ):
        assert "is not a valid ID: must be 1 to 63 lowercase" in root.ctl(command, code=ExitCode.USAGE).err

    assert not root.api.ListCommands(command_pb2.ListCommandsRequest()).commands


def test_an_invalid_value_is_rejected_with_its_rule(fleet: Fleet, tmp_path: Path) -> None:
    root, file = fleet.root, tmp_path / "fleet.yaml"
    root.ctl("create node n1")
    file.write_text("node: {name: nodes/GW_1, domain: global}")

    for command, message in {
        "create node n2 --tag radio,lab": "spec.tags[0] is invalid: 'radio,lab' is not a valid tag: must be",
        "create token --tag radio,lab": "spec.node_spec.tags[0] is invalid",
        "create policy global/p --node-tag 'edge-*' --version sip=1 --yes": "not a valid tag",
        "set domain global --tag radio,lab": "not a valid tag",
        "get nodes --tag radio,lab": "not a valid tag",
        "label node n1 a=1,b=2": "'1,b=2' is not a valid label value",
        "label node n1 'site=oslo\r'": "not a valid label value",
        "set desired-state n1 --version sip=1.0,web=2.0": "desired_state.components.sip.target_version is invalid",
        f"diff -f {file}": "an ID is 1 to 63 lowercase",
    }.items():
        assert message in root.ctl(command, code=ExitCode.USAGE).err

    assert "not a valid tag" in console_page(fleet, "/do/edit-node?name=nodes/n1", {"tag": "radio,lab"}).text


def test_values_from_an_earlier_release_keep_their_effect_and_can_be_removed(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    with monkeypatch.context() as patch:
        as_first_release(patch)
        zone.ctl("create node n1 --domain zone --tag radio,lab --label a=1,b=2 --label 'c,d=e\r'")
        root.ctl("create policy global/p --node-tag radio,lab --version sip=1.* --yes")
    fleet.advance(seconds=5)

    root.ctl("label node n1 site=oslo")
    root.ctl("set node n1 --tag radio,lab --tag new")
    root.ctl("set policy global/p --priority 5 --yes")
    root.ctl("create node n2 --tag radio,lab", code=ExitCode.USAGE)
    fleet.advance(seconds=5)
    for controller in (root, zone):
        assert controller.node_ids('tags:"radio,lab" policies:p labels.a = "1,b=2"') == ["n1"]

    root.ctl("label node n1 a- c,d-")
    root.ctl("set node n1 --tag new")
    root.ctl("set policy global/p --node-tag new --version sip=1.0 --yes")
    spec = root.node("n1").spec
    assert (spec.tags, dict(spec.labels)) == (["new"], {"site": "oslo"})


def test_a_stored_filter_selects_the_same_nodes_as_in_an_earlier_release(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`id = nodes/n1` matches no node, so the condition holds for both nodes."""
    first, second = sites.add_node("n1"), sites.add_node("n2")
    strategy: dict[str, Any] = {"condition": "id != nodes/n1", "soakTime": "10s"}
    with monkeypatch.context() as patch:
        as_first_release(patch)
        sites.start(strategy)

    sites.push("2.0", strategy)

    sites.wait_until(lambda: (first.version, second.version) == ("2.0", "2.0"))
    sites.push("2.0", {"soakTime": "10s"})


def test_the_console_of_the_first_release_can_look_up_any_search_term(fleet: Fleet) -> None:
    request = node_pb2.ListNodesRequest(filter='id = "site=oslo"', page_size=1)

    assert not fleet.root.api.ListNodes(request, metadata=[("souverix-client", "console")]).nodes


def test_a_stored_value_of_one_node_does_not_hide_an_invalid_value_of_the_next(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with monkeypatch.context() as patch:
        as_first_release(patch)
        fleet.root.ctl("create node n1 --tag radio,lab")
    file = tmp_path / "fleet.yaml"
    file.write_text("node: {name: n1, spec: {tags: ['radio,lab', new]}}\n---\nnode: {name: n2, spec: {tags: ['a,b']}}")

    assert "node n2 is invalid" in fleet.root.ctl("diff -f", file, code=ExitCode.USAGE).err


def test_a_preview_rejects_the_values_that_its_write_would(fleet: Fleet) -> None:
    api, name = fleet.root.api, "domains/global/policies/p"
    fleet.root.ctl("create node n1")
    with pytest.MonkeyPatch.context() as patch:
        as_first_release(patch)
        fleet.root.ctl("create policy global/p --node-tag radio,lab --version sip=1 --yes")

    def preview_policy(spec: Any) -> None:
        api.PreviewPolicy(policy_pb2.PreviewPolicyRequest(name=name, spec=spec))

    def preview_after(spec: Any) -> None:
        edits = [{"name": name, "spec": spec}]
        api.PreviewPolicy(policy_pb2.PreviewPolicyRequest(name=f"{name}2", spec={}, preceding=edits))

    def preview_node(spec: Any) -> None:
        api.PreviewNode(policy_pb2.PreviewNodeRequest(name="nodes/n1", policies=[{"name": name, "spec": spec}]))

    for preview in (preview_policy, preview_after, preview_node):
        preview({"tags": ["radio,lab"], "components": {"sip": {"target_version": "2"}}})
        with pytest.raises(grpc.RpcError, match=r"spec.components.sip.target_version is invalid: '>=2' is not a valid"):
            preview({"tags": ["radio,lab"], "components": {"sip": {"target_version": ">=2"}}})
    with pytest.raises(grpc.RpcError, match=r"spec.tags.0. is invalid"):
        api.PreviewNode(policy_pb2.PreviewNodeRequest(name="nodes/n1", spec={"tags": ["radio,lab"]}))
