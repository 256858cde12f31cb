"""Advances nodes to their next lifecycle stage based on their connectivity and reports.

The evidence is evaluated in `controller/fleet/lifecycle/evidence.py`. Some transitions require a health state to
persist for a while. Their timer starts when the first report with that state arrives. After a failover, it restarts
from the arrival of the latest report.
"""

import time
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from controller.fleet.lifecycle.evidence import (
    REPORTED_WITHIN_MS,
    find_pending_transition,
    immediate_transitions,
    is_stable,
    read_lifecycle_evidence,
    will_report_become_current,
)
from controller.fleet.lifecycle.stages import LifecycleTrigger
from controller.fleet.lifecycle.transitions import TransitionRequest, apply_transition
from controller.fleet.node_flags import MAY_TRANSITION, list_flagged
from controller.fleet.state_view import StateView, arrived_ms, exists, find_conflicted_aspects, find_node_placement
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import ACTUAL_STATE, LIFECYCLE, LINK_STATE
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.state.scan import StateScan
from federation.writes.proposal import Proposal

#: The node aspects whose changes can trigger a transition.
TRIGGER_ASPECTS = (LIFECYCLE, LINK_STATE, ACTUAL_STATE)


class _TransitionTimer(NamedTuple):
    """A transition that is waiting for the node's health state to persist. `since_s` is in monotonic seconds."""

    transition: LifecycleTrigger
    since_s: float


class LifecycleReconciler(Reconciler[str]):
    """Reconciles node lifecycles in the domains for which this controller is master-of-record.

    Queue keys have the form "nodes/{id}".
    """

    #: Batches transitions, so that powering on a whole rack takes only a few commits.
    commit_interval_s = 0.25
    needs_recovery = True

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._default_automation = replica.config.lifecycle
        self._domain_automation = {override.domain: override for override in self._default_automation.domains}
        self._domains: frozenset[str] = frozenset()
        self._timers: dict[str, _TransitionTimer] = {}

    def enqueue_initial(self) -> None:
        """Resets all timers, and queues the nodes of the domains for which this controller is master-of-record."""
        self.queue.clear()
        self._timers.clear()
        self._domains = frozenset()
        self._refresh_domains()

    @listens_to(Topic.AUTHORITY_CHANGES, *TRIGGER_ASPECTS)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues the nodes whose lifecycle, connectivity or report changed in a way that may trigger a transition."""
        if applied.authority_changed:
            self._refresh_domains()
        self.queue.add_all(
            subject
            for domain, subject, _ in applied.select_keys(*TRIGGER_ASPECTS)
            if domain in self._domains and subject.startswith("nodes/") and self._needs_evaluation(domain, subject)
        )

    def _needs_evaluation(self, domain: str, subject: str) -> bool:
        """Returns whether a node needs to be evaluated. Skips healthy, active nodes and those never seen."""
        if subject in self._timers:
            return True
        if (flags := self.state.table.mark(domain, subject)) is not None:
            return bool(flags & MAY_TRANSITION)
        report = self.state.winner(Key(domain, subject, ACTUAL_STATE))
        if report is None:
            return bool(self.state.siblings(Key(domain, subject, LINK_STATE)))
        lifecycle = LIFECYCLE.read(self.state, domain, subject)
        return lifecycle is None or not is_stable(lifecycle, report.unchecked_body())

    def _refresh_domains(self) -> None:
        """Queues the nodes of the domains for which this controller has become master-of-record.

        If the controller has lost authority over any domain, resets all timers and rescans.
        """
        domains = frozenset(filter(self.has_authority, self.state.authority.records))
        if self._domains - domains:
            self.enqueue_initial()
            return
        for domain in domains - self._domains:
            self.queue.scan(partial(list_flagged, self.state, domain, MAY_TRANSITION))
        self._domains = domains

    async def reconcile(self, key: str) -> ReconcileResult:
        """Applies a node's due lifecycle transitions, or returns the seconds until the next check."""
        transitions = self._due_transitions(StateScan(self.state), key)
        return partial(self._apply_transitions, subject=key) if isinstance(transitions, list) else transitions

    def _apply_transitions(self, proposal: Proposal, subject: str) -> None:
        transitions = self._due_transitions(proposal, subject)
        placement = find_node_placement(proposal, subject)
        if placement is None or not isinstance(transitions, list):
            return
        key = Key(placement.domain, subject, LIFECYCLE)
        for request in transitions:
            attributed_request = replace(request, decided_by=self.principal)
            new_state = apply_transition(key.read(proposal), attributed_request, proposal.wall_ms)
            proposal.write(*key, new_state, principal=self.principal)

    def _due_transitions(self, state_view: StateView, subject: str) -> list[TransitionRequest] | float | None:
        """Returns the transitions that are due now, the seconds until the next check, or None if nothing is pending."""
        domain = self._find_managed_domain(state_view, subject)
        history, now_ms = self.replica.histories.get_transitions, wall_clock_ms()
        evidence = read_lifecycle_evidence(state_view, domain, subject, history, now_ms) if domain else None
        if domain is None or evidence is None:
            self._timers.pop(subject, None)
            return None
        automation = self._domain_automation.get(domain, self._default_automation)
        if transitions := immediate_transitions(evidence, automation):
            return transitions
        pending = find_pending_transition(evidence, automation)
        if pending is None:
            self._timers.pop(subject, None)
            return REPORTED_WITHIN_MS / 1000 if will_report_become_current(evidence) else None
        timer = self._timers.get(subject)
        if timer is None or timer.transition is not pending.transition:
            since_s = _evidence_arrival_s(state_view, domain, subject)
            timer = self._timers[subject] = _TransitionTimer(pending.transition, since_s)
        remaining_s = timer.since_s + pending.after_s - time.monotonic()
        return remaining_s if remaining_s > 0 else [TransitionRequest(pending.transition, pending.reason)]

    def _find_managed_domain(self, state_view: StateView, subject: str) -> str | None:
        """Returns the node's domain if this controller may change the node's lifecycle, and otherwise None.

        This controller must be master-of-record, and the lifecycle state must have no open conflict.
        """
        placement = find_node_placement(state_view, subject)
        if placement is None or placement.domain not in self._domains:
            return None
        if not exists(state_view, placement.domain, subject):
            return None
        key = Key(placement.domain, subject, LIFECYCLE)
        return None if find_conflicted_aspects(state_view, [(key, state_view.siblings(key))]) else placement.domain


def _evidence_arrival_s(state_view: StateView, domain: str, subject: str) -> float:
    """Returns when a node's latest link state and report had both arrived at this controller, in monotonic seconds."""
    keys = [Key(domain, subject, aspect) for aspect in (LINK_STATE, ACTUAL_STATE)]
    wall_ms = wall_clock_ms()
    arrivals_ms = [arrived_ms(state_view, key, winner) or wall_ms for key in keys if (winner := state_view.winner(key))]
    return time.monotonic() - max(0, wall_ms - max(arrivals_ms, default=wall_ms)) / 1000
