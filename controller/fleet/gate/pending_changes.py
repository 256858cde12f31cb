"""Lists the changes that have not started on a node, with the reasons why they wait."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.differences import find_differing_components, find_failed_components
from controller.fleet.assignment.record import Step, find_step
from controller.fleet.assignment.rules import choose_rollback, id_or_empty
from controller.fleet.commands.messages import get_command_subject
from controller.fleet.commands.unfinished import find_postponed_command, iter_unfinished_commands
from controller.fleet.gate.case import Wait, format_rollout_command
from controller.fleet.gate.changes import (
    Change,
    ChangeKind,
    Stage,
    describe_command,
    iter_spec_changes,
    propose_job_step,
    propose_step,
)
from controller.fleet.gate.rules import Gate
from controller.fleet.rollouts.jobs import read_job
from controller.fleet.state_view import timestamp
from souverix.v1 import command_pb2, drift_pb2

#: By the name of each policy or job that has yet to start on a node, why it is not the node's turn, or None if it is.
Turns = Mapping[str, Wait | None]


class PendingChange(NamedTuple):
    """A change that a node has yet to make."""

    change: Change
    #: Why the controller does not offer the change.
    waits: list[Wait]


def list_declared_changes(node: AssignedNode, gate: Gate, turns: Turns) -> list[PendingChange]:
    """Returns the changes that would give a node its declared state."""
    changes = list(_iter_spec_changes(node, gate))
    for policy, history in node.assignments.histories.items():
        for revision in _list_awaited_revisions(node, policy):
            change = propose_step(node, policy, revision)
            waits = gate.find_waits(node, change)
            # No other reason matters for a revision that nobody wants yet, or any more.
            decisions = (drift_pb2.WAIT_REASON_APPROVAL, drift_pb2.WAIT_REASON_ABORT)
            waits = [wait for wait in waits if wait.reason in decisions] or waits
            if history.withheld is not None and revision == history.withheld.id:
                message = f"the revision is withheld from air-gapped site {history.site} until it is stable"
                waits = [*waits, Wait(drift_pb2.WAIT_REASON_WAVE, message)]
            changes.append(PendingChange(change, waits or list(filter(None, [turns.get(policy)]))))
    return changes


def has_declared_changes(node: AssignedNode) -> bool:
    """Returns False only if `list_declared_changes` can list nothing but open steps, at any time."""
    return bool(
        any(_list_awaited_revisions(node, policy) for policy in node.assignments.histories)
        or node.rendered.guarded
        or find_differing_components(node, node.effective.desired.components)
    )


def iter_requested_changes(node: AssignedNode, gate: Gate, turns: Turns) -> Iterator[PendingChange]:
    """Yields the jobs and commands that have not started on a node. `node` must be read from the current state."""
    for name, turn in turns.items():
        if name not in node.assignments.histories and (job := read_job(node.state_view, name, node.domain)):
            change = propose_job_step(job)
            yield PendingChange(change, gate.find_waits(node, change) or list(filter(None, [turn])))
    state_view, node_id = node.state_view, node.subject.partition("/")[2]
    postponed = find_postponed_command(state_view, node.domain, node_id, node.report.actual)
    for command, delivery in iter_unfinished_commands(state_view, node.domain, node_id):
        is_sent = delivery.state == command_pb2.DELIVERY_STATE_DISPATCHED
        if not is_sent or command == postponed:
            change = describe_command(node, command, Stage.RECORDED if is_sent else Stage.PROPOSED)
            yield PendingChange(change, gate.find_waits(node, change))


def build_wait_messages(
    node: AssignedNode, changes: Iterable[PendingChange], is_visible: Callable[[str], bool]
) -> Iterator[drift_pb2.NodeWait]:
    """Builds `Node.waits`. If the controller offers a change, the node itself may still have a reason to wait."""
    for change, waits in changes:
        source, action = change.source, ""
        if change.command and not source:
            source = get_command_subject(change.command.command_id)
            action = change.command.action.WhichOneof("action") or ""
        for wait in waits or _iter_local_waits(node, change):
            yield drift_pb2.NodeWait(
                reason=wait.reason,
                source=source,
                action=action,
                revision=change.revision,
                components=sorted(wait.components or change.components or ()),
                message=wait.message,
                principal=wait.author if wait.author and is_visible(wait.author_domain) else "",
                end_time=None if wait.end_ms is None else timestamp(wait.end_ms),
                remedy=wait.remedy,
            )


def _iter_spec_changes(node: AssignedNode, gate: Gate) -> Iterator[PendingChange]:
    """Yields the open steps and the edits, without the components that have nothing left to change.

    A component whose soak has failed is included, although it has applied its spec once.
    """
    guarded_names = node.rendered.guarded.keys()
    for change in iter_spec_changes(node, gate.now_ms, (*guarded_names, *find_failed_components(node))):
        names = set(change.components or ())
        if change.stage is not Stage.RECORDED:
            names = find_differing_components(node, names) | (names & guarded_names)
        if names:
            change = change._replace(components=tuple(sorted(names)))
            waits = gate.find_waits(node, change)
            if change.stage is Stage.STARTED:
                waits = [wait for wait in waits if wait.reason == drift_pb2.WAIT_REASON_SOAK]
            yield PendingChange(change, waits)
        if change.stage is Stage.STARTED and (names := names & guarded_names):
            # A stuck step keeps its components, but their assigned specs are a further change.
            edit = Change(ChangeKind.EDIT, tuple(sorted(names)))
            yield PendingChange(edit, gate.find_waits(node, edit))


def _list_awaited_revisions(node: AssignedNode, policy: str) -> list[str]:
    """Returns the IDs of the revisions of a policy that are declared for a node, or that it must roll back to."""
    history, revisions = node.assignments.histories[policy], []
    pinned = node.assignments.revision(policy, node.pinned_revision(policy))
    if history.is_staged and pinned is not None and pinned.is_aborted and history.target is history.stable:
        revisions.append(choose_rollback(history, pinned, (find_step(node.record, policy) or Step()).previous_revision))
    if history.is_staged and not node.is_at_revision(policy, current := id_or_empty(history.current)):
        revisions.append(current)
    if not revisions and node.find_queued_components(policy):
        revisions.append(node.pinned_revision(policy))
    latest = history.latest
    if latest is not None and not (latest.is_approved or node.is_at_revision(policy, latest.id)):
        revisions.append(latest.id)
    return revisions


def _iter_local_waits(node: AssignedNode, change: Change) -> Iterator[Wait]:
    """Yields the reasons for which a node that has received a change does not make it."""
    if change.stage is Stage.PROPOSED and change.kind is not ChangeKind.EDIT:
        return
    report = node.report
    for name in change.components or ():
        drain = report.get_component_state(name).drain
        if drain.reason and not drain.is_ending and drain.is_for_command == (change.command is not None):
            yield Wait(drift_pb2.WAIT_REASON_HOOK, drain.reason, frozenset({name}))
    if change.kind is ChangeKind.EDIT:
        repair = f"souverixctl command apply-desired {node.subject.partition('/')[2]}"
        retries = {
            name: format_rollout_command(source, "retry") for name, source in find_failed_components(node).items()
        }
        for expected in filter(
            report.has_failed_to_reach, node.expected_components(node.rendered, change.components or ())
        ):
            message = f"the update of {expected.name} has failed, and the node does not repeat it"
            remedy = retries.get(expected.name, repair)
            yield Wait(drift_pb2.WAIT_REASON_FAILURE, message, frozenset({expected.name}), remedy=remedy)
