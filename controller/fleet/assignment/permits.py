"""Permits, which admit the changes of a grouped node that are not rollout steps: edits, drift repairs and commands.

Invariant: such a change is sent only after a permit that names it has been committed.

A node that holds a permit counts as unavailable. It returns the permit when its report shows that it is idle again, so
a node that goes offline keeps the permit. Nodes without a group have no permits.

If the group stops allowing a change that a hook is postponing or that the node is still staging, the change is removed
from the permit. The node then cancels the change, unless it has started. The permit itself is returned as usual.
"""

import hashlib
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.evidence import REACTION_MS, is_down
from controller.fleet.assignment.record import open_steps
from controller.fleet.assignment.redundancy_groups import (
    FindLabelledNodes,
    Group,
    GroupStatus,
    Touched,
    find_group,
    find_group_rule,
    find_group_wait,
    find_touched_components,
    is_busy,
    is_observed,
    permit_key,
    read_group_status,
    read_permit,
)
from controller.fleet.assignment.report import find_soaking_update, read_latest_report
from controller.fleet.assignment.states import StepPhase
from controller.fleet.assignment.tracking import comparable_specs
from controller.fleet.commands.delivery import MUST_NOT_CHANGE, DeliveryTarget
from controller.fleet.commands.messages import (
    FINISHED,
    CommandForNodes,
    get_command_subject,
    get_delivery,
    get_delivery_key,
    get_delivery_state,
)
from controller.fleet.state_view import StateView, set_time
from controller.fleet.supply.config_files import file_drifts
from federation.events.aspects import COMMAND, LINK_STATE, NODE_SPEC
from federation.writes.proposal import Proposal
from souverix.agent.v1 import action_pb2
from souverix.internal.v1.assignment_pb2 import ChangePermit, StepComponent
from souverix.unknown_fields import serialize_canonical
from souverix.v1 import command_pb2, node_pb2

#: How long a connected node may be idle without having made its change, before it loses the permit.
IDLE_TIMEOUT_MS: Final = 120_000

#: How long after the grant a command may be sent. The rest of `IDLE_TIMEOUT_MS` is for recording the dispatch.
DISPATCH_WITHIN_MS: Final = IDLE_TIMEOUT_MS // 2

#: How long a change that the node did not make waits for another permit, so that it cannot starve the group.
RETRY_AFTER_MS: Final = 3_600_000

#: The polling interval for a permit's timeouts and for the results of its commands.
RECHECK_MS: Final = 2_000

#: The actions that can interrupt a node's service. Decommissioning steps run on nodes that are already out of service.
_DISRUPTIVE_ACTIONS: Final = ("apply_desired_state", "restart", "run_script")

#: Maps the names of the components that a node must change to digests of their targets.
Changes = Mapping[str, str]


def restrict_to_permit(node: AssignedNode, config: action_pb2.ResolvedConfig) -> Changes:
    """Removes the changes that neither a step nor the permit covers from a grouped node's desired state.

    Components that are already in their desired state are marked for offline repair only, because the agent would
    otherwise repair their next drift without a permit.

    Returns:
        All changes in `config` that need a permit, including those that have one.
    """
    permit = read_permit(node.state_view, node.domain, node.subject.partition("/")[2])
    names = set(config.components) - _find_step_components(node)
    if not names:
        return {}
    differing_names, failed_names = _find_differing_components(node, names), _find_failed_components(node)
    unapplied_names, changes = node.unapplied_components(), {}
    spec = NODE_SPEC.read(node.state_view, node.domain, node.subject) or node_pb2.NodeSpec()
    # Templates can read the labels, so they are part of the target.
    labels = repr(sorted(spec.labels.items())).encode()
    for name in sorted(names):
        target = serialize_canonical(config.components[name])
        digest = hashlib.sha256(target + labels).hexdigest()[:16]
        is_permitted = permit.components.get(name) == digest
        if name in differing_names and name in failed_names:
            del config.components[name]  # Only a new step repeats a failed one.
        elif name in differing_names:
            changes[name] = digest
            if not is_permitted:
                del config.components[name]
        elif not (is_permitted or name in unapplied_names):
            config.offline_components.append(name)
    return changes


def _find_step_components(node: AssignedNode) -> set[str]:
    """Returns the components whose change a step covers. An edit during the soak time is a further change."""
    return {
        component.name
        for step in open_steps(node.record)
        for component in step.components
        if step.state != StepPhase.SOAKING.value or _is_assigned(node, component)
    }


def _is_assigned(node: AssignedNode, component: StepComponent) -> bool:
    """Returns whether a step's spec for a component is still the node's assigned spec."""
    expected_components = node.expected_components(node.rendered, [component.name])
    return comparable_specs(expected_components) == comparable_specs([component])


def _find_failed_components(node: AssignedNode) -> set[str]:
    """Returns the components whose assigned spec is the one that a step has failed to apply."""
    return {
        component.name
        for step in node.record.steps
        if step.state == StepPhase.FAILED.value
        for component in step.components
        if _is_assigned(node, component)
    }


def _find_unpermitted(permit: ChangePermit, changes: Changes, now_ms: int) -> Changes:
    """Returns the changes for which a node should request a permit at `now_ms`."""
    is_backing_off = 0 < permit.retry_time.ToMilliseconds() - now_ms <= RETRY_AFTER_MS
    return {
        name: digest
        for name, digest in changes.items()
        if permit.components.get(name) != digest
        and not (is_backing_off and permit.failed_components.get(name) == digest)
    }


def find_recheck_ms(permit: ChangePermit, now_ms: int) -> int | None:
    """Returns when a node's permit must be evaluated again even if no record changes, or None."""
    if permit.HasField("grant_time"):
        return now_ms + RECHECK_MS
    retry_ms = permit.retry_time.ToMilliseconds()
    return retry_ms if retry_ms > now_ms else None


def is_permit_outdated(
    state_view: StateView, find_nodes: FindLabelledNodes, domain: str, node: str, changes: Changes, now_ms: int
) -> bool:
    """Returns whether a node's permit may have to be granted, withdrawn or returned.

    `changes` are those that the node has yet to make.
    """
    if _find_unpermitted(read_permit(state_view, domain, node), changes, now_ms):
        return True
    if _without_postponed_changes(state_view, domain, node) is not None:
        return (
            find_group_wait(state_view, find_nodes, domain, node, _find_permitted(state_view, domain, node)) is not None
        )
    return _can_release(state_view, domain, node, changes, now_ms)


def _find_permitted(state_view: StateView, domain: str, node: str) -> Touched:
    """Returns the components that a node's permit allows it to touch."""
    permit = read_permit(state_view, domain, node)
    return _collect_touched(state_view, domain, node, permit.components, permit.command_ids)


def _collect_touched(
    state_view: StateView, domain: str, node: str, components: Iterable[str], command_ids: Iterable[str]
) -> Touched:
    """Returns the components of a node that a change of `components` and the given commands touch.

    A change that interrupts a soak first rolls back all components of that soak.
    """
    names = set(components)
    states = read_latest_report(state_view, domain, f"nodes/{node}").actual.components
    attempts = {state.name: update.attempt for state in states if (update := find_soaking_update(state))}
    interrupted_attempts = {attempts[name] for name in names & attempts.keys()}
    names.update(name for name, attempt in attempts.items() if attempt in interrupted_attempts)
    for command_id in command_ids:
        command = COMMAND.read(state_view, domain, get_command_subject(command_id))
        if command is None or (touched := find_touched_components(command.action)) is None:
            return None
        names.update(touched)
    return names


def _without_postponed_changes(state_view: StateView, domain: str, node: str) -> ChangePermit | None:
    """Returns a node's permit without the changes that are draining or staging, or None if it covers none."""
    permit = read_permit(state_view, domain, node)
    if not permit.HasField("grant_time"):
        return None
    components = read_latest_report(state_view, domain, f"nodes/{node}").actual.components
    drains = [component.drain for component in components if component.drain.reason and not component.drain.is_ending]
    is_staging = any(
        update.state == node_pb2.UPDATE_STATE_STAGING
        for component in components
        if component.name in permit.components
        for update in component.updates[:1]
    )
    if not (drains or is_staging):
        return None
    permit.components.clear()
    if any(drain.is_for_command for drain in drains):
        deliveries = (
            get_delivery(state_view, DeliveryTarget(domain, command_id, node)) for command_id in permit.command_ids
        )
        # A node starts its commands in order, so the hook is postponing the oldest one without an answer.
        unanswered = [
            (delivery.dispatch_time.ToMilliseconds(), delivery.command_id)
            for delivery in deliveries
            if delivery.state == command_pb2.DELIVERY_STATE_DISPATCHED
        ]
        _, permit.withdrawn_command_id = min(unanswered, default=(0, ""))
    return permit if permit != read_permit(state_view, domain, node) else None


def _can_release(state_view: StateView, domain: str, node: str, changes: Changes, now_ms: int) -> bool:
    """Returns whether a node holds a permit that it no longer needs. `changes` are those that it has not made yet."""
    permit, subject = read_permit(state_view, domain, node), f"nodes/{node}"
    link = LINK_STATE.read(state_view, domain, subject) if permit.HasField("grant_time") else None
    if link is None or not is_observed(state_view, domain, node):
        return False
    if is_busy(read_latest_report(state_view, domain, subject)):
        return False
    deliveries = [
        get_delivery(state_view, DeliveryTarget(domain, command_id, node)) for command_id in permit.command_ids
    ]
    if any(map(_may_be_running, deliveries)):
        return False
    is_unfinished = any(delivery.state not in FINISHED for delivery in deliveries) or any(
        permit.components.get(name) == digest for name, digest in changes.items()
    )
    # The node must have had time to report a change that it has started. A time in the future was written by a leader
    # whose clock was ahead, and must not block the group.
    elapsed_ms = min(abs(now_ms - time.ToMilliseconds()) for time in (permit.grant_time, link.since))
    return elapsed_ms >= (IDLE_TIMEOUT_MS if is_unfinished else REACTION_MS)


def _may_be_running(delivery: command_pb2.Delivery) -> bool:
    """A command waits to be resent only if its agent is not running it, and then needs a new permit."""
    return delivery.state == command_pb2.DELIVERY_STATE_DISPATCHED and delivery.reason != MUST_NOT_CHANGE


def awaits_permit(state_view: StateView, command: CommandForNodes, node: str, now_ms: int) -> bool:
    """Returns whether a command needs a permit before it is sent to a node. A job's command has a step instead."""
    domain = command.domain
    if command.job or not command.needs_permission or command.action.WhichOneof("action") not in _DISRUPTIVE_ACTIONS:
        return False
    if find_group(state_view, find_group_rule(state_view, domain), domain, node) is None:
        return False
    permit = read_permit(state_view, domain, node)
    is_recent = abs(now_ms - permit.grant_time.ToMilliseconds()) < DISPATCH_WITHIN_MS
    return not (is_recent and command.command_id in permit.command_ids)


class PermitDrafter:
    """Drafts permits. An instance caches each group's status, so use it for only one request to the journal."""

    def __init__(self, proposal: Proposal, find_nodes: FindLabelledNodes) -> None:
        self._proposal, self._find_nodes = proposal, find_nodes
        self._statuses: dict[Group, GroupStatus] = {}

    def update(
        self, domain: str, node: str, changes: Changes, excepted_groups: Collection[str], now_ms: int
    ) -> list[str]:
        """Requests a permit for the changes that a node has yet to make, or withdraws or returns the node's permit.

        See `request` for the arguments and the result.
        """
        proposal, blockers = self._proposal, []
        if wanted := _find_unpermitted(read_permit(proposal, domain, node), changes, now_ms):
            blockers = self.request(domain, node, changes=wanted, excepted_groups=excepted_groups)
            if not blockers:
                return []
            # A repair must not wait with the changes of working components.
            report = read_latest_report(proposal, domain, f"nodes/{node}")
            repairs = {name: digest for name, digest in wanted.items() if is_down(report, name)}
            if repairs and not self.request(domain, node, changes=repairs, excepted_groups=excepted_groups):
                return blockers
        if (reduced_permit := _without_postponed_changes(proposal, domain, node)) is not None:
            touched = _find_permitted(proposal, domain, node)
            if find_group_wait(proposal, self._find_nodes, domain, node, touched, excepted_groups):
                self._write(domain, node, reduced_permit)
        elif _can_release(proposal, domain, node, changes, now_ms):
            # A node that waits for its next change must not keep the permit, or two members could wait for each other.
            unmade_changes = {name: changes[name] for name in changes.keys() - wanted.keys()}
            self._release(domain, node, unmade_changes)
        return blockers

    def request(
        self,
        domain: str,
        node: str,
        *,
        changes: Changes | None = None,
        command_id: str = "",
        excepted_groups: Collection[str] = (),
    ) -> list[str]:
        """Grants or extends a node's permit, if its group allows that.

        Args:
            domain: The node's domain.
            node: The node's ID.
            changes: The changes of the desired state to permit.
            command_id: The ID of a command to permit.
            excepted_groups: The names of the groups whose limit does not apply.

        Returns:
            The IDs of the nodes whose state must change before the permit can be granted. Empty if it was granted, or
            if the node needs none.
        """
        proposal = self._proposal
        group = find_group(proposal, find_group_rule(proposal, domain), domain, node)
        if group is None:
            return []
        if not is_observed(proposal, domain, node):
            return [node]
        if group not in self._statuses:
            self._statuses[group] = read_group_status(proposal, group, self._find_nodes)
        status = self._statuses[group]
        touched = _collect_touched(proposal, domain, node, changes or (), [command_id] if command_id else ())
        if group.name not in excepted_groups and (wait := status.find_wait(node, touched)):
            return [node, *wait.blockers]
        status.note_change(node)
        permit = read_permit(proposal, domain, node)
        set_time(permit.grant_time, proposal.wall_ms)
        permit.components.update(changes or {})
        if command_id:
            open_ids = self._find_open_commands(domain, node, permit)
            permit.command_ids[:] = sorted({*open_ids, command_id})
            permit.ClearField("retry_time")  # `apply-desired` retries a failed change at once.
        self._write(domain, node, permit)
        return []

    def _release(self, domain: str, node: str, changes: Changes) -> None:
        """Returns a node's permit. `changes` are those that the node has not made, which are retried later."""
        permit = ChangePermit(failed_components=changes)
        if changes:
            set_time(permit.retry_time, self._proposal.wall_ms + RETRY_AFTER_MS)
        self._write(domain, node, permit)
        self._statuses.clear()

    def _find_open_commands(self, domain: str, node: str, permit: ChangePermit) -> set[str]:
        return {
            command_id
            for command_id in permit.command_ids
            if get_delivery_state(self._proposal, get_delivery_key(DeliveryTarget(domain, command_id, node)))
            in (command_pb2.DELIVERY_STATE_PENDING, command_pb2.DELIVERY_STATE_DISPATCHED)
        }

    def _write(self, domain: str, node: str, permit: ChangePermit) -> None:
        principal = f"controller:{self._proposal.identity.controller}"
        self._proposal.write(*permit_key(domain, node), permit, principal=principal)


def _find_differing_components(node: AssignedNode, names: Iterable[str]) -> set[str]:
    """Returns the components that the node would change if it received their specs."""
    drifts = file_drifts(
        node.assignments.supply_policy, node.domain, node.subject, node.effective.desired, node.report.actual
    )
    expected_states = node.expected_components(node.rendered, names)
    return {name for name, _ in drifts} | {
        expected.name for expected in expected_states if not node.is_running(expected)
    }
