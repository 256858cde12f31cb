"""Tests listing and watching the backlog replays of reconnecting nodes."""

from typing import Any

import grpc
import pytest

from souverix.agent.v1 import nodelink_pb2
from souverix.v1 import node_pb2, reconnect_pb2
from tests.support.builders.components import running_app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import ControllerDirectory
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent
from tools.lab.waiting import DEADLINE_S, until

REPLAYING = reconnect_pb2.SESSION_STATE_REPLAYING
LIVE = reconnect_pb2.SESSION_STATE_LIVE
ENDED = reconnect_pb2.SESSION_STATE_ENDED
QUARANTINED = reconnect_pb2.SESSION_STATE_QUARANTINED


def reports(count: int) -> list[nodelink_pb2.Report]:
    return [
        nodelink_pb2.Report(actual_state=node_pb2.ActualState(components=running_app(f"v{number}")))
        for number in range(count)
    ]


async def come(controller: Controller, node: str, waiting: int = 3) -> ScriptedAgent:
    """Connects a node that has a backlog, and waits for its replay slot."""
    agent = ScriptedAgent(controller, node, f"s-{node}")
    welcome = await agent.handshake(backlog_reports=waiting, oldest_report=1)
    assert welcome.welcome.locked
    return agent


async def come_back(controller: Controller, node: str, waiting: int = 3) -> ScriptedAgent:
    """Connects a node, and replays its whole backlog."""
    agent = await come(controller, node, waiting)
    await agent.replay(1, *reports(waiting))
    await agent.receive("lock_released")
    return agent


async def stage_three(controller: Controller) -> ScriptedAgent:
    """Connects a node, and stages only the first three reports of its backlog."""
    agent = await come(controller, "n1")
    await agent.receive("replay_turn")
    chunk = agent.chunk(1, *reports(3))
    chunk.ClearField("signature")
    await agent.send(replay_chunk=chunk)
    await until(lambda: [replay.staged for replay in controller.host.node_links.link_manager.replays] == [3])
    return agent


async def list_reconnects(controller: Controller, **fields: Any) -> Any:
    request = node_pb2.ListReconnectsRequest(**fields)
    return await controller.stub.ListReconnects(request, timeout=DEADLINE_S)


def nodes_of(reply: Any) -> list[str]:
    return [replay.node for replay in reply.reconnects]


async def test_replay_is_reported_from_admission_to_completion(controller: Controller) -> None:
    agent = await come(controller, "n1")
    await agent.receive("replay_turn")
    (replay,) = (await list_reconnects(controller)).reconnects
    assert (replay.node, replay.domain, replay.state) == ("n1", ROOT, REPLAYING)
    assert (replay.reports_total, replay.reports_staged, replay.reports_applied) == (3, 0, 0)
    assert replay.HasField("start_time")
    assert not replay.HasField("end_time")
    assert not replay.HasField("rate_per_s")

    await controller.clock.advance(seconds=1)
    await agent.send(replay_chunk=agent.chunk(1, *reports(3)))
    await agent.receive("lock_released")
    (replay,) = (await list_reconnects(controller)).reconnects
    assert replay.state == LIVE
    assert (replay.reports_staged, replay.reports_applied, replay.resumed_reports) == (3, 3, 0)
    assert replay.rate_per_s > 0
    assert not replay.HasField("estimated_end_time")
    assert replay.end_time.ToMilliseconds() >= replay.start_time.ToMilliseconds()
    assert replay.reason == ""


async def test_interrupted_replay_ends_and_is_replaced_by_the_next(controller: Controller) -> None:
    agent = await stage_three(controller)
    agent.disconnect()
    await until(lambda: len(controller.host.node_links.links) == 0)
    (replay,) = (await list_reconnects(controller)).reconnects
    assert (replay.state, replay.reports_staged, replay.reports_applied) == (ENDED, 3, 0)

    again = await come(controller, "n1")
    turn = (await again.receive("replay_turn")).replay_turn
    assert (turn.staged_sequence, turn.next_chunk) == (3, 2)
    (replay,) = (await list_reconnects(controller)).reconnects
    assert (replay.state, replay.resumed_reports) == (REPLAYING, 3)


async def test_agent_resumes_its_staged_backlog_even_if_the_old_stream_is_still_open(controller: Controller) -> None:
    agent = await stage_three(controller)
    again = ScriptedAgent(controller, "n1", agent.source, agent_instance_id=agent.agent_instance_id)
    await again.handshake(backlog_reports=3, oldest_report=1)
    turn = (await again.receive("replay_turn")).replay_turn
    assert (turn.staged_sequence, turn.next_chunk) == (3, 2)


async def test_rejected_backlog_is_reported_with_its_reason(controller: Controller) -> None:
    agent = await come(controller, "n1")
    await agent.receive("replay_turn")
    chunk = agent.chunk(1, *reports(3))
    chunk.chain_hash = b"\0" * 32
    await agent.send(replay_chunk=chunk)
    await agent.receive("isolated")
    (replay,) = (await list_reconnects(controller)).reconnects
    assert (replay.state, replay.reason) == (QUARANTINED, "CHAIN_BROKEN")
    assert replay.reports_applied == 0


async def test_replays_are_paginated_by_node(controller: Controller) -> None:
    for node in ("n4", "n2", "n3"):
        await controller.create_node(node)
        await come_back(controller, node)
    await come(controller, "n1")
    first = await list_reconnects(controller, page_size=3)
    assert nodes_of(first) == ["n1", "n2", "n3"]
    second = await list_reconnects(controller, page_size=3, page_token=first.next_page_token)
    assert nodes_of(second) == ["n4"]
    assert second.next_page_token == ""
    assert nodes_of(await list_reconnects(controller, running_only=True)) == ["n1"]
    assert nodes_of(await list_reconnects(controller, node="n3")) == ["n3"]
    assert nodes_of(await list_reconnects(controller, node="unheard-of")) == []


async def test_replays_are_listed_by_domain_including_subdomains(controller: Controller) -> None:
    await controller.declare("region-a")
    await controller.declare("zone-a1", "region-a")
    await controller.create_node("n2", "zone-a1")
    await come_back(controller, "n1")
    await come_back(controller, "n2")
    assert nodes_of(await list_reconnects(controller, domain="region-a")) == ["n2"]
    assert nodes_of(await list_reconnects(controller, domain=ROOT)) == ["n1", "n2"]


async def test_nodes_that_wait_to_connect_are_counted(directory: ControllerDirectory) -> None:
    directory.agents["reconnect_limit_per_s"] = 0.1
    async with directory.serve() as controller:
        for node in ("n1", "n2"):
            await controller.create_node(node)
        await come(controller, "n1")
        agent = ScriptedAgent(controller, "n2")
        hello = agent.hello(backlog_reports=1, oldest_report=1, handshake_timeout={"seconds": 120})
        await agent.send(hello=hello)
        await until(lambda: controller.host.node_links.link_manager.connect_queue.waiting == 1)
        assert (await list_reconnects(controller)).deferred_nodes == 1


@pytest.mark.parametrize("fields", [{"domain": "Not An Id"}, {"node": "Not An Id"}, {"page_size": -1}])
async def test_malformed_query_is_rejected(controller: Controller, fields: Any) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as exc_info:
        await list_reconnects(controller, **fields)
    assert exc_info.value.code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_standby_has_no_replays(directory: ControllerDirectory) -> None:
    async with directory.serve() as _, directory.serve("r2", standby=True) as standby:
        with pytest.raises(grpc.aio.AioRpcError) as exc_info:
            await list_reconnects(standby)
        assert exc_info.value.code() is grpc.StatusCode.UNAVAILABLE
