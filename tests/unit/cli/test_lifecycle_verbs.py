"""Requests and output of the lifecycle, history and overview commands."""

import json
import time

import grpc
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli.exit_codes import ExitCode
from souverix.formatting import enum_field_name
from souverix.v1 import (
    connectivity_pb2,
    controller_pb2,
    domain_pb2,
    drift_pb2,
    history_pb2,
    lifecycle_pb2,
    node_pb2,
    observation_pb2,
)
from souverix.v1.receipt_pb2 import WriteReceipt
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, ScriptedController, ctl

LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE
AUTONOMOUS = connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS
RECEIPT = WriteReceipt(domain="a1", controller="a1-control", durable_at=["a1"])


def ago(seconds: int) -> Timestamp:
    return Timestamp(seconds=int(time.time()) - seconds)


def transition_response(phase: str, state: str = "") -> node_pb2.TransitionNodeResponse:
    entered = lifecycle_pb2.LifecycleState(phase=f"LIFECYCLE_PHASE_{phase}", state=state)
    node = node_pb2.Node(id="n1", etag="e2", lifecycle=entered)
    return node_pb2.TransitionNodeResponse(node=node, receipt=RECEIPT)


async def test_maintenance_is_entered_with_an_end_time(serve: Serve, controller: ScriptedController) -> None:
    controller.on(node_pb2.TransitionNodeRequest, transition_response("UPDATING", "MAINTENANCE_SCHEDULED"))
    result = await ctl(
        "set", "lifecycle", "n1", "enter-maintenance", "--duration", "4h", "--reason", "new fan",
        "--server", await serve(controller),
    )  # fmt: skip
    assert "node n1 is UPDATING (MAINTENANCE_SCHEDULED)" in result.out
    (request,) = controller.requests(node_pb2.TransitionNodeRequest)
    assert request.transition == lifecycle_pb2.LIFECYCLE_TRANSITION_ENTER_MAINTENANCE
    assert (request.name, request.reason) == ("nodes/n1", "new fan")
    assert 4 * 3600 - 60 < request.expire_time.seconds - time.time() <= 4 * 3600
    assert request.request_id


async def test_a_checklist_step_and_new_hardware_are_sent(serve: Serve, controller: ScriptedController) -> None:
    controller.on(node_pb2.TransitionNodeRequest, transition_response("PROVISIONING"))
    address = await serve(controller)
    await ctl(
        "set", "lifecycle", "n1", "confirm-decommission-step", "--step", "data-exported", "--server", address,
    )  # fmt: skip
    await ctl("set", "lifecycle", "n1", "replace-hardware", "--hardware-serial", "HW-2", "--server", address)
    step, hardware = controller.requests(node_pb2.TransitionNodeRequest)
    assert step.step == lifecycle_pb2.DECOMMISSION_STEP_DATA_EXPORTED
    assert not step.HasField("hardware")
    assert hardware.hardware.serial == "HW-2"
    both = await ctl("set", "lifecycle", "n1", "quarantine", "--duration", "4h", "--exit-condition", "x")
    assert both.exit_code == ExitCode.USAGE
    assert "--duration and --exit-condition" in both.err


async def test_bulk_transition_applies_to_matching_nodes_and_lists_rejections(
    serve: Serve, controller: ScriptedController
) -> None:
    nodes = [node_pb2.Node(id=f"n{n}", name=f"nodes/n{n}", domain="a1") for n in (1, 2)]
    controller.on(node_pb2.ListNodesRequest, node_pb2.ListNodesResponse(nodes=nodes))
    rejection = ErrorReply(grpc.StatusCode.FAILED_PRECONDITION, "it is retired")
    controller.on(node_pb2.TransitionNodeRequest, transition_response("QUARANTINED"), rejection)
    address = await serve(controller)
    asked = ("set", "lifecycle", "quarantine", "--filter", "version = 1.4", "--server", address)
    trial = await ctl(*asked, "--dry-run")
    assert "nothing was changed" in trial.err
    assert all(request.validate_only for request in controller.requests(node_pb2.TransitionNodeRequest))
    controller.calls.clear()
    controller.on(node_pb2.TransitionNodeRequest, transition_response("QUARANTINED"), rejection)
    result = await ctl(*asked, "-o", "json")
    assert (result.exit_code, json.loads(result.out)["domains"]) == (ExitCode.FAILED, {"a1": 2})
    assert list(json.loads(result.out)["rejected"]) == ["n2"]
    first, second = controller.requests(node_pb2.TransitionNodeRequest)
    assert (first.name, second.name) == ("nodes/n1", "nodes/n2")
    assert first.request_id != second.request_id


async def test_rejection_shows_the_allowed_transitions(serve: Serve, controller: ScriptedController) -> None:
    rejection = ErrorReply(
        grpc.StatusCode.FAILED_PRECONDITION,
        "ACTIVATE is not allowed from PROVISIONING",
        "FAILED_PRECONDITION",
        {"state": "PROVISIONING", "legal": "ENROLL, REPLACE_HARDWARE"},
    )
    controller.on(node_pb2.TransitionNodeRequest, rejection)
    result = await ctl("set", "lifecycle", "n1", "activate", "--server", await serve(controller))
    assert result.exit_code == ExitCode.CONFLICT
    assert "ENROLL, REPLACE_HARDWARE" in result.err
    unheard = await ctl("set", "lifecycle", "n1", "resurrect", "--server", controller.address)
    assert unheard.exit_code == ExitCode.USAGE


def transition(aspect: str, body: Message, age_s: int, principal: str = "") -> history_pb2.TimelineEvent:
    event = history_pb2.NodeEvent(aspect=aspect, write_time=ago(age_s), principal=principal)
    event.document.update(MessageToDict(body, preserving_proto_field_name=True))
    kind, field = {
        "lifecycle": ("PHASE", "phase"),
        "link_state": ("CONNECTIVITY", "mode"),
        "local_event": ("LOCAL", "severity"),
    }[aspect]
    return history_pb2.TimelineEvent(
        kind=f"EVENT_KIND_{kind}",
        state=enum_field_name(body, field),
        event_time=getattr(body, "event_time", event.write_time),
        principal=principal,
        record=event,
    )


async def test_events_of_a_single_kind_show_their_details(serve: Serve, controller: ScriptedController) -> None:
    lost = connectivity_pb2.LinkState(
        mode=AUTONOMOUS,
        previous_mode=LIVE,
        reason="connection_lost",
        evidence="no link for 10.2 s, limit 10 s",
        since=ago(60),
        backlog_messages=7,
    )
    lost.quality.rtt.FromMilliseconds(45)
    entered = lifecycle_pb2.LifecycleState(
        phase=lifecycle_pb2.LIFECYCLE_PHASE_DECOMMISSIONING,
        previous_phase=lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE,
        state="DECOMMISSIONING_GRACEFUL",
        reason="old",
        decided_by="user:alice",
        completed_steps=[lifecycle_pb2.DECOMMISSION_STEP_AUDIT_CLOSED],
        last_transition_time=ago(5),
    )
    live = connectivity_pb2.LinkState(mode=LIVE)
    events = [
        transition("lifecycle", entered, 5, "user:alice"),
        transition("link_state", lost, 60),
        transition("link_state", live, 600),
    ]
    controller.on(node_pb2.ListEventsRequest, node_pb2.ListEventsResponse(events=events))
    address = await serve(controller)
    for kind, details in (("phase", ("user:alice", "1/4", "GRACEFUL")), ("connectivity", ("45ms", "limit 10 s"))):
        table = (await ctl("get", "events", "n1", "--kind", kind, "--server", address)).out
        assert [detail for detail in details if detail not in table] == []
    assert "45ms" not in (await ctl("get", "events", "--server", address)).out
    asked = controller.requests(node_pb2.ListEventsRequest)
    assert [(list(request.kinds), request.HasField("start_time")) for request in asked] == [
        ([history_pb2.EVENT_KIND_PHASE], False),
        ([history_pb2.EVENT_KIND_CONNECTIVITY], False),
        ([], True),
    ]
    document = json.loads((await ctl("get", "events", "n1", "-o", "json", "--server", address)).out)
    assert document["events"][1]["record"]["document"]["reason"] == "connection_lost"


async def test_the_default_period_of_fleet_events_ends_at_until(serve: Serve, controller: ScriptedController) -> None:
    controller.on(node_pb2.ListEventsRequest, node_pb2.ListEventsResponse())
    await ctl("get", "events", "--until", "2026-02-27T03:45:00Z", "--server", await serve(controller))
    [request] = controller.requests(node_pb2.ListEventsRequest)
    assert request.start_time.ToJsonString() == "2026-02-26T03:45:00Z"


async def test_node_events_are_shown_with_node_timestamps(serve: Serve, controller: ScriptedController) -> None:
    event = observation_pb2.LocalEvent(
        event_time=ago(7200),
        program="backup",
        severity=observation_pb2.EVENT_SEVERITY_ERROR,
        type="backup_failed",
        text="no space left",
        values={"size_gb": "3"},
    )
    reply = node_pb2.ListEventsResponse(events=[transition("local_event", event, 5)])
    controller.on(node_pb2.ListEventsRequest, reply)
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=node_pb2.Node(id="n1")))
    address = await serve(controller)
    command = ("get", "events", "n1", "--kind", "local", "--severity", "warning", "--server", address)
    shown = (await ctl(*command)).out.splitlines()[1]
    assert shown.split() == [
        "-", "2h", "-", "-", "ERROR", "backup", "backup_failed", "no", "space", "left", "size_gb=3",
    ]  # fmt: skip
    [request] = controller.requests(node_pb2.ListEventsRequest)
    assert request.min_severity == observation_pb2.EVENT_SEVERITY_WARNING
    timeline = (await ctl("describe", "node", "n1", "--server", address)).out
    assert "ERROR backup: backup_failed no space left" in timeline


async def test_the_overview_counts_by_mode_phase_and_drift(serve: Serve, controller: ScriptedController) -> None:
    summary = domain_pb2.DomainSummary(
        subtree_node_count=51,
        modes=[domain_pb2.ModeCount(node_count=3), domain_pb2.ModeCount(mode=LIVE, node_count=48)],
        phases=[domain_pb2.PhaseCount(phase=lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE, node_count=51)],
        versions=domain_pb2.Distribution(values=[domain_pb2.ValueCount(value="1.4.7", node_count=40)]),
        drift=drift_pb2.DriftSums(drifting_node_count=7, drifting_object_count=9),
    )
    domain = domain_pb2.Domain(id="region-a", summary=summary, controller_mode=AUTONOMOUS)
    reply = domain_pb2.ListDomainsResponse(domains=[domain])
    reply.read_model.pending_node_count = 5
    controller.on(domain_pb2.ListDomainsRequest, reply)
    controller.on(controller_pb2.GetSiteRequest, controller_pb2.GetSiteResponse())
    result = await ctl("get", "overview", "region-a", "--server", await serve(controller))
    for shown in ("region-a", "AUTONOMOUS", "LIVE 48, UNKNOWN 3", "ACTIVE 51", "1.4.7 40", " 7 ", " 9 "):
        assert shown in result.out
    assert "changes to 5 nodes are not included yet" in result.err
    request = controller.requests(domain_pb2.ListDomainsRequest)[0]
    assert (request.domain, request.include_subtree) == ("region-a", True)


async def test_node_of_a_disconnected_controller_is_never_shown_as_live(
    serve: Serve, controller: ScriptedController
) -> None:
    known = connectivity_pb2.Connectivity(
        last_known=connectivity_pb2.LinkState(mode=LIVE, last_seen_time=ago(900)), unreachable_since_time=ago(300)
    )
    node = node_pb2.Node(id="n1", connectivity=known)
    controller.on(node_pb2.ListNodesRequest, node_pb2.ListNodesResponse(nodes=[node]))
    result = await ctl("get", "nodes", "--server", await serve(controller))
    assert "was LIVE 5m ago" in result.out
    assert "15m" not in result.out, "when it linked is not when it was last seen"
