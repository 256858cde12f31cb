"""Makes a change that was lost to a concurrent deletion an ordinary conflict.

Whether a subject exists and what its values are have different keys. So a deletion and a concurrent change do not
replace each other: both take effect, and the change is lost without a message.

A deletion therefore names the values that its writer had seen. Every controller notes the subjects with another value
(`State.lost_changes`). The master-of-record writes on behalf of that value that the subject exists. This write has not
seen the deletion, so the two are in conflict. It ranks like the change, except for a role binding: revoked rights
come back only if somebody restores them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from federation.events.causality import Context, covers, join
from federation.events.clock import stamp_of, wall_ms_of
from federation.events.codec import STRATEGY_ASPECTS, Write
from federation.events.identifiers import Dot, Key, Origin
from federation.events.merge import Siblings
from souverix.internal.v1 import event_pb2, facts_pb2

if TYPE_CHECKING:
    from federation.state.state import State
    from federation.writes.proposal import Proposal

#: Values that are lost with their subject: all that can conflict, except the facts that say whether and where it is.
#: All values of one subject must be in one lane, because a deletion names one number per writer.
VALUES = tuple(sorted(STRATEGY_ASPECTS - {"existence", "placement"}))

#: The values that every deletion covers, also one without `Event.deletes_cover_all`. This set never changes.
_ALWAYS_COVERED = frozenset(
    {"domain_spec", "policy", "node_spec", "desired_state", "relationship", "artifact"}
)

#: Values that controllers also write by themselves, from a node's reports. Such a write is nobody's change, and must
#: not bring a deleted node back.
_ALSO_AUTOMATIC = frozenset({"lifecycle", "attestation_baseline"})


def seen_values(proposal: Proposal, domain: str, subject: str) -> Context:
    """Returns which writes of a subject's values a deletion has seen."""
    return join((write.context, write.dot) for write in _values(proposal, domain, subject))


def lost_values(aspects: Mapping[str, Siblings]) -> list[Write]:
    """Returns the values of a subject that were lost, because no deletion of the subject had seen them."""
    deletions = aspects.get("existence", ())
    if not deletions or any(write.body().exists for write in deletions):
        return []
    events = [write.event() for write in deletions]
    seen = [_deleted_by(event) for event in events]
    cover_all = all(event.deletes_cover_all for event in events)
    return [
        write
        for aspect in VALUES
        if cover_all or aspect in _ALWAYS_COVERED
        for write in aspects.get(aspect, ())
        if not (_is_automatic(write) or any(covers(context, write.dot) for context in seen))
    ]


def lost_changes_due(state: State, controller: str) -> list[tuple[str, str]]:
    """Returns (domain, subject) for each lost change that a controller must make a conflict."""
    return [
        (domain, subject)
        for domain, subject in state.lost_changes
        if state.authority.is_decided_by(controller, domain)
    ]


def show_lost_changes(proposal: Proposal) -> None:
    """Drafts that the subjects with lost changes exist, as many as fit."""
    for domain, subject in lost_changes_due(proposal.state, proposal.identity.controller):
        if proposal.full:
            return
        _show_lost_change(proposal, domain, subject)


def _show_lost_change(proposal: Proposal, domain: str, subject: str) -> None:
    existence = Key(domain, subject, "existence")
    deletions = proposal.siblings(existence)
    lost = lost_values(proposal.state.table.glance(domain, subject))
    rank = proposal.state.rank
    change = max(lost, key=lambda write: rank(existence, write))
    # The new event has the present term, which must not lift a change above the deletion of a later master.
    demoted = rank(existence, change).term < max(rank(existence, each).term for each in deletions)
    # The writer's clock may have been ahead, and the timestamp cap may still be on its way.
    effective = proposal.state.effective_stamp(existence, change)
    stamp = min(effective, stamp_of(proposal.wall_ms))
    exists = facts_pb2.Existence(
        exists=True,
        reason="it was changed at the same time",
        yields=change.aspect == "role_binding",
    )
    exists.time.FromMilliseconds(wall_ms_of(stamp))
    proposal.write(
        *existence,
        exists,
        principal=change.principal,
        unconfirmed=demoted or change.unconfirmed,
        last_write_wins=not demoted and change.last_write_wins,
        stamp=stamp,
        context=deletions[0].context,
    )


def _values(proposal: Proposal, domain: str, subject: str) -> list[Write]:
    return [w for aspect in VALUES for w in proposal.siblings(Key(domain, subject, aspect))]


def _is_automatic(write: Write) -> bool:
    return write.aspect in _ALSO_AUTOMATIC and write.principal.startswith("controller:")


def _deleted_by(deletion: event_pb2.Event) -> Context:
    return tuple(
        Dot(Origin(dot.controller, dot.incarnation), dot.sequence) for dot in deletion.deletes
    )
