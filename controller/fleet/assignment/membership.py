"""Assigns revisions to nodes that are created, retagged or moved.

The node gets the stable revision of every staged policy that starts or stops selecting it. This needs no slot and
ignores pauses. All pins change in one write, so a partial spec is never delivered. The controller that creates or moves
a node writes them in the same commit. After a retag, only the controller that manages the node's rollouts writes them.

The exception is a running node that a retag adds to a policy. That node is serving, so it starts without a revision,
and the rollout updates it in a step like any other late node: in wave order, within the budget, and counting a failure.
A running node that a retag takes out of a policy gets its new pins at once, but changes in a step (`queueing.py`).
"""

from collections.abc import Iterable, Sequence
from copy import deepcopy
from typing import Any

from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.queueing import queue_retagged_components
from controller.fleet.assignment.record import (
    EXCLUSION_PREFIX,
    LAST_GENERATION,
    ON_TRACK,
    Assignment,
    drop_steps,
    has_revoked_writer,
    is_revision_known,
    iter_writers,
    owner_domain,
    update_earlier_writers,
    write_assignment,
)
from controller.fleet.assignment.rules import choose_first_revision, id_or_empty
from controller.fleet.assignment.states import UNAVAILABLE
from controller.fleet.desired.effective import PolicyAtRevision
from controller.fleet.domain_rules import path_to
from controller.fleet.revisions.history import histories_on_path
from controller.fleet.state_view import StateView, committed_state
from federation.errors import WrongState
from federation.events.identifiers import Identity
from federation.state.recovery import Action, RecoveryStatus
from federation.writes.placement import can_repeat_arrival, find_lost_arrival, move_node, repeat_arrival, undo_move
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.internal.v1.assignment_pb2 import TagSet


def assign_new_node(proposal: Proposal, domain: str, subject: str, principal: str, *, unconfirmed: bool) -> None:
    """Drafts the pins of a node that the proposal creates, if it needs any.

    Args:
        proposal: The commit that contains the node's placement and spec.
        domain: The node's domain.
        subject: The node, as "nodes/{id}".
        principal: The principal to record as the author of the assignment.
        unconfirmed: Whether the write is made under autonomy, without the master-of-record.
    """
    # Check the committed histories, which are cached. A policy that becomes staged in this commit has nothing to pin
    # yet.
    if any(history.is_staged for history in histories_on_path(proposal.state, domain)):
        node = Assignments(proposal, domain).read_node(subject)
        pin_stable(node, node.assignments.staged)
        if node.record.pins:
            write_assignment(proposal, domain, subject, node.record, principal, unconfirmed=unconfirmed)


def reassign_if_retagged(node: AssignedNode) -> bool:
    """Stores a retagged node's current tags and the pins for them in its record. Returns whether it changed."""
    if not node.has_tags_to_record:
        return False
    revisions = {policy: _list_relevant_revisions(node, policy) for policy in node.assignments.staged}

    def list_selecting(policy: str) -> list[str]:
        return [revision for revision in revisions[policy] if node.is_selected_by(policy, revision)]

    old_selection, old_state = {policy: list_selecting(policy) for policy in revisions}, node.effective
    for step in node.record.steps:
        if step.state in UNAVAILABLE and not step.HasField("start_tags"):
            step.start_tags.CopyFrom(TagSet(values=sorted(node.recorded_tags)))
    node.record_current_tags()
    changed_policies = [policy for policy in revisions if list_selecting(policy) != old_selection[policy]]
    is_running = bool(node.report.actual.ByteSize())
    if not (is_running and _pin_running_revisions(node, changed_policies)):
        pin_stable(node, changed_policies)
        for policy in _find_additions(old_state.policies, node.effective.policies) if is_running else ():
            if policy in changed_policies:
                node.unpin(policy)
    queue_retagged_components(node, old_state, changed_policies)
    return True


def pin_stable(node: AssignedNode, policies: Iterable[str]) -> None:
    """Pins the stable revision of each policy in the node's record, or the revision that is undoing it."""
    for policy in policies:
        node.pin(policy, id_or_empty(choose_first_revision(node.assignments.histories[policy])))


def move_assigned_node(
    proposal: Proposal, subject: str, old_domain: str, new_domain: str, **options: Any
) -> records_pb2.Placement:
    """Drafts a node's move from `old_domain` to `new_domain`, together with its new pins.

    See `move_node` for `options`, the return value and the exceptions. Also raises `WrongState` if a pinned revision
    could be either genuine or forged. The node's new controller would wait for a forged one forever, and replacing a
    genuine one would roll the node back.
    """
    old_node = Assignments(proposal, old_domain).read_node(subject)
    for policy in _find_unverified_pins(old_node, new_domain):
        if not _has_all_revisions(proposal, policy):
            raise WrongState(
                f"cannot move {subject}: it is assigned revision {old_node.record.pins[policy]} of {policy}, which "
                "this controller has not received",
                subject=subject,
                next_step="retry once the controllers are in sync; if one of them was stolen, revoke it first",
            )
    assignment = _get_assignment_after_move(proposal, subject, old_domain, new_domain)
    return move_node(proposal, subject, old_domain, new_domain, assignment=assignment, **options)


def repeat_lost_arrival(proposal: Proposal, subject: str) -> None:
    """Drafts the lost half of a node's move, together with its new pins, if `find_lost_arrival` finds one.

    If the new domain or a moved value was lost too, the move is undone instead.
    """
    if (move := find_lost_arrival(proposal.state, subject)) is not None:
        placement = move.body()
        if can_repeat_arrival(proposal.state, move):
            assignment = _get_assignment_after_move(proposal, subject, placement.moved_from_domain, placement.domain)
            repeat_arrival(proposal, move, assignment)
        else:
            undo_move(proposal, move)
        proposal.close()


def get_assignment_after_reparenting(
    state_view: StateView, subject: str, source: str, successor: str
) -> Assignment | None:
    """Returns a node's assignment after its domain is moved to a new parent, or None if the assignment is unchanged.

    Args:
        state_view: The state to read.
        subject: The node, as "nodes/{id}".
        source: The node's current domain.
        successor: The domain that replaces `source` under the new parent.
    """
    return _get_assignment_after_move(state_view, subject, source, successor, is_successor=True)


def _get_assignment_after_move(
    state_view: StateView, subject: str, old_domain: str, new_domain: str, *, is_successor: bool = False
) -> Assignment | None:
    """Returns a node's assignment after it moves to `new_domain`, or None if the assignment is unchanged."""
    old_node = Assignments(state_view, old_domain).read_node(subject)
    node = Assignments(state_view, new_domain).read_node(subject)
    earlier_generation = node.record.generation
    stored_record = deepcopy(old_node.record)
    reassign_if_retagged(old_node)
    # The node's records have not been copied to the new domain yet.
    node.current_declaration = old_node.current_declaration._replace(domain=new_domain)
    node.recorded_tags = old_node.recorded_tags
    # The new domain may never learn of a revocation in the old one.
    if has_revoked_writer(state_view, old_domain, subject, stored_record):
        _replace_unknown_pins(old_node, list(old_node.record.pins))
    else:
        # A site moves only after it has synced, so a revision that is still unknown then is not on its way.
        unverified = _find_unverified_pins(old_node, new_domain)
        invented = [policy for policy in unverified if is_successor or _has_all_revisions(state_view, policy)]
        _replace_unknown_pins(old_node, invented)
    record = node.record = deepcopy(old_node.record)
    record.required_revisions.clear()
    update_earlier_writers(state_view, old_domain, subject, record)
    common_domains = set(path_to(state_view, old_domain)) & set(path_to(state_view, new_domain))
    if is_successor:
        _rename_policies(record, old_domain, new_domain)
        common_domains |= {old_domain, new_domain}
    for policy in [name for name in record.pins if owner_domain(name) not in common_domains]:
        del record.pins[policy]
    drop_steps(record, lambda step: not step.command_id and owner_domain(step.source) not in common_domains)
    added_policies = [policy for policy in node.assignments.staged if owner_domain(policy) not in common_domains]
    pin_stable(node, added_policies)
    for policy, history in old_node.assignments.histories.items():
        if policy in node.assignments.histories and any(
            old_node.is_selected_by(policy, revision.id) for revision in history.revisions
        ):
            record.required_revisions[policy] = id_or_empty(history.latest)
    node.update_revision_times()
    if record == stored_record and not earlier_generation:
        return None
    record.generation = min(max(record.generation, earlier_generation) + 1, LAST_GENERATION)
    return record


def _find_unverified_pins(node: AssignedNode, new_domain: str) -> list[str]:
    """Returns the policies that stay, and whose awaited revision a controller that the node leaves may have invented.

    The controllers of `new_domain` never learn of that controller's revocation, which would end the wait.
    """
    state_view, record = node.state_view, node.record
    writers = {writer for writer, _ in iter_writers(state_view, node.domain, node.subject, record)}
    staying_controllers = committed_state(state_view).authority.controllers_on_path(new_domain)
    if writers.issubset(staying_controllers) or has_revoked_writer(state_view, node.domain, node.subject, record):
        return []
    pins = {policy: pin.removeprefix(EXCLUSION_PREFIX) for policy, pin in record.pins.items()}
    return [
        policy
        for policy, pin in sorted(pins.items())
        if owner_domain(policy) in path_to(state_view, new_domain)
        and node.assignments.is_awaiting_replication(policy, pin, record.revision_times_ms.get(pin))
    ]


def _has_all_revisions(state_view: StateView, policy: str) -> bool:
    """Returns whether this controller has every genuine revision of `policy` that a downstream node can have.

    Revisions from this controller's domain and its ancestors reach the node's domain only through this controller. It
    therefore has all the genuine ones, unless it has been restored or rebuilt.
    """
    state = committed_state(state_view)
    own_domain = state.authority.find_domain_served_by(state.controller)
    if own_domain is None or owner_domain(policy) not in path_to(state_view, own_domain):
        return False
    identity = Identity(state.controller, own_domain, state.get_own_incarnation())
    return not RecoveryStatus(state, identity).forbids(Action.ASSUME_COMPLETE_LOG)


def _replace_unknown_pins(node: AssignedNode, policies: Iterable[str]) -> None:
    """Pins the stable revision of each of `policies` whose pinned revision this controller does not have."""
    for policy in policies:
        pin = node.record.pins[policy]
        if not is_revision_known(node.state_view, policy, pin.removeprefix(EXCLUSION_PREFIX)):
            del node.record.pins[policy]
            if policy in node.assignments.staged:
                pin_stable(node, [policy])


def _rename_policies(record: Assignment, source: str, successor: str) -> None:
    """Updates pins and steps to refer to the policies' copies in the successor domain. Revision IDs do not change."""
    old_prefix, new_prefix = f"domains/{source}/policies/", f"domains/{successor}/policies/"
    pins = {policy.replace(old_prefix, new_prefix): revision for policy, revision in record.pins.items()}
    record.pins.clear()
    record.pins.update(pins)
    for name, policy in list(record.queued_components.items()):
        record.queued_components[name] = policy.replace(old_prefix, new_prefix)
    for step in record.steps:
        step.source = step.source.replace(old_prefix, new_prefix)


def _find_additions(old_policies: Sequence[PolicyAtRevision], new_policies: Sequence[PolicyAtRevision]) -> list[str]:
    """Returns the names of the policies that start to apply to a node, unless they replace one that stops applying.

    A replacement must be pinned at once. Otherwise, the node would first restart with the values that the old policy
    had hidden, such as a default password.
    """
    old_names, new_names = ({policy.name for policy in policies} for policies in (old_policies, new_policies))
    released_components = {
        name for policy in old_policies if policy.name not in new_names for name in policy.spec.components
    }
    return [
        policy.name
        for policy in new_policies
        if policy.name not in old_names and released_components.isdisjoint(policy.spec.components)
    ]


def _pin_running_revisions(node: AssignedNode, policies: Sequence[str]) -> bool:
    """Tries to pin revisions of `policies` that the node already runs. If it returns False, the caller must pin others.

    A node therefore keeps its software if it returns to a policy that it has left only on record. That happens when
    two controllers manage its rollouts during a partition, and one of them acts on a retag that loses later.
    """
    last_revisions = {
        step.source: step.revision
        for step in node.record.steps
        if step.source in policies
        and step.state in ON_TRACK
        and node.assignments.revision(step.source, step.revision)
        and node.is_selected_by(step.source, step.revision)
    }
    for revisions in (last_revisions, {}):
        pin_stable(node, policies)
        for policy, revision in revisions.items():
            node.pin(policy, revision)
        names = {
            name for policy in node.effective.policies if policy.name in policies for name in policy.spec.components
        }
        expected_states = node.expected_components(node.rendered, names)
        if expected_states and all(map(node.is_running, expected_states)):
            return True
    return False


def _list_relevant_revisions(node: AssignedNode, policy: str) -> list[str]:
    """Returns the revisions of a policy that a node is at, and the stable revision.

    The target revision is included if it does not select the node, which can then be at it without having a pin.
    """
    history = node.assignments.histories[policy]
    candidates = (node.pinned_revision(policy), id_or_empty(history.target))
    return [
        *(revision for revision in candidates if node.is_at_revision(policy, revision)),
        id_or_empty(history.stable),
    ]
