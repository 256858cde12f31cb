"""Carries over late writes: writes that arrive under a node's old domain after this controller has moved the node.

Which writes are late, and how they are carried over, is decided in `federation/writes/placement.py`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial

from controller.fleet.assignment.membership import reassign_on_change
from controller.fleet.facts import find_node_home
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

#: Seconds between two checks of a node whose late writes cannot be carried over yet.
RETRY_S = 1.0


class WritesAfterMoves(Reconciler[str]):
    """Carries over the late writes of nodes ("nodes/{id}")."""

    def begin(self) -> None:
        """Adds all nodes that are known in several domains."""
        self.queue.scan(self._nodes)

    def _nodes(self) -> Iterator[str | None]:
        for _, subject in self.state.subjects_everywhere("nodes"):
            yield subject if len(self.state.domains_of_subject[subject]) > 1 else None

    def note(self, applied: AppliedCommit) -> None:
        """See `Reconciler.note`."""
        domains_of = self.state.domains_of_subject
        self.queue.add_all(node for node in applied.nodes() if len(domains_of.get(node, ())) > 1)

    async def reconcile(self, key: str) -> ReconcileResult:
        """See `Reconciler.reconcile`."""
        if find_partial_moves(self.state, self.me, key):
            return partial(finish_partial_moves, subject=key)
        late = find_late_writes(self.state, self.me, key)
        if not late:
            return None
        can_carry = any(is_fully_processed(self.state, late_key.domain) for late_key, _ in late)
        return partial(self._carry, subject=key) if can_carry else RETRY_S

    def _carry(self, proposal: Proposal, subject: str) -> None:
        home = find_node_home(proposal, subject)
        with (
            reassign_on_change(proposal, home.domain, subject, self.principal)
            if home
            else nullcontext()
        ):
            carried = copy_late_writes(proposal, subject)
        if carried:
            record = audit_pb2.AuditRecord(
                action="node.late_writes_copied",
                resource=subject,
                source="log",
                message=f"{carried} writes under the domain that {subject} was moved out of were carried over",
            )
            self.audit(proposal, proposal.identity.domain, record)
