"""Checks the content of reports, and writes them as events within the budget of their node.

Live, replayed and deposited reports all pass here. A report that is not written is counted. The event with the counts
has the report's number, so the acknowledgement is as durable as any other.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Sequence
from typing import NamedTuple

from controller.fleet.facts import Facts, home_of, set_time
from controller.fleet.supply.hardware import keep_first_hardware
from controller.fleet.twin.node import DROPS_MATTER_S
from controller.nodelink.budgets import REPORT_COST_BYTES, REPORTED_ASPECTS, Budgets
from controller.replica.retrying_commits import MAX_SUBMISSION_BYTES
from federation.events.aspects import ACTUAL_STATE, DROPPED_REPORTS, INVENTORY, LOCAL_EVENT
from federation.events.codec import ASPECTS
from federation.events.identifiers import Aspect, Key
from federation.events.invalid_values import remove_invalid
from federation.writes.proposal import Proposal
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.event_limits import MAX_NAME, MAX_TEXT, MAX_VALUE, MAX_VALUES
from souverix.v1 import observation_pb2

#: Least time between two events with the counts of a node. Reports wait meanwhile, or the counts would fill the logs.
COUNT_INTERVAL_S = 5.0


class NodeMoved(Exception):
    """The node now lives in another domain. Its link ends."""


class CheckedReport(NamedTuple):
    """A report whose content was checked."""

    report: nodelink_pb2.Report
    size_bytes: int
    aspect: Aspect
    #: It had invalid values, which are removed now.
    is_repaired: bool
    #: It is an event beyond the limits of events.
    is_invalid: bool


class Drafted(NamedTuple):
    """How many of the reports can be acknowledged, and the seconds until the next one can be tried again."""

    reports: int
    wait_s: float = 0.0


def checked(report: nodelink_pb2.Report) -> CheckedReport:
    """Checks the content of a report that has a body, and removes its invalid values."""
    aspect = ASPECTS[str(report.WhichOneof("body"))]
    is_repaired = remove_invalid(getattr(report, aspect))
    is_invalid = aspect == LOCAL_EVENT and not _is_within_limits(report.local_event)
    return CheckedReport(report, report.ByteSize(), aspect, is_repaired, is_invalid)


def newest_values(reports: Iterable[CheckedReport]) -> set[int]:
    """Returns the numbers of the last state and the last inventory among reports."""
    last = {each.aspect: each.report.sequence for each in reports if each.aspect != LOCAL_EVENT}
    return set(last.values())


class Reporter(NamedTuple):
    """The agent from which reports come: its node, the node's domain, and the id of its state directory."""

    domain: str
    node: str
    source: str


def draft_reports(
    proposal: Proposal,
    budgets: Budgets,
    reporter: Reporter,
    reports: Sequence[CheckedReport],
    newest: Container[int],
) -> Drafted:
    """Writes or counts the reports that are not written yet, in order. Raises `NodeMoved`.

    Stops at a report that must wait, or for which the submission has no room.
    The reports with the numbers `newest` wait for the budget, or an old state would be shown as the present one.
    """
    domain, node, source = reporter
    subject, now_ms = f"nodes/{node}", proposal.wall_ms
    home = home_of(proposal, subject)
    if home is None or home.domain != domain:
        raise NodeMoved(f"{node} left domain {domain}")
    highest = highest_report(proposal, *reporter)
    account = budgets.for_reports(proposal, domain, node, now_ms)
    counts = _Counts(proposal, Key(domain, subject, DROPPED_REPORTS))
    drafted, written_bytes = Drafted(len(reports)), 0
    for at, each in enumerate(reports):
        number = each.report.sequence
        if number <= highest:
            continue
        is_over = account.wait_s > 0
        is_dropped = is_over or each.is_invalid
        if not is_dropped and written_bytes + each.size_bytes > MAX_SUBMISSION_BYTES:
            drafted = Drafted(at)
            break
        if is_over and number in newest:
            drafted = Drafted(at, min(account.wait_s, COUNT_INTERVAL_S))
            break
        if (is_dropped or each.is_repaired) and not counts.add(each, is_over):
            drafted = Drafted(at, counts.wait_s)
            break
        if is_dropped:
            continue
        written_bytes += each.size_bytes
        account.charge(each.size_bytes + REPORT_COST_BYTES)
        if each.aspect == ACTUAL_STATE:
            set_time(each.report.actual_state.runtime.last_heartbeat_time, now_ms)
        elif each.aspect == INVENTORY:
            keep_first_hardware(each.report.inventory, INVENTORY.read(proposal, domain, subject))
        body, paid_ms = getattr(each.report, each.aspect), math.ceil(account.paid_until_ms)
        mark = (source, number, max(1, paid_ms))
        proposal.write(domain, subject, each.aspect, body, principal=f"node:{node}", report=mark)
    counts.write(source)
    return drafted


def highest_report(facts: Facts, domain: str, node: str, source: str) -> int:
    """Returns the highest number of this source's reports among the node's facts, or 0 if there is none.

    Each report replaces a whole value, and reports are written in order. So the last one is always among the current
    values.
    """
    highest = 0
    for aspect in (*REPORTED_ASPECTS, DROPPED_REPORTS):
        for write in facts.siblings(Key(domain, f"nodes/{node}", aspect)):
            event = write.event()
            if event.report_source == source:
                highest = max(highest, event.report_sequence)
    return highest


class _Counts:
    """The counts of one node in one proposal."""

    def __init__(self, proposal: Proposal, key: Key[observation_pb2.DroppedReports]) -> None:
        self._proposal, self._key = proposal, key
        self._counts = key.read(proposal) or observation_pb2.DroppedReports()
        self._age_s = abs(proposal.wall_ms - self._counts.last_time.ToMilliseconds()) / 1000
        #: Number of the last report that was counted in this proposal. 0: none.
        self._last = 0

    @property
    def wait_s(self) -> float:
        """Seconds until the counts may be written again."""
        return max(0.0, COUNT_INTERVAL_S - self._age_s)

    def add(self, each: CheckedReport, is_over: bool) -> bool:
        """Counts a report. Returns False if it must wait."""
        if self.wait_s:
            return False
        if not self._last and self._age_s >= DROPS_MATTER_S:
            self._counts.Clear()
            set_time(self._counts.first_time, self._proposal.wall_ms)
        self._last = each.report.sequence
        if each.is_invalid:
            self._counts.invalid += 1
        elif is_over:
            self._counts.over_budget += 1
        else:
            self._counts.repaired += 1
        return True

    def write(self, source: str) -> None:
        """Writes the counts if they have changed."""
        if self._last:
            set_time(self._counts.last_time, self._proposal.wall_ms)
            principal = f"controller:{self._proposal.identity.controller}"
            mark = (source, self._last, 0)
            self._proposal.write(*self._key, self._counts, principal=principal, report=mark)


def _is_within_limits(event: observation_pb2.LocalEvent) -> bool:
    """Checks only lengths: which characters are printable depends on the version of Python."""
    return (
        len(event.text) <= MAX_TEXT
        and len(event.values) <= MAX_VALUES
        and max(map(len, (event.program, event.type, *event.values))) <= MAX_NAME
        and all(len(value) <= MAX_VALUE for value in event.values.values())
    )
