"""Quarantines nodes that violate their domain's quarantine rules for too long.

The rules are defined in `controller/fleet/lifecycle/quarantine.py`. A breach is timed from when the current leader
first observed it in the read model.
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial

import numpy as np
import numpy.typing as npt

from controller.fleet.domain_rules import get_effective_quarantine_rules
from controller.fleet.lifecycle.evidence import CURRENT_REPORT_MODES, read_lifecycle_evidence
from controller.fleet.lifecycle.quarantine import SERVING_STAGES, Breach, grace_period_s, quarantine_for_breach
from controller.fleet.lifecycle.transitions import TransitionRequest, apply_transition
from controller.fleet.state_view import StateView, find_conflicted_aspects
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import find_node
from controller.readmodel.columns import NodeColumns
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from controller.scheduling.polling import until_next_poll_s
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import DOMAIN_SPEC, LIFECYCLE
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.state.scan import StateScan
from federation.writes.proposal import Proposal
from souverix.v1 import audit_pb2, domain_pb2, node_pb2

#: Seconds between scans of all nodes. Rules tolerate a breach for minutes or hours.
POLL_INTERVAL_S = 10.0

#: The queue key that triggers a scan of all nodes. Other keys are the nodes to quarantine ("nodes/{id}").
_ALL_NODES = "nodes"


RulesByDomain = Mapping[str, domain_pb2.QuarantineRules]


class RuleBreaches:
    """The start time of each kind of breach per node row, in monotonic seconds. Infinity means no breach."""

    def __init__(self) -> None:
        self._since_s = {breach: np.empty(0) for breach in Breach}

    def find_overdue(self, columns: NodeColumns, rules: RulesByDomain, now_s: float) -> Iterator[tuple[str, Breach]]:
        """Updates the timers, and yields the subject and breach of each node whose grace period has expired."""
        is_serving = columns.column("present") & (
            np.isin(columns.column("recorded_phase"), [stage.phase for stage in SERVING_STAGES])
            & np.isin(columns.column("mode"), list(CURRENT_REPORT_MODES))
        )
        score_limit = _rule_values_by_row(columns, rules, lambda rule: rule.drift_score or math.inf)
        in_breach = {
            Breach.DRIFT_TOO_HIGH: is_serving & (columns.column("drift_score") >= score_limit),
            Breach.HEALTH_FAILED: is_serving & (columns.column("health") == node_pb2.RUNTIME_HEALTH_FAILED),
        }
        for breach, mask in in_breach.items():
            since_s = np.full(len(mask), math.inf)
            previous_s = self._since_s[breach]
            since_s[: len(previous_s)] = previous_s
            since_s = np.where(mask, np.minimum(since_s, now_s), math.inf)
            self._since_s[breach] = since_s
            grace_s = _rule_values_by_row(columns, rules, partial(grace_period_s, breach=breach))
            for subject in columns.subjects(np.flatnonzero(since_s + grace_s <= now_s)):
                yield subject, breach


def _rule_values_by_row(
    columns: NodeColumns, rules: RulesByDomain, value: Callable[[domain_pb2.QuarantineRules], float]
) -> npt.NDArray[np.float64]:
    """Maps each node row to a value from its domain's rules, or to infinity if the domain has no rules."""
    domains = columns.values["domain"]
    by_code = np.full(len(domains), math.inf)
    for domain, domain_rules in rules.items():
        code = domains.existing_code(domain)
        if code is not None:
            by_code[code] = value(domain_rules)
    values: npt.NDArray[np.float64] = by_code[columns.column("domain")]
    return values


class QuarantineReconciler(Reconciler[str]):
    """Quarantines nodes in the domains for which this controller is master-of-record."""

    needs_recovery = True

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._breaches = RuleBreaches()
        self._overdue_breaches: dict[str, Breach] = {}
        #: The cached rules of those domains, or None if they must be reloaded.
        self._rules: dict[str, domain_pb2.QuarantineRules] | None = None

    def enqueue_initial(self) -> None:
        """Resets the breach timers left from an earlier period as leader, and queues a scan."""
        self._breaches, self._rules = RuleBreaches(), None
        self.queue.add(_ALL_NODES)

    @listens_to(Topic.AUTHORITY_CHANGES, DOMAIN_SPEC)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Invalidates the cached quarantine rules if a domain spec or authority record changed."""
        self._rules = None

    async def reconcile(self, key: str) -> ReconcileResult:
        """Quarantines one node if necessary, or scans all nodes if `key` is `_ALL_NODES`."""
        if key == _ALL_NODES:
            self._requeue_all()
            return until_next_poll_s(POLL_INTERVAL_S)
        is_due = self._plan_quarantine(StateScan(self.state), key) is not None
        return partial(self._quarantine, subject=key) if is_due else None

    def _requeue_all(self) -> None:
        """Queues the nodes that have violated a quarantine rule for longer than its grace period."""
        if self._rules is None:
            domains = filter(self.has_authority, self.state.authority.records)
            domain_rules = ((domain, get_effective_quarantine_rules(self.state, domain)) for domain in domains)
            self._rules = {domain: rules for domain, rules in domain_rules if rules is not None}
        if not self._rules:
            # Breaches are not tracked while there are no rules, so discard the timers.
            self._breaches = RuleBreaches()
            return
        columns = self.replica.nodes.columns
        self._overdue_breaches = dict(self._breaches.find_overdue(columns, self._rules, time.monotonic()))
        for subject in self._overdue_breaches:
            self.queue.add(subject)

    def _quarantine(self, proposal: Proposal, subject: str) -> None:
        decision = self._plan_quarantine(proposal, subject)
        if decision is None:
            return
        key, request = decision
        new_state = apply_transition(key.read(proposal), request, proposal.wall_ms)
        proposal.write(*key, new_state, principal=self.principal)
        record = audit_pb2.AuditRecord(
            action="node.quarantined",
            resource=f"domains/{key.domain}/{subject}",
            reason=self._overdue_breaches[subject].name,
            message=request.reason,
            origin=audit_pb2.AUDIT_ORIGIN_RULE,
        )
        self.audit(proposal, key.domain, record)

    def _plan_quarantine(self, state_view: StateView, subject: str) -> tuple[Key, TransitionRequest] | None:
        """Returns a node's lifecycle key and quarantine transition, or None if it should not be quarantined."""
        location, breach = find_node(state_view, subject), self._overdue_breaches.get(subject)
        if location is None or breach is None or not self.has_authority(location.placement.domain):
            return None
        key = Key(location.placement.domain, subject, LIFECYCLE)
        rules = get_effective_quarantine_rules(state_view, key.domain)
        now_ms = wall_clock_ms()
        evidence = read_lifecycle_evidence(
            state_view, key.domain, subject, self.replica.histories.get_transitions, now_ms
        )
        if rules is None or evidence is None or find_conflicted_aspects(state_view, [(key, state_view.siblings(key))]):
            return None
        score = DriftAnalyzer(state_view, now_ms).compute_drift(location).score
        request = quarantine_for_breach(evidence, rules, breach, score)
        return (key, replace(request, decided_by=self.principal)) if request is not None else None
