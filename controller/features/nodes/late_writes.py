"""Copies late writes to a node's new domain.

A write is late if it arrives for the node's old domain after this controller has moved the node. The rules are in
`federation/writes/placement.py`.
"""

import time
from collections.abc import Iterator
from functools import partial

from controller.fleet.assignment.membership import repeat_lost_arrival
from controller.fleet.node_flags import HAS_LEFT, list_flagged
from controller.replica.reconciler import Reconciler, ReconcileResult
from federation.events.aspects import PLACEMENT
from federation.events.clock import hlc_to_ms
from federation.state.applied import AppliedCommit
from federation.state.moves import has_reached_cutoff
from federation.state.recovery import Action
from federation.writes.moves import COPYING_PHASES, MovePhase, coordinated_moves
from federation.writes.placement import (
    copy_late_writes,
    find_late_writes,
    find_lost_arrival,
    find_partial_moves,
    finish_partial_moves,
    is_fully_processed,
)
from federation.writes.proposal import Proposal
from souverix.v1 import audit_pb2

#: Seconds between checks of a node whose late writes cannot be copied yet.
RETRY_S = 1.0

#: Seconds that the new domain's controller gets to return its half of a move, before that half is written again.
LOST_ARRIVAL_GRACE_S = 30.0

#: For this long after events were recovered, a new leader reads all nodes of their domain to find unfinished moves.
RECENT_RECOVERY_MS = 7 * 86_400_000


class LateWriteReconciler(Reconciler[str]):
    """Copies the late writes of moved nodes. Queue keys are node subjects ("nodes/{id}")."""

    def enqueue_initial(self) -> None:
        """Queues all nodes that may have moved."""
        #: The monotonic time at which each node's lost arrival is repeated.
        self._arrival_deadlines: dict[str, float] = {}
        self.queue.scan(self._scan_nodes)

    def _scan_nodes(self) -> Iterator[str | None]:
        yield from self.state.table.shared_nodes
        for domain in sorted(self._find_recently_recovered_domains()):
            for subject in list_flagged(self.state, domain, HAS_LEFT):
                yield subject if find_lost_arrival(self.state, subject) is not None else None

    def _find_recently_recovered_domains(self) -> set[str]:
        """Returns the domains in which the log has recently gained events of this controller's earlier incarnations."""
        since_ms = hlc_to_ms(self.state.clock) - RECENT_RECOVERY_MS
        return {
            stream.domain
            for stream, progress in self.state.own_streams().items()
            if stream.origin != self.replica.identity.origin
            and (progress.index.commit_time_ms(progress.received) or 0) >= since_ms
        }

    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues the changed nodes that may have moved."""
        domains_by_subject = self.state.domains_of_subject
        self.queue.add_all(node for node in applied.nodes() if len(domains_by_subject.get(node, ())) > 1)
        if has_reached_cutoff(self.state, applied.streams):
            self.queue.scan(self._scan_nodes)
        own_origin = self.replica.identity.origin
        if any(
            stream.origin.controller == own_origin.controller and stream.origin != own_origin
            for stream in applied.streams
        ):
            self.queue.add_all(key.subject for key in applied.keys if key.aspect == PLACEMENT)

    async def reconcile(self, key: str) -> ReconcileResult:
        """Completes a node's interrupted move, or copies writes that reached its former domain after the move."""
        if find_partial_moves(self.state, self.controller_id, key):
            return partial(finish_partial_moves, subject=key)
        if find_lost_arrival(self.state, key) is not None:
            now_s = time.monotonic()
            deadline_s = self._arrival_deadlines.setdefault(key, now_s + LOST_ARRIVAL_GRACE_S)
            return deadline_s - now_s if now_s < deadline_s else partial(repeat_lost_arrival, subject=key)
        self._arrival_deadlines.pop(key, None)
        late_writes = find_late_writes(self.state, self.controller_id, key)
        if not late_writes:
            return None
        if self.replica.recovery.forbids(Action.MOVE_DOMAIN) and any(
            move.source == late_key.domain and MovePhase(move.phase) in COPYING_PHASES
            for move in coordinated_moves(self.state)
            for late_key, _ in late_writes
        ):
            return RETRY_S  # Peers may still return the move's cutoff.
        can_copy = any(is_fully_processed(self.state, late_key.domain) for late_key, _ in late_writes)
        return partial(self._copy_writes, subject=key) if can_copy else RETRY_S

    def _copy_writes(self, proposal: Proposal, subject: str) -> None:
        """Copies writes that reached a node's former domain to its current domain, and records an audit entry."""
        if copied_count := copy_late_writes(proposal, subject):
            record = audit_pb2.AuditRecord(
                action="node.late_writes_copied",
                resource=subject,
                source="log",
                message=f"copied {copied_count} late writes from the former domain of {subject}",
            )
            self.audit(proposal, proposal.identity.domain, record)
