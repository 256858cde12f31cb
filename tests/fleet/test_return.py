"""Nodes that reconnect: with a backlog, a tampered backlog, a cloned disk, a lost key or a wrong clock."""

import shutil
import time
from typing import Any

import pytest

from souverix.agent.v1 import nodelink_pb2
from souverix.node.clock import Clock
from souverix.v1 import command_pb2, connectivity_pb2, lifecycle_pb2, node_pb2, reconnect_pb2
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replication import audit_entries
from tests.fleet.runtime import Host
from tests.support.fakes.memory_channel import Call


def last_replay(controller: Controller) -> Any:
    return controller.api.ListReconnects(node_pb2.ListReconnectsRequest(node="edge-1")).reconnects[0]


def delivery_of(controller: Controller, issued: Any) -> Any:
    request = command_pb2.ListDeliveriesRequest(name=issued["command"]["name"])
    return controller.api.ListDeliveries(request).deliveries[0]


def audited_incidents(controller: Controller) -> list[str]:
    return [entry.record.reason for entry in audit_entries(controller, "node.reconnect")]


def test_a_backlog_is_applied_before_any_command_is_delivered(fleet: Fleet) -> None:
    root, node = fleet.root, fleet.add_node("edge-1")
    fleet.partition(node)
    fleet.record_reports(node, count=5)
    ping = root.ctl("command ping edge-1 -o json").json
    fleet.advance(seconds=3)
    assert delivery_of(root, ping).reason == "NODE_NOT_LINKED"

    fleet.heal(node)
    fleet.advance(seconds=15)

    replay, delivery = last_replay(root), delivery_of(root, ping)
    assert replay.state == reconnect_pb2.SESSION_STATE_LIVE
    assert replay.reports_applied == replay.reports_staged >= replay.reports_total >= 5
    assert (delivery.state, delivery.attempts) == (command_pb2.DELIVERY_STATE_SUCCEEDED, 1)
    assert replay.end_time.ToMilliseconds() <= delivery.update_time.ToMilliseconds()
    assert root.node("edge-1").actual_state.runtime.battery_pct == node.hardware.battery_pct
    assert root.node_ids("mode = LIVE") == ["edge-1"]


def test_a_tampered_backlog_isolates_the_node_and_has_no_effect(fleet: Fleet) -> None:
    root, node = fleet.root, fleet.add_node("edge-1", settings={"software_version": "genuine"})
    fleet.partition(node)
    fleet.record_reports(node, count=5)
    before, write = root.node("edge-1"), Call.write

    async def tamper(call: Call, frame: Any) -> None:
        if isinstance(frame, nodelink_pb2.ConnectRequest) and frame.HasField("replay_chunk"):
            reports = frame.replay_chunk.reports
            reports[:] = [report.replace(b"genuine", b"altered") for report in reports]
        await write(call, frame)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Call, "write", tamper)
        fleet.heal(node)
        fleet.advance(seconds=15)

    def assert_no_report_was_applied() -> None:
        twin = root.node("edge-1")
        assert twin.actual_state.report_time == before.actual_state.report_time
        assert twin.actual_state.reported_version == "genuine"
        assert twin.inventory == before.inventory

    assert_no_report_was_applied()
    twin = root.node("edge-1")
    assert twin.lifecycle.phase == lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED
    assert twin.lifecycle.exit_condition
    assert twin.reconnect_incident.kind == reconnect_pb2.INCIDENT_KIND_BACKLOG_REJECTED
    assert twin.reconnect_incident.reason == "CHAIN_BROKEN"
    assert "chunk 1" in twin.reconnect_incident.evidence
    assert (last_replay(root).reports_applied, last_replay(root).reason) == (0, "CHAIN_BROKEN")
    assert "CHAIN_BROKEN" in audited_incidents(root)
    assert "CHAIN_BROKEN" in node.log

    # The isolation outlasts the connection, and allows only read-only commands.
    node.restart()
    root.ctl("command ping edge-1 --wait")
    change = root.ctl("command restart edge-1 -o json").json
    fleet.advance(seconds=3)
    assert delivery_of(root, change).reason == "NODE_ISOLATED"
    assert_no_report_was_applied()

    root.ctl("set lifecycle edge-1 release-from-quarantine --reason 'faulty network card'")
    fleet.advance(seconds=15)
    assert last_replay(root).state == reconnect_pb2.SESSION_STATE_LIVE
    assert root.node_ids("mode = LIVE") == ["edge-1"]
    assert root.node("edge-1").reconnect_incident.HasField("resolve_time")
    assert root.node("edge-1").actual_state.runtime.battery_pct == node.hardware.battery_pct
    root.ctl("command ping edge-1 --wait")


def test_a_cloned_agent_is_rejected_and_the_original_keeps_working(fleet: Fleet) -> None:
    root, node = fleet.root, fleet.add_node("edge-1")
    clone = Host(node.name, fleet.directory / "clone", node.serve, root)
    shutil.copytree(node.directory, clone.directory)

    fleet.launch(clone, {"state_dir": str(clone.data_dir)})
    fleet.advance(seconds=15)

    assert root.node("edge-1").reconnect_incident.kind == reconnect_pb2.INCIDENT_KIND_DUPLICATE_AGENT
    assert "DUPLICATE_AGENT" in audited_incidents(root)
    assert [item.resource for item in root.attention("NODE_AGENT_REJECTED")] == ["nodes/edge-1"]
    assert root.node_ids("mode = LIVE") == ["edge-1"]
    root.ctl("command ping edge-1 --wait")


def test_an_agent_that_lost_its_key_is_rejected_until_the_key_is_reset(fleet: Fleet) -> None:
    root, node = fleet.root, fleet.add_node("edge-1")
    pinned = root.node("edge-1").agent_key.key_id

    node.configure({"state_dir": str(node.directory / "new-disk")})
    node.restart()
    fleet.advance(seconds=3)
    incident = root.node("edge-1").reconnect_incident
    assert incident.kind == reconnect_pb2.INCIDENT_KIND_WRONG_KEY
    assert incident.offered_key_id not in ("", pinned)
    assert [item.resource for item in root.attention("NODE_AGENT_REJECTED")] == ["nodes/edge-1"]

    node.stop()
    root.api.ResetAgentKey(node_pb2.ResetAgentKeyRequest(name="nodes/edge-1", reason="disk lost"))
    assert root.node("edge-1").reconnect_incident.HasField("resolve_time")

    node.start()
    fleet.advance(seconds=3)
    assert root.node("edge-1").agent_key.key_id == incident.offered_key_id
    assert root.node_ids("mode = LIVE") == ["edge-1"]


def test_clock_skew_raises_an_attention_item_without_disrupting_the_node(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    offset_s = -time.time()
    agent_clock = Clock(wall_us=lambda: int((time.time() + offset_s) * 1e6))
    monkeypatch.setattr("souverix.node.process.Clock", lambda: agent_clock)
    root, node = fleet.root, fleet.add_node("edge-1")

    def assert_node_works() -> None:
        twin = root.node("edge-1")
        assert twin.actual_state.report_time.seconds == pytest.approx(time.time() + offset_s, abs=60)
        assert twin.connectivity.link.mode == connectivity_pb2.CONNECTIVITY_MODE_LIVE
        assert not twin.HasField("reconnect_incident")
        root.ctl("command ping edge-1 --wait")

    # The agent believes that it is 1970.
    fleet.partition(node)
    fleet.record_reports(node, count=5)
    fleet.heal(node)
    fleet.advance(seconds=15)
    assert last_replay(root).state == reconnect_pb2.SESSION_STATE_LIVE
    assert_node_works()
    assert root.attention("NODE_CLOCK_SKEW")

    offset_s = 2 * 86_400
    fleet.record_reports(node, count=1)
    fleet.advance(seconds=10)
    assert_node_works()
    assert "ahead" in root.attention("NODE_CLOCK_SKEW")[0].cause

    offset_s = 0
    fleet.record_reports(node, count=1)
    fleet.advance(seconds=10)
    assert_node_works()
    assert not root.attention("NODE_CLOCK_SKEW")
