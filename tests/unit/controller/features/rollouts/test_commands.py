"""A rollout can give nodes a command instead of a target."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import grpc
import pytest

from controller.fleet.connectivity.spectrum import VISIT_COMPLETE
from controller.fleet.facts import timestamp
from controller.fleet.rollout.attempts import State
from federation.events.aspects import COMMAND, DELIVERY, LINK_STATE
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.v1 import (
    command_pb2,
    connectivity_pb2,
    node_pb2,
    rollout_pb2,
)
from tests.federation_fixture import ROOT
from tests.unit.controller.features.lifecycle.node_steps import submit
from tests.unit.controller.features.rollouts.rollout_steps import (
    NAME,
    V2,
    add_nodes,
    attempt,
    link,
    report,
    start,
    until_shown,
    update,
    updating,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import refusal, root_served
from tools.lab.waiting import until


def deliveries(controller: Controller) -> list[tuple[str, str]]:
    """The command of each node that got one, in the order in which they were issued."""
    state = controller.replica.state
    found = []
    for subject in state.subjects_of(ROOT, "commands"):
        write = state.winner(Key(ROOT, subject, COMMAND))
        if write is not None:
            found += [(write.stamp, write.body().command_id, node) for node in write.body().nodes]
    return [(command, node) for _, command, node in sorted(found)]


def deliver(proposal: Proposal, answer: command_pb2.Delivery) -> None:
    key = Key(ROOT, f"commands/{answer.command_id}/{answer.node}", DELIVERY)
    proposal.write(*key, answer, principal="controller:test")


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with root_served(tmp_path) as served:
        yield served


async def test_nodes_carry_out_a_command_within_the_budget(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "n3")
    restart = command_pb2.Action(restart=command_pb2.Restart(component="gateway"))
    await start(controller, action=restart, max_unavailable=1)
    answers = (command_pb2.DELIVERY_STATE_SUCCEEDED, command_pb2.DELIVERY_STATE_FAILED)
    for number, state in enumerate([*answers, answers[0]], start=1):
        await until(lambda n=number: len(deliveries(controller)) == n)  # type: ignore[misc]
        await controller.clock.advance(seconds=10)
        *_, (command, node) = deliveries(controller)
        assert len(deliveries(controller)) == number
        answer = command_pb2.Delivery(command_id=command, node=node, state=state)
        await submit(controller, partial(deliver, answer=answer))
    shown = await until_shown(controller, rollout_pb2.ROLLOUT_STATE_COMPLETED)
    assert (shown.waves[0].succeeded, shown.waves[0].failed) == (2, 1)
    assert not updating(controller)


async def test_of_two_rollouts_the_last_one_wins_and_each_command_is_given_once(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1")
    await start(controller, target=V2)
    await update(controller, "n1")
    restart = command_pb2.Action(restart=command_pb2.Restart(component="gateway"))
    await start(controller, "restart", action=restart)
    await until(lambda: len(deliveries(controller)) == 1)
    await controller.clock.advance(seconds=10)
    ((command, node),) = deliveries(controller)
    done = command_pb2.Delivery(
        command_id=command, node=node, state=command_pb2.DELIVERY_STATE_SUCCEEDED
    )
    await submit(controller, partial(deliver, answer=done))
    await until(lambda: attempt(controller, "n1") is State.SUCCEEDED)
    await start(controller, "r3", target=node_pb2.DesiredState(target_version="3.0"))
    await until(lambda: not updating(controller))
    await submit(controller, partial(report, node="n1", version="3.0"))
    await until(lambda: attempt(controller, "n1") is State.SUCCEEDED)
    await controller.clock.advance(seconds=10)
    assert not updating(controller)
    assert len(deliveries(controller)) == 1


async def test_a_node_that_does_not_come_back_from_a_restart_keeps_its_place(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1", "n2")
    restart = command_pb2.Action(restart=command_pb2.Restart())
    await start(controller, action=restart, max_unavailable=1)
    await until(lambda: len(deliveries(controller)) == 1)
    await controller.clock.advance(seconds=10)
    ((command, node),) = deliveries(controller)
    lost = command_pb2.Delivery(
        command_id=command,
        node=node,
        state=command_pb2.DELIVERY_STATE_EXPIRED,
        reason="NO_ANSWER",
        dispatch_time=timestamp(1),
    )
    await submit(controller, partial(link, node=node, is_live=False), partial(deliver, answer=lost))
    await controller.clock.advance(seconds=10)
    assert len(deliveries(controller)) == 1
    await submit(controller, partial(link, node=node))
    await until(lambda: len(deliveries(controller)) == 2)


async def test_commands_cannot_be_undone(controller: Controller) -> None:
    await start(controller, action=command_pb2.Action(restart=command_pb2.Restart()))
    code, info, _ = await refusal(start(controller, "back", undoes=NAME))
    assert (code, info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "spec.undoes")


def visit(proposal: Proposal, node: str) -> None:
    """The record of a complete visit of a node that connects every six hours."""
    state = connectivity_pb2.LinkState(
        mode=connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED,
        reason=VISIT_COMPLETE,
        last_seen_time=timestamp(proposal.wall_ms),
        sync_interval={"seconds": 6 * 3600},
    )
    proposal.write(ROOT, f"nodes/{node}", LINK_STATE, state, principal="controller:test")


async def test_a_node_at_intervals_gets_time_for_its_visits_and_soaks_until_the_second(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1")
    await submit(controller, partial(visit, node="n1"))
    await start(controller, action=command_pb2.Action(restart={}), node_timeout={"seconds": 1})
    ((command, _),) = await until(lambda: deliveries(controller))
    fact = controller.body(ROOT, f"commands/{command}", COMMAND)
    assert fact.expire_time.seconds - fact.issue_time.seconds > 6 * 3600
    await controller.clock.advance(seconds=30)
    assert attempt(controller, "n1") is State.UPDATING
    done = command_pb2.Delivery(command_id=command, node="n1", state="DELIVERY_STATE_SUCCEEDED")
    await submit(controller, partial(visit, node="n1"))
    await controller.clock.advance(seconds=1)
    await submit(controller, partial(deliver, answer=done))
    await controller.clock.advance(seconds=30)
    assert attempt(controller, "n1") is State.SOAKING
    await submit(controller, partial(visit, node="n1"))
    await until(lambda: attempt(controller, "n1") is State.SUCCEEDED)
