"""Moves a node to another domain.

A stream cannot write to another domain. So the common ancestor writes to both domains. For each concurrent value of the
node, it writes one event into its own stream of the new domain. The event keeps the timestamp, the request and the
principal. Its context has none of the old domain's event numbers, and `moved_from` names the original event. Both
domains get the new placement with the next epoch.

All events written to the new domain have the same term. Values that ranked lower in the old domain because of their
term or weight are therefore demoted, so that they do not win in the new domain either: they are marked unconfirmed, and
not as last-write-wins. The others keep their marks.

Late writes: a controller that has not seen the move may continue to write under the old key. The controller that moved
the node finds such writes by their offset. Events that its log received at or after its own placement event were not
moved. It copies a late write to the new domain with a context of what the writer had seen. So the write is concurrent
with the other values there. In the same commit it writes the old domain's placement again, so that nothing is copied
twice. The new domain's master-of-record was not involved, so the copy is demoted.

Out of the former domain of a moved site, only those writes are copied that came in time (`federation.writes.moves`).
"""

from __future__ import annotations

from collections.abc import Iterator

from google.protobuf.message import Message

from federation.errors import NotFound, WrongState
from federation.events.aspects import DECLARED, NODE_ASSIGNMENT, PLACEMENT
from federation.events.causality import CausalContext, join
from federation.events.codec import Write, dot_to_message
from federation.events.identifiers import Key, Lane, StreamId
from federation.events.merge import Siblings, context_after
from federation.rules.authority import AuthorityTable
from federation.state.moves import find_completed_move, is_before_cutoff
from federation.state.state import FederationState
from federation.writes.node_chains import chain_id_of, chains_of
from federation.writes.proposal import Proposal
from souverix.internal.v1 import aspect_pb2, assignment_pb2, event_pb2, facts_pb2

#: Aspects that move with the node. Its placement is written anew.
CARRIED_ASPECTS = tuple(
    aspect
    for aspect in DECLARED
    if aspect.options.owner == aspect_pb2.OWNER_NODE and aspect != PLACEMENT
)


def common_ancestor(table: AuthorityTable, one: str, other: str) -> str:
    """Returns the nearest domain that contains both. Raises `NotFound` if the path of one is unknown."""
    paths = []
    for domain in (one, other):
        path = table.path_of(domain)
        if path is None:
            raise NotFound(
                f"the path from the root to domain {domain} is not known here; ask the controller of a domain above",
                domain=domain,
            )
        paths.append(path)
    shared = [a for a, b in zip(*paths, strict=False) if a == b]
    if not shared:
        raise NotFound(f"domains {one} and {other} have no common ancestor", domain=other)
    nearest: str = shared[-1]
    return nearest


def move_node(
    proposal: Proposal,
    subject: str,
    old_domain: str,
    new_domain: str,
    *,
    principal: str,
    request_id: str = "",
    request_digest: bytes = b"",
    unconfirmed: bool = False,
    reason: str = "",
    assignment: assignment_pb2.NodeAssignment | None = None,
) -> facts_pb2.Placement:
    """Drafts a move at the common ancestor and returns the new placement. Raises `NotFound` if the node has none in the
    old domain, and `WrongState` while events of that domain wait to take effect here, or if the new domain has another
    node with its id. `assignment`, if given, is written in the new domain instead of a copy of the old assignment.
    """
    present = proposal.winner(Key(old_domain, subject, PLACEMENT))
    if present is None:
        raise NotFound(f"no placement of {subject} in {old_domain} is known here", subject=subject)
    if not is_settled(proposal.state, old_domain):
        raise WrongState(
            f"events of domain {old_domain} wait here for a key or a term; the node can be moved once they are in "
            "effect",
            domain=old_domain,
        )
    _require_no_other(proposal, subject, old_domain, new_domain)
    site_move = find_completed_move(proposal.state, old_domain)
    for aspect in CARRIED_ASPECTS:
        old_key = Key(old_domain, subject, aspect)
        siblings = tuple(w for w in proposal.siblings(old_key) if is_before_cutoff(site_move, w))
        if aspect == NODE_ASSIGNMENT and assignment is not None:
            proposal.write(
                new_domain,
                subject,
                aspect,
                assignment,
                principal=principal,
                unconfirmed=unconfirmed,
            )
        elif siblings:
            # Values in the new domain from an earlier stay of the node are outdated. The moved values replace them.
            new_key = Key(new_domain, subject, aspect)
            seen = context_after(proposal.siblings(new_key))
            for sibling in siblings:
                demoted = is_outranked(proposal.state, old_key, sibling, siblings)
                carry(proposal, old_key, sibling, new_key, seen, demoted=demoted)
    placement = facts_pb2.Placement(
        domain=new_domain,
        epoch=present.body().epoch + 1,
        moved_from_domain=old_domain,
        chain_id=chain_id_of(old_domain, present),
        reason=reason,
    )
    assignments = proposal.siblings(Key(new_domain, subject, NODE_ASSIGNMENT))
    placement.assignment_generation = max((e.body().generation for e in assignments), default=0)
    placement.time.FromMilliseconds(proposal.wall_ms)
    for domain in (new_domain, old_domain):
        proposal.write(
            domain,
            subject,
            PLACEMENT,
            placement,
            principal=principal,
            request_id=request_id,
            request_digest=request_digest,
            unconfirmed=unconfirmed,
        )
    return placement


def _require_no_other(proposal: Proposal, subject: str, old_domain: str, new_domain: str) -> None:
    """Raises `WrongState` if another node with this id has lived in the new domain: the two would become one."""
    state = proposal.state
    for chain in chains_of(state, proposal, subject, state.domains_of_subject.get(subject, ())):
        if chain.claims and new_domain in chain.domains and old_domain not in chain.domains:
            raise WrongState(
                f"another node with the id of {subject} lives in domain {new_domain}, or has lived there; choose "
                "another domain",
                domain=new_domain,
            )


def moved_away(
    state: FederationState, controller: str, subject: str
) -> Iterator[tuple[str, Write[facts_pb2.Placement]]]:
    """Returns the domains out of which this controller moved the node, each with the placement that says so."""
    for domain in state.domains_of_subject.get(subject, ()):
        placement = state.winner(Key(domain, subject, PLACEMENT))
        if (
            placement is not None
            and placement.origin.controller == controller
            and placement.body().domain != domain
        ):
            yield domain, placement


def late_writes(state: FederationState, controller: str, subject: str) -> list[tuple[Key, Write]]:
    """Returns writes to domains out of which this controller moved the node, if they are not copied yet."""
    found = []
    for domain, placement in moved_away(state, controller, subject):
        moved_at = _offset(state, domain, Lane.CONTROL, placement)
        for aspect in CARRIED_ASPECTS:
            key = Key(domain, subject, aspect)
            for sibling in state.siblings(key):
                taken_at = _offset(state, domain, aspect.lane, sibling)
                # In the commit of the move, the mover's own writes were moved. Events received from others were not
                # seen yet.
                own = sibling.origin.controller == controller
                is_late = taken_at > moved_at or (taken_at == moved_at and not own)
                if is_late and is_before_cutoff(find_completed_move(state, domain), sibling):
                    found.append((key, sibling))
    return found


def carry_late_writes(proposal: Proposal, subject: str) -> int:
    """Drafts copies of a node's late writes in its new domain and returns their number.

    Skips domains with events that wait to take effect here. The caller must try again later.
    """
    state, controller = proposal.state, proposal.identity.controller
    closing = {d: w for d, w in moved_away(state, controller, subject) if is_settled(state, d)}
    late = [
        (key, write)
        for key, write in late_writes(state, controller, subject)
        if key.domain in closing
    ]
    for key, write in late:
        new_key = key._replace(domain=closing[key.domain].body().domain)
        carry(proposal, key, write, new_key, seen_in(proposal, key, write, new_key), demoted=True)
    for domain in {key.domain for key, _ in late}:
        placement = closing[domain]
        proposal.write(domain, subject, PLACEMENT, placement.body(), principal=placement.principal)
    return len(late)


def half_moves(
    state: FederationState, controller: str, subject: str
) -> list[Write[facts_pb2.Placement]]:
    """Returns the placements by which this controller moved a node out of a domain that still claims it.

    A restored log gets its lost events back from the domains that had received them. The old one may not have.
    """
    placements = {
        domain: write
        for domain in state.domains_of_subject.get(subject, ())
        if domain in state.authority.records
        and (write := state.winner(Key(domain, subject, PLACEMENT))) is not None
    }
    found = []
    for write in placements.values():
        left = write.body().moved_from_domain
        if write.origin.controller == controller and left in placements:
            claim = placements[left].body()
            is_same_node = chain_id_of(left, placements[left]) == write.body().chain_id
            if is_same_node and claim.domain == left and claim.epoch < write.body().epoch:
                found.append(write)
    return found


def finish_moves(proposal: Proposal, subject: str) -> None:
    """Drafts the lost half of each of the `half_moves`, and copies what was written in the old domain since.

    The offset of the move is lost too, so timestamps tell which writes are late.
    """
    for move in half_moves(proposal.state, proposal.identity.controller, subject):
        placement = move.body()
        left = placement.moved_from_domain
        for aspect in CARRIED_ASPECTS:
            key, new_key = Key(left, subject, aspect), Key(placement.domain, subject, aspect)
            for write in proposal.siblings(key):
                if write.stamp > move.stamp:
                    seen = seen_in(proposal, key, write, new_key)
                    carry(proposal, key, write, new_key, seen, demoted=True)
        # With its first timestamp, it yields to a later move that is still to come back.
        proposal.write(
            left, subject, PLACEMENT, placement, principal=move.principal, stamp=move.stamp
        )


def is_settled(state: FederationState, domain: str) -> bool:
    """Tells whether all received events of a domain are in effect or quarantined."""
    return not any(
        stream_state.waiting and not stream_state.quarantine_reason
        for stream, stream_state in state.streams.items()
        if stream.domain == domain
    )


def is_outranked(state: FederationState, key: Key, write: Write, siblings: Siblings) -> bool:
    """Tells whether one of a write's concurrent values has a higher term or weight."""
    best = max(state.rank(key, sibling) for sibling in siblings)
    term, weight, _ = state.rank(key, write)
    return (term, weight) != (best.term, best.weight)


def carry(
    proposal: Proposal,
    old_key: Key,
    write: Write,
    new_key: Key,
    seen: CausalContext,
    *,
    demoted: bool,
    body: Message | None = None,
) -> None:
    """Drafts the copy of a write under a key of another domain. `body` replaces its value."""
    event = write.event()
    report = (event.report_source, event.report_sequence, event.report_paid_until_ms)
    proposal.write(
        *new_key,
        getattr(event, old_key.aspect) if body is None else body,
        principal=write.principal,
        request_id=write.request_id,
        request_digest=write.request_digest,
        unconfirmed=demoted or write.unconfirmed,
        last_write_wins=not demoted and write.last_write_wins,
        report=report if event.report_source else None,
        # A timestamp cap applies only to streams of the old domain. So use the capped timestamp here.
        stamp=proposal.state.timestamp_caps.effective_stamp(
            old_key.domain, old_key.aspect.lane, write
        ),
        moved_from=event_pb2.MovedFrom(
            domain=old_key.domain,
            dot=dot_to_message(write.dot),
            context=[dot_to_message(d) for d in write.context],
        ),
        context=seen,
    )


def seen_in(proposal: Proposal, old_key: Key, write: Write, new_key: Key) -> CausalContext:
    """Returns what the writer of a late write had seen of the new key.

    These are the events that were copied from events it had seen under the old key.
    """
    seen = []
    for sibling in proposal.siblings(new_key):
        origin = sibling.event().moved_from
        if origin.domain != old_key.domain:
            continue
        for known in write.context:
            carried = (origin.dot.controller, origin.dot.incarnation)
            if known.origin == carried and origin.dot.sequence <= known.sequence:
                seen.append((sibling.context, sibling.dot))
    return join(seen) if seen else ()


def _offset(state: FederationState, domain: str, lane: Lane, write: Write) -> int:
    """Returns the offset in this log of the commit that holds a write."""
    stream_state = state.streams.get(StreamId(domain, write.origin, lane))
    offset = stream_state.index.offset_of(write.sequence) if stream_state is not None else None
    return offset if offset is not None else state.next_offset
