"""Engages the brakes of this controller's nodes. `controller/fleet/assignment/attempts.py` has the rules.

Only the nodes with a failed update are tracked. The others are read when the failures could be the majority, and only
until twice as many nodes are known to have tried the change without failing. A new leader rebuilds the counts from the
nodes' reports.
"""

import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from controller.fleet.assignment.assigned import Assignments
from controller.fleet.assignment.attempts import EarlierHealth, has_failed_edit, has_failed_widely, iter_attempts
from controller.fleet.assignment.report import read_latest_report
from controller.fleet.revisions.brakes import Brake, draft_brake, read_brake
from controller.fleet.revisions.history import REVISION_ASPECTS, read_policy_history
from controller.fleet.twin.node import find_node
from controller.readmodel.node_summary import UpdateOutcome
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import iter_in_slices
from federation.events.aspects import ACTUAL_STATE
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.writes.proposal import Proposal
from souverix.v1 import audit_pb2, node_pb2

#: How long after a change's first failure the other nodes have to report that they are trying it too.
SETTLE_S: Final = 3.0

#: The queue key that triggers a scan for nodes with a failure.
_ALL_NODES: Final = "nodes"

#: A brake, and the name of a component.
type _ChangeId = tuple[Brake, str]


@dataclass(slots=True)
class _Tally:
    """The nodes that are known to have tried a change."""

    settled_s: float
    failed: set[str] = field(default_factory=set)
    others: set[str] = field(default_factory=set)

    def has_failed_widely(self) -> bool:
        return has_failed_widely(len(self.failed), len(self.others))


class BrakeReconciler(Reconciler[_ChangeId | str]):
    """Reconciles nodes ("nodes/{id}"), and the changes that have failed. A brake needs no autonomy."""

    # The events that a restored controller has lost can include a retry.
    needs_recovery = True

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._health = EarlierHealth()
        self._failed_nodes: set[str] = set()
        self._tallies: dict[_ChangeId, _Tally] = {}
        self._assignments: dict[str, Assignments] = {}

    def enqueue_initial(self) -> None:
        """Queues the nodes that are down or have a failed update."""
        self._health, self._failed_nodes, self._tallies, self._assignments = EarlierHealth(), set(), {}, {}
        self.queue.add(_ALL_NODES)

    @listens_to(Topic.AUTHORITY_CHANGES, ACTUAL_STATE, *REVISION_ASPECTS)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues the counted nodes that have reported, and the failed nodes if a policy has changed."""
        if applied.authority_changed or applied.select_keys(*REVISION_ASPECTS):
            self._assignments.clear()
            self.queue.add_all(self._failed_nodes)
            self.queue.add_all(self._tallies)
        served_domains = self._served_domains
        for domain, subject, _ in applied.select_keys(ACTUAL_STATE):
            if domain not in served_domains:
                continue
            report = read_latest_report(self.state, domain, subject)
            self._health.observe(subject, report)
            is_counted = subject in self._failed_nodes or any(subject in item.others for item in self._tallies.values())
            if is_counted or has_failed_edit(report):
                self.queue.add(subject)

    async def reconcile(self, key: _ChangeId | str) -> ReconcileResult:
        """Counts a node's attempts, or returns the write that engages a change's brake if that is due."""
        if not isinstance(key, str):
            return await self._reconcile_change(key)
        if key == _ALL_NODES:
            return self._queue_unwell_nodes()
        self.queue.add_all(self._count(key))
        return None

    @property
    def _served_domains(self) -> frozenset[str]:
        return self.state.authority.find_domains_represented_by(self.controller_id)

    def _queue_unwell_nodes(self) -> ReconcileResult:
        if (dirty_nodes := self.replica.nodes.list_dirty()) is None:
            return SETTLE_S
        columns = self.replica.nodes.columns
        has_failed_update = columns.column("update_outcome") != UpdateOutcome.NO_FAILURE
        is_unwell = has_failed_update | (columns.column("health") == node_pb2.RUNTIME_HEALTH_FAILED)
        rows = (is_unwell & columns.in_domains(set(self._served_domains))).nonzero()[0]
        self.queue.add_all((*columns.subjects(rows), *dirty_nodes))
        return None

    def _count(self, subject: str) -> list[_ChangeId]:
        """Updates the tallies with a node's latest report, and returns the changes whose tallies had or have it."""
        changes = [key for key, tally in self._tallies.items() if subject in tally.failed or subject in tally.others]
        for change in changes:
            self._tallies[change].failed.discard(subject)
            self._tallies[change].others.discard(subject)
        self._failed_nodes.discard(subject)
        located = find_node(self.state, subject)
        if located is None or (domain := located.placement.domain) not in self._served_domains:
            return changes
        if domain not in self._assignments:
            self._assignments[domain] = Assignments(self.state, domain)
        node = self._assignments[domain].read_node(subject)
        self._health.observe(subject, node.report)
        if has_failed_edit(node.report):
            self._failed_nodes.add(subject)
        for brake, component, has_failed in iter_attempts(node, self._health.list_down_before(subject)):
            if has_failed:
                self._tallies.setdefault((brake, component), _Tally(time.monotonic() + SETTLE_S)).failed.add(subject)
                changes.append((brake, component))
            elif tally := self._tallies.get((brake, component)):
                tally.others.add(subject)
        return changes

    async def _reconcile_change(self, change: _ChangeId) -> ReconcileResult:
        tally = self._tallies.get(change)
        if tally is None or not tally.failed:
            self._tallies.pop(change, None)
            return None
        if not tally.has_failed_widely():
            return None
        if (delay_s := tally.settled_s - time.monotonic()) > 0:
            return delay_s
        # The failed nodes come first, because they may have been moved or overridden since their last report.
        async for subject in iter_in_slices(self._iter_nodes(list(tally.failed))):
            self.queue.add_all(other for other in self._count(subject) if other != change)
            if len(tally.others) >= 2 * len(tally.failed):
                return None
        if not tally.has_failed_widely():
            return None
        brake, component = change
        reason = (
            f"the update of {component} has failed on {len(tally.failed)} of the "
            f"{len(tally.failed) + len(tally.others)} nodes that tried it, such as "
            f"{min(tally.failed).partition('/')[2]}"
        )
        return partial(self._engage, brake=brake, reason=reason)

    def _iter_nodes(self, first_nodes: list[str]) -> Iterator[str]:
        yield from first_nodes
        for domain in sorted(self._served_domains):
            yield from list(self.state.iter_subjects(domain, "nodes"))

    def _engage(self, proposal: Proposal, brake: Brake, reason: str) -> None:
        """Drafts the brake and its audit entry, unless a new revision or a retry has come first."""
        history = read_policy_history(proposal, brake.rollout.owner, brake.rollout.name, brake.domain)
        if read_brake(proposal, history) != brake:
            return
        key, record = draft_brake(brake, reason, self.principal, proposal.wall_ms)
        proposal.write(*key, record, principal=self.principal, unconfirmed=not self.has_authority(brake.domain))
        audit_record = audit_pb2.AuditRecord(
            action="rollout.progressed",
            resource=history.name,
            reason="ROLLOUT_STATE_PAUSED",
            message=reason,
            origin=audit_pb2.AUDIT_ORIGIN_ROLLOUT,
            details={"revision": brake.rollout.revision},
        )
        self.audit(proposal, brake.domain, audit_record)
