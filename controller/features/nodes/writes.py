"""RPCs that create, update, delete and move nodes, and manage drift waivers."""

from collections.abc import Callable
from typing import Any, NamedTuple

from controller.auth.caller import Caller
from controller.features.nodes.waits import NodeWaits
from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.backlog_holds import AWAITS_BACKLOG, is_node_held
from controller.fleet.assignment.membership import move_assigned_node
from controller.fleet.assignment.record import find_step_in_progress
from controller.fleet.drift_waivers import check_waiver, with_waiver, without_waiver
from controller.fleet.enrollment.enrollments import has_enrolled
from controller.fleet.gauges.outbox import publish_reports
from controller.fleet.lifecycle.stages import LifecycleStage, get_lifecycle_stage
from controller.fleet.revisions.history import PolicyHistory
from controller.fleet.rollouts.domain_rollouts import DomainRollout, may_hold_slots
from controller.fleet.state_view import StateView, committed_state, timestamp
from controller.fleet.twin.connectivity import get_reported_until_ms
from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.field_masks import apply_update_mask, split_update_mask
from controller.fleet.twin.fields import check_desired_state, parse_resource_id
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.last_known import fill_drift_gauge_time
from controller.fleet.twin.node import LocatedNode, compute_node_etag, fill_node, find_node
from controller.replica.node_rules import (
    check_etag,
    check_not_retired,
    draft_desired_state,
    draft_node,
    get_current_freshness,
    require_node_in_domain,
    resolve_write_domain,
)
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.restricted_data import redact_restricted_data
from controller.rpc.services import ServicePart
from controller.rpc.writes import generate_id, write
from federation.errors import InvalidField, InvalidWrite, WrongState
from federation.events.aspects import DESIRED_STATE, DRIFT_WAIVER, EXISTENCE, LIFECYCLE, NODE_SPEC
from federation.limits.nodes import check_node_spec
from federation.limits.values import check_id, check_text
from federation.writes.placement import common_ancestor
from souverix.internal.v1 import records_pb2
from souverix.manual_changes import APPLY_CLIENTS
from souverix.v1 import drift_pb2, node_pb2

#: Maximum length of a waiver's field path, in bytes. Allows for long keys at the maximum document depth.
MAX_FIELD_BYTES = 1024

#: Number of hexadecimal digits in a generated node ID. With 64 bits, collisions within a fleet are negligible.
GENERATED_ID_DIGITS = 16


class NodeWrite(NamedTuple):
    """A prepared node write, which has passed all checks that do not depend on the proposal."""

    #: The node's resource name, "nodes/{id}".
    subject: str
    #: The domain whose master-of-record performs the write.
    domain: str
    #: The request with its defaults filled in, ready to be forwarded.
    request: Any
    decide: Callable[[WriteContext], None]


class NodeWrites(ServicePart):
    """Implements the RPCs that write a single node."""

    async def create_node(self, request: node_pb2.CreateNodeRequest, caller: Caller) -> node_pb2.CreateNodeResponse:
        """Creates a node."""
        creation = prepare_create(self._replica, request, caller, request.request_id)
        return await write_node(self._replica, creation, caller)

    async def update_node(self, request: node_pb2.UpdateNodeRequest, caller: Caller) -> node_pb2.UpdateNodeResponse:
        """Updates a node's spec, desired state, or both. A dry run returns the drift that would result."""
        update = prepare_update(self._replica, request, caller)
        return await write_node(self._replica, update, caller, with_drift=request.validate_only)

    async def delete_node(self, request: node_pb2.DeleteNodeRequest, caller: Caller) -> node_pb2.DeleteNodeResponse:
        """Deletes a node."""
        check_text(request.reason, "reason")

        def decide(context: WriteContext, location: LocatedNode) -> None:
            if context.author and context.author.is_apply:
                _check_may_prune(context.proposal, location, get_current_freshness(self._replica))
            now = timestamp(context.proposal.wall_ms)
            tombstone = records_pb2.Existence(exists=False, reason=request.reason, time=now)
            context.write(location.placement.domain, location.subject, EXISTENCE, tombstone)

        deletion, state = prepare_change(self._replica, request, caller, decide), self._replica.state
        # The write may be forwarded to a controller of release 0.1.0, which would prune any node.
        if caller.client in APPLY_CLIENTS and (location := find_node(state, deletion.subject, within=deletion.domain)):
            _check_may_prune(state, location, get_current_freshness(self._replica))
        return await write_node(self._replica, deletion, caller)

    async def move_node(self, request: node_pb2.MoveNodeRequest, caller: Caller) -> node_pb2.MoveNodeResponse:
        """Moves a node to another domain. The master-of-record of the domains' common ancestor performs the write.

        Raises `InvalidWrite` if the node is already in the target domain.
        """
        target_domain = check_id(request.domain, "domain")
        check_text(request.reason, "reason")
        state = self._replica.state

        def decide(context: WriteContext, location: LocatedNode) -> None:
            check_domain(context.proposal, target_domain)
            _check_not_updating(context.proposal, location, target_domain)
            _check_hold_follows(context.proposal, location, target_domain)
            freshness = get_current_freshness(self._replica)
            # The move copies only published reports, and a held gauge may violate the target domain's limits.
            publish_reports(context.proposal, [(location.placement.domain, location.subject)])
            move_assigned_node(
                context.proposal,
                location.subject,
                location.placement.domain,
                target_domain,
                principal=context.principal,
                request_id=context.request_id,
                request_digest=context.request_digest,
                unconfirmed=context.unconfirmed,
                reason=request.reason,
                known_until_ms=freshness.as_of_ms(location.placement.domain) or 0,
            )

        move = prepare_change(self._replica, request, caller, decide)
        is_retry = (caller.principal, request.request_id) in state.requests
        if move.domain == target_domain and not is_retry:
            raise InvalidWrite(f"{move.subject} is already in domain {target_domain}", field="domain")
        check_domain(state, target_domain)
        move = move._replace(domain=common_ancestor(state.authority, move.domain, target_domain))
        return await write_node(self._replica, move, caller)

    async def waive_drift(self, request: node_pb2.WaiveDriftRequest, caller: Caller) -> node_pb2.WaiveDriftResponse:
        """Adds a waiver that accepts the drift in one field of a node."""
        check_text(request.field, "field", MAX_FIELD_BYTES)
        check_text(request.reason, "reason")
        expire_ms = request.expire_time.ToMilliseconds() if request.HasField("expire_time") else None

        def decide(context: WriteContext, location: LocatedNode) -> None:
            now_ms = self._replica.steady_clock.now_ms()
            check_waiver(request.field, request.reason, expire_ms, now_ms)
            waiver = drift_pb2.DriftWaiver(
                field=request.field,
                reason=request.reason,
                expire_time=request.expire_time,
                any_value=request.any_value,
                principal=caller.principal,
            )
            drift = DriftAnalyzer(context.proposal, now_ms).compute_drift(location)
            differences = [*drift.objects, *(item for item, _ in drift.waived)]
            drift_waivers = DRIFT_WAIVER.read(context.proposal, location.placement.domain, location.subject)
            actual_values = {item.field: item.actual for item in differences}
            waivers = with_waiver(drift_waivers, waiver, actual_values, now_ms)
            context.write(location.placement.domain, location.subject, DRIFT_WAIVER, waivers)

        change = prepare_change(self._replica, request, caller, decide)
        return await write_node(self._replica, change, caller, with_drift=True)

    async def revoke_drift_waiver(
        self, request: node_pb2.RevokeDriftWaiverRequest, caller: Caller
    ) -> node_pb2.RevokeDriftWaiverResponse:
        """Revokes a drift waiver. Raises `InvalidField` if no field is specified."""
        if not request.field:
            raise InvalidField("field", "is required to identify the waiver")

        def decide(context: WriteContext, location: LocatedNode) -> None:
            drift_waivers = DRIFT_WAIVER.read(context.proposal, location.placement.domain, location.subject)
            waivers = without_waiver(drift_waivers, request.field, self._replica.steady_clock.now_ms())
            context.write(location.placement.domain, location.subject, DRIFT_WAIVER, waivers)

        change = prepare_change(self._replica, request, caller, decide)
        return await write_node(self._replica, change, caller, with_drift=True)


def prepare_create(
    replica: Replica, request: node_pb2.CreateNodeRequest, caller: Caller, request_id: str, batch_index: int = 0
) -> NodeWrite:
    """Validates a create request and prepares its write. Raises `InvalidWrite`.

    Args:
        replica: The replica that received the request.
        request: The request. Its domain and node ID are filled in if they are empty.
        caller: The authenticated caller.
        request_id: The ID of the request or its batch. A generated node ID is derived from it, so retries get the same
            ID.
        batch_index: The position of the request in its batch.
    """
    domain = check_id(request.domain or replica.config.controller.domain, "domain")
    new_id = f"n-{generate_id(caller, request_id, GENERATED_ID_DIGITS, batch_index)}"
    node_id = check_id(request.node_id or new_id, "node_id")
    check_node_spec(request.spec)
    desired_state = None
    if request.HasField("desired_state"):
        desired_state = request.desired_state
        check_desired_state(desired_state)
    subject = f"nodes/{node_id}"
    check_not_retired(replica.state, subject, domain)
    # If the request is forwarded, the other controller must create the same node.
    request.domain, request.node_id = domain, node_id

    def decide(context: WriteContext) -> None:
        check_domain(context.proposal, domain)
        draft_node(context, domain, subject, request.spec, desired_state)

    return NodeWrite(subject, domain, request, decide)


def prepare_update(replica: Replica, request: node_pb2.UpdateNodeRequest, caller: Caller) -> NodeWrite:
    """Validates an update request and prepares its write. Raises `InvalidWrite` or `NotFound`."""
    node, desired_state = request.node, request.node.desired_state
    masks = split_update_mask(request, node, "spec", "desired_state")
    spec_mask, desired_mask = masks.get("spec"), masks.get("desired_state")
    if desired_mask is not None:
        if "target_version" in desired_mask.paths:
            raise InvalidField(
                "update_mask",
                "includes the read-only field 'desired_state.target_version'; update desired_state.components instead",
            )
        check_desired_state(desired_state)

    def decide(context: WriteContext, location: LocatedNode) -> None:
        domain, subject = location.placement.domain, location.subject
        if spec_mask is not None:
            old_spec = NODE_SPEC.read(context.proposal, domain, subject) or node_pb2.NodeSpec()
            spec = apply_update_mask(spec_mask, old_spec, node.spec)
            check_node_spec(spec)
            context.write(domain, subject, NODE_SPEC, spec)
        if desired_mask is not None:
            # A stored policy name can be cleared; see `removed_features.py`.
            override = DESIRED_STATE.read(context.proposal, domain, subject) or node_pb2.DesiredState()
            if "policy" in desired_mask.paths and not override.policy:
                raise InvalidField(
                    "update_mask", "includes the read-only field 'desired_state.policy'; update spec.tags instead"
                )
            draft_desired_state(context, domain, subject, desired_state, desired_mask)

    return prepare_change(replica, request, caller, decide)


def prepare_change(
    replica: Replica, request: Any, caller: Caller, decide: Callable[[WriteContext, LocatedNode], None]
) -> NodeWrite:
    """Prepares a write to an existing node. Raises `InvalidWrite` or `NotFound`.

    Args:
        replica: The replica that received the request.
        request: A request with the node's name and an optional etag.
        caller: The authenticated caller.
        decide: A callback that adds the change to the proposal, after the node's existence and etag are checked.
    """
    resource = request.node if isinstance(request, node_pb2.UpdateNodeRequest) else request
    subject = f"nodes/{parse_resource_id(resource.name, 'nodes')}"
    # Route a retry to the domain of the original request, because the node may have been deleted or moved since.
    original_request = replica.state.requests.get((caller.principal, request.request_id))
    domain = (
        original_request.stream.domain
        if original_request is not None and original_request.subject == subject
        else resolve_write_domain(replica.state, subject, caller)
    )

    def check_and_decide(context: WriteContext) -> None:
        location = require_node_in_domain(context.proposal, subject, domain)
        if resource.etag:
            check_etag(resource.etag, compute_node_etag(context.proposal, domain, subject), subject)
        decide(context, location)

    return NodeWrite(subject, domain, request, check_and_decide)


async def write_node(replica: Replica, change: NodeWrite, caller: Caller, *, with_drift: bool = False) -> Any:
    """Commits a prepared node write and returns the RPC response. Propagates errors from `write`.

    Args:
        replica: The replica that received the request.
        change: The prepared write.
        caller: The authenticated caller.
        with_drift: Whether to include detailed drift if the response contains the node.
    """

    def fill_reply(state_view: StateView, reply: Any) -> None:
        if "node" not in reply.DESCRIPTOR.fields_by_name:
            return
        location = find_node(state_view, change.subject, within=change.domain)
        if location is None:  # The node has since been deleted, so return only the receipt.
            return
        freshness = get_current_freshness(replica)
        fill_node(reply.node, state_view, location, freshness)
        redact_restricted_data(replica.state, reply.node, caller)
        if with_drift:
            drift = DriftAnalyzer(state_view, freshness.now_ms).compute_drift(location)
            until_ms = get_reported_until_ms(reply.node, drift.report_ms or 0, freshness)
            until_ms = freshness.confirmed_ms(reply.node.domain, until_ms)
            reply.node.drift.CopyFrom(drift.to_message(details=True, until_ms=until_ms))
            fill_drift_gauge_time(reply.node, freshness, has_limits=drift.has_limits)
            is_visible = replica.authorizer.build_visibility_predicate(caller)
            NodeWaits(state_view, freshness, None, is_visible).fill(reply.node, drift)

    return await write(replica, change.request, caller, change.domain, change.subject, change.decide, fill_reply)


def _check_may_prune(state_view: StateView, location: LocatedNode, freshness: Freshness) -> None:
    """Raises `WrongState` if a machine may still use a node's ID, which a deletion would invalidate forever."""
    domain, subject = location.placement.domain, location.subject
    stage, node = get_lifecycle_stage(LIFECYCLE.read(state_view, domain, subject)), subject.partition("/")[2]
    if stage is LifecycleStage.RETIRED:
        return
    if has_enrolled(state_view, domain, subject):
        problem = "is enrolled"
        if stage in (LifecycleStage.DECOMMISSIONING_GRACEFUL, LifecycleStage.DECOMMISSIONING_EMERGENCY):
            remedy = f"complete the decommissioning steps that `souverixctl describe node {node}` lists"
        else:
            remedy = f"run `souverixctl set lifecycle {node} start-decommission --reason REASON`"
    elif freshness.is_reachable(domain) is False:
        problem = f"may have enrolled while domain {domain} is disconnected"
        remedy = f"run `souverixctl delete node {node}` if you know that no machine uses it"
    else:
        return
    raise WrongState(
        f"{subject} {problem}, so it needs decommissioning and is never pruned",
        subject=subject,
        next_step=f"declare the node in the files again, or {remedy}",
    )


def _check_hold_follows(state_view: StateView, location: LocatedNode, target_domain: str) -> None:
    """Raises `WrongState` if a move would copy held settings to a controller that cannot see their originals."""
    state, domain = committed_state(state_view), location.placement.domain
    get_controllers = state.authority.controllers_on_path
    is_hold_visible = set(get_controllers(target_domain)[:1]).issubset(get_controllers(domain))
    if not is_hold_visible and is_node_held(state_view, domain, location.subject):
        raise WrongState(
            f"cannot move {location.subject} to another controller while its settings are {AWAITS_BACKLOG}; retry "
            "then, or lift the hold with `souverixctl command apply-desired --lift-hold`",
            subject=location.subject,
        )


def _check_not_updating(state_view: StateView, location: LocatedNode, target_domain: str) -> None:
    """Raises `WrongState` if a rollout may be updating the node, because a move would free its slot too early."""
    node = Assignments(state_view, location.placement.domain).read_node(location.subject)
    if step := find_step_in_progress(node.record):
        raise WrongState(
            f"cannot move {location.subject} while {step.source} is updating it; retry when the update has finished",
            subject=location.subject,
        )
    state = committed_state(state_view)
    if state.authority.is_master_of_record(state.controller, node.domain):
        return
    for policy, history in node.assignments.staged.items():
        if state.authority.is_within(target_domain, history.owner) and _may_have_started_step(node, history):
            raise WrongState(
                f"cannot move {location.subject}, because {policy} may be updating it in domain {node.domain}",
                subject=location.subject,
                next_step="retry when the node has been updated, or pause the rollout first",
            )


def _may_have_started_step(node: AssignedNode, history: PolicyHistory) -> bool:
    """Returns whether a node is due for a step, and its controller may have a slot to start that step on its own.

    A pause counts even if it has not arrived, so that the nodes of a lost zone can still be moved.
    """
    target = history.target
    if target is None or target.is_paused or node.holds_target(history.name):
        return False
    domain_rollout = DomainRollout(node.domain, history.owner, history.subject)
    return bool(node.find_components_to_update(history.name, target.id)) and may_hold_slots(
        node.state_view, domain_rollout
    )
