"""A simulated zone in which the controller's own report handling decides what goes upstream."""

from controller.fleet.state_view import StateView
from controller.nodelink.budgets import BudgetAccount, NodeBudgets
from controller.nodelink.report_events import Reporter, draft_reports, sanitize_report
from controller.sync.driver import wall_ms
from souverix.agent.v1 import nodelink_pb2
from souverix.internal.v1 import event_pb2
from tools.benchmarks.growth.million import records
from tools.benchmarks.growth.million.bulk_zone import BulkZone


class ReportingZone(BulkZone):
    """A zone that keeps its nodes' state. Do not call `send_reports` after `receive_reports`."""

    def receive_reports(self, count: int) -> None:
        """Handles reports from the agents of the next `count` nodes in one commit, and publishes due gauges."""
        proposal = self._propose()
        for number in self._pick_reporters(count):
            event = records.build_report(number)
            report = nodelink_pb2.Report(sequence=event.report_sequence, actual_state=event.actual_state)
            reporter = Reporter(self.domain, records.NODE_ID_FORMAT % number, event.report_source)
            result = draft_reports(
                proposal, _UnusedBudgets(), reporter, [sanitize_report(report)], {report.sequence}, self._gauges
            )
            assert result.reports == 1, f"the zone did not accept a report from {reporter.node}"
        self._commit(proposal)
        while self._gauges.find_delay_s(wall_ms()) == 0:
            proposal = self._propose()
            self._gauges.draft_due(proposal)
            self._commit(proposal)

    def _apply_signed(self, commit: event_pb2.Commit) -> None:
        self._state.apply(commit.offset, commit)


class _UnusedBudgets(NodeBudgets):
    """Gives every report a full budget, without the replica that `NodeBudgets` needs."""

    def __init__(self) -> None:
        pass

    def report_account(self, state_view: StateView, domain: str, node: str, now_ms: int) -> BudgetAccount:
        return BudgetAccount(bytes_per_ms=1, burst_bytes=2**20, now_ms=now_ms, paid_until_ms=now_ms)
