"""Moves nodes to their next lifecycle stage when the evidence supports it.

The evidence is evaluated in `controller/fleet/lifecycle/evidence.py`. How long a node's health has supported a move is
counted from the arrival of the first such report. A new leader counts from the arrival of the last report.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from controller.fleet.facts import (
    Facts,
    arrived_ms,
    exists,
    find_conflicted_aspects,
    find_node_home,
)
from controller.fleet.lifecycle.evidence import (
    REPORTED_WITHIN_MS,
    immediate_transitions,
    is_stable,
    pending_transition,
    read_lifecycle_evidence,
    will_report_become_current,
)
from controller.fleet.lifecycle.stages import LifecycleTrigger
from controller.fleet.lifecycle.transitions import TransitionRequest, apply_transition
from controller.fleet.node_flags import MAY_TRANSITION, may_have_flags
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import ACTUAL_STATE, LIFECYCLE, LINK_STATE
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.state.scan import StateScan
from federation.writes.proposal import Proposal

#: The aspects of a node that count as evidence.
TRIGGER_ASPECTS = (LIFECYCLE, LINK_STATE, ACTUAL_STATE)


class _Pending(NamedTuple):
    """A move that the node's health supports, and since when, in monotonic seconds."""

    transition: LifecycleTrigger
    since_s: float


class LifecycleReconciler(Reconciler[str]):
    """Moves the nodes ("nodes/{id}") of the domains of which this controller is master-of-record."""

    #: A rack that is switched on needs only a few commits.
    pause_s = 0.25
    needs_recovery = True

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._default_automation = replica.config.lifecycle
        self._domain_automation = {own.domain: own for own in self._default_automation.domains}
        self._domains: frozenset[str] = frozenset()
        self._timers: dict[str, _Pending] = {}

    def begin(self) -> None:
        """Adds all nodes of the domains for which this controller decides."""
        self.queue.clear()
        self._timers.clear()
        self._domains = frozenset()
        self._follow_domains()

    def note(self, applied: AppliedCommit) -> None:
        """See `Reconciler.note`."""
        if applied.authority_changed:
            self._follow_domains()
        self.queue.add_all(
            subject
            for domain, subject, _ in applied.of(*TRIGGER_ASPECTS)
            if domain in self._domains
            and subject.startswith("nodes/")
            and self._may_move(domain, subject)
        )

    def _may_move(self, domain: str, subject: str) -> bool:
        """Tells whether a node must be evaluated. Most reports are of active nodes that stay healthy."""
        report = self.state.winner(Key(domain, subject, ACTUAL_STATE))
        if report is None or subject in self._timers:
            return True
        recorded = LIFECYCLE.read(self.state, domain, subject)
        return recorded is None or not is_stable(recorded, report.unchecked_body())

    def _follow_domains(self) -> None:
        """Adds the nodes of new domains. If a domain was lost, starts over, because the timers for it are no longer
        valid.
        """
        domains = frozenset(filter(self.decides, self.state.authority.records))
        if self._domains - domains:
            self.begin()
            return
        for domain in domains - self._domains:
            self.queue.scan(partial(self._nodes, domain))
        self._domains = domains

    def _nodes(self, domain: str) -> Iterator[str | None]:
        for subject in self.state.subjects_of(domain, "nodes"):
            yield subject if may_have_flags(self.state, domain, subject, MAY_TRANSITION) else None

    async def reconcile(self, key: str) -> ReconcileResult:
        """See `Reconciler.reconcile`."""
        due = self._due_transitions(StateScan(self.state), key)
        return partial(self._transition, subject=key) if isinstance(due, list) else due

    def _transition(self, proposal: Proposal, subject: str) -> None:
        due = self._due_transitions(proposal, subject)
        home = find_node_home(proposal, subject)
        if home is None or not isinstance(due, list):
            return
        key = Key(home.domain, subject, LIFECYCLE)
        for request in due:
            decided = replace(request, decided_by=self.principal)
            new_state = apply_transition(key.read(proposal), decided, proposal.wall_ms)
            proposal.write(*key, new_state, principal=self.principal)

    def _due_transitions(
        self, facts: Facts, subject: str
    ) -> list[TransitionRequest] | float | None:
        """Returns the moves that are due, or in how many seconds one may be, or None."""
        domain = self._deciding_domain(facts, subject)
        history, now_ms = self.replica.histories.of, wall_clock_ms()
        node_facts = (
            read_lifecycle_evidence(facts, domain, subject, history, now_ms) if domain else None
        )
        if domain is None or node_facts is None:
            self._timers.pop(subject, None)
            return None
        automation = self._domain_automation.get(domain, self._default_automation)
        if moves := immediate_transitions(node_facts, automation):
            return moves
        pending = pending_transition(node_facts, automation)
        if pending is None:
            self._timers.pop(subject, None)
            return REPORTED_WITHIN_MS / 1000 if will_report_become_current(node_facts) else None
        timer = self._timers.get(subject)
        if timer is None or timer.transition is not pending.transition:
            since_s = _arrived_s(facts, domain, subject)
            timer = self._timers[subject] = _Pending(pending.transition, since_s)
        remaining_s = timer.since_s + pending.after_s - time.monotonic()
        return (
            remaining_s
            if remaining_s > 0
            else [TransitionRequest(pending.transition, pending.reason)]
        )

    def _deciding_domain(self, facts: Facts, subject: str) -> str | None:
        """Returns the node's domain. None if this controller does not decide there or the lifecycle is in conflict."""
        home = find_node_home(facts, subject)
        if home is None or home.domain not in self._domains:
            return None
        if not exists(facts, home.domain, subject):
            return None
        key = Key(home.domain, subject, LIFECYCLE)
        return None if find_conflicted_aspects(facts, [(key, facts.siblings(key))]) else home.domain


def _arrived_s(facts: Facts, domain: str, subject: str) -> float:
    """Returns when the evidence about a node's health was complete here, in monotonic seconds."""
    keys = [Key(domain, subject, aspect) for aspect in (LINK_STATE, ACTUAL_STATE)]
    wall_ms = wall_clock_ms()
    arrived = [arrived_ms(facts, key, w) or wall_ms for key in keys if (w := facts.winner(key))]
    return time.monotonic() - max(0, wall_ms - max(arrived, default=wall_ms)) / 1000
