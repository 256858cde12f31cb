"""Tests command delivery during failover and event log outages."""

import asyncio
from typing import Any

import grpc

from controller.eventlog.errors import LogUnavailable
from federation.events.aspects import DELIVERY
from souverix.agent.v1 import nodelink_pb2
from souverix.v1 import command_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import ControllerDirectory
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.command_steps import (
    command_request,
    get_command,
    issue_command,
    list_deliveries,
    success_result,
    wait_for_delivery,
)
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import until

PENDING = command_pb2.DELIVERY_STATE_PENDING
DISPATCHED = command_pb2.DELIVERY_STATE_DISPATCHED
AT_MOST_ONCE = command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE


async def test_the_next_leader_resends_only_at_least_once_commands_and_asks_about_the_others(
    directory: ControllerDirectory,
) -> None:
    async with directory.serve() as first:
        await first.create_node("n1")
        agent = ScriptedAgent(first)
        await agent.handshake()
        once = await issue_command(first, "n1", semantics=AT_MOST_ONCE)
        more = await issue_command(first, "n1")
        for _ in range(2):
            await agent.receive("command")
    async with directory.serve() as second:
        agent = ScriptedAgent(second)
        await agent.handshake()
        cancel = (await agent.receive("cancel")).cancel
        assert (cancel.command_id, cancel.cause) == (once.id, nodelink_pb2.CANCEL_CAUSE_NOT_RESENT)
        frame = await agent.receive("command")
        assert (frame.command.command_id, frame.command.attempt) == (more.id, 2)
        assert (await list_deliveries(second, once.name))[0].state == DISPATCHED
        await agent.send(result=success_result(once.id, pong="after all"))
        delivery = await wait_for_delivery(second, once.name, command_pb2.DELIVERY_STATE_SUCCEEDED)
        assert (delivery.reason, delivery.attempts) == ("", 1)


async def test_queued_commands_survive_failover(directory: ControllerDirectory) -> None:
    async with directory.serve() as first:
        await first.create_node("n1")
        command = await issue_command(first, "n1", semantics=AT_MOST_ONCE)
        await until(lambda: first.body(ROOT, f"commands/{command.id}/n1", DELIVERY) is not None)
    async with directory.serve() as second:
        agent = ScriptedAgent(second)
        await agent.handshake()
        frame = await agent.receive("command")
        assert (frame.command.command_id, frame.command.attempt) == (command.id, 1)


async def test_command_is_sent_once_per_link_even_if_the_dispatcher_restarts(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    command = await issue_command(controller, "n1")
    await agent.receive("command")
    await controller.declare("another-domain")
    for ping_ms in range(100):
        await controller.clock.advance(seconds=2)
        await agent.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=ping_ms))
        await agent.receive("heartbeat_ack")
    (delivery,) = await list_deliveries(controller, command.name)
    assert (delivery.state, delivery.attempts) == (DISPATCHED, 1)


async def test_standby_rejects_commands(directory: ControllerDirectory) -> None:
    async with directory.serve("r1"), directory.serve("r2", standby=True) as standby:
        await standby.replica.wait_until_replayed()
        error = await expect_rpc_error(standby.stub.IssueCommand(command_request("n1")))
        assert (error.code, error.info.reason) == (grpc.StatusCode.UNAVAILABLE, "NOT_LEADER")


async def known_key(controller: Controller) -> None:
    """Pins the node's key, so that its next handshake writes nothing."""
    first = ScriptedAgent(controller)
    await first.handshake()
    first.disconnect()
    await until(lambda: controller.host.node_links.links.get("n1") is None)


async def test_nothing_is_sent_before_its_commit_is_durable(controller: Controller) -> None:
    await known_key(controller)
    command = await issue_command(controller, "n1", semantics=AT_MOST_ONCE)
    await until(lambda: controller.body(ROOT, f"commands/{command.id}/n1", DELIVERY) is not None)
    log, durable, append = controller.replica.log, asyncio.Event(), controller.replica.log.append

    async def held_append(*given: Any) -> Any:
        await durable.wait()
        return await append(*given)

    log.append = held_append
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await agent.report_version(1, "1.0")
    for ping_ms in range(10):
        await agent.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=ping_ms))
        assert (await agent.receive()).WhichOneof("kind") == "heartbeat_ack"
        await controller.clock.advance(seconds=0.02)
    assert controller.body(ROOT, f"commands/{command.id}/n1", DELIVERY).state == PENDING
    durable.set()
    kinds = {(await agent.receive()).WhichOneof("kind") for _ in range(2)}
    assert kinds == {"command", "report_ack"}
    assert controller.body(ROOT, f"commands/{command.id}/n1", DELIVERY).state == DISPATCHED


async def test_log_outage_delays_reports_and_commands_without_losing_any(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    command = await issue_command(controller, "n1")
    await agent.receive("command")
    log, append = controller.replica.log, controller.replica.log.append
    rejection: list[Any] = []

    async def unavailable_twice(*given: Any) -> Any:
        if len(rejection) < 2:
            rejection.append(given)
            raise LogUnavailable("the disk is away")
        return await append(*given)

    log.append = unavailable_twice
    await agent.report_version(1, "1.0")
    await agent.send(result=success_result(command.id))
    kinds: set[str] = set()
    while len(kinds) < 2:
        await agent.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=1))
        kinds |= {(await agent.receive()).WhichOneof("kind")} - {"heartbeat_ack"}
    assert kinds == {"report_ack", "result_ack"}
    assert (await get_command(controller, command.name)).done
