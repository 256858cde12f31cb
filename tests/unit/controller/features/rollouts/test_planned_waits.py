"""A plan asks the gate about a limited number of nodes."""

from unittest.mock import patch

import pytest

from controller.fleet.gate.rules import Gate
from souverix.v1 import job_pb2
from tests.unit.controller.features.rollouts.rollout_steps import CANARY, JOB, add_nodes
from tests.unit.controller.harness import Controller


async def test_the_gate_is_asked_about_the_nodes_that_would_start_first(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.features.rollouts.plan.MAX_PLANNED_STEPS", 2)
    await add_nodes(root, "offline", is_live=False)
    await add_nodes(root, "n1", "n2", "canary")
    spec = job_pb2.JobSpec(action={"restart": {}}, strategy={"waves": [CANARY]})

    with patch.object(Gate, "find_planned_waits", autospec=True, side_effect=Gate.find_planned_waits) as find_waits:
        reply = await root.stub.PreviewJob(job_pb2.PreviewJobRequest(name=JOB, spec=spec))

    assert [call.args[1].subject for call in find_waits.call_args_list] == ["nodes/canary", "nodes/n1"]
    assert [(wave.ready, wave.deferred) for wave in reply.plan.waves] == [(1, 0), (2, 1)]
