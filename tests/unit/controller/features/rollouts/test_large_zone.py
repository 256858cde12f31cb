"""Tests that a rollout does not treat a dead node as successful while a large zone still shows it as LIVE."""

import time
from functools import partial
from pathlib import Path

from controller.fleet.assignment.states import StepPhase
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.lifecycle.node_steps import submit
from tests.unit.controller.features.rollouts.rollout_steps import (
    add_nodes,
    nodes_assigned_version,
    start_rollout,
    step_state,
    write_report,
)
from tests.unit.controller.single_controllers import serve_root
from tools.lab.waiting import until


async def test_soak_completes_only_after_new_contact_with_the_node(tmp_path: Path) -> None:
    async with serve_root(tmp_path) as controller:
        await add_nodes(controller, "n1")
        table = controller.replica.connectivity
        table.record_connect("n1", ROOT, 0, time.monotonic() - 30)
        await start_rollout(controller)
        await until(lambda: nodes_assigned_version(controller) == ["n1"])
        await submit(controller, partial(write_report, node="n1", version="2.0"))
        await controller.clock.advance(seconds=10)
        assert step_state(controller, "n1") is StepPhase.SOAKING
        table.record_heartbeat("n1", None, 0, time.monotonic())
        await controller.clock.advance(seconds=3)
        assert step_state(controller, "n1") is StepPhase.SUCCEEDED
