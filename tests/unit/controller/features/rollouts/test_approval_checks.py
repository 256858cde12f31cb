"""Where a domain demands approval, no other write than an approved rollout changes software."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.fleet.layers.attempts import attempts_in
from federation.errors import WrongState
from federation.events.aspects import DESIRED_STATE, DOMAIN_SPEC, POLICY
from federation.events.identifiers import Key
from souverix.v1 import (
    artifact_pb2,
    command_pb2,
    domain_pb2,
    node_pb2,
    policy_pb2,
    supply_chain_pb2,
)
from tests.unit.controller.features.rollouts.two_people import (
    ADMIN,
    ALICE,
    V2,
    add_node,
    approve,
    edit,
    move,
    serving_people,
    set_domain,
    start,
    version_of,
    write,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.rpc.cut_off_zone import FLEET_ADMIN, ZONE, cut_off_zone
from tests.unit.controller.single_controllers import refusal
from tools.lab.waiting import until


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Controller]:
    """The node n1 has version 1.0 by a policy. Nodes with the tag "lab" get 2.0. The region demands approval."""
    async with serving_people(tmp_path) as controller:
        await add_node(controller, "n1")
        await create_policy(controller, "zone", "all", target_version="1.0")
        await create_policy(
            controller, "zone", "lab", target_version="2.0", tags=["lab"], priority=1
        )
        await set_domain(controller, "region", requires_approval=True)
        yield controller


async def assert_needs_approval(call: Any) -> None:
    code, _, text = await refusal(call)
    assert code is grpc.StatusCode.FAILED_PRECONDITION
    assert "approv" in text


async def create_policy(served: Controller, domain: str, policy: str, **spec: Any) -> None:
    request = policy_pb2.CreatePolicyRequest(
        domain=domain, policy_id=policy, spec=policy_pb2.PolicySpec(**spec)
    )
    await served.stub.CreatePolicy(request, **ADMIN)


async def set_policy(served: Controller, policy: str, **spec: Any) -> None:
    changed = policy_pb2.Policy(
        name=f"domains/zone/policies/{policy}", spec=policy_pb2.PolicySpec(**spec)
    )
    request = policy_pb2.UpdatePolicyRequest(policy=changed)
    request.update_mask.paths.extend(f"spec.{name}" for name in spec)
    await served.stub.UpdatePolicy(request, **ALICE)


async def delete_policy(served: Controller, policy: str) -> None:
    request = policy_pb2.DeletePolicyRequest(name=f"domains/zone/policies/{policy}")
    await served.stub.DeletePolicy(request, **ALICE)


def update(node: str = "n1", **fields: Any) -> node_pb2.UpdateNodeRequest:
    return node_pb2.UpdateNodeRequest(node=node_pb2.Node(name=f"nodes/{node}", **fields))


async def offer(served: Controller, domain: str, artifact: str, version: str, digit: str) -> None:
    spec = artifact_pb2.ArtifactSpec(
        kind=supply_chain_pb2.ARTIFACT_KIND_PACKAGE,
        component="gw",
        version=version,
        digest=f"sha256:{digit * 64}",
    )
    request = artifact_pb2.CreateArtifactRequest(domain=domain, artifact_id=artifact, spec=spec)
    await served.stub.CreateArtifact(request, **ADMIN)


async def test_no_write_of_a_node_gives_it_another_version(served: Controller) -> None:
    changes: list[dict[str, Any]] = [
        {"desired_state": V2},
        {"desired_state": {"components": {"modem": {"target_version": "2"}}}},
        {"desired_state": {"policy": "lab"}},
        {"spec": {"tags": ["lab"]}},
        {"spec": {"component_type": "another-product"}},
    ]
    for fields in changes:
        await assert_needs_approval(served.stub.UpdateNode(update(**fields), **ALICE))
    await assert_needs_approval(add_node(served, "n2", desired_state=V2))
    batch = node_pb2.BatchUpdateNodesRequest(items=[update(desired_state=V2)])
    [result] = (await served.stub.BatchUpdateNodes(batch, **ALICE)).results
    assert "demands approval" in result.status.message
    assert version_of(served, "n1") == "1.0"


async def test_no_version_comes_back_from_a_conflict(tmp_path: Path) -> None:
    async with cut_off_zone(tmp_path) as zone:
        demand = domain_pb2.DomainSpec(requires_approval=True)
        await zone.top.write(Key("global", "domains/global", DOMAIN_SPEC), demand)
        values: list[tuple[Key, Any]] = [
            (Key(ZONE, "nodes/n1", DESIRED_STATE), node_pb2.DesiredState),
            (Key(ZONE, "policies/p1", POLICY), policy_pb2.PolicySpec),
        ]
        for key, message in values:
            await zone.declare(key, message())
            request = await zone.lose(key, message(target_version="2"), message(target_version="1"))
            with pytest.raises(WrongState, match="demands approval"):
                await zone.here.api.restore_conflict_value(request, FLEET_ADMIN)


async def test_all_else_about_nodes_stays_free(served: Controller) -> None:
    await served.stub.UpdateNode(update(spec={"tags": ["north"]}), **ALICE)
    await served.stub.UpdateNode(update(desired_state={"configuration": {"x": 1}}), **ALICE)
    await add_node(served, "n2", spec={"tags": ["lab"]})
    await add_node(served, "n3", "other", desired_state=V2)
    assert version_of(served, "n3", "other") == "2.0"


async def test_no_command_names_a_version_or_content(served: Controller) -> None:
    def issue(**apply: Any) -> Any:
        action = command_pb2.Action(apply_config=command_pb2.ApplyConfig(document={}, **apply))
        request = command_pb2.IssueCommandRequest(targets={"nodes": ["n1"]}, action=action)
        return served.stub.IssueCommand(request, **ALICE)

    await assert_needs_approval(issue(target_version="2.0"))
    await assert_needs_approval(issue(components={"modem": {"target_version": "2"}}))
    await issue()


async def test_no_policy_brings_a_node_under_another_version(served: Controller) -> None:
    await assert_needs_approval(create_policy(served, "zone", "new", target_version="3.0"))
    await assert_needs_approval(set_policy(served, "all", target_version="3.0"))
    await assert_needs_approval(set_policy(served, "all", priority=2))
    await assert_needs_approval(set_policy(served, "all", enforced=True))
    await assert_needs_approval(set_policy(served, "lab", tags=[]))
    await assert_needs_approval(delete_policy(served, "lab"))


async def test_policies_change_in_all_else_and_are_deleted_from_the_weakest(
    served: Controller,
) -> None:
    await set_policy(served, "all", configuration={"x": 1})
    await create_policy(served, "zone", "values", configuration={"x": 2})
    await create_policy(served, "other", "new", target_version="3.0")
    await delete_policy(served, "all")
    await delete_policy(served, "lab")


async def test_a_demand_refuses_no_write_above_its_domain(served: Controller) -> None:
    await assert_needs_approval(
        create_policy(served, "region", "fix", target_version="3.0", enforced=True)
    )
    await create_policy(served, "global", "fix", target_version="3.0")
    await offer(served, "global", "first", "3.0", "a")


async def test_a_move_neither_changes_the_version_nor_leaves_the_demand(served: Controller) -> None:
    assert (await refusal(move(served, "n1", "other")))[0] is grpc.StatusCode.PERMISSION_DENIED
    await add_node(served, "n2", "other")
    await assert_needs_approval(move(served, "n2", "zone"))
    await add_node(served, "n3", "other", desired_state=V2)
    await move(served, "n3", "zone")
    await move(served, "n1", "other", ADMIN)


async def test_no_node_joins_an_approved_rollout_by_a_tag_or_a_move(served: Controller) -> None:
    v3 = node_pb2.DesiredState(target_version="3.0")
    await start(served, target=v3, node_filter="tags:canary", condition="battery >= 101")
    await approve(served)
    await assert_needs_approval(served.stub.UpdateNode(update(spec={"tags": ["canary"]}), **ALICE))
    await served.stub.UpdateNode(update(spec={"tags": ["north"]}), **ALICE)
    await add_node(served, "n2", "other", desired_state=V2, spec={"tags": ["canary"]})
    await assert_needs_approval(move(served, "n2", "zone"))


async def test_a_declared_version_gets_no_first_content(served: Controller) -> None:
    await assert_needs_approval(offer(served, "zone", "of-a-policy", "1.0", "b"))
    await start(served, target=node_pb2.DesiredState(target_version="4.0"))
    await approve(served)
    await assert_needs_approval(offer(served, "zone", "gw-4", "4.0", "b"))


@pytest.mark.parametrize(
    "brought",
    [
        {"action": {"apply_config": {"target_version": "3.0", "document": {}}}},
        {"undoes": "domains/zone/rollouts/earlier"},
    ],
    ids=["command", "undo"],
)
async def test_no_node_joins_an_approved_command_or_undo(served: Controller, brought: Any) -> None:
    await start(served, node_filter="tags:canary", **brought)
    await approve(served)
    await assert_needs_approval(served.stub.UpdateNode(update(spec={"tags": ["canary"]}), **ALICE))


async def roll_out(served: Controller, **target: Any) -> None:
    """Brings n1 under version 3.0 by an approved rollout."""
    await start(served, ADMIN, target=target or {"target_version": "3.0"})
    await approve(served)
    await until(lambda: version_of(served, "n1") == "3.0", "the layer")


async def test_no_version_that_is_set_again_beats_an_approved_rollout(served: Controller) -> None:
    own = node_pb2.DesiredState(target_version="2.0")
    await write(served, Key("zone", "nodes/n1", DESIRED_STATE), own)
    await roll_out(served)
    await assert_needs_approval(served.stub.UpdateNode(update(desired_state=own), **ALICE))
    await assert_needs_approval(set_policy(served, "all", target_version="1.0"))
    await set_policy(served, "all", display_name="All")
    await delete_policy(served, "all")
    assert version_of(served, "n1") == "3.0"


async def test_no_namesake_hides_the_policy_that_a_rollout_has_brought(served: Controller) -> None:
    await create_policy(served, "global", "next", target_version="3.0", tags=["none"])
    own = node_pb2.DesiredState(target_version="0.9")
    await write(served, Key("zone", "nodes/n1", DESIRED_STATE), own)
    await roll_out(served, policy="next")
    await assert_needs_approval(create_policy(served, "zone", "next", display_name="Empty"))


async def test_a_target_without_versions_does_not_end_an_approved_version(
    served: Controller,
) -> None:
    await roll_out(served)
    await edit(served, target={"configuration": {"x": 1}})

    def last_reason() -> str:
        return attempts_in(served.replica.state, "zone", "nodes/n1").attempts[-1].reason

    await until(lambda: "demands approval" in last_reason(), "the refusal")
    assert version_of(served, "n1") == "3.0"


async def test_adding_and_removing_a_component_need_approval(served: Controller) -> None:
    for updater in ("files", "removed"):
        change: dict[str, Any] = {"components": {"web": {"updater": updater}}}
        await assert_needs_approval(served.stub.UpdateNode(update(desired_state=change), **ALICE))
        await assert_needs_approval(create_policy(served, "zone", "web", **change))
        await assert_needs_approval(set_policy(served, "lab", **change))
