"""A leader's background work, mirroring the controller's reconcilers.

The leader declares its configured domains, releases and claims authority, and records conflicts. `tests/scenarios` also
uses the `write_…` functions.
"""

from functools import partial
from typing import TYPE_CHECKING, Any

from controller.fleet.assignment.membership import repeat_lost_arrival
from controller.fleet.skew.builds import is_unpublished, publish_build, record_joined_build
from federation.events.aspects import CONFLICT
from federation.events.identifiers import Aspect
from federation.state.applied import AppliedCommit
from federation.state.conflicts import build_conflict_record
from federation.sync.name_claims import find_pending_withdrawals, write_withdrawals
from federation.writes import pruned_values
from federation.writes.domains import DomainDeclaration, declare_domain
from federation.writes.key_change import find_key_to_retire, needs_new_incarnation, write_key_retirement
from federation.writes.lost_changes import find_pending_lost_changes, write_deletion_conflicts
from federation.writes.node_chains import find_pending_collisions, record_collisions
from federation.writes.pending_records import (
    conflicts_to_record,
    find_pending_timestamp_caps,
    iter_pending_drop_records,
    pending_confirmations,
    write_confirmations,
)
from federation.writes.placement import (
    copy_late_writes,
    find_late_writes,
    find_lost_arrival,
    find_partial_moves,
    finish_partial_moves,
)
from federation.writes.proposal import Proposal
from federation.writes.repair import iter_preempted, reappend_masked, reappend_preempted
from federation.writes.signing_blocked import blocked_reason
from federation.writes.transfers import authority_key, find_pending_completions, find_pending_releases, release_key
from souverix.v1 import authority_pb2, domain_pb2
from tests.simulation.theft.record import MOVED_NODE

if TYPE_CHECKING:
    from tests.simulation.fleet import Controller
    from tests.simulation.replica import Replica


def perform(replica: Replica, applied: AppliedCommit | None) -> None:
    """Runs pending background work. `applied` is the last commit's change, or None after an election."""
    state = replica.state
    if applied is None or applied.authority_changed:
        _declare(replica)
    if (
        applied is None
        or applied.authority_changed
        # A moving site cannot write. The real reconciler retries until the move is cancelled.
        or any(key.aspect in ("authority_release", "domain_move") for key in applied.keys)
    ):
        me = replica.controller.name
        if find_pending_releases(state, me) or find_pending_completions(state, me):
            replica.submit(write_transfers, _ignore)
    publish_own_build(replica)
    if find_pending_timestamp_caps(state, replica.controller.domain):
        replica.submit(lambda proposal: write_caps(proposal, _latest_ms(replica)), _ignore)
    if state.reappend_queue.masked_writes:
        replica.submit(reappend_masked, _ignore)
    if any(iter_preempted(state, replica.identity.origin)):
        replica.submit(reappend_preempted, _ignore)
    if any(iter_pending_drop_records(state, replica.controller.domain)):
        replica.submit(write_drops, _ignore)
    for key in pruned_values.iter_candidate_keys(state):
        if pruned_values.is_due(state, replica.identity, key):
            replica.submit(partial(pruned_values.write_due, key=key), _ignore)
    if state.conflicts.unrecorded and conflicts_to_record(state, replica.controller.name):
        replica.submit(write_conflicts, _ignore)
    if find_pending_lost_changes(state, replica.controller.name):
        replica.submit(write_deletion_conflicts, _ignore)
    if any(pending_confirmations(state, replica.controller.name)):
        replica.submit(write_confirmations, _ignore)
    if find_pending_withdrawals(state, replica.controller.domain):
        replica.submit(write_withdrawals, _ignore)
    if find_pending_collisions(state, "nodes/twin"):
        replica.submit(partial(record_collisions, subject="nodes/twin"), _ignore)
    if find_partial_moves(state, state.controller, "nodes/twin"):
        replica.submit(partial(finish_partial_moves, subject="nodes/twin"), _ignore)
    elif find_lost_arrival(state, "nodes/twin"):
        replica.submit(partial(repeat_lost_arrival, subject="nodes/twin"), _ignore)
    if _find_key_to_retire(replica):
        replica.later(0, _retire_key, replica)
    if find_late_writes(state, state.controller, MOVED_NODE):
        replica.submit(_copy_late_writes, _ignore)
    replica.controller.fleet.reconcile(replica, applied)


def publish_own_build(replica: Replica) -> None:
    """Publishes the controller's build, unless it is up to date."""
    controller = replica.controller
    if controller.build is not None and is_unpublished(replica.state, controller.domain, controller.build):
        replica.submit(lambda proposal: publish_build(proposal, controller.build), _ignore)


def _find_key_to_retire(replica: Replica) -> str:
    if len(replica.controller.signers) == 1:
        return ""
    state, identity = replica.state, replica.identity
    key_id = replica.controller.signer_for(state).key_id
    if blocked_reason(state, identity.origin, identity.domain, key_id):
        return ""
    return find_key_to_retire(state, identity, key_id)


def _retire_key(replica: Replica) -> None:
    def write(proposal: Proposal) -> None:
        if key_id := _find_key_to_retire(replica):
            replica.world.trace(f"{replica.name} retires key {key_id}")
            write_key_retirement(proposal, key_id)

    if not (replica.is_leader and _find_key_to_retire(replica)):
        return
    if needs_new_incarnation(replica.state, replica.identity):
        replica.forgot(replica.identity.incarnation)
    else:
        replica.submit(write, _ignore)


def _copy_late_writes(proposal: Proposal) -> None:
    if copy_late_writes(proposal, MOVED_NODE):
        proposal.close()


def check_clocks(replica: Replica) -> None:
    """Caps the future timestamps that are currently detectable."""
    if replica.is_leader and find_pending_timestamp_caps(replica.state, replica.controller.domain, _latest_ms(replica)):
        replica.submit(lambda proposal: write_caps(proposal, _latest_ms(replica)), _ignore)


def _latest_ms(replica: Replica) -> int | None:
    """Returns the latest time among this controller and its connected peers, or None if no peer is connected."""
    peer_clocks_ms = [at for end in replica.endpoints if (at := end.peer_clock_ms()) is not None]
    return max(replica.controller.wall_ms(), *peer_clocks_ms) if peer_clocks_ms else None


def _ignore(value: Any, error: Exception | None) -> None:
    """Ignores the outcome, because failed work is retried after the next change."""


def _can_register_children(replica: Replica, domain: str) -> bool:
    record = replica.state.authority.records.get(domain)
    return record is not None and record.master_of_record == replica.controller.name and not record.awaits_controller


def _declare(replica: Replica) -> None:
    get_record = replica.state.authority.get_record
    for child in replica.controller.fleet.controllers:
        parent = child.parent_domain if child.joins_at_start else ""
        if parent and get_record(child.domain) is None and _can_register_children(replica, parent):
            replica.later(
                replica.world.between(0, 300),
                replica.submit,
                lambda proposal, child=child: _declare_child(replica, child, proposal),
                _ignore,
            )


def _declare_child(replica: Replica, child: Controller, proposal: Proposal) -> None:
    is_known = replica.state.authority.get_record(child.domain) is not None
    if not is_known and _can_register_children(replica, child.parent_domain):
        write_declaration(proposal, child)


def write_declaration(proposal: Proposal, child: Controller) -> None:
    """Declares a child's domain and grants its first key."""
    table, principal = proposal.state.authority, f"controller:{proposal.identity.controller}"

    def write(domain: str, subject: str, aspect: Aspect, body: Any, /) -> None:
        proposal.write(domain, subject, aspect, body, principal=principal)

    declare_domain(
        write,
        DomainDeclaration(
            domain=child.domain,
            spec=domain_pb2.DomainSpec(parent=child.parent_domain, conflict_strategy=child.first_strategy),
            master_of_record=child.first_master,
            level=authority_pb2.AUTHORITY_LEVEL_LOCAL,
            controller=child.name,
            public_key=child.signers[0].public_key,
            autonomy=child.autonomy,
        ),
        table.get_term(child.parent_domain),
        proposal.wall_ms,
    )
    if child.build is not None:
        record_joined_build(proposal, child.domain, child.build, principal=principal)


def write_transfers(proposal: Proposal) -> None:
    """Releases and claims authority."""
    state, me = proposal.state, proposal.identity.controller
    for release in find_pending_releases(state, me):
        proposal.write(*release_key(release.domain), release, principal=f"controller:{me}")
    for record in find_pending_completions(state, me):
        proposal.write(*authority_key(record.domain), record, principal=f"controller:{me}")


def write_caps(proposal: Proposal, latest_ms: int | None) -> None:
    """Caps timestamps of clocks that were ahead; `latest_ms` as in `find_pending_timestamp_caps`."""
    me = proposal.identity
    for key, record in find_pending_timestamp_caps(proposal.state, me.domain, latest_ms):
        proposal.write(*key, record, principal=f"controller:{me.controller}")


def write_drops(proposal: Proposal) -> None:
    """Records which dropped events have not been recovered."""
    me = proposal.identity
    for key, record in iter_pending_drop_records(proposal.state, me.domain):
        proposal.write(*key, record, principal=f"controller:{me.controller}")


def write_conflicts(proposal: Proposal) -> None:
    """Records conflicts."""
    state, me = proposal.state, proposal.identity.controller
    for due in conflicts_to_record(state, me):
        stands = state.conflicts.open_keys.get(due.key) == due.conflict_id
        proposal.write(
            due.key.domain,
            f"conflicts/{due.conflict_id}",
            CONFLICT,
            build_conflict_record(due, state.rank, resolved=not stands),
            principal=f"controller:{me}",
        )
