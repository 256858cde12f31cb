"""Reads the facts of moves (`proto/souverix/internal/v1/moves.proto`). `federation.writes.moves` takes the steps."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from federation.events.aspects import DOMAIN_MOVE, MOVE_REPLY
from federation.events.codec import Write
from federation.events.identifiers import Key, Lane, Origin, StreamId
from federation.rules.keys import ends_of
from federation.state.names import reaches
from federation.state.state import State
from souverix.internal.v1.facts_pb2 import StreamEnd
from souverix.internal.v1.moves_pb2 import DomainMove, MoveReply
from souverix.v1.move_pb2 import (
    MOVE_PHASE_CANCELLED,
    MOVE_PHASE_COPIED,
    MOVE_PHASE_DONE,
    MOVE_PHASE_UNSPECIFIED,
    MovePhase,
)

COLLECTION = "moves"

_PHASES = frozenset(MovePhase.values()) - {MOVE_PHASE_UNSPECIFIED}

#: The phases in which the successor's domain has all that the source's controller has written.
COPIED_PHASES = (MOVE_PHASE_COPIED, MOVE_PHASE_DONE)

#: Reasons why a controller writes nothing during a move.
MOVING_AWAY = "MOVING_AWAY"
MOVING_IN = "MOVING_IN"
PAUSE_REASONS = (MOVING_AWAY, MOVING_IN)


def move_key(domain: str, move: DomainMove) -> Key[DomainMove]:
    """Returns the key of a move in one of its domains."""
    return Key(domain, f"{COLLECTION}/{move.successor}", DOMAIN_MOVE)


def reply_key(domain: str, move: DomainMove) -> Key[MoveReply]:
    """Returns the key of the reply that a domain's controller gives to a move."""
    return Key(domain, f"{COLLECTION}/{move.successor}", MOVE_REPLY)


def moves_in(state: State, domain: str) -> Iterator[DomainMove]:
    """Yields the moves recorded in a domain. One counts only if its coordinator is above all its domains known here."""
    for subject in state.subjects_of(domain, COLLECTION):
        for write in state.siblings(Key(domain, subject, DOMAIN_MOVE)):
            move = write.body()
            named = (move.source, move.parent, move.successor)
            known = (each for each in named if state.authority.path_of(each) is not None)
            if (
                (move.coordinator, subject)
                == (write.origin.controller, move_key(domain, move).subject)
                and domain in named
                and move.phase in _PHASES
                and all(reaches(state, move.coordinator, each) for each in known)
            ):
                yield move


def known_moves(state: State) -> list[DomainMove]:
    """Returns each move once, the oldest first: as it stands in the successor, or else in the source."""
    domains = [domain for domain, kind in state.table.subjects if kind == COLLECTION]
    found = [move for domain in domains for move in moves_in(state, domain)]
    found.sort(key=lambda m: (m.order_id, m.domain == m.successor, m.domain == m.source))
    return list({(move.coordinator, move.order_id): move for move in found}.values())


def is_binding(state: State, move: DomainMove) -> bool:
    """Tells whether this controller coordinates a move, or one above it. A controller below can make one up."""
    return move.coordinator == state.controller or any(
        reaches(state, move.coordinator, own) for own in state.keys.domains_of(state.controller)
    )


def reserving(state: State, domain: str, parent: str, source: str = "") -> DomainMove | None:
    """Returns a move that keeps a new domain below `parent` from having an id, or None. `source` would move there.

    A cancelled move counts: its source may hold a certificate of the successor's authority. Only it may try again.
    """
    for move in known_moves(state):
        is_other = move.successor == domain and move.source != source
        if is_other and (move.parent == parent or is_binding(state, move)):
            return move
    return None


def ended_move(state: State, source: str) -> DomainMove | None:
    """Returns the move by which this controller has retired a domain, or None."""
    for move in known_moves(state) if source in state.authority.retired else ():
        if (move.coordinator, move.source, move.phase) == (
            state.controller,
            source,
            MOVE_PHASE_DONE,
        ):
            return move
    return None


def stream_name(origin: Origin, lane: Lane) -> str:
    """Returns the key of a stream of the source in the maps of a move."""
    return f"{origin.controller}/{origin.incarnation}/{int(lane)}"


def is_past_end(move: DomainMove, origin: Origin, lane: Lane, sequence: int) -> bool:
    """Tells whether an event of the source comes too late to be copied. An unknown writer has no events in time."""
    return (
        move.phase == MOVE_PHASE_DONE
        and origin.controller not in (*move.open_writers, *move.lasting_writers)
        and sequence > move.source_ends.get(stream_name(origin, lane), 0)
    )


def is_in_time(move: DomainMove | None, write: Write) -> bool:
    """Tells whether a write may be copied out of its domain. `move` is that of the domain; None if it has not moved."""
    return move is None or not is_past_end(move, write.origin, write.aspect.lane, write.sequence)


def reply_to(state: State, move: DomainMove, domain: str) -> MoveReply:
    """Returns what the controller of a domain has answered to a move; an empty message if nothing."""
    controller = next(iter(state.authority.controllers_above(domain)), "")
    for write in state.siblings(reply_key(domain, move)):
        if write.origin.controller == controller and write.body().order_id == move.order_id:
            return write.body()
    return MoveReply()


def leaving(state: State, domain: str) -> DomainMove | None:
    """Returns the move for which a domain's controller has stopped writing, or None."""
    for move in moves_in(state, domain):
        is_open = move.source == domain and move.phase != MOVE_PHASE_CANCELLED
        if is_open and reply_to(state, move, domain).HasField("closed"):
            return move
    return None


def pause_reason(state: State, domain: str) -> str:
    """Returns why a move keeps a domain's controller from writing, or an empty string.

    A successor waits for all copies. Otherwise it could serve a node without its pinned key, or its desired state.
    """
    if (domain, COLLECTION) not in state.table.subjects:
        return ""
    if leaving(state, domain) is not None:
        return MOVING_AWAY
    for move in moves_in(state, domain):
        if move.successor == domain and not reply_to(state, move, domain).HasField("serves"):
            is_copied = move.phase in COPIED_PHASES
            if not (is_copied and has_applied(state, ends_of(move.coordinator, move.ends))):
                return MOVING_IN
    return ""


def has_applied(state: State, ends: Mapping[StreamId, StreamEnd]) -> bool:
    """Tells whether streams are in effect here up to their ends."""
    return all(
        stream in state.streams and state.streams[stream].applied >= end.last_sequence
        for stream, end in ends.items()
    )
