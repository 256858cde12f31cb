"""Tests that value limits cause a full read only when their results change, and that the rows stay exact."""

from datetime import UTC, datetime
from typing import Any
from unittest.mock import patch

from hypothesis import example, given
from hypothesis import strategies as st

from controller.fleet.drift_waivers import MEASURED_FIELD
from controller.fleet.state_view import timestamp
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import find_node
from controller.readmodel.node_summary import SummaryDraft, summarize_node
from federation.events.aspects import ACTUAL_STATE, DRIFT_WAIVER, EXISTENCE, PLACEMENT
from federation.events.identifiers import Aspect
from souverix.internal.v1 import records_pb2
from souverix.v1 import node_pb2, policy_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.readmodel.column_checks import Follower, check_totals, column_contents
from tests.unit.controller.readmodel.fleets import controller_with_domains
from tools.lab.policies import write_policy

NODES = ("nodes/a", "nodes/b", "nodes/c")
MINUTE_MS = 60_000


class Fleet:
    """Three equivalent nodes under a policy with a numeric limit and a date limit."""

    def __init__(self) -> None:
        self._root = controller_with_domains()
        self._start_ms = self._root.now_ms
        self._follower = Follower(self._root)
        self.limit(3)
        for node in NODES:
            self._write(node, EXISTENCE, records_pb2.Existence(exists=True))
            self._write(node, PLACEMENT, records_pb2.Placement(domain=ROOT, epoch=1))
            self.report(node, 1)
        self.refresh()

    def _write(self, node: str, aspect: Aspect, body: Any) -> None:
        self._root.submit(lambda p: p.write(ROOT, node, aspect, body, principal="user:a"))

    def report(self, node: str, load: int, end_minute: int | None = None) -> None:
        values = {"load": str(load)}
        if end_minute is not None:
            end_s = (self._start_ms + end_minute * MINUTE_MS) / 1000
            values["end"] = datetime.fromtimestamp(end_s, UTC).isoformat()
        report = node_pb2.ActualState(components=[{"name": "app", "values": values}])
        self._write(node, ACTUAL_STATE, report)

    def limit(self, maximum: int | None, tag: str = "", version: str = "v1") -> None:
        spec = policy_pb2.PolicySpec(version=version, tags=tag.split())
        if maximum is not None:
            spec.value_limits.add(value="app.load", max=maximum)
            spec.value_limits.add(value="app.end").min_time_left.seconds = 1
        self._root.submit(lambda p: write_policy(p, ROOT, "limits", spec, principal="user:a"))

    def waive(self, node: str, load: int) -> None:
        waivers = records_pb2.DriftWaivers()
        waivers.waivers.add(
            field=f"{MEASURED_FIELD}.app.load",
            accepted_value={"string_value": str(load)},
            expire_time=timestamp(self._root.now_ms + 2 * MINUTE_MS),
        )
        self._write(node, DRIFT_WAIVER, waivers)

    def wait(self) -> None:
        self._root.now_ms += MINUTE_MS

    def run_slice(self) -> int:
        """Runs the smallest slice of refresh work, and returns the number of nodes that are reported as pending."""
        self._follower.follow()
        self._follower.live.refresh_slice(1)
        return self._follower.live.freshness().pending

    def refresh(self) -> int:
        """Refreshes the rows, compares them with a recomputation, and returns the number of full reads."""
        with patch.object(SummaryDraft, "finish", autospec=True, side_effect=SummaryDraft.finish) as read:
            self._follower.follow()
            self._follower.settle()
        state, columns = self._root.state, self._follower.live.columns
        analyzer = DriftAnalyzer(state, self._root.now_ms)
        nodes = filter(None, (find_node(state, node) for node in NODES))
        assert column_contents(columns) == {node.node_id: summarize_node(state, analyzer, node) for node in nodes}
        check_totals(columns)
        return read.call_count


nodes, loads = st.sampled_from(NODES), st.integers(1, 5)
steps = st.one_of(
    st.tuples(st.just("report"), nodes, loads, st.sampled_from([None, None, 1, 2])),
    st.tuples(st.just("limit"), st.sampled_from([3, 3, 1, None]), st.sampled_from(["", "other"])),
    st.tuples(st.just("waive"), nodes, loads),
    st.tuples(st.just("wait")),
)


@example([[("waive", "nodes/a", 5)], *([("report", "nodes/a", load)] for load in (4, 5, 4))])
@example([[("report", "nodes/b", 2)], [("limit", 1)]])
@example([[("limit", 3, "other")], [("report", "nodes/b", 5)], [("limit", 3)]])
@example([[("report", node, 1, 1) for node in NODES], [("wait",)]])
@given(st.lists(st.lists(steps, min_size=1, max_size=3), min_size=3, max_size=8))
def test_rows_match_a_recomputation(batches: list[list[tuple[Any, ...]]]) -> None:
    fleet = Fleet()
    for batch in batches:
        for name, *arguments in batch:
            getattr(fleet, name)(*arguments)
        fleet.refresh()


def test_only_a_crossed_limit_causes_a_full_read() -> None:
    fleet, read_counts = Fleet(), []
    for load in (2, 3, 4, 5, 1):
        fleet.report("nodes/a", load)
        read_counts.append(fleet.refresh())
    assert read_counts == [0, 0, 1, 0, 1]


def test_policy_edit_that_keeps_the_limits_reads_one_node() -> None:
    fleet = Fleet()
    fleet.report("nodes/a", 2)
    fleet.limit(3, version="v2")
    assert fleet.refresh() == 1


def test_limit_edit_rereads_nodes_in_slices_and_reports_the_rest_as_pending() -> None:
    fleet = Fleet()
    fleet.limit(2)
    assert [fleet.run_slice() for _ in NODES] == [2, 1, 0]
