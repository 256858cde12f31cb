"""A report with only new measurements, or a new link state, gives the same row as reading the whole node."""

from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.measurements import NodeChange
from controller.fleet.twin.node import find_node
from controller.readmodel.node_summary import MAX_AHEAD_S, SummaryDraft, summarize_node
from federation.events.aspects import ACTUAL_STATE, EXISTENCE, LINK_STATE, PLACEMENT
from federation.events.identifiers import Aspect
from souverix.internal.v1 import records_pb2
from souverix.v1 import connectivity_pb2, node_pb2
from tests.support.examples import examples
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.readmodel.column_checks import Follower, check_totals, column_contents
from tests.unit.controller.readmodel.fleets import controller_with_domains
from tests.unit.controller.readmodel.reporting_fleets import ReportingFleet


@examples(percent=20)
@given(seed=st.integers(0, 100_000), pauses=st.integers(1, 6))
def test_rows_always_match_a_full_node_read(seed: int, pauses: int) -> None:
    fleet = ReportingFleet(seed, nodes=4)
    follower = Follower(fleet.controller)
    for number in range(100):
        fleet.step()
        follower.follow()
        if number % pauses:
            continue
        follower.settle()
        analyzer = DriftAnalyzer(fleet.state, fleet.controller.now_ms)
        nodes = filter(None, (find_node(fleet.state, subject) for subject in fleet.homes))
        whole = {node.node_id: summarize_node(fleet.state, analyzer, node) for node in nodes}
        assert column_contents(follower.live.columns) == whole
    check_totals(follower.live.columns)


def report(battery_pct: int = 50, sessions: str = "1", **fields: Any) -> node_pb2.ActualState:
    body = node_pb2.ActualState(runtime={"battery_pct": battery_pct}, **fields)
    body.components.add(name="gateway", values={"sessions": sessions})
    return body


#: Field 999, a number.
LATER_RELEASE_STATE = node_pb2.ActualState.FromString(report().SerializeToString() + b"\xb8\x3e\x01")


@pytest.mark.parametrize(
    ("aspect", "body", "change", "reads"),
    [
        (ACTUAL_STATE, report(9, "7", report_time={"seconds": 5}), NodeChange.MEASUREMENTS, 0),
        (ACTUAL_STATE, report(report_time={"seconds": 2**62}), NodeChange.MEASUREMENTS, 0),
        (LINK_STATE, connectivity_pb2.LinkState(reason="lost"), NodeChange.RECORDS, 0),
        (ACTUAL_STATE, report(policy="other"), NodeChange.RECORDS, 1),
        (ACTUAL_STATE, LATER_RELEASE_STATE, NodeChange.RECORDS, 1),
    ],
    ids=["measurements", "an invalid time", "link", "another field", "an unknown field"],
)
def test_a_node_is_read_again_unless_the_change_is_known_to_be_small(
    aspect: Aspect, body: Any, change: NodeChange, reads: int
) -> None:
    root = controller_with_domains()
    follower = Follower(root)

    def write(aspect: Aspect, body: Any) -> None:
        root.submit(lambda p: p.write(ROOT, "nodes/n1", aspect, body, principal="user:a"))
        follower.follow()
        follower.settle()

    write(EXISTENCE, records_pb2.Existence(exists=True))
    write(PLACEMENT, records_pb2.Placement(domain=ROOT, epoch=1))
    write(ACTUAL_STATE, report())
    changes: list[NodeChange] = []
    with (
        patch.object(SummaryDraft, "finish", autospec=True, side_effect=SummaryDraft.finish) as read,
        follower.live.listen(lambda _, change: changes.append(change)),
    ):
        write(aspect, body)
    assert (changes, read.call_count) == ([change], reads)
    assert abs(follower.live.columns.column("clock_ahead_s")[0]) < MAX_AHEAD_S
