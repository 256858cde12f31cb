"""An approval needs a second user, and covers the revision and its strategy."""

from __future__ import annotations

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
from tests.unit.controller.features.rollouts.two_people import (
    ADMIN,
    ALICE,
    BOB,
    JOB,
    add_node,
    approve,
    control,
    edit,
    get_policy,
    offer,
    override,
    serving_people,
    set_domain,
    shown,
    start,
    start_job,
    until_shown,
    version_of,
    write,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.rpc.cut_off_zone import ADMIN as ZONE_ADMIN
from tests.unit.controller.rpc.cut_off_zone import FLEET_ADMIN, ZONE, cut_off_zone
from tests.unit.controller.single_controllers import refusal
from tools.lab.waiting import until

UPSTREAM = "domains/global/policies/r1"
GATED = {"needs_approval": True}
DENIED, REFUSED = grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.FAILED_PRECONDITION


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serving_people(tmp_path) as controller:
        await add_node(controller, "n1", spec={"tags": ["one"]})
        await add_node(controller, "n2")
        yield controller


def waits(rollout: rollout_pb2.Rollout) -> bool:
    return rollout.state == rollout_pb2.ROLLOUT_STATE_WAITING


async def approved_for_one_node(served: Controller) -> None:
    await start(served, strategy=GATED, tags=["one"])
    await approve(served)
    await until(lambda: version_of(served, "n1") == "2.0")


async def test_clearing_the_approval_flag_requires_approval(served: Controller) -> None:
    await approved_for_one_node(served)
    await edit(served, strategy=None)
    await edit(served, components=app("3.0"))
    assert (await get_policy(served)).awaits_approval
    assert version_of(served, "n1") == "2.0"
    await approve(served)
    await edit(served, components=app("4.0"))
    assert version_of(served, "n1") == "4.0"


async def test_no_author_since_the_last_approval_can_approve(served: Controller) -> None:
    await start(served, strategy=GATED)
    await edit(served, BOB, priority=1)
    for author in (ALICE, BOB):
        assert (await refusal(approve(served, author)))[0] is DENIED
    await approve(served, ADMIN)
    assert (await shown(served)).approver == "user:admin"
    await edit(served, BOB, strategy=GATED | {"max_failures": 4})
    assert (await refusal(approve(served, BOB)))[0] is DENIED
    await approve(served, ALICE)


async def test_a_widened_rollout_waits_for_a_new_approval(served: Controller) -> None:
    await approved_for_one_node(served)
    await edit(served, tags=[])
    await control(served, rollout_pb2.ROLLOUT_ACTION_PAUSE, ALICE)
    await control(served, rollout_pb2.ROLLOUT_ACTION_RESUME, ALICE)
    await until_shown(served, waits)
    assert not version_of(served, "n2")
    await approve(served)
    await until(lambda: version_of(served, "n2") == "2.0")


async def test_a_new_strategy_takes_effect_only_with_an_approval(served: Controller) -> None:
    await approved_for_one_node(served)
    await edit(served, strategy=GATED | {"max_unavailable": 1000})
    before = await shown(served)
    await approve(served)
    after = await shown(served)
    assert [(each.awaits_approval, each.budget) for each in (before, after)] == [(True, 10), (False, 1000)]


@pytest.mark.parametrize(
    "setting", [{"waves": [{"percent": 1}]}, {"condition": "battery >= 1"}, {"on_failure": "abort"}]
)
async def test_every_strategy_setting_needs_approval(served: Controller, setting: Any) -> None:
    await approved_for_one_node(served)
    await edit(served, strategy=GATED | setting)
    assert (await shown(served)).awaits_approval
    await approve(served)
    assert not (await shown(served)).awaits_approval


async def test_an_earlier_approval_does_not_cover_a_revert(served: Controller) -> None:
    await approved_for_one_node(served)
    await edit(served, components=app("3.0"))
    await approve(served)
    await edit(served, components=app("2.0"))
    assert (await shown(served)).awaits_approval


async def test_an_exception_does_not_replace_an_approval(served: Controller) -> None:
    await approved_for_one_node(served)
    await edit(served, components=app("3.0"))
    await override(served, ALICE, "urgent")
    await until_shown(served, waits)
    assert version_of(served, "n1") == "2.0"


async def test_approval_does_not_cover_an_edit_made_after_review(served: Controller) -> None:
    await start(served, strategy=GATED, tags=["one"])
    read = await get_policy(served)
    await edit(served, tags=[])
    assert (await refusal(approve(served, etag=read.etag)))[0] is grpc.StatusCode.ABORTED
    assert (await refusal(approve(served, revision=read.latest_revision)))[0] is REFUSED


@pytest.mark.parametrize(
    "change", [{"tags": []}, {"strategy": GATED | {"max_unavailable": 1000}}], ids=["selector", "strategy"]
)
async def test_an_approval_does_not_cover_a_concurrent_edit(tmp_path: Path, change: Any) -> None:
    key = Key(ZONE, "policies/r1", POLICY)
    spec: Any = {"components": app("2.0"), "strategy": GATED, "tags": ["one"]}
    async with cut_off_zone(tmp_path) as zone:
        await zone.declare(key, policy_pb2.PolicySpec(**spec))
        await write(zone.top, key, policy_pb2.PolicySpec(**spec | change))
        await zone.here.clock.advance(seconds=1)
        approval = rollout_pb2.ControlRolloutRequest(
            name=f"domains/{ZONE}/policies/r1", action=rollout_pb2.ROLLOUT_ACTION_APPROVE
        )
        reply = await RolloutControl(zone.here.replica).control_rollout(approval, ZONE_ADMIN)
        assert not reply.rollout.awaits_approval
        await zone.here.receive_from(zone.top)
        history = read_policy_history(zone.here.state, ZONE, "r1")
        assert history.awaits_approval
        assert [each.id for each in history.revisions if each.is_approved] == [reply.revision]


async def test_an_approval_does_not_cover_a_release_from_a_later_retry(served: Controller) -> None:
    await start(served, strategy=GATED)
    read = await get_policy(served)
    await offer(served, "zone", "unreviewed", "2.0", "a")
    await control(served, rollout_pb2.ROLLOUT_ACTION_RETRY, ALICE)
    assert (await refusal(approve(served, etag=read.etag)))[0] is grpc.StatusCode.ABORTED


async def test_resolving_a_conflict_bypasses_no_approval(tmp_path: Path) -> None:
    key = Key(ZONE, "policies/r1", POLICY)
    narrow = policy_pb2.PolicySpec(components=app("2.0"), strategy=GATED, tags=["one"])
    async with cut_off_zone(tmp_path) as zone:
        await zone.declare(key, policy_pb2.PolicySpec(strategy=GATED))
        await zone.here.clock.advance(seconds=1)
        restoration = await zone.lose(key, policy_pb2.PolicySpec(components=app("6")), narrow)
        approval = rollout_pb2.ControlRolloutRequest(
            name=f"domains/{ZONE}/policies/r1", action=rollout_pb2.ROLLOUT_ACTION_APPROVE
        )
        reply = await RolloutControl(zone.here.replica).control_rollout(approval, ZONE_ADMIN)
        await zone.here.api.restore_conflict_value(restoration, FLEET_ADMIN)
        history = read_policy_history(zone.here.state, ZONE, "r1")
        assert history.awaits_approval
        assert [each.id for each in history.revisions if each.is_approved] == [reply.revision]


async def test_inherited_requirement_blocks_edits_retries_and_undos(served: Controller) -> None:
    await start(served, components=app("1.0"), strategy=None)
    await set_domain(served, "region", requires_approval=True)
    await set_domain(served, "zone", ALICE, requires_approval=False)
    await edit(served, components=app("2.0"), strategy={})
    assert "required by domains/region" in (await until_shown(served, waits)).reason
    assert version_of(served, "n1") == "1.0"
    await approve(served)
    await until(lambda: version_of(served, "n1") == "2.0")
    for action in (rollout_pb2.ROLLOUT_ACTION_RETRY, rollout_pb2.ROLLOUT_ACTION_UNDO):
        await control(served, action, ALICE)
        assert (await shown(served)).awaits_approval
        assert (await refusal(approve(served, ALICE)))[0] is DENIED
        await approve(served)


async def test_a_requirement_does_not_apply_to_inherited_policies(served: Controller) -> None:
    await set_domain(served, "zone", requires_approval=True)
    await start(served, ADMIN, UPSTREAM)
    await until(lambda: version_of(served, "n1") == "2.0")
    assert not (await shown(served, UPSTREAM)).awaits_approval


@pytest.mark.parametrize("strategy", [{}, None], ids=["staged", "unstaged"])
async def test_a_waiting_revision_raises_an_attention_item(served: Controller, strategy: Any) -> None:
    async def is_raised() -> bool:
        reply = await served.stub.ListAttentionItems(attention_pb2.ListAttentionItemsRequest(), **ADMIN)
        return any("required by domains/zone" in str(each) for each in reply.items)

    await set_domain(served, "zone", requires_approval=True)
    await start(served, strategy=strategy)
    await until(is_raised)


@pytest.mark.parametrize(("domain", "version"), [("zone", "2.0"), ("global", "")])
async def test_an_enforced_policy_waits_only_for_the_requirements_of_its_own_domain(
    served: Controller, domain: str, version: str
) -> None:
    await set_domain(served, domain, requires_approval=True)
    await start(served, ADMIN, UPSTREAM, enforced=True, strategy=None)
    assert version_of(served, "n1") == version


async def test_lifting_a_requirement_releases_a_revision_only_with_a_retry(served: Controller) -> None:
    await set_domain(served, "region", requires_approval=True)
    await start(served, strategy=None)
    await control(served, rollout_pb2.ROLLOUT_ACTION_RETRY, ALICE)
    await set_domain(served, "region", requires_approval=False)
    assert not version_of(served, "n1")
    await control(served, rollout_pb2.ROLLOUT_ACTION_RETRY, ALICE)
    assert version_of(served, "n1") == "2.0"


async def test_a_job_waits_for_the_approval_that_it_asks_for(served: Controller) -> None:
    await start_job(served, action={"restart": {}}, strategy=GATED)
    assert waits(await until_shown(served, lambda each: each.state, JOB))
    assert (await refusal(approve(served, ALICE, JOB)))[0] is DENIED
    assert not list(served.replica.state.iter_subjects("zone", "commands"))
    await approve(served, name=JOB)
    await until(lambda: any(served.replica.state.iter_subjects("zone", "commands")))


async def test_forwarded_approval_requires_a_second_user(tmp_path: Path) -> None:
    async with cut_off_zone(tmp_path) as zone:
        zone.top.scripted.up.add(zone.here.name)
        above = RolloutControl(zone.top.replica)
        creation = policy_pb2.CreatePolicyRequest(
            domain=ZONE, policy_id="r1", spec={"components": app("2.0"), "strategy": GATED}
        )
        name = (
            await PolicyMethods(zone.here.replica, AsyncMock(return_value=None), AsyncMock()).create(
                creation, FLEET_ADMIN
            )
        ).policy.name
        await zone.top.receive_from(zone.here)
        approval = rollout_pb2.ControlRolloutRequest(name=name, action=rollout_pb2.ROLLOUT_ACTION_APPROVE)
        with pytest.raises(AccessDenied, match="another user must approve"):
            await above.control_rollout(approval, FLEET_ADMIN)
        assert read_policy_history(zone.here.state, ZONE, "r1").awaits_approval
        reply = await above.control_rollout(approval, ZONE_ADMIN)
        assert reply.rollout.approver == ZONE_ADMIN.principal
