"""Tests that batching reports from all links into shared commits affects only their timing."""

import random
from collections import defaultdict
from pathlib import Path

import pytest

from controller.nodelink import reports
from controller.nodelink.reports import COMMIT_INTERVAL_S, COMMITS_BURST, REPLAY_DELAY_S
from federation.events.aspects import ACTUAL_STATE, DELIVERY, PLACEMENT
from federation.events.identifiers import Key
from souverix.agent.v1.nodelink_pb2 import AgentGoodbye, Report
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.v1 import observation_pb2
from tests.support.builders.components import app_state
from tests.support.examples import seeds
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import ControllerDirectory
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.command_steps import issue_command, success_result
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent, build_report

#: Events, each with the offset of its commit.
Logged = list[tuple[int, event_pb2.Event]]


async def logged_events(controller: Controller) -> Logged:
    return [
        (commit.offset, event_pb2.Event.FromString(raw))
        for commit in await controller.replica.read_commits(0, 1 << 30)
        for batch in commit.batches
        for raw in batch.events
    ]


async def logged_reports(controller: Controller, node: str = "") -> Logged:
    return [
        (offset, event)
        for offset, event in await logged_events(controller)
        if event.report_sequence and event.subject.endswith(node)
    ]


async def connect_agent(controller: Controller, node: str) -> ScriptedAgent:
    await controller.create_node(node)
    agent = ScriptedAgent(controller, node)
    await agent.handshake()
    return agent


async def use_up_burst(controller: Controller) -> None:
    agent = await connect_agent(controller, "busy")
    for number in range(1, COMMITS_BURST + 1):
        await agent.report_version(number, "v")
        await agent.receive("report_ack")


async def test_a_lone_report_is_not_delayed(controller: Controller) -> None:
    await (await connect_agent(controller, "n2")).report_version(1, "v")
    await controller.idle()
    assert len(await logged_reports(controller)) == 1


async def test_reports_are_batched_but_other_writes_do_not_wait(controller: Controller) -> None:
    agents = [await connect_agent(controller, f"a{number}-many") for number in range(10)]
    await use_up_burst(controller)
    for agent in agents:
        await agent.report_version(1, "v")
        await controller.clock.advance(seconds=0.01)
    await controller.create_node("urgent")
    assert await logged_reports(controller, "many") == []
    await controller.clock.advance(seconds=COMMIT_INTERVAL_S)
    offsets = [offset for offset, _ in await logged_reports(controller, "many")]
    assert offsets == [offsets[0]] * 10


async def test_reconnecting_nodes_share_a_commit(controller: Controller) -> None:
    await use_up_burst(controller)
    for number in range(4):
        await controller.create_node(node := f"a{number}-back")
        agent = ScriptedAgent(controller, node)
        await agent.handshake(backlog_reports=7, oldest_report=1)
        await agent.replay(1, *(build_report(0, "v") for _ in range(7)))
        await controller.idle()
    await controller.clock.advance(seconds=REPLAY_DELAY_S * 1.1)
    offsets = [offset for offset, _ in await logged_reports(controller, "back")]
    assert offsets == [offsets[0]] * 28


async def test_moved_node_does_not_fail_others_in_its_commit(controller: Controller) -> None:
    await controller.declare("elsewhere")
    moved, stays = await connect_agent(controller, "moved"), await connect_agent(controller, "stays")
    await use_up_burst(controller)
    await moved.report_version(1, "v")
    await stays.report_version(1, "v")
    await controller.idle()
    placement = records_pb2.Placement(domain="elsewhere", epoch=2)
    await controller.write(Key(ROOT, "nodes/moved", PLACEMENT), placement)
    assert (await stays.receive("report_ack")).report_ack.sequence == 1
    assert await logged_reports(controller, "moved") == []


async def test_a_result_does_not_overtake_the_reports_before_it(controller: Controller) -> None:
    agent = await connect_agent(controller, "n2")
    command = await issue_command(controller, "n2")
    await agent.receive("command")
    await use_up_burst(controller)
    await agent.report_version(1, "v")
    await controller.idle()
    await agent.send(result=success_result(command.id))
    await controller.idle()
    last = {event.WhichOneof("body"): (offset, event) for offset, event in await logged_events(controller)}
    assert last[ACTUAL_STATE][1].subject == "nodes/n2"
    assert last[DELIVERY][1].delivery.HasField("output")
    assert last[ACTUAL_STATE][0] <= last[DELIVERY][0]
    await agent.report_version(2, "just after it")
    await controller.idle()
    assert len(await logged_reports(controller, "n2")) == 2


async def test_the_last_report_of_an_agent_that_stops_is_committed(controller: Controller) -> None:
    agent = await connect_agent(controller, "n2")
    await use_up_burst(controller)
    await agent.report_version(1, "v")
    await agent.send(goodbye=AgentGoodbye())
    await controller.idle()
    assert len(await logged_reports(controller, "n2")) == 1


async def history(path: Path, seed: int) -> tuple[dict[str, list[tuple[int, str]]], int]:
    """Sends node reports across disconnects and failovers. Returns their events and commits."""
    rng, directory = random.Random(seed), ControllerDirectory(path)
    made: dict[str, list[Report]] = {f"n{number}": [] for number in range(4)}
    agents: dict[str, ScriptedAgent] = {}

    async def connect(controller: Controller, node: str) -> None:
        agent = agents[node] = ScriptedAgent(controller, node, agent_instance_id="one")
        durable = (await agent.handshake()).welcome.reports_acknowledged
        assert durable == len(await logged_reports(controller, node))
        for unsent in made[node][durable:]:
            await agent.send(report=unsent)

    for is_last in (False, False, True):
        async with directory.serve() as controller:
            for node in made:
                if node not in agents:
                    await controller.create_node(node)
                await connect(controller, node)
            for _ in range(40):
                node = rng.choice(list(made))
                report = build_report(len(made[node]) + 1, text := str(rng.random()))
                if rng.random() < 0.5:
                    report.local_event.CopyFrom(observation_pb2.LocalEvent(text=text))
                made[node].append(report)
                await agents[node].send(report=report)
                await controller.clock.advance(seconds=rng.choice((0, 0.001, 0.05)))
                if rng.random() < 0.1:
                    agents[node].disconnect()
                    await connect(controller, node)
            if is_last:
                await controller.clock.advance(seconds=2 * COMMIT_INTERVAL_S)
            events = await logged_reports(controller)
    found = defaultdict(list)
    for _, event in events:
        text = event.local_event.text or app_state(event.actual_state).version
        found[event.subject].append((event.report_sequence, text))
    assert len(events) == sum(map(len, made.values()))
    commits = len({offset for offset, _ in events})
    return {node: sorted(reports) for node, reports in found.items()}, commits


@seeds(1, thorough=4)
async def test_shared_commits_write_the_same_events_as_single_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    shared, shared_commits = await history(tmp_path / "shared", seed)
    monkeypatch.setattr(reports, "REPORTS_PER_COMMIT", 1)
    plain, plain_commits = await history(tmp_path / "plain", seed)
    assert shared == plain
    assert shared_commits < plain_commits
