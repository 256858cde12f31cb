"""Moves a node to another domain.

A stream can write only to its own domain, so the common ancestor performs the move by writing to both domains. It
copies each of the node's concurrent values to the new domain, preserving the timestamp, request and principal. A copy's
causal context does not refer to the old domain, and its `moved_from` field identifies the original event. Both domains
get a new placement record with the next epoch.

All copies have the same authority term, so a value that lost on term or weight in the old domain could win in the new
one. To prevent this, such values are *demoted*: they are marked unconfirmed and not last-write-wins. Other values keep
their flags.

A controller that has not seen the move may keep writing to the old domain. The controller that moved the node detects
these *late writes* by log offset, because they arrived with or after its placement event. It copies each late write
with a context that reflects what the writer had seen, so the copy is concurrent with newer values. The copy is demoted,
because the new domain's master-of-record was not involved. The same commit rewrites the old domain's placement record,
so that nothing is copied twice.

The mover signs the copies, so it copies a late write only if the writer could have written in the new domain itself.
Otherwise, a zone could reconfigure a sibling's node. Other late writes are *rejected*, and reported to the operator. A
site move is the exception, because it ends its former writers' access with a cutoff.

A connection is not copied: a node that was connected to the old domain's controller is offline in the new domain until
that domain's controller observes it.

If the old domain itself has moved, only writes from before that move's cutoff are copied (`federation.writes.moves`).
"""

import hashlib
from collections.abc import Iterator
from functools import partial

from google.protobuf.message import Message

from federation.errors import NotFound, WrongState
from federation.events.aliases import supersedes
from federation.events.aspects import DECLARED, LINK_STATE, NODE_ASSIGNMENT, PLACEMENT
from federation.events.causality import CausalContext, join
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write, context_from_messages, dot_to_message
from federation.events.identifiers import Key, Lane, Origin, StreamId
from federation.events.merge import context_after
from federation.fields.join import merge_fields
from federation.fields.provenance import read_provenance
from federation.rules.authority import AuthorityTable
from federation.state.copies import is_user_declared, iter_writers
from federation.state.moves import find_completed_move, is_before_cutoff, is_copy_lost, iter_move_records
from federation.state.name_collisions import has_domain_in_scope
from federation.state.state import FederationState
from federation.writes.node_chains import LAST_EPOCH, find_placement_chains, get_next_epoch, placement_chain_id
from federation.writes.proposal import Proposal
from federation.writes.sibling_copies import list_copies
from souverix.internal.v1 import aspect_pb2, assignment_pb2, event_pb2, records_pb2
from souverix.unknown_fields import serialize_canonical
from souverix.v1 import connectivity_pb2

#: Aspects that are copied when a node moves. The placement is rewritten instead, and the local lane stays behind.
MOVED_ASPECTS = tuple(
    aspect
    for aspect in DECLARED
    if aspect.options.owner == aspect_pb2.OWNER_NODE and aspect != PLACEMENT and aspect.lane is not Lane.LOCAL
)

_IN_SYNC_MODES = (connectivity_pb2.CONNECTIVITY_MODE_LIVE, connectivity_pb2.CONNECTIVITY_MODE_DELAYED)
_CONNECTED_MODES = (
    *_IN_SYNC_MODES,
    connectivity_pb2.CONNECTIVITY_MODE_RETURNING,
    connectivity_pb2.CONNECTIVITY_MODE_REPLAYING,
)


def common_ancestor(table: AuthorityTable, first_domain: str, second_domain: str) -> str:
    """Returns the nearest domain that contains both domains. Raises `NotFound` if either path is unknown."""
    paths = []
    for domain in (first_domain, second_domain):
        path = table.get_path(domain)
        if path is None:
            raise NotFound(
                f"this controller does not know the ancestors of domain {domain}; send the request to "
                "an upstream controller",
                domain=domain,
            )
        paths.append(path)
    common_path = [
        first_ancestor
        for first_ancestor, second_ancestor in zip(*paths, strict=False)
        if first_ancestor == second_ancestor
    ]
    if not common_path:
        raise NotFound(f"domains {first_domain} and {second_domain} have no common ancestor", domain=second_domain)
    nearest: str = common_path[-1]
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
    known_until_ms: int = 0,
) -> records_pb2.Placement:
    """Moves a node between domains and returns its new placement. Must run on a common ancestor of both.

    If `assignment` is given, it is written to the new domain instead of a copy of the old assignment.
    `known_until_ms` is the time up to which the old domain's state is known, which dates the node's last contact.

    Raises:
        NotFound: If the node has no placement in `old_domain`.
        WrongState: If `old_domain` has pending events, or `new_domain` has a different node with the same ID.
    """
    old_placement = proposal.winner(Key(old_domain, subject, PLACEMENT))
    if old_placement is None:
        raise NotFound(f"{subject} not found in domain {old_domain}", subject=subject)
    if not is_fully_processed(proposal.state, old_domain):
        raise WrongState(
            f"cannot move {subject}: events in domain {old_domain} are waiting for a signing key or "
            "authority term; retry after they have been applied",
            domain=old_domain,
        )
    _require_no_id_collision(proposal, subject, old_domain, new_domain)
    domain_move = find_completed_move(proposal.state, old_domain)
    value_digests: list[bytes] = []
    for aspect in MOVED_ASPECTS:
        old_key = Key(old_domain, subject, aspect)
        siblings = tuple(
            write for write in proposal.siblings(old_key) if is_before_cutoff(proposal.state, domain_move, write)
        )
        value_digests += (
            _compute_value_digest(write)
            for write in siblings
            if not _may_copy_late(proposal.state, write, old_domain, new_domain)
        )
        if aspect == NODE_ASSIGNMENT and assignment is not None:
            proposal.write(new_domain, subject, aspect, assignment, principal=principal, unconfirmed=unconfirmed)
        elif siblings:
            # If the node was in the new domain before, the copies supersede its stale values there.
            new_key = Key(new_domain, subject, aspect)
            context = context_after(proposal.siblings(new_key))
            for sibling in siblings:
                for write, body, demoted in list_copies(proposal.state, old_key, sibling, siblings):
                    copy_write(
                        proposal,
                        old_key,
                        write,
                        new_key,
                        context,
                        demoted=demoted,
                        body=body,
                        known_until_ms=known_until_ms,
                    )
    placement = records_pb2.Placement(
        domain=new_domain,
        epoch=get_next_epoch(old_placement.body().epoch, *_iter_epochs(proposal, subject, old_domain)),
        moved_from_domain=old_domain,
        chain_id=placement_chain_id(old_domain, old_placement),
        reason=reason,
        value_digests=value_digests,
        initial_tags=get_initial_tags(old_placement.body()),
    )
    assignments = proposal.siblings(Key(new_domain, subject, NODE_ASSIGNMENT))
    placement.assignment_generation = max(
        (assignment_write.body().generation for assignment_write in assignments), default=0
    )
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


def get_initial_tags(placement: records_pb2.Placement) -> assignment_pb2.TagSet | None:
    """Returns the tags with which a node was created, if they were recorded. Every new placement must copy them."""
    return placement.initial_tags if placement.HasField("initial_tags") else None


def _iter_epochs(proposal: Proposal, subject: str, home_domain: str) -> Iterator[int]:
    """Yields the epochs of all placements of the node in `home_domain`. A forged one can exceed the current one."""
    domains = proposal.state.domains_of_subject.get(subject, ())
    for chain in find_placement_chains(proposal.state, proposal, subject, domains):
        if chain.home_domain == home_domain:
            for domain in chain.domains:
                yield PLACEMENT.require(proposal, domain, subject).epoch


def _require_no_id_collision(proposal: Proposal, subject: str, old_domain: str, new_domain: str) -> None:
    """Raises `WrongState` if the move would merge the node with a different node that has the same ID."""
    state = proposal.state
    for chain in find_placement_chains(state, proposal, subject, state.domains_of_subject.get(subject, ())):
        if chain.claims and new_domain in chain.domains and old_domain not in chain.domains:
            raise WrongState(
                f"cannot move {subject}: a different node with the same ID is or was in domain "
                f"{new_domain}; choose another domain",
                domain=new_domain,
            )


def former_placements(
    state: FederationState, controller: str, subject: str
) -> Iterator[tuple[str, Write[records_pb2.Placement]]]:
    """Yields (domain, placement) for each domain that `controller` has moved the node out of."""
    for domain in state.domains_of_subject.get(subject, ()):
        placement = state.winner(Key(domain, subject, PLACEMENT))
        if placement is not None and placement.origin.controller == controller and placement.body().domain != domain:
            yield domain, placement


def find_late_writes(state: FederationState, controller: str, subject: str) -> list[tuple[Key, Write]]:
    """Returns the uncopied writes that reached the node's former domains after `controller` moved it."""
    uncopied_writes = []
    for domain, placement in former_placements(state, controller, subject):
        move_offset = _commit_offset(state, domain, Lane.CONTROL, placement)
        new_domain = placement.body().domain
        if state.authority.get_path(new_domain) is None:
            continue  # A restore or revocation has removed the new domain.
        has_arrived = bool(state.siblings(Key(new_domain, subject, PLACEMENT)))
        for aspect in MOVED_ASPECTS:
            key = Key(domain, subject, aspect)
            for sibling in state.siblings(key):
                write_offset = _commit_offset(state, domain, aspect.lane, sibling)
                # Within the move's own commit, local writes were copied, but received events were not yet visible.
                is_local = sibling.origin.controller == controller
                is_late = write_offset > move_offset or (write_offset == move_offset and not is_local)
                is_due = is_late or (
                    has_arrived and is_copy_lost(state, domain, sibling, key._replace(domain=new_domain))
                )
                if is_due and _may_copy_late(state, sibling, domain, new_domain):
                    uncopied_writes.append((key, sibling))
    return uncopied_writes


def _may_copy_late(state: FederationState, write: Write, old_domain: str, new_domain: str) -> bool:
    """Returns whether this controller may sign a copy of a late write.

    If the write is itself a copy, its original writers count too, so that a second move does not extend their reach.
    """
    if not is_before_cutoff(state, find_completed_move(state, old_domain), write):
        return False
    return _is_site_move(state, old_domain, new_domain) or all(
        writer == state.controller or has_domain_in_scope(state, writer, new_domain)
        for writer in iter_writers(state, write)
    )


def _is_site_move(state: FederationState, old_domain: str, new_domain: str) -> bool:
    return any(
        (move.coordinator, move.source, move.successor) == (state.controller, old_domain, new_domain)
        for domain in (new_domain, old_domain)
        for move in iter_move_records(state, domain)
    )


def find_rejected_writes(state: FederationState, subject: str) -> Iterator[tuple[Key, Write]]:
    """Yields the users' late writes to a node that this controller moved on its own, and may not copy."""
    for domain, placement_write in former_placements(state, state.controller, subject):
        placement = placement_write.body()
        if _is_site_move(state, domain, placement.domain):
            continue
        move_offset = _commit_offset(state, domain, Lane.CONTROL, placement_write)
        for aspect in filter(is_user_declared, MOVED_ASPECTS):
            key = Key(domain, subject, aspect)
            # After a restore, values from before the move can arrive again.
            copied_dots = [
                copy.event().moved_from.dot for copy in state.siblings(key._replace(domain=placement.domain))
            ]
            for write in state.siblings(key):
                # Copying another late write advances the move's offset, but not its time.
                is_late = (
                    _commit_offset(state, domain, aspect.lane, write) >= move_offset
                    or get_arrival_ms(state, domain, write) > placement.time.ToMilliseconds()
                )
                if (
                    is_late
                    and dot_to_message(write.dot) not in copied_dots
                    and not _may_copy_late(state, write, domain, placement.domain)
                ):
                    yield key, write


def get_arrival_ms(state: FederationState, domain: str, write: Write) -> int:
    """Returns when a committed write in `domain` was stored in the local log, in milliseconds since the epoch."""
    index = state.streams[StreamId(domain, write.origin, write.aspect.lane)].index
    return index.commit_time_ms(write.sequence) or 0


def copy_late_writes(proposal: Proposal, subject: str) -> int:
    """Copies writes that reached a node's old domain after the move to its new domain. Returns the number copied.

    Domains with unapplied events are skipped, so the caller must retry later.
    """
    state, controller = proposal.state, proposal.identity.controller
    placements = {
        old_domain: placement_write
        for old_domain, placement_write in former_placements(state, controller, subject)
        if is_fully_processed(state, old_domain)
    }
    uncopied_writes = [
        (key, write) for key, write in find_late_writes(state, controller, subject) if key.domain in placements
    ]
    for key, write in uncopied_writes:
        new_key = key._replace(domain=placements[key.domain].body().domain)
        copy_write(proposal, key, write, new_key, translate_context(proposal, key, write, new_key), demoted=True)
    for domain in {key.domain for key, _ in uncopied_writes}:
        placement = placements[domain]
        proposal.write(domain, subject, PLACEMENT, placement.body(), principal=placement.principal)
    return len(uncopied_writes)


def find_partial_moves(state: FederationState, controller: str, subject: str) -> list[Write[records_pb2.Placement]]:
    """Returns the placements of moves by `controller` that are recorded in the new domain but not in the old one.

    This can happen after a restore, because a log recovers only the events that had reached its peers.
    """
    placements = {
        domain: write
        for domain in state.domains_of_subject.get(subject, ())
        if domain in state.authority.records and (write := state.winner(Key(domain, subject, PLACEMENT))) is not None
    }
    partial_moves = []
    for write in placements.values():
        old_domain = write.body().moved_from_domain
        if write.origin.controller == controller and old_domain in placements:
            old_placement = placements[old_domain].body()
            is_same_node = placement_chain_id(old_domain, placements[old_domain]) == write.body().chain_id
            if (
                is_same_node
                and old_placement.domain == old_domain
                and _precedes(state, old_domain, placements[old_domain], write.body())
            ):
                partial_moves.append(write)
    return partial_moves


def _precedes(
    state: FederationState, domain: str, write: Write[records_pb2.Placement], move: records_pb2.Placement
) -> bool:
    """Returns whether a node's placement in `domain` is older than `move`.

    Time decides at the last epoch. The move's own timestamp cannot be used, because copying a late write renews it.
    """
    placement = write.body()
    if not placement.epoch == move.epoch == LAST_EPOCH:
        return placement.epoch < move.epoch
    hlc = state.effective_hlc(Key(domain, write.subject, PLACEMENT), write)
    # Both halves of a move have the same time.
    return placement.time != move.time and hlc_to_ms(hlc) < move.time.ToMilliseconds()


def finish_partial_moves(proposal: Proposal, subject: str) -> None:
    """Completes the node's partial moves, and copies any later writes from the old domain.

    The move's original log offset is lost, so late writes are identified by timestamp.
    """
    for move in find_partial_moves(proposal.state, proposal.identity.controller, subject):
        placement = move.body()
        old_domain = placement.moved_from_domain
        for aspect in MOVED_ASPECTS:
            key, new_key = Key(old_domain, subject, aspect), Key(placement.domain, subject, aspect)
            for write in proposal.siblings(key):
                if write.hlc > move.hlc and _may_copy_late(proposal.state, write, old_domain, placement.domain):
                    context = translate_context(proposal, key, write, new_key)
                    copy_write(proposal, key, write, new_key, context, demoted=True)
        # Keep the original timestamp, so that a later move that has not been recovered yet still wins.
        proposal.write(old_domain, subject, PLACEMENT, placement, principal=move.principal, hlc=move.hlc)


def find_lost_arrival(state: FederationState, subject: str) -> Write[records_pb2.Placement] | None:
    """Returns the node's latest move if this controller made it, and only the old domain has recorded it.

    The node is then in neither domain. This happens if a restore loses the events for the new domain.
    """
    domains = state.domains_of_subject.get(subject, ())
    for old_domain, move in former_placements(state, state.controller, subject):
        placement = move.body()
        is_declared = state.authority.get_record(placement.domain) is not None
        home = placement.domain if is_declared else old_domain
        if home not in state.authority.records or placement.moved_from_domain != old_domain:
            continue
        for domain in domains:
            other = state.winner(Key(domain, subject, PLACEMENT))
            if other is None or domain == old_domain:
                continue
            if placement_chain_id(domain, other) != placement.chain_id:
                if domain == placement.domain:
                    break  # Another node has the ID there.
            elif not _precedes(state, domain, other, placement):
                break
        else:
            return move
    return None


def can_repeat_arrival(state: FederationState, move: Write[records_pb2.Placement]) -> bool:
    """Returns whether the new domain of a move from `find_lost_arrival` exists, and may get the node's configuration.

    If a rejected late write has replaced a moved value, the node would arrive without either of them.
    """
    placement = move.body()
    old_domain = placement.moved_from_domain
    return placement.domain in state.authority.records and (
        _is_site_move(state, old_domain, placement.domain)
        or all(
            _may_copy_again(state, value, placement)
            for aspect in (*filter(is_user_declared, MOVED_ASPECTS), NODE_ASSIGNMENT)
            for value in state.siblings(Key(old_domain, move.subject, aspect))
        )
    )


def _may_copy_again(state: FederationState, write: Write, placement: records_pb2.Placement) -> bool:
    """Returns whether a value was part of a move, or is a late write that may be copied.

    Only the digest can tell: a restore has lost the order of arrival, and the writer chooses the timestamp.
    """
    return _compute_value_digest(write) in placement.value_digests or _may_copy_late(
        state, write, placement.moved_from_domain, placement.domain
    )


def _compute_value_digest(write: Write) -> bytes:
    """Identifies a value, even after a fork repair has reappended it."""
    body = serialize_canonical(write.body())
    return hashlib.sha256(f"{write.aspect}/{write.hlc}/".encode() + body).digest()[:16]


def repeat_arrival(
    proposal: Proposal, move: Write[records_pb2.Placement], assignment: assignment_pb2.NodeAssignment | None
) -> None:
    """Writes the new domain's half of a move from `find_lost_arrival` again. See `move_node` for `assignment`.

    The lost events may still return, followed by later writes. Everything therefore keeps its original timestamp, and
    copies are demoted unless that would change the winner of a conflict.
    """
    subject, placement = move.subject, move.body()
    old_domain, new_domain = placement.moved_from_domain, placement.domain
    write = partial(proposal.write, principal=move.principal, hlc=move.hlc)
    for aspect in MOVED_ASPECTS:
        old_key, new_key = Key(old_domain, subject, aspect), Key(new_domain, subject, aspect)
        # Each lane is recovered separately, so the new domain may have this part of the move.
        if any(value.hlc > move.hlc for value in proposal.siblings(new_key)):
            continue
        if aspect == NODE_ASSIGNMENT and assignment is not None:
            write(*new_key, assignment, unconfirmed=True)
            continue
        siblings = tuple(
            value for value in proposal.siblings(old_key) if _may_copy_again(proposal.state, value, placement)
        )
        context = context_after(proposal.siblings(new_key))
        for sibling in siblings:
            for value, body, demoted in list_copies(proposal.state, old_key, sibling, siblings):
                copy_write(proposal, old_key, value, new_key, context, demoted=demoted or len(siblings) == 1, body=body)
    assignments = proposal.siblings(Key(new_domain, subject, NODE_ASSIGNMENT))
    placement.assignment_generation = max((value.body().generation for value in assignments), default=0)
    for domain in (new_domain, old_domain):
        write(domain, subject, PLACEMENT, placement, unconfirmed=move.unconfirmed)


def undo_move(proposal: Proposal, move: Write[records_pb2.Placement]) -> None:
    """Returns a node to its old domain, because a move from `find_lost_arrival` cannot be repeated.

    The node gets its old epoch. If the lost events return after all, `finish_partial_moves` completes the move.
    """
    moved = move.body()
    placement = records_pb2.Placement(
        domain=moved.moved_from_domain,
        epoch=moved.epoch - 1,
        moved_from_domain=moved.domain,
        chain_id=moved.chain_id,
        reason=f"the move to domain {moved.domain} was lost in a restore",
        initial_tags=get_initial_tags(moved),
    )
    placement.time.FromMilliseconds(proposal.wall_ms)
    principal = f"controller:{proposal.identity.controller}"
    proposal.write(placement.domain, move.subject, PLACEMENT, placement, principal=principal)


def is_fully_processed(state: FederationState, domain: str) -> bool:
    """Returns whether every received event in the domain is either applied or quarantined."""
    return not any(
        stream_state.waiting and not stream_state.quarantine_reason
        for stream, stream_state in state.streams.items()
        if stream.domain == domain
    )


def copy_write(
    proposal: Proposal,
    old_key: Key,
    write: Write,
    new_key: Key,
    context: CausalContext,
    *,
    demoted: bool,
    body: Message | None = None,
    known_until_ms: int = 0,
) -> None:
    """Copies `write` to `new_key` in another domain, with the given causal context.

    A `demoted` copy loses to other writes in the same term. If `body` is given, it replaces the value. See
    `move_node` for `known_until_ms`.
    """
    event = write.event()
    if old_key.aspect == LINK_STATE:
        body = _get_link_after_move(proposal, event.link_state, old_key.domain, new_key.domain, known_until_ms)
    report = (event.report_source, event.report_sequence, event.report_paid_until_ms)
    siblings, rank = proposal.state.siblings(old_key), proposal.state.rank
    is_merged = write in siblings and merge_fields(old_key, siblings, rank) is not None
    proposal.write(
        *new_key,
        getattr(event, old_key.aspect) if body is None else body,
        principal=write.principal,
        request_id=write.request_id,
        request_digest=write.request_digest,
        unconfirmed=demoted or write.unconfirmed,
        last_write_wins=not demoted and write.last_write_wins,
        report=report if event.report_source else None,
        # Use the capped timestamp, because the old domain's caps do not apply to the copy.
        hlc=proposal.state.timestamp_caps.effective_hlc(old_key.domain, old_key.aspect.lane, write),
        moved_from=event_pb2.MovedFrom(
            domain=old_key.domain, dot=dot_to_message(write.dot), context=[dot_to_message(dot) for dot in write.context]
        ),
        context=context,
        provenance=read_provenance(old_key, siblings if is_merged else (write,), rank),
        reason=event.reason,
    )


def _get_link_after_move(
    proposal: Proposal, link: connectivity_pb2.LinkState, old_domain: str, new_domain: str, known_until_ms: int
) -> connectivity_pb2.LinkState:
    """Returns a node's link state in its new domain, where it is offline unless this controller serves both domains.

    An upstream controller copies only the node's published report, which lacks the gauges that the zone has held back.
    """
    get_controllers = proposal.state.authority.controllers_on_path
    serving_controllers = {*get_controllers(old_domain)[:1], *get_controllers(new_domain)[:1]}
    if link.mode not in _CONNECTED_MODES or serving_controllers <= {proposal.state.controller}:
        return link
    new_link = connectivity_pb2.LinkState()
    new_link.CopyFrom(link)
    new_link.mode, new_link.previous_mode = connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS, link.mode
    if link.HasField("sync_interval"):
        new_link.mode = connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED
    new_link.reason, new_link.evidence = "moved", f"the node has not connected to {new_domain} yet"
    new_link.since.FromMilliseconds(proposal.wall_ms)
    if link.mode in _IN_SYNC_MODES and known_until_ms > link.last_seen_time.ToMilliseconds():
        new_link.last_seen_time.FromMilliseconds(min(known_until_ms, proposal.wall_ms))
        new_link.backlog_messages = 0
    return new_link


def translate_context(proposal: Proposal, old_key: Key, write: Write, new_key: Key) -> CausalContext:
    """Translates a write's causal context from the old domain to the corresponding copies in the new domain.

    One controller writes all copies, and a context that covers one of its writes also covers the earlier ones. Suppose
    that it has copied the concurrent values A and B, in this order, and `write` replaces only B. Superseding the copy
    of B would silently drop A, so both copies remain in conflict with the new one.

    Args:
        proposal: Provides the current values of `new_key`.
        old_key: The key in the old domain.
        write: The write to `old_key` that is being copied.
        new_key: The corresponding key in the new domain.
    """
    seen_copies = []
    origins_with_unseen_values = set()
    for sibling in sorted(proposal.siblings(new_key), key=lambda value: value.sequence):
        moved_from = sibling.event().moved_from
        original = sibling._replace(
            origin=Origin(moved_from.dot.controller, moved_from.dot.incarnation),
            sequence=moved_from.dot.sequence,
            context=context_from_messages(moved_from.context),
        )
        if moved_from.domain != old_key.domain or not supersedes(write.context, original):
            origins_with_unseen_values.add(sibling.origin)
        elif sibling.origin not in origins_with_unseen_values:
            seen_copies.append((sibling.context, sibling.dot))
    return join(seen_copies)


def _commit_offset(state: FederationState, domain: str, lane: Lane, write: Write) -> int:
    """Returns the offset of the commit that contains `write`, or the next offset if it is uncommitted."""
    stream_state = state.streams.get(StreamId(domain, write.origin, lane))
    offset = stream_state.index.find_offset(write.sequence) if stream_state is not None else None
    return offset if offset is not None else state.next_offset
