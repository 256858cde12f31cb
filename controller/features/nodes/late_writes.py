"""Copies late writes to a node's new domain.

A write is late if it arrives for the node's old domain after this controller has moved the node. The rules are in
`federation/writes/placement.py`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial

from controller.fleet.assignment.membership import reassign_on_change
from controller.fleet.state_view import find_node_placement
from controller.replica.reconciler import Reconciler, ReconcileResult
from federation.state.applied import AppliedCommit
from federation.writes.placement import (
    copy_late_writes,
    find_late_writes,
    find_partial_moves,
    finish_partial_moves,
    is_fully_processed,
)
from federation.writes.proposal import Proposal
from souverix.v1 import audit_pb2

#: Seconds between checks of a node whose late writes cannot be copied yet.
RETRY_S = 1.0


class LateWriteReconciler(Reconciler[str]):
    """Copies the late writes of moved nodes. Queue keys are node subjects ("nodes/{id}")."""

    def enqueue_initial(self) -> None:
        """Queues all nodes that have records in more than one domain."""
        self.queue.scan(self._scan_nodes)

    def _scan_nodes(self) -> Iterator[str | None]:
        for _, subject in self.state.iter_subjects_in_all_domains("nodes"):
            yield subject if len(self.state.domains_of_subject[subject]) > 1 else None

    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues the changed nodes that have records in more than one domain."""
        domains_by_subject = self.state.domains_of_subject
        self.queue.add_all(
            node for node in applied.nodes() if len(domains_by_subject.get(node, ())) > 1
        )

    async def reconcile(self, key: str) -> ReconcileResult:
        """Completes a node's interrupted move, or copies writes that reached its former domain after the move."""
        if find_partial_moves(self.state, self.controller_id, key):
            return partial(finish_partial_moves, subject=key)
        late_writes = find_late_writes(self.state, self.controller_id, key)
        if not late_writes:
            return None
        can_copy = any(
            is_fully_processed(self.state, late_key.domain) for late_key, _ in late_writes
        )
        return partial(self._copy_writes, subject=key) if can_copy else RETRY_S

    def _copy_writes(self, proposal: Proposal, subject: str) -> None:
        """Copies writes that reached a node's former domain to its current domain, and records an audit entry."""
        placement = find_node_placement(proposal, subject)
        with (
            reassign_on_change(proposal, placement.domain, subject, self.principal)
            if placement
            else nullcontext()
        ):
            copied_count = copy_late_writes(proposal, subject)
        if copied_count:
            record = audit_pb2.AuditRecord(
                action="node.late_writes_copied",
                resource=subject,
                source="log",
                message=f"copied {copied_count} late writes from the former domain of {subject}",
            )
            self.audit(proposal, proposal.identity.domain, record)
