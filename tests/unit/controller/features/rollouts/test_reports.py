"""The status of a rollout explains each domain and node."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

import grpc
import pytest

from controller.features.rollouts.engine import Engine
from controller.features.rollouts.reconciler import RolloutReconciler
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.state_view import timestamp
from controller.scheduling.steady_clock import wall_clock_ms
from souverix.formatting import enum_field_name
from souverix.v1 import attention_pb2, domain_pb2, job_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.rollouts.rollout_steps import (
    COMPLETED,
    JOB,
    NAME,
    PAUSED,
    RUNNING,
    add_nodes,
    control_rollout,
    explain_rollout,
    get_rollout,
    nodes_assigned_version,
    report_rollback,
    report_update_success,
    set_constraints,
    start_job,
    start_rollout,
    wait_for_rollout_state,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, serve_root
from tools.lab.waiting import until


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path) as controller:
        yield controller


async def test_an_explanation_shows_the_slots_of_each_domain(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "n3")
    await start_rollout(controller, max_unavailable=2)
    await until(lambda: len(nodes_assigned_version(controller)) == 2)
    explanation = await explain_rollout(controller)
    (domain,) = explanation.domains
    assert (domain.domain, domain.parent, domain.granted) == (ROOT, "", 2)


async def test_explanation_omits_a_deleted_domain(controller: Controller) -> None:
    async def domains() -> list[str]:
        explanation = await explain_rollout(controller)
        return [domain.domain for domain in explanation.domains]

    await add_nodes(controller, "n1")
    lab = domain_pb2.CreateDomainRequest(domain_id="lab", spec=domain_pb2.DomainSpec(parent=ROOT))
    await controller.stub.CreateDomain(lab)
    await start_rollout(controller)
    part = DomainRollout("lab", ROOT, "policies/r1").key_in("lab")
    await until(lambda: part.read(controller.replica.state) is not None)
    assert await domains() == [ROOT, "lab"]
    deletion = domain_pb2.DeleteDomainRequest(name="domains/lab")
    await controller.stub.DeleteDomain(deletion)
    assert await domains() == [ROOT]


async def test_negative_node_count_is_rejected(controller: Controller) -> None:
    await start_rollout(controller)
    await wait_for_rollout_state(controller, RUNNING)
    request = rollout_pb2.ExplainRolloutRequest(name=NAME, page_size=-1)
    error = await expect_rpc_error(controller.stub.ExplainRollout(request))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "page_size")


async def test_an_explanation_shows_problems_first_and_counts_the_rest(controller: Controller) -> None:
    await add_nodes(controller, "b-away", "a-away", "c-away", is_live=False)
    await add_nodes(controller, "done", "slow")
    await start_rollout(controller)
    await report_update_success(controller, "done")
    request = rollout_pb2.ExplainRolloutRequest(name=NAME, page_size=2)
    reply = await controller.stub.ExplainRollout(request)
    shown = [(node.node, node.domain, node.state) for node in reply.nodes]
    assert shown == [("slow", ROOT, "updating"), ("a-away", ROOT, "deferred")]
    assert reply.node_count == 4


async def is_held(controller: Controller) -> bool:
    await controller.clock.advance(seconds=10)
    reply = await controller.stub.ListAttentionItems(attention_pb2.ListAttentionItemsRequest())
    return any(item.kind == attention_pb2.ATTENTION_KIND_ROLLOUT_BLOCKED for item in reply.items)


async def test_a_stalled_job_needs_attention_until_it_is_deleted(controller: Controller) -> None:
    await add_nodes(controller, "n1", is_live=False)
    await start_job(controller)
    assert await is_held(controller)
    await controller.stub.DeleteJob(job_pb2.DeleteJobRequest(name=JOB))
    assert not await is_held(controller)


async def test_a_failure_needs_attention_until_the_rollout_is_retried(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start_rollout(controller)
    assert not await is_held(controller)
    await report_rollback(controller, "n1")
    assert await is_held(controller)
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_RETRY)
    assert not await is_held(controller)


async def test_deletion_can_be_watched_to_completion_and_then_leaves_the_list(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start_rollout(controller)
    await report_update_success(controller, "n1")
    await wait_for_rollout_state(controller, COMPLETED)
    with patch.object(Engine, "write", return_value=None):
        await controller.stub.DeletePolicy(policy_pb2.DeletePolicyRequest(name=NAME))
        (listed,) = (await controller.stub.ListRollouts(rollout_pb2.ListRolloutsRequest())).rollouts
    assert (listed.summary, listed.state, listed.complete) == ("deletion", 0, False)
    watch = controller.stub.WatchRollouts(rollout_pb2.WatchRolloutsRequest())
    async with asyncio.timeout(30):
        while (await watch.read()).deleted != NAME:
            pass
    watch.cancel()
    assert not (await controller.stub.ListRollouts(rollout_pb2.ListRolloutsRequest())).rollouts


async def test_explanation_reports_why_ready_nodes_are_waiting(controller: Controller) -> None:
    async def reasons() -> list[str]:
        explanation = await explain_rollout(controller)
        return [node.reason for node in explanation.nodes if node.state == "ready"]

    await add_nodes(controller, "c1", "c2", "n1")
    await start_rollout(controller, waves=[{"node_filter": "id = c*"}], max_unavailable=1)
    await until(lambda: nodes_assigned_version(controller))
    await controller.clock.advance(seconds=2)
    assert await reasons() == ["waiting for a slot in the budget", "wave 2 has not started"]
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_PAUSE)
    await wait_for_rollout_state(controller, PAUSED)
    assert await reasons() == ["the rollout is paused"] * 2


async def test_drift_reports_why_a_node_is_waiting(controller: Controller) -> None:
    async def reason(node: str) -> str:
        reply = await controller.stub.GetNode(node_pb2.GetNodeRequest(name=f"nodes/{node}"))
        (delay,) = reply.node.drift.delays
        return enum_field_name(delay, "reason")

    await add_nodes(controller, "c1", "c2", "n1")
    await add_nodes(controller, "c3", is_live=False)
    await start_rollout(controller, waves=[{"node_filter": "id = c*"}], max_unavailable=1)
    await until(lambda: nodes_assigned_version(controller))
    assert [await reason(name) for name in ("c2", "c3", "n1")] == ["SLOT", "CONNECTION", "WAVE"]


async def test_waiting_for_a_freeze_or_another_update_needs_no_attention(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    freeze = {"reason": "sale", "end_time": timestamp(wall_clock_ms() + 15_000)}
    await set_constraints(controller, freezes=[freeze])
    await start_rollout(controller)
    assert not await is_held(controller)
    await until(lambda: nodes_assigned_version(controller))
    await start_job(controller)
    assert not await is_held(controller)


async def test_stalled_job_reports_a_reason_and_stops_needing_attention_at_its_deadline(controller: Controller) -> None:
    await add_nodes(controller, "n1", is_live=False)
    await start_job(controller, ttl=timedelta(seconds=12))
    assert await is_held(controller)
    assert "no node is available as a canary" in (await get_rollout(controller, JOB)).reason
    assert not await is_held(controller)
    assert (await get_rollout(controller, JOB)).state == rollout_pb2.ROLLOUT_STATE_EXPIRED


async def test_a_completed_rollout_counts_a_new_node_without_a_write(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start_rollout(controller)
    await report_update_success(controller, "n1")
    await wait_for_rollout_state(controller, COMPLETED)
    key = DomainRollout(ROOT, ROOT, "policies/r1").key_in(ROOT)
    record = key.read(controller.replica.state)
    await controller.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="late"))
    await controller.clock.advance(seconds=5)
    (counts,) = (await get_rollout(controller)).waves
    assert (counts.succeeded, counts.unapplied) == (1, 1)
    assert key.read(controller.replica.state) == record


@pytest.mark.parametrize("action", ["PAUSE", "ABORT"])
async def test_a_stopped_rollout_does_not_poll(controller: Controller, action: str) -> None:
    await controller.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id="lab", spec={"parent": ROOT}))
    await add_nodes(controller, "n1", "n2")
    await start_rollout(controller, max_unavailable=1)
    await report_rollback(controller, "n1")
    await control_rollout(controller, f"ROLLOUT_ACTION_{action}")
    await controller.clock.advance(seconds=70)
    with patch.object(RolloutReconciler, "reconcile", return_value=None) as reconcile:
        await controller.clock.advance(seconds=70)
    assert reconcile.call_args_list == []
