"""Propagates a CA compromise from a moved domain to its successor, which uses the same CA key."""

from functools import partial

from controller.features.rotation import phases
from controller.fleet.audit.entries import write_audit
from controller.fleet.trust import DomainTrust, audit_record, read_domain_trust, trust_key
from controller.replica.reconciler import Reconciler, ReconcileResult
from federation.events.aspects import CERTIFICATE_AUTHORITY
from federation.state.applied import AppliedCommit
from federation.state.moves import has_reached_cutoff, is_before_cutoff
from federation.writes.moves import COPYING_PHASES, MovePhase, coordinated_moves
from federation.writes.proposal import Proposal
from souverix.internal.v1.moves_pb2 import DomainMove


class CompromisePropagator(Reconciler[str]):
    """Starts emergency rotations for successor domains. Queue keys are the successors of locally coordinated moves."""

    def enqueue_initial(self) -> None:
        """Queues all successor domains."""
        self.queue.add_all(move.successor for move in coordinated_moves(self.state))

    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues all successor domains when a CA record is created or changed, or may have become verifiable."""
        if applied.select_keys(CERTIFICATE_AUTHORITY) or has_reached_cutoff(self.state, applied.streams):
            self.enqueue_initial()

    async def reconcile(self, key: str) -> ReconcileResult:
        """Starts an emergency CA rotation for a moved domain if its key was reported compromised under its old ID."""
        trust = read_domain_trust(self.state, key)
        for move in coordinated_moves(self.state):
            shares_key = move.successor == key and MovePhase(move.phase) in COPYING_PHASES
            if shares_key and trust and (compromise := self._find_unrecorded_compromise(move, trust)):
                return partial(self._start_rotation, expected=trust, compromise=compromise)
        return None

    def _find_unrecorded_compromise(self, move: DomainMove, successor: DomainTrust) -> tuple[str, int] | None:
        """Returns the rotation ID and time of a compromise that the successor has not recorded yet, if any."""
        for write in self.state.siblings(trust_key(move.source)):
            if not is_before_cutoff(self.state, move, write):
                continue
            source = DomainTrust.parse(write.body())
            for key, withdrawn in source.withdrawn.items():
                if withdrawn.compromised_ms is not None and successor.is_uncompromised_key(key):
                    return source.rotation.id, withdrawn.compromised_ms
        return None

    def _start_rotation(self, proposal: Proposal, expected: DomainTrust, compromise: tuple[str, int]) -> None:
        current_trust = read_domain_trust(proposal, expected.record.domain)
        if current_trust is not None and current_trust.record == expected.record:
            rotation_id, compromised_ms = compromise
            ca_record = phases.start_ca_rotation(expected, rotation_id, proposal.wall_ms, compromised_ms)
            proposal.write(*trust_key(ca_record.domain), ca_record, principal=self.principal)
            write_audit(proposal, audit_record(ca_record, self.principal, "move"), domain=proposal.identity.domain)
