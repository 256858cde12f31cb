"""Every way of writing gives a first configuration the mode MERGE, and keeps the mode that is there."""

from __future__ import annotations

from typing import Any

import grpc
import pytest

from federation.events.aspects import DESIRED_STATE
from souverix.v1 import node_pb2, policy_pb2, rollout_pb2
from tests.components import app
from tests.federation_fixture import ROOT
from tests.unit.controller.features.rollouts.rollout_steps import (
    add_nodes,
    desired,
    start,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import refusal

MERGE, REPLACE = node_pb2.CONFIGURATION_MODE_MERGE, node_pb2.CONFIGURATION_MODE_REPLACE
OWN = {"components": app(configuration={"own": 1})}
MASKS = [[], ["*"], ["desired_state"], ["desired_state.components"]]


async def declare(root: Controller, node: str, mask: list[str], **state: Any) -> int:
    request = node_pb2.UpdateNodeRequest(
        node={"name": f"nodes/{node}", "desired_state": state}, update_mask={"paths": mask}
    )
    mode: int = (await root.stub.UpdateNode(request)).node.desired_state.configuration_mode
    return mode


async def test_a_first_configuration_merges_and_later_ones_keep_the_mode(
    root: Controller,
) -> None:
    policy = policy_pb2.CreatePolicyRequest(
        domain=ROOT, policy_id="base", spec={"components": app(configuration={"base": 1})}
    )
    assert (await root.stub.CreatePolicy(policy)).policy.spec.configuration_mode == MERGE
    await add_nodes(root, *(f"n{number}" for number in range(len(MASKS))))

    for number, mask in enumerate(MASKS):
        node = f"n{number}"
        assert await declare(root, node, mask, **OWN) == MERGE
        assert dict(desired(root, node).components["app"].configuration) == {"base": 1, "own": 1}
        assert await declare(root, node, [], configuration_mode=REPLACE) == REPLACE
        assert await declare(root, node, mask, **OWN) == REPLACE
        assert dict(desired(root, node).components["app"].configuration) == {"own": 1}


async def test_a_batch_and_a_component_get_the_mode_and_a_repeated_request_is_recognised(
    root: Controller,
) -> None:
    item = {"node_id": "n1", "desired_state": {"components": {"modem": OWN}}}
    batch = node_pb2.BatchCreateNodesRequest(items=[item], request_id="once")
    await root.stub.BatchCreateNodes(batch)
    assert (await root.stub.BatchCreateNodes(batch)).results[0].receipt.repeated_request
    stored = DESIRED_STATE.require(root.replica.state, ROOT, "nodes/n1")
    assert stored.configuration_mode == MERGE


@pytest.mark.parametrize(
    "target", [{"configuration_mode": MERGE}, {"configuration_mode": 7, **OWN}]
)
async def test_a_mode_alone_and_an_unknown_mode_are_refused(root: Controller, target: Any) -> None:
    plan = rollout_pb2.PlanRolloutRequest(domain=ROOT, spec={"target": target})
    for call in (start(root, target=target), root.stub.PlanRollout(plan)):
        assert (await refusal(call))[0] is grpc.StatusCode.INVALID_ARGUMENT
