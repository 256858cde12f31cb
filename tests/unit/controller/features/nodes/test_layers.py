"""A rollout leaves a node's own values, yields to later declarations, and the node says where its values come from."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.json_format import MessageToDict

from controller.features.nodes.writes import NodeWrites
from controller.features.policies.api import PolicyMethods
from controller.fleet.facts import timestamp
from federation.errors import FederationError
from federation.events.aspects import DESIRED_STATE, NODE_ATTEMPTS, POLICY
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2
from souverix.v1 import authority_pb2, history_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.federation_fixture import ROOT
from tests.unit.controller.features.rollouts.rollout_steps import NAME, add_nodes, desired, start
from tests.unit.controller.harness import Controller
from tests.unit.controller.rpc.cut_off_zone import FLEET_ADMIN, ZONE, cut_off_zone
from tests.unit.controller.single_controllers import refusal
from tools.lab.waiting import until

NODE, BASE = "nodes/n1", f"domains/{ROOT}/policies/base"


def change(*mask: str, renewed: tuple[str, ...] = (), **state: Any) -> node_pb2.UpdateNodeRequest:
    return node_pb2.UpdateNodeRequest(
        node={"name": NODE, "desired_state": state},
        update_mask={"paths": mask},
        renewed_fields=renewed,
    )


def edit(*mask: str, **spec: Any) -> policy_pb2.UpdatePolicyRequest:
    return policy_pb2.UpdatePolicyRequest(
        policy={"name": BASE, "spec": spec}, update_mask={"paths": mask}
    )


async def prepare(root: Controller, policy: Any, own: Any, target: Any) -> None:
    """Declares a policy and the state of a node, and then lays a rollout on it."""
    await add_nodes(root, "n1")
    creation = policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="base", spec=policy)
    await root.stub.CreatePolicy(creation)
    await root.stub.UpdateNode(change("desired_state", **own))
    before = desired(root, "n1")
    await start(root, target=target)
    await until(lambda: desired(root, "n1") != before, "the layer")


async def get(root: Controller, **fields: Any) -> node_pb2.Node:
    reply = await root.stub.GetNode(node_pb2.GetNodeRequest(name=NODE, **fields))
    node: node_pb2.Node = reply.node
    return node


async def why(root: Controller, field: str) -> list[tuple[bool, str, str]]:
    reply = await root.stub.ExplainNode(node_pb2.ExplainNodeRequest(name=NODE, field=field))
    decides = history_pb2.EXPLANATION_ROLE_DECIDES
    return [(each.role == decides, each.event.resource, each.note) for each in reply.chain]


async def test_a_rollout_of_one_value_leaves_the_others_and_each_is_explained(
    root: Controller,
) -> None:
    own = {"site": "lisbon", "log": {"level": "notice"}, "password": "secret:v1:x", "old": None}
    await prepare(
        root,
        {"configuration": {"log": {"level": "info", "files": 3}, "old": 1}},
        {"configuration": own},
        {"configuration": {"log": {"level": "warning"}}},
    )
    node = await get(root)
    effective = node.effective_desired_state
    assert MessageToDict(node.desired_state.configuration) == own
    assert MessageToDict(effective.desired_state.configuration) == {
        "site": "lisbon",
        "log": {"level": "warning", "files": 3},
        "password": "secret:v1:x",
    }
    assert effective.decided_by["configuration"] == NAME
    assert effective.decided_by["configuration.log.files"] == BASE
    assert effective.decided_by["configuration.site"] == NODE
    assert node.connectivity.sync_debt.backlog.config_updates == 1
    # Of the four values that differ, one is a rule of a policy.
    assert (node.drift.drifting_object_count, node.drift.policy_drift.violations) == (4, 1)
    [attempt] = node.attempts
    assert (attempt.rollout, attempt.state) == (NAME, "updating")
    assert attempt.components[0].config_hash == effective.desired_state.config_hash

    for key, expected in {
        "log.level": [(True, NAME), (False, NODE), (False, BASE)],
        "log": [(True, NAME), (True, BASE), (False, NODE)],
        "site": [(True, NODE)],
        "old": [(True, NODE), (False, BASE)],
        "absent": [],
    }.items():
        assert [each[:2] for each in await why(root, f"configuration.{key}")] == expected, key


async def test_a_policy_that_is_fixed_after_a_rollout_decides_also_in_the_past(
    root: Controller,
) -> None:
    await prepare(root, {"target_version": "1.0"}, {}, {"target_version": "2.0"})
    await root.stub.DeleteRollout(rollout_pb2.DeleteRolloutRequest(name=NAME))
    await root.stub.UpdatePolicy(edit(display_name="Base"))
    await root.stub.UpdatePolicy(edit("spec", target_version="1.0"))
    assert desired(root, "n1").target_version == "2.0"
    await root.stub.UpdatePolicy(edit(target_version="2.1"))
    decider, layer = await why(root, "target_version")
    assert decider == (True, BASE, f"target_version: it was written after {NAME}")
    assert layer[:2] == (False, NAME)
    then_ms = time.time_ns() // 1_000_000 + 1
    await until(lambda: time.time_ns() // 1_000_000 > then_ms, "a later time")
    await root.stub.UpdatePolicy(edit(target_version="2.2"))
    past = await get(root, as_of_time=timestamp(then_ms))
    assert past.effective_desired_state.desired_state.target_version == "2.1"


@pytest.mark.parametrize("way", ["mask", "no mask", "batch", "policy"])
async def test_a_version_that_is_set_again_on_purpose_beats_a_rollout(
    root: Controller, way: str
) -> None:
    first: dict[str, Any] = {"target_version": "1.0"}
    await prepare(root, first, first, {"target_version": "2.0"})
    await root.stub.UpdateNode(change("desired_state", **first))
    await root.stub.UpdateNode(change("desired_state.config_name", config_name="c", **first))
    await root.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=await get(root)))
    assert desired(root, "n1").target_version == "2.0"
    batch = node_pb2.BatchUpdateNodesRequest(items=[change(**first)])
    await {
        "mask": partial(root.stub.UpdateNode, change("desired_state.target_version", **first)),
        "no mask": partial(root.stub.UpdateNode, change(**first)),
        "batch": partial(root.stub.BatchUpdateNodes, batch),
        "policy": partial(root.stub.UpdatePolicy, edit("spec.target_version", **first)),
    }[way]()
    assert desired(root, "n1").target_version == "1.0"


async def test_only_the_renewed_ones_of_equal_parts_beat_a_rollout(root: Controller) -> None:
    def state(value: str) -> dict[str, Any]:
        components = {name: {"target_version": value} for name in ("a", "b.c")}
        return {"configuration": {"a": value, "b": value}, "components": components}

    await prepare(root, {}, state("1"), state("2"))
    renewed = ("configuration.a", 'components."b.c".target_version')
    await root.stub.UpdateNode(change(renewed=renewed, **state("1")))
    now = desired(root, "n1")
    assert dict(now.configuration) == {"a": "1", "b": "2"}
    assert [now.components[name].target_version for name in ("a", "b.c")] == ["2", "1"]
    code, _, _ = await refusal(root.stub.UpdateNode(change(renewed=("tags",), **state("1"))))
    assert code is grpc.StatusCode.INVALID_ARGUMENT


def layer_of(rollout: str, **fields: Any) -> facts_pb2.Attempt:
    return facts_pb2.Attempt(rollout=rollout, target=f"{1:013}-x", **fields)


async def test_viewers_learn_nothing_new_of_a_domain_that_the_node_has_left(
    root: Controller,
) -> None:
    await add_nodes(root, "n1")
    hidden: dict[str, Any] = {"reason": "hidden", "before": {"state": {"config_name": "hidden"}}}
    attempts = [
        layer_of("domains/left/rollouts/hidden", **hidden),
        layer_of("domains/left/rollouts/r", layer={"state": {"target_version": "2"}}, **hidden),
    ]
    record = facts_pb2.NodeAttempts(attempts=attempts, count=2)
    await root.write(Key(ROOT, NODE, NODE_ATTEMPTS), record)
    explanation = node_pb2.ExplainNodeRequest(name=NODE, field="target_version")
    for reply in (await get(root), await root.stub.ExplainNode(explanation)):
        assert "domains/left/rollouts/r" in str(reply)
        assert "hidden" not in str(reply)
    events = await root.stub.ListNodeEvents(node_pb2.ListNodeEventsRequest(name=NODE))
    assert "hidden" not in str(events)


async def test_a_zone_that_is_cut_off_needs_its_flag_to_set_a_version_again(tmp_path: Path) -> None:
    autonomy = authority_pb2.Autonomy(can_operate_isolated=True, can_modify_policies=True)
    async with cut_off_zone(tmp_path, autonomy) as zone:
        nodes, policies = NodeWrites(zone.here.replica), PolicyMethods(zone.here.replica)
        first: dict[str, Any] = {"target_version": "1.0"}
        await nodes.create_node(node_pb2.CreateNodeRequest(node_id="n1"), FLEET_ADMIN)
        creation = policy_pb2.CreatePolicyRequest(domain=ZONE, policy_id="base", spec={})
        await policies.create(creation, FLEET_ADMIN)
        laid = layer_of(NAME, layer={"state": {"target_version": "2.0"}})
        for key, body in (
            (Key(ZONE, NODE, DESIRED_STATE), node_pb2.DesiredState(**first)),
            (Key(ZONE, "policies/base", POLICY), policy_pb2.PolicySpec(**first)),
            (Key(ZONE, NODE, NODE_ATTEMPTS), facts_pb2.NodeAttempts(attempts=[laid], count=1)),
        ):
            await zone.here.write(key, body)
        await nodes.update_node(change("desired_state", config_name="c", **first), FLEET_ADMIN)
        with pytest.raises(FederationError, match="version"):
            await nodes.update_node(change(**first), FLEET_ADMIN)
        again = edit(**first)
        again.policy.name = f"domains/{ZONE}/policies/base"
        with pytest.raises(FederationError, match="version"):
            await policies.update(again, FLEET_ADMIN)
