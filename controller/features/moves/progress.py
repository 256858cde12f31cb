"""Shows how far a move has come, and what its next step waits for."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.moves.blockers import must_follow
from controller.fleet.attestation.bindings import binding_if_active
from controller.fleet.enrollment import enrollments
from controller.fleet.facts import Facts
from controller.fleet.revocation.nodes import is_node_revoked
from federation.events.aspects import ENROLLMENT, TPM_BINDING, TRUST_CHAIN
from federation.events.identifiers import Key, controller_id_for_domain
from federation.state.moves import read_reply
from federation.state.state import FederationState
from federation.writes.moves import MovePhase, can_declare
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.v1 import enrollment_pb2, move_pb2

#: Most characters of a text that another controller has written. An honest one needs a few hundred.
MAX_TEXT_CHARACTERS = 1024


def move_message(state: FederationState, move: DomainMove) -> move_pb2.Move:
    """Returns a move as clients see it."""
    return move_pb2.Move(
        domain=move.source,
        parent=move.parent,
        successor=move.successor,
        phase=move.phase,
        waiting_for=_waiting_for(state, move)[:MAX_TEXT_CHARACTERS],
        controller=move.coordinator,
        principal=move.principal[:MAX_TEXT_CHARACTERS],
        reason=move.reason[:MAX_TEXT_CHARACTERS],
        start_time=move.start_time,
        open_writers=move.open_writers,
    )


def absent_nodes(facts: Facts, move: DomainMove, subjects: list[str]) -> Iterator[str]:
    """Yields the IDs of the nodes whose agents have not presented a certificate of the successor yet.

    Nodes with a revoked certificate are skipped, because they can never obtain one.
    """
    for subject in subjects:
        shown = facts.winner(Key(move.successor, subject, TRUST_CHAIN))
        node = subject.partition("/")[2]
        is_former = (
            shown.event().HasField("moved_from") if shown else _has_enrolled(facts, move, node)
        )
        if is_former and must_follow(facts, move.successor, subject):
            chain = shown.body() if shown else None
            if not is_node_revoked(facts, move.successor, subject, chain):
                yield node


def _has_enrolled(facts: Facts, move: DomainMove, node: str) -> bool:
    """Tells whether a node has got a certificate by enrolling in the source."""
    bound = facts.winner(Key(move.successor, f"nodes/{node}", TPM_BINDING))
    if bound is not None and binding_if_active(bound.body()):
        return bound.event().HasField("moved_from")
    write = facts.winner(Key(move.successor, f"{enrollments.COLLECTION}/{node}", ENROLLMENT))
    return (
        write is not None
        and write.event().HasField("moved_from")
        and write.body().kind != enrollment_pb2.ENROLLMENT_KIND_RELAY
        and not write.body().HasField("tpm")
        and bool(write.body().certificate)
    )


def _waiting_for(state: FederationState, move: DomainMove) -> str:
    match move.phase:
        case MovePhase.ORDERED | MovePhase.OFFERED if (
            move.coordinator == state.controller and not can_declare(state, move)
        ):
            return (
                f"somebody to cancel it: the id {move.successor} is taken, or a domain is retired"
            )
        case MovePhase.ORDERED:
            return _answer_of(state, move, move.parent, f"to accept {move.successor}")
        case MovePhase.OFFERED if not read_reply(state, move, move.source).HasField("closed"):
            return _answer_of(state, move, move.source, f"to reach {move.parent} and stop writing")
        case MovePhase.OFFERED:
            return f"the last events of {move.source}"
        case MovePhase.COPYING:
            moved, known = (
                sum(1 for _ in state.subjects_of(each, "nodes"))
                for each in (move.successor, move.source)
            )
            of_all = f" of at most {known}" if known else ""
            return f"the copies: {moved}{of_all} nodes are moved"
        case MovePhase.COPIED:
            return f"{controller_id_for_domain(move.successor)} to start, and to receive the copies"
    return ""


def _answer_of(state: FederationState, move: DomainMove, domain: str, task: str) -> str:
    problem = read_reply(state, move, domain).problem
    return f"the controller of {domain} {task}" + (f", but {problem}" if problem else "")
