"""A job runs a command once on each node, within a budget and until a deadline."""

from collections.abc import AsyncIterator
from datetime import timedelta
from functools import partial
from pathlib import Path

import grpc
import pytest

from controller.fleet.assignment.states import StepPhase
from controller.fleet.connectivity.spectrum import VISIT_COMPLETE
from controller.fleet.state_view import timestamp
from federation.events.aspects import COMMAND, DELIVERY, LINK_STATE
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.v1 import command_pb2, connectivity_pb2, domain_pb2, job_pb2, node_pb2, rollout_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.lifecycle.node_steps import submit
from tests.unit.controller.features.rollouts.rollout_steps import (
    ABORTED,
    COMPLETED,
    JOB,
    add_nodes,
    control_rollout,
    get_rollout,
    report_update_success,
    start_job,
    start_rollout,
    step_state,
    wait_for_rollout_state,
    write_link_state,
    write_report,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, serve_root
from tools.lab.waiting import until


def deliveries(controller: Controller) -> list[tuple[str, str]]:
    """The command of each node that got one, in the order in which they were issued."""
    state = controller.replica.state
    found = []
    for subject in state.iter_subjects(ROOT, "commands"):
        write = state.winner(Key(ROOT, subject, COMMAND))
        if write is not None:
            found += [(write.hlc, write.body().command_id, node) for node in write.body().nodes]
    return [(command, node) for _, command, node in sorted(found)]


def deliver(proposal: Proposal, answer: command_pb2.Delivery) -> None:
    key = Key(ROOT, f"commands/{answer.command_id}/{answer.node}", DELIVERY)
    proposal.write(*key, answer, principal="controller:test")


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path) as controller:
        yield controller


async def answer(controller: Controller, count: int, result: str = "SUCCEEDED") -> None:
    """Checks that exactly `count` commands were sent, and answers the last one."""
    await controller.clock.advance(seconds=10)
    assert len(deliveries(controller)) == count
    command, node = deliveries(controller)[-1]
    delivery = command_pb2.Delivery(command_id=command, node=node, state=f"DELIVERY_STATE_{result}")
    await submit(controller, partial(deliver, answer=delivery))


async def test_nodes_run_a_job_within_the_budget_and_a_retry_repeats_only_failures(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "n3")
    await start_job(controller, max_unavailable=1, max_failures=1)
    for count, result in enumerate(["SUCCEEDED", "FAILED", "SUCCEEDED"], start=1):
        await answer(controller, count, result)
    (counts,) = (await wait_for_rollout_state(controller, COMPLETED, JOB)).waves
    assert (counts.succeeded, counts.failed) == (2, 1)
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_RETRY, JOB)
    await answer(controller, 4)
    assert (await wait_for_rollout_state(controller, COMPLETED, JOB)).waves[0].succeeded == 3


async def test_a_node_runs_a_job_once_despite_later_steps_and_a_move(controller: Controller) -> None:
    await controller.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id="shop", spec={"parent": ROOT}))
    await add_nodes(controller, "n1")
    await add_nodes(controller, "away", is_live=False)
    await start_job(controller)
    await answer(controller, 1)
    await start_rollout(controller)
    await report_update_success(controller, "n1")
    await controller.stub.MoveNode(node_pb2.MoveNodeRequest(name="nodes/n1", domain="shop"))
    await controller.clock.advance(seconds=10)
    (counts,) = (await get_rollout(controller, JOB)).waves
    assert (counts.succeeded, counts.deferred, len(deliveries(controller))) == (1, 1, 1)


async def test_a_job_skips_new_nodes_and_nodes_that_return_after_its_deadline(controller: Controller) -> None:
    await add_nodes(controller, "late", is_live=False)
    await start_job(controller, ttl=timedelta(seconds=20))
    await controller.clock.advance(seconds=1)
    await controller.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="new"))
    await submit(controller, partial(write_link_state, node="new"), partial(write_report, node="new"))
    await controller.clock.advance(seconds=25)
    await submit(controller, partial(write_link_state, node="late"))
    await controller.clock.advance(seconds=10)
    shown = (await controller.stub.GetJob(job_pb2.GetJobRequest(name=JOB))).job.rollout
    assert (shown.state, shown.waves[0].deferred) == (rollout_pb2.ROLLOUT_STATE_EXPIRED, 1)
    assert not deliveries(controller)


async def test_an_abort_is_final_but_a_recreated_job_starts_over(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start_job(controller, max_unavailable=1, on_failure="abort")
    await answer(controller, 1, "FAILED")
    await wait_for_rollout_state(controller, ABORTED, JOB)
    error = await expect_rpc_error(control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_RESUME, JOB))
    assert error.code == grpc.StatusCode.FAILED_PRECONDITION
    await controller.clock.advance(seconds=10)
    await controller.stub.DeleteJob(job_pb2.DeleteJobRequest(name=JOB))
    await start_job(controller)
    await controller.clock.advance(seconds=10)
    assert [node for _, node in deliveries(controller)] == ["n1", "n1", "n2"]


async def test_a_node_that_does_not_return_from_a_restart_keeps_its_slot(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start_job(controller, max_unavailable=1, max_failures=1)
    await until(lambda: len(deliveries(controller)) == 1)
    await controller.clock.advance(seconds=10)
    ((command, node),) = deliveries(controller)
    lost = command_pb2.Delivery(
        command_id=command,
        node=node,
        state=command_pb2.DELIVERY_STATE_INDETERMINATE,
        reason="NO_ANSWER",
        dispatch_time=timestamp(1),
    )
    await submit(controller, partial(write_link_state, node=node, is_live=False), partial(deliver, answer=lost))
    await controller.clock.advance(seconds=10)
    assert len(deliveries(controller)) == 1
    await submit(controller, partial(write_link_state, node=node))
    await until(lambda: len(deliveries(controller)) == 2)


async def test_a_job_cannot_be_undone(controller: Controller) -> None:
    await start_job(controller)
    error = await expect_rpc_error(control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_UNDO, JOB))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "action")


def visit(proposal: Proposal, node: str) -> None:
    """The record of a complete visit of a node that connects every six hours."""
    state = connectivity_pb2.LinkState(
        mode=connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED,
        reason=VISIT_COMPLETE,
        last_seen_time=timestamp(proposal.wall_ms),
        sync_interval={"seconds": 6 * 3600},
    )
    proposal.write(ROOT, f"nodes/{node}", LINK_STATE, state, principal="controller:test")


async def test_scheduled_node_gets_extra_time_and_soaks_until_its_second_connection(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await submit(controller, partial(visit, node="n1"))
    await start_job(controller, node_timeout={"seconds": 1})
    ((command, _),) = await until(lambda: deliveries(controller))
    record = controller.body(ROOT, f"commands/{command}", COMMAND)
    assert record.expire_time.seconds - record.issue_time.seconds > 6 * 3600
    await controller.clock.advance(seconds=30)
    assert step_state(controller, "n1") is StepPhase.UPDATING
    done = command_pb2.Delivery(command_id=command, node="n1", state="DELIVERY_STATE_SUCCEEDED")
    await submit(controller, partial(visit, node="n1"))
    await controller.clock.advance(seconds=1)
    await submit(controller, partial(deliver, answer=done))
    await controller.clock.advance(seconds=30)
    assert step_state(controller, "n1") is StepPhase.SOAKING
    await submit(controller, partial(visit, node="n1"))
    await until(lambda: step_state(controller, "n1") is StepPhase.SUCCEEDED)


async def test_a_job_has_no_component_order(controller: Controller) -> None:
    error = await expect_rpc_error(start_job(controller, component_order=["app"]))
    assert error.code == grpc.StatusCode.INVALID_ARGUMENT
    assert error.info.metadata["field"] == "spec.strategy.component_order"
