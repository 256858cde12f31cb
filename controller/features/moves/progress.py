"""Shows how far a move has come, and what its next step waits for."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.moves.obstacles import must_follow
from controller.fleet.facts import Facts
from federation.events.aspects import TRUST_CHAIN
from federation.events.identifiers import Key, controller_id_of
from federation.state.moves import reply_to
from federation.state.state import State
from federation.writes.moves import Phase, can_declare
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.v1 import move_pb2


def move_message(state: State, move: DomainMove) -> move_pb2.Move:
    """Returns a move as clients see it."""
    return move_pb2.Move(
        domain=move.source,
        parent=move.parent,
        successor=move.successor,
        phase=move.phase,
        waiting_for=_waiting_for(state, move),
        controller=move.leader,
        principal=move.principal,
        reason=move.reason,
        start_time=move.start_time,
    )


def absent_nodes(facts: Facts, move: DomainMove, subjects: list[str]) -> Iterator[str]:
    """Yields the ids of those nodes whose agents have not shown a certificate of the successor yet."""
    for subject in subjects:
        shown = facts.winner(Key(move.successor, subject, TRUST_CHAIN))
        is_former = shown is not None and shown.event().HasField("moved_from")
        if is_former and must_follow(facts, move.successor, subject):
            yield subject.partition("/")[2]


def _waiting_for(state: State, move: DomainMove) -> str:
    match move.phase:
        case Phase.ORDERED:
            return _answer_of(state, move, move.parent, f"to accept {move.successor}")
        case Phase.OFFERED if not reply_to(state, move, move.source).HasField("closed"):
            return _answer_of(state, move, move.source, f"to reach {move.parent} and stop writing")
        case Phase.OFFERED if move.leader == state.controller and not can_declare(state, move):
            return (
                f"somebody to cancel it: the id {move.successor} is taken, or a domain is retired"
            )
        case Phase.OFFERED:
            return f"the last events of {move.source}"
        case Phase.COPYING:
            moved, known = (
                sum(1 for _ in state.subjects_of(each, "nodes"))
                for each in (move.successor, move.source)
            )
            of_all = f" of at most {known}" if known else ""
            return f"the copies: {moved}{of_all} nodes are moved"
        case Phase.COPIED:
            return f"{controller_id_of(move.successor)} to start, and to receive the copies"
    return ""


def _answer_of(state: State, move: DomainMove, domain: str, task: str) -> str:
    problem = reply_to(state, move, domain).problem
    return f"the controller of {domain} {task}" + (f", but {problem}" if problem else "")
