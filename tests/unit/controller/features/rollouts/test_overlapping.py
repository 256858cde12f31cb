"""Several rollouts, components and targets on the same nodes: each count is true, and each way back leads back."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import grpc
import pytest
from google.protobuf.json_format import MessageToDict

from controller.fleet.command.desired_state import DesiredStates
from controller.fleet.facts import timestamp
from controller.fleet.rollout.attempts import State
from controller.fleet.rollout.demands import declaration_of
from controller.fleet.rollout.laying import MAX_ATTEMPTS
from federation.events.aspects import ACTUAL_STATE, ROLLOUT_ORDER
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import advice_pb2, domain_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.federation_fixture import ROOT
from tests.unit.controller.features.lifecycle.node_steps import submit
from tests.unit.controller.features.rollouts.obeying import (
    COMPLETED,
    PAUSED,
    carry_out,
    declare,
    edit,
    explained,
    named,
    obey,
    values,
)
from tests.unit.controller.features.rollouts.rollout_steps import (
    FAILED,
    NAME,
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
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import refusal, root_served
from tools.lab.waiting import until

MODEM = node_pb2.DesiredState(components={"modem": node_pb2.ComponentSpec(target_version="3.1")})


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with root_served(tmp_path) as served:
        yield served


async def test_an_absent_node_gets_the_rollouts_of_both_components(controller: Controller) -> None:
    await add_nodes(controller, "late", is_live=False)
    await start(controller, target=V2)
    await start(controller, "modem", target=MODEM)
    await submit(controller, partial(link, node="late"))
    for number in (1, 2):
        await until(lambda n=number: len(attempts(controller, "late")) == n)  # type: ignore[misc]
        await carry_out(controller, attempts(controller, "late")[-1].rollout.split("/")[-1], "late")
    for name in (NAME, named("modem")):
        assert (await until_shown(controller, COMPLETED, name)).waves[0].succeeded == 1


async def test_a_late_failure_counts_against_the_rollout_of_its_component(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1")
    await start(controller, target=V2)
    await carry_out(controller, "r1", "n1")
    await start(controller, "modem", target=MODEM)
    await carry_out(controller, "modem", "n1")
    await submit(controller, partial(obey, node="n1", modem_health=FAILED))
    assert (await until_shown(controller, PAUSED, named("modem"))).waves[0].stuck == 1
    assert (await explained(controller)).advice == advice_pb2.ADVICE_SAFE


async def test_a_canary_that_dies_after_its_soak_time_stops_the_others(
    controller: Controller,
) -> None:
    await add_nodes(controller, "canary")
    await add_nodes(controller, "n1", is_live=False)
    await start(controller, target=V2, waves=[{"node_filter": "id = canary"}])
    await update(controller, "canary")
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_TAIL)
    await submit(controller, partial(report, node="canary", version="2.0", health=FAILED))
    await until_shown(controller, PAUSED)
    await submit(controller, partial(link, node="n1"))
    await controller.clock.advance(seconds=10)
    assert not attempts(controller, "n1")
    assert (await explained(controller)).advice == advice_pb2.ADVICE_UNSAFE


async def test_a_rollout_that_pauses_for_a_late_failure_names_the_later_one(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1")
    await start(controller, target=values(port=1))
    await carry_out(controller, "r1", "n1")
    await start(controller, "r2", target=V2)
    await carry_out(controller, "r2", "n1")

    def die(proposal: Proposal) -> None:
        state = node_pb2.ActualState()
        state.CopyFrom(ACTUAL_STATE.read(proposal, ROOT, "nodes/n1") or state)
        state.runtime.health = FAILED
        for component in state.components:
            component.health = FAILED
        proposal.write(ROOT, "nodes/n1", ACTUAL_STATE, state, principal="node:n1")

    await submit(controller, die)
    await until_shown(controller, PAUSED)
    (node,) = (await explained(controller)).nodes
    assert node.reason.endswith("rollouts/r2 has updated it since")


async def test_a_node_that_loses_the_target_is_not_counted_as_updated(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1")
    await start(controller, target=V2)
    await update(controller, "n1")
    await submit(controller, partial(report, node="n1", version="1.5"))
    await until_shown(controller, PAUSED)
    (node,) = (await explained(controller)).nodes
    assert (node.state, node.reason.endswith("it runs 1.5")) == ("failed", True)


async def test_an_undo_leads_behind_all_targets_and_leaves_other_values(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1")
    await declare(controller, "n1", values(site="lisbon", log={"level": "notice"}))
    first = values(log={"level": "warning"}, cache={"size": 1})
    first.target_version = "2.0"
    await start(controller, target=first)
    await carry_out(controller, "r1", "n1")
    await edit(controller, target={"target_version": "2.1"})
    await carry_out(controller, "r1", "n1")
    later = values(port=80)
    later.target_version = "3.0"
    await start(controller, "later", target=later)
    await carry_out(controller, "later", "n1")
    await start(controller, "back", undoes=NAME)
    await carry_out(controller, "back", "n1")
    state = desired(controller, "n1")
    expected = {"site": "lisbon", "log": {"level": "notice"}, "port": 80}
    assert (state.target_version, MessageToDict(state.configuration)) == ("1.0", expected)


async def test_an_undo_for_some_nodes_leaves_the_others_to_the_rollout(
    controller: Controller,
) -> None:
    await add_nodes(controller, "a1")
    await add_nodes(controller, "a2", "b1", is_live=False)
    await start(controller, target=V2)
    await carry_out(controller, "r1", "a1")
    await start(controller, "back", undoes=NAME, node_filter="id = a*")
    await carry_out(controller, "back", "a1")
    await submit(controller, partial(link, node="a2"), partial(link, node="b1"))
    await carry_out(controller, "r1", "b1")
    (counts,) = (await until_shown(controller, COMPLETED)).waves
    assert (counts.succeeded, counts.superseded, attempts(controller, "a2")) == (1, 2, [])


async def test_an_undo_leaves_the_nodes_of_a_deleted_rollout_of_the_same_name(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1", "n2")
    await start(controller, target=V2, node_filter="id = n1")
    await carry_out(controller, "r1", "n1")
    await controller.stub.DeleteRollout(rollout_pb2.DeleteRolloutRequest(name=NAME))
    await start(controller, target=V2, node_filter="id = n2")
    await carry_out(controller, "r1", "n2")
    await start(controller, "back", undoes=NAME)
    await carry_out(controller, "back", "n2")
    await until_shown(controller, COMPLETED, named("back"))
    assert desired(controller, "n1").target_version == "2.0"


async def test_an_undo_does_not_wait_for_the_update_that_it_undoes(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start(controller, target=V2)
    await until(lambda: attempt(controller, "n1") is State.UPDATING)
    await start(controller, "back", undoes=NAME)
    await carry_out(controller, "back", "n1")
    assert desired(controller, "n1").target_version == "1.0"


async def test_a_later_version_stays_unless_a_downgrade_is_allowed(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await submit(controller, partial(report, node="n2", version="3.0"))
    await start(controller, target=V2, max_unavailable=1)
    await carry_out(controller, "r1", "n1")
    assert (await until_shown(controller, COMPLETED)).waves[0].skipped == 1
    assert "allows no downgrade" in (await explained(controller)).nodes[0].reason
    await edit(controller, allow_downgrade=True)
    await carry_out(controller, "r1", "n2")
    assert len(attempts(controller, "n1")) == 1


async def test_a_stuck_node_that_the_next_target_leaves_out_is_still_counted(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1")
    await start(controller, target=V2, node_filter="version = 1.0")
    await until(lambda: attempt(controller, "n1") is State.UPDATING)
    await submit(controller, partial(report, node="n1", version="2.0", health=FAILED))
    await until_shown(controller, PAUSED)
    await add_nodes(controller, "n2")
    await edit(controller, target={"target_version": "2.1"})
    await carry_out(controller, "r1", "n2")
    await controller.clock.advance(seconds=10)
    assert (await rollout(controller)).state == rollout_pb2.ROLLOUT_STATE_TAIL
    (node,) = (await explained(controller)).nodes
    assert (node.node, "keeps its slot" in node.reason) == ("n1", True)


async def test_an_abort_is_final(controller: Controller) -> None:
    await start(controller, target=V2)
    await control(controller, rollout_pb2.ROLLOUT_ACTION_ABORT)
    for call in (
        control(controller, rollout_pb2.ROLLOUT_ACTION_RESUME),
        control(controller, rollout_pb2.ROLLOUT_ACTION_RETRY),
        edit(controller, target={"target_version": "2.1"}),
    ):
        code, _, message = await refusal(call)
        assert (code, "final" in message) == (grpc.StatusCode.FAILED_PRECONDITION, True)
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_ABORTED)


async def test_the_last_wave_gets_no_policy_that_the_canary_has_not_tested(
    controller: Controller,
) -> None:
    await add_nodes(controller, "canary", "n1")
    spec = policy_pb2.PolicySpec(target_version="2.0", tags=["none"])
    await controller.stub.CreatePolicy(
        policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="p", spec=spec)
    )
    await start(controller, target={"policy": "p"}, waves=[{"node_filter": "id = canary"}])
    await until(lambda: attempt(controller, "canary") is State.UPDATING)
    changed = policy_pb2.Policy(name=f"domains/{ROOT}/policies/p", spec={"target_version": "2.1"})
    await controller.stub.UpdatePolicy(policy_pb2.UpdatePolicyRequest(policy=changed))
    await carry_out(controller, "r1", "canary")
    await controller.clock.advance(seconds=10)
    assert not attempts(controller, "n1")
    assert "policy p has changed" in (await rollout(controller)).reason
    await edit(controller, target={"policy": "p"})
    await until(lambda: len(attempts(controller, "canary")) == 2)
    await until(lambda: attempt(controller, "n1") is State.UPDATING)


@pytest.mark.parametrize(("rank", "is_outranked"), [(4 * 10**12, True), (253402300799999, False)])
async def test_a_rollout_outranks_those_below_whatever_their_clocks_but_not_without_limit(
    controller: Controller, rank: int, is_outranked: bool
) -> None:
    child = domain_pb2.CreateDomainRequest(domain_id="shop", spec={"parent": ROOT})
    await controller.stub.CreateDomain(child)
    ahead = facts_pb2.RolloutOrder(target_time=timestamp(rank))
    await controller.write(Key("shop", "rollouts/ahead", ROLLOUT_ORDER), ahead)
    await start(controller, target=V2)
    assert (
        declaration_of(controller.replica.state, ROOT, "rollouts/r1").rank > rank
    ) == is_outranked


async def test_attempts_and_layers_move_with_their_node(controller: Controller) -> None:
    child = domain_pb2.CreateDomainRequest(domain_id="shop", spec={"parent": ROOT})
    await controller.stub.CreateDomain(child)
    await add_nodes(controller, "n1")
    await start(controller, target=V2)
    await update(controller, "n1")
    await controller.stub.MoveNode(node_pb2.MoveNodeRequest(name="nodes/n1", domain="shop"))
    await controller.clock.advance(seconds=10)
    assert (await until_shown(controller, COMPLETED)).waves[0].succeeded == 1
    assert DesiredStates(controller.replica.state).of("shop", "n1").target_version == "2.0"


async def test_a_node_forgets_only_attempts_that_decide_nothing(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start(controller, target=V2)
    await carry_out(controller, "r1", "n1")
    for number in range(MAX_ATTEMPTS + 2):
        await start(controller, f"v{number}", target=values(level=number))
        await carry_out(controller, f"v{number}", "n1")
    kept = attempts(controller, "n1")
    assert (len(kept), kept[0].rollout) == (MAX_ATTEMPTS, NAME)
    await controller.stub.DeleteRollout(rollout_pb2.DeleteRolloutRequest(name=named("v1")))
    assert (await until_shown(controller, COMPLETED, named("v0"))).waves[0].superseded == 1
