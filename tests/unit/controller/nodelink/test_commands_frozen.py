"""Commands to nodes of a frozen domain."""

from typing import Any

import pytest

from controller.fleet.commands.decommission_steps import build_step_command
from controller.fleet.dispatch import deliverer
from controller.fleet.state_view import timestamp
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import COMMAND, DELIVERY, DOMAIN_SPEC
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import command_pb2, domain_pb2, lifecycle_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.command_steps import PENDING, issue_command
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent


@pytest.mark.parametrize(
    "action",
    [
        command_pb2.Action(restart=command_pb2.Restart()),
        command_pb2.Action(run_script=command_pb2.RunScript(script="clean")),
    ],
)
async def test_mutating_actions_wait_until_the_freeze_ends(controller: Controller, action: command_pb2.Action) -> None:
    freeze = domain_pb2.ChangeFreeze(end_time=timestamp(2**41), reason="elections")
    spec = domain_pb2.DomainSpec(freezes=[freeze])
    # An emergency command from a user who has a role only in a child domain.
    local = records_pb2.CommandRecord(
        command_id="local",
        action=action,
        nodes=["n1"],
        expire_time=timestamp(2**41),
        override_constraints="just in case",
        override_domain="zone",
    )

    def declare(proposal: Proposal) -> None:
        proposal.write(ROOT, f"domains/{ROOT}", DOMAIN_SPEC, spec, principal="user:alice")
        proposal.write(ROOT, "commands/local", COMMAND, local, principal="user:bob")

    await controller.submit(declare)
    agent = ScriptedAgent(controller)
    await agent.handshake()
    waiting = await issue_command(controller, "n1", action=action)
    ping = await issue_command(controller, "n1")
    assert (await agent.receive("command")).command.command_id == ping.id
    for command_id in (waiting.id, "local"):
        delivery = controller.body(ROOT, f"commands/{command_id}/n1", DELIVERY)
        assert (delivery.state, delivery.reason) == (PENDING, "NODE_MUST_NOT_CHANGE")


async def set_root(controller: Controller, **fields: Any) -> None:
    spec = domain_pb2.DomainSpec(**fields)
    await controller.submit(lambda p: p.write(ROOT, f"domains/{ROOT}", DOMAIN_SPEC, spec, principal="user:alice"))


async def test_only_an_emergency_restart_overtakes_commands_that_wait_for_a_window(controller: Controller) -> None:
    await set_root(controller, constraints={"maintenance_window": "never"})
    agent = ScriptedAgent(controller)
    await agent.handshake()
    apply = await issue_command(controller, "n1", action=command_pb2.Action(apply_desired_state={}))
    restart = await issue_command(controller, "n1", action=command_pb2.Action(restart={}))
    urgent = await issue_command(controller, "n1", action=restart.action, override_constraints="outage")
    assert (await agent.receive("command")).command.command_id == urgent.id
    for command in (apply, restart):
        assert controller.body(ROOT, f"commands/{command.id}/n1", DELIVERY).state == PENDING


async def test_decommissioning_step_continues_when_the_freeze_ends(
    controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deliverer, "PERMISSION_RECHECK_MS", 50)
    closed = {"maintenance_window": "never"}
    await set_root(controller, constraints=closed, freezes=[{"end_time": timestamp(2**41)}])
    agent = ScriptedAgent(controller)
    await agent.handshake()
    moved = lifecycle_pb2.DECOMMISSION_STEP_WORKLOAD_MOVED
    step = build_step_command("n1", moved, 0, "global-control", wall_clock_ms())
    subject = f"commands/{step.command_id}"
    await controller.submit(lambda p: p.write(ROOT, subject, COMMAND, step, principal="user:alice"))
    ping = await issue_command(controller, "n1")
    assert (await agent.receive("command")).command.command_id == ping.id
    assert controller.body(ROOT, f"{subject}/n1", DELIVERY).reason == "NODE_MUST_NOT_CHANGE"
    await set_root(controller, constraints=closed)
    assert (await agent.receive("command")).command.command_id == step.command_id
