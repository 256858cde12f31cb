"""Under an approval requirement, only an approved revision or job changes software."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.fleet.desired.effective import effective_state
from controller.fleet.dispatch.desired_state import DesiredStates
from federation.errors import WrongState
from federation.events.aspects import DESIRED_STATE, DOMAIN_SPEC
from federation.events.identifiers import Key
from souverix.agent.v1 import action_pb2
from souverix.v1 import artifact_pb2, domain_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.support.builders.components import app
from tests.unit.controller.features.rollouts.rbac_steps import (
    ADMIN,
    ALICE,
    V2,
    add_node,
    approve,
    assigned_version,
    control_rollout,
    create_artifact,
    move_node,
    serve_with_rbac,
    set_domain,
    start_rollout,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.rpc.partitioned_zone import FLEET_ADMIN, ZONE, run_partitioned_zone
from tests.unit.controller.single_controllers import expect_rpc_error

pytestmark = pytest.mark.federation

ALL = "domains/zone/policies/all"


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    """The node n1 has version 1.0 by a policy. Nodes with the tag "lab" get 2.0. The region requires approval."""
    async with serve_with_rbac(tmp_path) as controller:
        await add_node(controller, "n1")
        await create_policy(controller, "zone", "all", components=app("1.0"))
        await create_policy(controller, "zone", "lab", components=app("2.0"), tags=["lab"], priority=1)
        await set_domain(controller, "region", requires_approval=True)
        yield controller


async def assert_needs_approval(call: Any) -> None:
    error = await expect_rpc_error(call)
    assert error.code is grpc.StatusCode.FAILED_PRECONDITION
    assert "approv" in error.message


async def create_policy(controller: Controller, domain: str, policy: str, **spec: Any) -> None:
    request = policy_pb2.CreatePolicyRequest(domain=domain, policy_id=policy, spec=policy_pb2.PolicySpec(**spec))
    await controller.stub.CreatePolicy(request, **ADMIN)


async def set_policy(controller: Controller, policy: str, **spec: Any) -> None:
    changed = policy_pb2.Policy(name=f"domains/zone/policies/{policy}", spec=policy_pb2.PolicySpec(**spec))
    request = policy_pb2.UpdatePolicyRequest(policy=changed)
    request.update_mask.paths.extend(f"spec.{name}" for name in spec)
    await controller.stub.UpdatePolicy(request, **ALICE)


async def delete_policy(controller: Controller, policy: str) -> None:
    request = policy_pb2.DeletePolicyRequest(name=f"domains/zone/policies/{policy}")
    await controller.stub.DeletePolicy(request, **ALICE)


def update(node: str = "n1", **fields: Any) -> node_pb2.UpdateNodeRequest:
    return node_pb2.UpdateNodeRequest(node=node_pb2.Node(name=f"nodes/{node}", **fields))


async def test_node_write_cannot_change_its_version(controller: Controller) -> None:
    changes: list[dict[str, Any]] = [
        {"desired_state": V2},
        {"desired_state": {"components": {"modem": {"target_version": "2"}}}},
        {"spec": {"tags": ["lab"]}},
    ]
    for fields in changes:
        await assert_needs_approval(controller.stub.UpdateNode(update(**fields), **ALICE))
    await assert_needs_approval(add_node(controller, "n2", desired_state=V2))
    batch = node_pb2.BatchUpdateNodesRequest(items=[update(desired_state=V2)])
    [result] = (await controller.stub.BatchUpdateNodes(batch, **ALICE)).results
    assert "requires approval" in result.status.message
    assert assigned_version(controller, "n1") == "1.0"


async def test_version_cannot_be_restored_from_a_conflict(tmp_path: Path) -> None:
    async with run_partitioned_zone(tmp_path) as zone:
        demand = domain_pb2.DomainSpec(requires_approval=True)
        await zone.root.write(Key("global", "domains/global", DOMAIN_SPEC), demand)
        key = Key(ZONE, "nodes/n1", DESIRED_STATE)
        await zone.declare(key, node_pb2.DesiredState())
        request = await zone.lose(key, V2, node_pb2.DesiredState(components=app("1")))
        with pytest.raises(WrongState, match="requires approval"):
            await zone.zone.api.restore_conflict_value(request, FLEET_ADMIN)


async def test_other_node_writes_need_no_approval(controller: Controller) -> None:
    await controller.stub.UpdateNode(update(spec={"tags": ["north"]}), **ALICE)
    await controller.stub.UpdateNode(update(desired_state={"components": app(configuration={"x": 1})}), **ALICE)
    await add_node(controller, "n2", spec={"tags": ["lab"]})
    await add_node(controller, "n3", "other", desired_state=V2)
    assert assigned_version(controller, "n3", "other") == "2.0"


async def test_every_policy_edit_waits_for_approval(controller: Controller) -> None:
    def desired() -> Any:
        return effective_state(controller.replica.state, "zone", "nodes/n1").desired.components

    await create_policy(controller, "zone", "new", components=app("3.0"))
    await create_policy(controller, "region", "fix", components=app("4.0"), enforced=True)
    await create_policy(controller, "region", "db", components={"db": {"target_version": "1.0"}})
    await set_policy(controller, "lab", tags=[])
    await set_policy(controller, "all", components=app("1.0", {"x": 1}))
    assert desired() == app("1.0")
    await delete_policy(controller, "all")
    assert desired() == app("1.0")
    await approve(controller, name="domains/zone/policies/lab")
    assert desired() == app("2.0")


async def test_editing_the_domain_releases_no_revision(controller: Controller) -> None:
    await set_policy(controller, "all", components=app("3.0"))
    await set_domain(controller, "region", display_name="Region")
    await set_domain(controller, "zone", ALICE, requires_approval=True)
    assert assigned_version(controller, "n1") == "1.0"


async def test_requirement_does_not_block_other_domains(controller: Controller) -> None:
    await add_node(controller, "n2", "other")
    await create_policy(controller, "global", "fix", components=app("3.0"))
    await create_artifact(controller, "global", "first", "3.0", "a")
    assert assigned_version(controller, "n2", "other") == "3.0"


async def test_move_can_neither_change_the_version_nor_escape_the_requirement(controller: Controller) -> None:
    assert (await expect_rpc_error(move_node(controller, "n1", "other"))).code is grpc.StatusCode.PERMISSION_DENIED
    await add_node(controller, "n2", "other")
    await assert_needs_approval(move_node(controller, "n2", "zone"))
    await add_node(controller, "n3", "other", desired_state=V2)
    await move_node(controller, "n3", "zone")
    await move_node(controller, "n1", "other", ADMIN)


async def test_tag_cannot_select_a_version_from_the_current_or_stable_revision(controller: Controller) -> None:
    await add_node(controller, "canary", spec={"tags": ["lab"]})
    await set_policy(controller, "lab", tags=["new"], strategy={"condition": "battery >= 101"})
    await approve(controller, name="domains/zone/policies/lab")
    for tag in ("lab", "new"):
        await assert_needs_approval(controller.stub.UpdateNode(update(spec={"tags": [tag]}), **ALICE))


async def test_content_cannot_be_added_to_an_already_declared_version(controller: Controller) -> None:
    await assert_needs_approval(create_artifact(controller, "zone", "of-a-policy", "1.0", "b"))
    await start_rollout(controller, components=app("4.0"))
    await approve(controller)
    await assert_needs_approval(create_artifact(controller, "zone", "app-4", "4.0", "b"))


async def approve_version(controller: Controller, version: str) -> None:
    await set_policy(controller, "all", components=app(version))
    await approve(controller, name=ALL)


def delivered_app(controller: Controller) -> action_pb2.ResolvedComponent:
    return DesiredStates(controller.replica.state).resolve_spec("zone", "n1").components["app"]


async def test_content_that_is_published_upstream_after_an_approval_needs_another(controller: Controller) -> None:
    await approve_version(controller, "4.0")
    approved = delivered_app(controller)
    await create_artifact(controller, "global", "late", "4.0", "b")
    assert delivered_app(controller) == approved
    history = await controller.stub.ListPolicyRevisions(policy_pb2.ListPolicyRevisionsRequest(name=ALL), **ADMIN)
    assert "rollout retry zone/all" in history.revisions[0].reason

    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_RETRY, ALICE, ALL)
    assert delivered_app(controller) == approved
    await approve(controller, name=ALL)
    assert delivered_app(controller).payload_digest == f"sha256:{'b' * 64}"


async def test_an_upstream_release_cannot_replace_approved_content(controller: Controller) -> None:
    await create_artifact(controller, "zone", "reviewed", "4.0", "a")
    await approve_version(controller, "4.0")
    assert delivered_app(controller).payload_digest == f"sha256:{'a' * 64}"
    await create_artifact(controller, "global", "other", "4.0", "b")
    deletion = artifact_pb2.DeleteArtifactRequest(name="domains/zone/artifacts/reviewed", force=True)
    await controller.stub.DeleteArtifact(deletion, **ADMIN)

    component = delivered_app(controller)
    assert not component.payload_digest
    assert "does not cover" in component.release.rejection
    node = (await controller.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"), **ADMIN)).node
    assert [held.reason for held in node.effective_desired_state.held_back] == [component.release.rejection]


async def test_a_revision_from_before_the_requirement_uses_a_later_artifact(controller: Controller) -> None:
    await create_artifact(controller, "global", "late", "1.0", "b")
    assert delivered_app(controller).payload_digest == f"sha256:{'b' * 64}"


async def test_adding_and_removing_a_component_need_approval(controller: Controller) -> None:
    for updater in ("files", "removed"):
        change: dict[str, Any] = {"components": {"web": {"updater": updater}}}
        await assert_needs_approval(controller.stub.UpdateNode(update(desired_state=change), **ALICE))
