"""Requests and output of the node, domain, desired state and observation commands."""

import io
import json
from collections.abc import Iterator
from pathlib import Path

import click
import grpc
import pytest
from google.protobuf.json_format import MessageToDict

from souverix.cli import requests
from souverix.cli.exit_codes import ExitCode
from souverix.cli.output.times import format_time
from souverix.cli.program import program
from souverix.cli.session import Verb
from souverix.v1 import domain_pb2, history_pb2, node_pb2
from souverix.v1.receipt_pb2 import WriteReceipt
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, ScriptedController, ctl, load_verbs

RECEIPT = WriteReceipt(domain="a1", controller="a1-control", durable_at=["a1", "global"])
NODE = node_pb2.Node(name="nodes/n1", id="n1", domain="a1", etag="e2")


async def test_pages_are_joined_and_filters_are_sent(serve: Serve, controller: ScriptedController) -> None:
    controller.on(
        node_pb2.ListNodesRequest,
        node_pb2.ListNodesResponse(nodes=[node_pb2.Node(id="n1")], next_page_token="t1"),
        node_pb2.ListNodesResponse(nodes=[node_pb2.Node(id="n2")]),
    )
    result = await ctl(
        "get", "nodes", "--domain", "a", "--subtree", "--filter", "mode = LIVE",
        "-o", "json", "--server", await serve(controller),
    )  # fmt: skip
    assert [node["id"] for node in json.loads(result.out)["nodes"]] == ["n1", "n2"]
    assert "nextPageToken" not in json.loads(result.out)
    first, second = controller.requests(node_pb2.ListNodesRequest)
    assert (first.page_token, second.page_token) == ("", "t1")
    assert (first.domain, first.include_subtree, first.filter) == ("a", True, "mode = LIVE")


async def test_limit_truncates_the_list_and_indicates_more_results(
    serve: Serve, controller: ScriptedController
) -> None:
    reply = node_pb2.ListNodesResponse(nodes=[node_pb2.Node(id="n1")], next_page_token="t1")
    controller.on(node_pb2.ListNodesRequest, reply)
    address = await serve(controller)
    result = await ctl("get", "nodes", "--limit", "1", "-o", "json", "--server", address)
    assert json.loads(result.out)["nextPageToken"] == "t1"
    assert "set --limit to 0 to show all" in result.err
    assert controller.calls[0].request.page_size == 1


async def test_repeated_page_token_does_not_cause_an_infinite_loop(
    serve: Serve, controller: ScriptedController
) -> None:
    controller.on(node_pb2.ListNodesRequest, node_pb2.ListNodesResponse(next_page_token="t1"))
    result = await ctl("get", "nodes", "--server", await serve(controller))
    assert result.exit_code == ExitCode.FAILED
    assert "same page token twice" in result.err


async def test_flags_override_the_file_when_creating_a_node(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    controller.on(node_pb2.CreateNodeRequest, node_pb2.CreateNodeResponse(node=NODE, receipt=RECEIPT))
    file = tmp_path / "node.yaml"
    file.write_text(
        "id: n1\ndomain: a1\nspec: {kind: NODE_KIND_EDGE, zone: north, labels: {a: '1'}, tags: [x]}\n"
        "desiredState: {components: {app: {targetVersion: 2.1.0}}}\n"
    )
    result = await ctl(
        "create", "node", "-f", str(file), "--zone", "south", "--label", "b=2", "--tag", "lab",
        "--wait-durable", "global", "--server", await serve(controller),
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK, result.err
    assert result.out.startswith("node n1 created in a1")
    assert "durable at a1, global" in result.out
    (sent,) = controller.requests(node_pb2.CreateNodeRequest)
    assert (sent.node_id, sent.domain, sent.durable_at) == ("n1", "a1", "global")
    assert sent.spec.zone == "south"
    assert sent.spec.kind == node_pb2.NODE_KIND_EDGE
    assert list(sent.spec.tags) == ["lab"]
    assert sent.spec.labels["b"] == "2"
    assert sent.desired_state.components["app"].target_version == "2.1.0"


async def test_file_for_another_resource_is_rejected(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    file = tmp_path / "node.json"
    file.write_text(json.dumps({"name": "nodes/other", "spec": {"zone": "west"}}))
    result = await ctl("set", "node", "n1", "-f", str(file), "--server", await serve(controller))
    assert result.exit_code == 2
    assert "describes nodes/other, not nodes/n1" in result.err


async def test_set_node_lists_changed_fields_in_the_update_mask(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse())
    controller.on(node_pb2.UpdateNodeRequest, node_pb2.UpdateNodeResponse(node=NODE, receipt=RECEIPT))
    address = await serve(controller)
    await ctl("set", "node", "n1", "--zone", "north", "--etag", "e1", "--server", address)
    file = tmp_path / "node.json"
    file.write_text(json.dumps({"node": {"id": "n1", "etag": "e9", "spec": {"zone": "west"}}}))
    await ctl("set", "node", "n1", "-f", str(file), "--server", address)
    flags, whole = controller.requests(node_pb2.UpdateNodeRequest)
    assert (flags.node.name, list(flags.update_mask.paths), flags.node.etag) == ("nodes/n1", ["spec.zone"], "e1")
    assert (list(whole.update_mask.paths), whole.node.etag, whole.node.spec.zone) == (["spec"], "e9", "west")
    nothing = await ctl("set", "node", "n1", "--server", address)
    assert nothing.exit_code == ExitCode.USAGE


async def test_a_printed_node_is_set_with_its_desired_state(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    held = node_pb2.Node(name="nodes/n1", id="n1", domain="a1", etag="e1", spec={"zone": "north"})
    held.desired_state.components["app"].target_version = "v1"
    held.lifecycle.state = "active"
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=held))
    controller.on(node_pb2.UpdateNodeRequest, node_pb2.UpdateNodeResponse(node=NODE, receipt=RECEIPT))
    address = await serve(controller)
    printed = await ctl("get", "node", "n1", "-o", "yaml", "--server", address)
    file = tmp_path / "node.yaml"
    file.write_text(printed.out)
    result = await ctl("set", "node", "n1", "-f", str(file), "--server", address)
    assert result.out.startswith("node n1 changed: spec, desired state")
    (sent,) = controller.requests(node_pb2.UpdateNodeRequest)
    assert list(sent.update_mask.paths) == ["spec", "desired_state"]
    assert sent.node == node_pb2.Node(name="nodes/n1", etag="e1", spec=held.spec, desired_state=held.desired_state)


async def test_set_domain_lists_changed_fields_in_the_update_mask(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    held = domain_pb2.Domain(id="a3")
    controller.on(domain_pb2.GetDomainRequest, domain_pb2.GetDomainResponse())
    controller.on(domain_pb2.UpdateDomainRequest, domain_pb2.UpdateDomainResponse(domain=held, receipt=RECEIPT))
    address = await serve(controller)
    result = await ctl(
        "set", "domain", "a3", "--kind", "edge_zone", "--label", "a=1", "--etag", "e1",
        "--request-id", "r1", "--server", address,
    )  # fmt: skip
    assert result.out.startswith("domain a3 changed")
    file = tmp_path / "domain.yaml"
    file.write_text("domain: {id: a3, etag: e9, spec: {displayName: Zone A3}}")
    await ctl("set", "domain", "domains/a3", "-f", str(file), "--server", address)
    flags, whole = controller.requests(domain_pb2.UpdateDomainRequest)
    assert (flags.domain.name, flags.domain.etag, flags.request_id) == ("domains/a3", "e1", "r1")
    assert sorted(flags.update_mask.paths) == ["spec.kind", "spec.labels"]
    assert (flags.domain.spec.kind, flags.domain.spec.labels["a"]) == (domain_pb2.DOMAIN_KIND_EDGE_ZONE, "1")
    assert (whole.domain.name, list(whole.update_mask.paths), whole.domain.etag) == ("domains/a3", ["spec"], "e9")
    assert whole.domain.spec.display_name == "Zone A3"
    both = await ctl("set", "domain", "a3", "--tag", "x", "-f", str(file), "--server", address)
    assert both.exit_code == ExitCode.OK
    changed = controller.requests(domain_pb2.UpdateDomainRequest)[2].domain.spec
    assert (changed.display_name, list(changed.tags)) == ("Zone A3", ["x"])
    await ctl(
        "set", "domain", "a3", "--drift-correction", "correct", "--quarantine-drift-score", "0",
        "--quarantine-failed-after", "30m", "--server", address,
    )  # fmt: skip
    rules = controller.requests(domain_pb2.UpdateDomainRequest)[3]
    assert sorted(rules.update_mask.paths) == [
        "spec.drift_correction",
        "spec.quarantine.drift_score",
        "spec.quarantine.failed_after",
    ]
    assert rules.domain.spec.drift_correction == domain_pb2.DRIFT_CORRECTION_CORRECT
    assert rules.domain.spec.quarantine.failed_after.seconds == 1800


async def test_domain_windows_freezes_and_requirements_are_set_and_removed(
    serve: Serve, controller: ScriptedController
) -> None:
    changed = domain_pb2.UpdateDomainResponse(domain=domain_pb2.Domain(id="a3"), receipt=RECEIPT)
    controller.on(domain_pb2.GetDomainRequest, domain_pb2.GetDomainResponse())
    controller.on(domain_pb2.UpdateDomainRequest, changed)
    address = await serve(controller)
    holidays = "2026-12-20/2027-01-02T06:00+01:00 +local-emergencies winter holidays"
    await ctl(
        "set", "domain", "a3", "--maintenance-window", "Sun 02:00-04:00", "--freeze", holidays,
        "--requires-approval", "--server", address,
    )  # fmt: skip
    await ctl(
        "set", "domain", "a3", "--maintenance-window", "", "--freeze", "none", "--no-requires-approval",
        "--server", address,
    )  # fmt: skip
    declared, removed = controller.requests(domain_pb2.UpdateDomainRequest)
    [freeze] = declared.domain.spec.freezes
    assert (format_time(freeze.start_time), format_time(freeze.end_time), freeze.reason) == (
        "2026-12-20T00:00:00Z",
        "2027-01-02T05:00:00Z",
        "winter holidays",
    )
    assert freeze.allows_local_emergencies
    assert [request.domain.spec.requires_approval for request in (declared, removed)] == [True, False]
    for request in (declared, removed):
        paths = ["spec.constraints.maintenance_window", "spec.freezes", "spec.requires_approval"]
        assert list(request.update_mask.paths) == paths
    assert removed.domain.spec.constraints.maintenance_window == ""
    assert not removed.domain.spec.freezes
    misplaced = ("+local-emergency holidays", "holidays +local-emergencies")
    wrongs = ("holidays", "2026-12-20/2027-01-02", "today/tomorrow x")
    for wrong in (*wrongs, *(f"2026-12-20/2027-01-02 {suffix}" for suffix in misplaced)):
        rejection = await ctl("set", "domain", "a3", "--freeze", wrong, "--server", address)
        assert rejection.exit_code == ExitCode.USAGE


async def test_desired_state_update_preserves_other_fields_and_uses_an_etag(
    serve: Serve, controller: ScriptedController
) -> None:
    held = node_pb2.Node(id="n1", etag="e1")
    held.desired_state.constraints.min_battery_pct = 30
    held.desired_state.components["app"].configuration.update({"stir": {"mode": "observe", "level": 3}})
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=held))
    controller.on(node_pb2.UpdateNodeRequest, node_pb2.UpdateNodeResponse(node=NODE, receipt=RECEIPT))
    address = await serve(controller)
    result = await ctl(
        "set", "desired-state", "n1", "--version", "app=2.1.0", "--config", "app:stir.mode=enforce",
        "--requires-online", "--server", address,
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK, result.err
    (sent,) = controller.requests(node_pb2.UpdateNodeRequest)
    assert sorted(sent.update_mask.paths) == ["desired_state.components", "desired_state.constraints.requires_online"]
    assert MessageToDict(sent.node.desired_state) == {
        "components": {"app": {"targetVersion": "2.1.0", "configuration": {"stir": {"mode": "enforce", "level": 3.0}}}},
        "constraints": {"requiresOnline": True},
    }
    assert sent.node.etag == "e1"


async def test_only_the_specified_component_versions_change(serve: Serve, controller: ScriptedController) -> None:
    held = node_pb2.Node(id="n1", etag="e1")
    for name, version in {"agent": "1.4", "firmware": "7", "modem": "3"}.items():
        held.desired_state.components[name].target_version = version
    held.desired_state.components["agent"].configuration.update({"log": "debug"})
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=held))
    controller.on(node_pb2.UpdateNodeRequest, node_pb2.UpdateNodeResponse(node=NODE))
    changes = ("--version", "agent=1.5", "--version", "modem=")
    result = await ctl("set", "desired-state", "n1", *changes, "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK, result.err
    (sent,) = controller.requests(node_pb2.UpdateNodeRequest)
    assert (list(sent.update_mask.paths), sent.node.etag) == (["desired_state.components"], "e1")
    assert MessageToDict(sent.node.desired_state)["components"] == {
        "agent": {"targetVersion": "1.5", "configuration": {"log": "debug"}},
        "firmware": {"targetVersion": "7"},
    }


async def test_document_update_is_retried_after_a_concurrent_write(
    serve: Serve, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "ATTEMPT_INTERVAL_S", 0)
    first, second = node_pb2.Node(id="n1", etag="e1"), node_pb2.Node(id="n1", etag="e2")
    second.desired_state.components["app"].configuration.update({"by": "others"})
    controller.on(node_pb2.GetNodeRequest, *(node_pb2.GetNodeResponse(node=node) for node in (first, second)))
    changed = ErrorReply(grpc.StatusCode.ABORTED, "changed", reason="ETAG_MISMATCH")
    done = node_pb2.UpdateNodeResponse(node=NODE, receipt=RECEIPT)
    controller.on(node_pb2.UpdateNodeRequest, changed, done)
    change = ("set", "desired-state", "n1", "--config", "app:a=1", "--server", await serve(controller))
    result = await ctl(*change)
    assert result.exit_code == ExitCode.OK, result.err
    rejection, made = controller.requests(node_pb2.UpdateNodeRequest)
    assert (rejection.node.etag, made.node.etag) == ("e1", "e2")
    assert MessageToDict(made.node.desired_state.components["app"].configuration) == {"by": "others", "a": 1.0}

    controller.on(node_pb2.UpdateNodeRequest, changed)
    assert (await ctl(*change, "--etag", "e1")).exit_code == ExitCode.CONFLICT
    assert len(controller.requests(node_pb2.UpdateNodeRequest)) == 2 + 1
    assert (await ctl(*change)).exit_code == ExitCode.CONFLICT
    assert len(controller.requests(node_pb2.UpdateNodeRequest)) == 3 + requests.MAX_ATTEMPTS


async def test_a_retried_write_keeps_the_document_from_stdin(
    serve: Serve, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"a: 1")))
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=NODE))
    changed = ErrorReply(grpc.StatusCode.ABORTED, "changed", reason="ETAG_MISMATCH")
    controller.on(node_pb2.UpdateNodeRequest, changed, node_pb2.UpdateNodeResponse(node=NODE))

    await ctl("set", "desired-state", "n1", "--config-file", "app=-", "--server", await serve(controller))

    _, retry = controller.requests(node_pb2.UpdateNodeRequest)
    assert MessageToDict(retry.node.desired_state.components["app"].configuration) == {"a": 1}


async def test_empty_replacement_clears_the_desired_state(serve: Serve, controller: ScriptedController) -> None:
    controller.on(node_pb2.UpdateNodeRequest, node_pb2.UpdateNodeResponse(node=NODE, receipt=RECEIPT))
    address = await serve(controller)
    result = await ctl("set", "desired-state", "n1", "--replace", "--server", address)
    assert result.exit_code == ExitCode.OK, result.err
    (sent,) = controller.requests(node_pb2.UpdateNodeRequest)
    assert list(sent.update_mask.paths) == ["desired_state"]
    assert not sent.node.desired_state.ListFields()


async def test_desired_state_update_without_values_is_rejected(serve: Serve, controller: ScriptedController) -> None:
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=NODE))
    result = await ctl("set", "desired-state", "n1", "--server", await serve(controller))
    assert result.exit_code == ExitCode.USAGE
    assert controller.requests(node_pb2.UpdateNodeRequest) == []


async def test_a_node_is_moved_and_deleted_with_a_reason(serve: Serve, controller: ScriptedController) -> None:
    controller.on(node_pb2.MoveNodeRequest, node_pb2.MoveNodeResponse(node=NODE, receipt=RECEIPT))
    controller.on(node_pb2.DeleteNodeRequest, node_pb2.DeleteNodeResponse(receipt=RECEIPT))
    address = await serve(controller)
    moved = await ctl("set", "placement", "n1", "--domain", "a1", "--reason", "rewired", "--server", address)
    gone = await ctl("delete", "node", "nodes/n1", "--reason", "scrapped", "--server", address)
    assert "moved to a1" in moved.out
    assert gone.exit_code == ExitCode.OK
    assert controller.requests(node_pb2.MoveNodeRequest)[0].reason == "rewired"
    assert controller.requests(node_pb2.DeleteNodeRequest)[0].name == "nodes/n1"


async def test_unconfirmed_and_duplicate_writes_are_reported(serve: Serve, controller: ScriptedController) -> None:
    receipt = WriteReceipt(domain="a1", controller="a1-control", unconfirmed=True, repeated_request=True)
    controller.on(node_pb2.DeleteNodeRequest, node_pb2.DeleteNodeResponse(receipt=receipt))
    result = await ctl("delete", "node", "n1", "--server", await serve(controller))
    assert "autonomously; the write is unconfirmed" in result.err
    assert "was already applied" in result.err


async def test_validate_only_reports_that_nothing_was_written(serve: Serve, controller: ScriptedController) -> None:
    controller.on(node_pb2.DeleteNodeRequest, node_pb2.DeleteNodeResponse())
    result = await ctl("delete", "node", "n1", "--dry-run", "--server", await serve(controller))
    assert "nothing was written" in result.out
    assert controller.requests(node_pb2.DeleteNodeRequest)[0].validate_only


async def test_a_domain_needs_an_id_and_a_parent(serve: Serve, controller: ScriptedController) -> None:
    domain = domain_pb2.Domain(id="a3", etag="e")
    controller.on(domain_pb2.CreateDomainRequest, domain_pb2.CreateDomainResponse(domain=domain, receipt=RECEIPT))
    address = await serve(controller)
    no_parent = await ctl("create", "domain", "a3", "--server", address)
    assert no_parent.exit_code == ExitCode.USAGE
    assert "requires a parent" in no_parent.err
    result = await ctl("create", "domain", "a3", "--parent", "region-a", "--kind", "edge_zone", "--server", address)
    assert result.exit_code == ExitCode.OK
    (sent,) = controller.requests(domain_pb2.CreateDomainRequest)
    assert (sent.spec.parent, sent.spec.kind) == ("region-a", domain_pb2.DOMAIN_KIND_EDGE_ZONE)


@pytest.mark.parametrize(
    ("verb", "name", "kind"),
    [("policy", "nodes/m0", "node"), ("policy", "domains/a1", "domain"), ("node", "domains/a1", "domain")],
)
async def test_resource_name_of_another_kind_is_detected(verb: str, name: str, kind: str) -> None:
    result = await ctl("get", verb, name, "--server", "127.0.0.1:1")
    assert result.exit_code == ExitCode.USAGE
    assert f"'{name}' is the name of a {kind}" in result.err


async def test_observations_are_listed(serve: Serve, controller: ScriptedController) -> None:
    seen = history_pb2.NodeEvent(aspect="inventory", document={"kernel": "Linux"})
    controller.on(node_pb2.ListEventsRequest, node_pb2.ListEventsResponse(events=[{"record": seen}]))
    result = await ctl("get", "observations", "n1", "--server", await serve(controller))
    assert "kernel=Linux" in result.out
    (request,) = controller.requests(node_pb2.ListEventsRequest)
    assert "inventory" in request.aspects


async def test_durability_timeout_exits_with_code_7(serve: Serve, controller: ScriptedController) -> None:
    late = WriteReceipt(domain="a1", controller="a1-control", durable_at=["a1"])
    controller.on(node_pb2.UpdateNodeRequest, node_pb2.UpdateNodeResponse(node=NODE, receipt=late))
    write = ("set", "node", "n1", "--zone", "north", "--server", await serve(controller))
    waited = await ctl(*write, "--wait-durable", "global")
    assert waited.exit_code == ExitCode.TIMEOUT
    assert waited.out.startswith("node n1 changed")
    assert "known to be durable at global; it is durable at: a1" in waited.err
    (sent,) = controller.requests(node_pb2.UpdateNodeRequest)
    assert f"--request-id {sent.request_id}" in waited.err
    as_json = await ctl(*write, "--wait-durable", "global", "-o", "json")
    assert (as_json.exit_code, json.loads(as_json.out)["node"]["id"]) == (ExitCode.TIMEOUT, "n1")
    assert (await ctl(*write, "--wait-durable", "a1")).exit_code == ExitCode.OK
    assert (await ctl(*write)).exit_code == ExitCode.OK


async def test_validate_only_does_not_wait_for_durability(serve: Serve, controller: ScriptedController) -> None:
    controller.on(node_pb2.UpdateNodeRequest, node_pb2.UpdateNodeResponse(receipt=WriteReceipt()))
    result = await ctl(
        "set", "node", "n1", "--zone", "north", "--wait-durable", "global", "--dry-run",
        "--server", await serve(controller),
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK, result.err


def test_every_verb_that_waits_for_durability_reports_a_timeout() -> None:
    def verbs(group: click.Group) -> Iterator[click.Command]:
        for command in load_verbs(group).values():
            if isinstance(command, click.Group):
                yield from verbs(command)
            else:
                yield command

    waiting = [verb for verb in verbs(program) if "durable_at" in {param.name for param in verb.params}]
    assert len(waiting) > 20
    assert all(isinstance(verb, Verb) for verb in waiting)
