"""Decides which reports are held, and when they are published.

Each node has one *slot* per interval, which a hash of its name selects. A held report is due at the first slot after
the node's last published report was committed. The schedule is thus a function of the log, and a new leader continues
it without any handover. Times are in milliseconds since the epoch.
"""

import zlib
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Final

from controller.fleet.attention.rules import AttentionLimits
from controller.fleet.gauges.changes import has_same_state, is_repetition
from controller.fleet.gauges.thresholds import (
    DOMAIN_THRESHOLD_ASPECTS,
    NODE_THRESHOLD_ASPECTS,
    DomainThresholds,
    NodeThresholds,
    is_clock_skewed,
    read_domain_thresholds,
)
from controller.fleet.held_reports import find_held_report, may_hold_reports
from controller.fleet.state_view import StateView, arrived_ms, exists
from controller.fleet.twin.domain import is_known_domain
from controller.fleet.twin.limit_acks import LimitAcks, limit_ack_key, may_change_limits
from federation.events.aspects import ACTUAL_STATE, LOCAL_REPORT, PLACEMENT
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key, Lane
from federation.state.applied import AppliedCommit
from federation.state.scan import StateScan
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1.records_pb2 import LimitAck
from souverix.v1.node_pb2 import ActualState

#: Time between slots. The reports of one slot share a commit and a sync frame, which cost far more than a report.
BATCH_INTERVAL_MS: Final = 10_000

#: An interval of less than an hour has closer slots, so that its batches are no larger.
MIN_SLOTS: Final = 360

#: Maximum number of reports that one call drafts. A slot of a zone with 10,000 nodes has about 28.
MAX_BATCH_SIZE: Final = 64

#: The due time of a report that does not wait for its slot.
_AT_ONCE_MS: Final = 0

#: A node's domain and subject.
NodeRef = tuple[str, str]


class GaugeOutbox:
    """The publication schedule of one leader. It has at most one entry per node.

    The driver calls `track` for each of `iter_nodes` when it becomes the leader, `on_commit` after every commit, and
    `draft_due` whenever `find_delay_s` returns 0. Once all nodes are tracked, it also calls `draft_ack` for each domain
    that `needs_ack`.

    Args:
        state: The committed state.
        interval_s: The time between a node's slots.
        attention_limits: Provides the clock skew thresholds. Defaults to those of an unconfigured controller.
    """

    def __init__(
        self, state: FederationState, interval_s: float, attention_limits: AttentionLimits | None = None
    ) -> None:
        self._state = state
        self._attention_limits = attention_limits or AttentionLimits()
        self._interval_ms = round(interval_s * 1000)
        self._slot_count = max(MIN_SLOTS, self._interval_ms // BATCH_INTERVAL_MS)
        self._due_ms: dict[NodeRef, int] = {}
        #: The inverse of `_due_ms`. The inner dictionaries are ordered sets.
        self._batches: dict[int, dict[NodeRef, None]] = {}
        self._thresholds: dict[str, DomainThresholds] = {}
        self._limit_acks = LimitAcks(state)

    def clear(self) -> None:
        """Forgets everything. Call it before reusing an outbox that has missed commits."""
        for collection in (self._due_ms, self._batches, self._thresholds):
            collection.clear()
        self._limit_acks.invalidate()

    # Holding reports.

    def select_aspect(
        self, proposal: Proposal, domain: str, subject: str, source: str, report: ActualState
    ) -> Aspect[ActualState]:
        """Returns `LOCAL_REPORT` if a node's new report can be held, and `ACTUAL_STATE` otherwise.

        `source` is the ID of the agent's state directory.
        """
        writes = proposal.siblings(Key(domain, subject, ACTUAL_STATE))
        has_parent = len(self._state.authority.get_path(proposal.identity.domain) or ()) > 1
        if not has_parent or len(writes) != 1 or writes[0].event().report_source != source:
            return ACTUAL_STATE
        # Peers rely on an acknowledgement until it is replaced, for example if an edit of a limit is reverted.
        acknowledged = self._limit_acks.read_acknowledged(domain)
        if acknowledged and acknowledged != self._limit_acks.compute_digest(domain):
            return ACTUAL_STATE
        published = writes[0].body()
        if self._is_urgent(proposal, (domain, subject), published, report, proposal.wall_ms):
            return ACTUAL_STATE
        # An agent repeats a report only on request or after hours of silence, and then its time is the news.
        held = find_held_report(proposal, domain, subject)
        previous = published if held is None else held.body()
        return ACTUAL_STATE if is_repetition(previous, report) else LOCAL_REPORT

    def _is_urgent(
        self, state_view: StateView, node: NodeRef, published: ActualState, report: ActualState, now_ms: int
    ) -> bool:
        """Returns whether upstream controllers would draw other conclusions from `report` than from `published`."""
        if not has_same_state(published, report):
            return True
        domain, subject = node
        thresholds = NodeThresholds(state_view, domain, subject, self.get_thresholds(domain), now_ms)
        was_skewed = is_clock_skewed(published, self._attention_limits)
        is_skewed = is_clock_skewed(report, self._attention_limits)
        return was_skewed != is_skewed or thresholds.is_crossed(published, report)

    def get_thresholds(self, domain: str) -> DomainThresholds:
        """Returns the thresholds that can apply to a domain's nodes."""
        if domain not in self._thresholds:
            self._thresholds[domain] = read_domain_thresholds(self._state, domain)
        return self._thresholds[domain]

    # Scheduling.

    def iter_nodes(self) -> Iterator[NodeRef]:
        """Yields the nodes of the domains in which this controller has ever held a report."""
        streams = self._state.stream_directory.list_written_by(self._state.controller)
        for domain in sorted({stream.domain for stream in streams if stream.lane is Lane.LOCAL}):
            if may_hold_reports(self._state, domain):
                for subject in self._state.iter_subjects(domain, "nodes"):
                    yield domain, subject

    def track(self, node: NodeRef, now_ms: int) -> None:
        """Schedules a node's held report, or unschedules the node if it has none. Never postpones a report."""
        scan, key = StateScan(self._state), Key(*node, ACTUAL_STATE)
        held, published = _find_publishable(scan, node), scan.winner(key)
        if held is None or published is None:
            self._unschedule(node)
        elif self._is_urgent(scan, node, published.body(), held.body(), now_ms):
            self._schedule(node, _AT_ONCE_MS)
        elif node not in self._due_ms:
            published_ms = min(arrived_ms(scan, key, published) or now_ms, now_ms)
            self._schedule(node, self._compute_due_ms(key.subject, published_ms, now_ms))

    def on_commit(self, applied: AppliedCommit, now_ms: int) -> None:
        """Updates the schedule after a commit."""
        if may_change_limits(applied):
            self._limit_acks.invalidate()
        if self._due_ms:
            for domain, subject, aspect in applied.select_keys(ACTUAL_STATE, *NODE_THRESHOLD_ASPECTS):
                if (node := (domain, subject)) in self._due_ms:
                    if aspect == ACTUAL_STATE:
                        self._unschedule(node)
                    self.track(node, now_ms)
        # A node that moves back can still have a held report.
        for domain, subject, _ in applied.select_keys(LOCAL_REPORT, PLACEMENT):
            if (domain, subject) not in self._due_ms and may_hold_reports(self._state, domain):
                self.track((domain, subject), now_ms)
        if applied.authority_changed or any(key.aspect in DOMAIN_THRESHOLD_ASPECTS for key in applied.non_node_keys()):
            self._flush_changed_domains()

    def _flush_changed_domains(self) -> None:
        previous = self._thresholds
        self._thresholds = {domain: read_domain_thresholds(self._state, domain) for domain in previous}
        if changed := {domain for domain in previous if previous[domain] != self._thresholds[domain]}:
            for node in [node for node in self._due_ms if node[0] in changed]:
                self._schedule(node, _AT_ONCE_MS)

    def _compute_due_ms(self, subject: str, published_ms: int, now_ms: int) -> int:
        """Returns the time of a node's first slot after `published_ms`, or of the next batch if that has passed."""
        slot = self._find_next_slot(published_ms)
        slot += (zlib.crc32(subject.encode()) - slot) % self._slot_count
        slot = max(slot, self._find_next_slot(now_ms))
        return -(-slot * self._interval_ms // self._slot_count)

    def _find_next_slot(self, time_ms: int) -> int:
        """Returns the number of the first slot after a time, counted from the epoch."""
        return time_ms * self._slot_count // self._interval_ms + 1

    def _schedule(self, node: NodeRef, due_ms: int) -> None:
        self._unschedule(node)
        self._due_ms[node] = due_ms
        self._batches.setdefault(due_ms, {})[node] = None

    def _unschedule(self, node: NodeRef) -> None:
        if (due_ms := self._due_ms.pop(node, None)) is not None:
            del self._batches[due_ms][node]
            if not self._batches[due_ms]:
                del self._batches[due_ms]

    # Publishing.

    def find_delay_s(self, now_ms: int) -> float | None:
        """Returns the seconds until the next batch is due, 0 if one is due now, or None if no report is held."""
        if not self._batches:
            return None
        first_ms, last_ms = min(self._batches), max(self._batches)
        is_due = self._is_due(first_ms, now_ms) or self._is_due(last_ms, now_ms)
        return 0.0 if is_due else (first_ms - now_ms) / 1000

    def _is_due(self, due_ms: int, now_ms: int) -> bool:
        # A batch is more than an interval away only if the clock has been set back.
        return not 0 < due_ms - now_ms <= self._interval_ms

    def draft_due(self, proposal: Proposal) -> None:
        """Publishes up to `MAX_BATCH_SIZE` due reports, which stay scheduled until the proposal is committed.

        Errors from `Proposal.write` are propagated.
        """
        due_nodes = chain.from_iterable(
            self._batches[due_ms] for due_ms in sorted(self._batches) if self._is_due(due_ms, proposal.wall_ms)
        )
        batch = list(islice(due_nodes, MAX_BATCH_SIZE))
        publish_reports(proposal, batch)
        for node in batch:
            if _find_publishable(self._state, node) is None:  # It was deleted or moved.
                self._unschedule(node)

    def list_scheduled(self) -> list[NodeRef]:
        """Returns the tracked nodes that have a held report."""
        return list(self._due_ms)

    # Acknowledging value limits.

    @property
    def is_flushing(self) -> bool:
        """Whether any held report must be published at once, for example because a limit has changed."""
        return _AT_ONCE_MS in self._batches

    def needs_ack(self, domain: str) -> bool:
        """Returns whether this controller has yet to acknowledge a domain's current value limits."""
        acks = self._limit_acks
        return (
            acks.find_holder(domain) == self._state.controller
            and acks.compute_digest(domain) != acks.read_acknowledged(domain)
            and is_known_domain(self._state, domain)
        )

    def draft_ack(self, domain: str, proposal: Proposal) -> None:
        """Acknowledges a domain's value limits, unless reports must go first. Raises the errors of `Proposal.write`."""
        if self.needs_ack(domain) and not self.is_flushing:
            ack = LimitAck(limits_digest=self._limit_acks.compute_digest(domain))
            principal = f"controller:{self._state.controller}"
            proposal.write(*limit_ack_key(domain), ack, principal=principal)


def publish_reports(proposal: Proposal, nodes: Iterable[NodeRef]) -> int:
    """Publishes the held reports of `nodes` until the proposal is full, and returns how many nodes it has handled.

    The first node is always handled. Errors from `Proposal.write` are propagated.
    """
    handled_count = 0
    for node in nodes:
        if (held := _find_publishable(proposal, node)) is not None:
            event = held.event()
            proposal.write(
                *node,
                ACTUAL_STATE,
                event.local_report,
                principal=held.principal,
                report=(event.report_source, event.report_sequence, event.report_paid_until_ms),
                # The original time dates the gauges, and makes the copy lose to any newer concurrent report.
                hlc=proposal.state.effective_hlc(Key(*node, LOCAL_REPORT), held),
            )
        handled_count += 1
        if proposal.is_full:
            break
    return handled_count


def _find_publishable(state_view: StateView, node: NodeRef) -> Write[ActualState] | None:
    """Returns a node's held report, unless the node has left the domain, whose writes then no longer count."""
    domain, subject = node
    held = find_held_report(state_view, domain, subject)
    if held is None or not exists(state_view, domain, subject):
        return None
    placement = PLACEMENT.read(state_view, domain, subject)
    return held if placement is None or placement.domain == domain else None
