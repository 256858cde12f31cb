"""Requests and output for node details and filtered node lists."""

import json
import re
import time

import grpc
import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import drift_pb2, history_pb2, node_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, ScriptedController, ctl


@pytest.fixture
def controller_with_node(controller: ScriptedController) -> ScriptedController:
    """A controller that knows one node, with two events."""
    twin = node_pb2.Node(id="n1", name="nodes/n1", domain="edge-a1")
    twin.effective_desired_state.desired_state.components["app"].target_version = "1.4.7"
    twin.effective_desired_state.decided_by["components.app.target_version"] = "domains/global/policies/base"
    twin.effective_desired_state.desired_state.components["agent"].target_version = "0.3"
    twin.actual_state.components.add(name="app", version="1.4.6")
    twin.drift.state = drift_pb2.DRIFT_STATE_DRIFTING
    twin.drift.version_drifts.add(component="app", desired="1.4.7", actual="1.4.6", impact="missing_security_patch")
    twin.drift.component_drifts.add(field="components.agent.configuration", desired="sha256:1")
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=twin))
    event = history_pb2.NodeEvent(
        aspect="actual_state",
        principal="node:n1",
        controller="edge-a1-control",
        status=history_pb2.EVENT_STATUS_SUPERSEDED,
        unconfirmed=True,
    )
    event.document["reported_version"] = "1.4.6"
    controller.on(
        node_pb2.ListEventsRequest, node_pb2.ListEventsResponse(events=[{"record": event}], next_page_token="more")
    )
    return controller


async def test_node_shows_desired_state_actual_state_and_timeline(
    serve: Serve, controller_with_node: ScriptedController
) -> None:
    address = await serve(controller_with_node)
    result = await ctl("describe", "node", "n1", "--server", address)
    for shown in (
        "1.4.7 by domains/global/policies/base", "1.4.6", "differs", "missing_security_patch",
        "agent version", "components.agent.configuration",
        "superseded, unconfirmed", "reported_version=1.4.6", "edge-a1-control",
    ):  # fmt: skip
        assert shown in result.out
    assert "a larger --events" in result.err
    document = json.loads((await ctl("describe", "node", "n1", "-o", "json", "--server", address)).out)
    assert document["node"]["id"] == "n1"
    assert document["events"][0]["record"]["aspect"] == "actual_state"


async def test_components_are_shown_with_their_health_and_last_update(
    serve: Serve, controller: ScriptedController
) -> None:
    twin = node_pb2.Node(name="nodes/n1", id="n1")
    gateway = twin.actual_state.components.add(
        name="gateway", version="2.0.0", health=node_pb2.RUNTIME_HEALTH_DEGRADED, health_reason="disk almost full"
    )
    failed = gateway.updates.add(version="2.0.1", state=node_pb2.UPDATE_STATE_ROLLED_BACK, reason="port 5060 is closed")
    failed.update_time.FromSeconds(int(time.time()) - 300)
    gateway.updates.add(version="2.0.0", state=node_pb2.UPDATE_STATE_SUCCEEDED)
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=twin))
    controller.on(node_pb2.ListEventsRequest, node_pb2.ListEventsResponse())
    address = await serve(controller)
    whole = await ctl("describe", "node", "n1", "-o", "wide", "--server", address)
    row = r"gateway +2\.0\.0 +DEGRADED +disk almost full +2\.0\.1 ROLLED_BACK 5m ago: port 5060 is closed"
    assert re.search(row, whole.out)
    for shown in ("- name: gateway", "health reason: disk almost full", "state: ROLLED_BACK"):
        assert shown in whole.out


async def test_first_installation_is_not_shown_as_a_removal(serve: Serve, controller: ScriptedController) -> None:
    twin = node_pb2.Node(name="nodes/n1", id="n1")
    twin.actual_state.components.add(name="shop", is_application=True, updater="removed", updates=[{"version": "1"}])
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=twin))
    controller.on(node_pb2.ListEventsRequest, node_pb2.ListEventsResponse())
    result = await ctl("describe", "node", "n1", "--server", await serve(controller))
    assert re.search(r"shop +\(not installed\)", result.out)


async def test_software_shows_measurement_and_verification_status(serve: Serve, controller: ScriptedController) -> None:
    twin = node_pb2.Node(name="nodes/n1", id="n1")
    twin.supply_chain.firmware.version = "7"
    twin.supply_chain.components.add(
        name="web",
        kind="ARTIFACT_KIND_CONTAINER_IMAGE",
        version="2.0",
        digest=f"sha256:{'a' * 64}",
        verdict="COMPONENT_VERDICT_VERIFIED",
        signer="build",
    )
    twin.supply_chain.components.add(
        name="modem", version="3.1", verdict="COMPONENT_VERDICT_UNKNOWN", reason="not measured"
    )
    twin.actual_state.components.add(name="web").verification.SetInParent()
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=twin))
    controller.on(node_pb2.ListEventsRequest, node_pb2.ListEventsResponse())
    output = (await ctl("describe", "node", "n1", "--server", await serve(controller))).out
    assert re.search(r"web +container image +2\.0 +a{12} +VERIFIED +signed by build +not verified: ", output)
    assert re.search(r"modem +\S* +3\.1 +unknown +UNKNOWN", output)
    assert re.search(r"the host +firmware +7 +unknown +UNKNOWN", output)
    assert "modem: not measured" in output
    assert "provenance" not in output


async def test_current_read_during_a_partition_omits_policy_dependent_fields(
    serve: Serve, controller: ScriptedController
) -> None:
    rejection = ErrorReply(grpc.StatusCode.UNAVAILABLE, "policies of global count", reason="POLICIES_NOT_CURRENT")
    reply = node_pb2.ListNodesResponse(nodes=[node_pb2.Node(id="n1", domain="edge-a1")])
    controller.on(node_pb2.ListNodesRequest, rejection, reply)
    result = await ctl("get", "nodes", "--current", "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK
    assert "n1" in result.out
    assert "DESIRED and DRIFT are omitted: policies of global count" in result.err
    masks = [set(request.read_mask.paths) for request in controller.requests(node_pb2.ListNodesRequest)]
    assert masks[0] == set()
    assert {"connectivity", "actual_state"} <= masks[1]
    assert not {"drift", "effective_desired_state"} & masks[1]


async def test_wide_list_omits_the_waits_that_an_older_controller_does_not_know(
    serve: Serve, controller: ScriptedController
) -> None:
    rejection = ErrorReply(grpc.StatusCode.INVALID_ARGUMENT, "no such field", "INVALID", {"field": "read_mask"})
    controller.on(node_pb2.ListNodesRequest, rejection, node_pb2.ListNodesResponse(nodes=[node_pb2.Node(id="n1")]))
    result = await ctl("get", "nodes", "-o", "wide", "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK
    assert "n1" in result.out
    assert "WAITING" not in result.out
    assert "WAITING is omitted" in result.err


async def test_past_time_can_be_absolute_or_relative(serve: Serve, controller_with_node: ScriptedController) -> None:
    address = await serve(controller_with_node)
    await ctl("describe", "node", "n1", "--as-of", "2026-02-27T03:45:00Z", "--server", address)
    await ctl("describe", "node", "n1", "--as-of", "2h", "--server", address)
    written, ago = controller_with_node.requests(node_pb2.GetNodeRequest)
    assert written.as_of_time.ToJsonString() == "2026-02-27T03:45:00Z"
    assert abs(time.time() - 7200 - ago.as_of_time.seconds) < 60
    assert controller_with_node.requests(node_pb2.ListEventsRequest)[0].end_time == written.as_of_time
    for wrong in (["--as-of", "recently"], ["--as-of", "2h", "--watch"]):
        assert (await ctl("describe", "node", "n1", *wrong, "--server", address)).exit_code == ExitCode.USAGE


async def test_timeline_omits_reports_unless_requested(serve: Serve, controller_with_node: ScriptedController) -> None:
    address = await serve(controller_with_node)
    await ctl("describe", "node", "n1", "--server", address)
    await ctl("describe", "node", "n1", "--reports", "--server", address)
    short, _, whole, _ = controller_with_node.requests(node_pb2.ListEventsRequest)
    assert "actual_state" not in short.aspects
    assert "link_state" in short.aspects
    assert not whole.aspects


async def test_events_show_their_domain_after_a_move(serve: Serve, controller_with_node: ScriptedController) -> None:
    address = await serve(controller_with_node)
    in_one_domain = await ctl("describe", "node", "n1", "--server", address)
    assert re.search(r"RECEIVED +TIME +ASPECT", in_one_domain.out)
    moved = [history_pb2.NodeEvent(aspect="placement", domain=domain) for domain in ("a2", "a1")]
    controller_with_node.on(
        node_pb2.ListEventsRequest, node_pb2.ListEventsResponse(events=[{"record": event} for event in moved])
    )
    for verb in (("describe", "node"), ("get", "observations")):
        result = await ctl(*verb, "n1", "--server", address)
        assert re.search(r"RECEIVED +TIME +DOMAIN +ASPECT", result.out)
        assert re.search(r"a2 +placement", result.out)


async def test_active_policy_is_shown_next_to_the_desired_policy(serve: Serve, controller: ScriptedController) -> None:
    twin = node_pb2.Node(name="nodes/n1", id="n1")
    twin.actual_state.policy, twin.actual_state.policy_version = "base", "v2.0"
    twin.drift.policy_drift.policy = "base"
    level = node_pb2.GetNodeResponse(node=twin)
    stale = node_pb2.GetNodeResponse(node=twin)
    stale.node.drift.policy_drift.policy_version = "v2.1"
    controller.on(node_pb2.GetNodeRequest, level, stale)
    controller.on(node_pb2.ListEventsRequest, node_pb2.ListEventsResponse())
    address = await serve(controller)
    same = await ctl("describe", "node", "n1", "--server", address)
    assert re.search(r"policy +base +base v2.0 +-", same.out)
    differs = await ctl("describe", "node", "n1", "--server", address)
    assert re.search(r"policy +base v2.1 +base v2.0 +differs", differs.out)


async def test_explanation_shows_the_value_from_each_source(serve: Serve, controller: ScriptedController) -> None:
    reply = node_pb2.ExplainNodeResponse(field="effective_desired_state.desired_state.components.app.configuration.log")
    reply.value.struct_value.update({"files": 3})
    for log in ({"files": 3}, None):
        reply.chain.add().event.document.update({"components": {"app": {"configuration": {"log": log, "port": 80}}}})
    controller.on(node_pb2.ExplainNodeRequest, reply)
    why = ("describe", "node", "n1", "--why", "components.app.configuration.log")
    result = await ctl(*why, "--server", await serve(controller))
    for shown in ("configuration.log:\n  files: 3\n", 'log={"files": 3}', "log=null"):
        assert shown in result.out


async def test_explanation_shows_the_events_behind_a_value(serve: Serve, controller: ScriptedController) -> None:
    reply = node_pb2.ExplainNodeResponse(field="lifecycle.phase")
    reply.value.string_value = "LIFECYCLE_PHASE_ACTIVE"
    decides = history_pb2.EXPLANATION_ROLE_DECIDES
    step = reply.chain.add(role=decides, note="taken into service")
    step.event.principal = "user:alice"
    controller.on(node_pb2.ExplainNodeRequest, reply)
    result = await ctl("describe", "node", "n1", "--why", "phase", "--server", await serve(controller))
    for shown in ("lifecycle.phase: LIFECYCLE_PHASE_ACTIVE", "decides", "user:alice", "taken into service"):
        assert shown in result.out
    (request,) = controller.requests(node_pb2.ExplainNodeRequest)
    assert (request.name, request.field) == ("nodes/n1", "phase")


async def test_lists_support_filtering_and_sorting(serve: Serve, controller: ScriptedController) -> None:
    reply = node_pb2.ListNodesResponse(nodes=[node_pb2.Node(id="n1")])
    reply.read_model.pending_node_count = 3
    controller.on(node_pb2.ListNodesRequest, reply)
    address = await serve(controller)
    result = await ctl(
        "get", "nodes", "--subtree", "--filter", "version < 1.4.7", "--order-by", "score desc", "--server", address,
    )  # fmt: skip
    assert "n1" in result.out
    assert "changes to 3 nodes are not included yet, so results may be incomplete" in result.err
    (request,) = controller.requests(node_pb2.ListNodesRequest)
    assert (request.filter, request.order_by) == ("version < 1.4.7", "score desc")
    assert request.include_subtree


async def test_grouped_counts_include_others_and_total_rows(serve: Serve, controller: ScriptedController) -> None:
    reply = node_pb2.CountNodesResponse(
        groups=[node_pb2.NodeGroup(value="1.4.7", counts=node_pb2.NodeCounts(node_count=5))],
        other=node_pb2.NodeCounts(node_count=3, drifting_node_count=2),
        total=node_pb2.NodeCounts(node_count=8, drifting_node_count=2),
    )
    controller.on(node_pb2.CountNodesRequest, reply)
    result = await ctl("get", "nodes", "--count-by", "version", "--limit", "1", "--server", await serve(controller))
    assert re.findall(r"^\S+ +\d+ +\d+", result.out, re.MULTILINE) == [
        "1.4.7     5      0", "(others)  3      2", "(all)     8      2",
    ]  # fmt: skip
    (request,) = controller.requests(node_pb2.CountNodesRequest)
    assert (request.group_by, request.max_groups) == ("version", 1)
