"""A rollout updates nodes wave by wave, within its budget, and stops when too many updates fail."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc
import pytest

from controller.features.attention.checks.rollouts import ROLLOUT_HELD, check_rollout
from controller.features.attention.fact_check import CheckContext
from controller.features.rollouts.engine import Engine
from controller.features.rollouts.reconciler import RolloutReconciler
from controller.features.rollouts.run import Run
from controller.fleet.attention.rules import Limits
from controller.fleet.rollout.attempts import State
from federation.events.aspects import DESIRED_STATE, EXISTENCE
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import advice_pb2, audit_pb2, domain_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.federation_fixture import ROOT
from tests.unit.controller.features.lifecycle.node_steps import submit
from tests.unit.controller.features.rollouts.rollout_steps import (
    FAILED,
    NAME,
    NO_TIME,
    V2,
    add_nodes,
    attempt,
    attempts,
    control,
    desired,
    link,
    report,
    rollout,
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


async def test_no_more_nodes_are_updated_at_once_than_allowed(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "n3")
    await start(controller, target=V2, max_unavailable=2)
    await until(lambda: len(updating(controller)) == 2)
    await controller.clock.advance(seconds=10)
    first = updating(controller)[0]
    await update(controller, first)
    await until(lambda: len(updating(controller)) == 3)
    await update(controller, *({"n1", "n2", "n3"} - {first}))
    shown = await until_shown(controller, rollout_pb2.ROLLOUT_STATE_COMPLETED)
    assert shown.waves[0].succeeded == 3
    assert shown.used == rollout_pb2.RolloutTokens()


async def test_a_draft_that_has_waited_writes_nothing_after_a_transfer(tmp_path: Path) -> None:
    async with root_served(tmp_path) as served:
        await add_nodes(served, "n1")
        await start(served, target=V2)
        await served.replica.nodes.caught_up()
        reconciler, run = RolloutReconciler(served.replica), Run(ROOT, ROOT, "rollouts/r1")
        draft = await reconciler.reconcile(run)
        assert callable(draft)
        with patch.object(served.replica.state.authority, "is_decided_by", return_value=False):
            await served.replica.journal().submit(draft)
        assert run.key_in(ROOT).read(served.replica.state) is None
        await served.replica.journal().submit(draft)
        assert run.key_in(ROOT).read(served.replica.state) is not None


async def test_the_next_wave_begins_when_the_canary_is_updated(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "canary")
    canary = rollout_pb2.RolloutWave(name="canary", node_filter="id = canary")
    await start(controller, target=V2, waves=[canary])
    await until(lambda: bool(updating(controller)))
    await controller.clock.advance(seconds=10)
    assert updating(controller) == ["canary"]
    assert (await rollout(controller)).reason == "canary: 1 node not updated yet"
    await update(controller, "canary")
    await until(lambda: len(updating(controller)) == 3)
    records = [item.write.body() for item in controller.replica.state.audits]
    progress = [each for each in records if each.action == "rollout.progressed"]
    assert [each.details["released_waves"] for each in progress] == ["1", "2"]
    assert progress[1].way == audit_pb2.AUDIT_WAY_ROLLOUT
    assert [(each.old_value, each.new_value) for each in progress[1].changes] == [("1", "2")]


async def test_a_wave_of_absent_nodes_does_not_count_as_good(controller: Controller) -> None:
    await add_nodes(controller, "canary", is_live=False)
    await add_nodes(controller, "n1")
    canary = rollout_pb2.RolloutWave(name="canary", node_filter="id = canary")
    await start(controller, target=V2, waves=[canary])
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_RUNNING)
    await controller.clock.advance(seconds=10)
    assert not updating(controller)
    assert "nothing shows that the target works" in (await rollout(controller)).reason
    await submit(controller, partial(link, node="canary"))
    await update(controller, "canary", "n1")


async def test_a_failed_update_stops_the_rollout_until_there_is_a_better_target(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1", "n2")
    await start(controller, target=V2, max_unavailable=1, max_failures=1)
    await until(lambda: bool(updating(controller)))
    (first,) = updating(controller)
    await submit(controller, partial(report, node=first, update=node_pb2.UPDATE_STATE_ROLLED_BACK))
    shown = await until_shown(controller, rollout_pb2.ROLLOUT_STATE_PAUSED)
    assert "declare another target" in shown.reason
    assert attempt(controller, first) is State.FAILED
    assert not updating(controller), "the node should have its earlier desired state"
    told = await controller.stub.ExplainRollout(rollout_pb2.ExplainRolloutRequest(name=NAME))
    assert told.advice == advice_pb2.ADVICE_UNSAFE
    assert (told.nodes[0].node, told.nodes[0].state) == (first, "failed")
    context = CheckContext(controller.replica.state, Limits(), ROOT, 0)
    result = check_rollout.evaluate(context, ROOT, "rollouts/r1")
    assert [each.kind for each in result.conditions] == [ROLLOUT_HELD]
    spec = rollout_pb2.RolloutSpec(target=node_pb2.DesiredState(target_version="2.1"))
    await controller.stub.UpdateRollout(
        rollout_pb2.UpdateRolloutRequest(rollout=rollout_pb2.Rollout(name=NAME, spec=spec))
    )
    await until(lambda: attempt(controller, first) is State.UPDATING)
    assert desired(controller, first).target_version == "2.1"


async def test_failures_count_also_when_their_wave_is_removed(controller: Controller) -> None:
    await add_nodes(controller, "canary", "n1", "n2")
    canary = rollout_pb2.RolloutWave(node_filter="id = canary")
    await start(controller, target=V2, waves=[canary], max_failures=1)
    await update(controller, "canary")
    await until(lambda: len(updating(controller)) == 2)
    (second,) = {*updating(controller)} - {"canary"}
    await submit(controller, partial(report, node=second, update=node_pb2.UPDATE_STATE_FAILED))
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_PAUSED)
    request = rollout_pb2.UpdateRolloutRequest(rollout=rollout_pb2.Rollout(name=NAME))
    request.update_mask.paths.append("spec.waves")
    await controller.stub.UpdateRollout(request)
    await controller.clock.advance(seconds=10)
    assert (await rollout(controller)).waves[0].failed == 1


async def test_a_node_gets_again_what_failed_only_when_a_person_asks(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1")
    await start(controller, target=V2)
    await until(lambda: bool(updating(controller)))
    await submit(controller, partial(report, node="n1", update=node_pb2.UPDATE_STATE_FAILED))
    await until(lambda: attempt(controller, "n1") is State.FAILED)
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_PAUSED)
    await control(controller, rollout_pb2.ROLLOUT_ACTION_RESUME)
    await controller.clock.advance(seconds=10)
    assert not updating(controller)
    await control(controller, rollout_pb2.ROLLOUT_ACTION_RETRY)
    await update(controller, "n1")
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_COMPLETED)


async def test_a_node_that_comes_late_is_updated(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await add_nodes(controller, "late", is_live=False)
    await start(controller, target=V2)
    await update(controller, "n1")
    shown = await until_shown(controller, rollout_pb2.ROLLOUT_STATE_TAIL)
    assert shown.waves[0].deferred == 1
    told = await controller.stub.ExplainRollout(rollout_pb2.ExplainRolloutRequest(name=NAME))
    assert told.advice == advice_pb2.ADVICE_SAFE
    assert [(node.node, node.state) for node in told.nodes] == [("late", "deferred")]
    await submit(controller, partial(link, node="late"))
    await update(controller, "late")
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_COMPLETED)


async def test_of_several_rollouts_a_late_node_gets_only_the_newest_target(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1")
    await start(controller, target=node_pb2.DesiredState(target_version="1.9"))
    await until(lambda: attempt(controller, "n1") is State.UPDATING)
    await submit(controller, partial(report, node="n1", version="1.9"))
    await until(lambda: attempt(controller, "n1") is State.SUCCEEDED)
    await start(controller, "r2", target=V2)
    await update(controller, "n1")
    await add_nodes(controller, "late")
    await update(controller, "late")
    assert [each.rollout for each in attempts(controller, "late")] == [
        f"domains/{ROOT}/rollouts/r2"
    ]
    shown = await until_shown(controller, rollout_pb2.ROLLOUT_STATE_COMPLETED)
    assert (shown.waves[0].succeeded, shown.waves[0].superseded) == (0, 2)


async def test_a_person_pauses_and_resumes(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start(controller, target=V2, max_unavailable=1)
    await until(lambda: bool(updating(controller)))
    await control(controller, rollout_pb2.ROLLOUT_ACTION_PAUSE)
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_PAUSED)
    (first,) = updating(controller)
    await update(controller, first)
    await controller.clock.advance(seconds=10)
    assert len(updating(controller)) == 1
    await control(controller, rollout_pb2.ROLLOUT_ACTION_RESUME)
    await until(lambda: len(updating(controller)) == 2)


async def test_nodes_that_come_after_an_abort_get_nothing(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start(controller, target=V2)
    await update(controller, "n1")
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_COMPLETED)
    await control(controller, rollout_pb2.ROLLOUT_ACTION_ABORT)
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_ABORTED)
    await add_nodes(controller, "n2")
    await controller.clock.advance(seconds=10)
    assert updating(controller) == ["n1"]


async def test_a_rollout_with_the_id_of_a_deleted_one_begins_at_the_beginning(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1")
    await start(controller, target=V2)
    await update(controller, "n1")
    await control(controller, rollout_pb2.ROLLOUT_ACTION_ABORT)
    await controller.stub.DeleteRollout(rollout_pb2.DeleteRolloutRequest(name=NAME))
    await start(controller, target=V2)
    await until(lambda: len(attempts(controller, "n1")) == 2)


async def test_a_rollout_is_undone_by_another_one(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    old = node_pb2.DesiredState(target_version="1.0")
    key = Key(ROOT, "nodes/n1", DESIRED_STATE)

    def declare(proposal: Proposal) -> None:
        proposal.write(*key, old, principal="user:alice")

    await submit(controller, declare)
    await start(controller, target=V2)
    await update(controller, "n1", "n2")
    await add_nodes(controller, "n3", is_live=False)
    await start(controller, "back", undoes=NAME)
    await until(lambda: not updating(controller))
    assert (await until_shown(controller, rollout_pb2.ROLLOUT_STATE_ABORTED)).reason.endswith(
        "undoes it"
    )
    for node in ("n1", "n2"):
        assert desired(controller, node) == old
        await submit(controller, partial(report, node=node, version="1.0"))
    name = f"domains/{ROOT}/rollouts/back"
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_COMPLETED, name)


async def test_a_deleted_node_takes_no_place(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start(controller, target=V2, max_unavailable=1)
    await until(lambda: bool(updating(controller)))
    first = updating(controller)[0]
    gone = facts_pb2.Existence(exists=False)

    def delete(proposal: Proposal) -> None:
        proposal.write(ROOT, f"nodes/{first}", EXISTENCE, gone, principal="user:alice")

    await submit(controller, delete)
    await until(lambda: len(updating(controller)) == 2)


async def test_a_scan_of_the_rollouts_outlasts_a_new_domain(controller: Controller) -> None:
    await start(controller, target=V2)
    replica = controller.replica
    scan = iter(Engine(replica.state, replica.config.controller.id).runs())
    assert next(scan).name == NAME
    child = domain_pb2.CreateDomainRequest(domain_id="edge-a2", spec={"parent": ROOT})
    await controller.stub.CreateDomain(child)
    assert not list(scan)


async def test_a_node_is_not_moved_during_its_update(controller: Controller) -> None:
    child = domain_pb2.CreateDomainRequest(domain_id="edge-a2", spec={"parent": ROOT})
    await controller.stub.CreateDomain(child)
    await add_nodes(controller, "n1")
    await start(controller, target=V2)
    await until(lambda: bool(updating(controller)))
    move = node_pb2.MoveNodeRequest(name="nodes/n1", domain="edge-a2")
    code, _, message = await refusal(controller.stub.MoveNode(move))
    assert (code, NAME in message) == (grpc.StatusCode.FAILED_PRECONDITION, True)
    await update(controller, "n1")
    await controller.stub.MoveNode(move)


async def test_a_node_that_has_the_target_already_does_not_wait_for_its_next_report(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1")
    await submit(controller, partial(report, node="n1", version="2.0"))
    key = Key(ROOT, "nodes/n1", DESIRED_STATE)

    def declare(proposal: Proposal) -> None:
        proposal.write(*key, V2, principal="user:alice")

    await submit(controller, declare)
    await start(controller, target=V2)
    await until(lambda: attempt(controller, "n1") is State.SUCCEEDED)


async def test_a_policy_reaches_nodes_like_a_version(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start(controller, target=node_pb2.DesiredState(policy="strict"))
    await until(lambda: attempt(controller, "n1") is State.UPDATING)
    await submit(controller, partial(report, node="n1", policy="strict"))
    await until(lambda: attempt(controller, "n1") is State.SUCCEEDED)


async def test_a_node_under_an_enforced_policy_is_skipped(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1")
    spec = policy_pb2.PolicySpec(target_version="1.9", enforced=True)
    request = policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="held", spec=spec)
    await controller.stub.CreatePolicy(request)
    await start(controller, target=V2)
    await until(lambda: attempt(controller, "n1") is State.SKIPPED)
    (held,) = attempts(controller, "n1")
    assert held.reason == f"domains/{ROOT}/policies/held is enforced, and decides target_version"


async def test_what_a_person_declares_for_a_node_during_its_update_stays(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1", "n2")
    await start(controller, target=V2, max_unavailable=1)
    await until(lambda: bool(updating(controller)))
    (first,) = updating(controller)
    key = Key(ROOT, f"nodes/{first}", DESIRED_STATE)
    own = node_pb2.DesiredState(target_version="3.0")
    node = node_pb2.Node(name=f"nodes/{first}", desired_state=own)
    await controller.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=node))
    await submit(controller, partial(report, node=first, version="3.0"))
    await until(lambda: attempt(controller, first) is State.SUPERSEDED)
    assert key.read(controller.replica.state) == own
    await until(lambda: bool(updating(controller)))


async def test_a_silent_node_keeps_its_place(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start(controller, target=V2, max_unavailable=1, node_timeout=NO_TIME)
    await until(lambda: State.SILENT in (attempt(controller, "n1"), attempt(controller, "n2")))
    await controller.clock.advance(seconds=10)
    (first,) = updating(controller)
    await submit(controller, partial(report, node=first, version="2.0"))
    await until(lambda: len(updating(controller)) == 2)


async def test_a_better_target_reaches_nodes_that_the_last_one_left_unhealthy(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1", "n2")
    await start(controller, target=V2, max_unavailable=1, max_failures=1)
    await until(lambda: bool(updating(controller)))
    first = updating(controller)[0]
    await submit(controller, partial(report, node=first, version="2.0", health=FAILED))
    await until(lambda: attempt(controller, first) is State.STUCK)
    spec = rollout_pb2.RolloutSpec(target=node_pb2.DesiredState(target_version="2.1"))
    await controller.stub.UpdateRollout(
        rollout_pb2.UpdateRolloutRequest(rollout=rollout_pb2.Rollout(name=NAME, spec=spec))
    )
    await until(lambda: attempt(controller, first) is State.UPDATING)
    await submit(controller, partial(report, node=first, version="2.1"))
    await until(lambda: attempt(controller, first) is State.SUCCEEDED)


async def test_a_small_percentage_of_a_few_nodes_is_left_out(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start(controller, target=V2, waves=[rollout_pb2.RolloutWave(percent=1)])
    await update(controller, "n1")


async def test_a_node_that_is_unhealthy_afterwards_is_stuck(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start(controller, target=V2)
    await until(lambda: bool(updating(controller)))
    verifying = partial(report, update=node_pb2.UPDATE_STATE_VERIFYING)
    await submit(controller, partial(verifying, node="n1", version="2.0", health=FAILED))
    await controller.clock.advance(seconds=10)
    assert attempt(controller, "n1") is State.UPDATING, "the node is not done yet"
    await submit(controller, partial(report, node="n1", version="2.0", health=FAILED))
    await until(lambda: attempt(controller, "n1") is State.STUCK)
    await update(controller, "n1")


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        ({}, "spec.target"),
        ({"target": V2, "undoes": NAME}, "spec.target"),
        ({"target": V2, "node_filter": "colour = red"}, "filter"),
    ],
)
async def test_what_cannot_be_rolled_out_is_refused(
    controller: Controller, spec: Any, field: str
) -> None:
    code, info, _ = await refusal(start(controller, **spec))
    assert (code, info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, field)
