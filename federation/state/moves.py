"""Queries domain move records (`proto/souverix/internal/v1/moves.proto`). `federation.writes.moves` writes them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from federation.events.aspects import DOMAIN_MOVE, MOVE_REPLY
from federation.events.codec import Write
from federation.events.identifiers import Key, Lane, Origin, StreamId
from federation.rules.keys import index_stream_ends
from federation.state.name_collisions import has_domain_in_scope
from federation.state.state import FederationState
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

#: The phases in which everything that the source's controller wrote has been copied to the successor.
COPIED_PHASES = (MOVE_PHASE_COPIED, MOVE_PHASE_DONE)

#: Reasons why a controller pauses writes during a move.
MOVING_AWAY = "MOVING_AWAY"
MOVING_IN = "MOVING_IN"
PAUSE_REASONS = (MOVING_AWAY, MOVING_IN)


def move_key(domain: str, move: DomainMove) -> Key[DomainMove]:
    """Returns the key under which a move is recorded in `domain`."""
    return Key(domain, f"{COLLECTION}/{move.successor}", DOMAIN_MOVE)


def reply_key(domain: str, move: DomainMove) -> Key[MoveReply]:
    """Returns the key under which the controller of `domain` replies to a move."""
    return Key(domain, f"{COLLECTION}/{move.successor}", MOVE_REPLY)


def moves_in_domain(state: FederationState, domain: str) -> Iterator[DomainMove]:
    """Yields the valid moves recorded in a domain.

    A move is valid only if its coordinator wrote it, and every known domain that it involves is in the coordinator's
    subtree.
    """
    for subject in state.iter_subjects(domain, COLLECTION):
        for write in state.siblings(Key(domain, subject, DOMAIN_MOVE)):
            move = write.body()
            participants = (move.source, move.parent, move.successor)
            known_participants = (
                participant
                for participant in participants
                if state.authority.get_path(participant) is not None
            )
            if (
                (move.coordinator, subject)
                == (write.origin.controller, move_key(domain, move).subject)
                and domain in participants
                and move.phase in _PHASES
                and all(
                    has_domain_in_scope(state, move.coordinator, participant)
                    for participant in known_participants
                )
            ):
                yield move


def get_known_moves(state: FederationState) -> list[DomainMove]:
    """Returns all known domain moves, oldest first. For each move, the record in the new domain takes precedence."""
    domains = state.table.domains_of_kind.get(COLLECTION, ())
    moves = [move for domain in domains for move in moves_in_domain(state, domain)]
    moves.sort(
        key=lambda record: (
            record.order_id,
            record.domain == record.successor,
            record.domain == record.source,
        )
    )
    return list({(move.coordinator, move.order_id): move for move in moves}.values())


def is_trusted_move(state: FederationState, move: DomainMove) -> bool:
    """Returns whether the move was started by this controller or an ancestor. Other moves could be forged."""
    return move.coordinator == state.controller or any(
        has_domain_in_scope(state, move.coordinator, own_domain)
        for own_domain in state.keys.list_granted_domains(state.controller)
    )


def find_reserving_move(
    state: FederationState, domain: str, parent: str, source: str = ""
) -> DomainMove | None:
    """Returns the domain move that prevents a new child of `parent` from using the ID `domain`, or None.

    A cancelled move keeps its ID reserved, because a CA certificate may already have been issued for that ID. Only the
    same source domain may retry with the ID, so moves from `source` are ignored.
    """
    for move in get_known_moves(state):
        is_reserved = move.successor == domain and move.source != source
        if is_reserved and (move.parent == parent or is_trusted_move(state, move)):
            return move
    return None


def find_completed_move(state: FederationState, source: str) -> DomainMove | None:
    """Returns the completed move with which this controller retired the domain `source`, or None."""
    for move in get_known_moves(state) if source in state.authority.retired else ():
        if (move.coordinator, move.source, move.phase) == (
            state.controller,
            source,
            MOVE_PHASE_DONE,
        ):
            return move
    return None


def stream_name(origin: Origin, lane: Lane) -> str:
    """Returns the map key that identifies one of the source's streams in a move record."""
    return f"{origin.controller}/{origin.incarnation}/{int(lane)}"


def is_after_cutoff(move: DomainMove, origin: Origin, lane: Lane, sequence: int) -> bool:
    """Returns whether an event in the source domain was written too late to be copied to the successor.

    Args:
        move: The move. The cutoff applies only once the move is complete.
        origin: The event's writer. All events from a writer that the move does not list are too late.
        lane: The event's lane.
        sequence: The event's sequence number.
    """
    return (
        move.phase == MOVE_PHASE_DONE
        and origin.controller not in (*move.open_writers, *move.lasting_writers)
        and sequence > move.source_ends.get(stream_name(origin, lane), 0)
    )


def is_before_cutoff(move: DomainMove | None, write: Write) -> bool:
    """Returns whether a write was made early enough to be copied by the domain move. True if `move` is None."""
    return move is None or not is_after_cutoff(
        move, write.origin, write.aspect.lane, write.sequence
    )


def read_reply(state: FederationState, move: DomainMove, domain: str) -> MoveReply:
    """Returns the reply to a move from the controller of `domain`, or an empty message if it has not replied."""
    controller = next(iter(state.authority.controllers_on_path(domain)), "")
    for write in state.siblings(reply_key(domain, move)):
        if write.origin.controller == controller and write.body().order_id == move.order_id:
            return write.body()
    return MoveReply()


def find_outgoing_move(state: FederationState, domain: str) -> DomainMove | None:
    """Returns the move for which the domain's controller has stopped accepting writes, or None."""
    for move in moves_in_domain(state, domain):
        is_outgoing = move.source == domain and move.phase != MOVE_PHASE_CANCELLED
        if is_outgoing and read_reply(state, move, domain).HasField("closed"):
            return move
    return None


def pause_reason(state: FederationState, domain: str) -> str:
    """Returns why a domain move has paused writes on the domain's controller, or an empty string.

    The new domain's controller waits until it has received all copied data. Otherwise it could serve a node before
    receiving the node's pinned key or desired state.
    """
    if (domain, COLLECTION) not in state.table.subjects:
        return ""
    if find_outgoing_move(state, domain) is not None:
        return MOVING_AWAY
    for move in moves_in_domain(state, domain):
        if move.successor == domain and not read_reply(state, move, domain).HasField("serves"):
            is_copied = move.phase in COPIED_PHASES
            if not (
                is_copied and has_applied(state, index_stream_ends(move.coordinator, move.ends))
            ):
                return MOVING_IN
    return ""


def has_applied(state: FederationState, ends: Mapping[StreamId, StreamEnd]) -> bool:
    """Returns whether every stream in `ends` has been applied up to the given position."""
    return all(
        stream in state.streams and state.streams[stream].applied >= end.last_sequence
        for stream, end in ends.items()
    )
