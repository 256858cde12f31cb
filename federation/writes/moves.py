"""Moves a domain under a different parent.

A domain cannot change its parent in place, because authority terms and certificates contain its path. Instead, the
*coordinator*, a controller upstream of both parents, creates a *successor* domain and copies the *source* domain into
it. The source's controller then becomes the successor's controller. Every step is derived from committed records, so
any replica can resume an interrupted move.

The source's former ancestors may keep writing to it until they learn that it is retired. Each remains an *open writer*
until it has reported where its streams end. The coordinator copies nothing past that cutoff, so former ancestors have
no control over the successor.

A step writes to several streams, and a restore or revocation can remove the end of each. The most advanced surviving
record then determines the phase, and the coordinator writes again whatever that phase implies. A move that still cannot
finish is cancelled, if necessary by retiring its successor, and its nodes return to the source.
"""

import enum
from collections.abc import Collection
from functools import partial
from typing import Final

from federation.errors import WrongState
from federation.events.aspects import DOMAIN_SPEC
from federation.events.chain import compute_key_id
from federation.events.identifiers import Lane, StreamId, get_controller_id_for_domain
from federation.events.merge import context_after
from federation.rules.keys import index_stream_ends
from federation.state.moves import (
    COPIED_PHASES,
    get_known_moves,
    get_progress,
    has_applied,
    is_source_acknowledged,
    iter_move_records,
    list_source_ends,
    list_source_streams,
    move_key,
    read_reply,
    reply_key,
    stream_name,
)
from federation.state.name_collisions import find_domains_with_collision
from federation.state.retirement import find_retirement
from federation.state.state import FederationState
from federation.writes.domains import DomainDeclaration, declare_child, retire_domain
from federation.writes.move_copies import copy_declarations, declarations_to_copy, rewrite_for_successor
from federation.writes.placement import common_ancestor, is_fully_processed
from federation.writes.proposal import Proposal, Savepoint
from souverix.internal.v1.moves_pb2 import DomainMove, MoveReply, SourceClosed, WriterEnded
from souverix.internal.v1.records_pb2 import StreamEnd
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
    SUCCESSOR_GONE = "the successor is retired, or it is lost and an operator cancels the move"


#: The allowed transitions. A move cannot be cancelled while the successor exists.
TRANSITIONS: Final[Transitions[MovePhase, MoveTrigger]] = {
    (MovePhase.ORDERED, MoveTrigger.OFFER_RECEIVED): Transition(
        MovePhase.OFFERED, "the new parent's offer is forwarded to the source domain"
    ),
    (MovePhase.OFFERED, MoveTrigger.SOURCE_CLOSED): Transition(MovePhase.COPYING, "the successor domain is created"),
    (MovePhase.COPYING, MoveTrigger.ALL_COPIED): Transition(
        MovePhase.COPIED, "the source domain's controller can discard its event log"
    ),
    (MovePhase.COPIED, MoveTrigger.SUCCESSOR_READY): Transition(MovePhase.DONE, "the source domain is retired"),
    (MovePhase.ORDERED, MoveTrigger.CANCEL): Transition(MovePhase.CANCELLED, "nothing has changed yet"),
    (MovePhase.OFFERED, MoveTrigger.CANCEL): Transition(
        MovePhase.CANCELLED, "the source domain resumes accepting writes"
    ),
    (MovePhase.COPYING, MoveTrigger.SUCCESSOR_GONE): Transition(
        MovePhase.CANCELLED, "the nodes return to the source domain"
    ),
    (MovePhase.COPIED, MoveTrigger.SUCCESSOR_GONE): Transition(
        MovePhase.CANCELLED, "the nodes return, and a controller that has switched must be rebuilt"
    ),
}

#: The non-terminal phases.
OPEN_PHASES: Final = frozenset(phase for phase, _ in TRANSITIONS)

#: The phases in which the successor exists. Writes from before the cutoff are copied even after the move is done.
COPYING_PHASES: Final = frozenset({MovePhase.COPYING, MovePhase.COPIED, MovePhase.DONE})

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
    move.ancestor = common_ancestor(authority_table, authority_table.records[move.source].parent, move.parent)
    move.coordinator, move.phase = proposal.identity.controller, move_pb2.MOVE_PHASE_ORDERED
    # Consider only this controller's own IDs, because a downstream controller could write the maximum value.
    used_ids = [previous_move.order_id for previous_move in coordinated_moves(proposal.state)]
    # Only a stolen predecessor can have used the upper half of the range, which would leave no higher ID.
    move.order_id = max([proposal.wall_ms, *(used + 1 for used in used_ids if used < 2**63)])
    while move.order_id in used_ids:
        move.order_id += 1
    move.start_time.FromMilliseconds(proposal.wall_ms)
    _write_move(proposal, move, move.source, move.parent)


def next_trigger(state: FederationState, move: DomainMove) -> MoveTrigger | None:
    """Returns the trigger for the move's next step, or None. Call it only when no nodes remain to be moved."""
    match move.phase:
        case MovePhase.ORDERED if read_reply(state, move, move.parent).HasField("offer"):
            return MoveTrigger.OFFER_RECEIVED
        case MovePhase.OFFERED if move.source in state.authority.records and _is_ready_to_declare(state, move):
            return MoveTrigger.SOURCE_CLOSED
        case MovePhase.COPYING | MovePhase.COPIED if move.successor in state.authority.retired:
            return MoveTrigger.SUCCESSOR_GONE
        case _ if not is_copying(state, move) or has_revoked_key(state, move):
            return None
        case MovePhase.COPYING if not declarations_to_copy(state, move):
            return MoveTrigger.ALL_COPIED
        case MovePhase.COPIED if read_reply(state, move, move.successor).HasField("serves"):
            return MoveTrigger.SUCCESSOR_READY
    return None


def is_copying(state: FederationState, move: DomainMove) -> bool:
    """Returns whether the source's values must be copied to the successor."""
    tree, phase = state.authority, MovePhase(move.phase)
    return (
        phase in COPYING_PHASES
        and all(map(tree.get_path, (move.source, move.successor)))
        and (phase is MovePhase.DONE or move.successor in tree.records)
    )


def is_moving_nodes(state: FederationState, move: DomainMove) -> bool:
    """Returns whether the coordinator must call `move_nodes` for the result of `find_nodes_to_move`."""
    if MovePhase(move.phase) is MovePhase.CANCELLED:
        records = state.authority.records
        return move.source in records and move.successor not in records
    return is_copying(state, move)


def has_revoked_key(state: FederationState, move: DomainMove) -> bool:
    """Returns whether the successor has, or would inherit, a signing key that is revoked in the source."""
    tree = state.authority
    if tree.get_path(move.successor):
        keys = [key for _, key in state.keys.unrevoked_keys(move.successor, tree)]
    else:
        keys = [read_reply(state, move, move.source).closed.public_key]
    return any(
        state.keys.has_key(controller, key_id) and state.keys.is_revoked(controller, move.source, key_id, tree)
        for controller in tree.controllers_on_path(move.source)[:1]
        for key_id in map(compute_key_id, keys)
    )


def _is_ready_to_declare(state: FederationState, move: DomainMove) -> bool:
    tree = state.authority
    return (
        is_id_available(state, move.successor)
        and move.parent in tree.records
        and all(map(tree.get_path, (move.source, move.parent)))
        and is_source_drained(state, move)
        and not has_revoked_key(state, move)
    )


def is_source_drained(state: FederationState, move: DomainMove) -> bool:
    """Returns whether the source has stopped writing and all its events have been applied locally."""
    reply = read_reply(state, move, move.source)
    return (
        reply.HasField("closed")
        and has_applied(
            state, index_stream_ends(state.authority.controllers_on_path(move.source)[0], reply.closed.ends)
        )
        and is_fully_processed(state, move.source)
    )


def can_create_successor(state: FederationState, move: DomainMove) -> bool:
    """Returns whether the new domain can be created: its IDs are unused, and the source and new parent still exist."""
    records = state.authority.records
    return is_id_available(state, move.successor) and move.source in records and move.parent in records


def advance(proposal: Proposal, move: DomainMove, trigger: MoveTrigger) -> None:
    """Writes the next step of a move, updating `move` in place. Raises `WrongState` if the transition is invalid."""
    is_successor_gone = (
        MovePhase(move.phase) in COPYING_PHASES and move.successor not in proposal.state.authority.records
    )
    if trigger is MoveTrigger.CANCEL and is_successor_gone:
        trigger = MoveTrigger.SUCCESSOR_GONE
    transition = TRANSITIONS.get((MovePhase(move.phase), trigger))
    if transition is None:
        raise WrongState(
            f"the move of {move.source} is in phase {MovePhase(move.phase).name}; a move can be cancelled "
            f"only before its successor domain {move.successor} is created",
            domain=move.source,
        )
    state = proposal.state
    match trigger:
        case MoveTrigger.OFFER_RECEIVED:
            move.offer.CopyFrom(read_reply(state, move, move.parent).offer)
        case MoveTrigger.SOURCE_CLOSED:
            _declare_successor(proposal, move)
        case MoveTrigger.ALL_COPIED:
            _record_ends(proposal, move)
        case MoveTrigger.SUCCESSOR_READY:
            _classify_writers(proposal, move)
    move.phase = transition.to  # type: ignore[assignment]
    if trigger is MoveTrigger.SOURCE_CLOSED:
        _write_move(proposal, move, move.source, move.successor)
    else:
        _publish(proposal, move)


def _record_ends(proposal: Proposal, move: DomainMove) -> None:
    """Records in `move` what the successor must receive, and what has been received from the source."""
    move.ClearField("ends")
    move.ends.extend(_local_stream_ends(proposal, move.successor))
    if MovePhase(move.phase) is not MovePhase.DONE:
        writers = proposal.state.authority.controllers_on_path(move.source)[:1]
        move.source_ends.update(list_source_ends(proposal.state, move, writers))


def _publish(proposal: Proposal, move: DomainMove) -> None:
    """Writes the move record wherever it is needed, and retires the domain that an ended move leaves behind."""
    _write_move(proposal, move, *_list_record_domains(proposal.state, move))
    if retirement := _find_due_retirement(proposal.state, move):
        retirement.principal = move.principal
        retirement.time.FromMilliseconds(proposal.wall_ms)
        retire_domain(partial(proposal.write, principal=move.principal), proposal.state, retirement)


def _list_record_domains(state: FederationState, move: DomainMove) -> list[str]:
    """Returns the domains whose controllers must learn the move's current phase."""
    phase, tree = MovePhase(move.phase), state.authority
    domains = [move.source]
    if phase in COPYING_PHASES:
        domains.append(move.successor)
    elif phase is not MovePhase.OFFERED:
        domains.append(move.parent)
    return [
        domain
        for domain in domains
        # A record can outlast its domain's declaration, and must still be updated for the move to end.
        if (tree.get_path(domain) or _list_records(state, move, domain))
        and state.controller not in tree.controllers_on_path(domain)[:1]
    ]


def _list_records(state: FederationState, move: DomainMove, domain: str) -> list[DomainMove]:
    return [
        record
        for record in iter_move_records(state, domain)
        if (record.coordinator, record.order_id) == (move.coordinator, move.order_id)
    ]


def _find_due_retirement(state: FederationState, move: DomainMove) -> authority_pb2.Retirement | None:
    phase, active = MovePhase(move.phase), state.authority.records
    if phase is MovePhase.DONE and move.source in active:
        reason = move.reason or f"moved under {move.parent}"
        return authority_pb2.Retirement(domain=move.source, reason=reason, successor=move.successor)
    if phase is MovePhase.CANCELLED and move.successor in active and _list_records(state, move, move.successor):
        # The move was cancelled while a restore had lost the successor.
        return authority_pb2.Retirement(domain=move.successor, reason="the move was cancelled")
    return None


def _must_declare_again(state: FederationState, move: DomainMove) -> bool:
    return MovePhase(move.phase) in COPYING_PHASES and _is_ready_to_declare(state, move)


def _has_outdated_ends(state: FederationState, move: DomainMove) -> bool:
    """Returns whether a record makes the successor wait for lost events, or the source for an acknowledgement."""
    if move.phase not in COPIED_PHASES or not is_copying(state, move):
        return False
    return not all(
        has_applied(state, index_stream_ends(move.coordinator, record.ends))
        and (MovePhase(move.phase) is MovePhase.DONE or is_source_acknowledged(state, record))
        for domain in (move.source, move.successor)
        for record in _list_records(state, move, domain)
    )


def _must_publish_again(state: FederationState, move: DomainMove) -> bool:
    """Returns whether a record that the move's phase implies is missing or outdated."""
    if _find_due_retirement(state, move) or _has_outdated_ends(state, move):
        return True
    is_recorded = all(
        get_progress(move) in map(get_progress, _list_records(state, move, domain))
        for domain in _list_record_domains(state, move)
    )
    # A retry with the same successor ID replaces the records of the earlier attempt.
    return not is_recorded and not any(
        other.successor == move.successor and other.order_id > move.order_id for other in coordinated_moves(state)
    )


def has_pending_work(state: FederationState, move: DomainMove) -> bool:
    """Returns whether `coordinate` has anything to write for this move."""
    return bool(
        next_trigger(state, move)
        or (is_copying(state, move) and declarations_to_copy(state, move))
        or _must_declare_again(state, move)
        or _must_publish_again(state, move)
        or finished_writers(state, move)
    )


def finished_writers(state: FederationState, move: DomainMove) -> list[str]:
    """Returns the former ancestor controllers that have finished writing to the moved domain."""
    return [writer for writer in move.open_writers if _is_writer_finished(state, move, writer)]


def _is_writer_finished(state: FederationState, move: DomainMove, writer: str) -> bool:
    authority_table = state.authority
    domain = authority_table.find_domain_served_by(writer) or ""
    writer_reply = read_reply(state, move, domain)
    if writer_reply.HasField("ended") and has_applied(state, index_stream_ends(writer, writer_reply.ended.ends)):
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
    move.source_ends.update(list_source_ends(proposal.state, move, writers))
    for stream in list_source_streams(proposal.state, move, writers):
        name = stream_name(stream.origin, stream.lane)
        move.source_hashes[name] = proposal.state.chain_hash(stream)
    _publish(proposal, move)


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
    move.source_ends.update(list_source_ends(state, move, writers.difference(old_ancestors)))


def coordinate(proposal: Proposal, move: DomainMove) -> DomainMove | None:
    """Performs the next step of a domain move. Call this only after all nodes have been moved.

    Copies any remaining resources first. Otherwise, advances the phase or records which former ancestors have finished
    writing. Returns the updated move, or None if neither its phase nor its open writers changed.
    """
    move = reload_move(proposal.state, move)
    if _must_declare_again(proposal.state, move):
        _declare_successor(proposal, move)
        move.ClearField("copied")
        _write_move(proposal, move, move.successor)
    elif is_copying(proposal.state, move) and copy_declarations(proposal, move):
        _write_move(proposal, move, move.successor)
    elif trigger := next_trigger(proposal.state, move):
        advance(proposal, move, trigger)
        return move
    elif writers := finished_writers(proposal.state, move):
        close_writers(proposal, move, writers)
        return move
    elif _must_publish_again(proposal.state, move):
        if _has_outdated_ends(proposal.state, move):
            _record_ends(proposal, move)
        _publish(proposal, move)
    return None


def write_reply(proposal: Proposal, move: DomainMove, answer: MoveReply) -> None:
    """Writes this controller's reply to a move, and closes the proposal to further requests."""
    identity = proposal.identity
    answer.order_id = move.order_id
    proposal.write(*reply_key(identity.domain, move), answer, principal=f"controller:{identity.controller}")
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
    """Returns the ends of this controller's replicated streams, including uncommitted writes.

    If `domain` is given, only that domain's non-audit streams are included.
    """
    last_sequences: dict[StreamId, int] = {
        stream: stream_state.applied
        for stream, stream_state in proposal.state.streams.items()
        if stream.origin.controller == proposal.identity.controller and stream_state.applied
    }
    last_sequences |= {stream_id: write.sequence for stream_id, write in proposal.drafts_since(PROPOSAL_START)}
    return [
        StreamEnd(
            domain=stream.domain,
            incarnation=stream.origin.incarnation,
            lane=stream.lane,  # type: ignore[arg-type]
            last_sequence=sequence,
        )
        for stream, sequence in sorted(last_sequences.items())
        if stream.lane is not Lane.LOCAL and (not domain or (stream.domain == domain and stream.lane is not Lane.AUDIT))
    ]


def _write_move(proposal: Proposal, move: DomainMove, *domains: str) -> None:
    """Writes the move record to `domains`, without superseding records from other coordinators."""
    for domain in domains:
        if domain == proposal.identity.domain:
            continue  # The coordinator is also the new parent, and reads the source's copy.
        move.domain, key = domain, move_key(domain, move)
        own_writes = tuple(write for write in proposal.siblings(key) if write.origin.controller == move.coordinator)
        proposal.write(*key, move, principal=move.principal, context=context_after(own_writes))


def _declare_successor(proposal: Proposal, move: DomainMove) -> None:
    """Creates the domain that replaces the moved domain under its new parent."""
    authority_table = proposal.state.authority
    source, controller = (
        authority_table.records.get(move.source) or authority_table.retired[move.source],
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
    declare_child(write, declaration, ca_certificates, authority_table.get_term(move.parent), proposal.wall_ms)
