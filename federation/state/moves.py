"""Queries domain move records (`proto/souverix/internal/v1/moves.proto`). `federation.writes.moves` writes them."""

from collections.abc import Collection, Iterable, Iterator, Mapping

from federation.events.aspects import DOMAIN_MOVE, MOVE_REPLY
from federation.events.codec import Write, dot_to_message
from federation.events.identifiers import Key, Lane, Origin, StreamId
from federation.events.incarnations import FIRST_INCARNATION
from federation.rules.keys import index_stream_ends
from federation.state.digests import MERGED_LANES
from federation.state.name_collisions import has_domain_in_scope
from federation.state.state import FederationState
from souverix.internal.v1.moves_pb2 import DomainMove, MoveReply
from souverix.internal.v1.records_pb2 import StreamEnd
from souverix.v1.move_pb2 import (
    MOVE_PHASE_CANCELLED,
    MOVE_PHASE_COPIED,
    MOVE_PHASE_COPYING,
    MOVE_PHASE_DONE,
    MOVE_PHASE_OFFERED,
    MOVE_PHASE_ORDERED,
)

COLLECTION = "moves"

#: All phases, by ascending precedence. DONE outranks CANCELLED, because the source's retirement cannot be undone.
_PHASES = (
    MOVE_PHASE_ORDERED,
    MOVE_PHASE_OFFERED,
    MOVE_PHASE_COPYING,
    MOVE_PHASE_COPIED,
    MOVE_PHASE_CANCELLED,
    MOVE_PHASE_DONE,
)

#: The phases in which everything that the source's controller wrote has been copied to the successor.
COPIED_PHASES = (MOVE_PHASE_COPIED, MOVE_PHASE_DONE)

#: Maximum number of stream cutoffs recorded per step. A writer normally has a few streams per incarnation, but a
#: malicious one could invent enough to push the move record over the event size limit.
MAX_ENDED_STREAMS = 256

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


def get_progress(move: DomainMove) -> tuple[int, int]:
    """Returns a sort key for the records of one move, which can disagree after a restore or revocation."""
    return _PHASES.index(move.phase), -len(move.open_writers)


def _select_furthest(records: Iterable[DomainMove]) -> list[DomainMove]:
    """Returns each move's most advanced record, oldest move first. The successor's record wins a tie."""
    ordered = sorted(
        records,
        key=lambda record: (
            record.order_id,
            get_progress(record),
            record.domain == record.successor,
            record.domain == record.source,
        ),
    )
    return list({(move.coordinator, move.order_id): move for move in ordered}.values())


def moves_in_domain(state: FederationState, domain: str) -> list[DomainMove]:
    """Returns the valid moves recorded in a domain."""
    return _select_furthest(iter_move_records(state, domain))


def iter_move_records(state: FederationState, domain: str) -> Iterator[DomainMove]:
    """Yields the valid move records in a domain, including concurrent records of the same move.

    A move is valid only if its coordinator wrote it, and every known domain that it involves is in the coordinator's
    subtree.
    """
    for subject in state.iter_subjects(domain, COLLECTION):
        for write in state.siblings(Key(domain, subject, DOMAIN_MOVE)):
            move = write.body()
            participants = (move.source, move.parent, move.successor)
            known_participants = (
                participant for participant in participants if state.authority.get_path(participant) is not None
            )
            if (
                (move.coordinator, subject) == (write.origin.controller, move_key(domain, move).subject)
                and domain in participants
                and move.phase in _PHASES
                and all(has_domain_in_scope(state, move.coordinator, participant) for participant in known_participants)
            ):
                yield move


def get_known_moves(state: FederationState) -> list[DomainMove]:
    """Returns all known domain moves, oldest first."""
    domains = state.table.domains_of_kind.get(COLLECTION, ())
    return _select_furthest(move for domain in domains for move in iter_move_records(state, domain))


def is_trusted_move(state: FederationState, move: DomainMove) -> bool:
    """Returns whether the move was started by this controller or an ancestor. Other moves could be forged."""
    return move.coordinator == state.controller or any(
        has_domain_in_scope(state, move.coordinator, own_domain)
        for own_domain in state.keys.list_granted_domains(state.controller)
    )


def find_reserving_move(state: FederationState, domain: str, parent: str, source: str = "") -> DomainMove | None:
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
        if (move.coordinator, move.source, move.phase) == (state.controller, source, MOVE_PHASE_DONE):
            return move
    return None


def stream_name(origin: Origin, lane: Lane) -> str:
    """Returns the map key that identifies one of the source's streams in a move record."""
    return f"{origin.controller}/{origin.incarnation}/{int(lane)}"


def is_after_cutoff(state: FederationState, move: DomainMove, origin: Origin, lane: Lane, sequence: int) -> bool:
    """Returns whether an event in the source domain may have been written too late to be copied to the successor.

    A sequence number proves nothing to a coordinator that has lost events. For example, a former parent's cutoff is
    event 5, and the coordinator's backup ends at event 2. The former parent can now sign different events 3 to 5. Such
    a coordinator therefore copies from the stream only while it ends with the chain hash that the move recorded.

    Args:
        state: The coordinator's state.
        move: The move. The cutoff applies only once the move is complete.
        origin: The event's writer. All events from a writer that the move does not list are too late.
        lane: The event's lane.
        sequence: The event's sequence number.
    """
    has_cutoff = origin.controller not in (*move.open_writers, *move.lasting_writers)
    if move.phase != MOVE_PHASE_DONE or not has_cutoff:
        return False
    name = stream_name(origin, lane)
    return sequence > move.source_ends.get(name, 0) or (
        name in move.source_hashes
        and not ends_at_cutoff(state, move, StreamId(move.source, origin, lane))
        and may_have_lost_events(state)
    )


def ends_at_cutoff(state: FederationState, move: DomainMove, stream: StreamId) -> bool:
    """Returns whether a former parent's stream verifiably ends with the chain hash that the move recorded."""
    name = stream_name(stream.origin, stream.lane)
    progress = state.streams.get(stream)
    return progress is not None and not progress.has_chain_gap and move.source_hashes.get(name) == progress.chain_hash


def has_reached_cutoff(state: FederationState, streams: Iterable[StreamId]) -> bool:
    """Returns whether one of a commit's `streams` now ends at its cutoff, which verifies its earlier events too."""
    return bool(state.authority.retired) and any(
        (move := find_completed_move(state, stream.domain)) and ends_at_cutoff(state, move, stream)
        for stream in streams
    )


def is_before_cutoff(state: FederationState, move: DomainMove | None, write: Write) -> bool:
    """Returns whether a write was made early enough to be copied by the domain move. True if `move` is None."""
    return move is None or not is_after_cutoff(state, move, write.origin, write.aspect.lane, write.sequence)


def read_reply(state: FederationState, move: DomainMove, domain: str) -> MoveReply:
    """Returns the reply to a move from the controller of `domain`, or an empty message if it has not replied."""
    controller = next(iter(state.authority.controllers_on_path(domain)), "")
    replies = (
        write.body()
        for write in state.siblings(reply_key(domain, move))
        if write.origin.controller == controller and write.body().order_id == move.order_id
    )
    # A restored controller may have replied twice.
    return min(replies, key=lambda reply: reply.HasField("problem"), default=MoveReply())


def find_outgoing_move(state: FederationState, domain: str) -> DomainMove | None:
    """Returns the move for which the domain's controller has stopped accepting writes, or None."""
    for move in moves_in_domain(state, domain):
        is_outgoing = move.source == domain and move.phase != MOVE_PHASE_CANCELLED
        if is_outgoing and read_reply(state, move, domain).HasField("closed"):
            return move
    return None


def find_due_switch(state: FederationState, domain: str) -> DomainMove | None:
    """Returns the move for which the domain's controller must now leave its log and become the successor, or None."""
    move = find_outgoing_move(state, domain)
    is_due = move and move.phase in COPIED_PHASES and is_source_acknowledged(state, move)
    return move if is_due and not state.reappend_queue else None


def is_source_acknowledged(state: FederationState, move: DomainMove) -> bool:
    """Returns whether `move.source_ends` covers the events of the source's controller.

    A restored source accepts writes until it recovers its `closed` reply, so that reply may not be its last event.
    """
    ends = list_source_ends(state, move, state.authority.controllers_on_path(move.source)[:1])
    return all(move.source_ends.get(name, 0) >= sequence for name, sequence in ends.items())


def list_source_ends(state: FederationState, move: DomainMove, writers: Collection[str]) -> dict[str, int]:
    """Returns the last applied sequence number of each of the writers' streams in the source, by `stream_name`."""
    return {
        stream_name(stream.origin, stream.lane): state.streams[stream].applied
        for stream in list_source_streams(state, move, writers)
    }


def list_source_streams(state: FederationState, move: DomainMove, writers: Collection[str]) -> list[StreamId]:
    """Returns the writers' streams in the source that get a cutoff."""
    streams = sorted(
        stream
        for stream in state.stream_directory.list_streams([move.source])
        if stream.origin.controller in writers and stream.lane in MERGED_LANES
    )
    return streams[-MAX_ENDED_STREAMS:]


def is_copy_lost(state: FederationState, source: str, write: Write, new_key: Key) -> bool:
    """Returns whether a successor domain provably lacks the copy of a current value in the domain `source`.

    Log positions normally show what has been copied, but not after a restore, revocation or fork. If the key has been
    written in the successor itself, a copy is not needed, because that write outranks it.
    """
    if not state.siblings(Key(new_key.domain, f"{COLLECTION}/{new_key.domain}", DOMAIN_MOVE)):
        return False
    originals = (sibling.event().moved_from for sibling in state.siblings(new_key))
    dot = dot_to_message(write.dot)
    return all(original.domain == source and original.dot != dot for original in originals) and may_have_lost_events(
        state
    )


def may_have_lost_events(state: FederationState) -> bool:
    """Returns whether this controller was ever restored or revoked, or has repaired a fork."""
    return bool(state.validity.truncations) or any(
        stream.origin.incarnation != FIRST_INCARNATION for stream in state.own_streams()
    )


def pause_reason(state: FederationState, domain: str) -> str:
    """Returns why a domain move has paused writes on the domain's controller, or an empty string.

    The new domain's controller waits until it has received all copied data. Otherwise it could serve a node before
    receiving the node's pinned key or desired state.
    """
    if (domain, COLLECTION) not in state.table.subjects:
        return ""
    if find_outgoing_move(state, domain) is not None:
        # Writes that a fork repair has dropped must be appended again, or they would stay behind in the old log.
        return "" if state.reappend_queue else MOVING_AWAY
    for move in moves_in_domain(state, domain):
        if move.successor == domain and not read_reply(state, move, domain).HasField("serves"):
            is_copied = move.phase in COPIED_PHASES
            if not (is_copied and has_applied(state, index_stream_ends(move.coordinator, move.ends))):
                return MOVING_IN
    return ""


def has_applied(state: FederationState, ends: Mapping[StreamId, StreamEnd]) -> bool:
    """Returns whether every stream in `ends` has been applied up to the given position."""
    return all(
        stream in state.streams and state.streams[stream].applied >= end.last_sequence for stream, end in ends.items()
    )
