"""Describes the changes that the gate judges: rollout steps, the delivery of a spec, and commands."""

import enum
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.differences import is_still_assigned
from controller.fleet.assignment.evidence import has_started
from controller.fleet.assignment.record import Step, find_step, get_replaced_revision, open_steps
from controller.fleet.assignment.redundancy_groups import find_touched_components
from controller.fleet.assignment.states import AWAITING_RESULT, UNAVAILABLE, StepPhase
from controller.fleet.assignment.stepping import is_rollback
from controller.fleet.assignment.urgent_rollbacks import find_rollback_specs
from controller.fleet.commands.messages import CommandForNodes
from controller.fleet.rollouts.jobs import Job, read_job
from souverix.v1.node_pb2 import ComponentSpec


class ChangeKind(enum.Enum):
    """The kinds of change. The values describe them in the reference."""

    STEP = "A rollout updates the node to a revision."
    PIN = "A rollout assigns a revision that changes nothing on the node."
    ROLLBACK = "The node returns from an aborted revision, whose update had finished."
    ROLLBACK_PIN = "Such a return that changes nothing on the node."
    URGENT_ROLLBACK = "The node returns from an aborted revision, and still counts as unavailable because of it."
    EDIT = "The node gets its spec outside a rollout: an edit, an override, its first spec, or a drift correction."
    JOB = "A job runs its command on the node."
    REPAIR = "The command `apply-desired`."
    COMMAND = "A restart, or a script that is not read-only."
    EMERGENCY = "Such a command with `--override-constraints`."
    DECOMMISSIONING = "The command that completes a decommissioning step."
    READ = "A command that changes nothing."


#: The changes that only assign a revision, and those that return a node from an aborted one.
PINS: Final = frozenset({ChangeKind.PIN, ChangeKind.ROLLBACK_PIN})
ROLLBACKS: Final = frozenset({ChangeKind.ROLLBACK, ChangeKind.ROLLBACK_PIN, ChangeKind.URGENT_ROLLBACK})


class Stage(enum.IntEnum):
    """How far a change has come. The values are ordered."""

    #: Nothing has been recorded or sent yet.
    PROPOSED = 1
    #: A step has been recorded or a command has been sent, but the node has not started to apply it.
    RECORDED = 2
    #: The node has started to apply a step. It finishes that even without a spec, so only further edits are at stake.
    STARTED = 3


class Change(NamedTuple):
    """One change of one node."""

    kind: ChangeKind
    #: The components to change, or None if the change can affect the whole node.
    components: tuple[str, ...] | None
    stage: Stage = Stage.PROPOSED
    #: The resource name of the policy or job. Empty for an edit, and for a user's command.
    source: str = ""
    #: The ID of the policy's revision. Empty if the node is to have none.
    revision: str = ""
    step: Step | None = None
    job: Job | None = None
    command: CommandForNodes | None = None


def propose_step(node: AssignedNode, policy: str, revision: str) -> Change:
    """Returns the change that would move a node to a revision of a staged policy."""
    last_step = find_step(node.record, policy) or Step()
    names = tuple(component.name for component in node.find_components_to_update(policy, revision))
    has_slot = last_step.state in UNAVAILABLE
    if not is_rollback(node, policy, pinned_id := node.pinned_revision(policy), revision, last_step.previous_revision):
        kind = ChangeKind.STEP if names or has_slot else ChangeKind.PIN
    elif has_slot:
        is_separable = find_rollback_specs(node, policy, pinned_id, revision, names) is not None
        kind = ChangeKind.URGENT_ROLLBACK if is_separable else ChangeKind.ROLLBACK
    else:
        kind = ChangeKind.ROLLBACK if names else ChangeKind.ROLLBACK_PIN
    return Change(kind, names, source=policy, revision=revision)


def propose_job_step(job: Job) -> Change:
    """Returns the change that would run a job on a node."""
    return Change(ChangeKind.JOB, find_touched_components(job.spec.action), source=job.name, job=job)


def describe_step(node: AssignedNode, step: Step) -> Change:
    """Returns the change that a recorded step makes."""
    if step.command_id:
        job = read_job(node.state_view, step.source, node.domain)
        # A job with another deadline only has the name of the step's job.
        if job is None or job.expire_ms != step.expire_time.ToMilliseconds():
            return Change(ChangeKind.JOB, None, Stage.RECORDED, step.source, step=step)
        return propose_job_step(job)._replace(stage=Stage.RECORDED, step=step)
    if find_urgent_specs(node, step) is not None:
        kind = ChangeKind.URGENT_ROLLBACK
    elif is_rollback(node, step.source, get_replaced_revision(step), step.revision, step.revision):
        kind = ChangeKind.ROLLBACK
    else:
        kind = ChangeKind.STEP
    is_pending = step.state in AWAITING_RESULT and not has_started(step, node.report)
    names = tuple(component.name for component in step.components)
    return Change(kind, names, Stage.RECORDED if is_pending else Stage.STARTED, step.source, step.revision, step)


def find_urgent_specs(node: AssignedNode, step: Step) -> dict[str, ComponentSpec] | None:
    """Returns `find_rollback_specs` for a step, or None if the step is not an urgent rollback."""
    if not step.is_urgent or step.state == StepPhase.SOAKING.value:
        return None
    if step.state == StepPhase.STUCK.value:
        return {}  # The rollback has left the node down, so an edit is the only repair.
    names = (component.name for component in step.components)
    return find_rollback_specs(node, step.source, get_replaced_revision(step), step.revision, names)


def describe_command(node: AssignedNode, command: CommandForNodes, stage: Stage = Stage.PROPOSED) -> Change:
    """Returns the change that a command makes. That of a job's command is the node's step."""
    if command.job:
        step = next((step for step in node.record.steps if step.command_id == command.command_id), None)
        change = describe_step(node, step) if step else Change(ChangeKind.JOB, None, Stage.RECORDED, command.job)
        return change._replace(command=command)
    if not command.needs_permission:
        kind = ChangeKind.READ
    elif command.action.HasField("complete_step"):
        kind = ChangeKind.DECOMMISSIONING
    elif command.action.HasField("apply_desired_state"):
        kind = ChangeKind.REPAIR  # Its specs are delivered like an edit, so an emergency would achieve nothing.
    else:
        kind = ChangeKind.COMMAND if command.override_domain is None else ChangeKind.EMERGENCY
    return Change(kind, find_touched_components(command.action), stage, command=command)


def iter_spec_changes(node: AssignedNode, now_ms: int, also_names: Iterable[str] = ()) -> Iterator[Change]:
    """Splits what a node should converge to without a command into changes with distinct components.

    That is its open steps, and the components whose assigned spec it has not applied yet. With drift correction, it is
    the whole assigned spec. `also_names` are further components.

    A component belongs to the latest step that has it, except that an edit during the soak time is a further change.
    The last change is an edit, which can be empty.
    """
    names = {
        *(node.effective.desired.components if node.assignments.corrects_drift else node.unapplied_components()),
        *also_names,
    }
    taken_names: set[str] = set()
    for step in reversed(open_steps(node.record)):
        is_soaking = step.state == StepPhase.SOAKING.value
        components = [component for component in step.components if component.name not in taken_names]
        own_names = [item.name for item in components if not is_soaking or is_still_assigned(node, item)]
        taken_names.update(own_names)
        names.update(component.name for component in components)
        yield describe_step(node, step)._replace(components=tuple(own_names))
    remaining_names = names - taken_names
    # An exception lifts freezes only for the components of its own policy.
    for policy in node.assignments.list_excepted_policies(now_ms):
        if excepted_names := remaining_names & node.list_policy_components(policy):
            remaining_names -= excepted_names
            yield Change(ChangeKind.EDIT, tuple(sorted(excepted_names)))
    yield Change(ChangeKind.EDIT, tuple(sorted(remaining_names)))
