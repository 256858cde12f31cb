"""Turns an update that was lost to a concurrent deletion into a conflict (see `federation.state.deletions`).

On behalf of the lost update, the master-of-record writes an event stating that the subject exists. The event's causal
context excludes the deletion, so the two conflict. The event has the same precedence as the update, except for role
bindings, where the deletion always wins: revoked permissions must be restored explicitly.
"""

from federation.events.aspects import EXISTENCE
from federation.events.clock import hlc_to_ms, ms_to_hlc
from federation.events.identifiers import Key
from federation.state.deletions import find_lost_values
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1 import aspect_pb2, records_pb2


def find_pending_lost_changes(state: FederationState, controller: str) -> list[tuple[str, str]]:
    """Returns the resources that were concurrently updated and deleted, and whose conflict `controller` must record."""
    return [
        (domain, subject)
        for domain, subject in state.lost_changes
        if state.authority.is_master_of_record(controller, domain)
    ]


def write_deletion_conflicts(proposal: Proposal) -> None:
    """Creates a conflict for each update that was concurrent with a deletion, until the proposal is full."""
    for domain, subject in find_pending_lost_changes(proposal.state, proposal.identity.controller):
        if proposal.is_full:
            return
        _write_deletion_conflict(proposal, domain, subject)


def _write_deletion_conflict(proposal: Proposal, domain: str, subject: str) -> None:
    """Writes an existence record on behalf of the lost update, so that it conflicts with the deletion."""
    existence_key = Key(domain, subject, EXISTENCE)
    deletions = proposal.siblings(existence_key)
    lost_writes = find_lost_values(proposal.state.table.peek(domain, subject))
    rank = proposal.state.rank
    change = max(lost_writes, key=lambda write: rank(existence_key, write))
    # The new event gets the current term. Demote it if the deletion came from a later term than the update.
    demoted = rank(existence_key, change).term < max(rank(existence_key, deletion).term for deletion in deletions)
    # The writer's clock may have been ahead, and the timestamp cap may not have arrived yet.
    effective_hlc = proposal.state.effective_hlc(existence_key, change)
    timestamp = min(effective_hlc, ms_to_hlc(proposal.wall_ms))
    record = records_pb2.Existence(
        exists=True,
        reason="updated concurrently with its deletion",
        yields=change.aspect.options.deletion == aspect_pb2.DELETION_WINS,
    )
    record.time.FromMilliseconds(hlc_to_ms(timestamp))
    proposal.write(
        *existence_key,
        record,
        principal=change.principal,
        unconfirmed=demoted or change.unconfirmed,
        last_write_wins=not demoted and change.last_write_wins,
        hlc=timestamp,
        context=deletions[0].context,
    )
