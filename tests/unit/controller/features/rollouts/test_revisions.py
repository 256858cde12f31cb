"""Next targets, retries and undos on nodes with a history: none harms a node, and none stands still."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict

from controller.fleet.command.desired_state import DesiredStates
from controller.fleet.connectivity.spectrum import VISIT_COMPLETE
from controller.fleet.facts import timestamp
from controller.fleet.rollout.attempts import State
from controller.fleet.rollout.laying import MAX_ATTEMPTS
from controller.fleet.twin.configuration_drift import configuration_hash
from federation.events.aspects import ACTUAL_STATE, LINK_STATE, NODE_ATTEMPTS
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import connectivity_pb2, domain_pb2, node_pb2, rollout_pb2
from tests.federation_fixture import ROOT
from tests.unit.controller.features.lifecycle.node_steps import create, submit
from tests.unit.controller.features.rollouts.obeying import (
    COMPLETED,
    PAUSED,
    carry_out,
    declare,
    edit,
    explained,
    named,
    offer,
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
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import root_served
from tools.lab.waiting import until


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with root_served(tmp_path) as served:
        await add_nodes(served, "n1")
        yield served


def version(text: str) -> node_pb2.DesiredState:
    return node_pb2.DesiredState(target_version=text)


async def roll_out(controller: Controller, rollout_id: str, **spec: Any) -> None:
    await start(controller, rollout_id, **spec)
    await carry_out(controller, rollout_id, "n1")


async def begun(controller: Controller, number: int) -> facts_pb2.Attempt:
    """Waits until the node has a number of attempts, and returns the last one."""
    await until(lambda: len(attempts(controller, "n1")) == number)
    return attempts(controller, "n1")[-1]


async def fall_back(controller: Controller, to: str) -> None:
    """The node reports that it has gone back from its last attempt."""
    await until(lambda: attempt(controller, "n1") in (State.UPDATING, State.SILENT))
    (wanted,) = attempts(controller, "n1")[-1].wanted

    def went_back(proposal: Proposal) -> None:
        report(proposal, "n1", to, node_pb2.UPDATE_STATE_ROLLED_BACK)
        state = ACTUAL_STATE.require(proposal, ROOT, "nodes/n1")
        state.components[0].updates[0].version = wanted.version
        state.components.add(name="modem", version="1.1")
        proposal.write(ROOT, "nodes/n1", ACTUAL_STATE, state, principal="node:n1")

    await controller.clock.advance(seconds=0.01)
    await submit(controller, went_back)
    await until(lambda: attempt(controller, "n1") is State.FAILED)


async def test_a_next_target_does_not_downgrade_what_another_rollout_has_brought(
    controller: Controller,
) -> None:
    await roll_out(controller, "r1", target=version("2.1"))
    await edit(controller, target=V2)
    await carry_out(controller, "r1", "n1")
    await roll_out(controller, "later", target=version("3.0"))
    await edit(controller, target=version("2.2"))
    assert "allows no downgrade" in (await begun(controller, 4)).reason


async def test_a_retry_does_not_downgrade(controller: Controller) -> None:
    await roll_out(controller, "r1", target=V2)
    await submit(controller, partial(report, node="n1", version="3.0"))
    await until_shown(controller, PAUSED)
    await control(controller, rollout_pb2.ROLLOUT_ACTION_RETRY)
    assert "allows no downgrade" in (await begun(controller, 2)).reason


async def test_a_rollout_of_values_does_not_downgrade_a_node_that_has_drifted(
    controller: Controller,
) -> None:
    await declare(controller, "n1", version("0.9"))
    await start(controller, target=values(level=1))
    await begun(controller, 1)
    sent = DesiredStates(controller.replica.state).maintained_state(ROOT, "n1", 0).apply
    assert (sent.target_version, sent.document["level"]) == ("", 1)


async def test_a_target_that_drops_its_version_takes_no_way_back_that_is_closed(
    controller: Controller,
) -> None:
    await offer(controller, "2.0", "it migrates")
    await declare(controller, "n1", version("1.0"))
    await roll_out(controller, "r1", target=V2)
    await edit(controller, target=values(level=1))
    assert "no way back from app 2.0" in (await begun(controller, 2)).reason
    assert desired(controller, "n1").target_version == "2.0"


async def test_a_downgrade_does_not_pass_a_release_without_a_way_back(
    controller: Controller,
) -> None:
    await offer(controller, "2.0", "it migrates")
    await roll_out(controller, "r1", target=V2)
    await roll_out(controller, "later", target=version("3.0"))
    await start(controller, "down", target=version("1.0"), allow_downgrade=True)
    assert "no way back from app 2.0" in (await begun(controller, 3)).reason


async def test_an_undo_does_not_pass_a_stuck_release_without_a_way_back(
    controller: Controller,
) -> None:
    await offer(controller, "2.0", "it migrates")
    await start(controller, target=V2)
    await begun(controller, 1)
    await controller.clock.advance(seconds=0.01)
    await submit(controller, partial(report, node="n1", version="2.0", health=FAILED))
    await until_shown(controller, PAUSED)
    await edit(controller, target=version("2.1"))
    await carry_out(controller, "r1", "n1")
    await start(controller, "back", undoes=NAME)
    assert "no way back from app 2.0" in (await begun(controller, 3)).reason


async def test_an_undo_of_an_undo_goes_on_from_a_release_without_a_way_back(
    controller: Controller,
) -> None:
    await offer(controller, "1.0", "it migrates")
    await roll_out(controller, "r1", target=V2)
    await roll_out(controller, "back", undoes=NAME)
    await start(controller, "again", undoes=named("back"))
    assert not (await begun(controller, 3)).reason
    assert desired(controller, "n1").target_version == "2.0"


async def test_a_next_target_frees_the_slot_of_one_before_the_last(controller: Controller) -> None:
    await roll_out(controller, "r1", target=V2, max_unavailable=1)
    await edit(controller, target=version("2.1"))
    await fall_back(controller, "2.0")
    await submit(controller, partial(report, node="n1", version="2.0", health=FAILED))
    await until(lambda: attempts(controller, "n1")[0].state == State.STUCK.value)
    await edit(controller, target=version("2.2"))
    await carry_out(controller, "r1", "n1")
    assert attempts(controller, "n1")[0].state == State.SUPERSEDED.value


async def test_an_undo_ends_if_all_nodes_have_gone_back_by_themselves(
    controller: Controller,
) -> None:
    await start(controller, target=V2)
    await fall_back(controller, "1.0")
    await start(controller, "back", undoes=NAME)
    await until_shown(controller, COMPLETED, named("back"))


async def test_a_failure_is_not_forgotten_while_an_earlier_target_stays(
    controller: Controller,
) -> None:
    await roll_out(controller, "r1", target=V2)
    await edit(controller, target=version("2.1"))
    await fall_back(controller, "2.0")
    for number in range(MAX_ATTEMPTS):
        await roll_out(controller, f"v{number}", target=values(level=number))
    await controller.clock.advance(seconds=5)
    assert (await rollout(controller)).waves[0].failed == 1


async def test_a_layer_is_not_forgotten_for_one_that_may_still_fail(controller: Controller) -> None:
    await declare(controller, "n1", version("1.0"))
    await roll_out(controller, "r1", target=V2)
    for number in range(MAX_ATTEMPTS - 2):
        await roll_out(controller, f"v{number}", target=values(level=number))
    await start(controller, "later", target=version("3.0"))
    await begun(controller, MAX_ATTEMPTS)
    await submit(controller, partial(report, node="n1", version="3.0", health=FAILED))
    await until(lambda: attempt(controller, "n1") is State.STUCK)
    await start(controller, "last", target=values(level=0))
    await until(lambda: attempts(controller, "n1")[-1].rollout == named("last"))
    assert attempts(controller, "n1")[0].rollout == NAME


async def test_a_node_that_lags_behind_other_keys_has_not_lost_the_values(
    controller: Controller,
) -> None:
    await roll_out(controller, "r1", target=values(level=1))
    await declare(controller, "n1", values(site="a"))
    sent = desired(controller, "n1")
    await declare(controller, "n1", values(site="b"))

    def has(proposal: Proposal, had: node_pb2.DesiredState) -> None:
        state = ACTUAL_STATE.require(proposal, ROOT, "nodes/n1")
        state.configuration.CopyFrom(had.configuration)
        state.config_hash = configuration_hash(had.configuration)
        proposal.write(ROOT, "nodes/n1", ACTUAL_STATE, state, principal="node:n1")

    await submit(controller, partial(has, had=sent))
    await controller.clock.advance(seconds=5)
    assert attempt(controller, "n1") is State.SUCCEEDED
    await submit(controller, partial(has, had=values(site="b", level=2)))
    await until(lambda: attempt(controller, "n1") is State.DRIFTED)


async def test_an_attempt_in_an_unknown_state_counts_as_silent(controller: Controller) -> None:
    await roll_out(controller, "r1", target=V2)
    record = facts_pb2.NodeAttempts(attempts=attempts(controller, "n1"), count=1)
    record.attempts[0].state = 99  # type: ignore[assignment]

    def write(proposal: Proposal) -> None:
        proposal.write(ROOT, "nodes/n1", NODE_ATTEMPTS, record, principal="controller:later")

    await submit(controller, write)
    assert [each.state for each in (await explained(controller)).nodes] == ["silent"]
    await controller.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))


async def test_a_new_node_waits_until_it_has_reported_what_it_runs(controller: Controller) -> None:
    await roll_out(controller, "r1", target=V2)
    await submit(controller, partial(create, node="new"), partial(link, node="new"))
    await controller.clock.advance(seconds=5)
    assert not attempts(controller, "new")
    await submit(controller, partial(report, node="new", version="3.0"))
    await until(lambda: attempt(controller, "new") is State.SKIPPED)


async def test_large_values_can_be_changed_twice_and_undone(controller: Controller) -> None:
    await declare(controller, "n1", values(text="a" * 40_000))
    await roll_out(controller, "r1", target=values(text="b" * 40_000))
    await edit(controller, target=values(text="c" * 40_000))
    await carry_out(controller, "r1", "n1")
    await start(controller, "back", undoes=NAME)
    await until(lambda: attempts(controller, "n1")[-1].rollout == named("back"))
    assert desired(controller, "n1").configuration.fields["text"].string_value[0] == "a"


async def test_a_rollout_stays_ended_when_its_undo_from_above_is_deleted(
    controller: Controller,
) -> None:
    child = domain_pb2.CreateDomainRequest(domain_id="shop", spec={"parent": ROOT})
    await controller.stub.CreateDomain(child)
    await submit(controller, partial(link, node="n1", is_live=False))
    await controller.stub.MoveNode(node_pb2.MoveNodeRequest(name="nodes/n1", domain="shop"))
    await controller.stub.CreateRollout(
        rollout_pb2.CreateRolloutRequest(domain="shop", rollout_id="bad", spec={"target": V2})
    )
    bad = "domains/shop/rollouts/bad"
    await start(controller, undoes=bad)
    await until_shown(controller, COMPLETED, bad)
    await controller.stub.DeleteRollout(rollout_pb2.DeleteRolloutRequest(name=NAME))
    await controller.clock.advance(seconds=5)
    assert (await rollout(controller, bad)).waves[0].superseded == 1


async def test_a_later_declaration_ends_the_attempt_of_a_node_that_connects_at_intervals(
    controller: Controller,
) -> None:
    def visit(proposal: Proposal) -> None:
        state = connectivity_pb2.LinkState(
            mode="CONNECTIVITY_MODE_EDGE_CACHED",
            sync_interval={"seconds": 600},
            reason=VISIT_COMPLETE,
            last_seen_time=timestamp(proposal.wall_ms),
        )
        proposal.write(ROOT, "nodes/n1", LINK_STATE, state, principal="controller:test")

    await submit(controller, visit)
    await start(controller, target=V2)
    await begun(controller, 1)
    await declare(controller, "n1", version("3.0"))
    await controller.clock.advance(seconds=20)
    await submit(controller, partial(report, node="n1", version="3.0"), visit)
    await controller.clock.advance(seconds=20)
    assert attempt(controller, "n1") is State.SUPERSEDED


async def test_an_undo_leaves_what_others_have_put_into_an_object_of_the_rollout(
    controller: Controller,
) -> None:
    await roll_out(controller, "r1", target=values(log={"level": 1, "to": {"a": 1}}, tls={"on": 1}))
    await declare(controller, "n1", values(log={"file": "f"}))
    await roll_out(controller, "later", target=values(log={"size": 1}))
    await roll_out(controller, "back", undoes=NAME)
    expected = {"log": {"file": "f", "size": 1}}
    assert MessageToDict(desired(controller, "n1").configuration) == expected


async def test_a_next_target_with_a_smaller_budget_does_not_take_over_all_open_attempts(
    controller: Controller,
) -> None:
    nodes = ("n1", "n2", "n3")

    def with_next_target() -> int:
        return [desired(controller, node).target_version for node in nodes].count("3.0")

    await add_nodes(controller, *nodes)
    await start(controller, target=V2)
    await until(lambda: all(attempts(controller, node) for node in nodes))
    await edit(controller, target=node_pb2.DesiredState(target_version="3.0"), max_unavailable=1)
    await controller.clock.advance(seconds=10)
    assert with_next_target() == 0
    for node in nodes[1:]:
        await submit(controller, partial(report, node=node, version="2.0"))
    await controller.clock.advance(seconds=10)
    assert with_next_target() == 1
