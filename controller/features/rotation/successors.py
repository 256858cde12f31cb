"""Declares for the successor of a moved domain a theft that was declared for that domain: it has kept the key."""

from __future__ import annotations

from functools import partial

from controller.features.rotation import phases
from controller.fleet.audit.entries import write_audit
from controller.fleet.trust import DomainTrust, audit_record, read_domain_trust, trust_key
from controller.replica.reconciler import Reconciler, ReconcileResult
from federation.events.aspects import CERTIFICATE_AUTHORITY
from federation.state.applied import AppliedCommit
from federation.state.moves import is_before_cutoff
from federation.writes.moves import COPYING_PHASES, MovePhase, coordinated_moves
from federation.writes.proposal import Proposal
from souverix.internal.v1.moves_pb2 import DomainMove


class TheftsAfterMoves(Reconciler[str]):
    """Each key is the successor in a move that this controller leads."""

    def begin(self) -> None:
        """Adds all successors."""
        self.queue.add_all(move.successor for move in coordinated_moves(self.state))

    def note(self, applied: AppliedCommit) -> None:
        """Adds all successors after a change of an authority. The declaration of a successor is one."""
        if applied.of(CERTIFICATE_AUTHORITY):
            self.begin()

    async def reconcile(self, key: str) -> ReconcileResult:
        """See `Reconciler.reconcile`."""
        before = read_domain_trust(self.state, key)
        for move in coordinated_moves(self.state):
            has_kept_key = move.successor == key and MovePhase(move.phase) in COPYING_PHASES
            if has_kept_key and before and (theft := self._undeclared(move, before)):
                return partial(self._declare, before=before, theft=theft)
        return None

    def _undeclared(self, move: DomainMove, successor: DomainTrust) -> tuple[str, int] | None:
        """Returns the id of the rotation and the time of a theft that the successor's fact lacks, or None."""
        for write in self.state.siblings(trust_key(move.source)):
            source = DomainTrust.of(write.body())
            for key, withdrawn in source.withdrawn.items() if is_before_cutoff(move, write) else ():
                if withdrawn.stolen_ms is not None and successor.misses_theft(key):
                    return source.rotation.id, withdrawn.stolen_ms
        return None

    def _declare(self, proposal: Proposal, before: DomainTrust, theft: tuple[str, int]) -> None:
        present = read_domain_trust(proposal, before.fact.domain)
        if present is not None and present.fact == before.fact:
            rotation_id, stolen_ms = theft
            fact = phases.started(before, rotation_id, proposal.wall_ms, stolen_ms)
            proposal.write(*trust_key(fact.domain), fact, principal=self.principal)
            write_audit(
                proposal,
                audit_record(fact, self.principal, "move"),
                domain=proposal.identity.domain,
            )
