"""Copies a moved domain's nodes and declarations (policies and other domain resources) to its successor.

Nodes are moved as described in `federation.writes.placement`. Declarations are copied in the same way: every concurrent
value keeps its timestamp and principal. Upstream controllers may write to the source before they learn of the move, so
the coordinator keeps copying until they confirm that they have stopped. A late copy is concurrent with any values that
its writer had not seen.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from google.protobuf.message import Message

from federation.events.aspects import (
    ARTIFACT_VERDICT,
    DECLARED,
    DOMAIN_SPEC,
    ENROLLMENT,
    EXISTENCE,
    JOB,
    PLACEMENT,
    POLICY_HISTORY,
    POLICY_REVISION,
    RELEASE_CLAIM,
    REVOCATION,
    ROLLOUT_DECISION_LOG,
    SECRETS_ADDED,
    SITE_CLEARANCE,
)
from federation.events.causality import join
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.state.moves import is_before_cutoff, is_copy_lost, may_have_lost_events, reply_key, stream_name
from federation.state.state import FederationState
from federation.writes.domains import effective_conflict_strategy
from federation.writes.node_chains import ValueReader, get_next_epoch
from federation.writes.placement import copy_write, find_late_writes, get_initial_tags, move_node, translate_context
from federation.writes.proposal import Proposal
from federation.writes.sibling_copies import list_copies
from souverix.internal.v1 import aspect_pb2
from souverix.internal.v1.assignment_pb2 import NodeAssignment
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.internal.v1.records_pb2 import Placement
from souverix.v1 import domain_pb2, graph_pb2, move_pb2

#: The domain resources that clients declare. Jobs are excluded, because their progress is tied to the old tree.
_DECLARATIONS: Final = [
    aspect
    for aspect in DECLARED
    if aspect.options.owner == aspect_pb2.OWNER_DOMAIN
    and aspect.options.merge == aspect_pb2.MERGE_BY_STRATEGY
    and aspect != JOB
]

#: The aspects to copy. Revocations and enrollments determine which of the source's certificates may be renewed.
COPIED_ASPECTS: Final = frozenset(
    {
        *_DECLARATIONS,
        EXISTENCE,
        ARTIFACT_VERDICT,
        RELEASE_CLAIM,
        REVOCATION,
        ENROLLMENT,
        POLICY_HISTORY,
        POLICY_REVISION,
        ROLLOUT_DECISION_LOG,
        SECRETS_ADDED,
        SITE_CLEARANCE,
    }
)

#: The subject collections that contain the copied aspects.
COPIED_KINDS: Final = sorted(
    {aspect.options.write.collection or "domains" for aspect in _DECLARATIONS}
    | {"releases", "revisions", "revocations", "enrollments", "secrets"}
)


#: Commit size after which no more nodes are added, because other requests wait while a commit is being built.
MAX_NODE_BATCH_BYTES: Final = 128 * 1024


def find_nodes_to_move(
    state: FederationState, reader: ValueReader, move: DomainMove, subjects: Iterable[str]
) -> list[str]:
    """Returns the nodes that must move to the successor or, if the move is cancelled, return to the source.

    Placements are read through `reader`. Deleted nodes are included to keep their IDs reserved.
    """
    return [subject for subject in subjects if _must_move(state, reader, move, subject)]


def find_incomplete_nodes(state: FederationState, subjects: Iterable[str]) -> list[str]:
    """Returns the moved nodes that a move must wait for, because a copy such as their pinned key may have been lost."""
    if not may_have_lost_events(state):
        return []
    return [subject for subject in subjects if find_late_writes(state, state.controller, subject)]


def _must_move(state: FederationState, reader: ValueReader, move: DomainMove, subject: str) -> bool:
    write = reader.winner(Key(move.source, subject, PLACEMENT))
    if write is None:
        return False
    domain = write.body().domain
    if move.phase == move_pb2.MOVE_PHASE_CANCELLED:
        # Another coordinator may have retried the move with the same successor ID.
        return domain == move.successor and write.origin.controller == move.coordinator
    is_arrival_lost = domain == move.successor and not reader.winner(Key(domain, subject, PLACEMENT))
    return (domain == move.source or is_arrival_lost) and is_before_cutoff(state, move, write)


def _return_node(proposal: Proposal, move: DomainMove, subject: str) -> None:
    """Places a node in the source again, which still has all its values."""
    key = Key(move.source, subject, PLACEMENT)
    departure = key.require(proposal)
    placement = Placement(
        domain=move.source,
        epoch=get_next_epoch(departure.epoch),
        chain_id=departure.chain_id,
        reason=f"the move of {move.source} was cancelled",
        initial_tags=get_initial_tags(departure),
    )
    placement.time.FromMilliseconds(proposal.wall_ms)
    proposal.write(*key, placement, principal=move.principal)


def move_nodes(
    proposal: Proposal,
    move: DomainMove,
    subjects: Sequence[str],
    reassign: Callable[[Proposal, str, str, str], NodeAssignment | None],
) -> Sequence[str]:
    """Moves as many nodes as fit in the commit, but at least one, and returns the remaining nodes.

    `reassign` is called with the proposal, node, source and successor, and returns the `assignment` for `move_node`.
    Raises `WrongState` in the same cases as `move_node`.
    """
    reason = f"domain {move.source} moved under {move.parent}"
    source_reply = proposal.winner(reply_key(move.source, move))
    known_until_ms = hlc_to_ms(source_reply.hlc) if source_reply else 0
    for index, subject in enumerate(subjects):
        if index and proposal.size > MAX_NODE_BATCH_BYTES:
            return subjects[index:]
        if not _must_move(proposal.state, proposal, move, subject):
            continue
        source, target = move.source, move.successor
        arrival = PLACEMENT.read(proposal, target, subject)
        if move.phase == move_pb2.MOVE_PHASE_CANCELLED:
            _return_node(proposal, move, subject)
        elif arrival is not None and arrival.moved_from_domain == source:
            # Only the departure was lost. Copying the node again would overwrite the successor's later writes.
            proposal.write(source, subject, PLACEMENT, arrival, principal=move.principal)
        else:
            move_node(
                proposal,
                subject,
                source,
                target,
                principal=move.principal,
                reason=reason,
                assignment=reassign(proposal, subject, source, target),
                known_until_ms=known_until_ms,
            )
    return ()


def declarations_to_copy(state: FederationState, move: DomainMove) -> list[tuple[Key, Write]]:
    """Returns the source domain's policies and other resources that have not been copied yet, in stream order."""
    source_existence = Key(move.source, f"domains/{move.source}", EXISTENCE)
    uncopied_writes = [
        (key, write)
        for kind in COPIED_KINDS
        for subject in state.iter_subjects(move.source, kind)
        for aspect, siblings in state.table.peek(move.source, subject).items()
        if aspect in COPIED_ASPECTS and (key := Key(move.source, subject, aspect)) != source_existence
        for write in siblings
        if is_before_cutoff(state, move, write)
        and (
            write.sequence > move.copied.get(_stream_key(write), 0)
            or is_copy_lost(state, move.source, write, _get_successor_key(move, key))
        )
    ]
    return sorted(uncopied_writes, key=lambda entry: (_stream_key(entry[1]), entry[1].sequence))


def copy_declarations(proposal: Proposal, move: DomainMove) -> int:
    """Copies as many of the source domain's resources as fit in the proposal, and returns the number copied.

    Progress is recorded in `move.copied`.
    """
    state, count = proposal.state, 0
    for key, write in declarations_to_copy(state, move):
        if count and proposal.is_full:
            break
        new_key = _get_successor_key(move, key)
        context = translate_context(proposal, key, write, new_key)
        if key.aspect == DOMAIN_SPEC:
            # The successor's initial spec is only a placeholder, so every copy supersedes it.
            initial_specs = [
                (sibling.context, sibling.dot)
                for sibling in proposal.siblings(new_key)
                if sibling.origin.controller == move.coordinator and not sibling.context
                and not sibling.event().HasField("moved_from")
            ]  # fmt: skip
            context = join([*initial_specs, *(((), dot) for dot in context)])
        is_late = move.phase != move_pb2.MOVE_PHASE_COPYING
        siblings = tuple(sibling for sibling in state.siblings(key) if is_before_cutoff(state, move, sibling))
        for value, body, is_demoted in list_copies(state, key, write, siblings):
            rewritten = rewrite_for_successor(value.body() if body is None else body, move)
            copy_write(proposal, key, value, new_key, context, demoted=is_late or is_demoted, body=rewritten)
        move.copied[_stream_key(write)] = max(write.sequence, move.copied[_stream_key(write)])
        count += 1
    return count


def rewrite_for_successor[M: Message](value: M, move: DomainMove) -> M:
    """Returns a copy of `value` in which the old domain and parent are replaced by the new domain and parent."""
    copy = type(value)()
    copy.CopyFrom(value)
    if isinstance(copy, domain_pb2.DomainSpec):
        copy.parent, copy.conflict_strategy = move.parent, effective_conflict_strategy(copy)
        if copy.display_name == move.source:
            copy.display_name = move.successor
    elif isinstance(copy, graph_pb2.RelationshipSpec):
        for field in ("from_domain", "to_domain"):
            if getattr(copy, field) == move.source:
                setattr(copy, field, move.successor)
    return copy


def _get_successor_key(move: DomainMove, key: Key) -> Key:
    is_domain_record = key.subject == f"domains/{move.source}"
    subject = f"domains/{move.successor}" if is_domain_record else key.subject
    return Key(move.successor, subject, key.aspect)


def _stream_key(write: Write) -> str:
    return stream_name(write.origin, write.aspect.lane)
