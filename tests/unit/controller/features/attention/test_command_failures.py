"""Tests that the command failure tracker can skip deliveries without changing its result."""

from __future__ import annotations

from functools import partial

from hypothesis import given
from hypothesis import strategies as st

from controller.features.attention.checks.commands import CommandFailureTracker
from controller.features.attention.state_check import CheckContext
from controller.fleet.attention.rules import AttentionLimits
from federation.events.aspects import DELIVERY
from federation.writes.proposal import Proposal
from souverix.v1 import command_pb2
from tests.federation_fixture import ROOT, root_controller

DELIVERIES = st.builds(
    command_pb2.Delivery, state=st.sampled_from(command_pb2.DeliveryState.values())
)


def record(node: str, delivery: command_pb2.Delivery, proposal: Proposal) -> None:
    proposal.write(ROOT, f"commands/c1/{node}", DELIVERY, delivery, principal="user:a")


@given(st.lists(st.tuples(st.sampled_from("ab"), DELIVERIES), max_size=6))
def test_affected_sources_give_the_same_result_as_a_full_scan(
    changes: list[tuple[str, command_pb2.Delivery]],
) -> None:
    root = root_controller()
    context = CheckContext(
        root.state, AttentionLimits(), ROOT, root.now_ms, count_nodes=lambda _: 0
    )
    incremental, indexed, full = (CommandFailureTracker(root.state) for _ in range(3))
    command = f"{ROOT}/commands/c1"
    for node, delivery in changes:
        root.submit(partial(record, node, delivery))
        assert root.last_applied is not None
        for source in incremental.affected_sources(root.last_applied):
            incremental.evaluate(context, source)
        for subject in root.state.table.commands.iter_deliveries(ROOT):
            full.evaluate(context, f"{ROOT}/{subject}")
        for source in indexed.all_sources():
            indexed.evaluate(context, source)

        assert incremental.evaluate(context, command) == full.evaluate(context, command)
        assert indexed.evaluate(context, command) == full.evaluate(context, command)
