"""Assigns revisions to nodes that are created, retagged or moved.

The node gets the stable revision of every staged policy that starts or stops selecting it. This needs no slot, ignores
pauses, and is part of the same commit as the change to the node, so a partial spec is never delivered.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.record import Assignment, drop_steps, owner_of, write_assignment
from controller.fleet.assignment.rules import id_of
from controller.fleet.domain_rules import path_to
from controller.fleet.facts import Facts, exists
from controller.fleet.revisions.history import histories_along
from federation.writes.placement import move_node
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2


@contextmanager
def reassigning(
    proposal: Proposal, domain: str, subject: str, principal: str, unconfirmed: bool = False
) -> Iterator[None]:
    """Wraps the drafts that create a node or change its tags or named policy, and drafts the resulting pins."""
    # Committed histories are cached, and a policy that becomes staged in this commit has nothing to pin yet.
    if not any(each.is_staged for each in histories_along(proposal.state, domain)):
        yield
        return
    assignments = Assignments(proposal, domain)
    old, is_new = assignments.of(subject), not exists(proposal, domain, subject)
    selection = {policy: _selection(old, policy, old) for policy in assignments.staged}
    yield
    node = assignments.of(subject)
    drafted = deepcopy(node.record)

    def needs_stable(policy: str) -> bool:
        if node.pinned(policy) != old.pinned(policy):  # A late write has brought its own pin.
            return _is_unapproved(node, policy)
        return is_new or _selection(node, policy, old) != selection[policy]

    changed = list(filter(needs_stable, assignments.staged))
    left = set() if is_new else _declared_components(old, changed)
    pin_stable(node, changed)
    _add_pending(node, left | _declared_components(node, changed))
    if node.record != drafted and exists(proposal, domain, subject):
        write_assignment(proposal, domain, subject, node.record, principal, unconfirmed=unconfirmed)


def pin_stable(node: AssignedNode, policies: Iterable[str]) -> None:
    """Pins the stable revision of each policy in the node's record."""
    for policy in policies:
        node.pin(policy, id_of(node.assignments.histories[policy].stable))


def move_assigned_node(
    proposal: Proposal, subject: str, old_domain: str, new_domain: str, **options: Any
) -> facts_pb2.Placement:
    """Drafts a node's move with its new pins. See `move_node` for the options, the result and the errors."""
    assignment = _assignment_after_move(proposal, subject, old_domain, new_domain)
    return move_node(proposal, subject, old_domain, new_domain, assignment=assignment, **options)


def assignment_after_reparenting(
    facts: Facts, subject: str, source: str, successor: str
) -> Assignment | None:
    """Returns a node's assignment in the successor of its domain, or None if the assignment does not change."""
    return _assignment_after_move(facts, subject, source, successor, is_successor=True)


def _assignment_after_move(
    facts: Facts, subject: str, old_domain: str, new_domain: str, *, is_successor: bool = False
) -> Assignment | None:
    old = Assignments(facts, old_domain).of(subject)
    node = Assignments(facts, new_domain).of(subject)
    # The node's facts have not been copied to the new domain yet.
    node.declaration = old.declaration._replace(domain=new_domain)
    earlier_generation = node.record.generation
    record = node.record = deepcopy(old.record)
    kept = set(path_to(facts, old_domain)) & set(path_to(facts, new_domain))
    if is_successor:
        _rename_policies(record, old_domain, new_domain)
        kept |= {old_domain, new_domain}
    for policy in [each for each in record.pins if owner_of(each) not in kept]:
        del record.pins[policy]
    drop_steps(record, lambda step: not step.command_id and owner_of(step.source) not in kept)
    left = [policy for policy in old.assignments.staged if owner_of(policy) not in kept]
    joined = [policy for policy in node.assignments.staged if owner_of(policy) not in kept]
    # The new domain may require an approval that the old one did not.
    joined += [policy for policy in record.pins if _is_unapproved(node, policy)]
    pin_stable(node, joined)
    _add_pending(node, _declared_components(old, left) | _declared_components(node, joined))
    record.required_revisions.clear()
    for policy, history in old.assignments.histories.items():
        if policy in node.assignments.histories and any(
            old.is_selected_by(policy, each.id) for each in history.revisions
        ):
            record.required_revisions[policy] = id_of(history.latest)
    if record == old.record and not earlier_generation:
        return None
    record.generation = max(record.generation, earlier_generation) + 1
    return record


def _rename_policies(record: Assignment, source: str, successor: str) -> None:
    """Points pins and steps to the successor's copies of the source's policies, which keep their revision IDs."""
    old, new = f"domains/{source}/policies/", f"domains/{successor}/policies/"
    pins = {policy.replace(old, new): revision for policy, revision in record.pins.items()}
    record.pins.clear()
    record.pins.update(pins)
    for step in record.steps:
        step.source = step.source.replace(old, new)


def _is_unapproved(node: AssignedNode, policy: str) -> bool:
    revision = node.assignments.revision(policy, node.record.pins.get(policy, ""))
    return revision is not None and not revision.is_approved


def _selection(node: AssignedNode, policy: str, old: AssignedNode) -> list[bool]:
    """Returns whether a node is selected by the stable revision, and by each revision that it held as `old`.

    A node holds a target that does not select it without a pin.
    """
    history = node.assignments.histories[policy]
    held = [each for each in (old.pinned(policy), id_of(history.target)) if old.holds(policy, each)]
    return [node.is_selected_by(policy, each) for each in (*held, id_of(history.stable))]


def _declared_components(node: AssignedNode, policies: Iterable[str]) -> set[str]:
    """Returns the components that the pinned revisions of some policies declare for the node."""
    return {
        name
        for policy in policies
        if (revision := node.assignments.revision(policy, node.pinned(policy)))
        and node.is_selected_by(policy, revision.id)
        for name in revision.spec.components
    }


def _add_pending(node: AssignedNode, components: set[str]) -> None:
    pending = node.record.pending_components
    pending[:] = sorted(components.union(pending))
