"""Tests that the command failure tracker can skip deliveries without changing its result."""

from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.features.attention.checks.commands import CommandFailureTracker
from controller.features.attention.state_check import CheckContext
from controller.fleet.attention.rules import AttentionLimits
from controller.fleet.state_view import timestamp
from federation.events.aspects import DELIVERY
from federation.writes.proposal import Proposal
from souverix.v1 import command_pb2
from tests.support.fakes.memory_controller import ROOT, root_controller

HOUR_MS = 3_600_000

DELIVERIES = st.builds(command_pb2.Delivery, state=st.sampled_from(command_pb2.DeliveryState.values()))


def record(node: str, delivery: command_pb2.Delivery, proposal: Proposal) -> None:
    proposal.write(ROOT, f"commands/c1/{node}", DELIVERY, delivery, principal="user:a")


@given(st.lists(st.tuples(st.sampled_from("ab"), DELIVERIES), max_size=6))
def test_affected_sources_give_the_same_result_as_a_full_scan(changes: list[tuple[str, command_pb2.Delivery]]) -> None:
    root = root_controller()
    context = CheckContext(root.state, AttentionLimits(), ROOT, root.now_ms, count_nodes=lambda _: 0)
    incremental, indexed, full = (CommandFailureTracker(root.state) for _ in range(3))
    command = f"{ROOT}/commands/c1"
    for node, delivery in changes:
        root.submit(partial(record, node, delivery))
        assert root.last_applied is not None
        for source in incremental.affected_sources(root.last_applied):
            incremental.evaluate(context, source)
        for subject in root.state.table.commands.iter_deliveries(ROOT):
            full.evaluate(context, f"{ROOT}/{subject}")
        for source in indexed.all_sources(context):
            indexed.evaluate(context, source)

        assert incremental.evaluate(context, command) == full.evaluate(context, command)
        assert indexed.evaluate(context, command) == full.evaluate(context, command)


@pytest.mark.parametrize("is_stated", [False, True], ids=["event-time", "stated-time"])
def test_a_command_is_read_only_while_its_last_failure_is_shown(is_stated: bool) -> None:
    root, failed = root_controller(), command_pb2.Delivery(state=command_pb2.DELIVERY_STATE_FAILED)
    root.submit(partial(record, "b", failed))
    last_ms = root.now_ms + 10 * HOUR_MS
    if is_stated:
        failed.update_time.CopyFrom(timestamp(last_ms))
    else:
        root.now_ms = last_ms
    root.submit(partial(record, "a", failed))

    def list_sources(now_ms: int) -> list[str]:
        context = CheckContext(root.state, AttentionLimits(), ROOT, now_ms, lambda _: 0)
        return list(CommandFailureTracker(root.state).all_sources(context))

    for now_ms in (last_ms, last_ms + 24 * HOUR_MS - 1):
        assert list_sources(now_ms) == [f"{ROOT}/commands/c1/{node}" for node in "ab"]
    assert list_sources(last_ms + 25 * HOUR_MS) == []
