"""Commands to nodes of a frozen domain."""

from __future__ import annotations

import pytest

from controller.fleet.facts import timestamp
from federation.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import command_pb2, domain_pb2
from tests.federation_fixture import ROOT
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent
from tests.unit.controller.nodelink.served_links import Served
from tests.unit.controller.nodelink.test_commands_served import PENDING, issue


@pytest.mark.parametrize(
    "action",
    [
        command_pb2.Action(restart=command_pb2.Restart()),
        command_pb2.Action(run_script=command_pb2.RunScript(script="clean")),
    ],
)
async def test_each_action_that_changes_a_node_waits_for_a_freeze(
    served: Served, action: command_pb2.Action
) -> None:
    freeze = domain_pb2.ChangeFreeze(end_time=timestamp(2**41), reason="elections")
    spec = domain_pb2.DomainSpec(freezes=[freeze])
    # The emergency of somebody who has a role only below the root.
    local = facts_pb2.CommandFact(
        command_id="local",
        action=action,
        nodes=["n1"],
        expire_time=timestamp(2**41),
        override_constraints="just in case",
        override_domain="zone",
    )

    def declare(proposal: Proposal) -> None:
        proposal.write(ROOT, f"domains/{ROOT}", "domain_spec", spec, principal="user:alice")
        proposal.write(ROOT, "commands/local", "command", local, principal="user:bob")

    await served.submit(declare)
    agent = ScriptedAgent(served)
    await agent.greet()
    waiting = await issue(served, "n1", action=action)
    ping = await issue(served, "n1")
    assert (await agent.hear("command")).command.command_id == ping.id
    for command_id in (waiting.id, "local"):
        delivery = served.body(ROOT, f"commands/{command_id}/n1", "delivery")
        assert (delivery.state, delivery.reason) == (PENDING, "NODE_MUST_NOT_CHANGE")
