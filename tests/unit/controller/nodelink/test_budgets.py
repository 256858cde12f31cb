"""Tests that only valid reports within a node's budget are written. Other reports are acknowledged and counted."""

import math
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from controller.fleet.connectivity.due import MAX_CONNECT_S
from controller.nodelink import report_events
from federation.events.aspects import ACTUAL_STATE, DROPPED_REPORTS, LINK_STATE
from federation.events.identifiers import Key
from federation.writes.placement import move_node
from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.agent.v1.nodelink_pb2 import Report
from souverix.trust.documents import sha256_digest
from souverix.v1 import node_pb2, observation_pb2, reconnect_pb2
from tests.support.builders.components import app_state, running_app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import ControllerDirectory, recorded_of
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.report_steps import inventory, reports_written
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent, ScriptedRelay, sign_report_batch
from tools.lab.waiting import until

#: A burst of about ten of the events below, and one more in 100 seconds.
BURST_MIB, KIB_PER_S = 0.01, 0.01

DAY_MS = 86_400_000


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ControllerDirectory:
    monkeypatch.setattr(report_events, "COUNT_INTERVAL_S", 0.05)
    return ControllerDirectory(tmp_path, budget_burst_mib=BURST_MIB, budget_kib_per_s=KIB_PER_S)


def events(count: int, first: int = 1, text: str = "x" * 500) -> list[Report]:
    event = observation_pb2.LocalEvent(program="p", type="t", text=text)
    return [Report(sequence=number, local_event=event) for number in range(first, first + count)]


def counts(controller: Controller) -> Any:
    return controller.body(ROOT, "nodes/n1", DROPPED_REPORTS)


async def live(controller: Controller, reports: list[Report], source: str = "s1") -> None:
    agent = ScriptedAgent(controller, source=source, agent_instance_id="one")
    assert (await agent.handshake()).welcome.reports_acknowledged == reports[0].sequence - 1
    for report in reports:
        await agent.send(report=report)
    while (await agent.receive("report_ack")).report_ack.sequence < reports[-1].sequence:
        pass
    await leave(controller, agent)


async def replay_reports(controller: Controller, reports: list[Report]) -> None:
    agent, first = ScriptedAgent(controller, agent_instance_id="one"), reports[0].sequence
    await agent.handshake(backlog_reports=len(reports), oldest_report=first)
    await agent.replay(first, *reports)
    await agent.receive("lock_released")
    await leave(controller, agent)


async def buffered(controller: Controller, reports: list[Report]) -> None:
    relay = ScriptedRelay(controller)
    await relay.handshake()
    await relay.connect_node(0, "n1", "s1")
    await recorded_of(controller, "n1")
    await relay.close(0)
    await relay.send(
        buffered_reports=relay_pb2.BufferedReports(
            node="n1", source="s1", batch=sign_report_batch("n1", "s1", *reports)
        )
    )
    assert (await relay.receive_kind("buffered_reports")).sequence == reports[-1].sequence


async def leave(controller: Controller, agent: ScriptedAgent) -> None:
    agent.disconnect()
    await until(lambda: len(controller.host.node_links.links) == 0)


async def was_last_heard(controller: Controller, ago_ms: int) -> None:
    """Writes a report that was charged to the budget the given time ago."""
    body = node_pb2.ActualState()
    await controller.submit(
        lambda p: p.write(
            ROOT, "nodes/n1", ACTUAL_STATE, body, principal="node:n1", report=("s0", 1, p.wall_ms - ago_ms)
        )
    )


WAYS = pytest.mark.parametrize("send", [live, replay_reports, buffered])


@WAYS
async def test_reports_over_the_budget_are_acknowledged_and_counted(
    controller: Controller, send: Callable[..., Any]
) -> None:
    await send(controller, events(40))
    written = reports_written(controller)
    assert 10 <= written <= 12
    assert counts(controller).over_budget == 40 - written


@WAYS
async def test_event_that_exceeds_event_limits_is_not_written(controller: Controller, send: Callable[..., Any]) -> None:
    await send(controller, [*events(1, text="x" * 501), *events(1, first=2)])
    assert (reports_written(controller), counts(controller).invalid) == (1, 1)


@WAYS
async def test_invalid_values_do_not_reach_the_log(controller: Controller, send: Callable[..., Any]) -> None:
    state = node_pb2.ActualState(components=running_app("1"))
    state.report_time.seconds = 10**12
    app_state(state).configuration.update({"level": math.nan, "port": 1})
    await send(controller, [Report(sequence=1, actual_state=state)])
    write = controller.replica.state.winner(Key(ROOT, "nodes/n1", ACTUAL_STATE))
    assert write is not None
    stored = write.event().actual_state
    assert (app_state(stored).version, stored.HasField("report_time")) == ("1", False)
    assert dict(app_state(stored).configuration.items()) == {"level": None, "port": 1}
    assert counts(controller).repaired == 1


async def test_new_link_source_or_leader_does_not_refill_the_budget(directory: ControllerDirectory) -> None:
    async with directory.serve() as controller:
        await controller.create_node("n1")
        await live(controller, events(20))
        written = reports_written(controller)
        await replay_reports(controller, events(20, first=21))
    async with directory.serve("r2") as controller:
        await live(controller, events(20, first=41))
        await live(controller, events(20), source="another")
        assert reports_written(controller) == written
        assert counts(controller).over_budget == 80 - written


async def test_drop_counters_cannot_flood_the_log(controller: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report_events, "COUNT_INTERVAL_S", 3600.0)
    await replay_reports(controller, events(20))
    before = counts(controller)
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await agent.send(report=events(1, first=21)[0])
    assert await agent.is_silent_for(0.3)
    assert counts(controller) == before


async def test_dropped_large_reports_are_not_delayed_individually(
    controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(report_events, "COUNT_INTERVAL_S", 3600.0)
    await replay_reports(controller, events(3, text="x" * 150_000))
    assert counts(controller).invalid == 3


async def test_failover_does_not_truncate_a_long_offline_backlog(directory: ControllerDirectory) -> None:
    async with directory.serve() as controller:
        await controller.create_node("n1")
        await was_last_heard(controller, DAY_MS)
        await replay_reports(controller, events(300))
    async with directory.serve("r2") as controller:
        await replay_reports(controller, events(300, first=301))
        assert (reports_written(controller), counts(controller)) == (600, None)


async def test_backlog_is_not_truncated_if_a_relay_buffered_its_start(directory: ControllerDirectory) -> None:
    async with directory.serve() as controller:
        await controller.create_node("n1")
        relay = ScriptedRelay(controller)
        await relay.handshake()
        await relay.connect_node(0, "n1", "s1")
        await recorded_of(controller, "n1")
        await was_last_heard(controller, DAY_MS)
    async with directory.serve("r2") as controller:
        relay = ScriptedRelay(controller)
        await relay.handshake()
        batch = sign_report_batch("n1", "s1", *events(64))
        await relay.send(buffered_reports=relay_pb2.BufferedReports(node="n1", source="s1", batch=batch))
        assert (await relay.receive_kind("buffered_reports")).sequence == 64
        await replay_reports(controller, events(300, first=65))
        assert (reports_written(controller), counts(controller)) == (364, None)


async def test_offline_credit_moves_with_the_node(controller: Controller) -> None:
    await controller.declare("hall")
    await was_last_heard(controller, DAY_MS)
    await controller.submit(lambda p: move_node(p, "nodes/n1", ROOT, "hall", principal="user:test"))
    await replay_reports(controller, events(300))
    assert reports_written(controller) == 300


async def test_node_without_a_backlog_accumulates_no_credit(controller: Controller) -> None:
    await was_last_heard(controller, DAY_MS)
    await live(controller, events(40))
    assert reports_written(controller) <= 12


async def test_the_newest_state_waits_for_the_budget_and_is_not_dropped(tmp_path: Path) -> None:
    async with ControllerDirectory(tmp_path, budget_burst_mib=0.01, budget_kib_per_s=100).serve() as controller:
        await controller.create_node("n1")
        states = [node_pb2.ActualState(components=running_app(version, {"text": "x" * 60_000})) for version in "123"]
        await replay_reports(controller, [Report(sequence=1, actual_state=state) for state in states])
        assert app_state(controller.body(ROOT, "nodes/n1", ACTUAL_STATE)).version == "3"
        assert counts(controller).over_budget == 1


async def test_blobs_over_the_budget_are_not_stored_even_if_their_report_never_ends(controller: Controller) -> None:
    chunks = [random.randbytes(20_000) for _ in range(5)]
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await agent.report(1, inventory=inventory(*chunks, b"never sent"))
    await agent.receive("want_values")
    for chunk in chunks:
        await agent.send(chunk=nodelink_pb2.ValueChunk(digest=sha256_digest(chunk), data=chunk))
    await agent.send(heartbeat=nodelink_pb2.AgentHeartbeat())
    await agent.receive("heartbeat_ack")
    assert len(controller.host.node_links.link_manager.blobs.digests()) == 1


async def test_handshakes_that_record_new_keys_are_limited(controller: Controller) -> None:
    for _ in range(5):
        agent = ScriptedAgent(controller, agent_instance_id="one")
        await agent.send(hello=agent.hello())
        proof = agent.proof(await agent.receive())
        proof.encryption_key.CopyFrom(reconnect_pb2.EncryptionKey(public_key=random.randbytes(32)))
        await agent.send(proof=proof)
        answer = await agent.receive()
    assert answer.goodbye.reason == nodelink_pb2.LINK_END_BUSY
    assert answer.goodbye.retry_after.seconds > 0


async def test_extreme_numbers_in_hello_and_heartbeat_are_tolerated(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    assert (await agent.handshake(backlog_reports=2**64 - 1)).HasField("welcome")
    heartbeat = nodelink_pb2.AgentHeartbeat(backlog_reports=2**64 - 1)
    heartbeat.rtt.seconds = 2**62
    await agent.send(heartbeat=heartbeat)
    assert await agent.receive("heartbeat_ack")
    await leave(controller, agent)
    await controller.clock.advance(seconds=MAX_CONNECT_S)
    await until(lambda: (state := controller.body(ROOT, "nodes/n1", LINK_STATE)) and "lost" in state.reason)
    reply = await controller.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))
    assert reply.node.connectivity.quality.rtt.seconds <= 3600
