"""Moves a domain under a different parent.

A domain cannot change its parent in place, because authority terms and certificates contain its path. Instead, the
*coordinator*, a controller upstream of both parents, creates a *successor* domain and copies the *source* domain into
it. The source's controller then becomes the successor's controller. Every step is derived from committed records, so
any replica can resume an interrupted move.

The source's former ancestors may keep writing to it until they learn that it is retired. Each remains an *open writer*
until it has reported where its streams end. The coordinator copies nothing past that cutoff, so former ancestors have
no control over the successor.
"""

from __future__ import annotations

import enum
from collections.abc import Collection
from functools import partial
from typing import Final

from federation.errors import WrongState
from federation.events.aspects import DOMAIN_SPEC
from federation.events.identifiers import Lane, StreamId, get_controller_id_for_domain
from federation.events.merge import context_after
from federation.rules.keys import index_stream_ends
from federation.state.moves import (
    get_known_moves,
    has_applied,
    move_key,
    read_reply,
    reply_key,
    stream_name,
)
from federation.state.name_collisions import find_domains_with_collision
from federation.state.retirement import find_retirement
from federation.state.state import FederationState
from federation.writes.domains import DomainDeclaration, declare_child, retire_domain
from federation.writes.move_copies import (
    copy_declarations,
    declarations_to_copy,
    rewrite_for_successor,
)
from federation.writes.placement import common_ancestor, is_fully_processed
from federation.writes.proposal import Proposal, Savepoint
from souverix.internal.v1.facts_pb2 import StreamEnd
from souverix.internal.v1.moves_pb2 import DomainMove, MoveReply, SourceClosed, WriterEnded
from souverix.state_machine import Transition, Transitions
from souverix.v1 import authority_pb2, domain_pb2, move_pb2


class MovePhase(enum.IntEnum):
    """The phase of a domain move. The values match the protocol."""

    ORDERED = move_pb2.MOVE_PHASE_ORDERED
    OFFERED = move_pb2.MOVE_PHASE_OFFERED
    COPYING = move_pb2.MOVE_PHASE_COPYING
    COPIED = move_pb2.MOVE_PHASE_COPIED
    DONE = move_pb2.MOVE_PHASE_DONE
    CANCELLED = move_pb2.MOVE_PHASE_CANCELLED


class MoveTrigger(enum.Enum):
    """A condition that lets the coordinator advance a move."""

    OFFER_RECEIVED = "the new parent has offered to accept the domain"
    SOURCE_CLOSED = "the source domain has stopped writing, and the coordinator has all its events"
    ALL_COPIED = "all nodes and declarations have been copied"
    SUCCESSOR_READY = "the successor's controller has received all copied data"
    CANCEL = "an operator cancels the move"


#: The allowed transitions. A move cannot be cancelled once the successor exists.
TRANSITIONS: Final[Transitions[MovePhase, MoveTrigger]] = {
    (MovePhase.ORDERED, MoveTrigger.OFFER_RECEIVED): Transition(
        MovePhase.OFFERED, "the new parent's offer is forwarded to the source domain"
    ),
    (MovePhase.OFFERED, MoveTrigger.SOURCE_CLOSED): Transition(
        MovePhase.COPYING, "the successor domain is created"
    ),
    (MovePhase.COPYING, MoveTrigger.ALL_COPIED): Transition(
        MovePhase.COPIED, "the source domain's controller can discard its event log"
    ),
    (MovePhase.COPIED, MoveTrigger.SUCCESSOR_READY): Transition(
        MovePhase.DONE, "the source domain is retired"
    ),
    (MovePhase.ORDERED, MoveTrigger.CANCEL): Transition(
        MovePhase.CANCELLED, "nothing has changed yet"
    ),
    (MovePhase.OFFERED, MoveTrigger.CANCEL): Transition(
        MovePhase.CANCELLED, "the source domain resumes accepting writes"
    ),
}

#: The non-terminal phases.
OPEN_PHASES: Final = frozenset(phase for phase, _ in TRANSITIONS)

#: The phases in which the successor exists. Writes from before the cutoff are copied even after the move is done.
COPYING_PHASES: Final = frozenset({MovePhase.COPYING, MovePhase.COPIED, MovePhase.DONE})

#: Maximum number of stream cutoffs recorded per step. A writer normally has a few streams per incarnation, but a
#: malicious one could invent enough to push the move record over the event size limit.
MAX_ENDED_STREAMS: Final = 256

#: The savepoint of an empty proposal.
PROPOSAL_START: Final = Savepoint(0, 0, 0, 0, closed=False)


def coordinated_moves(state: FederationState) -> list[DomainMove]:
    """Returns the moves that this controller coordinates."""
    return [move for move in get_known_moves(state) if move.coordinator == state.controller]


def reload_move(state: FederationState, move: DomainMove) -> DomainMove:
    """Returns the latest committed version of `move`, or `move` itself if it is not committed."""
    matches = (
        stored
        for stored in get_known_moves(state)
        if (stored.coordinator, stored.order_id) == (move.coordinator, move.order_id)
    )
    return next(matches, move)


def is_id_available(state: FederationState, successor: str) -> bool:
    """Returns whether the successor's domain ID and controller ID are unused, as far as this controller knows."""
    return not (
        state.authority.get_path(successor)
        or find_domains_with_collision(state, f"domains/{successor}")
        or state.keys.list_granted_domains(get_controller_id_for_domain(successor))
    )


def start_move(proposal: Proposal, move: DomainMove) -> None:
    """Fills in the remaining fields of a new move and writes it. Raises `NotFound` if a domain is unknown."""
    authority_table = proposal.state.authority
    move.ancestor = common_ancestor(
        authority_table, authority_table.records[move.source].parent, move.parent
    )
    move.coordinator, move.phase = proposal.identity.controller, move_pb2.MOVE_PHASE_ORDERED
    # Consider only this controller's own IDs, because a downstream controller could write the maximum value.
    used_ids = [previous_move.order_id for previous_move in coordinated_moves(proposal.state)]
    move.order_id = max(proposal.wall_ms, max(used_ids, default=0) + 1)
    move.start_time.FromMilliseconds(proposal.wall_ms)
    _write_move(proposal, move, move.source, move.parent)


def next_trigger(state: FederationState, move: DomainMove) -> MoveTrigger | None:
    """Returns the trigger for the move's next step, or None. Call it only when no nodes remain to be moved."""
    match move.phase:
        case MovePhase.ORDERED if read_reply(state, move, move.parent).HasField("offer"):
            return MoveTrigger.OFFER_RECEIVED
        case MovePhase.OFFERED if is_source_drained(state, move) and can_create_successor(
            state, move
        ):
            return MoveTrigger.SOURCE_CLOSED
        case MovePhase.COPYING if not declarations_to_copy(state, move):
            return MoveTrigger.ALL_COPIED
        case MovePhase.COPIED if read_reply(state, move, move.successor).HasField("serves"):
            return MoveTrigger.SUCCESSOR_READY
        case MovePhase.COPIED if move.successor in state.authority.retired:
            # The successor can never reply, and the source can never write again.
            return MoveTrigger.SUCCESSOR_READY
    return None


def is_source_drained(state: FederationState, move: DomainMove) -> bool:
    """Returns whether the source has stopped writing and all its events have been applied locally."""
    reply = read_reply(state, move, move.source)
    return (
        reply.HasField("closed")
        and has_applied(
            state,
            index_stream_ends(
                state.authority.controllers_on_path(move.source)[0], reply.closed.ends
            ),
        )
        and is_fully_processed(state, move.source)
    )


def can_create_successor(state: FederationState, move: DomainMove) -> bool:
    """Returns whether the new domain can be created: its IDs are unused, and the source and new parent still exist."""
    records = state.authority.records
    return (
        is_id_available(state, move.successor) and move.source in records and move.parent in records
    )


def advance(proposal: Proposal, move: DomainMove, trigger: MoveTrigger) -> None:
    """Writes the next step of a move, updating `move` in place. Raises `WrongState` if the transition is invalid."""
    transition = TRANSITIONS.get((MovePhase(move.phase), trigger))
    if transition is None:
        raise WrongState(
            f"the move of {move.source} is in phase {MovePhase(move.phase).name}; a move can be cancelled "
            f"only before its successor domain {move.successor} is created",
            domain=move.source,
        )
    state, other_domains = proposal.state, [move.successor]
    match trigger:
        case MoveTrigger.OFFER_RECEIVED:
            move.offer.CopyFrom(read_reply(state, move, move.parent).offer)
            other_domains = []
        case MoveTrigger.SOURCE_CLOSED:
            _declare_successor(proposal, move)
        case MoveTrigger.ALL_COPIED:
            move.ends.extend(_local_stream_ends(proposal, move.successor))
        case MoveTrigger.SUCCESSOR_READY:
            _classify_writers(proposal, move)
        case MoveTrigger.CANCEL:
            other_domains = [move.parent]
    move.phase = transition.to  # type: ignore[assignment]
    _write_move(proposal, move, move.source, *other_domains)
    if trigger is MoveTrigger.SUCCESSOR_READY:
        _retire_source(proposal, move)


def has_pending_work(state: FederationState, move: DomainMove) -> bool:
    """Returns whether `coordinate` has anything to write for this move."""
    return bool(
        next_trigger(state, move)
        or (MovePhase(move.phase) in COPYING_PHASES and declarations_to_copy(state, move))
        or finished_writers(state, move)
    )


def finished_writers(state: FederationState, move: DomainMove) -> list[str]:
    """Returns the former ancestor controllers that have finished writing to the moved domain."""
    return [writer for writer in move.open_writers if _is_writer_finished(state, move, writer)]


def _is_writer_finished(state: FederationState, move: DomainMove, writer: str) -> bool:
    authority_table = state.authority
    domain = authority_table.find_domain_served_by(writer) or ""
    writer_reply = read_reply(state, move, domain)
    if writer_reply.HasField("ended") and has_applied(
        state, index_stream_ends(writer, writer_reply.ended.ends)
    ):
        return True
    # A retired writer is finished only if no intermediate controller could still have its events.
    retirement = find_retirement(state, domain)
    return (
        retirement is not None
        and authority_table.controllers_on_path(retirement.domain)[1:2] == (move.coordinator,)
        and is_fully_processed(state, move.source)
    )


def close_writers(proposal: Proposal, move: DomainMove, writers: Collection[str]) -> None:
    """Records the final stream positions of `writers` in `move`, so that their later writes are not copied."""
    move.open_writers[:] = [writer for writer in move.open_writers if writer not in writers]
    _record_cutoffs(proposal.state, move, writers)
    _write_move(proposal, move, move.source, move.successor)


def _classify_writers(proposal: Proposal, move: DomainMove) -> None:
    """Records which of the old ancestors remain ancestors after the move, and stops copying from non-ancestors."""
    state = proposal.state
    old_ancestors, new_ancestors = (
        state.authority.controllers_on_path(domain)[1:] for domain in (move.source, move.successor)
    )
    move.end_time.FromMilliseconds(proposal.wall_ms)
    move.open_writers[:] = [writer for writer in old_ancestors if writer not in new_ancestors]
    move.lasting_writers[:] = [writer for writer in old_ancestors if writer in new_ancestors]
    writers = {stream.origin.controller for stream in state.streams if stream.domain == move.source}
    _record_cutoffs(state, move, writers.difference(old_ancestors))


def _record_cutoffs(state: FederationState, move: DomainMove, writers: Collection[str]) -> None:
    """Records in `move` the last sequence number to copy from each of the writers' streams."""
    streams = [
        stream_id
        for stream_id in state.streams
        if stream_id.domain == move.source
        and stream_id.origin.controller in writers
        and stream_id.lane is not Lane.AUDIT
    ]
    for stream in sorted(streams)[-MAX_ENDED_STREAMS:]:
        move.source_ends[stream_name(stream.origin, stream.lane)] = state.streams[stream].applied


def coordinate(proposal: Proposal, move: DomainMove) -> DomainMove | None:
    """Performs the next step of a domain move. Call this only after all nodes have been moved.

    Copies any remaining resources first. Otherwise, advances the phase or records which former ancestors have finished
    writing. Returns the updated move, or None if the step only copied resources or there was nothing to do.
    """
    move = reload_move(proposal.state, move)
    if MovePhase(move.phase) in COPYING_PHASES and copy_declarations(proposal, move):
        _write_move(proposal, move, move.successor)
    elif trigger := next_trigger(proposal.state, move):
        advance(proposal, move, trigger)
        return move
    elif writers := finished_writers(proposal.state, move):
        close_writers(proposal, move, writers)
        return move
    return None


def write_reply(proposal: Proposal, move: DomainMove, answer: MoveReply) -> None:
    """Writes this controller's reply to a move, and closes the proposal to further requests."""
    identity = proposal.identity
    answer.order_id = move.order_id
    proposal.write(
        *reply_key(identity.domain, move), answer, principal=f"controller:{identity.controller}"
    )
    proposal.close()


def close_source(proposal: Proposal, move: DomainMove, public_key: bytes) -> None:
    """Writes the last event of a moving domain's controller, with its final stream positions and new public key."""
    closed = SourceClosed(public_key=public_key, ends=_local_stream_ends(proposal))
    write_reply(proposal, move, MoveReply(closed=closed))


def must_report_cutoff(state: FederationState, move: DomainMove, domain: str) -> bool:
    """Returns whether this controller must still report its final stream positions in the moved domain.

    `domain` is the domain that this controller serves.
    """
    return (
        state.controller in move.open_writers
        and move.source in state.authority.retired
        and not read_reply(state, move, domain).HasField("ended")
    )


def report_cutoff(proposal: Proposal, move: DomainMove) -> None:
    """Reports this controller's final stream positions in the moved domain, unless they are already reported."""
    if must_report_cutoff(proposal.state, move, proposal.identity.domain):
        ends = _local_stream_ends(proposal, move.source)
        write_reply(proposal, move, MoveReply(ended=WriterEnded(ends=ends)))


def _local_stream_ends(proposal: Proposal, domain: str = "") -> list[StreamEnd]:
    """Returns the ends of this controller's streams, including uncommitted writes.

    If `domain` is given, only that domain's non-audit streams are included.
    """
    last_sequences: dict[StreamId, int] = {
        stream: stream_state.applied
        for stream, stream_state in proposal.state.streams.items()
        if stream.origin.controller == proposal.identity.controller and stream_state.applied
    }
    last_sequences |= {
        stream_id: write.sequence for stream_id, write in proposal.drafts_since(PROPOSAL_START)
    }
    return [
        StreamEnd(
            domain=stream.domain,
            incarnation=stream.origin.incarnation,
            lane=stream.lane,  # type: ignore[arg-type]
            last_sequence=sequence,
        )
        for stream, sequence in sorted(last_sequences.items())
        if not domain or (stream.domain == domain and stream.lane is not Lane.AUDIT)
    ]


def _write_move(proposal: Proposal, move: DomainMove, *domains: str) -> None:
    """Writes the move record to `domains`, without superseding records from other coordinators."""
    for domain in domains:
        if domain == proposal.identity.domain:
            continue  # The coordinator is also the new parent, and reads the source's copy.
        move.domain, key = domain, move_key(domain, move)
        own_writes = tuple(
            write for write in proposal.siblings(key) if write.origin.controller == move.coordinator
        )
        proposal.write(*key, move, principal=move.principal, context=context_after(own_writes))


def _declare_successor(proposal: Proposal, move: DomainMove) -> None:
    """Creates the domain that replaces the moved domain under its new parent."""
    authority_table = proposal.state.authority
    source, controller = (
        authority_table.records[move.source],
        get_controller_id_for_domain(move.successor),
    )
    master_of_record = source.master_of_record
    if master_of_record == source.controller:
        master_of_record = controller
    elif master_of_record not in authority_table.controllers_on_path(move.parent):
        master_of_record = move.offer.controller
    spec = DOMAIN_SPEC.read(proposal.state, move.source, f"domains/{move.source}")
    declaration = DomainDeclaration(
        domain=move.successor,
        spec=rewrite_for_successor(spec or domain_pb2.DomainSpec(), move),
        master_of_record=master_of_record,
        level=source.level,
        controller=controller,
        public_key=read_reply(proposal.state, move, move.source).closed.public_key,
        autonomy=source.autonomy,
        sync=source.sync,
        reason=f"successor of {move.source}",
    )
    write = partial(proposal.write, principal=move.principal)
    ca_certificates = move.offer.certificates[:1]
    declare_child(
        write, declaration, ca_certificates, authority_table.get_term(move.parent), proposal.wall_ms
    )


def _retire_source(proposal: Proposal, move: DomainMove) -> None:
    retirement = authority_pb2.Retirement(
        domain=move.source,
        reason=move.reason or f"moved under {move.parent}",
        principal=move.principal,
        successor=move.successor,
    )
    retirement.time.FromMilliseconds(proposal.wall_ms)
    retire_domain(partial(proposal.write, principal=move.principal), proposal.state, retirement)
