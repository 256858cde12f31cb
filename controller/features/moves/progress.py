"""Reports the progress of a move, and the condition that its next phase is waiting for."""

from collections.abc import Iterator

from controller.features.moves.blockers import must_migrate
from controller.fleet.attestation.bindings import binding_if_active
from controller.fleet.enrollment import enrollments
from controller.fleet.revocation.nodes import is_node_revoked
from controller.fleet.state_view import StateView
from federation.events.aspects import ENROLLMENT, TPM_BINDING, TRUST_CHAIN
from federation.events.identifiers import Key, get_controller_id_for_domain
from federation.state.moves import read_reply
from federation.state.state import FederationState
from federation.writes.moves import MovePhase, can_create_successor, has_revoked_key
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.v1 import enrollment_pb2, move_pb2

#: Length limit for strings written by other controllers. Legitimate values have a few hundred characters at most.
MAX_TEXT_CHARACTERS = 1024


def build_move_message(state: FederationState, move: DomainMove) -> move_pb2.Move:
    """Builds the API message for a move."""
    return move_pb2.Move(
        domain=move.source,
        parent=move.parent,
        successor=move.successor,
        phase=move.phase,
        waiting_for=_describe_wait(state, move)[:MAX_TEXT_CHARACTERS],
        controller=move.coordinator,
        principal=move.principal[:MAX_TEXT_CHARACTERS],
        reason=move.reason[:MAX_TEXT_CHARACTERS],
        start_time=move.start_time,
        open_writers=move.open_writers,
    )


def find_unmigrated_nodes(state_view: StateView, move: DomainMove, subjects: list[str]) -> Iterator[str]:
    """Yields the IDs of the nodes whose agents have not yet presented a certificate issued by the successor.

    Nodes with a revoked certificate are skipped, because they can never obtain a new one.
    """
    for subject in subjects:
        chain_write = state_view.winner(Key(move.successor, subject, TRUST_CHAIN))
        node = subject.partition("/")[2]
        has_old_certificate = (
            chain_write.event().HasField("moved_from") if chain_write else _has_enrolled(state_view, move, node)
        )
        if has_old_certificate and must_migrate(state_view, move.successor, subject):
            chain = chain_write.body() if chain_write else None
            if not is_node_revoked(state_view, move.successor, subject, chain):
                yield node


def _has_enrolled(state_view: StateView, move: DomainMove, node: str) -> bool:
    """Returns whether a node obtained its certificate by enrolling in the source domain."""
    tpm_binding = state_view.winner(Key(move.successor, f"nodes/{node}", TPM_BINDING))
    if tpm_binding is not None and binding_if_active(tpm_binding.body()):
        return tpm_binding.event().HasField("moved_from")
    write = state_view.winner(Key(move.successor, f"{enrollments.COLLECTION}/{node}", ENROLLMENT))
    return (
        write is not None
        and write.event().HasField("moved_from")
        and write.body().kind != enrollment_pb2.ENROLLMENT_KIND_RELAY
        and not write.body().HasField("tpm")
        and bool(write.body().certificate)
    )


def _describe_wait(state: FederationState, move: DomainMove) -> str:
    """Describes what a domain move is waiting for, as a phrase that follows "waiting for"."""
    match move.phase:
        case MovePhase.ORDERED | MovePhase.OFFERED if move.coordinator == state.controller and not can_create_successor(
            state, move
        ):
            return (
                f"a user to cancel the move: the ID {move.successor} is in use, or a domain involved has been retired"
            )
        case MovePhase.OFFERED | MovePhase.COPYING | MovePhase.COPIED if has_revoked_key(state, move):
            return f"a user to end the move: the signing key of {move.source} was revoked"
        case MovePhase.ORDERED:
            return _describe_pending_reply(state, move, move.parent, f"to accept {move.successor}")
        case MovePhase.OFFERED if not read_reply(state, move, move.source).HasField("closed"):
            return _describe_pending_reply(state, move, move.source, f"to reach {move.parent} and stop writing")
        case MovePhase.OFFERED:
            return f"the remaining events from {move.source}"
        case MovePhase.COPYING:
            copied_count, source_count = (
                sum(1 for _ in state.iter_subjects(domain, "nodes")) for domain in (move.successor, move.source)
            )
            total_text = f" of at most {source_count}" if source_count else ""
            return f"nodes to be copied ({copied_count}{total_text} done)"
        case MovePhase.COPIED:
            return f"{get_controller_id_for_domain(move.successor)} to start and receive the copied data"
    return ""


def _describe_pending_reply(state: FederationState, move: DomainMove, domain: str, task: str) -> str:
    problem = read_reply(state, move, domain).problem
    return f"the controller of {domain} {task}" + (f", but {problem}" if problem else "")
