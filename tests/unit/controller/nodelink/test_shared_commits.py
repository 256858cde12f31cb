"""Tests that batching reports from all links into shared commits affects only their timing."""

from __future__ import annotations

import random
from collections import defaultdict
from pathlib import Path

import pytest

from controller.nodelink import reports
from controller.nodelink.reports import COMMIT_INTERVAL_S, COMMITS_BURST, REPLAY_DELAY_S
from federation.events.aspects import ACTUAL_STATE, DELIVERY, PLACEMENT
from federation.events.identifiers import Key
from souverix.agent.v1.nodelink_pb2 import AgentGoodbye, Report
from souverix.internal.v1 import event_pb2, facts_pb2
from souverix.v1 import observation_pb2
from tests.support.builders.components import app_state
from tests.support.examples import seeds
from tests.support.fakes.federation_fixture import ROOT
from tests.unit.controller.agent_controllers import Directory
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.command_steps import issue, result
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent, report

#: Events, each with the offset of its commit.
Logged = list[tuple[int, event_pb2.Event]]


async def logged(controller: Controller) -> Logged:
    return [
        (commit.offset, event_pb2.Event.FromString(raw))
        for commit in await controller.replica.read_commits(0, 1 << 30)
        for run in commit.runs
        for raw in run.events
    ]


async def reported(controller: Controller, node: str = "") -> Logged:
    return [
        (offset, event)
        for offset, event in await logged(controller)
        if event.report_sequence and event.subject.endswith(node)
    ]


async def linked(controller: Controller, node: str) -> ScriptedAgent:
    await controller.create_node(node)
    agent = ScriptedAgent(controller, node)
    await agent.greet()
    return agent


async def use_up_burst(controller: Controller) -> None:
    agent = await linked(controller, "busy")
    for number in range(1, COMMITS_BURST + 1):
        await agent.report_version(number, "v")
        await agent.hear("report_ack")


async def test_a_lone_report_is_not_delayed(served: Controller) -> None:
    await (await linked(served, "n2")).report_version(1, "v")
    await served.idle()
    assert len(await reported(served)) == 1


async def test_reports_are_batched_but_other_writes_do_not_wait(served: Controller) -> None:
    agents = [await linked(served, f"a{number}-many") for number in range(10)]
    await use_up_burst(served)
    for agent in agents:
        await agent.report_version(1, "v")
        await served.clock.advance(seconds=0.01)
    await served.create_node("urgent")
    assert await reported(served, "many") == []
    await served.clock.advance(seconds=COMMIT_INTERVAL_S)
    offsets = [offset for offset, _ in await reported(served, "many")]
    assert offsets == [offsets[0]] * 10


async def test_reconnecting_nodes_share_a_commit(served: Controller) -> None:
    await use_up_burst(served)
    for number in range(4):
        await served.create_node(node := f"a{number}-back")
        agent = ScriptedAgent(served, node)
        await agent.greet(backlog_reports=7, oldest_report=1)
        await agent.replay(1, *(report(0, "v") for _ in range(7)))
        await served.idle()
    await served.clock.advance(seconds=REPLAY_DELAY_S * 1.1)
    offsets = [offset for offset, _ in await reported(served, "back")]
    assert offsets == [offsets[0]] * 28


async def test_moved_node_does_not_fail_others_in_its_commit(served: Controller) -> None:
    await served.declare("elsewhere")
    moved, stays = await linked(served, "moved"), await linked(served, "stays")
    await use_up_burst(served)
    await moved.report_version(1, "v")
    await stays.report_version(1, "v")
    await served.idle()
    placement = facts_pb2.Placement(domain="elsewhere", epoch=2)
    await served.write(Key(ROOT, "nodes/moved", PLACEMENT), placement)
    assert (await stays.hear("report_ack")).report_ack.sequence == 1
    assert await reported(served, "moved") == []


async def test_a_result_does_not_overtake_the_reports_before_it(served: Controller) -> None:
    agent = await linked(served, "n2")
    command = await issue(served, "n2")
    await agent.hear("command")
    await use_up_burst(served)
    await agent.report_version(1, "v")
    await served.idle()
    await agent.say(result=result(command.id))
    await served.idle()
    last = {event.WhichOneof("body"): (offset, event) for offset, event in await logged(served)}
    assert last[ACTUAL_STATE][1].subject == "nodes/n2"
    assert last[DELIVERY][1].delivery.HasField("output")
    assert last[ACTUAL_STATE][0] <= last[DELIVERY][0]
    await agent.report_version(2, "just after it")
    await served.idle()
    assert len(await reported(served, "n2")) == 2


async def test_the_last_report_of_an_agent_that_stops_is_committed(served: Controller) -> None:
    agent = await linked(served, "n2")
    await use_up_burst(served)
    await agent.report_version(1, "v")
    await agent.say(goodbye=AgentGoodbye())
    await served.idle()
    assert len(await reported(served, "n2")) == 1


async def history(path: Path, seed: int) -> tuple[dict[str, list[tuple[int, str]]], int]:
    """Lets nodes report over links that break, to leaders that end. Returns their events, and the commits of these."""
    chance, directory = random.Random(seed), Directory(path)
    made: dict[str, list[Report]] = {f"n{number}": [] for number in range(4)}
    agents: dict[str, ScriptedAgent] = {}

    async def connect(controller: Controller, node: str) -> None:
        agent = agents[node] = ScriptedAgent(controller, node, run="one")
        durable = (await agent.greet()).welcome.reports_acknowledged
        assert durable == len(await reported(controller, node))
        for each in made[node][durable:]:
            await agent.say(report=each)

    for is_last in (False, False, True):
        async with directory.served() as controller:
            for node in made:
                if node not in agents:
                    await controller.create_node(node)
                await connect(controller, node)
            for _ in range(40):
                node = chance.choice(list(made))
                each = report(len(made[node]) + 1, text := str(chance.random()))
                if chance.random() < 0.5:
                    each.local_event.CopyFrom(observation_pb2.LocalEvent(text=text))
                made[node].append(each)
                await agents[node].say(report=each)
                await controller.clock.advance(seconds=chance.choice((0, 0.001, 0.05)))
                if chance.random() < 0.1:
                    agents[node].vanish()
                    await connect(controller, node)
            if is_last:
                await controller.clock.advance(seconds=2 * COMMIT_INTERVAL_S)
            events = await reported(controller)
    found = defaultdict(list)
    for _, event in events:
        text = event.local_event.text or app_state(event.actual_state).version
        found[event.subject].append((event.report_sequence, text))
    assert len(events) == sum(map(len, made.values()))
    commits = len({offset for offset, _ in events})
    return {node: sorted(each) for node, each in found.items()}, commits


@seeds(1, thorough=4)
async def test_shared_commits_write_the_same_events_as_single_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    shared, shared_commits = await history(tmp_path / "shared", seed)
    monkeypatch.setattr(reports, "REPORTS_PER_COMMIT", 1)
    plain, plain_commits = await history(tmp_path / "plain", seed)
    assert shared == plain
    assert shared_commits < plain_commits
