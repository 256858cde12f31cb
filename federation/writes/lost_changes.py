"""Makes a change that was lost to a concurrent deletion an ordinary conflict (see `federation.state.deletions`).

The master-of-record writes on behalf of the lost value that the subject exists. This write has not seen the deletion,
so the two are in conflict. It ranks like the change, except for a role binding: revoked rights come back only if
somebody restores them.
"""

from __future__ import annotations

from federation.events.aspects import EXISTENCE
from federation.events.clock import hlc_to_ms, ms_to_hlc
from federation.events.identifiers import Key
from federation.state.deletions import find_lost_values
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1 import aspect_pb2, facts_pb2


def lost_changes_due(state: FederationState, controller: str) -> list[tuple[str, str]]:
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
    existence = Key(domain, subject, EXISTENCE)
    deletions = proposal.siblings(existence)
    lost = find_lost_values(proposal.state.table.peek(domain, subject))
    rank = proposal.state.rank
    change = max(lost, key=lambda write: rank(existence, write))
    # The new event has the present term, which must not lift a change above the deletion of a later master.
    demoted = rank(existence, change).term < max(rank(existence, each).term for each in deletions)
    # The writer's clock may have been ahead, and the timestamp cap may still be on its way.
    effective = proposal.state.effective_stamp(existence, change)
    stamp = min(effective, ms_to_hlc(proposal.wall_ms))
    exists = facts_pb2.Existence(
        exists=True,
        reason="it was changed at the same time",
        yields=change.aspect.options.deletion == aspect_pb2.DELETION_WINS,
    )
    exists.time.FromMilliseconds(hlc_to_ms(stamp))
    proposal.write(
        *existence,
        exists,
        principal=change.principal,
        unconfirmed=demoted or change.unconfirmed,
        last_write_wins=not demoted and change.last_write_wins,
        stamp=stamp,
        context=deletions[0].context,
    )
