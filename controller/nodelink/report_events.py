"""Validates node reports and writes them as events, subject to the node's budget.

This module handles live, replayed and relay-buffered reports. A report that is invalid or over budget is dropped and
counted. The event that stores the counters carries the report's sequence number, so the acknowledgement of a dropped
report is durable too.
"""

import math
from collections.abc import Container, Iterable, Sequence
from typing import NamedTuple

from controller.fleet.assignment.restore_review import review_report
from controller.fleet.gauges.outbox import GaugeOutbox, publish_reports
from controller.fleet.held_reports import find_held_report, find_latest_report
from controller.fleet.state_view import StateView, find_node_placement, set_time
from controller.fleet.supply.hardware import preserve_first_hardware
from controller.fleet.twin.drift_onset import set_change_time
from controller.fleet.twin.node import DROPPED_REPORTS_WINDOW_S
from controller.nodelink.budgets import REPORT_COST_BYTES, REPORTED_ASPECTS, NodeBudgets
from controller.replica.retrying_commits import MAX_SUBMISSION_BYTES
from federation.events.aspects import ACTUAL_STATE, DROPPED_REPORTS, INVENTORY, LOCAL_EVENT
from federation.events.codec import ASPECTS
from federation.events.identifiers import Aspect, Key
from federation.events.invalid_values import remove_invalid
from federation.writes.proposal import Proposal
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.event_limits import MAX_NAME_LENGTH, MAX_TEXT_LENGTH, MAX_VALUE_LENGTH, MAX_VALUES
from souverix.v1 import observation_pb2

#: Minimum interval between writes of a node's drop counters, so that they cannot flood the log. Reports that must be
#: counted wait in the meantime.
COUNT_INTERVAL_S = 5.0


class NodeMoved(Exception):
    """Raised when a node has moved to another domain. The node's link is closed."""


class CheckedReport(NamedTuple):
    """A report and its validation result."""

    report: nodelink_pb2.Report
    size_bytes: int
    aspect: Aspect
    #: True if invalid values were removed from the report.
    is_repaired: bool
    #: True if the report is a local event that exceeds the size limits.
    is_invalid: bool


class ReportDraftResult(NamedTuple):
    """The number of reports that can be acknowledged, and the delay before retrying the next report."""

    reports: int
    wait_s: float = 0.0


def sanitize_report(report: nodelink_pb2.Report) -> CheckedReport:
    """Validates a report and removes invalid values in place. The report must have a body."""
    aspect = ASPECTS[str(report.WhichOneof("body"))]
    is_repaired = remove_invalid(getattr(report, aspect))
    is_invalid = aspect == LOCAL_EVENT and not _is_within_limits(report.local_event)
    return CheckedReport(report, report.ByteSize(), aspect, is_repaired, is_invalid)


def get_latest_snapshot_sequences(reports: Iterable[CheckedReport]) -> set[int]:
    """Returns the sequence numbers of the latest state report and the latest inventory report."""
    latest_by_aspect = {entry.aspect: entry.report.sequence for entry in reports if entry.aspect != LOCAL_EVENT}
    return set(latest_by_aspect.values())


class Reporter(NamedTuple):
    """Identifies the agent that sent a report. `source` is the ID of the agent's state directory."""

    domain: str
    node: str
    source: str


def draft_reports(
    proposal: Proposal,
    budgets: NodeBudgets,
    reporter: Reporter,
    reports: Sequence[CheckedReport],
    newest: Container[int],
    gauges: GaugeOutbox,
) -> ReportDraftResult:
    """Adds new reports to a proposal, in order. Invalid and over-budget reports are dropped and counted.

    Stops at the first report that is throttled or does not fit in the submission.

    Args:
        proposal: The proposal to write to.
        budgets: The per-node byte budgets.
        reporter: The agent that sent the reports.
        reports: The reports, in sequence order. Reports that were already written are skipped.
        newest: Sequence numbers of the latest state and inventory. These reports wait for budget instead of being
            dropped, so that stale state is not shown as current.
        gauges: Decides which state reports stay in the local lane.

    Raises:
        NodeMoved: If the node is no longer in the reporter's domain.
    """
    domain, node, source = reporter
    subject, now_ms = f"nodes/{node}", proposal.wall_ms
    placement = find_node_placement(proposal, subject)
    if placement is None or placement.domain != domain:
        raise NodeMoved(f"node {node} is no longer in domain {domain}")
    last_committed = last_report_sequence(proposal, *reporter)
    account = budgets.report_account(proposal, domain, node, now_ms)
    counts = _DropCounters(proposal, Key(domain, subject, DROPPED_REPORTS))
    result, written_bytes = ReportDraftResult(len(reports)), 0
    for index, entry in enumerate(reports):
        sequence = entry.report.sequence
        if sequence <= last_committed:
            continue
        is_over_budget = account.wait_s > 0
        is_dropped = is_over_budget or entry.is_invalid
        if not is_dropped and entry.aspect != ACTUAL_STATE:
            # After a restore or a move, this report's number would hide the loss of a held report from the agent.
            size_before = proposal.size
            publish_reports(proposal, [(domain, subject)])
            written_bytes += proposal.size - size_before
        if not is_dropped and written_bytes + entry.size_bytes > MAX_SUBMISSION_BYTES:
            result = ReportDraftResult(index)
            break
        if is_over_budget and sequence in newest:
            result = ReportDraftResult(index, min(account.wait_s, COUNT_INTERVAL_S))
            break
        if (is_dropped or entry.is_repaired) and not counts.add(entry, is_over_budget):
            result = ReportDraftResult(index, counts.wait_s)
            break
        if is_dropped:
            continue
        written_bytes += entry.size_bytes
        account.charge(entry.size_bytes + REPORT_COST_BYTES)
        aspect = entry.aspect
        if aspect == ACTUAL_STATE:
            set_time(entry.report.actual_state.runtime.last_heartbeat_time, now_ms)
            previous = find_latest_report(proposal, domain, subject)
            limits = gauges.get_thresholds(domain).value_limits
            set_change_time(entry.report.actual_state, previous.body() if previous else None, limits, now_ms)
            review_report(proposal, domain, subject, entry.report.actual_state)
            aspect = gauges.select_aspect(proposal, domain, subject, source, entry.report.actual_state)
        elif aspect == INVENTORY:
            preserve_first_hardware(entry.report.inventory, INVENTORY.read(proposal, domain, subject))
        body, paid_ms = getattr(entry.report, entry.aspect), math.ceil(account.paid_until_ms)
        report_marker = (source, sequence, max(1, paid_ms))
        proposal.write(domain, subject, aspect, body, principal=f"node:{node}", report=report_marker)
    counts.write(source)
    return result


def last_report_sequence(state_view: StateView, domain: str, node: str, source: str) -> int:
    """Returns the sequence number of the node's last recorded report from `source`, or 0 if there is none.

    `source` is the ID of the agent's state directory. Reports are written in order and each replaces a whole value, so
    the last report is always among the node's current values.
    """
    subject = f"nodes/{node}"
    events = [
        write.event()
        for aspect in (*REPORTED_ASPECTS, DROPPED_REPORTS)
        for write in state_view.siblings(Key(domain, subject, aspect))
    ]
    if (held := find_held_report(state_view, domain, subject)) is not None:
        events.append(held.event())
    return max((event.report_sequence for event in events if event.report_source == source), default=0)


class _DropCounters:
    """Accumulates a node's counts of dropped and repaired reports within one proposal."""

    def __init__(self, proposal: Proposal, key: Key[observation_pb2.DroppedReports]) -> None:
        self._proposal, self._key = proposal, key
        self._counts = key.read(proposal) or observation_pb2.DroppedReports()
        self._age_s = abs(proposal.wall_ms - self._counts.last_time.ToMilliseconds()) / 1000
        #: Sequence number of the last report counted in this proposal, or 0 if there is none.
        self._last_sequence = 0

    @property
    def wait_s(self) -> float:
        """Seconds until the counts may be written again."""
        return max(0.0, COUNT_INTERVAL_S - self._age_s)

    def add(self, entry: CheckedReport, is_over_budget: bool) -> bool:
        """Counts a report. Returns False, without counting it, if the counters were written too recently."""
        if self.wait_s:
            return False
        if not self._last_sequence and self._age_s >= DROPPED_REPORTS_WINDOW_S:
            self._counts.Clear()
            set_time(self._counts.first_time, self._proposal.wall_ms)
        self._last_sequence = entry.report.sequence
        if entry.is_invalid:
            self._counts.invalid += 1
        elif is_over_budget:
            self._counts.over_budget += 1
        else:
            self._counts.repaired += 1
        return True

    def write(self, source: str) -> None:
        """Writes the counts if they have changed."""
        if self._last_sequence:
            set_time(self._counts.last_time, self._proposal.wall_ms)
            principal = f"controller:{self._proposal.identity.controller}"
            report_marker = (source, self._last_sequence, 0)
            self._proposal.write(*self._key, self._counts, principal=principal, report=report_marker)


def _is_within_limits(event: observation_pb2.LocalEvent) -> bool:
    """Returns whether a local event is within the size limits.

    Characters are not validated, because the set of printable characters depends on the Python version.
    """
    return (
        len(event.text) <= MAX_TEXT_LENGTH
        and len(event.values) <= MAX_VALUES
        and max(map(len, (event.program, event.type, *event.values))) <= MAX_NAME_LENGTH
        and all(len(value) <= MAX_VALUE_LENGTH for value in event.values.values())
    )
