"""Moves a domain below another parent (docs/decisions/0125).

A domain never changes its parent, because terms and certificates contain its path. So the *coordinator*, a controller
above both parents, creates a *successor* of the *source*. The controller of the source becomes that of the successor.

Each step follows from committed facts. So any replica of any controller continues where another one stopped.

The former parents may write in the source until they hear of its retirement. They are *open writers* until each has
stated where its streams end. The coordinator copies nothing beyond, so they have no power over the successor.
"""

from __future__ import annotations

import enum
from collections.abc import Collection
from functools import partial
from typing import Final

from federation.errors import WrongState
from federation.events.aspects import DOMAIN_SPEC
from federation.events.identifiers import Lane, StreamId, controller_id_for_domain
from federation.events.merge import context_after
from federation.rules.keys import index_stream_ends
from federation.state.moves import (
    has_applied,
    known_moves,
    move_key,
    read_reply,
    reply_key,
    stream_name,
)
from federation.state.names import domains_with_collision
from federation.state.retirement import find_retirement
from federation.state.state import FederationState
from federation.writes.domains import DomainDeclaration, declare_child, retire_domain
from federation.writes.move_copies import copy_declarations, declarations_due, renamed
from federation.writes.placement import common_ancestor, is_settled
from federation.writes.proposal import Mark, Proposal
from souverix.internal.v1.facts_pb2 import StreamEnd
from souverix.internal.v1.moves_pb2 import DomainMove, MoveReply, SourceClosed, WriterEnded
from souverix.state_machine import Transition, Transitions
from souverix.v1 import authority_pb2, domain_pb2, move_pb2


class Phase(enum.IntEnum):
    """How far a move has come. The numbers are those of the protocol."""

    ORDERED = move_pb2.MOVE_PHASE_ORDERED
    OFFERED = move_pb2.MOVE_PHASE_OFFERED
    COPYING = move_pb2.MOVE_PHASE_COPYING
    COPIED = move_pb2.MOVE_PHASE_COPIED
    DONE = move_pb2.MOVE_PHASE_DONE
    CANCELLED = move_pb2.MOVE_PHASE_CANCELLED


class Trigger(enum.Enum):
    """What the coordinator has seen."""

    PARENT_OFFERS = "the new parent has answered"
    SOURCE_CLOSED = "the source has stopped writing, and all its events are here"
    ALL_COPIED = "all nodes and declarations are copied"
    SUCCESSOR_SERVES = "the successor's controller has all copies"
    CANCEL = "an operator gives the move up"


_P, _T = Phase, Trigger

#: All transitions. The missing ones say that there is no way back once the successor exists.
TRANSITIONS: Final[Transitions[Phase, Trigger]] = {
    (_P.ORDERED, _T.PARENT_OFFERS): Transition(_P.OFFERED, "the offer is passed on to the source"),
    (_P.OFFERED, _T.SOURCE_CLOSED): Transition(_P.COPYING, "the successor is declared"),
    (_P.COPYING, _T.ALL_COPIED): Transition(_P.COPIED, "the source may give up its log"),
    (_P.COPIED, _T.SUCCESSOR_SERVES): Transition(_P.DONE, "the source is retired"),
    (_P.ORDERED, _T.CANCEL): Transition(_P.CANCELLED, "nothing has changed yet"),
    (_P.OFFERED, _T.CANCEL): Transition(_P.CANCELLED, "the source writes again"),
}

#: The phases in which a move can take another step.
OPEN_PHASES: Final = frozenset(phase for phase, _ in TRANSITIONS)

#: The phases in which the successor exists. What reaches the source in time is copied, also after the end.
COPYING_PHASES: Final = frozenset({_P.COPYING, _P.COPIED, _P.DONE})

#: Most streams whose ends one step records. A writer has a few for each incarnation; a hostile one could make up so
#: many that the move no longer fits into an event.
MAX_ENDED_STREAMS: Final = 256

#: The mark of an empty proposal.
START: Final = Mark(0, 0, 0, 0, closed=False)


def led_moves(state: FederationState) -> list[DomainMove]:
    """Returns the moves that this controller coordinates."""
    return [move for move in known_moves(state) if move.coordinator == state.controller]


def current(state: FederationState, move: DomainMove) -> DomainMove:
    """Returns a move as it is committed now."""
    same = (
        m
        for m in known_moves(state)
        if (m.coordinator, m.order_id) == (move.coordinator, move.order_id)
    )
    return next(same, move)


def is_free(state: FederationState, successor: str) -> bool:
    """Tells whether the ids of a successor and its controller were never used, as far as known here."""
    return not (
        state.authority.path_of(successor)
        or domains_with_collision(state, f"domains/{successor}")
        or state.keys.domains_of(controller_id_for_domain(successor))
    )


def order(proposal: Proposal, move: DomainMove) -> None:
    """Completes and drafts a new move. Raises `NotFound` if one of its domains is not known here."""
    table = proposal.state.authority
    move.ancestor = common_ancestor(table, table.records[move.source].parent, move.parent)
    move.coordinator, move.phase = proposal.identity.controller, move_pb2.MOVE_PHASE_ORDERED
    # Only the own ids count: a controller below could write the highest one.
    earlier = [each.order_id for each in led_moves(proposal.state)]
    move.order_id = max(proposal.wall_ms, max(earlier, default=0) + 1)
    move.start_time.FromMilliseconds(proposal.wall_ms)
    _record(proposal, move, move.source, move.parent)


def trigger_due(state: FederationState, move: DomainMove) -> Trigger | None:
    """Returns what lets the coordinator take the next step of a move, or None. No node may be left to move."""
    match move.phase:
        case _P.ORDERED if read_reply(state, move, move.parent).HasField("offer"):
            return _T.PARENT_OFFERS
        case _P.OFFERED if has_source(state, move) and can_declare(state, move):
            return _T.SOURCE_CLOSED
        case _P.COPYING if not declarations_due(state, move):
            return _T.ALL_COPIED
        case _P.COPIED if read_reply(state, move, move.successor).HasField("serves"):
            return _T.SUCCESSOR_SERVES
    return None


def has_source(state: FederationState, move: DomainMove) -> bool:
    """Tells whether the source has stopped writing, and all that it wrote is in effect here."""
    reply = read_reply(state, move, move.source)
    return (
        reply.HasField("closed")
        and has_applied(
            state,
            index_stream_ends(state.authority.controllers_above(move.source)[0], reply.closed.ends),
        )
        and is_settled(state, move.source)
    )


def can_declare(state: FederationState, move: DomainMove) -> bool:
    """Tells whether the successor's ids are still free, and neither the source nor the new parent is retired."""
    records = state.authority.records
    return is_free(state, move.successor) and move.source in records and move.parent in records


def advance(proposal: Proposal, move: DomainMove, trigger: Trigger) -> None:
    """Drafts a step of the coordinator, and changes `move`. Raises `WrongState` if the table has no such transition."""
    transition = TRANSITIONS.get((Phase(move.phase), trigger))
    if transition is None:
        raise WrongState(
            f"the move of {move.source} is {Phase(move.phase).name}; it can be cancelled only until {move.successor} "
            "exists",
            domain=move.source,
        )
    state, others = proposal.state, [move.successor]
    match trigger:
        case _T.PARENT_OFFERS:
            move.offer.CopyFrom(read_reply(state, move, move.parent).offer)
            others = []
        case _T.SOURCE_CLOSED:
            _declare_successor(proposal, move)
        case _T.ALL_COPIED:
            move.ends.extend(_own_ends(proposal, move.successor))
        case _T.SUCCESSOR_SERVES:
            _list_writers(proposal, move)
        case _T.CANCEL:
            others = [move.parent]
    move.phase = transition.to  # type: ignore[assignment]
    _record(proposal, move, move.source, *others)
    if trigger is _T.SUCCESSOR_SERVES:
        _retire_source(proposal, move)


def is_due(state: FederationState, move: DomainMove) -> bool:
    """Tells whether `coordinate` would draft something."""
    return bool(
        trigger_due(state, move)
        or (Phase(move.phase) in COPYING_PHASES and declarations_due(state, move))
        or ended_writers(state, move)
    )


def ended_writers(state: FederationState, move: DomainMove) -> list[str]:
    """Returns the open writers of which nothing more is to come."""
    return [each for each in move.open_writers if _has_ended(state, move, each)]


def _has_ended(state: FederationState, move: DomainMove, writer: str) -> bool:
    table = state.authority
    domain = table.domain_served_by(writer) or ""
    answer = read_reply(state, move, domain)
    if answer.HasField("ended") and has_applied(
        state, index_stream_ends(writer, answer.ended.ends)
    ):
        return True
    # If it was retired further down, a controller between may still hold events of it.
    retirement = find_retirement(state, domain)
    return (
        retirement is not None
        and table.controllers_above(retirement.domain)[1:2] == (move.coordinator,)
        and is_settled(state, move.source)
    )


def end_writers(proposal: Proposal, move: DomainMove, writers: Collection[str]) -> None:
    """Drafts that nothing more is copied of some open writers than what is in effect here, and changes `move`."""
    move.open_writers[:] = [each for each in move.open_writers if each not in writers]
    _note_ends(proposal.state, move, writers)
    _record(proposal, move, move.source, move.successor)


def _list_writers(proposal: Proposal, move: DomainMove) -> None:
    state = proposal.state
    above, lasting = (
        state.authority.controllers_above(d)[1:] for d in (move.source, move.successor)
    )
    move.end_time.FromMilliseconds(proposal.wall_ms)
    move.open_writers[:] = [each for each in above if each not in lasting]
    move.lasting_writers[:] = [each for each in above if each in lasting]
    writers = {stream.origin.controller for stream in state.streams if stream.domain == move.source}
    _note_ends(state, move, writers.difference(above))


def _note_ends(state: FederationState, move: DomainMove, writers: Collection[str]) -> None:
    streams = [
        s
        for s in state.streams
        if s.domain == move.source and s.origin.controller in writers and s.lane is not Lane.AUDIT
    ]
    for stream in sorted(streams)[-MAX_ENDED_STREAMS:]:
        move.source_ends[stream_name(stream.origin, stream.lane)] = state.streams[stream].applied


def coordinate(proposal: Proposal, move: DomainMove) -> DomainMove | None:
    """Drafts what the coordinator has to do once no node is left to move: copies of declarations, or else the next
    step, or else the end of open writers.

    Returns the move after a step or an end, or None.
    """
    move = current(proposal.state, move)
    if Phase(move.phase) in COPYING_PHASES and copy_declarations(proposal, move):
        _record(proposal, move, move.successor)
    elif trigger := trigger_due(proposal.state, move):
        advance(proposal, move, trigger)
        return move
    elif writers := ended_writers(proposal.state, move):
        end_writers(proposal, move, writers)
        return move
    return None


def reply(proposal: Proposal, move: DomainMove, answer: MoveReply) -> None:
    """Drafts this controller's answer to a move. Nothing follows in its commit."""
    me = proposal.identity
    answer.order_id = move.order_id
    proposal.write(*reply_key(me.domain, move), answer, principal=f"controller:{me.controller}")
    proposal.close()


def close(proposal: Proposal, move: DomainMove, public_key: bytes) -> None:
    """Drafts the last event of the source's controller."""
    closed = SourceClosed(public_key=public_key, ends=_own_ends(proposal))
    reply(proposal, move, MoveReply(closed=closed))


def owes_end(state: FederationState, move: DomainMove, domain: str) -> bool:
    """Tells whether this controller, which serves `domain`, is an open writer that must state its end now."""
    return (
        state.controller in move.open_writers
        and move.source in state.authority.retired
        and not read_reply(state, move, domain).HasField("ended")
    )


def state_end(proposal: Proposal, move: DomainMove) -> None:
    """Drafts where the streams of an open writer end. It takes no writes for a domain that it knows as retired."""
    if owes_end(proposal.state, move, proposal.identity.domain):
        ends = _own_ends(proposal, move.source)
        reply(proposal, move, MoveReply(ended=WriterEnded(ends=ends)))


def _own_ends(proposal: Proposal, domain: str = "") -> list[StreamEnd]:
    """Returns where the streams of this controller end, with its drafts: all, or those with a domain's facts."""
    last: dict[StreamId, int] = {
        stream: held.applied
        for stream, held in proposal.state.streams.items()
        if stream.origin.controller == proposal.identity.controller and held.applied
    }
    last |= {s: write.sequence for s, write in proposal.drafts_since(START)}
    return [
        StreamEnd(
            domain=stream.domain,
            incarnation=stream.origin.incarnation,
            lane=stream.lane,  # type: ignore[arg-type]
            last_sequence=sequence,
        )
        for stream, sequence in sorted(last.items())
        if not domain or (stream.domain == domain and stream.lane is not Lane.AUDIT)
    ]


def _record(proposal: Proposal, move: DomainMove, *domains: str) -> None:
    """Drafts a move in some of its domains. What another coordinator has written under the same key stays."""
    for domain in domains:
        if domain == proposal.identity.domain:
            continue  # The coordinator is the new parent itself, and reads the move in the source.
        move.domain, key = domain, move_key(domain, move)
        own = tuple(w for w in proposal.siblings(key) if w.origin.controller == move.coordinator)
        proposal.write(*key, move, principal=move.principal, context=context_after(own))


def _declare_successor(proposal: Proposal, move: DomainMove) -> None:
    table = proposal.state.authority
    source, controller = table.records[move.source], controller_id_for_domain(move.successor)
    master = source.master_of_record
    if master == source.controller:
        master = controller
    elif master not in table.controllers_above(move.parent):
        master = move.offer.controller
    spec = DOMAIN_SPEC.read(proposal.state, move.source, f"domains/{move.source}")
    declaration = DomainDeclaration(
        domain=move.successor,
        spec=renamed(spec or domain_pb2.DomainSpec(), move),
        master_of_record=master,
        level=source.level,
        controller=controller,
        public_key=read_reply(proposal.state, move, move.source).closed.public_key,
        autonomy=source.autonomy,
        sync=source.sync,
        reason=f"succeeds {move.source}",
    )
    write = partial(proposal.write, principal=move.principal)
    authorities = move.offer.certificates[:1]
    declare_child(write, declaration, authorities, table.term_of(move.parent), proposal.wall_ms)


def _retire_source(proposal: Proposal, move: DomainMove) -> None:
    retirement = authority_pb2.Retirement(
        domain=move.source,
        reason=move.reason or f"moved below {move.parent}",
        principal=move.principal,
        successor=move.successor,
    )
    retirement.time.FromMilliseconds(proposal.wall_ms)
    retire_domain(partial(proposal.write, principal=move.principal), proposal.state, retirement)
