"""Tests validation of the command results that nodes send."""

from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import get_delivery_key
from federation.events.aspects import DELIVERY
from souverix.v1 import command_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.command_steps import (
    SUCCEEDED,
    issue_command,
    list_deliveries,
    success_result,
    wait_for_delivery,
)
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent

DISPATCHED = command_pb2.DELIVERY_STATE_DISPATCHED
REJECTED = command_pb2.DELIVERY_STATE_REJECTED


async def test_invalid_values_in_the_output_of_a_command_do_not_reach_the_log(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    command = await issue_command(controller, "n1")
    await agent.receive("command")
    await agent.send(result=success_result(command.id, level=float("nan"), port=1))
    await wait_for_delivery(controller, command.name, SUCCEEDED)
    write = controller.replica.state.winner(get_delivery_key(DeliveryTarget(ROOT, command.id, "n1")))
    assert write is not None
    assert dict(write.event().delivery.output.items()) == {"level": None, "port": 1}


async def test_a_result_of_an_unknown_command_is_acknowledged_but_not_recorded(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await agent.send(result=success_result("0" * 32))
    assert (await agent.receive("result_ack")).result_ack.command_id == "0" * 32
    assert controller.body(ROOT, f"commands/{'0' * 32}/n1", DELIVERY) is None


async def test_node_cannot_send_results_for_another_node(controller: Controller) -> None:
    await controller.create_node("n2")
    agent, other = ScriptedAgent(controller), ScriptedAgent(controller, "n2")
    await agent.handshake()
    await other.handshake()
    command = await issue_command(controller, "n1")
    await agent.receive("command")
    await other.send(result=success_result(command.id))
    await other.receive("result_ack")
    assert (await list_deliveries(controller, command.name))[0].state == DISPATCHED
    assert controller.body(ROOT, f"commands/{command.id}/n2", DELIVERY) is None
