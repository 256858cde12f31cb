"""Tests that a zone sees only its own nodes in an upstream rollout, and that rollout lists are complete."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from souverix.client.rollouts import count_wave_nodes
from souverix.v1 import policy_pb2, rollout_pb2
from tests.support.builders.components import app
from tests.unit.controller.features.rollouts.rbac_steps import (
    ADMIN,
    ALICE,
    add_node,
    control_rollout,
    edit_policy,
    serve_with_rbac,
    start_rollout,
    wait_for_rollout,
)
from tests.unit.controller.harness import Controller
from tools.lab.waiting import DEADLINE_S

WHOLE, SHARE = "domains/region/policies/r1", "domains/zone/policies/region.r1"


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_with_rbac(tmp_path) as controller:
        for node, domain in (("n1", "zone"), ("n2", "zone"), ("foreign", "region")):
            await add_node(controller, node, domain)
        await start_rollout(controller, ADMIN, f"{WHOLE}-elsewhere", tags=["none"])
        await start_rollout(controller, ADMIN, WHOLE, strategy={"condition": "id != foreign-2"})
        await wait_for_rollout(controller, lambda rollout: sum(w.updating for w in rollout.waves) == 3, WHOLE)
        yield controller


async def pages(call: Any, request: Any) -> list[Any]:
    request.page_size = 1
    replies = [await call(request, **ALICE)]
    while replies[-1].next_page_token:
        request.page_token = replies[-1].next_page_token
        replies.append(await call(request, **ALICE))
    return replies


async def test_share_includes_only_the_domains_own_nodes(controller: Controller) -> None:
    await controller.stub.ControlRollout(
        rollout_pb2.ControlRolloutRequest(name=WHOLE, action="ROLLOUT_ACTION_PAUSE", reason="foreign"), **ADMIN
    )
    await wait_for_rollout(controller, lambda rollout: rollout.reason.startswith("foreign (paused by "), WHOLE)
    share = (await controller.stub.GetRollout(rollout_pb2.GetRolloutRequest(name=SHARE), **ALICE)).rollout
    reports = await pages(controller.stub.ExplainRollout, rollout_pb2.ExplainRolloutRequest(name=SHARE))
    assert (count_wave_nodes(*share.waves), share.state) == (2, rollout_pb2.ROLLOUT_STATE_PAUSED)
    assert [node.node for report in reports for node in report.nodes] == ["n1", "n2"]
    assert "foreign" not in f"{share} {reports}"
    whole = await controller.stub.GetRollout(rollout_pb2.GetRolloutRequest(name=WHOLE), **ALICE)
    assert whole.rollout.name == SHARE
    for name, code in (
        (f"{WHOLE}-elsewhere", "NOT_FOUND"),
        ("domains/global/policies/r1", "PERMISSION_DENIED"),
        (f"{SHARE}-elsewhere", "NOT_FOUND"),
        ("domains/other/policies/region.r1", "NOT_FOUND"),
    ):
        with pytest.raises(grpc.aio.AioRpcError, match=code):
            await controller.stub.GetRollout(rollout_pb2.GetRolloutRequest(name=name), **ALICE)
    for action, name, code in (
        ("RESUME", SHARE, "FAILED_PRECONDITION"),
        ("UNDO", SHARE, "INVALID_ARGUMENT"),
        ("UNDO", WHOLE, "PERMISSION_DENIED"),
        ("APPROVE", WHOLE, "PERMISSION_DENIED"),
    ):
        with pytest.raises(grpc.aio.AioRpcError, match=code):
            await control_rollout(controller, f"ROLLOUT_ACTION_{action}", ALICE, name)


async def test_watch_follows_a_share_and_omits_policies_that_are_not_inherited(controller: Controller) -> None:
    rollouts = controller.stub.WatchRollouts(
        rollout_pb2.WatchRolloutsRequest(domain="zone", include_shares=True), **ALICE
    )
    policies = controller.stub.WatchPolicies(policy_pb2.WatchPoliciesRequest(domain="region"), **ALICE)
    async with asyncio.timeout(DEADLINE_S):
        for watch, name in ((rollouts, SHARE), (policies, WHOLE)):
            assert (await watch.read()).changed.name == name
            assert (await watch.read()).bookmark
        await edit_policy(controller, ADMIN, f"{WHOLE}-elsewhere", display_name="hidden")
        await edit_policy(controller, ADMIN, WHOLE, display_name="shown")
        await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_PAUSE, ALICE, SHARE)
        replies = [await policies.read()]
        while replies[-1].changed.spec.display_name != "shown":
            replies.append(await policies.read())
        replies.append(await rollouts.read())
        while replies[-1].changed.state != rollout_pb2.ROLLOUT_STATE_PAUSED:
            replies.append(await rollouts.read())
    assert "elsewhere" not in str(replies)
    assert "foreign" not in str(replies)


async def test_running_rollouts_are_listed_before_paused_and_finished_ones(controller: Controller) -> None:
    aborted, paused = "domains/zone/policies/a", "domains/zone/policies/b"
    for name, action in ((paused, "ROLLOUT_ACTION_PAUSE"), (aborted, "ROLLOUT_ACTION_ABORT")):
        await start_rollout(controller, name=name, components=app("3.0"))
        await control_rollout(controller, action, ALICE, name)
        await wait_for_rollout(controller, lambda rollout: rollout.state > rollout_pb2.ROLLOUT_STATE_RUNNING, name)
    request = rollout_pb2.ListRolloutsRequest(domain="zone", include_shares=True, active_first=True)
    replies = await pages(controller.stub.ListRollouts, request)
    assert [reply.rollouts[0].name for reply in replies] == [SHARE, paused, aborted]
    assert {reply.total_size for reply in replies} == {3}
