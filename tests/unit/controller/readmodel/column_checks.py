"""Keeps columns for a log, reads all of them, and checks their totals."""

from collections import Counter
from typing import Any

from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.history import Histories
from controller.fleet.twin.last_known import LIMITED_STATUSES, REPORTED_STATUSES
from controller.fleet.twin.node import find_node
from controller.readmodel.changes import Changes
from controller.readmodel.columns import NodeColumns
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.node_summary import NodeSummary, summarize_node
from controller.readmodel.totals import DISTRIBUTIONS, ENUMS, SUMMED
from tests.support.fakes.memory_controller import MemoryController
from tests.unit.controller.readmodel.fleets import DOMAINS


class Follower:
    """A state and live columns that follow the log of a controller."""

    def __init__(self, controller: MemoryController) -> None:
        self.controller = controller
        self.state = controller.replayed()
        self.changes = Changes()
        self.histories = Histories(self.state)
        self.live = LiveColumns(self.state, self.changes, lambda: controller.now_ms)
        self.live.start()

    def follow(self) -> None:
        """Applies the new commits."""
        for commit in self.controller.commits[self.state.next_offset :]:
            applied = self.state.apply(commit.offset, commit)
            self.histories.record_commit(applied)
            self.changes.publish(applied)

    def settle(self) -> None:
        """Brings all rows up to date."""
        self.live.columns.mark_expired(self.controller.now_ms)
        while self.live.refresh_slice(50):
            pass


def column_contents(columns: NodeColumns) -> dict[str, NodeSummary | None]:
    return {columns.ids.get_id(row): columns.summary(row) for row in columns.rows()}


def summarize_uncached(controller: MemoryController) -> dict[str, NodeSummary | None]:
    """Returns the `column_contents` that result from comparing every node on its own."""
    state, columns = controller.state, NodeColumns()
    analyzer = DriftAnalyzer(state, controller.now_ms)
    for _, subject in state.iter_subjects_in_all_domains("nodes"):
        if located_node := find_node(state, subject):
            columns.put(subject.partition("/")[2], summarize_node(state, analyzer, located_node))
    return column_contents(columns)


def check_totals(columns: NodeColumns) -> None:
    """Asserts that the incrementally maintained totals equal a recount of the rows."""
    for domains in (*((d,) for d in DOMAINS), DOMAINS):
        codes = [columns.values["domain"].existing_code(domain) for domain in domains]
        sums = columns.totals.aggregate([code for code in codes if code])
        summaries = [s for s in column_contents(columns).values() if s is not None and s.domain in domains]
        assert sums.nodes == len(summaries)
        connected = [summary for summary in summaries if summary.mode in (Mode.LIVE, Mode.DELAYED)]
        for name, status in REPORTED_STATUSES.items():
            values = [getattr(summary, name) for summary in connected]
            assert sums.count_confirmed(name) == values.count(status.good)
            if name in LIMITED_STATUSES:
                values = [getattr(summary, name) for summary in connected if summary.has_limits]
                assert sums.count_limited(name) == values.count(status.good)
        for name in ENUMS:
            counts: Counter[Any] = Counter(getattr(summary, name) for summary in summaries)
            assert {v: n for v, n in enumerate(sums.counts_by(name)) if n} == counts
        for name in SUMMED:
            assert sums.total(name) == sum(getattr(summary, name) for summary in summaries)
        for name in DISTRIBUTIONS:
            assert sums.distributions[name] == Counter(getattr(s, name) for s in summaries)
