"""Requests and output of the reconnect listing and `delete agent-key`."""

import json

import grpc
import pytest

from souverix.cli.commands.fleet import reconnects
from souverix.cli.exit_codes import ExitCode
from souverix.v1 import node_pb2, reconnect_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, ScriptedController, ctl

NOT_FOUND = ErrorReply(grpc.StatusCode.NOT_FOUND, "gone")


def running_reconnect() -> reconnect_pb2.Reconnect:
    replay = reconnect_pb2.Reconnect(
        node="n1",
        domain="edge-zone-a1",
        state=reconnect_pb2.SESSION_STATE_REPLAYING,
        reports_total=200,
        reports_staged=50,
        rate_per_s=25.0,
    )
    replay.elapsed.FromSeconds(2)
    replay.estimated_end_time.GetCurrentTime()
    replay.estimated_end_time.seconds += 6
    return replay


async def test_reconnects_are_shown_with_their_progress(serve: Serve, controller: ScriptedController) -> None:
    rejection = reconnect_pb2.Reconnect(node="n2", state=reconnect_pb2.SESSION_STATE_QUARANTINED, reason="CHAIN_BROKEN")
    reply = node_pb2.ListReconnectsResponse(reconnects=[running_reconnect(), rejection], deferred_nodes=7)
    controller.on(node_pb2.ListReconnectsRequest, reply)
    result = await ctl(
        "get", "reconnects", "--domain", "edge-zone-a1", "--subtree", "--server", await serve(controller)
    )
    assert result.exit_code == ExitCode.OK
    for shown in ("REPLAYING", "50", "200", "25 %", "25/s", "QUARANTINED", "CHAIN_BROKEN"):
        assert shown in result.out
    assert "7 more nodes wait" in result.err
    (request,) = controller.requests(node_pb2.ListReconnectsRequest)
    assert (request.domain, request.node) == ("edge-zone-a1", "")


async def test_the_limit_counts_only_the_reconnects_of_the_selected_domain(
    serve: Serve, controller: ScriptedController
) -> None:
    below, *own = (
        reconnect_pb2.Reconnect(node=node, domain=domain)
        for node, domain in (("n1", "below"), ("n2", "a"), ("n3", "a"))
    )
    controller.on(
        node_pb2.ListReconnectsRequest,
        node_pb2.ListReconnectsResponse(reconnects=[below], next_page_token="more"),
        node_pb2.ListReconnectsResponse(reconnects=own),
    )
    result = await ctl(
        "get", "reconnects", "--domain", "a", "--no-subtree", "--limit", "1", "-o", "name",
        "--server", await serve(controller),
    )  # fmt: skip
    assert result.out.split() == ["n2"]
    assert "only the first 1" in result.err


async def test_reconnects_can_be_watched(
    serve: Serve, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    done = reconnect_pb2.Reconnect(node="n1", state=reconnect_pb2.SESSION_STATE_LIVE, reports_total=2, drift_objects=3)
    done.reports_applied = 2
    monkeypatch.setattr(reconnects, "POLL_INTERVAL_S", 0)
    first, last = (node_pb2.ListReconnectsResponse(reconnects=[r]) for r in (running_reconnect(), done))
    controller.on(node_pb2.ListReconnectsRequest, first, first, last, NOT_FOUND)
    result = await ctl("get", "reconnects", "nodes/n1", "--watch", "--server", await serve(controller))
    assert result.exit_code == ExitCode.NOT_FOUND
    lines = [line.split() for line in result.out.splitlines()[1:]]
    assert [(line[0], line[2]) for line in lines] == [("n1", "REPLAYING"), ("n1", "LIVE")]


async def test_agent_key_is_deleted_with_a_reason(serve: Serve, controller: ScriptedController) -> None:
    reply = node_pb2.ResetAgentKeyResponse(node=node_pb2.Node(id="n1", etag="e2"))
    controller.on(node_pb2.ResetAgentKeyRequest, reply)
    address = await serve(controller)
    result = await ctl("delete", "agent-key", "n1", "--reason", "disk lost", "-o", "json", "--server", address)
    assert result.exit_code == ExitCode.OK
    assert json.loads(result.out)["node"]["id"] == "n1"
    (request,) = controller.requests(node_pb2.ResetAgentKeyRequest)
    assert (request.name, request.reason) == ("nodes/n1", "disk lost")
    assert request.request_id
    without = await ctl("delete", "agent-key", "n1", "--server", address)
    assert without.exit_code == ExitCode.USAGE
