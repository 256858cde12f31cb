"""Coordinates moves at the controller upstream of both parents: advances their phases and copies the source's data."""

from collections.abc import Sequence
from functools import partial

from controller.features.moves.blockers import MAX_LISTED_IDS
from controller.features.moves.node_scan import scan_nodes
from controller.fleet.assignment.membership import get_assignment_after_reparenting
from controller.fleet.state_view import summarize_names
from controller.replica.lost_domains import lost_id_conflict_reason
from controller.replica.reconciler import PendingWrite, Reconciler, ReconcileResult
from controller.replica.replica import Replica
from federation.events.aspects import DOMAIN_MOVE, MOVE_REPLY, PLACEMENT, RETIREMENT, STREAM_REVOKED
from federation.state.applied import AppliedCommit
from federation.state.recovery import Action
from federation.writes import moves
from federation.writes.move_copies import declarations_to_copy, find_incomplete_nodes, find_nodes_to_move, move_nodes
from federation.writes.placement import is_fully_processed
from federation.writes.proposal import Proposal
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.v1 import audit_pb2
from souverix.v1.move_pb2 import MOVE_PHASE_CANCELLED

#: Seconds between checks of a source domain that still has unapplied events.
RETRY_S = 1.0


class MoveCoordinator(Reconciler[int]):
    """Drives the moves that this controller coordinates. Queue keys are `order_id` values."""

    needs_recovery = True

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._moves: dict[int, DomainMove] = {}

    def enqueue_initial(self) -> None:
        """Reloads and queues all moves."""
        self._moves = {move.order_id: move for move in moves.coordinated_moves(self.state)}
        self.queue.add_all(self._moves)

    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues all moves if a move or the membership changed, and otherwise those whose source has new events."""
        if applied.authority_changed or applied.select_keys(DOMAIN_MOVE, MOVE_REPLY, RETIREMENT, STREAM_REVOKED):
            self.enqueue_initial()
        elif self._moves:
            domains = {stream.domain for stream in applied.streams}
            # The source of a cancelled move is in use, so its nodes are scanned only if one of them has left.
            placed = {
                key.domain
                for key in applied.keys
                if key.aspect == PLACEMENT and (placement := key.read(self.state)) and placement.domain != key.domain
            }
            self.queue.add_all(
                key
                for key, move in self._moves.items()
                if move.source in (placed if move.phase == MOVE_PHASE_CANCELLED else domains)
            )

    async def reconcile(self, key: int) -> ReconcileResult:
        """Copies a moving domain's remaining nodes, or advances the move to its next phase."""
        move = self._moves.get(key)
        if move is None:
            return None
        if self.replica.recovery.forbids(Action.MOVE_DOMAIN):
            return RETRY_S  # Peers may still return later steps, or the successor's retirement.
        is_ordered = moves.MovePhase(move.phase) is moves.MovePhase.ORDERED
        if is_ordered and (reason := lost_id_conflict_reason(self.replica, move.successor)):
            return partial(self._cancel, move=move, reason=reason)
        if moves.is_moving_nodes(self.state, move):
            pending_nodes = await scan_nodes(
                self.state, move.source, lambda scan, subjects: find_nodes_to_move(self.state, scan, move, subjects)
            )
            if pending_nodes:
                can_move = is_fully_processed(self.state, move.source)
                return partial(self._move_nodes, move=move, pending_nodes=pending_nodes) if can_move else RETRY_S
        if not moves.has_pending_work(self.state, move):
            return None
        if moves.is_copying(self.state, move) and await scan_nodes(
            self.state, move.source, lambda _, subjects: find_incomplete_nodes(self.state, subjects)
        ):
            return RETRY_S
        return partial(self._advance, move=move)

    def _cancel(self, proposal: Proposal, move: DomainMove, reason: str) -> None:
        """Cancels a move that was started in recovery mode, before a peer revealed that its successor ID is taken."""
        current_move = moves.reload_move(self.state, move)
        if current_move.phase == move.phase:
            moves.advance(proposal, current_move, moves.MoveTrigger.CANCEL)
            record = audit_pb2.AuditRecord(
                action="move.cancelled",
                resource=f"domains/{move.source}",
                message=reason,
                details={"parent": move.parent, "successor": move.successor},
            )
            self.audit(proposal, move.ancestor, record)

    def _move_nodes(self, proposal: Proposal, move: DomainMove, pending_nodes: Sequence[str]) -> PendingWrite | None:
        """Copies a batch of nodes to the successor domain. Returns a follow-up write if nodes remain."""
        remaining = move_nodes(
            proposal, moves.reload_move(self.state, move), pending_nodes, get_assignment_after_reparenting
        )
        return partial(self._move_nodes, move=move, pending_nodes=remaining) if remaining else None

    def _advance(self, proposal: Proposal, move: DomainMove) -> None:
        """Performs the coordinator's next step in a domain move, and records it in the audit log."""
        current_move = moves.reload_move(self.state, move)
        if current_move.phase != move.phase:
            return  # The phase changed after the nodes were scanned.
        is_done = moves.MovePhase(move.phase) is moves.MovePhase.DONE
        late_writes = (
            declarations_to_copy(self.state, current_move) if is_done and moves.is_copying(self.state, move) else []
        )
        if late_writes:
            # The coordinator signs the copies, so this audit entry is the only record of the original writers.
            writers = sorted({write.origin.controller for _, write in late_writes})
            record = audit_pb2.AuditRecord(
                action="move.late_writes_copied",
                resource=f"domains/{move.successor}",
                details={"source": move.source, "writers": summarize_names(writers, MAX_LISTED_IDS)},
            )
            self.audit(proposal, move.ancestor, record)
        if updated_move := moves.coordinate(proposal, move):
            record = audit_pb2.AuditRecord(
                action=f"move.{moves.MovePhase(updated_move.phase).name.lower()}",
                resource=f"domains/{move.source}",
                details={"parent": move.parent, "successor": move.successor},
            )
            if is_done:
                closed_writers = [
                    writer for writer in current_move.open_writers if writer not in updated_move.open_writers
                ]
                record.action, record.details["writers"] = ("move.writers_ended", ", ".join(closed_writers))
            self.audit(proposal, move.ancestor, record)
