"""Copies the nodes and the declarations of a moved domain to its successor.

Nodes move as `federation.writes.placement` says. Declarations are copied in the same way: each concurrent value with
its timestamp and its principal. Controllers above the source may write there before they hear of the move. So the
coordinator copies until they have confirmed its end. A late copy is concurrent with what its writer had not seen.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeVar

from google.protobuf.message import Message

from federation.events.aspects import (
    APPROVAL_REQUIREMENT,
    ARTIFACT_VERDICT,
    DECLARED,
    DOMAIN_SPEC,
    ENROLLMENT,
    EXISTENCE,
    JOB,
    LINK_STATE,
    PLACEMENT,
    POLICY_HISTORY,
    POLICY_REVISION,
    RELEASE_CLAIM,
    REVOCATION,
    ROLLOUT_MARKS,
)
from federation.events.causality import join
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.state.moves import is_before_cutoff, reply_key, stream_name
from federation.state.state import FederationState
from federation.writes.domains import strategy_of
from federation.writes.node_chains import Winners
from federation.writes.placement import carry, is_outranked, move_node, seen_in
from federation.writes.proposal import Proposal
from souverix.internal.v1 import aspect_pb2
from souverix.internal.v1.assignment_pb2 import NodeAssignment
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.v1 import connectivity_pb2, domain_pb2, graph_pb2, move_pb2

M = TypeVar("M", bound=Message)

#: What clients declare in a domain, except jobs: their progress belongs to the tree in which they run.
_DECLARATIONS: Final = [
    aspect
    for aspect in DECLARED
    if aspect.options.owner == aspect_pb2.OWNER_DOMAIN
    and aspect.options.merge == aspect_pb2.MERGE_BY_STRATEGY
    and aspect != JOB
]

#: The aspects that are copied. Revocations and enrollments say which certificates of the source may be renewed.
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
        ROLLOUT_MARKS,
        APPROVAL_REQUIREMENT,
    }
)

#: The kinds of subjects that have them.
COPIED_KINDS: Final = sorted(
    {aspect.options.write.collection or "domains" for aspect in _DECLARATIONS}
    | {"releases", "revisions", "revocations", "enrollments"}
)

#: The modes of a node that has a link.
_LINKED: Final = (
    connectivity_pb2.CONNECTIVITY_MODE_LIVE,
    connectivity_pb2.CONNECTIVITY_MODE_DELAYED,
    connectivity_pb2.CONNECTIVITY_MODE_RETURNING,
    connectivity_pb2.CONNECTIVITY_MODE_REPLAYING,
)

#: A commit takes no further node above this size, in bytes. Calls wait while it is drafted.
NODES_BYTES: Final = 128 * 1024


def nodes_left(facts: Winners, move: DomainMove, subjects: Iterable[str]) -> list[str]:
    """Returns those of some nodes that live in the source. Deleted ones count, so that their ids stay used."""
    placements = ((each, facts.winner(Key(move.source, each, PLACEMENT))) for each in subjects)
    return [
        each
        for each, write in placements
        if write and write.body().domain == move.source and is_before_cutoff(move, write)
    ]


def move_nodes(
    proposal: Proposal,
    move: DomainMove,
    subjects: Sequence[str],
    reassign: Callable[[Proposal, str, str, str], NodeAssignment | None],
) -> Sequence[str]:
    """Drafts the move of at least one node, and returns the remaining nodes. Raises `WrongState` like `move_node`.

    `reassign` takes a node, the source and the successor, and returns the `assignment` for `move_node`.
    """
    reason = f"{move.source} has moved below {move.parent}"
    for done, subject in enumerate(subjects):
        if done and proposal.size > NODES_BYTES:
            return subjects[done:]
        if nodes_left(proposal, move, [subject]):
            source, target = move.source, move.successor
            move_node(
                proposal,
                subject,
                source,
                target,
                principal=move.principal,
                reason=reason,
                assignment=reassign(proposal, subject, source, target),
            )
            _end_link(proposal, move, subject)
    return ()


def _end_link(proposal: Proposal, move: DomainMove, subject: str) -> None:
    """Drafts that a node which was linked to the source is not linked to the successor."""
    key = Key(move.successor, subject, LINK_STATE)
    link = key.read(proposal)
    if link is None or link.mode not in _LINKED:
        return
    ended = connectivity_pb2.LinkState()
    ended.CopyFrom(link)
    ended.mode, ended.previous_mode = connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS, link.mode
    if link.HasField("sync_interval"):
        ended.mode = connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED
    ended.reason, ended.evidence = "domain_moved", f"it has not connected to {move.successor} yet"
    ended.since.FromMilliseconds(proposal.wall_ms)
    if closed := proposal.winner(reply_key(move.source, move)):
        ended.last_seen_time.FromMilliseconds(min(hlc_to_ms(closed.stamp), proposal.wall_ms))
    proposal.write(*key, ended, principal=f"controller:{move.coordinator}")


def declarations_due(state: FederationState, move: DomainMove) -> list[tuple[Key, Write]]:
    """Returns the values in the source that are not copied yet, in the order of their streams."""
    own_existence = Key(move.source, f"domains/{move.source}", EXISTENCE)
    due = [
        (key, write)
        for kind in COPIED_KINDS
        for subject in state.subjects_of(move.source, kind)
        for aspect, siblings in state.table.peek(move.source, subject).items()
        if aspect in COPIED_ASPECTS and (key := Key(move.source, subject, aspect)) != own_existence
        for write in siblings
        if write.sequence > move.copied.get(_stream_of(write), 0) and is_before_cutoff(move, write)
    ]
    return sorted(due, key=lambda each: (_stream_of(each[1]), each[1].sequence))


def copy_declarations(proposal: Proposal, move: DomainMove) -> int:
    """Drafts the due copies that fit, notes them in `move.copied`, and returns their number."""
    state, count = proposal.state, 0
    for key, write in declarations_due(state, move):
        if count and proposal.full:
            break
        is_own = key.subject == f"domains/{move.source}"
        subject = f"domains/{move.successor}" if is_own else key.subject
        new_key = Key(move.successor, subject, key.aspect)
        seen = seen_in(proposal, key, write, new_key)
        if key.aspect == DOMAIN_SPEC:
            # The description with which the successor was declared stands for no value of its own.
            first = [
                (each.context, each.dot)
                for each in proposal.siblings(new_key)
                if each.origin.controller == move.coordinator and not each.context
                and not each.event().HasField("moved_from")
            ]  # fmt: skip
            seen = join([*first, *(((), dot) for dot in seen)])
        is_late = move.phase != move_pb2.MOVE_PHASE_COPYING
        demoted = is_late or is_outranked(state, key, write, state.siblings(key))
        carry(
            proposal, key, write, new_key, seen, demoted=demoted, body=renamed(write.body(), move)
        )
        move.copied[_stream_of(write)] = write.sequence
        count += 1
    return count


def renamed(value: M, move: DomainMove) -> M:
    """Returns a copy of a value as it is meant in the successor."""
    copy = type(value)()
    copy.CopyFrom(value)
    if isinstance(copy, domain_pb2.DomainSpec):
        copy.parent, copy.conflict_strategy = move.parent, strategy_of(copy)
        if copy.display_name == move.source:
            copy.display_name = move.successor
    elif isinstance(copy, graph_pb2.RelationshipSpec):
        for field in ("from_domain", "to_domain"):
            if getattr(copy, field) == move.source:
                setattr(copy, field, move.successor)
    return copy


def _stream_of(write: Write) -> str:
    return stream_name(write.origin, write.aspect.lane)
