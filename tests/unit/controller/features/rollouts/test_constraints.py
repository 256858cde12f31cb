"""A rollout waits until each node may be changed."""

import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from controller.fleet.assignment.states import StepPhase
from controller.fleet.state_view import timestamp
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE
from federation.writes.proposal import Proposal
from souverix.v1 import domain_pb2, node_pb2, rollout_pb2
from tests.support.builders.components import running_app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.lifecycle.node_steps import submit
from tests.unit.controller.features.rollouts.rollout_steps import (
    NAME,
    OK,
    RUNNING,
    add_nodes,
    control_rollout,
    explain_rollout,
    get_rollout,
    nodes_assigned_version,
    set_constraints,
    start_rollout,
    step_state,
    wait_for_rollout_state,
    write_report,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root
from tools.lab.waiting import until


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path) as controller:
        yield controller


async def test_a_node_waits_until_it_matches_the_condition(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start_rollout(controller, condition="version >= 1.5 AND battery >= 50")
    await wait_for_rollout_state(controller, RUNNING)
    await controller.clock.advance(seconds=10)
    assert (await get_rollout(controller)).waves[0].deferred == 1
    await submit(controller, partial(write_report, node="n1", version="1.5"))
    await until(lambda: step_state(controller, "n1") is StepPhase.UPDATING)


async def test_nodes_of_a_frozen_domain_wait_until_it_is_thawed(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    freeze = domain_pb2.ChangeFreeze(end_time=timestamp(2**41), reason="elections")
    await set_constraints(controller, freezes=[freeze])
    await start_rollout(controller)
    await wait_for_rollout_state(controller, RUNNING)
    await controller.clock.advance(seconds=10)
    assert (await get_rollout(controller)).waves[0].deferred == 1
    explanation = await explain_rollout(controller)
    assert explanation.nodes[0].reason == f"domains/{ROOT} is frozen: elections"
    node = await controller.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))
    blocker = node.node.effective_desired_state.change_blocker
    assert list(blocker.reasons) == [explanation.nodes[0].reason]
    await set_constraints(controller)
    await until(lambda: step_state(controller, "n1") is StepPhase.UPDATING)


async def test_a_rollout_continues_when_a_freeze_expires(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await set_constraints(controller, freezes=[{"end_time": {"seconds": int(time.time()) + 30}, "reason": "match"}])
    await start_rollout(controller)
    await controller.clock.advance(seconds=25)
    assert not nodes_assigned_version(controller)
    await controller.clock.advance(seconds=10)
    assert nodes_assigned_version(controller) == ["n1"]


async def test_an_update_waits_for_the_window_and_the_battery_of_each_node(controller: Controller) -> None:
    await add_nodes(controller, "free", "closed", "low")
    # A window of one minute is too short for any update.
    short = node_pb2.Constraints(maintenance_window="00:00-00:01")
    charged = node_pb2.Constraints(min_battery_pct=50)
    weak = node_pb2.ActualState(components=running_app("1.0"), runtime=node_pb2.RuntimeState(health=OK, battery_pct=20))

    def declare(proposal: Proposal) -> None:
        for node, constraints in (("closed", short), ("low", charged)):
            own = node_pb2.DesiredState(constraints=constraints)
            proposal.write(ROOT, f"nodes/{node}", DESIRED_STATE, own, principal="user:alice")
        proposal.write(ROOT, "nodes/low", ACTUAL_STATE, weak, principal="node:low")

    await submit(controller, declare)
    await start_rollout(controller)
    await until(lambda: nodes_assigned_version(controller) == ["free"])
    await controller.clock.advance(seconds=10)
    assert nodes_assigned_version(controller) == ["free"]


async def test_emergency_overrides_constraints_and_its_reason_is_audited(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    freeze = domain_pb2.ChangeFreeze(end_time=timestamp(2**41), reason="elections")
    await set_constraints(controller, freezes=[freeze])
    await start_rollout(controller)
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_OVERRIDE, reason="CVE-2026-1")
    await until(lambda: step_state(controller, "n1") is StepPhase.UPDATING)
    records = [item.write.body() for item in controller.replica.state.audits]
    noted = [(record.resource, record.message) for record in records if record.action == "constraints.overridden"]
    assert noted == [(NAME, "CVE-2026-1")]
