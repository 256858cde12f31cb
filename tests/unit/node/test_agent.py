"""The agent against a real gRPC server: connections, outages, fencing, and commands across restarts."""

import json
import time
from functools import partial
from pathlib import Path
from typing import Any

from google.protobuf.struct_pb2 import Struct

from souverix.agent.v1 import action_pb2, nodelink_pb2
from souverix.fleetsim.host import SyntheticHost
from souverix.node.storage.backlog import Backlog
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.ledger import EntryState, Ledger, LedgerEntry
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.storage.statedir import Database, StateDir
from souverix.v1 import command_pb2, node_pb2
from tests.support.builders.components import app_state
from tests.unit.node.agent_fixtures import NODE, command_frame, config_only_spec, running_agent
from tests.unit.node.scripted_controller import ScriptedController, fence, serve_controller
from tools.lab.waiting import until

SUCCEEDED = command_pb2.DELIVERY_STATE_SUCCEEDED


def in_a_minute_us() -> int:
    return time.time_ns() // 1000 + 60_000_000


def nothing_waits(controller: ScriptedController, heard: int) -> bool:
    """Returns whether a heartbeat after the first `heard` reported an empty backlog."""
    return any(heartbeat.backlog_reports == 0 for heartbeat in controller.heartbeats[heard:])


def ping(command_id: str, **options: bool) -> nodelink_pb2.CommandFrame:
    return command_frame(command_id, expire_us=in_a_minute_us(), **options)


async def test_agent_sends_hello_reports_and_goodbye(tmp_path: Path) -> None:
    async with serve_controller(ScriptedController()) as controller:
        async with running_agent(tmp_path, controller.address):
            await until(lambda: len(controller.reports) >= 2 and len(controller.heartbeats) >= 2)
        await until(lambda: controller.goodbyes)
    hello = controller.hellos[0]
    assert (hello.node, len(hello.source)) == (NODE, 12)
    assert not hello.HasField("highest_fence")
    assert [report.sequence for report in controller.reports] == [1, 2]
    assert controller.reports[0].inventory.hostname == NODE
    assert app_state(controller.reports[1].actual_state).version == "souverix-rempart-1.4.7"
    assert controller.heartbeats[-1].HasField("rtt")


async def test_agent_uploads_the_package_list_on_request(tmp_path: Path) -> None:
    controller = ScriptedController()
    controller.script.wants_values = True
    async with serve_controller(controller), running_agent(tmp_path, controller.address):
        controller.script.acknowledges_reports = False
        await until(lambda: len(controller.chunks) == 2)
    value, sbom = controller.reports[0].inventory.blobs
    assert json.loads(controller.chunks[sbom.digest])["bomFormat"] == "CycloneDX"
    packages = json.loads(controller.chunks[value.digest])
    assert value.size_bytes == len(controller.chunks[value.digest])
    assert {"name", "version", "architecture"} == set(packages["debian"][0])


async def test_agent_executes_each_action(tmp_path: Path) -> None:
    async with serve_controller(ScriptedController()) as controller, running_agent(tmp_path, controller.address):
        await until(lambda: len(controller.reports) == 2 and NODE in controller.open_streams)
        actions: dict[str, dict[str, Any]] = {
            "look": {"refresh_inventory": command_pb2.RefreshInventory()},
            "ping": {"ping": command_pb2.Ping(payload="täst")},
            "new": {},
        }
        for command_id, action in actions.items():
            frame = command_frame(command_id, expire_us=in_a_minute_us(), **action)
            if command_id == "new":
                frame.ClearField("action")
            await controller.send(NODE, command=frame)
        await until(lambda: len(controller.results) == 3 and len(controller.reports) >= 4)
    reports = [report for report in controller.reports if not report.HasField("local_event")]
    results = {result.command_id: result for result in controller.results}
    assert [results[name].state for name in ("look", "ping")] == [SUCCEEDED] * 2
    assert results["new"].state == command_pb2.DELIVERY_STATE_REJECTED
    assert results["ping"].output["payload"] == "täst"
    assert results["look"].output["hostname"] == NODE
    assert reports[2].HasField("inventory")
    assert reports[3].HasField("actual_state")


async def test_a_repeated_command_is_answered_from_the_ledger(tmp_path: Path) -> None:
    async with serve_controller(ScriptedController()) as controller:
        async with running_agent(tmp_path, controller.address):
            await until(lambda: NODE in controller.open_streams)
            await controller.send(NODE, command=ping("c1"))
            await until(lambda: len(controller.results) == 1)
            await controller.send(NODE, command=ping("c1"))
            await until(lambda: len(controller.results) == 2)
        async with running_agent(tmp_path, controller.address):
            await until(lambda: NODE in controller.open_streams)
            await controller.send(NODE, command=ping("c1"))
            await until(lambda: len(controller.results) == 3)
    assert controller.results[0] == controller.results[1] == controller.results[2]


async def test_results_are_sent_again_until_acknowledged(tmp_path: Path) -> None:
    controller = ScriptedController()
    controller.script.acknowledges_results = False
    async with serve_controller(controller), running_agent(tmp_path, controller.address):
        await until(lambda: NODE in controller.open_streams)
        await controller.send(NODE, command=ping("c1"))
        await until(lambda: len(controller.results) == 1)
    controller.script.acknowledges_results = True
    async with serve_controller(controller), running_agent(tmp_path, controller.address) as kept:
        await until(lambda: len(controller.results) == 2)
        await until(lambda: not Ledger(kept, NODE).unacknowledged())
    async with serve_controller(controller), running_agent(tmp_path, controller.address):
        await until(lambda: len(controller.heartbeats) > 0 and NODE in controller.open_streams)
        await controller.send(NODE, command=ping("c2"))
        await until(lambda: len(controller.results) == 3)
    assert [result.command_id for result in controller.results] == ["c1", "c1", "c2"]


async def test_command_interrupted_by_a_restart_fails_or_waits_to_be_resent(tmp_path: Path) -> None:
    state = StateDir.open(tmp_path)
    for command_id, is_repeatable in (("once", False), ("again", True)):
        Ledger(state.database, NODE).add(LedgerEntry(command_id, EntryState.RUNNING, "", is_repeatable, 1, 2))
    state.close()
    async with serve_controller(ScriptedController()) as controller, running_agent(tmp_path, controller.address):
        await until(lambda: len(controller.results) == 2)
        await controller.send(NODE, command=ping("again"))
        await until(lambda: len(controller.results) == 3)
    assert [(result.command_id, result.state, result.reason) for result in controller.results] == [
        ("once", command_pb2.DELIVERY_STATE_FAILED, "INTERRUPTED"),
        ("again", command_pb2.DELIVERY_STATE_DISPATCHED, "INTERRUPTED"),
        ("again", SUCCEEDED, ""),
    ]


async def test_expired_command_is_not_started(tmp_path: Path) -> None:
    async with serve_controller(ScriptedController()) as controller, running_agent(tmp_path, controller.address):
        await until(lambda: NODE in controller.open_streams)
        await controller.send(NODE, command=command_frame("late", left_us=-1))
        await until(lambda: controller.results)
    assert controller.results[0].state == command_pb2.DELIVERY_STATE_EXPIRED


async def test_reports_buffered_during_an_outage_arrive_in_order(tmp_path: Path) -> None:
    controller = ScriptedController()
    async with serve_controller(controller):
        pass
    start = partial(running_agent, tmp_path, report_interval_s=0.02, max_report_age_s=0.001)
    async with start(controller.address) as kept:
        await until(lambda: backlog_of(kept).waiting >= 40)
        async with serve_controller(controller):
            await until(lambda: len(controller.reports) >= 70)
    sequences = [report.sequence for report in controller.reports]
    assert sequences == list(range(1, len(sequences) + 1))
    times = [report.time.ToMicroseconds() for report in controller.reports]
    assert times == sorted(times)
    assert controller.hellos[0].backlog_reports >= 40
    assert controller.hellos[0].oldest_report == 1


async def test_sequence_numbers_continue_after_a_restart(tmp_path: Path) -> None:
    # At each start, only the state is reported again.
    start = partial(running_agent, tmp_path, host=SyntheticHost(NODE, 1), max_report_age_s=0.001)
    async with serve_controller(ScriptedController()) as controller:
        async with start(controller.address):
            await until(lambda: len(controller.reports) == 2)
            heard = len(controller.heartbeats)
            await until(lambda: nothing_waits(controller, heard))
        controller.script.acknowledges_reports = False
        async with start(controller.address):
            await until(lambda: len(controller.reports) == 3)
        controller.script.acknowledges_reports = True
        async with start(controller.address):
            await until(lambda: len(controller.reports) == 5)
    assert [report.sequence for report in controller.reports] == [1, 2, 3, 3, 4]
    assert len({hello.source for hello in controller.hellos}) == 1
    assert controller.hellos[1].highest_fence == fence()


async def test_stale_fence_closes_the_stream_is_counted_and_runs_no_command(tmp_path: Path) -> None:
    async with serve_controller(ScriptedController()) as controller:
        controller.script.fence = fence(token=7)
        async with running_agent(tmp_path, controller.address):
            await until(lambda: NODE in controller.open_streams)
            controller.script.fence = fence(token=6)
            await controller.send(NODE, command=ping("stale"))
            await until(lambda: len(controller.hellos) >= 3)
    state = StateDir.open(tmp_path)
    rejection = state.database.query_int("SELECT frames_refused FROM node")
    known = Ledger(state.database, NODE).find("stale")
    state.close()
    assert rejection >= 2
    assert not known
    assert controller.hellos[-1].highest_fence.fencing_token == 7


async def test_new_leader_is_found_and_the_former_leader_is_rejected(tmp_path: Path) -> None:
    old, new = ScriptedController(), ScriptedController()
    new.script.fence = fence(token=9)
    async with serve_controller(old), serve_controller(new):
        async with running_agent(tmp_path, old.address, new.address):
            await until(lambda: NODE in old.open_streams)
            goodbye = nodelink_pb2.LinkGoodbye(reason=nodelink_pb2.LINK_END_NOT_LEADER)
            old.script.instead_of_welcome = goodbye
            await old.send(NODE, goodbye=goodbye)
            await until(lambda: new.heartbeats)  # then it has stored the fence
        old.script.instead_of_welcome = None
        async with running_agent(tmp_path, old.address):
            await until(lambda: len(old.hellos) >= 3)
            assert not old.reports[3:]
    assert old.hellos[-1].highest_fence.fencing_token == 9


async def test_idle_stream_is_closed(tmp_path: Path) -> None:
    controller = ScriptedController()
    controller.script.silence_limit_s = 0.4
    async with serve_controller(controller), running_agent(tmp_path, controller.address):
        await until(lambda: len(controller.heartbeats) >= 3)
        assert len(controller.hellos) == 1
        controller.script.answers_heartbeats = False
        await until(lambda: len(controller.hellos) >= 2 and controller.ended_streams >= 1)


async def test_report_sequence_restarts_when_the_controller_has_lost_reports(tmp_path: Path) -> None:
    async with serve_controller(ScriptedController()) as controller:
        async with running_agent(tmp_path, controller.address):
            await until(lambda: len(controller.reports) == 2)
        controller.script.reports_acknowledged = 0
        async with running_agent(tmp_path, controller.address):
            await until(lambda: len(controller.hellos) >= 3 and len(controller.reports) >= 4)
    assert controller.hellos[1].source != controller.hellos[2].source
    again = controller.reports[2:]
    assert [report.sequence for report in again][:2] == [1, 2]
    assert any(report.HasField("inventory") for report in again)


async def test_keeps_its_configuration_when_no_controller_answers(tmp_path: Path) -> None:
    document = Struct()
    document.update({"a": 1})
    controller = ScriptedController()
    async with serve_controller(controller), running_agent(tmp_path, controller.address):
        await until(lambda: NODE in controller.open_streams)
        await controller.send(NODE, desired_state=config_only_spec(document))
        await until((tmp_path / "config/app.json").exists)
    async with running_agent(tmp_path, controller.address, max_report_age_s=0.001) as kept:
        # Earlier reports may still be pending.
        await until(lambda: app_state(last_state(kept)).config_hash)
        reported = last_state(kept)
    assert app_state(reported).configuration == document
    assert reported.runtime.health == node_pb2.RUNTIME_HEALTH_OK


def backlog_of(kept: Database) -> Backlog:
    return Backlog(kept, AgentIdentity(kept, NODE))


def last_state(kept: Database) -> node_pb2.ActualState:
    """Returns the last pending state report, or an empty state if there is none."""
    last, backlog = node_pb2.ActualState(), backlog_of(kept)
    sequence = backlog.acknowledged
    while (report := backlog.next_after(sequence)) is not None:
        sequence = report.sequence
        if report.HasField("actual_state"):
            last = report.actual_state
    return last


async def test_failure_to_apply_desired_state_is_reported(tmp_path: Path) -> None:
    controller = ScriptedController()
    NodeSecrets(tmp_path).load_or_create_key()

    def list_reported() -> list[str]:
        events = [report.local_event for report in controller.reports if report.HasField("local_event")]
        return [event.text for event in events if event.type == "desired_state_not_applied"]

    async with serve_controller(controller), running_agent(tmp_path, controller.address):
        await until(lambda: NODE in controller.open_streams)
        desired = action_pb2.ResolvedConfig()
        desired.components["app"].document["password"] = "souverix-secret:0123:AAAA"
        await controller.send(NODE, desired_state=desired)
        await until(lambda: bool(list_reported()))
        desired.components["app"].document["password"] = "not secret"
        await controller.send(NODE, desired_state=desired)
        await until((tmp_path / "config/app.json").exists)
    [text] = list_reported()
    assert text.startswith("secret password was encrypted for key 0123, but this node has key ")
