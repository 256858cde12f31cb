"""A rollout can be looked at before it begins, and domain by domain while it runs."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import grpc
import pytest

from controller.features.attention.checks.rollouts import check_rollout
from controller.features.attention.fact_check import CheckContext
from controller.features.rollouts.run import Run
from controller.fleet.attention.rules import Limits
from souverix.v1 import domain_pb2, rollout_pb2
from tests.federation_fixture import ROOT
from tests.unit.controller.features.lifecycle.node_steps import create, submit
from tests.unit.controller.features.rollouts.rollout_steps import (
    FAILED,
    NAME,
    V2,
    add_nodes,
    control,
    report,
    start,
    until_shown,
    update,
    updating,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import refusal, root_served
from tools.lab.waiting import until


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with root_served(tmp_path) as served:
        yield served


async def test_a_plan_shows_the_nodes_of_each_wave_and_writes_nothing(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1", "n2")
    await add_nodes(controller, "canary", is_live=False)
    wave = rollout_pb2.RolloutWave(name="canary", node_filter="id = canary")
    spec = rollout_pb2.RolloutSpec(target=V2, waves=[wave], max_unavailable=1)
    planned = await controller.stub.PlanRollout(
        rollout_pb2.PlanRolloutRequest(domain=ROOT, spec=spec)
    )
    assert [(wave.ready, wave.deferred) for wave in planned.waves] == [(0, 1), (2, 0)]
    assert [(d.domain, d.ready, d.deferred) for d in planned.domains] == [(ROOT, 2, 1)]
    assert list(planned.obstacles) == ["canary: none of its 1 nodes can be updated now"]
    assert planned.shortest_time.seconds == 3 * (600 + 60)
    listed = await controller.stub.ListRollouts(rollout_pb2.ListRolloutsRequest())
    assert not listed.rollouts


async def test_a_plan_includes_nodes_that_were_just_created(controller: Controller) -> None:
    await submit(controller, *(partial(create, node=f"n{number}") for number in range(100)))
    planned = await controller.stub.PlanRollout(
        rollout_pb2.PlanRolloutRequest(domain=ROOT, spec=rollout_pb2.RolloutSpec(target=V2))
    )
    assert [wave.deferred for wave in planned.waves] == [100]


async def test_an_explanation_shows_the_places_of_each_domain(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "n3")
    await start(controller, target=V2, max_unavailable=2)
    await until(lambda: len(updating(controller)) == 2)
    told = await controller.stub.ExplainRollout(rollout_pb2.ExplainRolloutRequest(name=NAME))
    (domain,) = told.domains
    assert (domain.domain, domain.parent, domain.granted.unavailable) == (ROOT, "", 2)


async def test_an_explanation_leaves_out_a_deleted_domain(controller: Controller) -> None:
    async def explained() -> list[str]:
        told = await controller.stub.ExplainRollout(rollout_pb2.ExplainRolloutRequest(name=NAME))
        return [each.domain for each in told.domains]

    await add_nodes(controller, "n1")
    lab = domain_pb2.CreateDomainRequest(domain_id="lab", spec=domain_pb2.DomainSpec(parent=ROOT))
    await controller.stub.CreateDomain(lab)
    await start(controller, target=V2)
    part = Run("lab", ROOT, "rollouts/r1").key_in("lab")
    await until(lambda: part.read(controller.replica.state) is not None)
    assert await explained() == [ROOT, "lab"]
    deletion = domain_pb2.DeleteDomainRequest(name="domains/lab")
    await controller.stub.DeleteDomain(deletion)
    assert await explained() == [ROOT]


async def test_a_negative_number_of_nodes_is_refused(controller: Controller) -> None:
    await start(controller, target=V2)
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_RUNNING)
    request = rollout_pb2.ExplainRolloutRequest(name=NAME, page_size=-1)
    code, info, _ = await refusal(controller.stub.ExplainRollout(request))
    assert (code, info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "page_size")


async def test_an_explanation_shows_problems_first_and_counts_the_rest(
    controller: Controller,
) -> None:
    await add_nodes(controller, "b-away", "a-away", "c-away", is_live=False)
    await add_nodes(controller, "done", "slow")
    await start(controller, target=V2)
    await update(controller, "done")
    request = rollout_pb2.ExplainRolloutRequest(name=NAME, page_size=2)
    told = await controller.stub.ExplainRollout(request)
    shown = [(each.node, each.domain, each.state) for each in told.nodes]
    assert shown == [("slow", ROOT, "updating"), ("a-away", ROOT, "deferred")]
    assert told.node_count == 4


async def test_a_late_failure_needs_attention_until_the_rollout_is_undone(
    controller: Controller,
) -> None:
    def conditions() -> list[str]:
        context = CheckContext(controller.replica.state, Limits(), ROOT, 0)
        return [c.message for c in check_rollout.evaluate(context, ROOT, "rollouts/r1").conditions]

    await add_nodes(controller, "n1")
    await start(controller, target=V2)
    await update(controller, "n1")
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_COMPLETED)
    retry = rollout_pb2.ControlRolloutRequest(
        name=NAME, action=rollout_pb2.ROLLOUT_ACTION_RETRY, validate_only=True
    )
    assert not (await controller.stub.ControlRollout(retry)).rollout.state, "a watch would end"
    await submit(controller, partial(report, node="n1", version="2.0", health=FAILED))
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_PAUSED)
    (cause,) = conditions()
    assert "had passed all waves" in cause
    await start(controller, "back", undoes=NAME)
    assert (await until_shown(controller, rollout_pb2.ROLLOUT_STATE_ABORTED)).reason
    assert not conditions()


async def test_an_explanation_says_what_ready_nodes_wait_for(controller: Controller) -> None:
    async def reasons() -> list[str]:
        told = await controller.stub.ExplainRollout(rollout_pb2.ExplainRolloutRequest(name=NAME))
        return [each.reason for each in told.nodes if each.state == "ready"]

    await add_nodes(controller, "c1", "c2", "n1")
    await start(controller, target=V2, waves=[{"node_filter": "id = c*"}], max_unavailable=1)
    await until(lambda: updating(controller))
    await controller.clock.advance(seconds=2)
    assert await reasons() == ["it waits for a slot in the budget", "its wave has not begun"]
    await control(controller, rollout_pb2.ROLLOUT_ACTION_PAUSE)
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_PAUSED)
    assert await reasons() == ["the rollout is paused"] * 2
