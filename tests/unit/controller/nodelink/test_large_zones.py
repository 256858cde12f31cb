"""Tests heartbeat timing and reconnects in a large zone, over real streams."""

import gc
import weakref
from pathlib import Path

import pytest

from controller.nodelink import connect_queue
from federation.events.aspects import EXISTENCE
from souverix.agent.v1 import nodelink_pb2
from souverix.internal.v1 import records_pb2
from souverix.v1 import connectivity_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import ControllerDirectory, link_state
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent, ScriptedRelay
from tools.lab.waiting import until

PATIENT = {"handshake_timeout": {"seconds": 120}}


async def link(controller: Controller, node: str) -> ScriptedAgent:
    await controller.create_node(node)
    agent = ScriptedAgent(controller, node)
    assert (await agent.handshake()).HasField("welcome")
    await until(lambda: link_state(controller, node) is not None)
    return agent


async def test_heartbeat_interval_of_existing_links_follows_the_zone_size(tmp_path: Path) -> None:
    directory = ControllerDirectory(tmp_path, heartbeat_interval_s=1.0, max_heartbeats_per_s=0.1)
    async with directory.serve() as controller:
        await controller.create_node("n1")
        relay = ScriptedRelay(controller)
        assert (await relay.handshake()).welcome.heartbeat_interval.seconds == 1
        await relay.connect_node(0, "n1")
        timing = (await relay.receive_for_node(0)).response.heartbeat_timing
        assert (timing.heartbeat_interval.seconds, timing.silence_limit.seconds) == (10, 15)
        await relay.send(heartbeats={"number": 1})
        direct = await link(controller, "n2")
        assert (await direct.receive("heartbeat_timing")).heartbeat_timing.silence_limit.seconds == 30
        await relay.request(0, goodbye={"reason": "the agent stops"})
        assert (await direct.receive("heartbeat_timing")).heartbeat_timing.silence_limit.seconds == 15


async def test_next_leader_knows_the_zone_size_before_nodes_reconnect(tmp_path: Path) -> None:
    directory = ControllerDirectory(tmp_path, max_heartbeats_per_s=0.1)
    async with directory.serve() as first:
        agents = [await link(first, f"n{number}") for number in range(4)]
        first.host.node_links.stop()
        await agents[-1].receive("goodbye")
    async with directory.serve() as second:
        await until(lambda: len(second.replica.connectivity) == 4)
        welcome = (await ScriptedAgent(second).handshake()).welcome
        assert (welcome.heartbeat_interval.seconds, welcome.silence_limit.seconds) == (40, 60)
        assert link_state(second, "n2").mode == connectivity_pb2.CONNECTIVITY_MODE_LIVE


async def test_duplicate_agent_makes_the_controller_probe_the_first(directory: ControllerDirectory) -> None:
    async with directory.serve() as controller:
        first = await link(controller, "n1")
        rejection = await ScriptedAgent(controller).handshake()
        assert rejection.goodbye.reason == nodelink_pb2.LINK_END_DUPLICATE
        assert await first.receive("heartbeat_timing")


async def test_silent_callers_do_not_block_reconnects(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connect_queue, "MAX_SLOTS", 1)
    monkeypatch.setattr(connect_queue, "MAX_HOLD_S", 1e6)
    async with ControllerDirectory(tmp_path, max_replays=1).serve() as controller:
        for node in ("no-proof", "no-backlog", "n1"):
            await controller.create_node(node)
        no_proof, no_backlog = (ScriptedAgent(controller, node) for node in ("no-proof", "no-backlog"))
        await no_proof.send(hello=no_proof.hello())
        await no_proof.receive("challenge")
        await no_backlog.handshake(backlog_reports=1000, oldest_report=1)
        await no_backlog.receive("replay_turn")
        agent = ScriptedAgent(controller)
        await agent.handshake(backlog_reports=1, oldest_report=1)
        await agent.replay(1, nodelink_pb2.Report(actual_state=node_pb2.ActualState()))
        assert await agent.receive("lock_released")


async def test_node_that_leaves_its_relay_is_removed_from_the_connect_queue(tmp_path: Path) -> None:
    async with ControllerDirectory(tmp_path, arrivals_per_s=0.1).serve() as controller:
        await link(controller, "n1")
        await controller.create_node("n2")
        waiting = controller.host.node_links.link_manager.connect_queue
        relay = ScriptedRelay(controller)
        await relay.handshake()
        await relay.request(0, hello=ScriptedAgent(controller, "n2").hello(**PATIENT))
        await until(lambda: waiting.waiting == 1)
        await relay.close(0)
        assert (await relay.receive_for_node(0)).HasField("closed")
        assert waiting.waiting == 0


async def test_a_node_that_is_deleted_during_its_handshake_gets_no_link(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.send(hello=agent.hello())
    challenge = await agent.receive("challenge")
    gone = records_pb2.Existence(exists=False)
    await controller.replica.journal().submit(
        lambda p: p.write(ROOT, "nodes/n1", EXISTENCE, gone, principal="user:alice")
    )
    await agent.send(proof=agent.proof(challenge))
    assert (await agent.receive()).goodbye.reason == nodelink_pb2.LINK_END_UNKNOWN_NODE


async def test_full_zone_readmits_its_own_nodes_and_challenges_no_others(tmp_path: Path) -> None:
    async with ControllerDirectory(tmp_path, max_links=2).serve() as controller:
        agents = [await link(controller, node) for node in ("n1", "n2")]
        assert (await ScriptedAgent(controller, agent_instance_id=agents[0].agent_instance_id).handshake()).HasField(
            "welcome"
        )
        await controller.create_node("n3")
        other = ScriptedAgent(controller, "n3")
        await other.send(hello=other.hello())
        assert "max_links" in (await other.receive()).goodbye.message


async def test_closed_link_is_freed_without_a_garbage_collection(directory: ControllerDirectory) -> None:
    async with directory.serve() as controller:
        gc.disable()
        try:
            agent = await link(controller, "n1")
            reference = weakref.ref(next(iter(controller.host.node_links.links)))
            await link(controller, "n2")  # Background tasks refer to the link that they processed last.
            await agent.send(goodbye={"reason": "the agent stops"})
            await until(lambda: reference() is None, "the link to be freed")
        finally:
            gc.enable()
