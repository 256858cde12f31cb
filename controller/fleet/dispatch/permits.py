"""Permits, with which the controller that serves a grouped node admits its changes: steps, edits and commands.

Invariant: such a change is sent only after a permit that names it has been committed. A permit is granted only in a
commit in which the gate allows the change.

A node that holds a permit counts as unavailable. It returns the permit when its report shows that it is idle again, so
a node that goes offline keeps the permit. Nodes without a group have no permits.

A restore can lose a permit whose command still runs. A node therefore lists its running commands when it connects, and
holds a permit until they have ended, whatever the gate says. Its partners get no permit before that one is recorded.

A step cannot be its own permit, because its writer can be a remote master-of-record, which does not know yet what the
serving controller has just admitted.
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.differences import find_differing_components, find_failed_components
from controller.fleet.assignment.evidence import REACTION_MS, has_started
from controller.fleet.assignment.record import Step, read_assignment
from controller.fleet.assignment.redundancy_groups import (
    find_group,
    find_group_rule,
    is_busy,
    is_observed,
    permit_key,
    read_permit,
)
from controller.fleet.assignment.report import read_latest_report
from controller.fleet.commands.delivery import MUST_NOT_CHANGE, DeliveryTarget
from controller.fleet.commands.messages import (
    FINISHED,
    CommandForNodes,
    changes_node,
    get_command_subject,
    get_delivery,
    get_delivery_key,
    get_delivery_state,
)
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.gate.changes import Change, Stage
from controller.fleet.gate.rules import Gate
from controller.fleet.state_view import StateView, set_time
from federation.events.aspects import COMMAND, LINK_STATE, NODE_SPEC
from federation.state.recovery import Action
from federation.writes.proposal import Proposal
from souverix.agent.v1 import action_pb2
from souverix.internal.v1.assignment_pb2 import ChangePermit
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

_CONNECTED_MODES: Final[tuple[int, ...]] = (Mode.LIVE, Mode.DELAYED)

_STEP_PREFIX: Final = "step-"

#: Maps the names of the components that a node must change to digests of their targets.
Changes = Mapping[str, str]

#: Given a node's ID, returns the IDs of the commands that may have been changing the node when it connected, and have
#: not ended. Returns None if the node is not connected, or if its latest report has yet to arrive.
FindRunningChanges = Callable[[str], Iterable[str] | None]


def restrict_to_permit(node: AssignedNode, config: action_pb2.ResolvedConfig, offers: Iterable[Change]) -> Changes:
    """Removes the changes that the permit does not cover from a grouped node's desired state.

    Components that are already in their desired state are marked for offline repair only, because the agent would
    otherwise repair their next drift without a permit.

    Args:
        node: The node.
        config: The desired state, which is modified in place.
        offers: The changes in `config`.

    Returns:
        All changes in `config` that need a permit, including those that have one.
    """
    permit = read_permit(node.state_view, node.domain, node.subject.partition("/")[2])
    changes, edited_names = dict[str, str](), set(config.components)
    for offer in offers:
        if offer.step is not None:
            edited_names.difference_update(names := config.components.keys() & set(offer.components or ()))
            changes |= dict.fromkeys(names if offer.stage is Stage.RECORDED else (), _digest_step(offer.step))
    # Only a new step repeats a failed one. A permit for its spec would hold up the partners for nothing. Under a
    # command's permit, the node gets the spec anyway, so that `apply-desired` can report the failure.
    for name in edited_names & find_failed_components(node).keys():
        edited_names.remove(name)
        if not permit.command_ids:
            del config.components[name]
    differing_names = find_differing_components(node, edited_names)
    unapplied_names = node.unapplied_components() if edited_names else set()
    spec = NODE_SPEC.read(node.state_view, node.domain, node.subject) or node_pb2.NodeSpec()
    # Templates can read the labels, so they are part of the target.
    labels = repr(sorted(spec.labels.items())).encode()
    for name in sorted(edited_names):
        digest = hashlib.sha256(serialize_canonical(config.components[name]) + labels).hexdigest()[:16]
        if name in differing_names:
            changes[name] = digest
        elif not (permit.components.get(name) == digest or name in unapplied_names):
            config.offline_components.append(name)
    missing_digests = {digest for name, digest in changes.items() if permit.components.get(name) != digest}
    for name, digest in changes.items():
        if digest in missing_digests:
            del config.components[name]
    if config.components.keys().isdisjoint(config.terms.components):
        config.ClearField("terms")
    return changes


def _digest_step(step: Step) -> str:
    """Returns the digest of all of a step's components in a permit. It stays the same if their specs are edited."""
    return _STEP_PREFIX + hashlib.sha256(step.id.encode()).hexdigest()[:16]


def _find_unpermitted(permit: ChangePermit, changes: Changes, now_ms: int) -> Changes:
    """Returns the changes for which a node should request a permit at `now_ms`."""
    # A much later time comes from a clock that was ahead. The writer's clock and the gate's always differ a little.
    is_backing_off = 0 < permit.retry_time.ToMilliseconds() - now_ms <= 2 * RETRY_AFTER_MS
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
    state_view: StateView, domain: str, node: str, changes: Changes, now_ms: int, running_ids: Iterable[str] = ()
) -> bool:
    """Returns whether a node's permit may have to be granted or returned.

    `changes` are those that the gate allows, and that the node has yet to make. For `running_ids`, see
    `FindRunningChanges`.
    """
    permit = read_permit(state_view, domain, node)
    if _find_unpermitted(permit, changes, now_ms):
        return True
    if _runs_change(state_view, domain, running_ids):
        return not permit.HasField("grant_time")
    return _can_release(state_view, domain, node, changes, now_ms)


def _runs_change(state_view: StateView, domain: str, running_ids: Iterable[str]) -> bool:
    """A 0.1.0 agent lists its read-only commands too. Only a command's record can tell them apart."""
    records = (COMMAND.read(state_view, domain, get_command_subject(command_id)) for command_id in running_ids)
    return any(record is None or changes_node(record.action) for record in records)


def _can_release(state_view: StateView, domain: str, node: str, changes: Changes, now_ms: int) -> bool:
    """Returns whether a node holds a permit that it no longer needs. `changes` are those that it has not made yet."""
    permit, subject = read_permit(state_view, domain, node), f"nodes/{node}"
    link = LINK_STATE.read(state_view, domain, subject) if permit.HasField("grant_time") else None
    if link is None or not is_observed(state_view, domain, node):
        return False
    if is_busy(report := read_latest_report(state_view, domain, subject)):
        return False
    steps = read_assignment(state_view, domain, subject).steps
    started_digests = {_digest_step(step) for step in steps if has_started(step, report)}
    if not permit.command_ids and started_digests.issuperset(permit.components.values()):
        return True  # From here on, the step says whether the node is available.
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
    """Returns whether a command needs a permit before it is sent to a node."""
    domain = command.domain
    if not command.needs_permission or command.action.WhichOneof("action") not in _DISRUPTIVE_ACTIONS:
        return False
    if find_group(state_view, find_group_rule(state_view, domain), domain, node) is None:
        return False
    permit = read_permit(state_view, domain, node)
    is_recent = abs(now_ms - permit.grant_time.ToMilliseconds()) < DISPATCH_WITHIN_MS
    return not (is_recent and command.command_id in permit.command_ids)


class PermitDrafter:
    """Drafts permits for the changes that `gate`, which must read `proposal`, has just allowed."""

    def __init__(self, proposal: Proposal, gate: Gate, find_running: FindRunningChanges = lambda node: ()) -> None:
        self._proposal, self._gate, self._find_running = proposal, gate, find_running

    def update(self, domain: str, node: str, changes: Changes) -> None:
        """Grants a permit for the changes that a node has yet to make, or returns the node's permit."""
        proposal, now_ms = self._proposal, self._gate.now_ms
        permit, running_ids = read_permit(proposal, domain, node), self._find_running(node)
        is_running = _runs_change(proposal, domain, running_ids or ())
        if is_running and not permit.HasField("grant_time"):
            set_time(permit.grant_time, proposal.wall_ms)
            self._write(domain, node, permit)
        if wanted := _find_unpermitted(permit, changes, now_ms):
            self.grant(domain, node, changes=wanted)
        elif running_ids is not None and not is_running and _can_release(proposal, domain, node, changes, now_ms):
            # A step has its own timeout, after which it counts as a failure.
            edits = {name: digest for name, digest in changes.items() if not digest.startswith(_STEP_PREFIX)}
            self._release(domain, node, edits)

    def grant(self, domain: str, node: str, *, changes: Changes | None = None, command_id: str = "") -> bool:
        """Grants or extends a node's permit, for changes of its desired state or for a command.

        Returns False if the log does not show the node as connected yet, or may lack a partner's work.
        """
        proposal = self._proposal
        if not is_observed(proposal, domain, node) or self._has_partner_in_doubt(domain, node):
            return False
        permit = read_permit(proposal, domain, node)
        set_time(permit.grant_time, proposal.wall_ms)
        permit.components.update(changes or {})
        if command_id:
            open_ids = self._find_open_commands(domain, node, permit)
            permit.command_ids[:] = sorted({*open_ids, command_id})
            permit.ClearField("retry_time")  # `apply-desired` retries a failed change at once.
        self._write(domain, node, permit)
        return True

    def _has_partner_in_doubt(self, domain: str, node: str) -> bool:
        """Returns whether the log shows a partner as idle, although that partner may be running a change."""
        proposal = self._proposal
        if (group := find_group(proposal, find_group_rule(proposal, domain), domain, node)) is None:
            return False
        status = self._gate.groups.read(group, counts_proposals=False)
        return any(
            self._is_in_doubt(status.domains[partner], partner)
            for partner, member in status.members.items()
            if partner != node and (member.why is None or member.why.is_idle)
        )

    def _is_in_doubt(self, domain: str, node: str) -> bool:
        """A backup shows a node as connected until the node reconnects or times out, so the doubt is brief."""
        proposal = self._proposal
        if (running_ids := self._find_running(node)) is not None:
            return _runs_change(proposal, domain, running_ids)
        link = LINK_STATE.read(proposal, domain, f"nodes/{node}")
        is_restored = proposal.recovery.forbids(Action.ASSUME_COMPLETE_LOG)
        return is_restored and link is not None and link.mode in _CONNECTED_MODES

    def _release(self, domain: str, node: str, changes: Changes) -> None:
        """Returns a node's permit. `changes` are those that the node has not made, which are retried later."""
        permit = ChangePermit(failed_components=changes)
        if changes:
            set_time(permit.retry_time, self._proposal.wall_ms + RETRY_AFTER_MS)
        self._write(domain, node, permit)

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
        self._gate.groups.refresh(node)
