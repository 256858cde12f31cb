"""Tests the end of an agent's scheduled connection."""

from tests.support.clock import Clock
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.command_steps import AT_MOST_ONCE, PENDING, duration, issue_command, list_deliveries
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent
from tools.lab.waiting import until


async def may_leave(agent: ScriptedAgent) -> bool:
    await agent.send(leave_request={"return_after": duration(600)})
    return bool((await agent.receive("leave_answer")).leave_answer.granted)


async def test_commands_for_a_possibly_departed_agent_wait_until_it_polls_again(
    controller: Controller, clock: Clock
) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake(connect_interval=duration(600))
    await until(lambda: may_leave(agent))
    command = await issue_command(controller, "n1", semantics=AT_MOST_ONCE)
    await clock.advance(seconds=1)
    assert [delivery.state for delivery in await list_deliveries(controller, command.name)] == [PENDING]
    assert not await may_leave(agent)
    assert (await agent.receive("command")).command.command_id == command.id
