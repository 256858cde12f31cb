"""An approval needs a second user, and covers the revision and its strategy."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import grpc
import pytest

from controller.errors.exceptions import AccessDenied
from controller.features.policies.api import PolicyMethods
from controller.features.rollouts.control import RolloutControl
from controller.fleet.revisions.history import read_policy_history
from federation.events.aspects import POLICY
from federation.events.identifiers import Key
from souverix.v1 import attention_pb2, policy_pb2, rollout_pb2
from tests.support.builders.components import app
from tests.unit.controller.features.rollouts.rbac_steps import (
    ADMIN,
    ALICE,
    BOB,
    JOB,
    add_node,
    approve,
    assigned_version,
    control_rollout,
    create_artifact,
    edit_policy,
    get_policy,
    get_rollout,
    override_rollout,
    serve_with_rbac,
    set_domain,
    start_job,
    start_rollout,
    wait_for_rollout,
    write_unchecked,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.rpc.partitioned_zone import ADMIN as ZONE_ADMIN
from tests.unit.controller.rpc.partitioned_zone import FLEET_ADMIN, ZONE, run_partitioned_zone
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

UPSTREAM = "domains/global/policies/r1"
GATED = {"needs_approval": True}
DENIED, REFUSED = grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.FAILED_PRECONDITION


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_with_rbac(tmp_path) as controller:
        await add_node(controller, "n1", spec={"tags": ["one"]})
        await add_node(controller, "n2")
        yield controller


def waits(rollout: rollout_pb2.Rollout) -> bool:
    return rollout.state == rollout_pb2.ROLLOUT_STATE_WAITING


async def approved_for_one_node(controller: Controller) -> None:
    await start_rollout(controller, strategy=GATED, tags=["one"])
    await approve(controller)
    await until(lambda: assigned_version(controller, "n1") == "2.0")


async def test_clearing_the_approval_flag_requires_approval(controller: Controller) -> None:
    await approved_for_one_node(controller)
    await edit_policy(controller, strategy=None)
    await edit_policy(controller, components=app("3.0"))
    assert (await get_policy(controller)).awaits_approval
    assert assigned_version(controller, "n1") == "2.0"
    await approve(controller)
    await edit_policy(controller, components=app("4.0"))
    assert assigned_version(controller, "n1") == "4.0"


async def test_no_author_since_the_last_approval_can_approve(controller: Controller) -> None:
    await start_rollout(controller, strategy=GATED)
    await edit_policy(controller, BOB, priority=1)
    for author in (ALICE, BOB):
        assert (await expect_rpc_error(approve(controller, author))).code is DENIED
    await approve(controller, ADMIN)
    assert (await get_rollout(controller)).approver == "user:admin"
    await edit_policy(controller, BOB, strategy=GATED | {"max_failures": 4})
    assert (await expect_rpc_error(approve(controller, BOB))).code is DENIED
    await approve(controller, ALICE)


async def test_a_widened_rollout_waits_for_a_new_approval(controller: Controller) -> None:
    await approved_for_one_node(controller)
    await edit_policy(controller, tags=[])
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_PAUSE, ALICE)
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_RESUME, ALICE)
    await wait_for_rollout(controller, waits)
    assert not assigned_version(controller, "n2")
    await approve(controller)
    await until(lambda: assigned_version(controller, "n2") == "2.0")


async def test_a_new_strategy_takes_effect_only_with_an_approval(controller: Controller) -> None:
    await approved_for_one_node(controller)
    await edit_policy(controller, strategy=GATED | {"max_unavailable": 1000})
    before = await get_rollout(controller)
    await approve(controller)
    after = await get_rollout(controller)
    assert [(rollout.awaits_approval, rollout.budget) for rollout in (before, after)] == [(True, 10), (False, 1000)]


@pytest.mark.parametrize(
    "setting", [{"waves": [{"percent": 1}]}, {"condition": "battery >= 1"}, {"on_failure": "abort"}]
)
async def test_every_strategy_setting_needs_approval(controller: Controller, setting: Any) -> None:
    await approved_for_one_node(controller)
    await edit_policy(controller, strategy=GATED | setting)
    assert (await get_rollout(controller)).awaits_approval
    await approve(controller)
    assert not (await get_rollout(controller)).awaits_approval


async def test_an_earlier_approval_does_not_cover_a_revert(controller: Controller) -> None:
    await approved_for_one_node(controller)
    await edit_policy(controller, components=app("3.0"))
    await approve(controller)
    await edit_policy(controller, components=app("2.0"))
    assert (await get_rollout(controller)).awaits_approval


async def test_an_exception_does_not_replace_an_approval(controller: Controller) -> None:
    await approved_for_one_node(controller)
    await edit_policy(controller, components=app("3.0"))
    await override_rollout(controller, ALICE, "urgent")
    await wait_for_rollout(controller, waits)
    assert assigned_version(controller, "n1") == "2.0"


async def test_approval_does_not_cover_an_edit_made_after_review(controller: Controller) -> None:
    await start_rollout(controller, strategy=GATED, tags=["one"])
    read = await get_policy(controller)
    await edit_policy(controller, tags=[])
    assert (await expect_rpc_error(approve(controller, etag=read.etag))).code is grpc.StatusCode.ABORTED
    assert (await expect_rpc_error(approve(controller, revision=read.latest_revision))).code is REFUSED


@pytest.mark.parametrize(
    "change", [{"tags": []}, {"strategy": GATED | {"max_unavailable": 1000}}], ids=["selector", "strategy"]
)
async def test_an_approval_does_not_cover_a_concurrent_edit(tmp_path: Path, change: Any) -> None:
    key = Key(ZONE, "policies/r1", POLICY)
    spec: Any = {"components": app("2.0"), "strategy": GATED, "tags": ["one"]}
    async with run_partitioned_zone(tmp_path) as zone:
        await zone.declare(key, policy_pb2.PolicySpec(**spec))
        await write_unchecked(zone.root, key, policy_pb2.PolicySpec(**spec | change))
        await zone.zone.clock.advance(seconds=1)
        approval = rollout_pb2.ControlRolloutRequest(
            name=f"domains/{ZONE}/policies/r1", action=rollout_pb2.ROLLOUT_ACTION_APPROVE
        )
        reply = await RolloutControl(zone.zone.replica).control_rollout(approval, ZONE_ADMIN)
        assert not reply.rollout.awaits_approval
        await zone.zone.receive_from(zone.root)
        history = read_policy_history(zone.zone.state, ZONE, "r1")
        assert history.awaits_approval
        assert [revision.id for revision in history.revisions if revision.is_approved] == [reply.revision]


async def test_an_approval_does_not_cover_a_release_from_a_later_retry(controller: Controller) -> None:
    await start_rollout(controller, strategy=GATED)
    read = await get_policy(controller)
    await create_artifact(controller, "zone", "unreviewed", "2.0", "a")
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_RETRY, ALICE)
    assert (await expect_rpc_error(approve(controller, etag=read.etag))).code is grpc.StatusCode.ABORTED


async def test_resolving_a_conflict_bypasses_no_approval(tmp_path: Path) -> None:
    key = Key(ZONE, "policies/r1", POLICY)
    narrow = policy_pb2.PolicySpec(components=app("2.0"), strategy=GATED, tags=["one"])
    async with run_partitioned_zone(tmp_path) as zone:
        await zone.declare(key, policy_pb2.PolicySpec(strategy=GATED))
        await zone.zone.clock.advance(seconds=1)
        restoration = await zone.lose(key, policy_pb2.PolicySpec(components=app("6")), narrow)
        approval = rollout_pb2.ControlRolloutRequest(
            name=f"domains/{ZONE}/policies/r1", action=rollout_pb2.ROLLOUT_ACTION_APPROVE
        )
        reply = await RolloutControl(zone.zone.replica).control_rollout(approval, ZONE_ADMIN)
        await zone.zone.api.restore_conflict_value(restoration, FLEET_ADMIN)
        history = read_policy_history(zone.zone.state, ZONE, "r1")
        assert history.awaits_approval
        assert [revision.id for revision in history.revisions if revision.is_approved] == [reply.revision]


async def test_inherited_requirement_blocks_edits_retries_and_undos(controller: Controller) -> None:
    await start_rollout(controller, components=app("1.0"), strategy=None)
    await set_domain(controller, "region", requires_approval=True)
    await set_domain(controller, "zone", ALICE, requires_approval=False)
    await edit_policy(controller, components=app("2.0"), strategy={})
    assert "required by domains/region" in (await wait_for_rollout(controller, waits)).reason
    assert assigned_version(controller, "n1") == "1.0"
    await approve(controller)
    await until(lambda: assigned_version(controller, "n1") == "2.0")
    for action in (rollout_pb2.ROLLOUT_ACTION_RETRY, rollout_pb2.ROLLOUT_ACTION_UNDO):
        await control_rollout(controller, action, ALICE)
        assert (await get_rollout(controller)).awaits_approval
        assert (await expect_rpc_error(approve(controller, ALICE))).code is DENIED
        await approve(controller)


async def test_a_requirement_does_not_apply_to_inherited_policies(controller: Controller) -> None:
    await set_domain(controller, "zone", requires_approval=True)
    await start_rollout(controller, ADMIN, UPSTREAM)
    await until(lambda: assigned_version(controller, "n1") == "2.0")
    assert not (await get_rollout(controller, UPSTREAM)).awaits_approval


@pytest.mark.parametrize("strategy", [{}, None], ids=["staged", "unstaged"])
async def test_a_waiting_revision_raises_an_attention_item(controller: Controller, strategy: Any) -> None:
    async def is_raised() -> bool:
        reply = await controller.stub.ListAttentionItems(attention_pb2.ListAttentionItemsRequest(), **ADMIN)
        return any("required by domains/zone" in str(item) for item in reply.items)

    await set_domain(controller, "zone", requires_approval=True)
    await start_rollout(controller, strategy=strategy)
    await until(is_raised)


@pytest.mark.parametrize(("domain", "version"), [("zone", "2.0"), ("global", "")])
async def test_an_enforced_policy_waits_only_for_the_requirements_of_its_own_domain(
    controller: Controller, domain: str, version: str
) -> None:
    await set_domain(controller, domain, requires_approval=True)
    await start_rollout(controller, ADMIN, UPSTREAM, enforced=True, strategy=None)
    assert assigned_version(controller, "n1") == version


async def test_lifting_a_requirement_releases_a_revision_only_with_a_retry(controller: Controller) -> None:
    await set_domain(controller, "region", requires_approval=True)
    await start_rollout(controller, strategy=None)
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_RETRY, ALICE)
    await set_domain(controller, "region", requires_approval=False)
    assert not assigned_version(controller, "n1")
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_RETRY, ALICE)
    assert assigned_version(controller, "n1") == "2.0"


async def test_a_job_waits_for_the_approval_that_it_asks_for(controller: Controller) -> None:
    await start_job(controller, action={"restart": {}}, strategy=GATED)
    assert waits(await wait_for_rollout(controller, lambda rollout: rollout.state, JOB))
    assert (await expect_rpc_error(approve(controller, ALICE, JOB))).code is DENIED
    assert not list(controller.replica.state.iter_subjects("zone", "commands"))
    await approve(controller, name=JOB)
    await until(lambda: any(controller.replica.state.iter_subjects("zone", "commands")))


async def test_forwarded_approval_requires_a_second_user(tmp_path: Path) -> None:
    async with run_partitioned_zone(tmp_path) as zone:
        zone.root.scripted.up.add(zone.zone.name)
        above = RolloutControl(zone.root.replica)
        creation = policy_pb2.CreatePolicyRequest(
            domain=ZONE, policy_id="r1", spec={"components": app("2.0"), "strategy": GATED}
        )
        name = (
            await PolicyMethods(zone.zone.replica, AsyncMock(return_value=None), AsyncMock()).create(
                creation, FLEET_ADMIN
            )
        ).policy.name
        await zone.root.receive_from(zone.zone)
        approval = rollout_pb2.ControlRolloutRequest(name=name, action=rollout_pb2.ROLLOUT_ACTION_APPROVE)
        with pytest.raises(AccessDenied, match="another user must approve"):
            await above.control_rollout(approval, FLEET_ADMIN)
        assert read_policy_history(zone.zone.state, ZONE, "r1").awaits_approval
        reply = await above.control_rollout(approval, ZONE_ADMIN)
        assert reply.rollout.approver == ZONE_ADMIN.principal
