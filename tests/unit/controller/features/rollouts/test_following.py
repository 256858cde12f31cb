"""An attempt ends, or stands still, also if its node goes away or moves, and if a clock was wrong."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from controller.features.rollouts.following import follow
from controller.fleet.facts import timestamp
from controller.fleet.rollout.attempts import State
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import DELIVERY, EXISTENCE, NODE_ATTEMPTS, POLICY, POLICY_RANKS
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import command_pb2, policy_pb2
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
    updating,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import root_served
from tools.lab.waiting import until

DAY_MS = 86_400_000
WANTED: dict[str, Any] = {"wanted": [{"version": "2.0"}], "layer": {"state": V2}}


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with root_served(tmp_path) as served:
        await add_nodes(served, "n1")
        yield served


def begin(proposal: Proposal, state: State, since_ms: int, **fields: Any) -> None:
    """Gives the node an attempt that has been in its state for some time."""
    time, record = timestamp(proposal.wall_ms - since_ms), facts_pb2.NodeAttempts(count=1)
    record.attempts.add(
        rollout=NAME, target="1-a", state=state.value, begin_time=time, update_time=time, **fields
    )
    proposal.write(ROOT, "nodes/n1", NODE_ATTEMPTS, record, principal="controller:test")


async def test_an_open_attempt_of_a_concurrent_record_ends_if_a_later_one_has_replaced_it(
    controller: Controller,
) -> None:
    def retried(proposal: Proposal) -> None:
        record = NODE_ATTEMPTS.require(proposal, ROOT, "nodes/n1")
        later = record.attempts[0]
        later.round, later.state = 1, facts_pb2.ROLLOUT_ATTEMPT_STATE_SOAKING
        later.begin_time.CopyFrom(timestamp(proposal.wall_ms))
        proposal.write(ROOT, "nodes/n1", NODE_ATTEMPTS, record, principal="a", context=())

    await submit(controller, partial(begin, state=State.UPDATING, since_ms=1000, **WANTED), retried)
    record, _ = follow(controller.replica.state, ROOT, "nodes/n1", wall_clock_ms(), lambda: True)
    assert [State(each.state) for each in record.attempts] == [State.SUPERSEDED, State.SOAKING]


async def test_a_node_that_left_in_its_soak_time_is_silent_until_it_is_back(
    controller: Controller,
) -> None:
    await submit(
        controller,
        partial(report, node="n1", version="2.0"),
        partial(link, node="n1", is_live=False),
        partial(begin, state=State.SOAKING, since_ms=DAY_MS, **WANTED),
    )
    await until(lambda: attempt(controller, "n1") is State.SILENT)
    now_ms = wall_clock_ms()
    assert not follow(controller.replica.state, ROOT, "nodes/n1", now_ms, lambda: False)[1]
    await submit(controller, partial(link, node="n1"))
    await until(lambda: attempt(controller, "n1") is State.SOAKING)


async def test_a_soak_time_that_began_in_the_future_begins_now(controller: Controller) -> None:
    await submit(
        controller,
        partial(report, node="n1", version="2.0"),
        partial(begin, state=State.SOAKING, since_ms=-DAY_MS, **WANTED),
    )
    state = controller.replica.state
    now_ms = wall_clock_ms()
    record, _ = follow(state, ROOT, "nodes/n1", now_ms, lambda: True)
    assert record.attempts[0].update_time.ToMilliseconds() < now_ms + 1000


async def test_a_command_whose_result_stayed_in_another_domain_frees_its_slot(
    controller: Controller,
) -> None:
    await submit(controller, partial(begin, state=State.SILENT, since_ms=DAY_MS, command_id="c1"))
    await until(lambda: attempt(controller, "n1") is State.FAILED)


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (command_pb2.DELIVERY_STATE_FAILED, State.FAILED),
        (command_pb2.DELIVERY_STATE_SUCCEEDED, State.SOAKING),
    ],
)
async def test_a_node_that_is_well_again_counts_by_the_result_of_its_command(
    controller: Controller, result: command_pb2.DeliveryState, expected: State
) -> None:
    def answer(proposal: Proposal) -> None:
        delivery = command_pb2.Delivery(command_id="c1", node="n1", state=result)
        proposal.write(ROOT, "commands/c1/n1", DELIVERY, delivery, principal="controller:test")

    await submit(controller, answer, partial(begin, state=State.STUCK, since_ms=0, command_id="c1"))
    await until(lambda: attempt(controller, "n1") is not State.STUCK)
    assert attempt(controller, "n1") is expected


async def test_a_rollout_beats_an_older_policy_that_has_seen_a_rank_from_the_future(
    controller: Controller,
) -> None:
    def declare(proposal: Proposal) -> None:
        put = partial(proposal.write, ROOT, "policies/p", principal="user:test")
        rank = facts_pb2.FieldRank(path=["", "target_version"], seen_rank=proposal.wall_ms + DAY_MS)
        put(EXISTENCE, facts_pb2.Existence(exists=True))
        put(POLICY, policy_pb2.PolicySpec(target_version="1.0"))
        put(POLICY_RANKS, facts_pb2.FieldRanks(fields=[rank]))

    await submit(controller, declare)
    await start(controller, target=V2)
    await until(lambda: updating(controller) == ["n1"])
